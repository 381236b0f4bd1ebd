//! A simulated `eggs-crossdir`, the coordinator of operations that involve more than one directory.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use eggs_consensus_core::{Grant, GroupId, ProposeError, ReadTicket, Role};
use eggs_crossdir_core::driver::STEP_TIMEOUT;
use eggs_crossdir_core::{
    Admitted, Awaited, Callers, CrossdirMachine, Driver, Effect, Input, Output, Received, Room, WAIT_MAX,
    Wait, admit, place, prepare,
};
use eggs_machine::group::Applied;
use eggs_machine::{Batch, MemoryTable, Table};
use eggs_proto::access::Caller;
use eggs_proto::balance::Balance;
use eggs_proto::limits::LEVEL;
use eggs_proto::pb::crossdir_reply::Result as Answer;
use eggs_proto::pb::crossdir_request::Op;
use eggs_proto::pb::shard_reply::Result as ShardAnswer;
use eggs_proto::room::FullHosts;
use eggs_proto::{CrossdirError, InodeId, ServiceError, SessionId, ShardId, Time, TransactionId, pb};
use eggs_wire_core::ask::{Outcome, Question, Strategy, ask};
use eggs_wire_core::leaders::Target;
use eggs_wire_core::replies;
use prost::Message;

use super::{
    Cluster, NodeContext, PendingRequest, Process, RegistryConnection, START_REQUESTS_TAG, decode, encode,
    encode_attempt, go_on, node_at, purge_check, reply_header, request_header, whole_map,
};
use crate::bug::Bug;
use crate::client::port::Port;
use crate::kernel::{Envelope, Kernel, MILLISECOND, Rpc, SECOND, Timer};
use crate::store::{ProposalOutcome, Store, TurnOutput, Waiter};

pub(crate) const GROUP: GroupId = GroupId::CROSSDIR;
/// Timeout for a request to one replica of a shard.
const ATTEMPT_TIMEOUT: u64 = 2 * SECOND;

pub(crate) struct Coordinator {
    pub me: NodeContext,
    cluster: Cluster,
    pub store: Store<CrossdirMachine>,
    line: RegistryConnection,
    /// The transaction driver. Only the leader has one.
    pub driver: Option<Driver>,
    /// Whether this store has become leader and is waiting for its takeover to be logged before it creates a
    /// driver.
    taking_over: bool,
    callers: Callers<Waiter>,
    /// Callers that asked for the result of a move and are waiting for this store's leadership to be
    /// confirmed.
    confirming: BTreeMap<ReadTicket, Vec<(TransactionId, Waiter)>>,
    /// Transaction steps in flight to the shards.
    steps: Vec<PendingRequest<StepResult>>,
    /// Deadlines of waiting callers.
    deadlines: BTreeMap<u64, (Awaited, Waiter)>,
    /// Whether the coordinator has received a cluster map.
    joined: bool,
    balance: Balance,
    full: FullHosts,
    made: u64,
    tick_at: Option<Time>,
    /// The last parent seen for each directory, for [`Bug::OneLook`].
    looked: BTreeMap<u64, u64>,
}

#[derive(Debug, Clone, Copy)]
enum SimulatedStepRequest {
    Write(u64),
    Stat(u64),
}

/// The result of a step, with the time on the shard's clock.
struct StepResult {
    asked: SimulatedStepRequest,
    received: Received<ShardAnswer>,
    time: Time,
}

impl Coordinator {
    pub fn new(kernel: &mut Kernel, me: NodeContext, cluster: Cluster) -> Coordinator {
        let store = Store::new(kernel, &cluster, |id| (id == GROUP).then_some(CrossdirMachine));
        let line = RegistryConnection::new(&me, &cluster);
        Coordinator {
            me,
            cluster,
            store,
            line,
            driver: None,
            taking_over: false,
            callers: Callers::default(),
            confirming: BTreeMap::new(),
            steps: Vec::new(),
            deadlines: BTreeMap::new(),
            joined: false,
            balance: Balance::default(),
            full: FullHosts::default(),
            made: 0,
            tick_at: None,
            looked: BTreeMap::new(),
        }
    }

