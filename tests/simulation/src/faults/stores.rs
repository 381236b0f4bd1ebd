//! Faults on the disks of stores: full, slow, damaged or replaced disks. Also triggers snapshots.

use eggs_consensus_core::GroupId;
use eggs_proto::StoreId;
use rand::RngExt;
use rand::seq::IndexedRandom;

use super::Fault;
use crate::kernel::{Event, MILLISECOND, NodeId, SECOND};
use crate::world::{Node, World, with_store};

impl World {
    pub(super) fn snapshot(&mut self) {
        let id = self.random_node(Node::is_store);
        let kernel = &mut self.kernel;
        with_store!(&mut self.nodes[id.0], |host| host.store.request_snapshot(kernel, &host.me));
    }

    pub(super) fn remember_state(&mut self) {
        for node in &mut self.nodes {
            with_store!(node, |host| host.store.remember_state());
        }
    }

    pub(super) fn failing_write(&mut self) {
        self.report.fault("failing write");
        let id = self.random_node(Node::is_store);
        let kernel = &mut self.kernel;
        with_store!(&mut self.nodes[id.0], |host| host.store.fail_next_write(kernel));
    }

    pub(crate) fn set_full(&mut self, id: NodeId, full: bool) {
        if let Node::Shards(host) = &mut self.nodes[id.0] {
            host.full = full;
        }
        with_store!(&mut self.nodes[id.0], |host| host.store.set_full(full));
    }

    pub(super) fn full_log(&mut self) {
        self.report.fault("full disk");
        let id = self.random_node(Node::is_store);
        self.kernel.note(format_args!("{id} has no room"));
        self.set_full(id, true);
        self.kernel.fault_after(200 * MILLISECOND..4 * SECOND, Fault::LogSpaceFreed(id));
    }

    pub(crate) fn set_almost_full(&mut self, id: NodeId, is_almost_full: bool) {
        let kernel = &mut self.kernel;
        with_store!(&mut self.nodes[id.0], |host| host.store.take_disk(is_almost_full, kernel, &host.me));
    }

    pub(super) fn almost_full_disk(&mut self) {
        self.report.fault("almost full disk");
        let id = self.random_node(Node::is_store);
        self.kernel.note(format_args!("another program takes the rest of the disk of {id}"));
        self.set_almost_full(id, true);
        self.kernel.fault_after(200 * MILLISECOND..3 * SECOND, Fault::StoreSpaceFreed(id));
    }

    pub(super) fn slow_disk(&mut self) {
        self.report.fault("slow disk");
        let id = self.random_node(Node::is_store);
        let until = self.kernel.now + self.kernel.rng.random_range(SECOND..6 * SECOND);
        self.kernel.slow_disks.insert(id, until);
    }

    /// Flips a bit in a log, or restarts a store with an empty disk, provided that the other replicas
    /// tolerate the loss.
    pub(super) fn spoil_log(&mut self) {
        let id = self.random_node(Node::is_store);
        if !self.tolerates_loss_of(id) {
            return;
        }
        let kernel = &mut self.kernel;
        if kernel.chance(700) {
            let flipped =
                with_store!(&mut self.nodes[id.0], |host| host.store.flip_log(kernel, &host.me, None));
            if flipped == Some(true) {
                self.report.fault("bit of a log");
                // The damage is only detected when the log is read, so sometimes force a restart.
                if self.kernel.chance(600) {
                    self.crash_for(id);
                }
            }
            return;
        }
        self.report.fault("empty disk");
        self.crash(id);
        self.kernel.note(format_args!("{id} comes back with an empty disk"));
        let kernel = &mut self.kernel;
        with_store!(&mut self.nodes[id.0], |host| host.store.replace_disk(kernel));
        self.kernel.fault_after(MILLISECOND..4 * SECOND, Fault::Restart(id));
    }

