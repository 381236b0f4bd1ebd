//! The I/O driver for [`SharedHoldCache`] (read delegations). All writes pass through this driver, and so do
//! the reads that write delegations do not serve. One background task runs its jobs.

use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use eggs_client_core::shared_holds::{InFlightWrite, Job, SharedHoldCache, covers};
use eggs_proto::lease::{HOLDER_BYTES_MAX, READER_TRUST};
use eggs_proto::pb::{shard_reply, shard_request};
use eggs_proto::{InodeId, ServiceError, ShardError, ShardId, pb};
use eggs_wire::{entropy, memory};
use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use crate::Client;
use crate::connection::ask::Deadline;
use crate::connection::call::{READ, WithGrant};
use crate::connection::lease::boot_time;
use crate::connection::shared::ClientShared;
use crate::error::Result;

/// How long an exiting program waits for its leases to be released. The leases also expire on their own.
const END_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(crate) struct SharedHoldsDriver {
    holds: Mutex<SharedHoldCache>,
    /// Wakes the background task.
    work: Notify,
    /// Notified when a job has finished.
    progress: Notify,
}

/// # Directory delegations
impl Client {
    /// Makes this client cache the names and attributes of directories that it reads often, and serve
    /// lookups, `stat` and listings in them from memory. The results are never stale, because a client that
    /// changes such a directory first waits until this client has dropped its copy. That takes milliseconds,
    /// or up to 5 s if this process dies or hangs. Once a few small files have been read, the client also
    /// prefetches where the other small files are stored. The cache uses up to 128 MiB.
    ///
    /// `holder` is a human-readable name for this client. Call [`Client::end_shared_holds`] before the
    /// program exits. Only the first call has an effect, and nothing is cached while any host runs 0.3.0 or
    /// older.
    pub fn share_directories(&self, holder: &str) {
        self.shared.sharing.get_or_init(|| {
            let holder = holder[..holder.floor_char_boundary(HOLDER_BYTES_MAX)].to_owned();
            let holds = Mutex::new(SharedHoldCache::new(holder, entropy()).with_memory_scale(memory::scaled));
            let sharing = Arc::new(SharedHoldsDriver { holds, work: Notify::new(), progress: Notify::new() });
            let running = run(Arc::clone(&sharing), Arc::downgrade(&self.shared));
            let runtime = self
                .shared
                .runtimes
                .get()
                .map_or_else(Handle::current, |runtimes| runtimes.for_calls().clone());
            (sharing, AbortOnDropHandle::new(runtime.spawn(running)))
        });
    }

    /// Permanently ends the caching started by [`Client::share_directories`], so that no writer waits for
    /// this client. Returns within a second.
    pub async fn end_shared_holds(&self) {
        let Some(sharing) = self.shared.sharing() else { return };
        sharing.with(SharedHoldCache::end);
        let ended = async {
            loop {
                let progress = sharing.progress.notified();
                if sharing.holds.lock().is_idle() {
                    return;
                }
                progress.await;
            }
        };
        let _ = timeout(END_TIMEOUT, ended).await;
    }

    /// Returns whether this client currently has a read delegation (shared hold) on a directory.
    #[doc(hidden)]
    pub fn has_shared_hold(&self, directory: InodeId) -> bool {
        self.shared.sharing().is_some_and(|sharing| sharing.holds.lock().holds(directory, boot_time()))
    }
}

impl SharedHoldsDriver {
    /// Runs `call` on the `SharedHoldCache` state machine, and wakes the background task if there are new
    /// jobs.
    fn with<T>(&self, call: impl FnOnce(&mut SharedHoldCache) -> T) -> T {
        let mut holds = self.holds.lock();
        let result = call(&mut holds);
        if holds.has_new_jobs() {
            drop(holds);
            self.work.notify_one();
        }
        result
    }
}

/// A guard that reports the outcome of a write to `SharedHoldCache`, even if the caller is dropped.
pub(super) struct OwnWrite<'a>(Option<(&'a SharedHoldsDriver, InFlightWrite)>);

impl OwnWrite<'_> {
    pub fn end(mut self, results: &[pb::WriteResult]) {
        if let Some((sharing, writing)) = self.0.take() {
            sharing.with(|holds| holds.end_write(writing, Some(results)));
        }
    }
}

impl Drop for OwnWrite<'_> {
    fn drop(&mut self) {
        if let Some((sharing, writing)) = self.0.take() {
            sharing.with(|holds| holds.end_write(writing, None));
        }
    }
}

/// Returns whether the reply to a path walk lacks the inode's attributes or contents. Fetching them takes
/// another request, which might not be needed if the shard answered the walk.
fn is_partial(reply: &shard_reply::Result) -> bool {
    let shard_reply::Result::Walk(walk) = reply else { return false };
    let lacks_attributes = walk.stopped.is_none() && walk.attributes.is_none();
    lacks_attributes || (!InodeId(walk.inode).is_directory() && !walk.all_spans)
}

impl ClientShared {
    fn sharing(&self) -> Option<&SharedHoldsDriver> {
        self.sharing.get().map(|(sharing, _)| &**sharing)
    }

