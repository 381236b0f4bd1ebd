//! Determines which shards are out of space, because a disk with their metadata is almost full.

use std::collections::BTreeMap;

use crate::{ShardId, pb};

/// The Raft groups that have a replica on an almost full disk. New data goes to all replicas, and a metadata
/// daemon stops when it cannot write its log, so one such replica is enough to refuse new data.
#[derive(Debug, Clone, Default)]
pub struct FullHosts(BTreeMap<u32, String>);

impl FullHosts {
    /// Finds the Raft groups with a replica on an almost full disk. Metadata daemons that are down do not
    /// count.
    pub fn from_map(map: &pb::ClusterMapReply) -> FullHosts {
        let full = map.stores.iter().filter(|store| store.alive && store.full);
        let full: BTreeMap<u64, &String> = full.map(|store| (store.id, &store.host)).collect();
        let host = |place: &pb::GroupPlace| place.voters.iter().find_map(|store| full.get(store).copied());
        FullHosts(map.groups.iter().filter_map(|place| Some((place.group, host(place)?.clone()))).collect())
    }

    /// Returns the host of a replica of the shard that is on an almost full disk, if there is one.
    pub fn of(&self, shard: ShardId) -> Option<&str> {
        self.0.get(&u32::from(shard.0)).map(String::as_str)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_replica_with_a_full_disk_makes_its_shards_full() {
        let store = |id: u64, alive, full| pb::StoreInfo {
            id,
            alive,
            full,
            host: format!("h{id}"),
            ..Default::default()
        };
        let place =
            |group, voters: &[u64]| pb::GroupPlace { group, voters: voters.to_vec(), ..Default::default() };
        let full = FullHosts::from_map(&pb::ClusterMapReply {
            stores: vec![
                store(1, true, false),
                store(2, true, true),
                store(3, false, true),
                store(4, true, false),
            ],
            groups: vec![place(0, &[1, 2, 4]), place(1, &[1, 3, 4])],
            ..Default::default()
        });
        assert_eq!([0, 1, 2].map(|shard| full.of(ShardId(shard))), [Some("h2"), None, None]);
    }
}
