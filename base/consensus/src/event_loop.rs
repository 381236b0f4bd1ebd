//! The consensus thread: takes in what came, runs a turn, sends and answers.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use eggs_consensus_core::reads::{Ended, Readable, Reads, Unconfirmed, Waiting};
use eggs_consensus_core::{
    Answer, Grant, GroupError, GroupId, Now, PeerBatch, Proposal, ProposalId, ProposeError, ReadTicket, Role,
    Ticks, Turn,
};
use eggs_daemon::clock::wall;
use eggs_daemon::watchdog::Pulse;
use eggs_machine::Machine;
use eggs_machine::group::{self, Applied as GroupApplied};
use eggs_proto::{SessionId, StoreId};

use crate::handle::{Applied, Call, ConsensusError, LogReader, Message, Prepare, Views, WriteAnswer};
use crate::idle::IdleState;
use crate::inbox::{Mail, Notices};
use crate::labels::TurnMetrics;
use crate::open::{FileReplicas, Opened};
use crate::reads::{READS_MAX, Reading};
use crate::runner::Event;
use crate::shared::Shared;
use crate::space::Space;
use crate::transport::{COMMAND_BYTES_MAX, Outbox};

mod log_reads;
mod log_space;

/// Requests that are taken in before a turn, to bound its length.
const REQUESTS_PER_TURN: usize = 512;
/// Bytes of commands and of peers' messages that are taken in before a turn. They become one write of the
/// log, which must stay below 2 GiB in raft-engine.
const BYTES_PER_TURN: usize = 64 << 20;
/// Bytes of commands that are proposed and not yet answered, of all groups; further ones are answered `Busy`.
/// Without a quorum they pile up.
const PROPOSED_BYTES_MAX: usize = 256 << 20;
/// How often to check a snapshot that is being synced.
const SEALING_PAUSE: Duration = Duration::from_millis(1);
/// How long a stop waits for others to take over what is led here.
const HAND_OVER_MAX: Duration = Duration::from_millis(1000);
/// Time between updates of the metrics that are not updated as they change.
const GAUGES_INTERVAL: Duration = Duration::from_secs(5);

/// What the thread does next.
pub(crate) enum Next {
    GoOn,
    End,
    RebuildState,
}

/// A command on its way, and the caller that waits for its answer.
struct Proposed {
    group: GroupId,
    call: Call,
    bytes: usize,
    answer: WriteAnswer,
}

/// What became of a write.
enum Offered {
    Proposed { proposal: ProposalId, bytes: usize },
    Answered(Applied),
}

/// The groups of this store, as reads see them.
struct Groups<'a, M: Machine> {
    replicas: &'a mut FileReplicas<M>,
    shared: &'a Shared,
    started: Instant,
}

impl<M: Machine> Readable<Box<dyn Reading>> for Groups<'_, M> {
    fn confirm(&mut self, group: GroupId) -> Result<Grant, ProposeError> {
        self.replicas.read(group, Now { monotonic: self.started.elapsed(), wall: wall() })
    }

    fn run(&mut self, reading: &mut Box<dyn Reading>) -> BTreeSet<GroupId> {
        let views = Views::new(&*self.replicas);
        reading.run(&views, self.shared.clock.now());
        views.asked.into_inner()
    }
}

/// What the consensus thread owns.
pub(crate) struct EventLoop<M: Machine, F> {
    name: &'static str,
    replicas: FileReplicas<M>,
    shared: Arc<Shared>,
    outbox: Outbox,
    started: Instant,
    /// Measured from `started`.
    ticks: Ticks,
    /// Taken out of the inbox, but not handled yet.
    requests: VecDeque<Message>,
    mail: VecDeque<Mail>,
    waiting: BTreeMap<ProposalId, Proposed>,
    proposed_bytes: usize,
    reads: Reads<Box<dyn Reading>>,
    log_readers: BTreeMap<ReadTicket, LogReader>,
    led: BTreeSet<GroupId>,
    /// Stores whose queue had no room for something.
    unsent: BTreeSet<StoreId>,
    on_event: F,
    space: log_space::LogSpace,
    metrics: TurnMetrics,
    gauges_at: Option<Instant>,
    /// When the thread ends at the latest. Set when a stop is requested.
    stop_at: Option<Instant>,
}

