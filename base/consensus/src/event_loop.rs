//! The event loop of the consensus thread: receives input, runs one iteration (turn) of all raft groups, and
//! sends messages and replies.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use eggs_consensus_core::reads::Reads;
use eggs_consensus_core::{
    Answer, ApplyJob, ApplyPool, BegunTurn, FinishedJob, GroupError, GroupId, Now, PeerBatch, ProposalId,
    ReadTicket, Role, StorageError, Ticks, Turn,
};
use eggs_daemon::watchdog::Pulse;
use eggs_machine::group::{self, Applied as GroupApplied};
use eggs_proto::StoreId;

pub(crate) use self::idle::IdleState;
use crate::any_machine::AnyEffect;
use crate::clock::Uptime;
use crate::error::ConsensusError;
use crate::event::Event;
use crate::inbox::{InboxNotices, PeerMail, StandIn};
use crate::labels::TurnMetrics;
use crate::message::{Applied, ClientCall, InboxRequest, LogReader, PendingWrite, WriteAnswer};
use crate::open::{FileReplicas, OpenedReplicas, finish_start};
use crate::reads::ReplicaRead;
use crate::shared::SharedStoreState;
use crate::space::StoreSpace;
use crate::thread_pool::{self, PARALLEL_OPS_MIN};
use crate::transport::PeerOutbox;
use crate::workers::{self, APPLY};

mod bulk;
mod idle;
mod interim;
mod log_reads;
mod log_space;
mod patience;
mod reads;
mod requests;
mod writes;

/// Maximum size of a sequence of commands that is applied on the consensus thread. Longer sequences go to a
/// worker. Applying this many bytes takes about half a millisecond, ten times the round trip to a worker.
const SHORT_RUN_BYTES: u64 = 8 << 10;
/// Maximum bytes of peer messages that one event loop iteration and the interim turns before it process.
/// Together with the proposed commands they become one log write, which raft-engine limits to less than 2
/// GiB.
const BYTES_PER_TURN: usize = 64 << 20;
/// Interval for polling whether a snapshot received from another store has been installed.
const INSTALL_PAUSE: Duration = Duration::from_millis(5);
/// Maximum time that a shutdown waits for other stores to take over the groups that this store leads.
const HAND_OVER_MAX: Duration = Duration::from_millis(1000);
/// Interval between updates of the gauges that are sampled periodically instead of on every change.
const GAUGES_INTERVAL: Duration = Duration::from_secs(5);

/// Passes an event on to the service.
pub(crate) type OnEvent = Box<dyn FnMut(Event<AnyEffect>) + Send>;

/// The action that the consensus thread takes after an iteration of its loop.
pub(crate) enum EventLoopAction {
    Continue,
    End,
    RebuildState,
}

/// A proposed command, and the caller that is waiting for its reply.
struct PendingProposal {
    group: GroupId,
    call: ClientCall,
    bytes: usize,
    answer: WriteAnswer,
    is_bulk: bool,
}

/// An event loop iteration (turn) whose first half has run, and whose log write is the next step.
pub(crate) struct HalfTurn {
    begun: BegunTurn,
    started: Instant,
    answers: usize,
}

/// The channel on which workers return finished jobs to the consensus thread. A worker sends `None` if its
/// job panicked.
type JobResults =
    (mpsc::Sender<Option<FinishedJob<AnyEffect>>>, mpsc::Receiver<Option<FinishedJob<AnyEffect>>>);

