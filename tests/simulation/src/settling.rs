//! The end of a run: stops all faults and waits for the cluster to settle, or reports why it does not.

use eggs_consensus_core::GroupId;
use eggs_proto::limits::LEVEL;
use eggs_proto::{ShardId, StoreId, pb};

use crate::kernel::{MILLISECOND, NetworkConditions, NodeId, SECOND};
use crate::violation::{Check, Violation};
use crate::world::{Node, World, with_store};

/// A cluster that has not settled after this long is considered stuck.
const QUIET_MAX: u64 = 900 * SECOND;

impl World {
    /// Stops all faults, starts every daemon, and runs until messages in flight have arrived and every group
    /// is in its target state.
    pub fn quiet(&mut self) -> Result<(), Violation> {
        self.chaos = false;
        self.common.janitor_rests.set(true);
        self.ambush = false;
        self.armed.clear();
        self.paused.clear();
        self.kernel.weather = NetworkConditions::default();
        self.kernel.cut.clear();
        self.kernel.peers_cut.clear();
        self.kernel.slow_disks.clear();
        self.kernel.note(format_args!("quiet"));
        self.common.bucket.iter().for_each(|bucket| bucket.borrow_mut().is_away = false);
        // Undo clock jumps. Clocks with a permanent skew keep it.
        for machine in 0..self.clocks.len() {
            self.set_skew(machine, self.skews[machine]);
        }
        for at in 0..self.nodes.len() {
            let id = NodeId(at);
            self.set_almost_full(id, false);
            self.set_full(id, false);
            // Restart damaged stores, so that any undetected damage is found now.
            if self.nodes[at].is_spoiled() {
                self.crash(id);
            }
            // Upgrade the stores that still run an old release.
            let is_old = matches!(&self.nodes[at], Node::Shards(host) if host.is_old());
            if is_old {
                self.crash(id);
            }
            match &mut self.nodes[at] {
                Node::Blocks(host) => host.disks.iter_mut().for_each(|disk| disk.full = false),
                Node::Shards(host) => host.upgrade(),
                _ => {}
            }
            if !matches!(self.nodes[at], Node::Client(_)) {
                self.start(id)?;
            }
        }
        // Undrain machines until enough remain for all replicas.
        while self.clocks.len() - self.drained.len() < self.cluster.replicas as usize {
            self.drained.pop_first();
        }
        // Wait longer than any message can be delayed or any cluster map is trusted.
        let earliest = self.kernel.now + if self.faults { 8 * SECOND } else { SECOND };
        let latest = self.kernel.now + QUIET_MAX;
        let mut look_at = earliest;
        loop {
            if self.kernel.now >= look_at {
                look_at = self.kernel.now + 200 * MILLISECOND;
                self.resend_drain_requests();
                let Some(why) = self.unsettled().or_else(|| self.long_logs()) else { return Ok(()) };
                if self.kernel.now > latest {
                    for store in self.map().map(|map| map.stores).unwrap_or_default() {
                        let age = store.last_seen;
                        self.kernel.note(format_args!(
                            "store {:#x} of kind {} at {} {}: alive {} draining {} offset {} seen {age} {}",
                            store.id,
                            store.kind,
                            store.host,
                            store.address,
                            store.alive,
                            store.draining,
                            store.clock_offset,
                            store.problem
                        ));
                    }
                    self.note_groups();
                    return Err(Check::Progress.violated(format!("the cluster does not come to rest: {why}")));
                }
            }
            if !self.turn()? {
                return Err(Check::Progress.violated("nothing happens any more"));
            }
        }
    }

    /// Reports replicas whose logs are longer than necessary. With free space on the disks, logs must
    /// eventually be truncated, even if the disks were full earlier.
    fn long_logs(&mut self) -> Option<String> {
        let kernel = &mut self.kernel;
        let long = self.nodes.iter_mut().zip(&self.up).filter(|(_, up)| **up).map(|(node, _)| {
            with_store!(node, |host| host.store.shorten_logs(kernel, &host.me)).unwrap_or_default()
        });
        let long: u64 = long.sum();
        (long > 0).then(|| format!("{long} replicas have longer logs than they need"))
    }

