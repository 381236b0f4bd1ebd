//! The cluster map in a form for fast lookups: the locations of the disks, and the names of the hosts. The
//! locations of the groups are in [`Leaders`](eggs_wire_core::leaders::Leaders).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

use eggs_client_core::slow_hosts::WritableHosts;
use eggs_client_core::width::Width;
use eggs_proto::limits::{
    BLOCK_SERVICES_MAX, CLASS_CLOUD, CLASS_HDD, LEVEL, LEVEL_0_4_0, LEVEL_0_5_0, LEVEL_0_6_0, LEVEL_PAST,
    LEVEL_PLACEHOLDERS,
};
use eggs_proto::{BlockServiceId, flags, pb};

use crate::connection::peer::DaemonConnections;

/// A host has ample free space while at least `1 / AMPLE_SHARE` of its capacity is free.
const AMPLE_SHARE: i128 = 8;

#[derive(Debug, Clone)]
pub(crate) struct Map {
    /// Host names by address, for use in messages.
    hosts: BTreeMap<Arc<str>, String>,
    /// The connection, flags and storage class of each block service, by id.
    services: BTreeMap<u64, (DaemonConnections, u32, u32)>,
    /// The host and path of each disk that is lost or down, for use in messages.
    offline_disks: BTreeMap<u64, String>,
    /// The addresses of all hosts that serve each bucket.
    bucket_hosts: BTreeMap<u64, Vec<String>>,
    pub calendar: pb::Calendar,
    /// Whether the cluster has switched to [`LEVEL_PAST`], so that all shards and the coordinator support
    /// that level's features.
    pub has_level_past: bool,
    /// Whether the cluster has switched to [`LEVEL_PLACEHOLDERS`].
    pub has_level_placeholders: bool,
    /// Whether the cluster has switched to [`LEVEL_0_4_0`].
    pub has_level_0_4_0: bool,
    /// Whether the cluster has switched to [`LEVEL_0_5_0`].
    pub has_level_0_5_0: bool,
    /// Whether the cluster has switched to [`LEVEL_0_6_0`].
    pub has_level_0_6_0: bool,
    /// Whether the cluster has switched to this program's feature level. Individual shards may still be below
    /// that level for a while.
    pub is_upgraded: bool,
    /// Whether the cluster is closed (requires a login). Only a closed cluster has access areas.
    pub is_closed: bool,
    /// Whether any bucket accepts new blocks.
    pub has_bucket: bool,
    /// Whether any disk has the cloud storage class, which normally belongs to buckets.
    pub has_cloud_on_disks: bool,
    pub layouts: Option<pb::Layouts>,
    pub writable: WritableHosts,
    pub width: Width,
    pub fetched: Instant,
}

impl Map {
    /// Builds the map from a registry reply. `peer` returns the connection to an address. Invalid addresses
    /// count as absent.
    pub fn new(reply: &pb::ClusterMapReply, peer: impl Fn(&str) -> Option<DaemonConnections>) -> Map {
        let mut hosts = BTreeMap::<Arc<str>, String>::new();
        for store in reply.stores.iter().filter(|store| !store.address.is_empty()) {
            if store.alive || !hosts.contains_key(store.address.as_str()) {
                hosts.insert(store.address.as_str().into(), store.host.clone());
            }
        }
        let services = reply.block_services.iter().take(BLOCK_SERVICES_MAX);
        let services = services
            .filter_map(|info| Some((info.id, (peer(address_of(info))?, info.flags, info.storage_class))))
            .collect();
        let buckets = reply.block_services.iter().filter(|info| flags::is_bucket(info.flags));
        let bucket_hosts = buckets.map(|info| {
            let hosts = [&info.address].into_iter().chain(&info.also_at);
            (info.id, hosts.filter(|address| !address.is_empty()).cloned().collect())
        });
        let has_level_past = reply.level >= LEVEL_PAST;
        let has_level_placeholders = reply.level >= LEVEL_PLACEHOLDERS;
        let cloud =
            || reply.block_services.iter().filter(|info| info.storage_class == u32::from(CLASS_CLOUD));
        let has_bucket = cloud().any(|info| flags::is_bucket(info.flags) && flags::writable(info.flags));
        let has_cloud_on_disks = cloud().any(|info| !flags::is_bucket(info.flags));
        let offline_disks = reply.block_services.iter().filter(|info| {
            info.flags & (flags::LOST | flags::STALE) != 0
                && !flags::is_bucket(info.flags)
                && !info.path.is_empty()
        });
        let disks = |is: fn(u32) -> bool| {
            reply.block_services.iter().filter(move |info| is(info.flags) && !flags::is_bucket(info.flags))
        };
        let hosts_with = |is| disks(is).map(|info| &info.address).collect::<BTreeSet<_>>().len();
        let hard_disks = disks(flags::readable).filter(|info| info.storage_class == u32::from(CLASS_HDD));
        let writable = WritableHosts {
            hosts: hosts_with(flags::writable),
            drives: disks(flags::writable).map(pb::BlockServiceInfo::drive).collect::<BTreeSet<_>>().len(),
            has_ample_space: has_ample_space(disks(flags::writable)),
        };
        Map {
            writable,
            width: Width::new(hosts_with(flags::readable), hard_disks.count()),
            hosts,
            offline_disks: offline_disks
                .map(|info| (info.id, format!("{}:{}", info.host, info.path)))
                .collect(),
            services,
            bucket_hosts: bucket_hosts.collect(),
            calendar: reply.calendar.clone().unwrap_or_default(),
            has_level_past,
            has_level_placeholders,
            has_level_0_4_0: reply.level >= LEVEL_0_4_0,
            has_level_0_5_0: reply.level >= LEVEL_0_5_0,
            has_level_0_6_0: reply.level >= LEVEL_0_6_0,
            is_upgraded: reply.level >= LEVEL,
            is_closed: reply.access.as_ref().is_some_and(|access| access.closed),
            has_bucket,
            has_cloud_on_disks,
            layouts: reply.layouts.clone(),
            fetched: Instant::now(),
        }
    }

