//! Self-renewing leases, fences for publishing files under a lease, and long polls that wait for a change.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use eggs_client_core::lease::Tenure;
use eggs_proto::lease::{AWAIT_MAX, HOLDER_BYTES_MAX, LEASE_MAX, LEASE_MIN};
use eggs_proto::pb::write_op::Op;
use eggs_proto::pb::write_result::Result as Written;
use eggs_proto::{InodeId, ServiceError, ShardError, ShardId, Time, pb};
pub(crate) use eggs_wire::boot_time;
use futures_util::future::BoxFuture;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

use crate::Client;
use crate::connection::ask::Deadline;
use crate::connection::call::UPGRADE_TIMEOUT;
use crate::connection::shared::ClientShared;
use crate::error::{ClientError, Refusal, Result};

/// The pause before resending a request that failed, or a long poll that the leader had no capacity to keep
/// open.
pub(crate) const PAUSE: Duration = Duration::from_millis(250);
/// Maximum interval between reads of the clock. The runtime's timers stop while the host is suspended, so
/// they cannot be relied on alone.
const CLOCK_INTERVAL: Duration = Duration::from_secs(1);

/// A lease on one shard. The lease is renewed, even across outages, until the shard reports that it has
/// ended. Dropping the value releases the lease.
#[derive(Debug)]
pub struct Lease {
    shared: Arc<ClientShared>,
    shard: ShardId,
    id: u64,
    fence: Fence,
    sequence: AtomicU64,
    /// The runtime that releases the lease, stored because a lease may be dropped on any thread.
    runtime: Handle,
    _renewing: AbortOnDropHandle<()>,
}

/// Ties the publication of a file to a lock ([`NewEntry::fence`](crate::NewEntry::fence)). The file either
/// gets its name before the lock passes to another holder, or never does, no matter how long this process is
/// stopped or disconnected.
#[derive(Debug, Clone)]
pub struct Fence(watch::Sender<FenceState>);

#[derive(Debug, Clone)]
struct FenceState {
    /// The lease's current validity period. `None` if the lease has ended or is being released.
    tenure: Option<Tenure>,
    /// The deadline (`not_after`) of each request to publish a file that has had no reply and may still take
    /// effect.
    unanswered: Vec<Time>,
}

pub(crate) fn lifetime_ms(lifetime: Duration) -> Result<u32> {
    if !(LEASE_MIN..=LEASE_MAX).contains(&lifetime) {
        let [least, most] = [LEASE_MIN, LEASE_MAX].map(humantime::format_duration);
        return Err(ClientError::Invalid(format!("a lifetime must be from {least} to {most}")));
    }
    Ok(lifetime.as_millis() as u32)
}

fn lost() -> ClientError {
    ClientError::of(ShardError::LeaseEnded, "lock")
}

impl Client {
    /// Whether the cluster has switched to the feature level that supports leases.
    #[doc(hidden)]
    pub async fn has_leases(&self) -> bool {
        let map = self.shared.map();
        if !map.has_level_placeholders {
            self.shared.renew_within(map.fetched, PAUSE * 4).await;
        }
        self.shared.cached_map().has_level_placeholders
    }

    /// Waits for the feature level that supports leases, which a new cluster reaches within seconds.
    pub(crate) async fn need_leases(&self, what: &str) -> Result<()> {
        let deadline = Deadline::new(UPGRADE_TIMEOUT.min(self.shared.options.timeout));
        while !self.has_leases().await {
            if !deadline.sleep(PAUSE).await {
                let reason = "locks and keys must wait until all hosts are upgraded";
                return Err(ClientError::refused(Refusal::Other, reason, what));
            }
        }
        Ok(())
    }

    /// Takes a lease; see [`pb::TakeLease`].
    #[doc(hidden)]
    pub fn lease(
        &self,
        shard: ShardId,
        lifetime: Duration,
        holder: &str,
        lingers: bool,
    ) -> BoxFuture<'_, Result<Lease>> {
        let holder = holder[..holder.floor_char_boundary(HOLDER_BYTES_MAX)].to_owned();
        Box::pin(async move {
            let op = Op::TakeLease(pb::TakeLease {
                lifetime_ms: lifetime_ms(lifetime)?,
                holder,
                lingers,
                ..Default::default()
            });
            self.need_leases("lock").await?;
            Lease::take(&self.shared, shard, lifetime, op).await
        })
    }
}

impl Lease {
    /// Sends an operation that creates a lease, and starts renewing the lease.
    pub(crate) async fn take(
        shared: &Arc<ClientShared>,
        shard: ShardId,
        lifetime: Duration,
        op: Op,
    ) -> Result<Lease> {
        let sent = boot_time();
        let reply = match shared.shard_write(shard, vec![op]).await?.pop().and_then(|written| written.result)
        {
            Some(Written::Lease(reply)) => reply,
            Some(Written::Error(error)) => return Err(ClientError::from_shard(&error, "lock")),
            _ => return Err(ClientError::other_reply("lease")),
        };
        let tenure = Some(Tenure::new(lifetime, sent, Time(reply.ends_at)));
        let fence = Fence(watch::Sender::new(FenceState { tenure, unanswered: Vec::new() }));
        let renewing = tokio::spawn(renew(shared.clone(), shard, reply.lease, fence.clone()));
        Ok(Lease {
            shared: shared.clone(),
            shard,
            id: reply.lease,
            fence,
            sequence: AtomicU64::new(1),
            runtime: Handle::current(),
            _renewing: AbortOnDropHandle::new(renewing),
        })
    }