    /// Serves a read from this client's read delegations (shared holds) if possible, and otherwise sends it
    /// to the shard.
    pub(super) fn read_shared(
        self: &Arc<Self>,
        shard: ShardId,
        op: shard_request::Op,
        deadline: Deadline,
    ) -> BoxFuture<'_, Result<Result<shard_reply::Result, pb::Error>>> {
        let Some(sharing) = self.sharing().filter(|_| covers(&op) && self.cached_map().has_level_0_4_0)
        else {
            return self.shard_call(shard, op, READ, deadline);
        };
        Box::pin(async move {
            let answer = sharing.with(|holds| holds.answer(shard, &op, boot_time()));
            // Do not use a partial cached answer if offline reads are enabled. Completing it takes further
            // requests, and during an outage only previously sent requests can be served.
            if let Some(answer) = answer.filter(|answer| self.offline.get().is_none() || !is_partial(answer))
            {
                return Ok(Ok(answer));
            }
            let Some(asked) = sharing.with(|holds| holds.ask(shard, &op)) else {
                let answer = self.shard_call(shard, op.clone(), READ, deadline).await?;
                if let Ok(reply) = &answer {
                    sharing.with(|holds| holds.note_unheld(shard, &op, reply, boot_time()));
                }
                return Ok(answer);
            };
            let answer = self.read_and_hold(shard, op.clone(), asked.share.clone(), deadline).await?;
            if let Ok((reply, granted)) = &answer {
                sharing.with(|holds| holds.learn(&asked, &op, reply, granted.as_ref(), boot_time()));
            }
            Ok(answer.map(|(reply, _)| reply))
        })
    }

    /// Sends a read that may request read delegations (shared holds). The request carries the token of this
    /// client's write delegations, because a prefetched listing would otherwise recall them.
    fn read_and_hold(
        self: &Arc<Self>,
        shard: ShardId,
        mut op: shard_request::Op,
        share: Option<pb::Share>,
        deadline: Deadline,
    ) -> BoxFuture<'_, Result<Result<WithGrant, pb::Error>>> {
        let token = self.token_of_holds();
        if let shard_request::Op::List(list) = &mut op {
            list.token = token;
        }
        let share = share.map(|share| pb::Share { token, ..share });
        self.shard_call_sharing(shard, op, share, READ, deadline)
    }

    /// Registers a write with the cache of read delegations (shared holds), and may add the client's lease to
    /// the write. Call this just before the write is sent.
    pub(super) fn begin_own_write(&self, shard: ShardId, write: &mut pb::Write) -> OwnWrite<'_> {
        let sharing = self.sharing();
        OwnWrite(
            sharing
                .and_then(|sharing| Some((sharing, sharing.with(|holds| holds.begin_write(shard, write))?))),
        )
    }

    /// Returns the prefetched spans of a small file whose contents are about to be read. Spans whose access
    /// tickets were evicted are not returned, because the block services would refuse the fetches.
    pub fn cached_spans(&self, file: InodeId) -> Option<Vec<pb::Span>> {
        let spans = self.sharing()?.with(|holds| holds.spans(file, boot_time()))?;
        let blocks = spans.iter().flat_map(|span| &span.blocks).flat_map(|stored| &stored.blocks);
        self.tickets.suffice_for(blocks.map(|block| block.block)).then_some(spans)
    }

    /// Makes the next read of a file request its spans from the shard.
    pub fn forget_spans(&self, file: InodeId) {
        if let Some(sharing) = self.sharing() {
            sharing.with(|holds| holds.forget_spans(file));
        }
    }

    /// Forces the next `stat` of an inode to go to its shard, because read delegations do not cover the list
    /// of access areas that an inode is in.
    pub fn forget_attributes(&self, inode: InodeId) {
        if let Some(sharing) = self.sharing() {
            sharing.with(|holds| holds.forget_attributes(inode));
        }
    }
}

async fn run(sharing: Arc<SharedHoldsDriver>, shared: Weak<ClientShared>) {
    let mut running = FuturesUnordered::new();
    let mut timer = pin!(sleep(Duration::ZERO));
    loop {
        let (jobs, pause) = {
            let mut holds = sharing.holds.lock();
            let now = boot_time();
            let jobs = holds.jobs(now);
            (jobs, holds.due_at().map(|due_at| due_at.saturating_sub(now)))
        };
        sharing.progress.notify_waiters();
        for job in jobs {
            let Some(shared) = shared.upgrade() else { return };
            running.push(perform(shared, job));
        }
        timer.as_mut().reset(tokio::time::Instant::now() + pause.unwrap_or_default());
        tokio::select! {
            biased;
            Some((job, answer)) = running.next() => {
                let (reply, granted) = answer.unzip();
                sharing.holds.lock().done(&job, reply.as_ref(), granted.flatten().as_ref(), boot_time());
            }
            () = sharing.work.notified() => {}
            () = &mut timer, if pause.is_some() => {}
        }
    }
}

/// Runs a job, and returns it with its reply, or with `None` if the shard did not reply.
async fn perform(shared: Arc<ClientShared>, job: Job) -> (Job, Option<WithGrant>) {
    if job.gives_up_holds {
        shared.report_uses_early(job.shard).await;
    }
    let deadline = Deadline::new(READER_TRUST);
    let answer = match &job.op {
        shard_request::Op::Write(write) => {
            let written = shared.send_as_is(job.shard, write.clone(), Some(deadline)).await;
            written.map(|results| Ok((shard_reply::Result::Write(pb::WriteReply { results }), None)))
        }
        op => shared.read_and_hold(job.shard, op.clone(), job.share(), deadline).await,
    };
    let refusal = match answer {
        Ok(Ok(answer)) => return (job, Some(answer)),
        Ok(Err(refusal)) => refusal,
        Err(error) if error.is_unreachable() => return (job, None),
        Err(error) => pb::Error { message: error.to_string(), ..ShardError::Internal.bare() },
    };
    tracing::debug!(shard = %job.shard, op = job.op.name(), why = refusal.message, "a request for shared holds was refused");
    (job, Some((shard_reply::Result::Error(refusal), None)))
}
