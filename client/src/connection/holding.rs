//! The I/O driver for [`Holds`] (write delegations). Requests to shards pass through it, and one background
//! task runs its jobs.

mod journal;
mod journal_file;

use std::pin::pin;
use std::sync::{Arc, OnceLock, Weak};
use std::thread::Thread;
use std::time::Duration;

use bytes::Bytes;
use eggs_client_core::holds::{
    self, Barrier, Bypass, Change, Done, HoldSequence, Holds, Job, JobId, Now, Read, Urgency, Work,
};
use eggs_proto::pb::{crossdir_request, shard_reply, shard_request, write_op, write_result};
use eggs_proto::{InodeId, ServiceError, ShardError, ShardId, pb};
use eggs_wire::entropy;
use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use crate::Client;
use crate::connection::ask::{Deadline, Slowed};
use crate::connection::call::READ;
use crate::connection::lease::{PAUSE, boot_time};
use crate::connection::shared::ClientShared;
use crate::error::{ClientError, Refusal, Result};

/// Selects when a client acknowledges a change in a directory on which it has a write delegation (hold).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum Durable {
    /// Acknowledge the change once it is durable.
    #[default]
    AtOnce,
    /// Acknowledge the change immediately. It becomes durable some milliseconds later, or after
    /// [`Client::sync`].
    AtSync,
}

/// A change that was acknowledged before it was durable, and was then not applied because the cluster
/// rejected it or an earlier change.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct LateFailure {
    pub directory: InodeId,
    /// The name that was changed. Empty for a change of attributes, in which case `directory` is the affected
    /// inode.
    pub name: Bytes,
    pub error: ClientError,
    /// The name under which the contents of the failed change can be undeleted, if any.
    pub buried_as: Option<Bytes>,
    /// The directory that contains `buried_as`. This is `directory`, or an ancestor if `directory` does not
    /// exist.
    pub buried_in: InodeId,
}

#[derive(Debug)]
pub(crate) struct HoldsDriver {
    state: Mutex<HoldsDriverState>,
    /// Wakes the background task.
    work: Notify,
    /// Notified when a job has finished.
    progress: Notify,
    slowed: Arc<Slowed>,
    /// The thread that writes the journal, if there is one.
    journal_writer: OnceLock<Thread>,
    /// Notified when that thread has finished a task.
    journaled: Notify,
}

#[derive(Debug)]
struct HoldsDriverState {
    holds: Holds,
    /// When the background task's timer next fires.
    wakes_at: Option<Duration>,
}

/// # Directory delegations
impl Client {
    /// Makes this client take holds (write delegations) on directories that it changes often, and serve
    /// lookups in them from memory. Other clients that need a held directory wait until it is released, which
    /// takes milliseconds, or up to 6 s if this process dies or hangs. `holder` is a human-readable name for
    /// this client. Later calls have no effect.
    pub fn hold_directories(&self, holder: &str, durable: Durable) {
        self.shared.holding.get_or_init(|| {
            let holds = Holds::new(holder.to_owned(), entropy(), durable == Durable::AtSync);
            let state = Mutex::new(HoldsDriverState { holds, wakes_at: None });
            let slowed = Arc::clone(&self.shared.slowed);
            let holding = Arc::new(HoldsDriver {
                state,
                work: Notify::new(),
                progress: Notify::new(),
                slowed,
                journal_writer: OnceLock::new(),
                journaled: Notify::new(),
            });
            let running = run(Arc::clone(&holding), Arc::downgrade(&self.shared), Handle::current());
            let runtime = self
                .shared
                .runtimes
                .get()
                .map_or_else(Handle::current, |runtimes| runtimes.for_calls().clone());
            (holding, AbortOnDropHandle::new(runtime.spawn(running)))
        });
    }

    /// Sets the fallback directory for queued files whose own directories were removed. Call this after
    /// [`Client::hold_directories`].
    #[doc(hidden)]
    pub fn set_top_of_holds(&self, top: InodeId) {
        if let Some(holding) = self.shared.holding() {
            holding.state.lock().holds.set_top(top);
        }
    }

    /// Waits until all changes acknowledged so far are durable, or are listed in [`Client::late_failures`].
    pub async fn sync(&self) -> Result<()> {
        let Some(holding) = self.shared.holding() else { return Ok(()) };
        holding.passed(holding.with(Holds::sync), self.shared.deadline()).await
    }

