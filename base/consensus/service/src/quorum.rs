//! Explains why a group makes no progress, by finding which of its replicas are unreachable.
//!
//! An election is brief and needs no explanation. If a group stays without a leader, or its leader cannot
//! commit anything, this host probes the port of every other voter. The explanation is therefore correct even
//! if shuckle is unreachable too, and it names the hosts that this host cannot reach.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use eggs_consensus::{GroupId, Handle};
use eggs_daemon::BoxFuture;
use eggs_daemon::registry::MapWatch;
use eggs_proto::{StoreId, pb};
use parking_lot::Mutex;
use tokio::net::TcpStream;
use tokio::time::Instant;

/// Upper bound on the duration of a normal election.
const ELECTION_MAX: Duration = Duration::from_secs(3);
/// Requests that are rejected within this time of each other are assumed to have the same cause.
const SAME_OUTAGE_WINDOW: Duration = Duration::from_secs(5);
/// Minimum interval between probes of the same port.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);

/// Finds the missing replicas of groups that make no progress.
#[derive(Debug)]
pub struct Quorum {
    handle: Handle,
    map: OnceLock<MapWatch>,
    /// The last known addresses of the other stores, used until a cluster map is available.
    before: OnceLock<Arc<pb::ClusterMapReply>>,
    /// For each group that had requests rejected, the times of the first and the most recent rejection.
    refused: Mutex<BTreeMap<GroupId, (Instant, Instant)>>,
    /// The time and result of the last probe of each store's port. The lock is held while probing, so that
    /// concurrent callers share one probe.
    probes: tokio::sync::Mutex<BTreeMap<StoreId, (Instant, bool)>>,
}

impl Quorum {
    pub(crate) fn new(handle: Handle) -> Quorum {
        Quorum {
            handle,
            map: OnceLock::new(),
            before: OnceLock::new(),
            refused: Mutex::default(),
            probes: tokio::sync::Mutex::default(),
        }
    }

    pub(crate) fn watch(&self, map: MapWatch) {
        let _ = self.map.set(map);
    }

    /// Sets the last known addresses of the other stores, for use until a cluster map is available. After a
    /// restart, the registry itself has no other information.
    pub fn remember(&self, map: Arc<pb::ClusterMapReply>) {
        let _ = self.before.set(map);
    }

    /// Records that a request was rejected because this store is not the leader, and must be called for every
    /// such rejection. Returns why the group has no leader, or `None` during the first seconds, when an
    /// election may be in progress. Does not check whether a leader is known.
    pub async fn unled(&self, group: GroupId) -> Option<String> {
        let now = Instant::now();
        let since = {
            let mut refused = self.refused.lock();
            let (since, last) = refused.entry(group).or_insert((now, now));
            if now - *last > SAME_OUTAGE_WINDOW {
                *since = now;
            }
            *last = now;
            *since
        };
        if now - since < ELECTION_MAX {
            return None;
        }
        if let Some(missing) = self.missing(group).await {
            return Some(missing);
        }
        let why = match self.voters(group, &self.map()).await[..] {
            [] => "no replicas of it are known here",
            _ if self.handle.unchecked() > 0 => "this host is checking its replicas after startup",
            _ => "enough replicas are responding, but no leader has been elected yet",
        };
        Some(why.to_owned())
    }

    /// Returns a description of the missing replicas if the group has no quorum, for example "no quorum: 1 of
    /// 3 replicas answer; missing hosts b, c".
    pub fn missing(&self, group: GroupId) -> BoxFuture<'_, Option<String>> {
        Box::pin(async move {
            let map = self.map();
            let voters = self.voters(group, &map).await;
            let me = self.handle.store();
            let others: Vec<StoreId> = voters.iter().copied().filter(|&store| store != me).collect();
            let missing: Vec<StoreId> = self.unreachable_stores(&others, &map).await;
            let answering = voters.len() - missing.len();
            if voters.is_empty() || answering > voters.len() / 2 {
                return None;
            }
            let hosts: Vec<String> = missing.iter().map(|&store| host(&map, store)).collect();
            let count = voters.len();
            let hosts = hosts.join(", ");
            Some(format!("no quorum: {answering} of {count} replicas are responding; missing hosts {hosts}"))
        })
    }

    fn map(&self) -> Arc<pb::ClusterMapReply> {
        let heard = self.map.get().map(MapWatch::get).filter(|map| !map.stores.is_empty());
        heard.or_else(|| self.before.get().cloned()).unwrap_or_default()
    }

    /// Returns the group's voters according to the local replica, falling back to the cluster map.
    async fn voters(&self, group: GroupId, map: &pb::ClusterMapReply) -> Vec<StoreId> {
        let here = self.handle.status().await.into_iter().find(|status| status.group == group);
        if let Some(status) = here.filter(|status| !status.membership.voters.is_empty()) {
            return status.membership.voters;
        }
        let place = map.groups.iter().find(|place| place.group == u32::from(group.0));
        place.map(|place| place.voters.iter().copied().map(StoreId).collect()).unwrap_or_default()
    }

    /// Returns the members of `stores` whose port is unreachable or whose address is unknown.
    async fn unreachable_stores(&self, stores: &[StoreId], map: &pb::ClusterMapReply) -> Vec<StoreId> {
        let mut probes = self.probes.lock().await;
        let fresh = |probes: &BTreeMap<StoreId, (Instant, bool)>, store: &StoreId| {
            probes.get(store).is_some_and(|(at, _)| at.elapsed() < PROBE_INTERVAL)
        };
        let due = stores.iter().copied().filter(|store| !fresh(&probes, store));
        let tried = futures_util::future::join_all(due.map(|store| async move {
            let address = map.stores.iter().find(|info| info.id == store.0).map(|info| &info.address);
            let Some(address) = address else { return (store, false) };
            (store, is_reachable(address).await)
        }));
        let now = Instant::now();
        // Drop the results of stores that were not probed recently.
        probes.retain(|_, (at, _)| now - *at < SAME_OUTAGE_WINDOW);
        probes.extend(tried.await.into_iter().map(|(store, is_reachable)| (store, (now, is_reachable))));
        stores
            .iter()
            .copied()
            .filter(|store| !probes.get(store).is_some_and(|&(_, is_reachable)| is_reachable))
            .collect()
    }
}

async fn is_reachable(address: &str) -> bool {
    matches!(tokio::time::timeout(PROBE_TIMEOUT, TcpStream::connect(address)).await, Ok(Ok(_)))
}

fn host(map: &pb::ClusterMapReply, store: StoreId) -> String {
    let known = map.stores.iter().find(|info| info.id == store.0).filter(|info| !info.host.is_empty());
    known.map_or_else(|| format!("of store {store}"), |info| info.host.clone())
}
