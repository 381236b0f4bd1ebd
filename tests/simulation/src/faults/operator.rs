//! Operator actions during a run: changing the members and leaders of groups, draining hosts, and upgrading
//! stores.

use bytes::Bytes;
use eggs_consensus_core::GroupId;
use eggs_proto::pb::registry_request::Op;
use eggs_proto::{Time, pb};
use rand::RngExt;
use rand::seq::IndexedRandom;

use super::Fault;
use crate::kernel::{Envelope, MILLISECOND, NodeId, Rpc, SECOND, wall};
use crate::nodes::{encode, request_header};
use crate::release::Release;
use crate::world::{Node, World, with_store};

impl World {
    /// Sends a request to the registry, as an operator would with `eggsctl`. Does not wait for the reply.
    pub(crate) fn operator(&mut self, op: Op) {
        let Some((registry, _)) = self.leading(GroupId::SHUCKLE) else { return };
        self.kernel.note(format_args!("asked for {op:?}"));
        let header = request_header(&self.cluster, wall(self.kernel.now, 0).max(Time(1)), true);
        let request = pb::RegistryRequest { header: Some(header), op: Some(op) };
        let parts: Vec<Bytes> = vec![encode(&request)];
        let from = NodeId(self.nodes.len() - 1);
        let tag = self.kernel.tag();
        self.kernel.send(Envelope { from, to: registry, tag, rpc: Rpc::Registry, reply: false, parts });
    }

    /// Changes a group's members or leader, sometimes together with a partition or a snapshot.
    pub(super) fn change_members(&mut self) {
        let Some(map) = self.map() else { return };
        if self.kernel.chance(100) {
            let machine = self.random_machine();
            self.drained.insert(machine);
            self.report.fault("drain");
            self.operator(Op::DrainHost(pb::DrainHost { host: format!("host{machine}"), undo: false }));
            if self.kernel.chance(900) {
                self.kernel.fault_after(2 * SECOND..20 * SECOND, Fault::Undrain(machine));
            }
        } else if let Some(set) = self.random_members(&map) {
            self.report.fault(if set.wanted.is_empty() {
                "transfer of leadership"
            } else {
                "change of members"
            });
            let group = GroupId(set.group as u16);
            self.operator(Op::SetReplicas(set));
            if self.kernel.chance(400) {
                self.report.fault("snapshot in a change of members");
                for node in &mut self.nodes {
                    with_store!(node, |host| host.store.snapshot_group(group, &mut self.kernel, &host.me));
                }
            }
        }
        if self.kernel.chance(400) {
            self.report.fault("partition in a change of members");
            self.partition();
        }
    }

    fn random_members(&mut self, map: &pb::ClusterMapReply) -> Option<pb::SetReplicas> {
        let place = map.groups.choose(&mut self.kernel.rng)?.clone();
        let group = GroupId(u16::try_from(place.group).ok()?);
        let kind = eggs_shuckle_core::kind_of(group)?;
        let of_kind = map.stores.iter().filter(|store| store.kind == i32::from(kind) && store.alive);
        let stores: Vec<u64> = of_kind.map(|store| store.id).collect();
        let spare: Vec<u64> = stores.iter().copied().filter(|store| !place.wanted.contains(store)).collect();
        let mut set = pb::SetReplicas { group: place.group, ..pb::SetReplicas::default() };
        // Never force a group below three members while the simulation knows that a store is damaged.
        let whole = !self.nodes.iter().any(Node::is_spoiled);
        let rng = &mut self.kernel.rng;
        match (rng.random_range(0..4), spare.choose(rng)) {
            // Move a replica to another store.
            (0 | 1, Some(&new)) => {
                set.wanted = place.wanted.clone();
                let at = rng.random_range(0..set.wanted.len().max(1));
                *set.wanted.get_mut(at)? = new;
            }
            // Add a replica.
            (2, Some(&new)) => {
                set.wanted = place.wanted.clone();
                set.wanted.push(new);
            }
            // Remove a store. The registry accepts fewer than its target only by force.
            (2, None) if place.wanted.len() > 1 => {
                set.wanted = place.wanted.clone();
                set.wanted.remove(rng.random_range(0..place.wanted.len()));
                set.force = rng.random_range(0..4) == 0 && whole;
                if set.force {
                    self.forced_at = self.kernel.now;
                }
            }
            _ => set.preferred = *place.wanted.choose(rng)?,
        }
        Some(set)
    }

    /// Upgrades the stores one at a time, and occasionally rolls one back while that is still possible. A
    /// store that joins with the old release after the others have closed their directories to that release
    /// is refused until it is upgraded.
    pub(super) fn upgrade(&mut self) {
        if !self.chaos {
            return;
        }
        self.kernel.fault_after(500 * MILLISECOND..5 * SECOND, Fault::Upgrade);
        let goes_back = self.kernel.chance(250);
        let is_one = |node: &Node| matches!(node, Node::Shards(host) if host.is_old() != goes_back);
        let mut here = self.select(is_one);
        here.retain(|id| !self.late.contains(id));
        let Some(&id) = here.choose(&mut self.kernel.rng) else { return };
        let Node::Shards(host) = &mut self.nodes[id.0] else { return };
        if !goes_back {
            host.upgrade();
        } else if !host.go_back() {
            return;
        }
        let [upgrade, back] = match self.cluster.founder {
            Release::V0_1 => ["upgrade from 0.1.0", "return to 0.1.0"],
            Release::V0_2 => ["upgrade from 0.2.0", "return to 0.2.0"],
            Release::V0_3 => ["upgrade from 0.3.0", "return to 0.3.0"],
            Release::V0_4 => ["upgrade from 0.4.0", "return to 0.4.0"],
            Release::V0_5 => ["upgrade from 0.5.0", "return to 0.5.0"],
            Release::Today => ["reinstallation"; 2],
        };
        self.report.fault(if goes_back { back } else { upgrade });
        self.kernel.note(format_args!("{id} gets another version; back: {goes_back}"));
        if self.up[id.0] {
            self.crash_for(id);
        }
    }
}
