//! The client that shards and the coordinator use to query the quota keeper (the registry's leader), and
//! their cache of its replies (ADR 0076).

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use eggs_consensus::Handle;
use eggs_daemon::registry::Registry;
use eggs_proto::lineage::Lineage;
use eggs_proto::{InodeId, Time, pb};
use futures_util::future::{FutureExt as _, select_ok, try_join_all};
use parking_lot::Mutex;

use crate::ShardClient;

/// How long the quotas of a directory and its ancestors are cached. The registry may reply with data that is
/// already half this old.
const QUOTA_CACHE_TTL: Duration = Duration::from_secs(2);
/// How long a write waits for a directory's cached quotas to be refreshed. After that, the old entry is
/// reused for another `QUOTA_CACHE_TTL`.
const REFRESH_MAX: Duration = Duration::from_millis(250);
/// Maximum number of entries in the cache of directory quotas (`places`), and in the map of writes that await
/// a retry (`waiting`). When `places` is full, its least recently used half is evicted.
const REMEMBERED_MAX: usize = 65_536;
/// Upper bound on how long a client keeps retrying a write.
const WAITING_MAX: Duration = Duration::from_secs(120);

#[derive(Debug)]
struct CachedDirectoryQuotas {
    quotas: Vec<pb::Quota>,
    /// The quotas were read after this time.
    since: Time,
}

/// The session id and sequence number that identify a write.
pub type WriteIds = (u64, u64);

/// A client for the quota accounting on the registry's leader, with a cache of the quotas of each directory
/// and its ancestors. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Quotas {
    clock: Handle,
    shards: Arc<OnceLock<ShardClient>>,
    places: Arc<Mutex<BTreeMap<InodeId, CachedDirectoryQuotas>>>,
    /// The time of first arrival of each write that received a busy reply. Retries keep this time, so that
    /// counting a quota's usage can still lead to rejecting the write if the count takes longer than one
    /// attempt.
    waiting: Arc<Mutex<BTreeMap<WriteIds, Time>>>,
}

impl Quotas {
    pub fn new(clock: Handle) -> Quotas {
        Quotas { clock, shards: Arc::default(), places: Arc::default(), waiting: Arc::default() }
    }

    /// Sets the shard client, which is used to read quotas while the registry is unreachable.
    pub fn set_shards(&self, shards: ShardClient) {
        let _ = self.shards.set(shards);
    }

    pub fn now(&self) -> Time {
        self.clock.now()
    }

    /// Returns the cached quotas of a directory and its ancestors, if the cache entry is still fresh and was
    /// read after `since`.
    pub fn above(&self, directory: InodeId, since: Time, now: Time) -> Option<Vec<pb::Quota>> {
        let places = self.places.lock();
        let place = places.get(&directory)?;
        (place.since >= since && now.since(place.since) < QUOTA_CACHE_TTL).then(|| place.quotas.clone())
    }

    /// Loads the quotas of `directories` into the cache, so that [`Quotas::above`] can return them. If a
    /// refresh does not finish in time, the lifetime of the existing cache entries is extended instead.
    ///
    /// # Errors
    /// Returns a human-readable reason if a directory is not cached and its quotas cannot be read.
    pub async fn locate(
        &self,
        registry: &Registry,
        directories: Vec<InodeId>,
        since: Time,
    ) -> Result<(), String> {
        let are_known = directories.iter().all(|directory| self.places.lock().contains_key(directory));
        // Spawn the read, so that a late reply is still cached.
        let read = tokio::spawn(self.clone().read_places(registry.clone(), directories.clone(), since));
        if !are_known {
            return read.await.map_err(|error| error.to_string())?;
        }
        if !matches!(tokio::time::timeout(REFRESH_MAX, read).await, Ok(Ok(Ok(())))) {
            let now = self.clock.now();
            let mut places = self.places.lock();
            for directory in directories {
                places.entry(directory).and_modify(|place| place.since = now);
            }
        }
        Ok(())
    }

