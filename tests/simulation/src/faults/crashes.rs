//! Crashes and stalls of processes and machines.

use rand::RngExt;
use rand::seq::IndexedRandom;

use super::Fault;
use crate::kernel::{MILLISECOND, NodeId, SECOND};
use crate::world::{Node, World, with_store};

impl World {
    pub(super) fn crash_one(&mut self, kind: &'static str, is: impl Fn(&Node) -> bool) {
        let id = self.random_node(is);
        if self.late.contains(&id) {
            return;
        }
        self.report.fault(kind);
        self.crash_soon(id);
    }

    /// Crashes all stores on one machine at the same time.
    pub(super) fn crash_machine(&mut self) {
        let machine = self.random_machine();
        self.report.fault("crash of a machine");
        for id in self.on_machine(machine) {
            self.crash_store(id);
        }
    }

    /// Crashes all machines at the same time.
    pub(super) fn power_cut(&mut self) {
        self.report.fault("power cut");
        for id in self.select(Node::is_store) {
            self.crash_store(id);
        }
    }

    fn crash_store(&mut self, id: NodeId) {
        if !self.late.contains(&id) {
            self.crash_for(id);
        }
    }

    /// Sets up an ambush: the next elected leader is isolated immediately, and the nodes that elected it
    /// crash.
    pub(super) fn arm_ambush(&mut self) {
        self.report.fault("ambush");
        self.ambush = true;
        // Force an election.
        if let Some(leader) = self.random_leader(|_| true) {
            let until = self.kernel.now + self.kernel.rng.random_range(SECOND..3 * SECOND);
            if self.kernel.chance(500) {
                self.paused.insert(leader, until);
            } else {
                self.isolate(leader, until, true);
            }
        }
    }

    pub(crate) fn spring_ambush(&mut self) {
        let Some(store) = self.kernel.oracle.newest_leader() else { return };
        let Some(leader) = self.node_of(store) else {
            return;
        };
        let kind = self.nodes[leader.0].kind();
        self.ambush = false;
        self.kernel.note(format_args!("ambush of {leader}"));
        // Heal all existing partitions, then isolate the new leader.
        self.kernel.cut.clear();
        self.kernel.peers_cut.clear();
        let until = self.kernel.now + self.kernel.rng.random_range(SECOND..4 * SECOND);
        self.isolate(leader, until, true);
        for id in self.select(|node| node.kind() == kind) {
            if id != leader && self.up[id.0] && !self.paused.contains_key(&id) {
                self.crash(id);
                self.kernel.fault_after(MILLISECOND..30 * MILLISECOND, Fault::Restart(id));
            }
        }
        for wakes in self.paused.values_mut() {
            *wakes = self.kernel.now + self.kernel.rng.random_range(MILLISECOND..100 * MILLISECOND);
        }
    }

    /// Stalls a process for a while, as if it had been paged out or its virtual machine migrated.
    pub(super) fn pause(&mut self) {
        self.report.fault("pause");
        let id = self.random_node(Node::is_store);
        let until = self.kernel.now + self.kernel.rng.random_range(100 * MILLISECOND..4 * SECOND);
        self.kernel.note(format_args!("{id} stands still"));
        self.paused.insert(id, until);
    }

    /// Stalls a leader and keeps it cut off from its peers for a while afterwards, so that it resumes
    /// believing that it still leads.
    pub(super) fn deafen_leader(&mut self) {
        let shards = self.kernel.chance(800);
        let Some(leader) = self.random_leader(|node| !shards || matches!(node, Node::Shards(_))) else {
            return;
        };
        self.report.fault("deaf leader");
        self.kernel.note(format_args!("{leader} stands still and is deaf"));
        let resumes = self.kernel.now + self.kernel.rng.random_range(SECOND..3 * SECOND);
        let hears = resumes + self.kernel.rng.random_range(200 * MILLISECOND..2 * SECOND);
        self.isolate(leader, hears, true);
        self.paused.insert(leader, resumes);
    }

    /// Suppresses a leader's ticks and cuts it off from the other stores. It keeps serving clients long after
    /// it has been replaced.
    pub(super) fn starve_leader(&mut self) {
        let Some(leader) = self.random_leader(|node| matches!(node, Node::Shards(_))) else { return };
        self.report.fault("starved leader");
        self.kernel.note(format_args!("{leader} holds its ticks and is deaf"));
        let until = self.kernel.now + self.kernel.rng.random_range(3 * SECOND..8 * SECOND);
        self.isolate(leader, until, true);
        with_store!(&mut self.nodes[leader.0], |host| host.store.starved_until = until);
    }

    fn random_leader(&mut self, is: impl Fn(&Node) -> bool) -> Option<NodeId> {
        let leads = |node: &Node| with_store!(node, |host| !host.store.led().is_empty()) == Some(true);
        self.select(|node| is(node) && leads(node)).choose(&mut self.kernel.rng).copied()
    }
}