    pub fn view(&self) -> Option<&MemoryTable> {
        self.store.view(GROUP)
    }

    /// Returns whether no transaction is in progress, or waiting to be recorded or forgotten.
    pub fn is_idle(&self) -> bool {
        self.view().is_some()
            && self.driver.as_ref().is_some_and(Driver::is_idle)
            && !self.store.has_entries()
    }

    fn now(&mut self, kernel: &Kernel) -> Time {
        self.store.clock.now(self.me.wall(kernel))
    }

    fn answer(&mut self, kernel: &mut Kernel, waiter: Waiter, result: Answer) {
        let reply = pb::CrossdirReply { header: reply_header(self.now(kernel)), result: Some(result) };
        self.me.reply(kernel, waiter.from, waiter.tag, Rpc::Crossdir, vec![encode(&reply)]);
    }

    fn take(
        &mut self,
        kernel: &mut Kernel,
        waiter: Waiter,
        caller: &Caller,
        checked: Option<pb::PurgeCheck>,
        request: pb::CrossdirRequest,
    ) -> Result<Option<Answer>, String> {
        let refused = |error: CrossdirError| Ok(Some(Answer::Error(error.bare())));
        let wall = self.me.wall(kernel);
        let cluster = &self.cluster;
        let store = &mut self.store;
        let observe = |time| store.clock.observe(time, wall);
        let joined = self.joined.then_some(cluster.id);
        let Admitted { mut op, placing, .. } =
            match admit(request, joined, observe, caller, |secret| *secret == cluster.secret) {
                Ok(admitted) => admitted,
                Err(error) => return Ok(Some(Answer::Error(error))),
            };
        if let Op::ReadLog(op) = op {
            return match self.store.read_log(kernel, &self.me, GROUP, op, waiter) {
                Ok(()) => Ok(None),
                Err(ProposeError::Busy) => refused(CrossdirError::Busy),
                Err(_) => Ok(Some(self.not_leader())),
            };
        }
        if self.driver.is_none() {
            return Ok(Some(self.not_leader()));
        }
        if let Op::ListTransactions(_) = op {
            let transactions = self.driver.as_ref().map(|driver| driver.list(1000)).unwrap_or_default();
            return Ok(Some(Answer::ListTransactions(pb::ListTransactionsReply { transactions })));
        }
        if let Op::ResolveMove(op) = op {
            let transaction = TransactionId(op.transaction);
            match self.store.read(kernel, &self.me, GROUP) {
                None => return Ok(Some(self.not_leader())),
                Some(Grant::Now) => self.wait(kernel, Awaited::Move(transaction), waiter)?,
                Some(Grant::Later(ticket)) => {
                    self.confirming.entry(ticket).or_default().push((transaction, waiter));
                }
            }
            return Ok(None);
        }
        if let (Op::PurgeInode(op), Some(checked)) = (&mut op, checked)
            && self.cluster.bug != Some(Bug::UncheckedPurgeDeadEdge)
            && let Err(error) = eggs_crossdir_core::purges::guard(op, checked)
        {
            return Ok(Some(Answer::Error(error)));
        }
        let op = if self.cluster.bug == Some(Bug::UndeleteShares) { disguise_directory(op) } else { op };
        self.made += 1;
        let shard = place(&op, placing, &mut self.balance, self.made);
        let room = Room::of(&op, shard, &self.full, self.store.is_almost_full);
        let offered = self.store.write(GROUP, SessionId(0), 0, wall, Some(waiter), |view, _| {
            room.check(view, waiter.session, waiter.sequence)?;
            prepare(view, &op, waiter.session, waiter.sequence, LEVEL, shard).map(|command| encode(&command))
        })?;
        match offered {
            ProposalOutcome::Proposed => {
                self.store.go_on(kernel, &self.me);
                Ok(None)
            }
            ProposalOutcome::Refused(error) => Ok(Some(Answer::Error(error))),
            ProposalOutcome::NotLeader => Ok(Some(self.not_leader())),
            ProposalOutcome::Busy | ProposalOutcome::Repeated(_) => refused(CrossdirError::Busy),
        }
    }

