//! The I/O shell around [`SharedHolds`]: its clock and timer, and the requests that wait on it (ADR 0063).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use eggs_consensus::{Event, GroupId, Role, Views};
use eggs_machine::{Table, TableError};
use eggs_proto::pb::shard_reply::Result as Answer;
use eggs_proto::{Message, ServiceError, SessionId, ShardError, ShardId, pb};
use eggs_replica::Shell;
use eggs_shard_core::leases::Effect;
use eggs_shard_core::shared_holds::{AdmittedWrite, Homes, SharedHoldAdmission, SharedHolds, Wake};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::sync::futures::Notified;
use tokio::sync::{Notify, oneshot};

use crate::handler::{entropy, internal};

/// Delay before retrying a failed read of a shard's leases.
const READ_PAUSE: Duration = Duration::from_millis(100);

#[derive(Debug)]
pub(crate) struct ReadDelegations {
    began: Instant,
    state: Mutex<ReadDelegationState>,
    /// Wakes blocked writes. There is one entry per shard.
    writers: Vec<Notify>,
    /// Wakes [`ReadDelegations::expire`].
    work: Notify,
}

#[derive(Debug, Default)]
struct ReadDelegationState {
    holds: SharedHolds,
    /// Shards that this store leads and whose leases may not have been loaded yet.
    unread: BTreeSet<ShardId>,
    /// The latest `AwaitRecall` request of each lease, so `READER_LEASES_MAX` bounds the size. Dropping a
    /// sender wakes its request.
    kept: BTreeMap<(ShardId, u64), oneshot::Sender<()>>,
    is_stopping: bool,
}

/// An `AwaitRecall` that has nothing to report yet.
struct ParkedRecall {
    woken: oneshot::Receiver<()>,
    longest: Duration,
}

/// Ends all waits of readers when dropped, since they would delay the daemon's shutdown.
struct ReaderShutdownGuard<'a>(&'a ReadDelegations);

impl Drop for ReaderShutdownGuard<'_> {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        state.is_stopping = true;
        state.kept.clear();
    }
}

impl ReadDelegations {
    pub fn new() -> ReadDelegations {
        let writers = ShardId::all().map(|_| Notify::new()).collect();
        ReadDelegations { began: Instant::now(), state: Mutex::default(), writers, work: Notify::new() }
    }

    /// Returns the current time on the clock that is passed to `SharedHolds`.
    pub fn now(&self) -> Duration {
        self.began.elapsed()
    }

    /// Runs `call` on the locked delegation state, then wakes the requests that it asked to wake.
    fn with<R>(&self, call: impl FnOnce(&mut ReadDelegationState, Duration) -> R) -> R {
        let mut state = self.state.lock();
        let next = state.holds.next();
        let result = call(&mut state, self.now());
        for wake in state.holds.take_wakes() {
            match wake {
                Wake::Reader(shard, lease) => drop(state.kept.remove(&(shard, lease))),
                Wake::Writers(shard) => self.writers[usize::from(shard.0)].notify_waiters(),
            }
        }
        if next.is_none() && state.holds.next().is_some() {
            self.work.notify_one();
        }
        result
    }

    /// Updates the read delegations after a consensus event. Runs on the consensus thread.
    pub fn on_event(&self, event: &Event<Effect>) {
        let (Event::Role(group, _) | Event::Effects(group, _)) = event;
        let Some(shard) = group.shard() else { return };
        self.with(|state, now| match event {
            Event::Role(_, role) => {
                state.holds.forget(shard);
                state.unread.remove(&shard);
                if matches!(role, Role::Leader { .. }) {
                    state.unread.insert(shard);
                    self.work.notify_one();
                }
            }
            Event::Effects(_, effects) => {
                effects.iter().for_each(|effect| state.holds.apply(shard, effect, now));
            }
        });
    }

    /// Grants the requested read delegations. Call this within a confirmed read, before reading any data.
    pub fn grant(
        &self,
        views: &Views<'_>,
        shard: ShardId,
        share: Option<&pb::Share>,
        reach: Option<&pb::Reach>,
    ) -> Result<Option<pb::Shared>, TableError> {
        let Some((share, view)) = share.zip(views.get(shard.into())) else { return Ok(None) };
        self.with(|state, now| {
            state.catch_up(views, shard, now)?;
            state.holds.grant(shard, view, share, reach, now)
        })
    }

    pub fn add_homes(&self, views: &Views<'_>, answer: &mut Answer) -> Result<(), TableError> {
        self.state.lock().holds.add_homes(|shard: ShardId| views.get(shard.into()), answer)
    }

    /// Like [`ReadDelegations::add_homes`], but captures the current state for a read that completes later.
    pub fn homes(&self, shard: ShardId) -> Option<Homes> {
        self.state.lock().holds.homes(shard)
    }

    /// Checks a command against the read delegations. Call this while the command is being prepared.
    pub fn admit(
        &self,
        shard: ShardId,
        view: &dyn Table,
        command: &mut pb::ShardCommand,
        writer: Option<pb::Reader>,
    ) -> Result<SharedHoldAdmission, TableError> {
        self.with(|state, now| {
            state.holds.lead(shard, view, entropy, now)?;
            state.holds.admit(shard, view, command, writer, now)
        })
    }

