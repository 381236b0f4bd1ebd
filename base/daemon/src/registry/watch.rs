//! Watches the cluster map for changes.

use std::sync::Arc;
use std::time::Duration;

use eggs_proto::map_changes;
use eggs_proto::pb;
use eggs_proto::pb::registry_reply::Result as Answer;
use eggs_proto::pb::registry_request::Op;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::Registry;
use super::retry::{EAGER, RETRY, ThrottledFailureLog, eager, jittered};

/// Poll interval for a map that has been unchanged for a long time. A caller that finds the map stale
/// requests a refresh instead of waiting.
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(5);

impl Registry {
    /// Starts watching the cluster map; the watch is empty (default) until the first answer.
    pub fn watch(&self, with_keys: bool, stop: CancellationToken) -> MapWatch {
        let (sender, receiver) = watch::channel(Arc::new(pb::ClusterMapReply::default()));
        let refresh = Arc::new(Notify::new());
        let task = tokio::spawn(watch_map(self.clone(), with_keys, sender, Arc::clone(&refresh), stop));
        MapWatch { receiver, refresh, _task: Arc::new(AbortOnDropHandle::new(task)) }
    }
}

/// A handle to the latest cluster map. Cheap to clone. The background task stops when the last clone is
/// dropped.
#[derive(Debug, Clone)]
pub struct MapWatch {
    receiver: watch::Receiver<Arc<pb::ClusterMapReply>>,
    refresh: Arc<Notify>,
    _task: Arc<AbortOnDropHandle<()>>,
}

impl MapWatch {
    /// Returns the latest map.
    pub fn get(&self) -> Arc<pb::ClusterMapReply> {
        Arc::clone(&self.receiver.borrow())
    }

    /// Requests a new map now, because the current map has turned out to be stale.
    pub fn refresh(&self) {
        self.refresh.notify_one();
    }

    /// Waits for the next map. Returns false if the watch has stopped.
    pub async fn changed(&mut self) -> bool {
        self.receiver.changed().await.is_ok()
    }

    /// Returns the underlying receiver, for callers that need to wait in another way.
    pub fn receiver(&self) -> watch::Receiver<Arc<pb::ClusterMapReply>> {
        self.receiver.clone()
    }
}

async fn watch_map(
    registry: Registry,
    with_keys: bool,
    sender: watch::Sender<Arc<pb::ClusterMapReply>>,
    refresh: Arc<Notify>,
    stop: CancellationToken,
) {
    let mut complaints = ThrottledFailureLog::default();
    let mut heard = false;
    // The map changes quickly while a cluster starts, so poll again soon after a change, and back off while
    // nothing changes.
    let began = Instant::now();
    let mut pause = EAGER;
    loop {
        let known = Arc::clone(&sender.borrow());
        let op = pb::ClusterMap {
            with_keys,
            known_version: known.version,
            takes_changes: true,
            routes_only: false,
        };
        let answer = match registry.round(&Op::Map(op)).await {
            Ok(Answer::Map(changes)) => match map_changes::complete(changes, &known) {
                Some(map) => registry.learned(Answer::Map(map)),
                None => registry.map(with_keys).await,
            },
            other => other.and_then(|answer| registry.learned(answer)),
        };
        match answer {
            Ok(map) if map.unchanged => {
                complaints = ThrottledFailureLog::default();
                pause = (pause * 2).min(IDLE_POLL_INTERVAL);
            }
            Ok(map) => {
                complaints = ThrottledFailureLog::default();
                let same = heard && same_members(&sender.borrow(), &map);
                pause = if same {
                    (pause * 2).min(IDLE_POLL_INTERVAL)
                } else {
                    eager(began.elapsed()) * cluster_size_factor(&map)
                };
                heard = true;
                sender.send_replace(Arc::new(map));
            }
            Err(error) => {
                complaints.log(&error);
                pause = jittered(if heard { EAGER } else { RETRY });
            }
        }
        // Polling must not take all the time of a registry that is short of CPU.
        let rest = registry.rest().min(IDLE_POLL_INTERVAL);
        tokio::select! {
            () = tokio::time::sleep(pause.max(rest)) => {}
            () = async {
                refresh.notified().await;
                // Coalesce refresh requests, because many callers may notice the same stale entry together.
                tokio::time::sleep(RETRY.max(rest)).await;
            } => {}
            () = stop.cancelled() => return,
        }
    }
}

/// Returns the factor by which a large cluster lengthens its poll interval, since all its daemons react to
/// the same changes.
fn cluster_size_factor(map: &pb::ClusterMapReply) -> u32 {
    /// Number of stores in a cluster of three hosts.
    const STORES: usize = 9;
    (map.stores.len() / STORES).clamp(1, 20) as u32
}

/// Returns whether two maps have the same daemons, groups and disks in the same condition, ignoring loads,
/// counters and times.
pub fn same_members(a: &pb::ClusterMapReply, b: &pb::ClusterMapReply) -> bool {
    let disk = |info: &pb::BlockServiceInfo| (info.id, info.flags, info.address.clone());
    same_groups(a, b)
        && a.stores.iter().map(|store| store.alive).eq(b.stores.iter().map(|store| store.alive))
        && a.groups.iter().map(|group| group.alive).eq(b.groups.iter().map(|group| group.alive))
        && a.block_services.iter().map(disk).eq(b.block_services.iter().map(disk))
}

/// Returns whether two maps have the same stores at the same addresses, and the same groups with the same
/// current and wanted members and leaders.
pub fn same_groups(a: &pb::ClusterMapReply, b: &pb::ClusterMapReply) -> bool {
    let store = |a: &pb::StoreInfo, b: &pb::StoreInfo| {
        a.id == b.id
            && a.kind == b.kind
            && a.level == b.level
            && a.host == b.host
            && a.address == b.address
            && a.draining == b.draining
    };
    let group = |a: &pb::GroupPlace, b: &pb::GroupPlace| {
        a.group == b.group
            && a.leader == b.leader
            && a.conf_index == b.conf_index
            && a.preferred == b.preferred
            && a.voters == b.voters
            && a.learners == b.learners
            && a.wanted == b.wanted
            && a.founding == b.founding
    };
    (a.replicas, a.level) == (b.replicas, b.level)
        && a.stores.len() == b.stores.len()
        && a.groups.len() == b.groups.len()
        && a.stores.iter().zip(&b.stores).all(|(a, b)| store(a, b))
        && a.groups.iter().zip(&b.groups).all(|(a, b)| group(a, b))
}
