//! A cache of where new directories are placed, so that `mkdir` knows whether to ask a shard or the
//! coordinator.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use eggs_proto::{InodeId, pb};

/// Time after which a shard's report of where a directory's new subdirectories are placed may be outdated. An
/// outdated entry only costs an extra request.
const PLACING_FRESH: Duration = Duration::from_secs(10);
const PLACINGS_MAX: usize = 4096;

/// Caches where each directory's new subdirectories are placed, as recently reported by the directory's
/// shard.
#[derive(Debug, Default)]
pub(crate) struct PlacementCache(BTreeMap<InodeId, (pb::Placing, Instant)>);

impl PlacementCache {
    pub fn of(&self, directory: InodeId) -> Option<pb::Placing> {
        let (placing, learned) = self.0.get(&directory)?;
        (learned.elapsed() < PLACING_FRESH).then_some(*placing)
    }

    pub fn learn(&mut self, directory: InodeId, placing: pb::Placing) {
        if placing == pb::Placing::Unknown {
            return;
        }
        // Clear the whole cache when it is full, because most entries are old by then.
        if self.0.len() >= PLACINGS_MAX && !self.0.contains_key(&directory) {
            self.0.clear();
        }
        self.0.insert(directory, (placing, Instant::now()));
    }

    /// Removes a directory from the cache. Call this after setting or clearing the flag that controls whether
    /// its new subdirectories are spread over shards.
    pub fn forget(&mut self, directory: InodeId) {
        self.0.remove(&directory);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn placement_cache_size_is_bounded() {
        let mut placings = PlacementCache::default();
        for n in 0..2 * PLACINGS_MAX as u64 {
            placings.learn(InodeId(n), pb::Placing::Stays);
        }
        assert_eq!(placings.0.len(), PLACINGS_MAX);
        let last = InodeId(2 * PLACINGS_MAX as u64 - 1);
        placings.learn(last, pb::Placing::Leaves);
        placings.learn(last, pb::Placing::Unknown);
        assert_eq!((placings.of(last), placings.of(InodeId(1))), (Some(pb::Placing::Leaves), None));
    }
}