    fn not_leader(&self) -> Answer {
        let leader = self.store.hint(GROUP);
        Answer::Error(pb::Error { leader, ..CrossdirError::NotLeader.bare() })
    }

    fn turn(&mut self, kernel: &mut Kernel) -> Result<(), String> {
        let (early, rest) = self.store.turn(kernel, &self.me)?;
        self.handle_turn_output(kernel, early)?;
        self.handle_turn_output(kernel, rest?)?;
        if let Some((waiter, read)) = self.store.answer_log_read(kernel, &self.me)? {
            self.answer(kernel, waiter, read.reply.map_or_else(|| self.not_leader(), Answer::ReadLog));
        }
        Ok(())
    }

    /// Handles the output of one half of a turn.
    fn handle_turn_output(&mut self, kernel: &mut Kernel, turned: TurnOutput<Effect>) -> Result<(), String> {
        if let Some((_, role)) = turned.roles.last() {
            self.resign(kernel);
            if matches!(role, Role::Leader { .. }) {
                self.take_over(kernel)?;
            }
        }
        for (waiter, answer) in turned.answers {
            let is_own = answer.proposal.is_some();
            let Applied::Ran(outcome) = answer.applied else {
                return Err("an entry without session was repeated".to_owned());
            };
            for effect in outcome.effects {
                // A store that has lost leadership by the end of the turn does not resume any transactions.
                if let Effect::TakenOver(number) = effect
                    && is_own
                    && self.taking_over
                    && self.view().is_some()
                {
                    // The driver recovers from the state at the end of this turn.
                    self.recover(kernel, number)?;
                }
                self.step(kernel, Input::Effect(effect))?;
            }
            let Some(waiter) = waiter else { continue };
            let accepted =
                pb::TransactionAccepted::decode(outcome.reply).map_err(|error| error.to_string())?;
            match accepted.error {
                Some(error) => self.answer(kernel, waiter, Answer::Error(error)),
                None => self.wait(kernel, Awaited::Answer(TransactionId(accepted.transaction)), waiter)?,
            }
        }
        for waiter in turned.dropped {
            self.answer(kernel, waiter, self.not_leader());
        }
        for ticket in turned.confirmed {
            for (transaction, waiter) in self.confirming.remove(&ticket).unwrap_or_default() {
                self.wait(kernel, Awaited::Move(transaction), waiter)?;
            }
        }
        for ticket in turned.lost {
            for (_, waiter) in self.confirming.remove(&ticket).unwrap_or_default() {
                self.answer(kernel, waiter, self.not_leader());
            }
        }
        Ok(())
    }

    /// Stops driving transactions. The next leader continues the ones in progress.
    fn resign(&mut self, kernel: &mut Kernel) {
        self.driver = None;
        self.taking_over = false;
        self.steps.clear();
        self.deadlines.clear();
        self.tick_at = None;
        for waiter in self.callers.dismiss() {
            self.answer(kernel, waiter, self.not_leader());
        }
    }

    fn wait(&mut self, kernel: &mut Kernel, awaited: Awaited, waiter: Waiter) -> Result<(), String> {
        let waits = self.driver.as_ref().map(|driver| self.callers.wait(driver, awaited, waiter));
        let answer = match waits {
            None => self.not_leader(),
            Some(Wait::Over(_, answer)) => answer,
            Some(Wait::Unknown(_)) => self.known(waiter)?,
            Some(Wait::Begun) => {
                let tag = kernel.tag();
                self.deadlines.insert(tag, (awaited, waiter));
                self.me.timer(kernel, WAIT_MAX.as_nanos() as u64, Timer::Expired(tag));
                return Ok(());
            }
        };
        self.answer(kernel, waiter, answer);
        Ok(())
    }

