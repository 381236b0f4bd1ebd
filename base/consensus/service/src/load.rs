//! Counts the requests of each shard, and finds the directory that most of them are about, so that `doctor`
//! can name both.
//!
//! The directory is found by Boyer and Moore's majority vote, which needs one candidate and one counter.

use eggs_consensus::GroupId;
use eggs_proto::limits::SHARDS;
use eggs_proto::{InodeId, ShardId};
use parking_lot::Mutex;

/// Upper limit on the candidate's lead in the majority vote that finds a shard's busiest directory, so that
/// another directory can replace the candidate after this many requests. A candidate is reported once its
/// lead reaches half of this limit.
const LEAD_MAX: u32 = 1024;

/// Per-shard request counts since the daemon started.
#[derive(Debug)]
pub struct Loads(Vec<Mutex<ShardRequestLoad>>);

#[derive(Debug, Default)]
struct ShardRequestLoad {
    requests: u64,
    candidate: u64,
    lead: u32,
}

impl Default for Loads {
    fn default() -> Loads {
        Loads((0..SHARDS).map(|_| Mutex::default()).collect())
    }
}

impl Loads {
    /// Counts a request, and the directory that it names.
    pub fn count(&self, shard: ShardId, directory: Option<InodeId>) {
        let mut load = self.0[usize::from(shard.0)].lock();
        load.requests += 1;
        let Some(InodeId(directory)) = directory else { return };
        if load.lead == 0 {
            load.candidate = directory;
        }
        load.lead = if load.candidate == directory { (load.lead + 1).min(LEAD_MAX) } else { load.lead - 1 };
    }

    /// Returns the request count of a group, and its busiest directory (0 if no directory dominates).
    pub(crate) fn report(&self, group: GroupId) -> (u64, u64) {
        let Some(load) = self.0.get(usize::from(group.0)).map(Mutex::lock) else { return (0, 0) };
        (load.requests, if load.lead >= LEAD_MAX / 2 { load.candidate } else { 0 })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directory_is_reported_while_it_has_most_requests() {
        let loads = Loads::default();
        let after = |directories: &[u64]| {
            for &directory in directories.iter().cycle().take(6000) {
                loads.count(ShardId(7), Some(InodeId(directory)));
            }
            loads.report(GroupId(7))
        };
        assert_eq!(after(&[1, 2, 1]), (6000, 1));
        assert_eq!(after(&[1, 2, 3]), (12_000, 0));
        assert_eq!(after(&[3]), (18_000, 3));
        assert_eq!([GroupId(8), GroupId::CROSSDIR].map(|group| loads.report(group)), [(0, 0); 2]);
    }
}