    /// Writes the status of every replica of every group to the trace, for debugging.
    fn note_groups(&mut self) {
        let Some(map) = self.map() else { return };
        for group in map.groups.iter().filter_map(|place| u16::try_from(place.group).ok()).map(GroupId) {
            for id in (0..self.nodes.len()).map(NodeId) {
                let Some(status) = self.status(id, group) else { continue };
                let store = self.store_of(id);
                self.kernel.note(format_args!(
                    "{group} on {id} {store:?}: leader {} of {:?}, term {}, applied {} of {}, {:?}",
                    status.leader,
                    status.leader_store,
                    status.term,
                    status.applied_index,
                    status.committed_index,
                    status.membership
                ));
            }
        }
    }

    /// Resends drain and undrain requests that were lost.
    fn resend_drain_requests(&mut self) {
        let Some(map) = self.map() else { return };
        for machine in 0..self.clocks.len() {
            let host = format!("host{machine}");
            let drained = self.drained.contains(&machine);
            if map.stores.iter().any(|store| store.host == host && store.draining != drained) {
                self.operator(pb::registry_request::Op::DrainHost(pb::DrainHost { host, undo: !drained }));
            }
        }
    }

    /// Returns why the cluster has not settled yet, or `None` if it has.
    fn unsettled(&self) -> Option<String> {
        let Some(coordinator) = self.coordinator() else { return Some("no coordinator leads".to_owned()) };
        if !coordinator.is_idle() {
            let list = coordinator.driver.as_ref().map(|driver| driver.list(5));
            return Some(format!("transactions: {list:?}"));
        }
        let Some(map) = self.map() else { return Some("no registry leads".to_owned()) };
        for id in self.nodes.iter().enumerate().filter(|(at, _)| self.up[*at]).map(|(at, _)| NodeId(at)) {
            let store = self.store_of(id);
            if let Some(store) = store
                && !map.stores.iter().any(|info| info.id == store.0)
            {
                return Some(format!("{id} is not registered as {store}"));
            }
        }
        let founded = map.groups.iter().filter(|place| !place.wanted.is_empty()).count();
        if founded < self.common.shards + 2 {
            return Some(format!("{founded} groups are founded"));
        }
        let is_raised =
            |shard: &ShardId| self.shard_host(*shard).is_some_and(|host| host.level(*shard) == LEVEL);
        if let Some(shard) = self.cluster.shards().find(|shard| !is_raised(shard)) {
            return Some(format!("shard {shard} does not have the new level"));
        }
        let has_leases =
            |shard: &ShardId| self.shard_host(*shard).is_some_and(|host| host.has_leases(*shard));
        if let Some(shard) = self.cluster.shards().find(has_leases) {
            return Some(format!("shard {shard} has leases that do not expire"));
        }
        map.groups.iter().find_map(|place| self.unsettled_group(&map, place))
    }

    fn unsettled_group(&self, map: &pb::ClusterMapReply, place: &pb::GroupPlace) -> Option<String> {
        let group = GroupId(u16::try_from(place.group).ok()?);
        let Some((_, status)) = self.leading(group) else { return Some(format!("nobody leads {group}")) };
        let mut wanted: Vec<StoreId> = place.wanted.iter().copied().map(StoreId).collect();
        wanted.sort_unstable();
        let now = &status.membership;
        let strays = (0..self.nodes.len()).map(NodeId).filter(|&id| {
            self.status(id, group).is_some() && self.store_of(id).is_some_and(|store| !now.contains(store))
        });
        let strays: Vec<NodeId> = strays.collect();
        if !strays.is_empty() {
            return Some(format!("{group} is also on {strays:?}, which are no members: {now:?}"));
        }
        if now.voters != wanted || !now.learners.is_empty() {
            return Some(format!("{group} has {now:?}, wanted are {wanted:?}"));
        }
        for store in wanted {
            let gone = !map.stores.iter().any(|info| info.id == store.0);
            match self.node_of(store).and_then(|id| self.status(id, group)) {
                Some(there) if there.applied_index == status.applied_index => {}
                other => {
                    return Some(format!("{store} (gone: {gone}) of {group} is {other:?}, not {status:?}"));
                }
            }
        }
        None
    }
}