    pub fn landed(&self, flight: AdmittedWrite) {
        self.state.lock().holds.landed(flight);
    }

    /// Returns a future that completes when the shard's blocked writes should be prepared again. The future
    /// sees every notification sent after this call.
    pub fn released(&self, shard: ShardId) -> Notified<'_> {
        self.writers[usize::from(shard.0)].notified()
    }

    /// Renews a reader's lease with one confirmed read, then waits for a recall. While waiting, the request
    /// occupies no slot in the consensus queues.
    pub async fn await_recall(
        self: &Arc<Self>,
        shell: &Shell,
        shard: ShardId,
        op: pb::AwaitRecall,
        reach: Option<Arc<pb::Reach>>,
    ) -> Result<Answer, pb::Error> {
        let group = GroupId::from(shard);
        let op = Arc::new(op);
        let renew = {
            let readers = Arc::clone(self);
            let op = Arc::clone(&op);
            move |views: &Views<'_>, _| readers.renew(views, shard, &op, reach.as_deref())
        };
        let kept = shell.agreed(group, shell.consensus.read_briefly(vec![group], renew)).await??;
        if let Some(ParkedRecall { woken, longest }) = kept {
            let _ = tokio::time::timeout(longest, woken).await;
        }
        let recalls = self.state.lock().holds.recalls(shard, &op);
        match recalls {
            Ok(reply) => Ok(Answer::AwaitRecall(reply)),
            Err(ShardError::NotLeader) => Err(shell.not_leader(group).await),
            Err(error) => Err(error.bare()),
        }
    }

    fn renew(
        &self,
        views: &Views<'_>,
        shard: ShardId,
        op: &pb::AwaitRecall,
        reach: Option<&pb::Reach>,
    ) -> Result<Option<ParkedRecall>, pb::Error> {
        self.with(|state, now| {
            state.catch_up(views, shard, now).map_err(|error| internal(shard, &error))?;
            let longest = state.holds.renew(shard, op, reach, now).map_err(ShardError::bare)?;
            if longest.is_zero() {
                return Ok(None);
            }
            // Fail, because after a normal reply the client would immediately send its next request.
            if state.is_stopping {
                return Err(ShardError::Busy.with(format_args!("shard {shard}: the daemon is stopping")));
            }
            let (wake, woken) = oneshot::channel();
            state.kept.insert((shard, op.reader.unwrap_or_default().lease), wake);
            Ok(Some(ParkedRecall { woken, longest }))
        })
    }

    /// Expires leases that are not renewed. Never returns. Once the future is dropped, readers no longer
    /// wait.
    pub async fn expire(self: &Arc<Self>, shell: &Shell) {
        let _serving = ReaderShutdownGuard(self);
        let mut proposed = FuturesUnordered::new();
        loop {
            let has_unread = !self.state.lock().unread.is_empty();
            if has_unread {
                let readers = Arc::clone(self);
                // On failure, the shards stay in `unread` and are retried.
                let _ = shell.consensus.local(move |views, _| readers.read_leases(views)).await;
            }
            let (due, pause) = self.with(|state, now| {
                let due = state.holds.due(now);
                let next = state.holds.next().map(|at| at.saturating_sub(now));
                (due, if state.unread.is_empty() { next } else { Some(READ_PAUSE) })
            });
            proposed.extend(due.into_iter().map(|shard| self.propose_expiry(shell, shard)));
            tokio::select! {
                () = self.work.notified() => {}
                () = tokio::time::sleep(pause.unwrap_or_default()), if pause.is_some() => {}
                Some(()) = proposed.next() => {}
            }
        }
    }

    /// Loads the reader leases of newly led shards. Runs on the consensus thread, so no effect can be applied
    /// between reading the rows and updating the in-memory state.
    fn read_leases(&self, views: &Views<'_>) {
        self.with(|state, now| {
            for shard in std::mem::take(&mut state.unread) {
                if let Err(error) = state.catch_up(views, shard, now) {
                    tracing::error!(%shard, %error, "the leases of readers could not be read");
                }
            }
        });
    }

    /// Proposes ending the expired reader leases. The result is ignored, because an expired lease is proposed
    /// again until it has ended.
    async fn propose_expiry(self: &Arc<Self>, shell: &Shell, shard: ShardId) {
        let readers = Arc::clone(self);
        let command = move |_: &dyn Table, _| {
            let command = readers.with(|state, now| state.holds.expiry(shard, now));
            command.map(|command| Bytes::from(command.encode_to_vec())).ok_or(Bytes::new())
        };
        let written = shell.consensus.write(shard.into(), SessionId(0), 0, command);
        let _ = shell.agreed(shard.into(), written).await;
    }
}

impl ReadDelegationState {
    /// Updates `SharedHolds` with a shard's consensus state, if this daemon leads the shard.
    fn catch_up(&mut self, views: &Views<'_>, shard: ShardId, now: Duration) -> Result<(), TableError> {
        let Some(view) = views.get(shard.into()) else { return Ok(()) };
        self.holds.lead(shard, view, entropy, now)?;
        if views.is_idle(shard.into()) {
            self.holds.applied_all(shard);
        }
        Ok(())
    }
}
