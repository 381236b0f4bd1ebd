//! A simulated `eggs-shuckle`, a store of the registry.

use std::convert::Infallible;
use std::time::Duration;

use bytes::Bytes;
use eggs_consensus_core::{Grant, GroupId, ReadTicket, Role};
use eggs_machine::group::{self, Applied};
use eggs_proto::limits::STALE_AFTER;
use eggs_proto::pb::registry_command::Command;
use eggs_proto::pb::registry_reply::Result as Answer;
use eggs_proto::pb::registry_request::Op;
use eggs_proto::{RegistryError, ServiceError, Time, pb};
use eggs_shuckle_core::backups::read_rows;
use eggs_shuckle_core::{
    Admitted, Health, RegistryMachine, Step, WriteId, admit, get_pass, list_pins, signed,
};
use prost::Message;

use super::{Cluster, NodeContext, Process, RegistryConnection, decode, encode, reply_header, whole_map};
use crate::bug::Bug;
use crate::kernel::{Envelope, Kernel, Rpc, SECOND, Timer};
use crate::store::{ProposalOutcome, Store, TurnOutput, Waiter};

pub(crate) const GROUP: GroupId = GroupId::SHUCKLE;

/// A store that is silent for this long is replaced. The value is short because runs last about a minute.
pub(crate) const REPLACE_AFTER: Duration = Duration::from_secs(25);

pub(crate) struct Registry {
    pub me: NodeContext,
    cluster: Cluster,
    pub store: Store<RegistryMachine>,
    line: RegistryConnection,
    /// Health tracking. Only the leader has it.
    health: Option<Health>,
    /// Requests waiting for the other replicas to confirm that this store is still the leader.
    reading: Vec<(ReadTicket, Waiter, RegistryLeaderRead)>,
}

/// A request that only a confirmed leader may answer.
enum RegistryLeaderRead {
    /// Lists the snapshots. Holds the time at which the request arrived.
    Pins(Time),
    Pass(pb::GetPass),
    Rows(pb::ReadRegistry),
    /// Refuses a write without logging it.
    Refusal(pb::Error),
}

impl Registry {
    pub fn new(kernel: &mut Kernel, me: NodeContext, cluster: Cluster) -> Registry {
        let store = Store::new(kernel, &cluster, |id| (id == GROUP).then_some(RegistryMachine));
        let line = RegistryConnection::new(&me, &cluster);
        Registry { me, cluster, store, line, health: None, reading: Vec::new() }
    }

    /// Founds the cluster. Called once at the start of a run.
    pub fn found(&mut self, kernel: &mut Kernel) -> Result<(), String> {
        const TURNS_MAX: usize = 100;
        self.store.open(kernel, &self.me)?;
        // No time passes between the turns below.
        self.store.has_slow_syncs = false;
        self.store.found_alone(GROUP)?;
        let cluster_id = Bytes::copy_from_slice(&self.cluster.id.0);
        let found = pb::FoundCluster {
            cluster_id,
            replicas: self.cluster.replicas,
            level: self.cluster.founder.level(),
            keep_ns: self.cluster.keep,
            grace_ns: self.cluster.grace,
            ..Default::default()
        };
        let mut proposed = false;
        for _ in 0..TURNS_MAX {
            let (_, rest) = self.store.turn(kernel, &self.me)?;
            rest?;
            if self.store.view(GROUP).is_some() && !proposed {
                proposed = true;
                self.log(kernel, Command::Found(found.clone()))?;
            }
        }
        self.store.crash(kernel, &self.me, crate::store::StateAfter::Closed);
        Ok(())
    }

    /// Returns the registry's monotonic time.
    fn monotonic_time(&self, kernel: &Kernel) -> Time {
        Time(u64::try_from(self.me.now(kernel).monotonic.as_nanos()).unwrap_or(u64::MAX))
    }

    /// Logs a command that the registry issued on its own.
    fn log(&mut self, kernel: &mut Kernel, command: Command) -> Result<(), String> {
        let command = encode(&pb::RegistryCommand { command: Some(command), ..Default::default() });
        self.store.propose(kernel, &self.me, GROUP, command)
    }

