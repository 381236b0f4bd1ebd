//! A leader's in-memory lease state: the timers, and the reads that are waiting for a change.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use eggs_consensus::{Event, Role, Views};
use eggs_proto::{Message, SessionId, ShardId, pb};
use eggs_replica::Shell;
use eggs_shard_core::leases::{Effect, Timers};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};

/// Maximum number of reads per daemon that wait for a change. Further reads are answered immediately, and
/// their clients poll.
const WAITING_MAX: usize = 16_384;
/// Delay before retrying a failed read of a shard's leases.
const READ_PAUSE: Duration = Duration::from_millis(100);

/// Identifies a waiting read: its shard, the key of what it watches (the subject), and a number that
/// distinguishes reads of the same subject.
type WaiterId = (ShardId, Vec<u8>, u64);

#[derive(Debug)]
pub(crate) struct LeaseTracker {
    began: Instant,
    state: Mutex<LeaseTrackerState>,
    /// Wakes [`LeaseTracker::expire`].
    work: Notify,
}

#[derive(Debug, Default)]
struct LeaseTrackerState {
    timers: Timers,
    /// Shards that this store leads and whose timers have not been started yet.
    unread: BTreeSet<ShardId>,
    /// The waiting reads. Dropping a sender wakes its read.
    waiting: BTreeMap<WaiterId, oneshot::Sender<()>>,
    waiters: u64,
    is_stopping: bool,
}

/// A read's subscription to changes, which lasts until it is dropped.
pub(crate) struct ChangeWaiter<'a> {
    leases: &'a LeaseTracker,
    id: WaiterId,
    woken: oneshot::Receiver<()>,
}

impl ChangeWaiter<'_> {
    pub async fn wait(mut self, longest: Duration) {
        let _ = tokio::time::timeout(longest, &mut self.woken).await;
    }
}

impl Drop for ChangeWaiter<'_> {
    fn drop(&mut self) {
        self.leases.state.lock().waiting.remove(&self.id);
    }
}

/// Ends all waits when dropped, since they would delay the daemon's shutdown.
struct LeaseShutdownGuard<'a>(&'a LeaseTracker);

impl Drop for LeaseShutdownGuard<'_> {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        state.is_stopping = true;
        state.waiting.clear();
    }
}

impl LeaseTracker {
    pub fn new() -> LeaseTracker {
        LeaseTracker { began: Instant::now(), state: Mutex::default(), work: Notify::new() }
    }

    /// Updates the lease timers and waiting reads after a consensus event. Runs on the consensus thread.
    pub fn on_event(&self, event: Event<Effect>) {
        let (Event::Role(group, _) | Event::Effects(group, _)) = &event;
        let Some(shard) = group.shard() else { return };
        let mut state = self.state.lock();
        let next = state.timers.next();
        match event {
            Event::Role(_, role) => {
                state.timers.forget(shard);
                state.waiting.retain(|(of, ..), _| *of != shard);
                state.unread.remove(&shard);
                if matches!(role, Role::Leader { .. }) {
                    state.unread.insert(shard);
                }
            }
            Event::Effects(_, effects) => {
                for effect in effects {
                    state.timers.apply(shard, &effect, self.began.elapsed());
                    if let Effect::Changed(subject) = effect {
                        let all = (shard, subject.clone(), 0)..=(shard, subject, u64::MAX);
                        state.waiting.extract_if(all, |_, _| true).for_each(drop);
                    }
                }
            }
        }
        if state.timers.next() != next || !state.unread.is_empty() {
            self.work.notify_one();
        }
    }

    /// Subscribes to changes of `subject`. Call this before the read, so that no change is missed. Returns
    /// `None` if the read must not wait.
    pub fn listen(&self, shard: ShardId, subject: Vec<u8>) -> Option<ChangeWaiter<'_>> {
        let mut state = self.state.lock();
        if state.is_stopping || state.waiting.len() >= WAITING_MAX {
            return None;
        }
        state.waiters += 1;
        let (id, (wake, woken)) = ((shard, subject, state.waiters), oneshot::channel());
        state.waiting.insert(id.clone(), wake);
        Some(ChangeWaiter { leases: self, id, woken })
    }

    /// Expires leases that are not renewed. Never returns. Once the future is dropped, reads no longer wait.
    pub async fn expire(self: &Arc<Self>, shell: &Shell) {
        let _serving = LeaseShutdownGuard(self);
        let mut proposed = FuturesUnordered::new();
        loop {
            if !self.state.lock().unread.is_empty() {
                let leases = Arc::clone(self);
                // On failure, the shards stay in `unread` and are retried.
                let _ = shell.consensus.local(move |views, _| leases.start_timers(views)).await;
            }
            let pause = {
                let (mut state, now) = (self.state.lock(), self.began.elapsed());
                proposed.extend(state.timers.due(now).into_iter().map(|due| propose(shell, due)));
                if state.unread.is_empty() {
                    state.timers.next().map(|at| at - now)
                } else {
                    Some(READ_PAUSE)
                }
            };
            tokio::select! {
                () = self.work.notified() => {}
                () = tokio::time::sleep(pause.unwrap_or_default()), if pause.is_some() => {}
                Some(()) = proposed.next() => {}
            }
        }
    }

    /// Starts the lease timers of newly led shards. Runs on the consensus thread, so no effect can be applied
    /// between reading the lease rows and starting their timers.
    fn start_timers(&self, views: &Views<'_>) {
        let LeaseTrackerState { timers, unread, .. } = &mut *self.state.lock();
        unread.retain(|&shard| {
            let Some(view) = views.local(shard.into()) else { return true };
            if let Err(error) = timers.lead(shard, view, self.began.elapsed()) {
                tracing::error!(%shard, %error, "leases could not be read, and will not expire");
            }
            false
        });
    }
}

/// Proposes a lease's expiry. The result is ignored, because the timer keeps firing until the lease has
/// ended.
async fn propose(shell: &Shell, (shard, command): (ShardId, pb::ShardCommand)) {
    let command = Bytes::from(command.encode_to_vec());
    let written = shell.consensus.write(shard.into(), SessionId(0), 0, move |_, _| Ok(command));
    let _ = shell.agreed(shard.into(), written).await;
}
