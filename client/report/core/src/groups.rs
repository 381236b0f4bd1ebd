//! Replica groups as the HTTP API reports them: the shards, the coordinator and the registry.

use eggs_proto::{GroupId, StoreId, pb};
use eggs_shuckle_core::groups_of;
use pb::StoreKind;
use serde::Serialize;

use crate::age;
use crate::view::View;

#[derive(Debug, Default, Serialize)]
pub struct ShardCounts {
    /// Number of replication groups with a live leader.
    pub alive: usize,
    /// Number of live groups that have fewer live replicas than they should, or whose replicas are moving.
    pub degraded: usize,
    pub stale: usize,
    pub missing: usize,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum GroupState {
    Alive,
    /// The group works, but has fewer live replicas than it should, or its replicas are moving.
    Degraded,
    /// The group has no known leader.
    Stale,
    /// The group has not been created yet.
    #[default]
    Missing,
}

#[derive(Debug, Default, Serialize)]
pub struct Group {
    /// The number of the shard; 256 for the coordinator, 257 for the registry.
    pub shard: u32,
    pub state: GroupState,
    /// The address of the group's leader, or empty if there is none.
    pub address: String,
    pub leader: Option<String>,
    /// The preferred leader: the metadata store that should lead the replication group whenever it can.
    pub preferred: Option<String>,
    pub replicas: Vec<Member>,
    /// Metadata stores that will become voters of the replication group.
    pub coming: Vec<String>,
    pub last_seen_ms_ago: Option<u64>,
    pub term: u64,
    pub applied_index: u64,
    pub log_bytes: u64,
    /// A measure of the shard's size: its number of directories, with every 16 files and links counting as
    /// one more.
    pub weight: u64,
}

/// The role of a metadata store in a replication group.
#[derive(Debug, Serialize)]
pub struct Member {
    pub store: String,
    /// One of "leader", "voter" and "learner".
    pub role: &'static str,
    pub alive: bool,
    /// Whether this replica will be removed.
    #[serde(skip_serializing_if = "is_default")]
    pub leaving: bool,
    /// Number of log entries by which this replica is behind the leader.
    #[serde(skip_serializing_if = "is_default")]
    pub lag: u64,
    /// The progress of a snapshot that is being sent to this replica, in percent.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub snapshot: Option<u64>,
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

impl Group {
    /// Returns the replication groups of all 256 shards, in order.
    pub fn shards(map: &pb::ClusterMapReply) -> Vec<Group> {
        let view = View::new(map);
        groups_of(StoreKind::StoreShard).map(|shard| Group::of(&view, shard)).collect()
    }

    pub fn of(view: &View<'_>, group: GroupId) -> Group {
        let Some(place) = view.group(group) else {
            return Group { shard: group.0.into(), ..Group::default() };
        };
        let replica = |id: u64, learner: bool| {
            let progress = place.progress.iter().find(|progress| progress.store == id);
            // A leader that has had no reply from a replica yet does not know that replica's progress.
            let matched = progress.map(|progress| progress.matched_index).filter(|&matched| matched != 0);
            let snapshot = progress.filter(|progress| progress.snapshot_total > 0);
            Member {
                store: StoreId(id).to_string(),
                role: match (id == place.leader, learner) {
                    (true, _) => "leader",
                    (false, true) => "learner",
                    (false, false) => "voter",
                },
                alive: view.is_alive(id),
                leaving: !place.wanted.is_empty() && !place.wanted.contains(&id),
                lag: matched.map_or(0, |matched| place.applied_index.saturating_sub(matched)),
                snapshot: snapshot.map(|of| of.snapshot_sent.saturating_mul(100) / of.snapshot_total),
            }
        };
        let voters = place.voters.iter().map(|&id| replica(id, false));
        let replicas: Vec<Member> =
            voters.chain(place.learners.iter().map(|&id| replica(id, true))).collect();
        let coming: Vec<String> = place
            .wanted
            .iter()
            .filter(|id| !place.voters.contains(id))
            .map(|&id| StoreId(id).to_string())
            .collect();
        let whole = coming.is_empty()
            && replicas.iter().all(|replica| replica.alive && replica.role != "learner" && !replica.leaving)
            && replicas.len() >= view.map.replicas as usize;
        Group {
            shard: place.group,
            state: match (place.alive, whole) {
                (true, true) => GroupState::Alive,
                (true, false) => GroupState::Degraded,
                (false, _) => GroupState::Stale,
            },
            address: view.store(place.leader).map(|info| info.address.clone()).unwrap_or_default(),
            leader: (place.leader != 0).then(|| StoreId(place.leader).to_string()),
            preferred: (place.preferred != 0).then(|| StoreId(place.preferred).to_string()),
            replicas,
            coming,
            last_seen_ms_ago: age(view.map, place.last_seen),
            term: place.term,
            applied_index: place.applied_index,
            log_bytes: place.log_bytes,
            weight: place.weight,
        }
    }
}

impl ShardCounts {
    pub(crate) fn of(map: &pb::ClusterMapReply) -> ShardCounts {
        let mut counts = ShardCounts::default();
        for shard in Group::shards(map) {
            match shard.state {
                GroupState::Alive => counts.alive += 1,
                GroupState::Degraded => {
                    counts.alive += 1;
                    counts.degraded += 1;
                }
                GroupState::Stale => counts.stale += 1,
                GroupState::Missing => counts.missing += 1,
            }
        }
        counts
    }
}