impl<M, F> EventLoop<M, F>
where
    M: Machine + Send + 'static,
    F: FnMut(Event<M::Effect>),
{
    pub(crate) fn new(
        replicas: FileReplicas<M>,
        space: &Arc<Space>,
        shared: Arc<Shared>,
        runtime: tokio::runtime::Handle,
        on_event: F,
    ) -> Self {
        EventLoop {
            name: shared.name,
            replicas,
            outbox: Outbox::new(Arc::clone(&shared), runtime),
            metrics: TurnMetrics::new(&shared.labels),
            shared,
            started: Instant::now(),
            ticks: Ticks::new(Duration::ZERO),
            requests: VecDeque::new(),
            mail: VecDeque::new(),
            waiting: BTreeMap::new(),
            proposed_bytes: 0,
            reads: Reads::default(),
            log_readers: BTreeMap::new(),
            led: BTreeSet::new(),
            unsent: BTreeSet::new(),
            on_event,
            space: log_space::LogSpace::new(Arc::clone(space)),
            gauges_at: None,
            stop_at: None,
        }
    }

    /// Takes in the roles that the groups got while they were opened.
    pub(crate) fn begin(&mut self, roles: Vec<(GroupId, Role)>) {
        for (group, role) in roles {
            self.role(group, role);
        }
    }

    /// Waits until there is something to do. Meanwhile callers may read ([`IdleState`]). `None` would mean that another
    /// thread has taken the state, which none does.
    pub(crate) fn wait(
        mut self: Box<Self>,
        idle: &IdleState<M, F>,
        pulse: &Pulse,
    ) -> Option<(Box<Self>, Notices)> {
        let (until, shared) = (self.wait_until(), Arc::clone(&self.shared));
        let mut requests = std::mem::take(&mut self.requests);
        idle.leave(self);
        let notices = pulse.waiting(|| shared.inbox.take(&mut requests, until));
        let mut event_loop = idle.take()?;
        event_loop.requests = requests;
        Some((event_loop, notices))
    }

    /// Does what there is to do.
    pub(crate) fn work(&mut self, notices: Notices) -> Result<Next, GroupError> {
        let stop = notices.stop;
        self.replicas.log().has_room().map_err(|error| GroupError { group: GroupId(0), error })?;
        let rebuild = self.space.look(&mut self.replicas, self.name, self.started.elapsed());
        let mut busy = !notices.is_empty();
        self.pass_time();
        self.take_notices(notices)?;
        busy |= self.take_mail()?;
        busy |= self.tick()?;
        busy |= self.take_requests();
        if !busy && self.replicas.is_sealing() {
            // Another thread syncs the snapshot, and there is nothing else to do.
            std::thread::sleep(SEALING_PAUSE);
        }
        if busy || self.replicas.has_work() {
            self.turn()?;
        }
        self.write_state()?;
        self.gauges();
        if stop && self.stop_at.is_none() {
            self.replicas.leave();
            self.stop_at = Some(Instant::now() + HAND_OVER_MAX);
        }
        Ok(match self.stop_at {
            Some(at) if self.may_stop(at) => Next::End,
            None if rebuild => Next::RebuildState,
            _ => Next::GoOn,
        })
    }

    /// Drops the replicas as a crash would, and goes on with those that `open` returns (CS-8). Callers that wait ask again.
    pub(crate) fn reopen<E>(
        mut self: Box<Self>,
        open: impl FnOnce() -> Result<Opened<M>, E>,
    ) -> Result<Box<Self>, E> {
        self.begin(self.replicas.groups().map(|group| (group, Role::Follower { leader: None })).collect());
        self.refuse_all(&ConsensusError::NotLeader { leader: None });
        self.space.finish();
        self.replicas.state_mut().db.stop_copying();
        drop(self.replicas);
        let roles;
        (self.replicas, roles) = open()?;
        self.begin(roles);
        Ok(self)
    }

    /// Handles a read on the caller's thread. Returns whether the consensus thread has something to do now.
    pub(crate) fn read_while_idle(&mut self, request: Message) -> bool {
        self.pass_time();
        self.take(request);
        self.replicas.has_work()
    }

    /// Lets the ticks pass that went by while the thread was idle.
    fn pass_time(&mut self) {
        self.replicas.pass(self.ticks.gone_by(self.started.elapsed()));
    }

    /// When to wake at the latest. `None`: only for a request, because an idle store must not wake by itself.
    fn wait_until(&mut self) -> Option<Instant> {
        if self.replicas.has_work() || !self.requests.is_empty() || !self.mail.is_empty() {
            return Some(Instant::now());
        }
        self.ticks.plan(self.replicas.rest_ticks());
        let tick = self.replicas.needs_ticks().then(|| self.started + self.ticks.next());
        [tick, self.stop_at, self.replicas.state().due(), self.space.due(&self.replicas, self.started)]
            .into_iter()
            .flatten()
            .min()
    }

    fn now(&self) -> Now {
        Now { monotonic: self.started.elapsed(), wall: wall() }
    }

    fn take_notices(&mut self, notices: Notices) -> Result<(), GroupError> {
        self.mail.extend(notices.mail);
        for store in notices.unreachable.into_iter().chain(std::mem::take(&mut self.unsent)) {
            self.replicas.unreachable(store);
        }
        if !notices.found.is_empty() {
            let here: BTreeSet<GroupId> = self.replicas.groups().collect();
            let found: Vec<_> = notices.found.into_iter().filter(|(id, _)| !here.contains(id)).collect();
            self.replicas.found(&found)?;
        }
        for (id, wanted) in notices.want {
            self.replicas.want(id, wanted)?;
        }
        if notices.hand_over {
            self.replicas.leave();
        }
        Ok(())
    }

    /// Returns whether there was any.
    fn take_mail(&mut self) -> Result<bool, GroupError> {
        let mut bytes = 0;
        let some = !self.mail.is_empty();
        while bytes < BYTES_PER_TURN
            && let Some(mail) = self.mail.pop_front()
        {
            bytes += mail.bytes;
            let came = Now { monotonic: mail.came.saturating_duration_since(self.started), wall: mail.wall };
            self.replicas.receive(mail.from, mail.batch, came)?;
        }
        Ok(some)
    }

    /// Ticks once per tick of real time. A thread that stood still ticks once, not for all the time it
    /// missed.
    fn tick(&mut self) -> Result<bool, GroupError> {
        let now = self.started.elapsed();
        if !self.replicas.needs_ticks() {
            self.ticks = Ticks::new(now);
            self.shared.unheard().clear();
            return Ok(false);
        }
        self.ticks.plan(self.replicas.rest_ticks());
        if !self.ticks.is_due(now) {
            return Ok(false);
        }
        self.replicas.tick()?;
        self.ticks = Ticks::new(now);
        self.shared.set_clock_offset(self.replicas.clock_offset());
        *self.shared.unheard() = self.replicas.unheard();
        Ok(true)
    }

    /// Returns whether there were any.
    fn take_requests(&mut self) -> bool {
        let (mut taken, mut bytes) = (0, 0);
        while taken < REQUESTS_PER_TURN
            && bytes < BYTES_PER_TURN
            && let Some(request) = self.requests.pop_front()
        {
            bytes += self.take(request);
            taken += 1;
        }
        taken > 0
    }

    /// Handles a request. Returns the bytes that it proposed.
    fn take(&mut self, message: Message) -> usize {
        match message {
            Message::Write { group, call, prepare, answer } => match self.write(group, call, prepare) {
                Ok(Offered::Proposed { proposal, bytes }) => {
                    self.proposed_bytes += bytes;
                    self.waiting.insert(proposal, Proposed { group, call, bytes, answer });
                    return bytes;
                }
                Ok(Offered::Answered(applied)) => drop(answer.send(Ok(applied))),
                Err(error) => drop(answer.send(Err(error))),
            },
            Message::Read { groups, reading } => self.read(groups, reading),
            Message::ReadLog { group, op, answer } => self.read_log(group, *op, answer),
            Message::Local(read) => read(&Views::new(&self.replicas), self.shared.clock.now()),
            Message::Status(answer) => {
                let _ =
                    answer.send(self.replicas.groups().filter_map(|id| self.replicas.status(id)).collect());
            }
            Message::Snapshot(group) => self.replicas.request_snapshot(group),
        }
        0
    }

    fn not_leader(&self, group: GroupId) -> ConsensusError {
        ConsensusError::NotLeader { leader: self.shared.leader_address(group) }
    }

    /// Proposes a write, unless it can be answered at once.
    fn write(&mut self, id: GroupId, call: Call, prepare: Prepare) -> Result<Offered, ConsensusError> {
        let view = self.replicas.view(id).ok_or_else(|| self.not_leader(id))?;
        let (session, sequence) =
            if call.is_remembered { (call.session, call.sequence) } else { (SessionId(0), 0) };
        if session.0 != 0 {
            let first = group::repeated(view, session, sequence);
            if let Some(reply) = first.map_err(|error| ConsensusError::Storage(error.to_string()))? {
                return Ok(Offered::Answered(Applied::Reply(reply)));
            }
        }
        if self.proposed_bytes >= PROPOSED_BYTES_MAX {
            return Err(self.busy());
        }
        let time = self.shared.clock.now();
        let command = match prepare(view, time) {
            Ok(command) => command,
            // The result of the first attempt is not known yet.
            Err(_) if self.is_proposed(id, call) => return Err(ConsensusError::Busy),
            Err(refusal) => return Ok(Offered::Answered(Applied::Refused(refusal))),
        };
        let bytes = command.len();
        if bytes > COMMAND_BYTES_MAX {
            let what = format!("a command of {bytes} bytes, {COMMAND_BYTES_MAX} is the longest");
            return Err(ConsensusError::Storage(what));
        }
        match self.replicas.propose(id, Proposal { time, session, sequence, command }) {
            Ok(proposal) => Ok(Offered::Proposed { proposal, bytes }),
            Err(ProposeError::Busy) => Err(self.busy()),
            Err(ProposeError::NotLeader | ProposeError::UnknownGroup) => Err(self.not_leader(id)),
        }
    }

    /// Counts a request that is refused because too many wait.
    fn busy(&self) -> ConsensusError {
        metrics::counter!("eggs_consensus_busy_total", self.shared.labels.iter()).increment(1);
        ConsensusError::Busy
    }

    fn is_proposed(&self, group: GroupId, call: Call) -> bool {
        call.session.0 != 0
            && self.waiting.values().any(|proposed| (proposed.group, proposed.call) == (group, call))
    }

    // ---- reads ----

    fn read(&mut self, groups: Vec<GroupId>, reading: Box<dyn Reading>) {
        if self.reads.len() >= READS_MAX {
            return reading.finish(Err(self.busy()));
        }
        self.go_on(Waiting::new(reading), groups);
    }

    /// Answers a read, if it does not have to wait for confirmations.
    fn go_on(&mut self, waiting: Waiting<Box<dyn Reading>>, groups: Vec<GroupId>) {
        let mut here = Groups { replicas: &mut self.replicas, shared: &self.shared, started: self.started };
        if let Some(ended) = self.reads.go_on(waiting, groups, &mut here) {
            self.finish(ended);
        }
    }

    fn finish(&self, ended: Ended<Box<dyn Reading>>) {
        ended.read.finish(ended.result.map_err(|why| match why {
            Unconfirmed::Busy => ConsensusError::Busy,
            Unconfirmed::NotLeader(group) => self.not_leader(group),
        }));
    }

    // ---- the turn ----

    fn turn(&mut self) -> Result<(), GroupError> {
        let started = Instant::now();
        let now = self.now();
        let (begun, in_turn) =
            self.replicas.begin_turn(now, &mut sending(&mut self.outbox, &mut self.unsent))?;
        let early = begun.answers.len();
        self.catch_up(&begun.answers)?;
        // These answers do not wait for this turn's write, because they were committed before it.
        self.tell(begun);
        let turn = self.replicas.end_turn(in_turn, now, &mut sending(&mut self.outbox, &mut self.unsent))?;
        if let Some(error) = self.replicas.take_snapshot_failure() {
            tracing::warn!(host = self.name, %error, "a snapshot could not be taken or installed: it is tried again, and the log keeps growing until then");
        }
        self.catch_up(&turn.answers)?;
        let applied = early + turn.answers.len();
        if applied > 0 {
            self.metrics.turns.increment(1);
            self.metrics.commands.increment(applied as u64);
            self.metrics.seconds.record(started.elapsed().as_secs_f64());
        }
        self.tell(turn);
        self.answer_log_reads()
    }

    /// Passes on the results of half a turn. Roles come first: a new leader learns from the state what to do,
    /// and a store that does not lead has nothing to do.
    fn tell(&mut self, turn: Turn<M::Effect>) {
        let changed: BTreeSet<GroupId> = turn.roles.iter().map(|&(group, _)| group).collect();
        for (group, role) in turn.roles {
            self.role(group, role);
        }
        for answer in turn.answers {
            let tell = self.led.contains(&answer.group) && !changed.contains(&answer.group);
            self.answer(answer, tell);
        }
        for proposal in turn.dropped {
            if let Some(Proposed { group, bytes, answer, .. }) = self.waiting.remove(&proposal) {
                self.proposed_bytes -= bytes;
                let _ = answer.send(Err(self.not_leader(group)));
            }
        }
        for ended in self.reads.lost(&turn.lost) {
            self.finish(ended);
        }
        for waiting in self.reads.confirmed(&turn.confirmed) {
            self.go_on(waiting, Vec::new());
        }
    }

    fn role(&mut self, group: GroupId, role: Role) {
        match role {
            Role::Leader { .. } => self.led.insert(group),
            Role::Follower { .. } | Role::Removed => self.led.remove(&group),
        };
        // A state from a snapshot, or from opening the store again, came without answers. No reply may be earlier than what it shows
        // (BK-1). If the row cannot be read, the next command fails.
        if let Some(Ok(time)) = self.replicas.view(group).map(group::clock) {
            self.shared.clock.raise(time);
        }
        if matches!(role, Role::Leader { .. } | Role::Follower { leader: Some(_) }) {
            // A leader was elected.
            metrics::counter!("eggs_consensus_elections_total", self.shared.labels.iter()).increment(1);
        }
        metrics::gauge!("eggs_consensus_groups_led", self.shared.labels.iter()).set(self.led.len() as f64);
        self.shared.set_role(group, role);
        (self.on_event)(Event::Role(group, role));
    }

    /// Takes in the clocks of the groups. A command's time can be later than the clock was when it was
    /// proposed, because those before it in the turn used up time too. The caller must not get the answer
    /// with an earlier time.
    fn catch_up(&self, answers: &[Answer<M::Effect>]) -> Result<(), GroupError> {
        for run in answers.chunk_by(|a, b| a.group == b.group) {
            let group = run[0].group;
            let Some(view) = self.replicas.local_view(group) else { continue };
            let time = group::clock(view).map_err(|error| GroupError { group, error: error.into() })?;
            self.shared.clock.raise(time);
        }
        Ok(())
    }

    fn answer(&mut self, answer: Answer<M::Effect>, tell: bool) {
        let result = match answer.applied {
            GroupApplied::Ran(outcome) => {
                if tell && !outcome.effects.is_empty() {
                    (self.on_event)(Event::Effects(answer.group, outcome.effects));
                }
                Ok(Applied::Reply(outcome.reply))
            }
            GroupApplied::Repeated(reply) => Ok(Applied::Reply(reply)),
            GroupApplied::Stale => Ok(Applied::Stale),
            GroupApplied::Malformed => Err(ConsensusError::Storage("a malformed entry".to_owned())),
        };
        if let Some(proposed) = answer.proposal.and_then(|proposal| self.waiting.remove(&proposal)) {
            self.proposed_bytes -= proposed.bytes;
            let _ = proposed.answer.send(result);
        }
    }

    // ---- now and then ----

    /// Writes changes of the state that have been in memory long enough, and those of nearly full groups.
    fn write_state(&mut self) -> Result<(), GroupError> {
        let written = self.replicas.state_mut().write_due(Instant::now());
        written.map_err(|error| GroupError { group: GroupId(0), error })
    }

    fn gauges(&mut self) {
        if self.gauges_at.is_some_and(|at| at.elapsed() < GAUGES_INTERVAL) {
            return;
        }
        self.gauges_at = Some(Instant::now());
        let (mut groups, mut asleep) = (0, 0);
        for status in self.replicas.groups().filter_map(|id| self.replicas.status(id)) {
            groups += 1;
            asleep += usize::from(status.asleep);
        }
        metrics::gauge!("eggs_consensus_groups", self.shared.labels.iter()).set(f64::from(groups));
        metrics::gauge!("eggs_consensus_groups_asleep", self.shared.labels.iter()).set(asleep as f64);
        metrics::gauge!("eggs_consensus_proposed_bytes", self.shared.labels.iter())
            .set(self.proposed_bytes as f64);
        metrics::gauge!("eggs_consensus_clock_offset_seconds", self.shared.labels.iter())
            .set(self.replicas.clock_offset() as f64 / 1e9);
    }

    // ---- stopping ----

    /// Whether no caller waits here for an answer and no group is led here that others could lead, or
    /// `latest` has come.
    fn may_stop(&self, latest: Instant) -> bool {
        let replicated =
            |id: &GroupId| self.replicas.status(*id).is_some_and(|status| status.membership.voters.len() > 1);
        let done = self.waiting.is_empty()
            && self.reads.is_empty()
            && self.requests.is_empty()
            && !self.replicas.has_entries()
            && !self.led.iter().any(replicated);
        done || Instant::now() >= latest
    }

    /// Answers every caller that still waits.
    pub(crate) fn end(&mut self) {
        self.shared.inbox.close();
        self.shared.stopped.cancel();
        self.requests.clear();
        self.refuse_all(&ConsensusError::Stopped);
    }

    fn refuse_all(&mut self, error: &ConsensusError) {
        self.proposed_bytes = 0;
        for proposed in std::mem::take(&mut self.waiting).into_values() {
            let _ = proposed.answer.send(Err(error.clone()));
        }
        for reading in self.reads.take_all() {
            reading.finish(Err(error.clone()));
        }
        for reader in std::mem::take(&mut self.log_readers).into_values() {
            let _ = reader.send(Err(error.clone()));
        }
    }

    pub(crate) fn close(mut self) -> Result<(), GroupError> {
        self.space.finish();
        let (_, state, _) = self.replicas.into_stores();
        state.close().map_err(|error| GroupError { group: GroupId(0), error })
    }
}

/// Puts messages into the outbox. `unsent` gets the stores that it has no room for.
fn sending<'a>(
    outbox: &'a mut Outbox,
    unsent: &'a mut BTreeSet<StoreId>,
) -> impl FnMut(StoreId, PeerBatch) + 'a {
    |store, batch| {
        if !outbox.send(store, batch) {
            unsent.insert(store);
        }
    }
}