    fn not_leader(&self) -> Answer {
        let leader = self.store.hint(GROUP);
        Answer::Error(pb::Error { leader, ..RegistryError::NotLeader.bare() })
    }

    fn take(&mut self, kernel: &mut Kernel, request: &Envelope) -> Result<Option<Answer>, String> {
        let refused = |error: RegistryError| Ok(Some(Answer::Error(error.bare())));
        let Some(message) = decode::<pb::RegistryRequest>(&request.parts) else {
            return refused(RegistryError::Malformed);
        };
        let passed_on = message.header.as_ref().is_some_and(|header| header.passed_on);
        let waiter = Waiter::new(request, message.header.as_ref());
        let wall = self.me.wall(kernel);
        let cluster = &self.cluster;
        let clock = &mut self.store.clock;
        let observe = |time| {
            clock.observe(time, wall);
        };
        let caller = cluster.caller(&request.parts);
        let is_secret = |secret: &Bytes| *secret == cluster.secret;
        let (op, write) = match admit(message, Some(cluster.id), observe, &caller, is_secret) {
            Ok(Admitted { op, write, .. }) => (op, write),
            Err(error) => return Ok(Some(Answer::Error(error))),
        };
        match op {
            Op::ListPins(_) => {
                let now = self.store.read_time(GROUP, wall)?;
                self.read(kernel, waiter, RegistryLeaderRead::Pins(now))
            }
            Op::GetPass(op) => self.read(kernel, waiter, RegistryLeaderRead::Pass(op)),
            Op::ReadRegistry(op) => self.read(kernel, waiter, RegistryLeaderRead::Rows(op)),
            op => {
                let now = self.monotonic_time(kernel);
                match self.health.as_mut() {
                    Some(health) if passed_on => health.passed_on(&op, now),
                    Some(health) => health.arrived_directly(&op),
                    None => {}
                }
                self.run(kernel, waiter, &op, write)
            }
        }
    }

    /// Executes a request. A retry gets the answer of the first attempt. For other requests, [`Health`]
    /// decides whether they are answered immediately or logged.
    fn run(
        &mut self,
        kernel: &mut Kernel,
        waiter: Waiter,
        op: &Op,
        write: WriteId,
    ) -> Result<Option<Answer>, String> {
        let now = self.monotonic_time(kernel);
        let wall = self.me.wall(kernel);
        let bug = self.cluster.bug;
        let (Some(health), Some(view)) = (&mut self.health, self.store.view(GROUP)) else {
            return Ok(Some(self.not_leader()));
        };
        let storage = |error: eggs_machine::TableError| error.to_string();
        let write = if bug == Some(Bug::RegistryForgetsAnswers) { WriteId::NONE } else { write };
        let WriteId { session, sequence } = write.in_log(view, op, &self.cluster.secret).map_err(storage)?;
        if let Some(first) = group::repeated(view, session, sequence).map_err(storage)? {
            return Ok(Some(result_of(first)));
        }
        let prepared = match health.request(view, op, now).map_err(storage)? {
            // The store delays a refusal while the first attempt is still in flight.
            Step::Answer(Answer::Error(error)) if session.0 != 0 => Err(error),
            Step::Answer(answer) => return Ok(Some(answer)),
            Step::Log(command) => match unlogged(bug, &command) {
                Some(answer) => return Ok(Some(answer)),
                None => Ok(encode(&command)),
            },
        };
        let offered = self.store.write(GROUP, session, sequence, wall, Some(waiter), |_, _| prepared);
        self.store.go_on(kernel, &self.me);
        Ok(match offered? {
            ProposalOutcome::Proposed => None,
            ProposalOutcome::Repeated(first) => Some(result_of(first)),
            ProposalOutcome::Refused(error) => {
                self.read(kernel, waiter, RegistryLeaderRead::Refusal(error))?
            }
            ProposalOutcome::Busy => Some(Answer::Error(RegistryError::Busy.bare())),
            ProposalOutcome::NotLeader => Some(self.not_leader()),
        })
    }