    pub fn id(&self) -> u64 {
        self.id
    }

    pub fn fence(&self) -> Fence {
        self.fence.clone()
    }

    pub fn is_trusted(&self) -> bool {
        self.fence.tenure().is_some_and(|tenure| tenure.is_trusted(boot_time()))
    }

    pub fn has_ended(&self) -> bool {
        self.fence.tenure().is_none()
    }

    /// Waits for a renewal if the lease is not currently known to be valid. Returns false if the lease ends
    /// instead.
    pub async fn trusted(&self) -> bool {
        self.fence.when(|tenure| tenure.is_trusted(boot_time())).await.is_some()
    }

    pub async fn ended(&self) {
        self.fence.when(|_| false).await;
    }

    /// Changes a lock. After an error, or if the future is dropped, the change may still take effect, but
    /// never after a later change.
    pub fn set_lock(
        &self,
        action: pb::LockAction,
        lock: pb::FileLock,
    ) -> BoxFuture<'_, Result<pb::LockReply>> {
        Box::pin(async move {
            let deadline = self.shared.deadline();
            loop {
                let sequence = self.sequence.fetch_add(1, Ordering::Relaxed);
                let op = pb::SetLock { lease: self.id, sequence, action: action.into(), lock: Some(lock) };
                match self.shared.write_once(self.shard, Op::SetLock(op)).await?.result {
                    Some(Written::Lock(reply)) => return Ok(reply),
                    // Another task's request has overtaken this request, so retry with a new sequence number.
                    Some(Written::Error(error))
                        if error.code == ShardError::StaleSession.code() && !deadline.left().is_zero() => {}
                    Some(Written::Error(error)) => return Err(self.fence.refused(&error)),
                    _ => return Err(ClientError::other_reply("lock")),
                }
            }
        })
    }

    /// Waits for changes after the version `seen`, which should be 0 in the first call. Returns after some
    /// seconds even if nothing has changed.
    pub fn news(&self, seen: u64) -> BoxFuture<'_, Result<pb::AwaitChangeReply>> {
        Box::pin(async move {
            let op = pb::AwaitChange { lease: self.id, seen, ..Default::default() };
            self.shared.await_change(self.shard, op).await?.map_err(|error| self.fence.refused(&error))
        })
    }

    /// Releases the lease. If an unanswered request to publish a file under the lease may still take effect,
    /// the lease is left to expire instead.
    pub fn end(&self) -> BoxFuture<'static, Result<()>> {
        let shared = self.shared.clone();
        let shard = self.shard;
        let lease = self.id;
        let had_ended = !self.fence.close();
        let is_in_doubt = self.fence.is_in_doubt();
        Box::pin(async move {
            if had_ended {
                return Err(lost());
            }
            if is_in_doubt {
                return Ok(());
            }
            match shared.write_once(shard, Op::EndLease(pb::EndLease { lease })).await?.result {
                Some(Written::Error(error)) => Err(ClientError::from_shard(&error, "lock")),
                _ => Ok(()),
            }
        })
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        // If the release fails, the lease expires.
        self.shared.tasks.spawn_on(self.end(), &self.runtime);
    }
}

async fn renew(shared: Arc<ClientShared>, shard: ShardId, lease: u64, fence: Fence) {
    while fence.reaches(Tenure::renew_at).await {
        let sent = boot_time();
        let error = match shared.write_once(shard, Op::RenewLease(pb::RenewLease { lease })).await {
            Ok(pb::WriteResult { result: Some(Written::Lease(reply)), time }) => {
                fence.0.send_modify(|standing| {
                    standing.tenure.iter_mut().for_each(|tenure| tenure.renewed(sent, Time(reply.ends_at)));
                    // Forget the unanswered publish requests whose deadlines have passed, because any lock
                    // that the shard grants from now on comes after those deadlines.
                    standing.unanswered.retain(|not_after| not_after.0 >= time);
                });
                continue;
            }
            Ok(pb::WriteResult { result: Some(Written::Error(error)), .. }) => fence.refused(&error),
            Ok(_) => ClientError::other_reply("lease"),
            Err(error) => error,
        };
        tracing::debug!(%shard, lease, %error, "lease not renewed");
        tokio::time::sleep(PAUSE).await;
    }
}

impl Fence {
    /// Returns whether a request to publish a file has had no reply and may still take effect. The lock must
    /// not be released while that is the case.
    #[doc(hidden)]
    pub fn is_in_doubt(&self) -> bool {
        !self.0.borrow().unanswered.is_empty()
    }

    fn tenure(&self) -> Option<Tenure> {
        self.0.borrow().tenure
    }