    /// Waits like [`Client::sync`], and then releases all write delegations on directories.
    pub async fn release_directories(&self) -> Result<()> {
        let Some(holding) = self.shared.holding() else { return Ok(()) };
        holding.with(Holds::end);
        self.sync().await?;
        // Wait only briefly, because the leases also expire on their own.
        let deadline = Deadline::new(holds::LIFETIME / 5);
        let _ = holding.when(deadline, |holds| holds.is_idle().then_some(())).await;
        // Let the journal's file be removed before the process exits.
        holding.is_journaled(holding.with(|holds| holds.journal_end())).await;
        Ok(())
    }

    /// Returns the late failures (acknowledged changes that were then not applied) that have not been
    /// returned before.
    ///
    /// After a failure, this client rejects removals and renames, because they might destroy the source of
    /// the lost data. Both are allowed again after this call, or after 10 s.
    pub fn late_failures(&self) -> Vec<LateFailure> {
        let failures = self.late_failures_unacknowledged();
        if !failures.is_empty() {
            self.acknowledge_late_failures();
        }
        failures
    }

    /// Returns the total number of late failures so far, including the ones already returned.
    #[doc(hidden)]
    pub fn late_failure_count(&self) -> u64 {
        self.shared.holding().map_or(0, |holding| holding.state.lock().holds.failure_count())
    }

    /// Allows removals and renames again, which this client rejects after a late failure.
    #[doc(hidden)]
    pub fn acknowledge_late_failures(&self) {
        if let Some(holding) = self.shared.holding() {
            holding.state.lock().holds.acknowledge_failures();
        }
    }

    /// Returns the new late failures without allowing removals and renames again. Intended for a caller that
    /// notifies its programs later, and then calls [`Client::acknowledge_late_failures`].
    #[doc(hidden)]
    pub fn late_failures_unacknowledged(&self) -> Vec<LateFailure> {
        let failures = self.shared.holding().map(|holding| holding.state.lock().holds.take_failures());
        let late = |holds::Failure { directory, name, error, buried_as, buried_in }| {
            let error = ClientError::from_shard(&error, name.escape_ascii());
            LateFailure { directory, name, error, buried_as, buried_in }
        };
        failures.into_iter().flatten().map(late).collect()
    }

    /// Returns the directories and names whose changes have been acknowledged but are not durable yet.
    pub fn unsynced(&self) -> Vec<(InodeId, Bytes)> {
        self.shared.holding().map_or_else(Vec::new, |holding| holding.state.lock().holds.unsent())
    }
}

impl HoldsDriver {
    /// Runs `call` on the `Holds` state machine. Wakes the background task if a job has become due earlier,
    /// and the journal's thread if it has work.
    fn with<T>(&self, call: impl FnOnce(&mut Holds) -> T) -> T {
        let mut state = self.state.lock();
        let result = call(&mut state.holds);
        let due_at = state.holds.due_at();
        let has_journal_task = state.holds.has_journal_task();
        let is_earlier = due_at.is_some_and(|due_at| state.wakes_at.is_none_or(|wakes_at| due_at < wakes_at));
        if is_earlier {
            state.wakes_at = Some(Duration::ZERO);
        }
        drop(state);
        if has_journal_task {
            self.wake_journal_writer();
        }
        if is_earlier {
            self.work.notify_one();
        }
        result
    }

    /// Waits until `ask` returns a value, calling it again whenever a job finishes.
    async fn when<T>(&self, deadline: Deadline, mut ask: impl FnMut(&mut Holds) -> Option<T>) -> Result<T> {
        loop {
            let progress = self.progress.notified();
            if let Some(answer) = self.with(&mut ask) {
                return Ok(answer);
            }
            let left = || self.slowed.extend(deadline).left();
            if timeout(left(), progress).await.is_err() && left().is_zero() {
                let tried = "the shards have not accepted the queued changes".to_owned();
                return Err(ClientError::Unreachable { tried, after: deadline.elapsed() });
            }
        }
    }

    async fn passed(&self, barrier: Barrier, deadline: Deadline) -> Result<()> {
        self.when(deadline, |holds| holds.has_passed(barrier).then_some(())).await
    }
}