    /// Serves a read once leadership is confirmed. Returns `None` if the answer will be sent in a later turn.
    fn read(
        &mut self,
        kernel: &mut Kernel,
        waiter: Waiter,
        reading: RegistryLeaderRead,
    ) -> Result<Option<Answer>, String> {
        match self.store.read(kernel, &self.me, GROUP) {
            None => Ok(Some(self.not_leader())),
            Some(Grant::Now) => self.result(&reading).map(Some),
            Some(Grant::Later(ticket)) => {
                self.reading.push((ticket, waiter, reading));
                Ok(None)
            }
        }
    }

    /// Computes the answer from rows that are at least as new as the request.
    fn result(&self, reading: &RegistryLeaderRead) -> Result<Answer, String> {
        let Some(view) = self.store.view(GROUP) else { return Ok(self.not_leader()) };
        let answer = match reading {
            RegistryLeaderRead::Pins(now) => list_pins(view, *now).map(Answer::ListPins),
            RegistryLeaderRead::Rows(op) => read_rows(view, op).map(Answer::RegistryRows),
            RegistryLeaderRead::Refusal(error) => Ok(Answer::Error(error.clone())),
            RegistryLeaderRead::Pass(op) => get_pass(view, op).map(|pass| match pass {
                Ok(pass) => Answer::Pass(signed(&pass, &self.cluster.pass_key())),
                Err(error) => Answer::Error(error),
            }),
        };
        answer.map_err(|error| error.to_string())
    }

    /// Makes the leader's own decisions. Runs about once a second.
    fn plan(&mut self, kernel: &mut Kernel) -> Result<(), String> {
        let now = self.monotonic_time(kernel);
        let (Some(health), Some(view)) = (&mut self.health, self.store.view(GROUP)) else { return Ok(()) };
        let next = health.next_command(view, now).map_err(|error| error.to_string())?;
        let Some(command) = next.and_then(|next| next.command) else { return Ok(()) };
        if let Command::PutGroups(pb::PutGroups { groups }) = &command {
            kernel.note(format_args!("{} plans {} groups: {:?}", self.me.id, groups.len(), groups.first()));
        }
        self.log(kernel, command)
    }

    fn heartbeat(&mut self, kernel: &mut Kernel) {
        let register = self.store.register(&self.me, pb::StoreKind::StoreShuckle);
        let time = self.store.clock.now(self.me.wall(kernel));
        let ops = vec![Op::RegisterStore(register), whole_map(false)];
        self.line.ask(kernel, &self.me, &self.cluster, time, ops);
        let pause = if kernel.now < SECOND { self.line.pause().min(SECOND / 10) } else { self.line.pause() };
        self.me.timer(kernel, pause, Timer::Heartbeat);
    }

    fn answer(&mut self, kernel: &mut Kernel, waiter: Waiter, result: Answer) {
        let time = self.store.clock.now(self.me.wall(kernel));
        let reply = pb::RegistryReply { header: reply_header(time), result: Some(result) };
        self.me.reply(kernel, waiter.from, waiter.tag, Rpc::Registry, vec![encode(&reply)]);
    }

    fn turn(&mut self, kernel: &mut Kernel) -> Result<(), String> {
        let (early, rest) = self.store.turn(kernel, &self.me)?;
        self.handle_turn_output(kernel, early)?;
        self.handle_turn_output(kernel, rest?)
    }

    /// Handles the output of one half of a turn.
    fn handle_turn_output(
        &mut self,
        kernel: &mut Kernel,
        turned: TurnOutput<Infallible>,
    ) -> Result<(), String> {
        for (waiter, answer) in turned.answers {
            let Some(waiter) = waiter else { continue };
            let result = match answer.applied {
                Applied::Ran(outcome) => result_of(outcome.reply),
                Applied::Repeated(first) => result_of(first),
                Applied::Stale | Applied::Malformed => Answer::Error(RegistryError::Malformed.bare()),
            };
            self.answer(kernel, waiter, result);
        }
        for waiter in turned.dropped {
            self.answer(kernel, waiter, self.not_leader());
        }
        let is_over = |ticket: &ReadTicket| turned.confirmed.contains(ticket) || turned.lost.contains(ticket);
        let (over, left): (Vec<_>, Vec<_>) =
            std::mem::take(&mut self.reading).into_iter().partition(|(ticket, ..)| is_over(ticket));
        self.reading = left;
        for (ticket, waiter, reading) in over {
            let is_confirmed = turned.confirmed.contains(&ticket);
            let answer = if is_confirmed { self.result(&reading)? } else { self.not_leader() };
            self.answer(kernel, waiter, answer);
        }
        if let Some((_, role)) = turned.roles.last() {
            let leads = matches!(role, Role::Leader { .. });
            let health = || {
                let shards = self.cluster.shards as u16;
                let health = Health::new(self.monotonic_time(kernel), STALE_AFTER);
                health.with_replace_after(REPLACE_AFTER).with_shards(shards)
            };
            self.health = leads.then(health);
            if leads {
                self.me.timer(kernel, SECOND / 10, Timer::Tick);
            }
        }
        Ok(())
    }

