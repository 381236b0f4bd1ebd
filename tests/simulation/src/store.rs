//! One store of replicated groups, in memory.

mod check;
mod crash;
mod faults;
mod jobs;
mod log_bugs;
mod log_reads;
mod space;
mod syncs;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use eggs_consensus_core::memory::{MemoryLog, MemorySnapshots, MemoryState};
use eggs_consensus_core::{
    Answer, ApplyJob, BegunTurn, Grant, GroupId, Membership, Now, PeerBatch, Proposal, ProposalId,
    ProposeError, ReadTicket, Replicas, Role, Ticks, Turn, Wanted,
};
use eggs_machine::{Machine, MemoryTable, group};
use eggs_proto::limits::LEVEL;
use eggs_proto::time::HybridClock;
use eggs_proto::{SessionId, StoreId, Time, pb};
use rand::{Rng, RngExt};

use crate::bug::Bug;
use crate::kernel::{Envelope, Kernel, MICROSECOND, MILLISECOND, NodeId, PeerEnvelope, Timer};
use crate::nodes::{Cluster, NodeContext, address, node_at, turn_delay};
use crate::violation::Check;

pub(crate) use crash::StateAfter;
use crash::new_stores;
use space::Space;
use syncs::RunningWrite;

type MemoryReplicas<M> = Replicas<M, MemoryLog, MemoryState, MemorySnapshots>;
type MachineOf<M> = Arc<dyn Fn(GroupId) -> Option<M> + Send + Sync>;

/// The simulated equivalent of a daemon's consensus thread.
pub(crate) struct Store<M: Machine> {
    machine_of: MachineOf<M>,
    pub id: StoreId,
    lease: bool,
    bug: Option<Bug>,
    replicas: Option<MemoryReplicas<M>>,
    stores: Option<(MemoryLog, MemoryState, MemorySnapshots)>,
    earlier: Option<MemoryState>,
    /// Whether, since its last start, the host uses workers to check rows and apply long runs of entries
    /// outside its turns.
    has_workers: bool,
    jobs: Vec<ApplyJob<M, MemoryTable>>,
    /// Whether, since its last start, the host's log writes take time, during which it runs interim turns.
    pub has_slow_syncs: bool,
    writing: Option<RunningWrite>,
    /// Whether a turn has failed, after which the replicas must run no further turn.
    has_failed: bool,
    pub clock: HybridClock,
    waiting: BTreeMap<ProposalId, Waiter>,
    log_readers: BTreeMap<ReadTicket, Waiter>,
    /// Addresses of the other stores. They survive a restart, as in a real daemon.
    pub addresses: BTreeMap<StoreId, NodeId>,
    turn_due: bool,
    ticks: Ticks,
    /// Time of the current tick timer. Other timers belong to interrupted idle periods and are ignored.
    timer_at: Option<Duration>,
    /// Batches that contain only a heartbeat. They are processed on the next tick.
    heartbeats: Vec<(StoreId, PeerBatch, Now)>,
    /// Whether a tick has happened since the last turn. A turn is then due even without other work, to send
    /// heartbeats.
    ticked: bool,
    /// Time until which the store skips most ticks, like a shell that is short of CPU.
    pub starved_until: u64,
    /// Whether the store keeps purged log files for reuse, as 0.1.0 did.
    pub recycles_log: bool,
    /// Whether the log has flipped bits or has lost a file.
    pub spoiled: bool,
    /// Whether the store has released its ballast and refuses writes that add data.
    pub is_almost_full: bool,
    space: Space,
    /// Number of damaged stores that this host has discarded before the current one.
    pub put_aside: usize,
}

/// A caller that is waiting for an answer, and where to send it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Waiter {
    pub from: NodeId,
    pub tag: u64,
    pub session: SessionId,
    pub sequence: u64,
}

impl Waiter {
    pub fn new(request: &Envelope, header: Option<&pb::RequestHeader>) -> Waiter {
        let (session, sequence) = header.map_or((0, 0), |header| (header.session, header.sequence));
        Waiter { from: request.from, tag: request.tag, session: SessionId(session), sequence }
    }

    fn is_of(&self, session: SessionId, sequence: u64) -> bool {
        session.0 != 0 && (self.session, self.sequence) == (session, sequence)
    }
}

