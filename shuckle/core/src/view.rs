//! Looks up groups, stores and hosts in the cluster map.

use std::collections::BTreeMap;

use eggs_proto::{GroupId, StoreId, pb};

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

    /// Looks up a group. Returns `None` if it has no replicas yet.
    pub fn group(&self, group: GroupId) -> Option<&'a pb::GroupPlace> {
        self.groups.get(&u32::from(group.0)).copied()
    }

    pub fn store(&self, store: u64) -> Option<&'a pb::StoreInfo> {
        self.stores.get(&store).copied()
    }

    /// Returns the host of a store, or the store's id if it was forgotten.
    pub fn host(&self, store: u64) -> String {
        self.store(store).map_or_else(|| StoreId(store).to_string(), |store| store.host.clone())
    }

    /// Formats the hosts of the stores as `a, b`, or `-` if there are none.
    pub fn hosts(&self, stores: &[u64]) -> String {
        let mut hosts: Vec<String> = stores.iter().map(|&store| self.host(store)).collect();
        hosts.sort_unstable();
        if hosts.is_empty() { "-".to_owned() } else { hosts.join(", ") }
    }

    pub fn is_alive(&self, store: u64) -> bool {
        self.store(store).is_some_and(|store| store.alive)
    }
}
