//! Hosts, and the data directories of the metadata daemons (stores) on them.

use eggs_proto::{StoreId, pb};
use eggs_shuckle_core::{HostSummary, hosts, kind_name};
use serde::Serialize;

use crate::{MILLISECOND, age, time_text};

/// A machine. In the HTTP API, `stores` is the number of its metadata stores instead of their list.
#[derive(Debug, Serialize)]
#[non_exhaustive]
pub struct Host<Stores = Vec<Store>> {
    pub name: String,
    /// Same as `name`.
    pub host: String,
    pub alive: bool,
    pub stores: Stores,
    pub stores_alive: u32,
    pub replicas: u32,
    pub leaders: u32,
    pub draining: bool,
    /// Human-readable progress of the drain. Empty if the host is not being drained, or has nothing left.
    pub drain: String,
    /// Number of replication groups that a drain must still move off this host. `stuck` counts the groups
    /// among them that no other host can accept.
    pub to_move: u32,
    pub stuck: u32,
    pub clock_offset_ns: i64,
    pub clock_offset_ms: i64,
}

/// A data directory that holds replicas.
#[derive(Debug, Serialize)]
#[non_exhaustive]
pub struct Store {
    pub id: String,
    /// Same as `id`, under the name that is used in descriptions of replicas.
    pub store: String,
    /// One of "shard", "crossdir" and "shuckle".
    pub kind: &'static str,
    pub host: String,
    pub address: String,
    pub alive: bool,
    pub draining: bool,
    pub last_seen_ns: u64,
    pub last_seen_ms: u64,
    pub last_seen: Option<String>,
    pub last_seen_ms_ago: Option<u64>,
    pub registered_at_ns: u64,
    pub registered_at_ms: u64,
    pub registered_at: Option<String>,
    pub clock_offset_ns: i64,
    pub clock_offset_ms: i64,
    pub problem: String,
    pub replicas: u32,
    pub leaders: u32,
}

impl Store {
    /// Returns all metadata stores, sorted by host and kind.
    pub fn all(map: &pb::ClusterMapReply) -> Vec<Store> {
        let mut stores: Vec<&pb::StoreInfo> = map.stores.iter().collect();
        stores.sort_by_key(|info| (&info.host, info.kind, info.id));
        stores.into_iter().map(|info| Store::of(map, info)).collect()
    }

    fn of(map: &pb::ClusterMapReply, info: &pb::StoreInfo) -> Store {
        Store {
            id: StoreId(info.id).to_string(),
            store: StoreId(info.id).to_string(),
            kind: kind_name(info.kind()),
            host: info.host.clone(),
            address: info.address.clone(),
            alive: info.alive,
            draining: info.draining,
            last_seen_ns: info.last_seen,
            last_seen_ms: info.last_seen / MILLISECOND,
            last_seen: time_text(info.last_seen),
            last_seen_ms_ago: age(map, info.last_seen),
            registered_at_ns: info.registered_at,
            registered_at_ms: info.registered_at / MILLISECOND,
            registered_at: time_text(info.registered_at),
            clock_offset_ns: info.clock_offset,
            clock_offset_ms: info.clock_offset / 1_000_000,
            problem: info.problem.clone(),
            replicas: info.replicas,
            leaders: info.leaders,
        }
    }
}

impl Host {
    /// Returns all hosts, sorted by name.
    pub fn all(map: &pb::ClusterMapReply) -> Vec<Host> {
        let host = |host: HostSummary| {
            let stores = map.stores.iter().filter(|info| info.host == host.name);
            Host::of(stores.map(|info| Store::of(map, info)).collect(), host)
        };
        hosts(map).into_iter().map(host).collect()
    }
}

impl<Stores> Host<Stores> {
    pub(crate) fn of(stores: Stores, host: HostSummary) -> Self {
        Host {
            drain: host.drain().unwrap_or_default(),
            host: host.name.clone(),
            name: host.name,
            alive: host.alive,
            stores,
            stores_alive: host.stores_alive,
            replicas: host.replicas,
            leaders: host.leaders,
            draining: host.draining,
            to_move: host.to_move,
            stuck: host.stuck,
            clock_offset_ns: host.clock_offset,
            clock_offset_ms: host.clock_offset / 1_000_000,
        }
    }
}