/// The state of the consensus thread.
pub(crate) struct EventLoop {
    name: &'static str,
    replicas: FileReplicas,
    shared: Arc<SharedStoreState>,
    outbox: PeerOutbox,
    started: Instant,
    /// The tick schedule, measured from `started`. Ticks pause while the host is suspended, which only makes
    /// a follower wait longer before an election.
    ticks: Ticks,
    uptime: Uptime,
    patience: patience::TickThrottle,
    /// Requests that were taken from the inbox but have not been handled yet.
    requests: VecDeque<InboxRequest>,
    mail: VecDeque<PeerMail>,
    /// Bytes of the peer messages that were processed for the next log write.
    mail_bytes: usize,
    interim: interim::Interim,
    bulk: bulk::BulkWriteQueue<PendingWrite>,
    /// Requests for groups that are still starting.
    early: Vec<(GroupId, InboxRequest)>,
    job_results: JobResults,
    waiting: BTreeMap<ProposalId, PendingProposal>,
    proposed_bytes: usize,
    reads: Reads<Box<dyn ReplicaRead>>,
    log_readers: BTreeMap<ReadTicket, LogReader>,
    led: BTreeSet<GroupId>,
    /// Stores to which a message could not be sent because their queue was full.
    unsent: BTreeSet<StoreId>,
    on_event: OnEvent,
    space: log_space::LogSpace,
    metrics: TurnMetrics,
    gauges_at: Option<Instant>,
    wants_rebuild: bool,
    is_stop_asked: bool,
    /// The deadline by which the thread exits. Set when a stop is requested.
    stop_at: Option<Instant>,
}

impl EventLoop {
    pub(crate) fn new(
        mut replicas: FileReplicas,
        space: &Arc<StoreSpace>,
        shared: Arc<SharedStoreState>,
        runtime: tokio::runtime::Handle,
        on_event: OnEvent,
    ) -> Self {
        enable_worker_threads(&mut replicas);
        shared.set_unchecked(replicas.starting());
        EventLoop {
            name: shared.name,
            replicas,
            patience: patience::TickThrottle::new(runtime.clone()),
            outbox: PeerOutbox::new(Arc::clone(&shared), runtime),
            metrics: TurnMetrics::new(&shared.labels),
            shared,
            started: Instant::now(),
            ticks: Ticks::new(Duration::ZERO),
            uptime: Uptime::start(),
            requests: VecDeque::new(),
            mail: VecDeque::new(),
            mail_bytes: 0,
            interim: interim::Interim::default(),
            bulk: bulk::BulkWriteQueue::new(workers::cores(), Instant::now()),
            early: Vec::new(),
            job_results: mpsc::channel(),
            waiting: BTreeMap::new(),
            proposed_bytes: 0,
            reads: Reads::default(),
            log_readers: BTreeMap::new(),
            led: BTreeSet::new(),
            unsent: BTreeSet::new(),
            on_event,
            space: log_space::LogSpace::new(Arc::clone(space)),
            gauges_at: None,
            wants_rebuild: false,
            is_stop_asked: false,
            stop_at: None,
        }
    }

    /// Records and reports the raft role (leader or follower) that each group acquired while it was being
    /// opened.
    pub(crate) fn begin(&mut self, roles: Vec<(GroupId, Role)>) {
        for (group, role) in roles {
            self.role(group, role);
        }
    }

    /// Waits until there is work to do. Meanwhile, the event loop's state is parked in [`IdleState`], so that
    /// callers can run reads on their own threads. Returns `None` only if another thread has removed the
    /// parked state, which never happens.
    pub(crate) fn wait(
        mut self: Box<Self>,
        idle: &IdleState,
        pulse: &Pulse,
    ) -> Option<(Box<Self>, InboxNotices)> {
        let until = self.wait_until();
        let shared = Arc::clone(&self.shared);
        let mut requests = std::mem::take(&mut self.requests);
        idle.leave(self);
        let notices = pulse.waiting(|| shared.inbox.take(&mut requests, until));
        let mut event_loop = idle.take()?;
        event_loop.requests = requests;
        Some((event_loop, notices))
    }