/// The outcome of an offered write.
pub(crate) enum ProposalOutcome {
    /// The write was proposed, and will be answered in a later turn.
    Proposed,
    /// The write is a retry. Holds the answer to the first attempt.
    Repeated(Bytes),
    /// `prepare` refused the write, and nothing was logged.
    Refused(pb::Error),
    NotLeader,
    Busy,
}

/// The output of one half of a turn.
pub(crate) struct TurnOutput<E> {
    pub answers: Vec<(Option<Waiter>, Answer<E>)>,
    /// Callers whose proposals were dropped, and may or may not take effect.
    pub dropped: Vec<Waiter>,
    pub confirmed: Vec<ReadTicket>,
    pub lost: Vec<ReadTicket>,
    pub roles: Vec<(GroupId, Role)>,
}

impl<E> TurnOutput<E> {
    fn empty() -> Self {
        TurnOutput {
            answers: Vec::new(),
            dropped: Vec::new(),
            confirmed: Vec::new(),
            lost: Vec::new(),
            roles: Vec::new(),
        }
    }
}

/// The output of a turn before its log write, and the result of the rest of the turn.
pub(crate) type TurnHalves<E> = (TurnOutput<E>, Result<TurnOutput<E>, String>);

impl<M: Machine + Clone + 'static> Store<M> {
    pub fn new(
        kernel: &mut Kernel,
        cluster: &Cluster,
        machine_of: impl Fn(GroupId) -> Option<M> + Send + Sync + 'static,
    ) -> Store<M> {
        Store {
            machine_of: Arc::new(machine_of),
            id: StoreId(kernel.rng.next_u64() | 1),
            lease: cluster.lease,
            bug: cluster.bug,
            replicas: None,
            is_almost_full: false,
            space: Space::default(),
            stores: Some(new_stores(cluster.bug)),
            earlier: None,
            has_workers: false,
            jobs: Vec::new(),
            has_slow_syncs: false,
            writing: None,
            has_failed: false,
            clock: HybridClock::default(),
            waiting: BTreeMap::new(),
            log_readers: BTreeMap::new(),
            addresses: BTreeMap::new(),
            turn_due: false,
            ticked: false,
            starved_until: 0,
            ticks: Ticks::new(Duration::ZERO),
            timer_at: None,
            heartbeats: Vec::new(),
            recycles_log: false,
            spoiled: false,
            put_aside: 0,
        }
    }

    /// Founds a group with this store as its only member. Used for the first registry.
    pub fn found_alone(&mut self, group: GroupId) -> Result<(), String> {
        let Some(replicas) = &mut self.replicas else { return Err("is not open".to_owned()) };
        replicas.found(&[(group, vec![self.id])]).map_err(|error| error.to_string())
    }

    // ---- accessors ----

    pub fn replicas(&self) -> Option<&MemoryReplicas<M>> {
        self.replicas.as_ref()
    }

    /// Returns the state of a group, if this store leads it.
    pub fn view(&self, group: GroupId) -> Option<&MemoryTable> {
        self.replicas.as_ref()?.view(group)
    }

    pub fn local_view(&self, group: GroupId) -> Option<&MemoryTable> {
        self.replicas.as_ref()?.local_view(group)
    }

    pub fn groups(&self) -> Vec<GroupId> {
        self.replicas.as_ref().map(|replicas| replicas.groups().collect()).unwrap_or_default()
    }

    pub fn has_entries(&self) -> bool {
        self.replicas.as_ref().is_some_and(MemoryReplicas::has_entries)
    }

    /// Returns the groups that this store leads.
    pub fn led(&self) -> Vec<GroupId> {
        let Some(replicas) = &self.replicas else { return Vec::new() };
        replicas.groups().filter(|group| replicas.view(*group).is_some()).collect()
    }

    /// Returns the node of the leader that this store follows in a group, if known.
    pub fn leader_of(&self, group: GroupId) -> Option<NodeId> {
        match self.replicas.as_ref()?.role(group) {
            Role::Follower { leader: Some(leader) } => self.addresses.get(&leader).copied(),
            _ => None,
        }
    }

    /// Returns the leader's address, to redirect callers that contacted the wrong store.
    pub fn hint(&self, group: GroupId) -> String {
        self.leader_of(group).map(crate::nodes::address).unwrap_or_default()
    }

    /// Returns the status of the groups that this store leads, for the registry.
    pub fn led_groups(&self) -> Vec<pb::LedGroup> {
        let Some(replicas) = &self.replicas else { return Vec::new() };
        let led = |group| {
            let status = replicas.status(group)?;
            let ids = |stores: &[StoreId]| stores.iter().map(|store| store.0).collect();
            status.leader.then(|| pb::LedGroup {
                group: u32::from(group.0),
                term: status.term,
                applied_index: status.applied_index,
                log_bytes: status.log_bytes,
                voters: ids(&status.membership.voters),
                learners: ids(&status.membership.learners),
                conf_index: status.membership.index,
                ..Default::default()
            })
        };
        replicas.groups().filter_map(led).collect()
    }

    /// Returns the report that the store sends every second. It states the current level for both the program
    /// and its directory.
    pub fn register(&self, me: &NodeContext, kind: pb::StoreKind) -> pb::RegisterStore {
        pb::RegisterStore {
            id: self.id.0,
            kind: kind.into(),
            host: me.host(),
            address: address(me.id),
            clock_offset: self.replicas.as_ref().map_or(0, Replicas::clock_offset),
            led: self.led_groups(),
            unheard: self.replicas.iter().flat_map(Replicas::unheard).map(|store| store.0).collect(),
            boot: me.life + 1,
            level: LEVEL,
            closed_below: LEVEL,
            ..pb::RegisterStore::default()
        }
    }

    // ---- work ----

    /// Schedules a turn and the next tick, if the replicas need them.
    pub fn go_on(&mut self, kernel: &mut Kernel, me: &NodeContext) {
        let Some(replicas) = &self.replicas else { return };
        let has_work = if self.writing.is_some() { replicas.has_interim_work() } else { replicas.has_work() };
        if (has_work || self.ticked || self.workers_are_busy()) && !self.turn_due {
            self.turn_due = true;
            // A store with slow syncs waits for its disk during the write instead of before the turn.
            let delay = if self.has_slow_syncs {
                kernel.rng.random_range(30 * MICROSECOND..MILLISECOND)
            } else {
                turn_delay(kernel, me.id)
            };
            me.timer(kernel, delay, Timer::Turn);
        }
        if !replicas.needs_ticks() {
            self.ticks = Ticks::new(me.now(kernel).monotonic);
            self.timer_at = None;
        } else if !self.turn_due {
            self.ticks.plan(replicas.rest_ticks());
            let at = self.ticks.next();
            if self.timer_at.replace(at) != Some(at) {
                me.raft_tick(kernel, at);
            }
        }
    }

    /// Accounts for the ticks that passed while the store was idle, and processes the heartbeats that arrived
    /// meanwhile.
    fn rest(&mut self, now: Now) -> Result<(), String> {
        let Some(replicas) = &mut self.replicas else { return Ok(()) };
        replicas.pass(self.ticks.gone_by(now.monotonic));
        for (from, batch, came) in self.heartbeats.drain(..) {
            replicas.receive(from, batch, came).map_err(|error| error.to_string())?;
        }
        Ok(())
    }

    /// Handles a tick timer, which covers several ticks if the store was idle. Also shows the logs to the
    /// oracle.
    pub fn tick(&mut self, kernel: &mut Kernel, me: &NodeContext, at: Duration) -> Result<(), String> {
        if self.timer_at != Some(at) {
            return Ok(());
        }
        // The node's clock may be a nanosecond behind the timer.
        let now = Now { monotonic: me.now(kernel).monotonic.max(at), ..me.now(kernel) };
        self.rest(now)?;
        self.tick_now(kernel, now.monotonic)?;
        self.go_on(kernel, me);
        Ok(())
    }

    fn tick_now(&mut self, kernel: &mut Kernel, now: Duration) -> Result<(), String> {
        if let Some(replicas) = &mut self.replicas {
            if let Some(write) = &mut self.writing {
                write.is_tick_due = true;
                replicas.skip_tick();
            } else if kernel.now < self.starved_until && kernel.chance(900) {
                replicas.skip_tick();
            } else {
                replicas.tick().map_err(|error| error.to_string())?;
            }
        }
        (self.ticks, self.timer_at) = (Ticks::new(now), None);
        self.observe_logs(kernel);
        self.ticked = true;
        Ok(())
    }

    /// Handles a batch of messages from another store.
    pub fn receive(
        &mut self,
        kernel: &mut Kernel,
        me: &NodeContext,
        envelope: PeerEnvelope,
    ) -> Result<(), String> {
        if envelope.to_store != self.id {
            return Ok(());
        }
        let now = me.now(kernel);
        if envelope.batch.messages.is_empty() && self.timer_at.is_some() {
            self.heartbeats.push((envelope.from_store, envelope.batch, now));
            return Ok(());
        }
        self.rest(now)?;
        if self.bug == Some(Bug::AckBeforeSync) && self.writing.is_some() {
            self.acknowledge_early(kernel, me, &envelope.batch);
        }
        if let Some(replicas) = &mut self.replicas {
            replicas.receive(envelope.from_store, envelope.batch, now).map_err(|error| error.to_string())?;
        }
        self.go_on(kernel, me);
        Ok(())
    }

    /// Applies the cluster map as the shell does: updates addresses, founds new groups and sets the wanted
    /// members.
    pub fn follow(
        &mut self,
        kernel: &mut Kernel,
        me: &NodeContext,
        map: &pb::ClusterMapReply,
    ) -> Result<(), String> {
        for store in &map.stores {
            if let Some(node) = node_at(&store.address) {
                self.addresses.insert(StoreId(store.id), node);
            }
        }
        if let Some(write) = &mut self.writing {
            write.map = Some(map.clone());
            return Ok(());
        }
        let Some(replicas) = &mut self.replicas else { return Ok(()) };
        let ids = |ids: &[u64]| ids.iter().copied().map(StoreId).collect::<Vec<_>>();
        let mut founding = Vec::new();
        for place in &map.groups {
            let Ok(id) = u16::try_from(place.group).map(GroupId) else { continue };
            if place.founding.contains(&self.id.0) {
                founding.push((id, ids(&place.founding)));
            }
        }
        replicas.found(&founding).map_err(|error| error.to_string())?;
        for place in &map.groups {
            let Ok(id) = u16::try_from(place.group).map(GroupId) else { continue };
            if (self.machine_of)(id).is_none() {
                continue;
            }
            let known = Membership {
                voters: ids(&place.voters),
                learners: ids(&place.learners),
                index: place.conf_index,
            };
            let preferred = (place.preferred != 0).then_some(StoreId(place.preferred));
            let wanted = Wanted { voters: ids(&place.wanted), preferred, known };
            replicas.want(id, wanted).map_err(|error| error.to_string())?;
        }
        self.go_on(kernel, me);
        Ok(())
    }

    /// Handles a write as `eggs-consensus` does: detects retries, runs `prepare` on the current state, and
    /// proposes the command.
    pub fn write(
        &mut self,
        id: GroupId,
        session: SessionId,
        sequence: u64,
        wall: Time,
        waiter: Option<Waiter>,
        prepare: impl FnOnce(&MemoryTable, Time) -> Result<Bytes, pb::Error>,
    ) -> Result<ProposalOutcome, String> {
        let Some(replicas) = &mut self.replicas else { return Ok(ProposalOutcome::NotLeader) };
        let Some(view) = replicas.view(id) else { return Ok(ProposalOutcome::NotLeader) };
        let applied = group::clock(view).map_err(|error| error.to_string())?;
        self.clock.observe(applied, Time::MAX);
        if session.0 != 0
            && let Some(reply) =
                group::repeated(view, session, sequence).map_err(|error| error.to_string())?
        {
            return Ok(ProposalOutcome::Repeated(reply));
        }
        let time = self.clock.now(wall);
        let is_waiting =
            |asks: Waiter| self.waiting.values().any(|first| first.is_of(asks.session, asks.sequence));
        let command = match prepare(view, time) {
            Ok(command) => command,
            // The result of the first attempt is not known yet.
            Err(_) if waiter.is_some_and(is_waiting) => return Ok(ProposalOutcome::Busy),
            Err(error) => return Ok(ProposalOutcome::Refused(error)),
        };
        match replicas.propose(id, Proposal { time, session, sequence, command }) {
            Ok(proposal) => {
                if let Some(waiter) = waiter {
                    self.waiting.insert(proposal, waiter);
                }
                Ok(ProposalOutcome::Proposed)
            }
            Err(ProposeError::Busy) => Ok(ProposalOutcome::Busy),
            Err(_) => Ok(ProposalOutcome::NotLeader),
        }
    }

    /// Proposes a command that the store issued on its own, if it is the leader. No caller waits for the
    /// answer.
    pub fn propose(
        &mut self,
        kernel: &mut Kernel,
        me: &NodeContext,
        id: GroupId,
        command: Bytes,
    ) -> Result<(), String> {
        self.write(id, SessionId(0), 0, me.wall(kernel), None, |_, _| Ok(command))?;
        self.go_on(kernel, me);
        Ok(())
    }

    /// Requests permission to read a group. Returns `None` if this store does not lead it.
    pub fn read(&mut self, kernel: &mut Kernel, me: &NodeContext, id: GroupId) -> Option<Grant> {
        let grant = self.replicas.as_mut()?.read(id, me.now(kernel)).ok()?;
        match grant {
            Grant::Now => kernel.oracle.reads_leased += 1,
            Grant::Later(_) => kernel.oracle.reads_waited += 1,
        }
        self.go_on(kernel, me);
        Some(grant)
    }

    /// Returns an instant no earlier than any entry that this store has applied to the group.
    pub fn read_time(&mut self, id: GroupId, wall: Time) -> Result<Time, String> {
        if let Some(view) = self.local_view(id) {
            let applied = group::clock(view).map_err(|error| error.to_string())?;
            self.clock.observe(applied, Time::MAX);
        }
        Ok(self.clock.now(wall))
    }

    /// Runs both halves of a turn, and returns the output from before the log write and the result of the
    /// rest. Messages to other stores are sent, and answers are paired with their waiters. If the log write
    /// takes time, later calls run interim turns and then the second half.
    pub fn turn(&mut self, kernel: &mut Kernel, me: &NodeContext) -> Result<TurnHalves<M::Effect>, String> {
        (self.turn_due, self.ticked) = (false, false);
        self.rest(me.now(kernel))?;
        if self.writing.is_some() {
            let output = match self.writing.take_if(|write| write.ends_at <= kernel.now) {
                Some(write) => self.end_write(kernel, me, write),
                None => self.interim_turn(kernel, me),
            };
            self.go_on(kernel, me);
            return Ok((TurnOutput::empty(), output));
        }
        self.update_disk_space();
        self.free_space(kernel, me)?;
        self.run_workers(kernel);
        let Some(replicas) = &mut self.replicas else { return Err("is not open".to_owned()) };
        if self.bug == Some(Bug::SkipFsync) && kernel.chance(100) {
            replicas.log().sync_now();
        }
        let mut mail: Vec<(StoreId, PeerBatch)> = Vec::new();
        let begun = replicas.begin_turn(me.now(kernel), &mut |to, batch| mail.push((to, batch)));
        let allows_interim_turns = replicas.allows_interim_turns();
        let unsent = self.send(kernel, me, mail);
        let (turn, begun) = begun.map_err(|error| error.to_string())?;
        let early = self.turned(kernel, me, turn)?;
        let rest = if self.has_slow_syncs && allows_interim_turns {
            self.report_unreachable(unsent);
            self.write_later(kernel, me, begun);
            Ok(TurnOutput::empty())
        } else {
            self.end_turn(kernel, me, begun, unsent)
        };
        self.go_on(kernel, me);
        Ok((early, rest))
    }

    /// Writes the log and runs the second half of a turn. `unsent` lists the stores that the first half could
    /// not reach.
    fn end_turn(
        &mut self,
        kernel: &mut Kernel,
        me: &NodeContext,
        begun: BegunTurn,
        mut unsent: Vec<StoreId>,
    ) -> Result<TurnOutput<M::Effect>, String> {
        let Some(replicas) = &mut self.replicas else { return Err("is not open".to_owned()) };
        let mut mail = Vec::new();
        let ended = replicas.end_turn(begun, me.now(kernel), &mut |to, batch| mail.push((to, batch)));
        self.has_failed = ended.is_err();
        self.jobs.extend(replicas.take_jobs());
        let restored = replicas.state_mut().take_restored_rows();
        if restored > MemoryState::RESTORED_ROWS_MAX {
            let what = format!("{} has deleted or restored {restored} rows in one turn (CO-14)", me.id);
            kernel.oracle.failures.push(Check::TurnSize.violated(what));
        }
        // Messages produced before a disk failure are still sent.
        unsent.extend(self.send(kernel, me, mail));
        // Report unreachable stores only now, because not every turn lets Raft be called between its halves.
        self.report_unreachable(unsent);
        self.turned(kernel, me, ended.map_err(|error| error.to_string())?)
    }

    fn report_unreachable(&mut self, stores: Vec<StoreId>) {
        if let Some(replicas) = &mut self.replicas {
            stores.into_iter().for_each(|store| replicas.unreachable(store));
        }
    }

    /// Sends the batches, and returns the stores that could not be reached.
    fn send(&self, kernel: &mut Kernel, me: &NodeContext, mail: Vec<(StoreId, PeerBatch)>) -> Vec<StoreId> {
        let mut unsent = Vec::new();
        for (to, batch) in mail {
            kernel.oracle.sends(self.id, &batch);
            if self.has_slow_syncs {
                self.check_acknowledgements(kernel, &batch);
            }
            let node = self.addresses.get(&to).copied();
            if !node.is_some_and(|node| kernel.send_peer((me.id, self.id), (node, to), batch)) {
                unsent.push(to);
            }
        }
        unsent
    }

    fn turned(
        &mut self,
        kernel: &mut Kernel,
        me: &NodeContext,
        turn: Turn<M::Effect>,
    ) -> Result<TurnOutput<M::Effect>, String> {
        let Some(replicas) = &mut self.replicas else { return Err("is not open".to_owned()) };
        for &(group, role) in &turn.roles {
            kernel.note(format_args!("{} {group}: {role:?}", me.id));
            if let Role::Leader { term } = role {
                kernel.oracle.leads(group, term, self.id);
                if let Some(view) = replicas.local_view(group) {
                    // A new leader must not issue an instant earlier than one already issued.
                    self.clock.observe(group::clock(view).map_err(|error| error.to_string())?, Time::MAX);
                }
            }
        }
        let changed =
            turn.answers.iter().map(|answer| answer.group).chain(turn.roles.iter().map(|role| role.0));
        for id in changed {
            let clock = replicas.local_view(id).and_then(|view| group::clock(view).ok());
            kernel.oracle.applied(id, kernel.now, clock.unwrap_or_default());
        }
        for answer in turn.answers.iter().filter(|answer| answer.proposal.is_some()) {
            if let Some(view) = replicas.local_view(answer.group) {
                // Commands in the same turn get consecutive instants, so catch up with the group's clock.
                self.clock.observe(group::clock(view).map_err(|error| error.to_string())?, Time::MAX);
            }
        }
        let waiting = &mut self.waiting;
        let dropped = turn.dropped.iter().filter_map(|proposal| waiting.remove(proposal)).collect();
        let answers = turn.answers.into_iter();
        let answers = answers
            .map(|answer| (answer.proposal.and_then(|proposal| waiting.remove(&proposal)), answer))
            .collect();
        let confirmed = turn.confirmed;
        let lost = turn.lost;
        let roles = turn.roles;
        Ok(TurnOutput { answers, dropped, confirmed, lost, roles })
    }

    /// Requests a snapshot of a random group.
    pub fn request_snapshot(&mut self, kernel: &mut Kernel, me: &NodeContext) {
        let groups = self.groups();
        if groups.is_empty() {
            return;
        }
        self.snapshot_group(groups[kernel.rng.random_range(0..groups.len())], kernel, me);
    }

    pub fn snapshot_group(&mut self, group: GroupId, kernel: &mut Kernel, me: &NodeContext) {
        if let Some(replicas) = &mut self.replicas {
            replicas.request_snapshot(group);
        }
        self.go_on(kernel, me);
    }

    /// Starts truncating the logs that could be much shorter, and returns how many there are.
    pub fn shorten_logs(&mut self, kernel: &mut Kernel, me: &NodeContext) -> u64 {
        let long = self.replicas.as_mut().map_or(0, Replicas::renew_snapshots);
        self.go_on(kernel, me);
        long
    }
}