    /// Closes the fence, so that no further request to publish a file can start. Returns whether the fence
    /// was open.
    fn close(&self) -> bool {
        self.0.send_if_modified(|standing| standing.tenure.take().is_some())
    }

    fn refused(&self, error: &pb::Error) -> ClientError {
        if error.code == ShardError::LeaseEnded.code() {
            self.close();
        }
        ClientError::from_shard(error, "lock")
    }

    /// Waits for renewals until `is_met` returns true. Returns `None` if the lease has ended.
    pub(crate) async fn when(&self, is_met: impl Fn(&Tenure) -> bool) -> Option<Tenure> {
        let mut changes = self.0.subscribe();
        changes.wait_for(|standing| standing.tenure.as_ref().is_none_or(&is_met)).await.ok()?.tenure
    }

    /// Waits until the time that `instant` computes from the lease, which each renewal postpones. Returns
    /// false if the lease has ended.
    pub(crate) async fn reaches(&self, instant: fn(&Tenure) -> Duration) -> bool {
        while let Some(tenure) = self.tenure() {
            let Some(left) = instant(&tenure).checked_sub(boot_time()) else { return true };
            let _ = tokio::time::timeout(left.min(CLOCK_INTERVAL), self.when(|_| false)).await;
        }
        false
    }

    /// Sends a request to publish a file once, with the lease's currently known expiry time as its deadline.
    /// Returns the result and that deadline.
    async fn send(
        &self,
        shared: &Arc<ClientShared>,
        shard: ShardId,
        mut op: Op,
    ) -> Result<(pb::WriteResult, Time)> {
        let mut ends_at = None;
        self.0.send_modify(|standing| {
            ends_at = standing.tenure.as_ref().map(Tenure::ends_at);
            standing.unanswered.extend(ends_at);
        });
        let Some(ends_at) = ends_at else {
            let result = Some(Written::Error(ShardError::LeaseEnded.bare()));
            return Ok((pb::WriteResult { result, time: 0 }, Time::ZERO));
        };
        match &mut op {
            Op::PutSmall(op) => op.not_after = ends_at.0,
            Op::LinkEden(op) => op.not_after = ends_at.0,
            op => unreachable!("{} publishes nothing", op.name()),
        }
        let written = shared.write_once(shard, op).await?;
        self.0.send_modify(|standing| {
            if let Some(at) = standing.unanswered.iter().position(|&other| other == ends_at) {
                standing.unanswered.swap_remove(at);
            }
        });
        Ok((written, ends_at))
    }
}

impl ClientShared {
    async fn write_once(self: &Arc<Self>, shard: ShardId, op: Op) -> Result<pb::WriteResult> {
        let mut results = self.shard_write_once(shard, vec![op], self.deadline()).await?;
        results.pop().ok_or_else(|| ClientError::other_reply("write"))
    }

    /// Like [`ClientShared::write_one`], for a request to publish a file that may be tied to a lock (a
    /// fence). A request that arrived after its deadline is resent once the lease is renewed, because a lease
    /// outlives its `ends_at` during an outage.
    pub fn write_fenced<'a>(
        self: &'a Arc<Self>,
        at: InodeId,
        op: Op,
        fence: Option<&'a Fence>,
    ) -> BoxFuture<'a, Result<pb::WriteResult>> {
        Box::pin(async move {
            let Some(fence) = fence else { return self.write_one(at, op).await };
            let deadline = self.deadline();
            loop {
                let (written, ends_at) = fence.send(self, at.shard(), op.clone()).await?;
                let Some(Written::Error(error)) = &written.result else { return Ok(written) };
                match ShardError::from_code(error.code) {
                    Some(ShardError::Fenced) => {
                        let renewed = fence.when(|tenure| tenure.ends_at() > ends_at);
                        if deadline.left().is_zero()
                            || tokio::time::timeout(deadline.left(), renewed).await.is_err()
                        {
                            let tried = "the lease of the lock could not be renewed".to_owned();
                            return Err(ClientError::Unreachable { tried, after: deadline.elapsed() });
                        }
                    }
                    Some(ShardError::Locked | ShardError::Busy | ShardError::UnsupportedVersion)
                        if deadline.sleep(PAUSE).await => {}
                    _ => return Ok(written),
                }
            }
        })
    }

    /// Waits until the subject of `op` changes, or until a timeout. Falls back to polling if there is no
    /// capacity for another waiting request.
    pub async fn await_change(
        self: &Arc<Self>,
        shard: ShardId,
        op: pb::AwaitChange,
    ) -> Result<Result<pb::AwaitChangeReply, pb::Error>> {
        let began = Instant::now();
        let seen = op.seen;
        let room = self.awaits.try_acquire();
        let wait_ms = if room.is_ok() { AWAIT_MAX.as_millis() as u32 } else { 0 };
        let reply = self.shard_read(shard, pb::AwaitChange { wait_ms, ..op }).await?;
        if reply.as_ref().is_ok_and(|reply| reply.version == seen) {
            tokio::time::sleep(PAUSE.saturating_sub(began.elapsed())).await;
        }
        Ok(reply)
    }
}