    /// Processes incoming notifications, peer messages and client requests, and begins an iteration (turn) of
    /// the raft groups if there is work to do.
    pub(crate) fn begin_work(&mut self, notices: InboxNotices) -> Result<Option<HalfTurn>, GroupError> {
        self.replicas.log().ensure_not_full().map_err(store_error)?;
        self.wants_rebuild = self.space.check(&mut self.replicas, self.name, self.uptime.elapsed());
        let mut busy = !notices.is_empty();
        self.is_stop_asked |= notices.stop;
        self.pass_time();
        self.take_notices(notices)?;
        self.take_results()?;
        busy |= self.take_mail()?;
        self.mail_bytes = 0;
        busy |= self.tick()?;
        busy |= self.take_requests();
        (busy || self.replicas.has_work()).then(|| self.begin_turn()).transpose()
    }

    /// Writes the entries of the current event loop iteration to the log. Meanwhile, callers may run reads,
    /// as during a [wait](EventLoop::wait), and the stand-in thread may run [interim turns](interim).
    pub(crate) fn write_log(self: Box<Self>, turn: &mut HalfTurn, idle: &IdleState) -> Option<Box<Self>> {
        if !turn.begun.has_writes() {
            return Some(self);
        }
        let log = Arc::clone(self.replicas.log());
        let shared = Arc::clone(&self.shared);
        let stand_in = match (self.replicas.allows_interim_turns(), self.has_interim_work()) {
            (false, _) => StandIn::Barred,
            (true, false) => StandIn::OnInput,
            (true, true) => StandIn::Needed,
        };
        idle.leave(self);
        shared.inbox.while_lent(stand_in, || turn.begun.write(&*log));
        idle.take()
    }

    /// Completes the current iteration (turn) of the raft groups, if one was begun, and does the housekeeping
    /// that follows it.
    pub(crate) fn end_work(&mut self, turn: Option<HalfTurn>) -> Result<EventLoopAction, GroupError> {
        let interim = self.interim.end();
        // The error of the log write takes precedence, because it must stop the store.
        if !turn.as_ref().is_some_and(|turn| turn.begun.has_failed()) {
            interim?;
        }
        turn.map_or(Ok(()), |turn| self.end_turn(turn))?;
        self.replicas.state_mut().work(Instant::now()).map_err(store_error)?;
        self.follow_start();
        self.gauges();
        if self.is_stop_asked && self.stop_at.is_none() {
            self.replicas.leave();
            self.stop_at = Some(Instant::now() + HAND_OVER_MAX);
        }
        Ok(match self.stop_at {
            Some(at) if self.may_stop(at) => EventLoopAction::End,
            None if self.wants_rebuild => EventLoopAction::RebuildState,
            _ => EventLoopAction::Continue,
        })
    }

    /// Collects the results of the jobs that the workers have finished.
    fn take_results(&mut self) -> Result<(), GroupError> {
        while let Ok(result) = self.job_results.1.try_recv() {
            let panicked =
                || store_error(StorageError::new("a worker has panicked while it applied commands"));
            self.replicas.finish_job(result.ok_or_else(panicked)?);
        }
        self.replicas.state_mut().work(Instant::now()).map_err(store_error)
    }