    /// Returns the stored answer for a call whose transaction has finished and left the driver.
    fn known(&self, waiter: Waiter) -> Result<Answer, String> {
        let Some(view) = self.view() else { return Ok(self.not_leader()) };
        let known = eggs_crossdir_core::answer(view, waiter.session, waiter.sequence);
        Ok(known.map_err(|error| error.to_string())?.reply())
    }

    fn step(&mut self, kernel: &mut Kernel, input: Input) -> Result<(), String> {
        let now = self.now(kernel);
        let Some(driver) = &mut self.driver else { return Ok(()) };
        let outputs = driver.step(input, now);
        for (waiter, answer) in self.callers.answers(driver, &outputs) {
            self.answer(kernel, waiter, answer);
        }
        self.perform(kernel, outputs)
    }

    fn perform(&mut self, kernel: &mut Kernel, outputs: Vec<Output>) -> Result<(), String> {
        for output in outputs {
            match output {
                Output::SendWrite { shard, mut op, tag } => {
                    if self.cluster.bug == Some(Bug::UndeleteShares) {
                        undisguise_directory(&mut op);
                    }
                    let write =
                        pb::shard_request::Op::Write(pb::Write { ops: vec![op], ..Default::default() });
                    self.ask(kernel, shard, write, SimulatedStepRequest::Write(tag));
                }
                Output::SendStat { inode, tag } => {
                    let stat = pb::shard_request::Op::Stat(pb::Stat { inode: inode.0, at: 0 });
                    self.ask(kernel, inode.shard(), stat, SimulatedStepRequest::Stat(tag));
                }
                Output::Propose(command) => self.store.propose(kernel, &self.me, GROUP, encode(&command))?,
                Output::Replaced => {
                    self.resign(kernel);
                    self.take_over(kernel)?;
                }
                // The callers have already been answered.
                Output::Answer { .. } => {}
            }
        }
        self.schedule_tick(kernel);
        Ok(())
    }

    fn take_over(&mut self, kernel: &mut Kernel) -> Result<(), String> {
        self.taking_over = true;
        self.store.propose(kernel, &self.me, GROUP, encode(&Driver::take_over()))
    }

    fn schedule_tick(&mut self, kernel: &mut Kernel) {
        let Some(at) = self.driver.as_ref().and_then(Driver::next_deadline) else { return };
        if self.tick_at.is_none_or(|before| at < before) {
            self.tick_at = Some(at);
            let wait = at.since(self.me.wall(kernel)).as_nanos();
            self.me.timer(kernel, u64::try_from(wait).unwrap_or(SECOND).max(1000), Timer::Tick);
        }
    }

    fn ask(
        &mut self,
        kernel: &mut Kernel,
        shard: ShardId,
        op: pb::shard_request::Op,
        asked: SimulatedStepRequest,
    ) {
        let now = self.now(kernel);
        let header = request_header(&self.cluster, now, true);
        let request =
            pb::ShardRequest { header: Some(header), shard: u32::from(shard.0), op: Some(op), share: None };
        // The first attempt may be lost, in which case the step is retried.
        let is_lost = kernel.chance(self.cluster.steps_lost);
        let port = self.line.port.clone();
        self.steps.push(Box::pin(async move {
            let (received, time) = step(&port, shard, request, is_lost).await;
            StepResult { asked, received, time }
        }));
        self.me.timer(kernel, 0, Timer::Expired(START_REQUESTS_TAG));
    }

    /// Returns the directory attributes that the driver gets to see, altered by any planted bug.
    fn seen(&mut self, mut received: Received<pb::StatReply>) -> Received<pb::StatReply> {
        if let Received::Answer(pb::StatReply { attributes: Some(attributes) }) = &mut received {
            match self.cluster.bug {
                Some(Bug::UnclearedMoves) => attributes.parent = Some(InodeId::ROOT.0),
                Some(Bug::OneLook) => {
                    let inode = attributes.inode;
                    let parent = attributes.parent.unwrap_or(0);
                    if parent != 0 {
                        self.looked.insert(inode, parent);
                    } else if let Some(&before) = self.looked.get(&inode) {
                        attributes.parent = Some(before);
                    }
                }
                _ => {}
            }
        }
        received
    }

