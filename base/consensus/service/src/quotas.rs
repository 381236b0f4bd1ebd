//! How shards and the coordinator talk to the keeper of quotas, and what they remember of its answers (ADR 0076).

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

/// The quotas above a directory are read again after this time. The registry may answer with what is half as old.
const PLACE_LIFETIME: Duration = Duration::from_secs(2);
/// A write waits this long for a new answer about a directory. Then the former one must do for another lifetime.
const REFRESH_MAX: Duration = Duration::from_millis(250);
/// Of each map. The half of the places that was used least recently goes first.
const REMEMBERED_MAX: usize = 65_536;
/// Clients stop repeating a write before this.
const WAITING_MAX: Duration = Duration::from_secs(120);

#[derive(Debug)]
struct Place {
    quotas: Vec<pb::Quota>,
    /// They were read after this instant.
    since: Time,
}

/// The session and sequence of a write.
pub type WriteIds = (u64, u64);

/// Cheap to clone.
#[derive(Debug, Clone)]
pub struct Quotas {
    clock: Handle,
    shards: Arc<OnceLock<ShardClient>>,
    places: Arc<Mutex<BTreeMap<InodeId, Place>>>,
    /// When the writes that were answered as busy came first. A count that is slower than their tries can still refuse them.
    waiting: Arc<Mutex<BTreeMap<WriteIds, Time>>>,
}

impl Quotas {
    pub fn new(clock: Handle) -> Quotas {
        Quotas { clock, shards: Arc::default(), places: Arc::default(), waiting: Arc::default() }
    }

    /// These are asked while the registry is away.
    pub fn set_shards(&self, shards: ShardClient) {
        let _ = self.shards.set(shards);
    }

    pub fn now(&self) -> Time {
        self.clock.now()
    }

    /// The quotas at and above a directory, if they are recent, and were read after `since`.
    pub fn above(&self, directory: InodeId, since: Time, now: Time) -> Option<Vec<pb::Quota>> {
        let places = self.places.lock();
        let place = places.get(&directory)?;
        (place.since >= since && now.since(place.since) < PLACE_LIFETIME).then(|| place.quotas.clone())
    }

    /// Makes [`Quotas::above`] answer for these directories. If there is no answer in time, it repeats the former one.
    ///
    /// # Errors
    /// Why nothing is known of one of them, for people.
    pub async fn locate(
        &self,
        registry: &Registry,
        directories: Vec<InodeId>,
        since: Time,
    ) -> Result<(), String> {
        let are_known = directories.iter().all(|directory| self.places.lock().contains_key(directory));
        // An answer that comes late is still remembered.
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
        let half = (PLACE_LIFETIME / 2).as_nanos() as u64;
        let since = since.max(Time(self.clock.now().0.saturating_sub(half)));
        let ids = directories.iter().map(|directory| directory.0).collect();
        let op = pb::TakeCredit { since: since.0, directories: ids, ..Default::default() };
        let by_registry = async { Ok(self.ask(&registry, op).await?.above) };
        let by_shards = async {
            tokio::time::sleep(REFRESH_MAX).await;
            try_join_all(directories.iter().map(|&directory| self.climb(directory)).collect::<Vec<_>>()).await
        };
        let above = select_ok([by_registry.boxed(), by_shards.boxed()]).await?.0;
        // Otherwise a slow answer would be too old when it comes.
        let since = since.max(Time(self.clock.now().0.saturating_sub(half)));
        let mut places = self.places.lock();
        if places.len() >= REMEMBERED_MAX {
            let mut ages = places.values().map(|place| place.since).collect::<Vec<_>>();
            let median = *ages.select_nth_unstable(REMEMBERED_MAX / 2).1;
            places.retain(|_, place| place.since > median);
        }
        let found = above.into_iter().map(|above| Place { quotas: above.quotas, since });
        places.extend(directories.into_iter().zip(found));
        Ok(())
    }

    /// Reads the quotas as the registry does, so that a directory without any does not need it.
    async fn climb(&self, directory: InodeId) -> Result<pb::QuotasAbove, String> {
        let shards = self.shards.get().ok_or("the cluster map is not known yet")?;
        let mut lineage = Lineage::of(directory);
        while let Some(here) = lineage.missing() {
            let stat = pb::shard_request::Op::Stat(pb::Stat { inode: here.0, at: 0 });
            let found = match shards.call(here.shard(), stat, PLACE_LIFETIME).await? {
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

    /// # Errors
    /// Returns a message for users if the registry does not answer.
    pub async fn ask(&self, registry: &Registry, op: pb::TakeCredit) -> Result<pb::Credits, String> {
        let counts = (op.directories.len(), op.measures.len());
        let answer = registry.take_credit(pb::TakeCredit { now: self.clock.now().0, ..op }).await?;
        let is_whole = (answer.above.len(), answer.measured.len()) == counts;
        is_whole
            .then_some(answer)
            .ok_or_else(|| "the registry's answer about quotas is incomplete".to_owned())
    }

    /// When a write that comes now was first asked for.
    pub fn asked_at(&self, write: WriteIds) -> Time {
        let now = self.clock.now();
        self.waiting.lock().remove(&write).filter(|&at| now.since(at) < WAITING_MAX).unwrap_or(now)
    }

    /// A write is answered as busy, and will come again.
    pub fn will_repeat(&self, write: WriteIds, asked_at: Time) {
        let mut waiting = self.waiting.lock();
        if waiting.len() >= REMEMBERED_MAX {
            waiting.clear();
        }
        // Writes without a session cannot be told apart.
        if write.0 != 0 {
            waiting.insert(write, asked_at);
        }
    }
}
