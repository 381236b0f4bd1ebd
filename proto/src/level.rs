//! Levels: what the replicas of a store can apply, and what the whole cluster can rely on while hosts are
//! upgraded one by one.
//!
//! The cluster switches to a new level in three steps (docs/internals/adr/0028-levels-and-the-past.md):
//!
//! 1. A store that sees in the map that all stores have the level ([`of_cluster`]) closes its data directory
//!    to older programs.
//! 2. The registry has heard from every store that it has done so. It logs the level, which is
//!    [`ClusterMapReply::level`] from then on, and takes no store below it.
//! 3. Each shard raises its group by an entry of the group's own log.

use crate::limits::{
    FORMAT_VERSION, LEVEL, LEVEL_DRIVES, LEVEL_NEEDS, LEVEL_PAST, LEVEL_PLACEHOLDERS, LEVEL_TARGETS,
};
use crate::pb::{ClusterMapReply, StoreKind};

/// Each level that a cluster can switch to, lowest first, with the version of data directories that programs
/// below it refuse.
pub const FORMATS: [(u32, u32); 5] =
    [(LEVEL_PAST, 3), (LEVEL_PLACEHOLDERS, 4), (LEVEL_NEEDS, 5), (LEVEL_DRIVES, 6), (LEVEL_TARGETS, 7)];
const _: () = assert!(matches!(FORMATS, [.., (LEVEL, FORMAT_VERSION)]), "a new level needs a row of its own");

/// What has replicas.
const KINDS: [StoreKind; 3] = [StoreKind::StoreShard, StoreKind::StoreCrossdir, StoreKind::StoreShuckle];

/// What all stores of a kind can apply, at least the level that the cluster has switched to; 0 when none is
/// known.
///
/// A store that is away has level 0, since it may return with an older version. One that has no replica
/// either, as that of a host that was removed, does not count: if it returns, it is taken with the cluster's
/// level only.
pub fn of_all(map: &ClusterMapReply, kind: StoreKind) -> u32 {
    let stores = map.stores.iter().filter(|store| store.kind() == kind);
    let counted = stores.filter(|store| store.alive || store.replicas > 0);
    let lowest = counted.map(|store| if store.alive { store.level } else { 0 }).min();
    lowest.unwrap_or(0).max(map.level)
}

/// What all stores of all kinds can apply.
pub fn of_cluster(map: &ClusterMapReply) -> u32 {
    KINDS.iter().map(|&kind| of_all(map, kind)).min().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pb::StoreInfo;

    const SHARD: StoreKind = StoreKind::StoreShard;

    fn store(kind: StoreKind, level: u32) -> StoreInfo {
        StoreInfo { kind: kind.into(), level, alive: true, replicas: 1, ..Default::default() }
    }

    #[test]
    fn one_store_of_an_older_version_holds_new_commands_back() {
        let mut map = ClusterMapReply::default();
        assert_eq!((of_all(&map, SHARD), of_cluster(&map)), (0, 0));
        map.stores = vec![store(SHARD, 1), store(StoreKind::StoreCrossdir, 0), store(SHARD, 2)];
        assert_eq!(of_all(&map, SHARD), 1, "the coordinator applies other commands");
        assert_eq!(of_cluster(&map), 0);
        map.stores[1].level = 3;
        assert_eq!(of_cluster(&map), 0, "no registry is known");
        map.stores.push(store(StoreKind::StoreShuckle, 2));
        assert_eq!(of_cluster(&map), 1);
        map.stores.push(store(SHARD, 0));
        assert_eq!(of_all(&map, SHARD), 0);
    }

    /// It is stopped to go back to the older version, while the last of the others comes up with the new one.
    #[test]
    fn a_store_that_is_away_may_return_with_an_older_version() {
        let mut map =
            ClusterMapReply { stores: vec![store(SHARD, 2), store(SHARD, 2)], ..Default::default() };
        assert_eq!(of_all(&map, SHARD), 2);
        map.stores[0].alive = false;
        assert_eq!(of_all(&map, SHARD), 0);
        // Nothing is on it any more: its host was removed.
        map.stores[0].replicas = 0;
        assert_eq!(of_all(&map, SHARD), 2);
        // After the switch it cannot return with an older version.
        map.stores[0].replicas = 1;
        map.level = 2;
        assert_eq!(of_all(&map, SHARD), 2);
    }
}
