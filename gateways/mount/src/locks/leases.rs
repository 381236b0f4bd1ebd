//! The leases of a mount: one on each shard where it has locks. Each lease has a task that listens for the
//! lock requests of other hosts.
//!
//! A user with several grants has one lease for each access area (a tree with grants), so that revoking one
//! grant does not end locks in another area (AR-4).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use eggs_client::{ClientError, Lease};
use eggs_mount_core::locks::{Event, Key};
use eggs_proto::ShardId;
use eggs_proto::lease::{LEASE, shard_of};
use futures_util::future::join_all;
use tokio::sync::Mutex;

use crate::dispatch::RunningMount;

/// Delay before retrying when the shard has not answered.
const PAUSE: Duration = Duration::from_millis(500);
/// How long an unmount waits for the shards to end the mount's leases. Leases that are not ended in time are
/// left to expire.
const END_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(super) struct MountLockLeases {
    holder: String,
    lifetime: Duration,
    /// The leases on each shard, keyed by access area.
    by_shard: Vec<Mutex<BTreeMap<u64, Arc<Lease>>>>,
}

impl MountLockLeases {
    pub fn new(host: &str, lifetime: Option<Duration>) -> MountLockLeases {
        let by_shard = ShardId::all().map(|_| Mutex::default()).collect();
        MountLockLeases {
            holder: format!("a mount on {host}"),
            lifetime: lifetime.unwrap_or(LEASE),
            by_shard,
        }
    }

    pub async fn end(&self) {
        let ends = self.by_shard.iter().map(|slot| async {
            let leases = std::mem::take(&mut *slot.lock().await);
            join_all(leases.into_values().map(|lease| async move { lease.end().await })).await;
        });
        let _ = tokio::time::timeout(END_TIMEOUT, join_all(ends)).await;
    }
}

impl RunningMount {
    /// Returns the lease for a file's locks, or `None` if the cluster does not support leases yet or the
    /// mount's user may only read.
    pub(super) async fn lease_for(
        self: &Arc<Self>,
        key: Key,
        area: u64,
    ) -> Result<Option<Arc<Lease>>, ClientError> {
        let client = &self.cluster.client;
        let leases = &self.locks().leases;
        let shard = shard_of(key.identity);
        let mut slot = leases.by_shard[usize::from(shard.0)].lock().await;
        slot.retain(|_, lease| !lease.has_ended());
        if !slot.contains_key(&area)
            && self.writable.shared.wait_for_cluster().await.is_ok()
            && client.has_leases().await
        {
            let lease = Arc::new(client.lease(shard, leases.lifetime, &leases.holder, true).await?);
            slot.insert(area, Arc::clone(&lease));
            self.while_mounted(Arc::clone(self).listen(shard, area, lease));
        }
        Ok(slot.get(&area).cloned())
    }

    /// Listens for other hosts' lock requests on a lease, until the lease has ended or no file needs it.
    async fn listen(self: Arc<Self>, shard: ShardId, area: u64, lease: Arc<Lease>) {
        let mut seen = 0;
        loop {
            let news = tokio::select! {
                news = lease.news(seen) => news,
                () = lease.ended() => break,
            };
            let Ok(news) = news else {
                tokio::time::sleep(PAUSE).await;
                continue;
            };
            Event::all_of(&news).for_each(|(key, event)| self.report_lock(key, event));
            if std::mem::replace(&mut seen, news.version) == news.version {
                let mut slot = self.locks().leases.by_shard[usize::from(shard.0)].lock().await;
                // Only the slot and this task refer to the lease. It is released when it is dropped.
                if slot.get(&area).is_some_and(|own| Arc::ptr_eq(own, &lease) && Arc::strong_count(own) == 2)
                {
                    slot.remove(&area);
                    return;
                }
            }
        }
        let keys: Vec<Key> = self.locks().state.lock().files.keys().copied().collect();
        keys.into_iter().for_each(|key| self.check_lease(key));
    }

    /// Tells the lock core if the lease that a lock key uses has ended.
    pub(super) fn check_lease(self: &Arc<Self>, key: Key) {
        let state = self.locks().state.lock();
        if state.files.get(&key).and_then(|file| file.lease.as_ref()).is_some_and(|lease| lease.has_ended()) {
            self.step_locks(state, key, Event::LeaseEnded);
        }
    }
}
