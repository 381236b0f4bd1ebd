//! Queries about replication groups and access control on the cluster map.

use eggs_proto::{GroupId, pb};
use eggs_shuckle_core::groups_of;
pub use eggs_shuckle_core::{View, same_set};

/// Returns the ids of all groups: the shards, the coordinator and the registry.
pub fn all_groups() -> impl Iterator<Item = GroupId> {
    use pb::StoreKind::{StoreCrossdir, StoreShard, StoreShuckle};
    [StoreShard, StoreCrossdir, StoreShuckle].into_iter().flat_map(groups_of)
}

/// Returns whether the cluster requires a login.
pub fn is_closed(map: &pb::ClusterMapReply) -> bool {
    map.access.as_ref().is_some_and(|access| access.closed)
}

/// How many entries a replica is behind its leader.
pub fn lag(place: &pb::GroupPlace, progress: &pb::ReplicaProgress) -> u64 {
    place.applied_index.saturating_sub(progress.matched_index)
}

/// The voters that a group should have.
pub fn wanted(place: &pb::GroupPlace) -> &[u64] {
    if place.wanted.is_empty() { &place.voters } else { &place.wanted }
}

/// Whether a group has a leader and exactly the voters that it should have.
pub fn is_settled(place: &pb::GroupPlace) -> bool {
    place.alive && place.learners.is_empty() && same_set(&place.voters, wanted(place))
}

#[cfg(test)]
mod tests {
    use eggs_report_fixture::map;

    use super::*;

    #[test]
    fn settled_group_has_leader_and_wanted_voters() {
        let place = map().groups[0].clone();
        assert!(is_settled(&place));
        assert!(!is_settled(&pb::GroupPlace { alive: false, ..place.clone() }));
        assert!(!is_settled(&pb::GroupPlace { learners: vec![1], ..place.clone() }));
        assert!(!is_settled(&pb::GroupPlace { wanted: vec![11, 12], ..place.clone() }));
        assert!(is_settled(&pb::GroupPlace { wanted: vec![], ..place }));
    }
}