    fn heartbeat(&mut self, kernel: &mut Kernel) -> Result<(), String> {
        if self.taking_over {
            // Propose the takeover again, because the earlier proposal may have been lost.
            self.take_over(kernel)?;
        }
        let mut register = self.store.register(&self.me, pb::StoreKind::StoreCrossdir);
        register.full = self.store.is_almost_full;
        register.transactions = self.driver.as_ref().map_or(0, |driver| driver.unfinished() as u32);
        let time = self.now(kernel);
        let ops = vec![pb::registry_request::Op::RegisterStore(register), whole_map(false)];
        self.line.ask(kernel, &self.me, &self.cluster, time, ops);
        let delay = if self.joined { self.line.pause() } else { 50 * MILLISECOND };
        self.me.timer(kernel, delay, Timer::Heartbeat);
        Ok(())
    }

    /// Starts the driver, unless another driver has taken over in the meantime.
    fn recover(&mut self, kernel: &mut Kernel, number: u64) -> Result<(), String> {
        let now = self.now(kernel);
        let mut forgotten = MemoryTable::default();
        let Some(view) = self.view() else { return Err("the coordinator has no leader".to_owned()) };
        let view = match self.cluster.bug {
            Some(Bug::NoRecovery) => {
                // Keep only the counters.
                let row = view.get(b"M").map_err(|error| error.to_string())?;
                forgotten.apply(Batch { changes: vec![(Bytes::from_static(b"M"), row)] });
                &forgotten
            }
            _ => view,
        };
        let made = Driver::taken_over(view, number, now).map_err(|error| error.to_string())?;
        let Some((driver, outputs)) = made else { return Ok(()) };
        self.taking_over = false;
        self.driver = Some(driver);
        self.perform(kernel, outputs)
    }
}

impl Process for Coordinator {
    fn start(&mut self, kernel: &mut Kernel) -> Result<(), String> {
        self.store.open(kernel, &self.me)?;
        self.line.start(kernel, &self.me, &self.cluster);
        self.me.timer(kernel, 0, Timer::Heartbeat);
        Ok(())
    }

    fn crash(&mut self, kernel: &mut Kernel) {
        self.driver = None;
        self.taking_over = false;
        self.callers.dismiss();
        self.confirming.clear();
        self.steps.clear();
        self.deadlines.clear();
        self.joined = false;
        self.tick_at = None;
        let state = self.store.random_state_after(kernel);
        self.store.crash(kernel, &self.me, state);
    }

    fn on_request(&mut self, kernel: &mut Kernel, request: Envelope) -> Result<(), String> {
        let Some(message) = decode::<pb::CrossdirRequest>(&request.parts) else { return Ok(()) };
        let waiter = Waiter::new(&request, message.header.as_ref());
        let caller = self.cluster.caller(&request.parts);
        if let Some(answer) = self.take(kernel, waiter, &caller, purge_check(&request.parts), message)? {
            self.answer(kernel, waiter, answer);
        }
        Ok(())
    }

    /// Handles a reply or timeout for a request to the registry or a shard.
    fn on_reply(&mut self, kernel: &mut Kernel, tag: u64, parts: Option<Vec<Bytes>>) -> Result<(), String> {
        if !self.line.arrived(tag, parts) {
            return Ok(());
        }
        let map = self.line.go_on(kernel, &self.me);
        let steps = go_on(&mut self.steps);
        self.line.port.flush(kernel, &self.me);
        let wall = self.me.wall(kernel);
        if let Some((time, map)) = map {
            self.store.clock.observe(time, wall);
            self.joined = true;
            self.balance = Balance::from_map(&map);
            self.full = FullHosts::from_map(&map);
            self.store.follow(kernel, &self.me, &map)?;
        }
        for StepResult { asked, received, time } in steps {
            self.store.clock.observe(time, wall);
            let input = match asked {
                SimulatedStepRequest::Write(tag) => Input::Write { tag, received: received.write() },
                SimulatedStepRequest::Stat(tag) => Input::Stat { tag, received: self.seen(received.stat()) },
            };
            self.step(kernel, input)?;
        }
        Ok(())
    }