    async fn read_places(
        self,
        registry: Registry,
        directories: Vec<InodeId>,
        since: Time,
    ) -> Result<(), String> {
        let half = (QUOTA_CACHE_TTL / 2).as_nanos() as u64;
        let since = since.max(Time(self.clock.now().0.saturating_sub(half)));
        let ids = directories.iter().map(|directory| directory.0).collect();
        let op = pb::TakeCredit { since: since.0, directories: ids, ..Default::default() };
        let by_registry = async { Ok(self.ask(&registry, op).await?.above) };
        let by_shards = async {
            tokio::time::sleep(REFRESH_MAX).await;
            try_join_all(
                directories.iter().map(|&directory| self.read_from_shards(directory)).collect::<Vec<_>>(),
            )
            .await
        };
        let above = select_ok([by_registry.boxed(), by_shards.boxed()]).await?.0;
        // Advance `since`, from which the cache entry's age is measured, now that the reply has arrived.
        // Otherwise the entry for a slow reply would already have expired.
        let since = since.max(Time(self.clock.now().0.saturating_sub(half)));
        let mut places = self.places.lock();
        if places.len() >= REMEMBERED_MAX {
            let mut ages = places.values().map(|place| place.since).collect::<Vec<_>>();
            let median = *ages.select_nth_unstable(REMEMBERED_MAX / 2).1;
            places.retain(|_, place| place.since > median);
        }
        let found = above.into_iter().map(|above| CachedDirectoryQuotas { quotas: above.quotas, since });
        places.extend(directories.into_iter().zip(found));
        Ok(())
    }

    /// Reads the quotas of `directory` and its ancestors from the shards, in the same way as the registry
    /// does, so that writes to a directory without quotas do not depend on the registry.
    async fn read_from_shards(&self, directory: InodeId) -> Result<pb::QuotasAbove, String> {
        let shards = self.shards.get().ok_or("the cluster map is not known yet")?;
        let mut lineage = Lineage::of(directory);
        while let Some(here) = lineage.missing() {
            let stat = pb::shard_request::Op::Stat(pb::Stat { inode: here.0, at: 0 });
            let found = match shards.call(here.shard(), stat, QUOTA_CACHE_TTL).await? {
                Ok(pb::shard_reply::Result::Stat(stat)) => stat.attributes.unwrap_or_default(),
                _ => return Err(format!("the quota of directory {here} cannot be read")),
            };
            lineage.add_with(&found.policies.unwrap_or_default(), InodeId(found.parent.unwrap_or_default()));
        }
        let quotas = eggs_proto::totals::quotas(&lineage.policies).to_vec();
        lineage
            .reaches_root()
            .then_some(pb::QuotasAbove { quotas })
            .ok_or_else(|| "a directory is being moved".to_owned())
    }

    /// Sends a `TakeCredit` request to the registry.
    ///
    /// # Errors
    /// Returns a message for users if the registry does not reply.
    pub async fn ask(&self, registry: &Registry, op: pb::TakeCredit) -> Result<pb::Credits, String> {
        let counts = (op.directories.len(), op.measures.len());
        let answer = registry.take_credit(pb::TakeCredit { now: self.clock.now().0, ..op }).await?;
        let is_whole = (answer.above.len(), answer.measured.len()) == counts;
        is_whole.then_some(answer).ok_or_else(|| "the registry's reply about quotas is incomplete".to_owned())
    }

    /// Returns the time at which `write` first arrived, which is the current time unless it is a retry.
    pub fn asked_at(&self, write: WriteIds) -> Time {
        let now = self.clock.now();
        self.waiting.lock().remove(&write).filter(|&at| now.since(at) < WAITING_MAX).unwrap_or(now)
    }

    /// Records the arrival time of a write that receives a busy reply and will be retried.
    pub fn will_repeat(&self, write: WriteIds, asked_at: Time) {
        let mut waiting = self.waiting.lock();
        if waiting.len() >= REMEMBERED_MAX {
            waiting.clear();
        }
        // Writes without a session cannot be distinguished from each other.
        if write.0 != 0 {
            waiting.insert(write, asked_at);
        }
    }
}