    /// Restarts a store without one of its log files, provided that the other replicas tolerate the loss.
    pub(super) fn lose_log_file(&mut self) {
        let id = self.random_node(Node::is_store);
        if !self.tolerates_loss_of(id) {
            return;
        }
        self.crash_for(id);
        let kernel = &mut self.kernel;
        let lost = with_store!(&mut self.nodes[id.0], |host| host.store.lose_log_file(kernel, &host.me));
        if lost == Some(true) {
            self.report.fault("lost log file");
        }
    }

    /// Arranges for entries to exist on only two of three replicas, and for one of the two to lose them while
    /// the other is unresponsive.
    pub(super) fn bad_luck(&mut self) {
        let Some(map) = self.map() else { return };
        let Some(place) = map.groups.choose(&mut self.kernel.rng) else { return };
        let Ok(group) = u16::try_from(place.group).map(GroupId) else { return };
        let Some((leader, status)) = self.leading(group) else { return };
        let mut others = self.voters(&status);
        others.retain(|&id| id != leader);
        let &[damaged, behind] = &others[..] else { return };
        if !self.tolerates_loss_of(damaged) {
            return;
        }
        let strikes = self.kernel.now + self.kernel.rng.random_range(300 * MILLISECOND..3 * SECOND);
        self.isolate(behind, strikes, true);
        self.kernel.at(strikes, Event::Fault(Fault::BadLuck(group, [leader, damaged, behind])));
    }

    pub(super) fn bad_luck_strikes(&mut self, group: GroupId, [leader, damaged, behind]: [NodeId; 3]) {
        let leads = self.leading(group).is_some_and(|(id, _)| id == leader);
        if !self.chaos || !leads || !self.tolerates_loss_of(damaged) || !self.up[behind.0] {
            return;
        }
        let node = &mut self.nodes[damaged.0];
        let kernel = &mut self.kernel;
        let flipped = with_store!(node, |host| host.store.flip_log(kernel, &host.me, Some(group)));
        if flipped == Some(true) {
            self.report.fault("bad luck");
            self.crash(damaged);
            self.kernel.fault_after(MILLISECOND..50 * MILLISECOND, Fault::Restart(damaged));
            let wakes = self.kernel.now + self.kernel.rng.random_range(SECOND..4 * SECOND);
            self.paused.insert(leader, wakes);
        }
    }

    /// Returns whether every group of this node's kind has at least three healthy voters and has fully
    /// recovered from any earlier loss.
    fn tolerates_loss_of(&mut self, id: NodeId) -> bool {
        let Some(kind) = self.nodes[id.0].kind() else { return false };
        let Some(map) = self.map() else { return false };
        let shrinks = map.groups.iter().any(|place| place.wanted.len() < 3);
        if shrinks || self.kernel.now < self.forced_at + 3 * SECOND {
            return false;
        }
        let same = self.select(|node| node.kind() == Some(kind));
        let spoiled = same.iter().any(|id| self.nodes[id.0].is_spoiled());
        let stores: Vec<StoreId> = same.iter().filter_map(|&id| self.store_of(id)).collect();
        let groups = map.groups.iter().filter_map(|place| {
            let group = GroupId(u16::try_from(place.group).ok()?);
            (eggs_shuckle_core::kind_of(group) == Some(kind)).then_some(group)
        });
        let mut some = false;
        for group in groups {
            some = true;
            let Some((_, status)) = self.leading(group) else { return false };
            let members = &status.membership;
            let good = members.members().all(|store| stores.contains(&store));
            // Every voter must be running and agree on the membership, so that entries which some replicas
            // lack are not lost either.
            let has_all = |&store: &StoreId| {
                let there = self.node_of(store).and_then(|id| self.status(id, group));
                // Compare the whole membership: the founding membership has index 0, and so does a replica
                // that is not initialized yet.
                there.is_some_and(|there| there.membership == *members)
            };
            if members.voters.len() < 3 || !good || !members.voters.iter().all(has_all) {
                return false;
            }
        }
        some && !spoiled
    }
}