    fn on_timer(&mut self, kernel: &mut Kernel, timer: Timer) -> Result<(), String> {
        match timer {
            Timer::Turn => self.turn(kernel)?,
            Timer::RaftTick(at) => self.store.tick(kernel, &self.me, at)?,
            Timer::Heartbeat => self.heartbeat(kernel)?,
            Timer::Tick => {
                self.tick_at = None;
                self.step(kernel, Input::Tick)?;
            }
            Timer::Expired(tag) => {
                let Some((awaited, waiter)) = self.deadlines.remove(&tag) else {
                    return self.on_reply(kernel, tag, None);
                };
                for waiter in self.callers.give_up(awaited, |other| other.tag == waiter.tag) {
                    self.answer(kernel, waiter, Answer::Error(awaited.in_progress()));
                }
            }
            Timer::Disk(_) => {}
        }
        Ok(())
    }
}

/// Sends a step to one replica of a shard after another, as `eggs-crossdir` does.
async fn step(
    port: &Port,
    shard: ShardId,
    request: pb::ShardRequest,
    is_lost: bool,
) -> (Received<ShardAnswer>, Time) {
    let lost = Cell::new(is_lost);
    let time = Cell::new(Time::ZERO);
    let until = Duration::from_nanos(port.now()) + STEP_TIMEOUT;
    let question = Question {
        target: Target::Leader(shard.into()),
        manner: Strategy::Once,
        until,
        renewal: Duration::ZERO,
    };
    let attempt = |address: Arc<str>, pass_on| {
        let node = node_at(&address).filter(|_| !lost.replace(false));
        let request = encode_attempt(&request, pass_on);
        let time = &time;
        async move {
            let parts = match node {
                Some(node) => port.call(node, Rpc::Shard, vec![request], ATTEMPT_TIMEOUT).await,
                None => {
                    port.sleep(ATTEMPT_TIMEOUT).await;
                    None
                }
            };
            let reply = parts.and_then(|parts| decode::<pb::ShardReply>(&parts)).unwrap_or_default();
            time.set(Time(reply.header.map_or(0, |header| header.time)));
            let answer = reply.result;
            answer.map_or_else(|| Outcome::Gone("no answer".to_owned()), replies::of_step).by(reply.header)
        }
    };
    let received = match ask(port, question, || {}, attempt).await {
        Ok(Ok(answer)) => Received::Answer(answer),
        Ok(Err(error)) => Received::Refused(error),
        Err(_) => Received::Lost("no answer".to_owned()),
    };
    (received, time.get())
}

/// A counter bit that no real directory id reaches. [`Bug::UndeleteShares`] sets it in the target of an
/// undelete.
const DISGUISE_BIT: u64 = 1 << 52;

/// Disguises the undeleted directory as a different one, so that other transactions' locks in the coordinator
/// do not block the undelete.
fn disguise_directory(op: Op) -> Op {
    match op {
        Op::UndeleteInode(op) if InodeId(op.target).is_directory() => {
            Op::UndeleteInode(pb::UndeleteInode { target: op.target | DISGUISE_BIT, ..op })
        }
        op => op,
    }
}

/// Restores the real directory id before the operation is sent to a shard.
fn undisguise_directory(op: &mut pb::WriteOp) {
    use pb::write_op::Op;
    let directory = match &mut op.op {
        Some(Op::ReviveDirectory(op)) => &mut op.directory,
        Some(Op::LockDeadEdge(op)) => &mut op.target,
        Some(Op::LinkEdge(op)) => &mut op.target,
        Some(Op::UndeleteEdge(op)) => &mut op.target,
        Some(Op::UnlockDirectory(op)) => &mut op.directory,
        Some(Op::RemoveDirectory(op)) => &mut op.directory,
        _ => return,
    };
    *directory &= !DISGUISE_BIT;
}
