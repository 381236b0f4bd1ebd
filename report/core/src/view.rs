//! Groups, stores and hosts by the names that people use, looked up in the cluster map.

use std::collections::BTreeMap;

use eggs_proto::{GroupId, StoreId, pb};
use eggs_shuckle_core::groups_of;

/// The cluster map, with indexes of its stores and groups.
#[derive(Debug)]
pub struct View<'a> {
    pub map: &'a pb::ClusterMapReply,
    stores: BTreeMap<u64, &'a pb::StoreInfo>,
    groups: BTreeMap<u32, &'a pb::GroupPlace>,
}

impl<'a> View<'a> {
    pub fn new(map: &'a pb::ClusterMapReply) -> View<'a> {
        View {
            map,
            stores: map.stores.iter().map(|store| (store.id, store)).collect(),
            groups: map.groups.iter().map(|place| (place.group, place)).collect(),
        }
    }

    /// `None` if the group has no replicas yet.
    pub fn group(&self, group: GroupId) -> Option<&'a pb::GroupPlace> {
        self.groups.get(&u32::from(group.0)).copied()
    }

    pub fn store(&self, store: u64) -> Option<&'a pb::StoreInfo> {
        self.stores.get(&store).copied()
    }

    /// The host of a store, or the store's id if it was forgotten.
    pub fn host(&self, store: u64) -> String {
        self.store(store).map_or_else(|| StoreId(store).to_string(), |store| store.host.clone())
    }

    /// `a, b`, or `-` for no stores.
    pub fn hosts(&self, stores: &[u64]) -> String {
        let mut hosts: Vec<String> = stores.iter().map(|&store| self.host(store)).collect();
        hosts.sort_unstable();
        if hosts.is_empty() { "-".to_owned() } else { hosts.join(", ") }
    }

    pub fn is_alive(&self, store: u64) -> bool {
        self.store(store).is_some_and(|store| store.alive)
    }
}

/// The shards, the coordinator and the registry.
pub fn all_groups() -> impl Iterator<Item = GroupId> {
    use pb::StoreKind::{StoreCrossdir, StoreShard, StoreShuckle};
    [StoreShard, StoreCrossdir, StoreShuckle].into_iter().flat_map(groups_of)
}

/// Whether the cluster answers only those with a login.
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

pub fn same_set(a: &[u64], b: &[u64]) -> bool {
    a.len() == b.len() && a.iter().all(|store| b.contains(store))
}

/// Whether a group has a leader and exactly the voters that it should have.
pub fn is_settled(place: &pb::GroupPlace) -> bool {
    place.alive && place.learners.is_empty() && same_set(&place.voters, wanted(place))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::map;

    #[test]
    fn a_group_is_settled_when_it_has_what_it_is_to_have() {
        let place = map().groups[0].clone();
        assert!(is_settled(&place));
        assert!(!is_settled(&pb::GroupPlace { alive: false, ..place.clone() }));
        assert!(!is_settled(&pb::GroupPlace { learners: vec![1], ..place.clone() }));
        assert!(!is_settled(&pb::GroupPlace { wanted: vec![11, 12], ..place.clone() }));
        assert!(is_settled(&pb::GroupPlace { wanted: vec![], ..place }));
    }
}