/// A guard that notifies `Holds` if the caller of a queued change stops waiting.
struct AwaitGuard<'a>(&'a HoldsDriver, ShardId, Option<HoldSequence>);

impl Drop for AwaitGuard<'_> {
    fn drop(&mut self) {
        if let Some(sequence) = self.2 {
            self.0.with(|holds| holds.abandon(self.1, sequence));
        }
    }
}

/// A guard that reports the outcome of a write that bypassed the queue to `Holds`, even if the caller is
/// dropped.
struct BypassGuard<'a> {
    holding: &'a HoldsDriver,
    pass: Option<Bypass>,
    is_in_flight: bool,
}

impl Drop for BypassGuard<'_> {
    fn drop(&mut self) {
        if let Some(pass) = self.pass.take() {
            self.holding.with(|holds| holds.have_passed(pass, !self.is_in_flight));
        }
    }
}

impl ClientShared {
    fn holding(&self) -> Option<&HoldsDriver> {
        self.holding.get().map(|(holding, _)| &**holding)
    }

    /// Returns the token that exempts a request from this client's own write delegations (exclusive holds),
    /// or 0 if the client does not use them.
    pub(super) fn token_of_holds(&self) -> u64 {
        self.holding().map_or(0, |holding| holding.state.lock().holds.token())
    }

    /// Returns whether changes may be acknowledged before they are durable.
    pub fn defers(&self) -> bool {
        self.holding().is_some_and(|holding| holding.state.lock().holds.defers())
    }

    /// Returns whether changes in a directory may be acknowledged before they are durable.
    pub fn defers_in(&self, directory: InodeId) -> bool {
        self.holding().is_some_and(|holding| holding.state.lock().holds.defers_in(directory, boot_time()))
    }

    pub fn set_defers_in(&self, directory: InodeId, defers: bool) {
        if let Some(holding) = self.holding() {
            holding.state.lock().holds.set_defers_in(directory, defers, boot_time());
        }
    }

    /// Waits until a file has left the queue of pending changes. Returns false if the file was created late
    /// under another id, so that its shard does not recognize the id `file`.
    pub async fn keeps_its_id(&self, file: InodeId) -> Result<bool> {
        let Some(holding) = self.holding() else { return Ok(true) };
        let barrier = holding.with(|holds| holds.sync_shard(file.shard()));
        holding.passed(barrier, self.deadline()).await?;
        Ok(!holding.state.lock().holds.is_renumbered(file))
    }

    /// Records that this client created the directory.
    pub fn note_own_directory(&self, directory: InodeId) {
        if let Some(holding) = self.holding() {
            let holds = &mut holding.state.lock().holds;
            holds.note_own_directory(directory);
            holds.note_private_directory(directory, boot_time());
        }
    }

    pub fn use_private_directory(&self, directory: InodeId) -> bool {
        let Some(holding) = self.holding() else { return false };
        holding.state.lock().holds.use_private_directory(directory, boot_time())
    }

