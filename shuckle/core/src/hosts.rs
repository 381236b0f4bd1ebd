//! Summarizes the stores of each host.

use std::collections::{BTreeMap, BTreeSet};

use eggs_proto::limits::CLOCK_OFFSET_MAX;
use eggs_proto::text::count;
use eggs_proto::{GroupId, pb};
use pb::StoreKind;

use crate::View;
use crate::schema::{groups_of, kind_of};

/// A machine in the cluster, with totals over its stores.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HostSummary {
    pub name: String,
    /// Whether at least one of the host's stores is alive.
    pub alive: bool,
    pub stores: u32,
    pub stores_alive: u32,
    /// The replicas on all of its stores.
    pub replicas: u32,
    pub leaders: u32,
    pub draining: bool,
    /// Number of groups that still have wanted voters on this host, which a drain must move.
    pub to_move: u32,
    /// Number of groups in `to_move` that no other host can take.
    pub stuck: u32,
    /// The largest clock offset among the host's stores, in nanoseconds.
    pub clock_offset: i64,
}

impl HostSummary {
    /// Describes the progress of the host's drain. Returns `None` if the host is not being drained, or if
    /// nothing is left on it.
    pub fn drain(&self) -> Option<String> {
        let left = self.replicas.max(self.to_move);
        if !self.draining || left == 0 {
            return None;
        }
        let replicas = count(left.into(), "replica", "replicas");
        Some(match self.stuck {
            0 => format!("{replicas} still to move"),
            stuck => format!(
                "{replicas} still to move, {} for another live host that can take them",
                count(stuck.into(), "of them waits", "of them wait")
            ),
        })
    }
}

/// Returns the summaries of all hosts, sorted by name.
pub fn hosts(map: &pb::ClusterMapReply) -> Vec<HostSummary> {
    View::new(map).host_summaries()
}

impl View<'_> {
    pub(crate) fn has_leader(&self, group: GroupId) -> bool {
        self.group(group).is_some_and(|place| place.alive)
    }

    /// Counts the shards with a live leader.
    pub(crate) fn shards_alive(&self) -> usize {
        groups_of(StoreKind::StoreShard).filter(|&shard| self.has_leader(shard)).count()
    }

    pub(crate) fn host_summaries(&self) -> Vec<HostSummary> {
        let mut hosts: BTreeMap<&str, HostSummary> = BTreeMap::new();
        for info in self.map.stores.iter().filter(|info| !self.is_gone(info)) {
            let host = hosts.entry(&info.host).or_default();
            host.name.clone_from(&info.host);
            host.alive |= info.alive;
            host.stores += 1;
            host.stores_alive += u32::from(info.alive);
            host.replicas += info.replicas;
            host.leaders += info.leaders;
            host.draining |= info.draining;
            if info.clock_offset.unsigned_abs() > host.clock_offset.unsigned_abs() {
                host.clock_offset = info.clock_offset;
            }
        }
        for place in &self.map.groups {
            let draining = |id: &&u64| self.store(**id).is_some_and(|info| info.draining);
            for id in place.wanted.iter().filter(draining) {
                let stuck = !self.can_move(place, *id);
                if let Some(host) = self.store(*id).and_then(|info| hosts.get_mut(info.host.as_str())) {
                    host.to_move += 1;
                    host.stuck += u32::from(stuck);
                }
            }
        }
        hosts.into_values().collect()
    }

    /// Returns whether the store is empty and no longer needed, because a newer store on its host replaced
    /// it, or because it was drained and removed.
    pub(crate) fn is_gone(&self, info: &pb::StoreInfo) -> bool {
        let newer = |other: &pb::StoreInfo| {
            other.kind == info.kind && other.host == info.host && other.registered_at > info.registered_at
        };
        !info.alive && info.replicas == 0 && (info.draining || self.map.stores.iter().any(newer))
    }

    /// Whether some other host can take the replica.
    fn can_move(&self, place: &pb::GroupPlace, from: u64) -> bool {
        let kind = u16::try_from(place.group).ok().and_then(|group| kind_of(GroupId(group)));
        let others = place.wanted.iter().filter(|&&id| id != from);
        let taken: BTreeSet<&str> =
            others.filter_map(|id| self.store(*id)).map(|info| info.host.as_str()).collect();
        self.map.stores.iter().any(|info| {
            Some(info.kind()) == kind
                && info.alive
                && !info.draining
                && (info.problem.is_empty() || clock_off(info.clock_offset))
                && info.id != from
                && !taken.contains(info.host.as_str())
        })
    }
}

/// Returns whether a host's clock offset is too large for the host to lead a group.
pub(crate) fn clock_off(offset_ns: i64) -> bool {
    u128::from(offset_ns.unsigned_abs()) > CLOCK_OFFSET_MAX.as_nanos()
}
