//! Feature levels: which commands the replicas in a metadata daemon's data directory (a store) can apply, and
//! what the whole cluster can rely on while hosts are upgraded one by one.
//!
//! The cluster switches to a new level in three steps (docs/internals/adr/0028-levels-and-the-past.md):
//!
//! 1. A store that sees in the map that all stores have the level ([`of_cluster`]) closes its data directory
//!    to older programs.
//! 2. Once every store has reported doing so, the registry logs the level. From then on the level is
//!    [`ClusterMapReply::level`], and the registry accepts no store below it.
//! 3. Each shard raises its group's level with an entry in the group's own log.

use crate::limits::{
    FORMAT_VERSION, LEVEL, LEVEL_0_4_0, LEVEL_0_5_0, LEVEL_0_6_0, LEVEL_PAST, LEVEL_PLACEHOLDERS,
};
use crate::pb::{ClusterMapReply, StoreKind};

/// Each feature level that a cluster can switch to, lowest first, with the format version that it gives data
/// directories. Programs below the level refuse that version.
pub const FORMATS: [(u32, u32); 5] =
    [(LEVEL_PAST, 3), (LEVEL_PLACEHOLDERS, 4), (LEVEL_0_4_0, 5), (LEVEL_0_5_0, 6), (LEVEL_0_6_0, 7)];
const _: () = assert!(matches!(FORMATS, [.., (LEVEL, FORMAT_VERSION)]), "a new level needs a row of its own");

/// The kinds of metadata daemons whose data directories (stores) contain replicas.
const KINDS: [StoreKind; 3] = [StoreKind::StoreShard, StoreKind::StoreCrossdir, StoreKind::StoreShuckle];

/// Returns the feature level that all metadata daemons (stores) of a kind can apply, but at least the level
/// that the cluster has switched to. Returns 0 if no level is known.
///
/// An offline store has level 0, since it may return with an older version. An offline store without
/// replicas, such as one on a removed host, does not count: if it returns, it is only accepted with the
/// cluster's level.
pub fn of_all(map: &ClusterMapReply, kind: StoreKind) -> u32 {
    let stores = map.stores.iter().filter(|store| store.kind() == kind);
    let counted = stores.filter(|store| store.alive || store.replicas > 0);
    let lowest = counted.map(|store| if store.alive { store.level } else { 0 }).min();
    lowest.unwrap_or(0).max(map.level)
}

/// Returns the feature level that all metadata daemons (stores) of all kinds can apply.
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
    fn one_store_of_an_older_version_keeps_the_feature_level_down() {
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

    /// A store is stopped for a downgrade, while the last of the other stores starts with the new version.
    #[test]
    fn offline_store_may_return_with_an_older_version() {
        let mut map =
            ClusterMapReply { stores: vec![store(SHARD, 2), store(SHARD, 2)], ..Default::default() };
        assert_eq!(of_all(&map, SHARD), 2);
        map.stores[0].alive = false;
        assert_eq!(of_all(&map, SHARD), 0);
        // The store has no replicas any more, because its host was removed.
        map.stores[0].replicas = 0;
        assert_eq!(of_all(&map, SHARD), 2);
        // After the switch, the store cannot return with an older version.
        map.stores[0].replicas = 1;
        map.level = 2;
        assert_eq!(of_all(&map, SHARD), 2);
    }
}