    /// Serves a read from this client's delegations (holds) if possible, and otherwise sends it to the shard.
    pub(super) fn read_held(
        self: &Arc<Self>,
        shard: ShardId,
        mut op: shard_request::Op,
    ) -> BoxFuture<'_, Result<Result<shard_reply::Result, pb::Error>>> {
        let deadline = self.deadline();
        let Some(holding) = self.holding() else { return self.read_shared(shard, op, deadline) };
        Box::pin(async move {
            let (barrier, asked) = match holding.with(|holds| holds.read(shard, &mut op, boot_time())) {
                // A reply that is cached for use during an outage must include the spans needed to read the
                // file.
                Read::Answered(answer) if self.offline.get().is_some() && lacks_spans(&op, &answer) => {
                    holding.passed(holding.with(Holds::sync), deadline).await?;
                    return self.read_shared(shard, op, deadline).await;
                }
                Read::Answered(answer) => return Ok(Ok(*answer)),
                Read::Send(barrier, asked) => (barrier, asked),
            };
            holding.passed(barrier, deadline).await?;
            holding.state.lock().holds.renumber_read(&mut op);
            let mut reply = self.read_shared(shard, op.clone(), deadline).await?;
            if let Ok(reply) = &mut reply {
                holding.state.lock().holds.on_read_reply(&op, asked, reply, boot_time());
            }
            Ok(reply)
        })
    }

    /// Queues a change in a directory on which this client has a write delegation (hold). Returns `None` if
    /// the change cannot be queued and must be sent directly.
    pub async fn queue(
        &self,
        shard: ShardId,
        op: &write_op::Op,
        urgency: Urgency,
        deadline: Deadline,
    ) -> Result<Option<pb::WriteResult>> {
        let Some(holding) = self.holding().filter(|_| self.cached_map().has_level_placeholders) else {
            return Ok(None);
        };
        let _changing = self.changing([op]);
        let covers_files = self.cached_map().has_level_0_4_0;
        let change = |holds: &mut Holds| {
            holds.set_covers_files(covers_files);
            let now = Now { steady: boot_time(), time: self.now() };
            Some(holds.change(shard, op, urgency.clone(), now))
                .filter(|change| !matches!(change, Change::Later))
        };
        match holding.when(deadline, change).await? {
            Change::Answered(result) => {
                // The change must be in the journal or in the cluster before it is acknowledged (HO-13).
                let position = holding.state.lock().holds.journal_end();
                if !holding.is_journaled(position).await {
                    holding.passed(holding.with(|holds| holds.sync_shard(shard)), deadline).await?;
                }
                Ok(Some(*result))
            }
            Change::Awaited(sequence) => {
                let mut awaiting = AwaitGuard(holding, shard, Some(sequence));
                let result = holding.when(deadline, |holds| holds.outcome(sequence)).await?;
                awaiting.2 = None;
                Ok(Some(result))
            }
            Change::Later | Change::Unforeseen => Ok(None),
        }
    }

    /// Queues a write, or sends it directly after the queued changes that it depends on.
    pub(super) fn send_write(
        self: &Arc<Self>,
        shard: ShardId,
        mut ops: Vec<write_op::Op>,
        deadline: Deadline,
    ) -> BoxFuture<'_, Result<Vec<pb::WriteResult>>> {
        let write = |ops: Vec<write_op::Op>, token| pb::Write {
            ops: ops.into_iter().map(|op| pb::WriteOp { op: Some(op) }).collect(),
            token,
            ..Default::default()
        };
        let Some(holding) = self.holding() else {
            return self.send_as_is(shard, write(ops, 0), Some(deadline));
        };
        Box::pin(async move {
            holding.state.lock().holds.renumber(&mut ops);
            if let [op] = &ops[..]
                && let Some(result) = self.queue(shard, op, Urgency::Usual, deadline).await?
            {
                return Ok(vec![result]);
            }
            let (pass, token) = holding.with(|holds| (holds.pass(shard, &ops, boot_time()), holds.token()));
            let after = pass.after;
            let mut passing = BypassGuard { holding, pass: Some(pass), is_in_flight: false };
            holding.passed(after, deadline).await?;
            let refusal =
                passing.pass.as_ref().and_then(|pass| holding.state.lock().holds.refusal(pass, boot_time()));
            if let Some(error) = refusal {
                return Ok(vec![refused(error); ops.len()]);
            }
            holding.state.lock().holds.renumber(&mut ops);
            passing.is_in_flight = true;
            let results = self.send_as_is(shard, write(ops, token), Some(deadline)).await?;
            if let Some(pass) = passing.pass.take() {
                holding.with(|holds| holds.have_written(pass, &results, boot_time()));
            }
            Ok(results)
        })
    }

    /// Releases this client's write delegations on the directories that a coordinator transaction needs, and
    /// waits until the transaction can be sent.
    pub(super) async fn make_way_for(&self, op: &crossdir_request::Op) -> Result<()> {
        let Some(holding) = self.holding() else { return Ok(()) };
        let barrier = holding.with(|holds| holds.transact(op, boot_time()));
        holding.passed(barrier, self.deadline()).await?;
        let refusal = holding.state.lock().holds.refusal_of_transaction(op, barrier, boot_time());
        refusal.map_or(Ok(()), |error| Err(ClientError::from_shard(&error, "queued changes")))
    }
}

