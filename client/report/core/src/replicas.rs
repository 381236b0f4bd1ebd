//! A group of replicas as `eggsctl shard replicas` prints it.

use eggs_proto::{GroupId, StoreId, pb};
use serde::Serialize;

use crate::view::{View, is_settled, lag, wanted};

#[derive(Debug, Serialize)]
#[non_exhaustive]
pub struct GroupReplicas {
    /// The group's number. The shards are 0 to 255, the coordinator is 256, and the registry is 257.
    pub group: u16,
    pub name: String,
    pub alive: bool,
    pub leader: Option<ReplicaStore>,
    pub term: u64,
    pub applied_index: u64,
    pub log_bytes: u64,
    pub voters: Vec<Replica>,
    pub learners: Vec<Replica>,
    pub wanted: Vec<ReplicaStore>,
    pub preferred: Option<ReplicaStore>,
    /// Whether the group has a leader and exactly the voters that it should have.
    pub settled: bool,
}

#[derive(Debug, Serialize)]
#[non_exhaustive]
pub struct Replica {
    #[serde(flatten)]
    pub store: ReplicaStore,
    /// Number of log entries by which this replica is behind the leader, or null if the leader does not
    /// report it.
    pub lag: Option<u64>,
    pub matched_index: Option<u64>,
    pub snapshot_sent_bytes: u64,
    pub snapshot_total_bytes: u64,
}

#[derive(Debug, Serialize)]
#[non_exhaustive]
pub struct ReplicaStore {
    pub store: String,
    /// The store's host, or null for a store that the registry no longer lists.
    pub host: Option<String>,
    pub address: Option<String>,
    pub alive: bool,
}

impl GroupReplicas {
    pub fn of(view: &View<'_>, place: &pb::GroupPlace) -> GroupReplicas {
        let group = GroupId(u16::try_from(place.group).unwrap_or(u16::MAX));
        let named = |store: u64| ReplicaStore {
            store: StoreId(store).to_string(),
            host: view.store(store).map(|store| store.host.clone()),
            address: view.store(store).map(|store| store.address.clone()),
            alive: view.is_alive(store),
        };
        let replica = |&store: &u64| {
            let progress = place.progress.iter().find(|progress| progress.store == store);
            let own = (store == place.leader).then_some(place.applied_index);
            Replica {
                store: named(store),
                lag: own.map(|_| 0).or(progress.map(|progress| lag(place, progress))),
                matched_index: own.or(progress.map(|progress| progress.matched_index)),
                snapshot_sent_bytes: progress.map_or(0, |progress| progress.snapshot_sent),
                snapshot_total_bytes: progress.map_or(0, |progress| progress.snapshot_total),
            }
        };
        let known = |store: u64| (store != 0).then(|| named(store));
        GroupReplicas {
            group: group.0,
            name: group.to_string(),
            alive: place.alive,
            leader: known(place.leader).filter(|_| place.alive),
            term: place.term,
            applied_index: place.applied_index,
            log_bytes: place.log_bytes,
            voters: place.voters.iter().map(replica).collect(),
            learners: place.learners.iter().map(replica).collect(),
            wanted: wanted(place).iter().map(|&store| named(store)).collect(),
            preferred: known(place.preferred),
            settled: is_settled(place),
        }
    }
}