    fn start_jobs(&mut self) -> Result<(), GroupError> {
        for job in self.replicas.take_jobs() {
            let results = self.job_results.0.clone();
            let shared = Arc::clone(&self.shared);
            let run = move || {
                let _ =
                    results.send(std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| job.run())).ok());
                shared.wake();
            };
            APPLY.run(run).map_err(store_error)?;
        }
        Ok(())
    }

    /// Publishes the number of groups that are still starting, and releases the waiting requests for groups
    /// that have started.
    fn follow_start(&mut self) {
        let starting = self.replicas.starting();
        if self.shared.set_unchecked(starting) > 0 && starting == 0 {
            finish_start(&self.replicas, self.space.directory(), self.name);
        }
        if !self.early.is_empty() {
            self.release_early();
        }
    }

    /// Drops the replicas as a crash would, and continues with the replicas that `open` returns (CS-8).
    /// Waiting callers get `NotLeader`, so that they retry.
    pub(crate) fn reopen<E>(
        mut self: Box<Self>,
        open: impl FnOnce() -> Result<OpenedReplicas, E>,
    ) -> Result<Box<Self>, E> {
        self.begin(self.replicas.groups().map(|group| (group, Role::Follower { leader: None })).collect());
        self.fail_all(&ConsensusError::NotLeader { leader: None });
        self.space.finish();
        drop(self.replicas);
        // Replace the channel, because jobs that are still running belong to the old replicas.
        self.job_results = mpsc::channel();
        let roles;
        (self.replicas, roles) = open()?;
        enable_worker_threads(&mut self.replicas);
        self.shared.set_unchecked(self.replicas.starting());
        self.begin(roles);
        Ok(self)
    }

    /// Handles a read on the caller's thread. Returns whether the consensus thread now has work to do.
    pub(crate) fn read_while_idle(&mut self, request: InboxRequest) -> bool {
        self.pass_time();
        self.take([request]);
        self.has_work()
    }

    fn has_work(&self) -> bool {
        (self.replicas.has_work() && !self.replicas.awaits_snapshots())
            || !self.requests.is_empty()
            || !self.mail.is_empty()
            || self.bulk.has_next(|group| Self::is_behind(&self.replicas, group))
    }

    /// Returns whether a group's bulk writes must wait until its state has been written or its followers have
    /// caught up.
    fn is_behind(replicas: &FileReplicas, group: GroupId) -> bool {
        replicas.state().is_behind(group) || replicas.holds_bulk_writes(group)
    }

    /// Advances the replicas by the ticks that elapsed while the thread was idle.
    fn pass_time(&mut self) {
        self.replicas.pass(self.ticks.gone_by(self.started.elapsed()));
    }

    /// Returns the latest time at which the thread must wake up, or `None` to sleep until a request arrives.
    /// An idle store must not wake up just to poll for work.
    fn wait_until(&mut self) -> Option<Instant> {
        if self.has_work() {
            return Some(Instant::now());
        }
        self.ticks.plan(self.replicas.rest_ticks());
        let tick = self.replicas.needs_ticks().then(|| self.started + self.ticks.next());
        let snapshots = self.replicas.awaits_snapshots().then(|| Instant::now() + INSTALL_PAUSE);
        let space = self.space.due(&self.replicas, self.uptime.elapsed());
        [tick, snapshots, space, self.stop_at, self.replicas.state().due(), self.bulk.due()]
            .into_iter()
            .flatten()
            .min()
    }

    fn now(&self) -> Now {
        Now { monotonic: self.uptime.elapsed(), wall: self.shared.clock.date().as_time() }
    }

    fn take_notices(&mut self, notices: InboxNotices) -> Result<(), GroupError> {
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

    /// Passes queued peer messages to the replicas, up to `BYTES_PER_TURN`. Returns whether there were any
    /// messages.
    fn take_mail(&mut self) -> Result<bool, GroupError> {
        let some = !self.mail.is_empty();
        while self.mail_bytes < BYTES_PER_TURN
            && let Some(mail) = self.mail.pop_front()
        {
            self.mail_bytes += mail.bytes;
            self.patience.note_mail(mail.from, mail.received_at);
            let came = Now {
                monotonic: self.uptime.elapsed().saturating_sub(mail.received_at.elapsed()),
                wall: mail.wall,
            };
            self.replicas.receive(mail.from, mail.batch, came)?;
        }
        Ok(some)
    }

    /// Ticks the replicas if a tick is due in real time. A thread that was stalled ticks only once, instead
    /// of catching up on the ticks it missed.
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
        if self.patience.lets_tick_pass(self.started + now) {
            self.replicas.tick()?;
        } else {
            self.replicas.skip_tick();
        }
        self.ticks = Ticks::new(now);
        self.shared.set_clock_offset(self.replicas.clock_offset());
        *self.shared.unheard() = self.replicas.unheard();
        Ok(true)
    }

    // ---- the turn ----

    fn begin_turn(&mut self) -> Result<HalfTurn, GroupError> {
        let started = Instant::now();
        let now = self.now();
        let (early, begun) =
            self.replicas.begin_turn(now, &mut sending(&mut self.outbox, &mut self.unsent))?;
        self.start_jobs()?;
        let answers = early.answers.len();
        self.catch_up(&early.answers)?;
        // These replies need not wait for this iteration's log write, because their commands were committed
        // earlier.
        self.deliver(early);
        Ok(HalfTurn { begun, started, answers })
    }

    fn end_turn(&mut self, half: HalfTurn) -> Result<(), GroupError> {
        let HalfTurn { begun, started, answers: early } = half;
        let now = self.now();
        let turn = self.replicas.end_turn(begun, now, &mut sending(&mut self.outbox, &mut self.unsent))?;
        self.start_jobs()?;
        if let Some(error) = self.replicas.take_snapshot_failure() {
            tracing::warn!(host = self.name, %error, "a snapshot could not be taken or installed: it will be retried, and the log keeps growing until it succeeds");
        }
        self.catch_up(&turn.answers)?;
        let applied = early + turn.answers.len();
        if applied > 0 {
            self.metrics.turns.increment(1);
            self.metrics.commands.increment(applied as u64);
            self.metrics.seconds.record(started.elapsed().as_secs_f64());
        }
        self.deliver(turn);
        self.answer_log_reads()
    }

    /// Delivers the results of one half of an event loop iteration. Role changes are delivered first. If a
    /// group's role has changed, the side effects of its commands are dropped: a new leader derives its
    /// pending work from the state, and a store that is no longer the leader has nothing to do.
    fn deliver(&mut self, turn: Turn<AnyEffect>) {
        let changed: BTreeSet<GroupId> = turn.roles.iter().map(|&(group, _)| group).collect();
        for (group, role) in turn.roles {
            self.role(group, role);
        }
        for answer in turn.answers {
            let deliver = self.led.contains(&answer.group) && !changed.contains(&answer.group);
            self.answer(answer, deliver);
        }
        for proposal in turn.dropped {
            if let Some(PendingProposal { group, answer, .. }) = self.take_proposed(proposal) {
                let _ = answer.send(Err(self.not_leader(group)));
            }
        }
        for ended in self.reads.lost(&turn.lost) {
            self.finish(ended);
        }
        let confirmed = self.reads.confirmed(&turn.confirmed);
        self.run_reads(confirmed.into_iter().map(|waiting| (waiting, Vec::new())).collect());
    }

    fn role(&mut self, group: GroupId, role: Role) {
        match role {
            Role::Leader { .. } => self.led.insert(group),
            Role::Follower { .. } | Role::Removed => self.led.remove(&group),
        };
        self.patience.note_role(role);
        // Advance the store's clock to the group's clock, because no reply may have an earlier time than the
        // state it shows (BK-1). If the state comes from a snapshot or from reopening the store, no command
        // replies have advanced the clock yet. If the group's clock cannot be read, the next command fails.
        if let Some(Ok(time)) = self.replicas.local_view(group).map(group::clock) {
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

    /// Advances the store's clock to the clocks of the groups in `answers`, because a reply must not carry an
    /// earlier time than its command. A command's time can be later than the store's clock was when the
    /// command was proposed, because earlier commands in the same iteration consumed timestamps too.
    fn catch_up(&self, answers: &[Answer<AnyEffect>]) -> Result<(), GroupError> {
        for run in answers.chunk_by(|a, b| a.group == b.group) {
            let group = run[0].group;
            let Some(view) = self.replicas.local_view(group) else { continue };
            let time = group::clock(view).map_err(|error| GroupError { group, error: error.into() })?;
            self.shared.clock.raise(time);
        }
        Ok(())
    }

    fn answer(&mut self, answer: Answer<AnyEffect>, deliver: bool) {
        let result = match answer.applied {
            GroupApplied::Ran(outcome) => {
                if deliver && !outcome.effects.is_empty() {
                    (self.on_event)(Event::Effects(answer.group, outcome.effects));
                }
                Ok(Applied::Reply(outcome.reply))
            }
            GroupApplied::Repeated(reply) => Ok(Applied::Reply(reply)),
            GroupApplied::Stale => Ok(Applied::Stale),
            GroupApplied::Malformed => Err(ConsensusError::Storage("a malformed entry".to_owned())),
        };
        if let Some(proposed) = answer.proposal.and_then(|proposal| self.take_proposed(proposal)) {
            let _ = proposed.answer.send(result);
        }
    }

    fn take_proposed(&mut self, proposal: ProposalId) -> Option<PendingProposal> {
        let proposed = self.waiting.remove(&proposal)?;
        self.proposed_bytes -= proposed.bytes;
        if proposed.is_bulk {
            let id = bulk::BulkWriteId { group: proposed.group, call: proposed.call };
            self.bulk.answered(id, Instant::now());
        }
        Some(proposed)
    }

    // ---- periodic work ----

    fn gauges(&mut self) {
        if self.gauges_at.is_some_and(|at| at.elapsed() < GAUGES_INTERVAL) {
            return;
        }
        self.gauges_at = Some(Instant::now());
        let mut groups = 0;
        let mut asleep = 0;
        for status in self.replicas.groups().filter_map(|id| self.replicas.status(id)) {
            groups += 1;
            asleep += usize::from(status.asleep);
        }
        metrics::gauge!("eggs_consensus_groups", self.shared.labels.iter()).set(f64::from(groups));
        metrics::gauge!("eggs_consensus_groups_asleep", self.shared.labels.iter()).set(asleep as f64);
        metrics::gauge!("eggs_consensus_proposed_bytes", self.shared.labels.iter())
            .set(self.proposed_bytes as f64);
        metrics::gauge!("eggs_consensus_state_memory_bytes", self.shared.labels.iter())
            .set(self.replicas.state().memory() as f64);
        metrics::gauge!("eggs_consensus_clock_offset_seconds", self.shared.labels.iter())
            .set(self.replicas.clock_offset() as f64 / 1e9);
        self.space.record_metrics(&self.shared.labels);
    }

    // ---- stopping ----

    /// Returns whether the thread may exit: either the deadline `latest` has passed, or no caller is waiting
    /// for a reply and this store leads no group that another store could lead.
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

    /// Closes the inbox, and fails all pending requests with `Stopped`.
    pub(crate) fn end(&mut self) {
        self.shared.inbox.close();
        self.shared.stopped.cancel();
        self.requests.clear();
        self.early.clear();
        self.fail_all(&ConsensusError::Stopped);
    }

    fn fail_all(&mut self, error: &ConsensusError) {
        self.proposed_bytes = 0;
        for proposed in std::mem::take(&mut self.waiting).into_values() {
            let _ = proposed.answer.send(Err(error.clone()));
        }
        for write in self.bulk.take_all() {
            let _ = write.answer.send(Err(error.clone()));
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
        let (_, state, snapshots) = self.replicas.into_stores();
        // Drop the snapshots first, because a snapshot in progress would prevent its group's changes from
        // being written.
        drop(snapshots);
        state.close().map_err(store_error)
    }
}

fn enable_worker_threads(replicas: &mut FileReplicas) {
    replicas.use_jobs(SHORT_RUN_BYTES);
    replicas.use_thread_pool(ApplyPool {
        threads: thread_pool::threads() as u64,
        entries_min: PARALLEL_OPS_MIN,
        run: |jobs| thread_pool::map_parallel(jobs, ApplyJob::run),
    });
}

/// Wraps an error that concerns the whole store rather than a particular group.
fn store_error(error: StorageError) -> GroupError {
    GroupError { group: GroupId(0), error }
}

/// Returns a closure that puts messages into the outbox. Stores whose queue is full are added to `unsent`.
fn sending<'a>(
    outbox: &'a mut PeerOutbox,
    unsent: &'a mut BTreeSet<StoreId>,
) -> impl FnMut(StoreId, PeerBatch) + 'a {
    |store, batch| {
        if !outbox.send(store, batch) {
            unsent.insert(store);
        }
    }
}