/// Runs the jobs of `Holds` in a loop. `bulk` is the runtime for work on file contents.
async fn run(holding: Arc<HoldsDriver>, shared: Weak<ClientShared>, bulk: Handle) {
    let mut running = FuturesUnordered::new();
    let mut timer = pin!(sleep(Duration::ZERO));
    loop {
        let (now, jobs, wakes_at) = {
            let mut state = holding.state.lock();
            let now = boot_time();
            let jobs = state.holds.jobs(now);
            state.wakes_at = state.holds.due_at();
            if state.holds.has_journal_task() {
                holding.wake_journal_writer();
            }
            (now, jobs, state.wakes_at)
        };
        let notices = holding.state.lock().holds.take_journal_notices();
        notices.into_iter().for_each(journal::log_notice);
        holding.progress.notify_waiters();
        for job in jobs {
            let Some(shared) = shared.upgrade() else { return };
            running.push(perform(shared, &holding, job, bulk.clone()));
        }
        timer.as_mut().reset(tokio::time::Instant::now() + wakes_at.unwrap_or(now).saturating_sub(now));
        tokio::select! {
            biased;
            Some((id, done)) = running.next() => holding.state.lock().holds.done(id, done, boot_time()),
            () = holding.work.notified() => {}
            () = &mut timer, if wakes_at.is_some() => {}
        }
    }
}

async fn perform(
    shared: Arc<ClientShared>,
    holding: &HoldsDriver,
    Job { id, work }: Job,
    bulk: Handle,
) -> (JobId, Done) {
    let done = match work {
        Work::Write(write, patience) => {
            let count = write.ops.len();
            let deadline = match patience {
                holds::Patience::Short => Some(Deadline::new(holds::LIFETIME / 3)),
                holds::Patience::Usual => Some(shared.deadline()),
                holds::Patience::Endless => None,
            };
            let written = match id.journaled() {
                None => shared.send_as_is(id.shard, write, deadline).await,
                Some(journaled) => {
                    // If the disk fails, the queue must still be sent. The next process can tell that the
                    // journal lacks this write.
                    holding.is_journaled(journaled.after).await;
                    let ids = (journaled.session, journaled.sequence);
                    shared.send_in_session(id.shard, write, Some(ids), deadline).await
                }
            };
            match written.map_err(|error| as_refusal(&error)) {
                Ok(results) => Done::Written(results),
                Err(Some(error)) => Done::Written(vec![refused(error); count]),
                Err(None) => Done::Unanswered,
            }
        }
        Work::Read(op) => match shared.shard_call(id.shard, op, READ, shared.deadline()).await {
            Ok(reply) => Done::Read(Box::new(reply.unwrap_or_else(shard_reply::Result::Error))),
            Err(error) => as_refusal(&error)
                .map_or(Done::Unanswered, |error| Done::Read(Box::new(shard_reply::Result::Error(error)))),
        },
        Work::Store(unstored) => {
            let stored =
                AbortOnDropHandle::new(bulk.spawn(Client::new(shared).store_unnamed(unstored))).await;
            let passing_or_not = |stored: Result<pb::LinkEden>| stored.map_err(|error| as_refusal(&error));
            stored.map_or(Done::Unanswered, |stored| {
                Done::Stored(stored.into_iter().map(passing_or_not).collect())
            })
        }
    };
    if done.asks_for_a_pause() {
        sleep(PAUSE).await;
    }
    (id, done)
}

/// Returns whether a path walk opened a file without returning all its spans, leaving them for the first read
/// to fetch.
fn lacks_spans(op: &shard_request::Op, reply: &shard_reply::Result) -> bool {
    let (shard_request::Op::Walk(walk), shard_reply::Result::Walk(reply)) = (op, reply) else { return false };
    walk.want_spans && InodeId(reply.inode).is_file() && !reply.all_spans
}

fn refused(error: pb::Error) -> pb::WriteResult {
    pb::WriteResult { result: Some(write_result::Result::Error(error)), time: 0 }
}

/// Converts a client error to the equivalent shard error. Returns `None` if the error is temporary and a
/// retry may succeed.
fn as_refusal(error: &ClientError) -> Option<pb::Error> {
    let code = match error.refusal() {
        _ if error.is_unreachable() || matches!(error, ClientError::WriteFailed { .. }) => return None,
        Some(Refusal::Busy) => return None,
        Some(Refusal::NoSpace) => ShardError::NoSpace,
        Some(Refusal::NotFound) => ShardError::NotFound,
        Some(Refusal::PermissionDenied) => ShardError::Unauthorized,
        _ => ShardError::Internal,
    };
    Some(pb::Error { message: error.to_string(), ..code.bare() })
}