    /// Returns the name of the host at an address, for use in messages.
    pub fn host(&self, address: &str) -> Option<&str> {
        self.hosts.get(address).map(String::as_str)
    }

    /// Finds the ids of `disks` in `message`, and adds the host and path of each disk that is lost or down.
    pub fn name_disks(&self, mut message: String, disks: impl IntoIterator<Item = BlockServiceId>) -> String {
        for (disk, place) in
            disks.into_iter().filter_map(|disk| Some((disk, self.offline_disks.get(&disk.0)?)))
        {
            message = message.replace(&format!(" on {disk}:"), &format!(" on disk {place} ({disk}):"));
        }
        message
    }

    pub fn service(&self, service: BlockServiceId) -> Option<&DaemonConnections> {
        self.services.get(&service.0).map(|(peer, ..)| peer)
    }

    /// Returns the addresses of the hosts that serve a block service. Only a bucket has more than one host.
    pub fn hosts_of(&self, service: BlockServiceId) -> Vec<&str> {
        match self.bucket_hosts.get(&service.0) {
            Some(hosts) => hosts.iter().map(String::as_str).collect(),
            None => Vec::from_iter(self.service(service).map(|peer| &*peer.address)),
        }
    }

    /// Returns whether the registry considers the block service readable.
    pub fn readable(&self, service: BlockServiceId) -> bool {
        self.services.get(&service.0).is_some_and(|&(_, bits, _)| flags::readable(bits))
    }

    /// Whether the registry would place new blocks on the service.
    pub fn writable(&self, service: BlockServiceId) -> bool {
        self.services.get(&service.0).is_some_and(|&(_, bits, _)| flags::writable(bits))
    }

    pub fn storage_class(&self, service: BlockServiceId) -> Option<u32> {
        self.services.get(&service.0).map(|&(.., class)| class)
    }

    pub fn is_bucket(&self, service: BlockServiceId) -> bool {
        self.services.get(&service.0).is_some_and(|&(_, bits, _)| flags::is_bucket(bits))
    }

    /// Returns whether the registry would place new blocks of this storage class on the block service.
    pub fn accepts_class(&self, service: BlockServiceId, storage_class: u8) -> bool {
        let accepts_class = |&(_, bits, class): &(DaemonConnections, u32, u32)| {
            flags::writable(bits) && class == u32::from(storage_class)
        };
        self.services.get(&service.0).is_some_and(accepts_class)
    }

    /// All disks, with the addresses of their daemons.
    pub fn disks(&self) -> impl Iterator<Item = (u64, Arc<str>)> {
        self.services.iter().map(|(&id, (peer, ..))| (id, peer.address.clone()))
    }

    /// One connection for each daemon that has disks.
    pub fn block_peers(&self) -> Vec<DaemonConnections> {
        let mut peers: Vec<DaemonConnections> =
            self.services.values().map(|(peer, ..)| peer.clone()).collect();
        peers.sort_by(|a, b| a.address.cmp(&b.address));
        peers.dedup_by(|a, b| a.address == b.address);
        peers
    }
}

fn has_ample_space<'a>(disks: impl Iterator<Item = &'a pb::BlockServiceInfo>) -> bool {
    let mut surpluses = BTreeMap::<&str, i128>::new();
    for disk in disks {
        let surplus = i128::from(disk.available_bytes) - i128::from(disk.capacity_bytes) / AMPLE_SHARE;
        *surpluses.entry(&disk.address).or_default() += surplus;
    }
    surpluses.values().all(|&surplus| surplus >= 0)
}

/// Picks an address for a block service. The choice is random, so that clients spread over the hosts that
/// serve a bucket.
fn address_of(info: &pb::BlockServiceInfo) -> &str {
    let chosen =
        if info.also_at.is_empty() { 0 } else { eggs_wire::entropy() as usize % (info.also_at.len() + 1) };
    info.also_at.get(chosen).unwrap_or(&info.address)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shared_address_resolves_to_host_of_live_store() {
        let store = |host: &str, alive| pb::StoreInfo {
            host: host.to_owned(),
            address: "a:1".to_owned(),
            alive,
            ..pb::StoreInfo::default()
        };
        let stores = vec![store("before", false), store("now", true), store("long before", false)];
        let map = Map::new(&pb::ClusterMapReply { stores, ..pb::ClusterMapReply::default() }, |_| None);
        assert_eq!((map.host("a:1"), map.host("b:1")), (Some("now"), None));
    }
}