    /// Returns this registry's cluster map, if it is the leader.
    pub fn map(&self, kernel: &Kernel) -> Option<pb::ClusterMapReply> {
        let mut map =
            self.health.as_ref()?.map(self.store.view(GROUP)?, self.monotonic_time(kernel), false).ok()?;
        if self.cluster.bug == Some(Bug::PassesStay) {
            map.access.iter_mut().for_each(|access| access.removed.clear());
        }
        Some(map)
    }
}

/// Extracts the answer from a reply of the state machine.
fn result_of(reply: Bytes) -> Answer {
    let result = pb::RegistryReply::decode(reply).ok().and_then(|reply| reply.result);
    result.unwrap_or(Answer::Error(RegistryError::Internal.bare()))
}

/// Returns a fake answer for a command that [`Bug::UserStays`] or [`Bug::NumberStays`] keeps out of the log.
fn unlogged(bug: Option<Bug>, command: &pb::RegistryCommand) -> Option<Answer> {
    match (bug?, command.command.as_ref()?) {
        (Bug::UserStays, Command::RemoveUser(_)) => Some(Answer::Registered(pb::Registered::default())),
        (Bug::NumberStays, Command::Join(_)) => Some(Answer::Join(pb::JoinReply::default())),
        _ => None,
    }
}

impl Process for Registry {
    fn start(&mut self, kernel: &mut Kernel) -> Result<(), String> {
        self.store.open(kernel, &self.me)?;
        self.line.start(kernel, &self.me, &self.cluster);
        self.me.timer(kernel, 0, Timer::Heartbeat);
        Ok(())
    }

    fn crash(&mut self, kernel: &mut Kernel) {
        self.health = None;
        self.reading.clear();
        let state = self.store.random_state_after(kernel);
        self.store.crash(kernel, &self.me, state);
    }

    fn on_request(&mut self, kernel: &mut Kernel, request: Envelope) -> Result<(), String> {
        if let Some(answer) = self.take(kernel, &request)? {
            self.answer(kernel, Waiter::new(&request, None), answer);
        }
        Ok(())
    }

    /// Handles a reply or timeout for a request to the registry's leader, which may be this store.
    fn on_reply(&mut self, kernel: &mut Kernel, tag: u64, parts: Option<Vec<Bytes>>) -> Result<(), String> {
        if !self.line.arrived(tag, parts) {
            return Ok(());
        }
        let Some((time, map)) = self.line.go_on(kernel, &self.me) else { return Ok(()) };
        self.store.clock.observe(time, self.me.wall(kernel));
        self.store.follow(kernel, &self.me, &map)
    }

    fn on_timer(&mut self, kernel: &mut Kernel, timer: Timer) -> Result<(), String> {
        match timer {
            Timer::Turn => self.turn(kernel)?,
            Timer::RaftTick(at) => self.store.tick(kernel, &self.me, at)?,
            Timer::Heartbeat => self.heartbeat(kernel),
            Timer::Tick if self.health.is_some() => {
                self.plan(kernel)?;
                let pause = if kernel.now < 3 * SECOND { SECOND / 10 } else { SECOND };
                self.me.timer(kernel, pause, Timer::Tick);
            }
            Timer::Expired(tag) => self.on_reply(kernel, tag, None)?,
            Timer::Tick | Timer::Disk(_) => {}
        }
        Ok(())
    }
}
