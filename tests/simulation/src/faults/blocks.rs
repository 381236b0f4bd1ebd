//! Faults on the disks that store blocks. They never destroy more blocks than each span's erasure code
//! tolerates.

use std::collections::BTreeSet;

use eggs_proto::pb::registry_request::Op;
use eggs_proto::{BlockId, flags, pb};
use rand::RngExt;

use super::Fault;
use crate::kernel::{NodeId, SECOND};
use crate::redundancy::Redundancy;
use crate::world::{Node, World};

impl World {
    pub(crate) fn add_disk(&mut self, host: NodeId) {
        let kernel = &mut self.kernel;
        if let Node::Blocks(host) = &mut self.nodes[host.0] {
            host.add_disk(kernel);
        }
    }

    fn random_disk(&mut self) -> (NodeId, usize) {
        let id = self.random_node(|node| matches!(node, Node::Blocks(_)));
        let Node::Blocks(host) = &self.nodes[id.0] else { return (id, 0) };
        (id, self.kernel.rng.random_range(0..host.disks.len()))
    }

    /// Assigns a host's disks to one of two failure domains, as an operator would, so that spans become
    /// crowded or exposed.
    pub(crate) fn move_to_rack(&mut self) {
        let id = self.random_disk().0;
        let rack = self.kernel.rng.random_range(0..2);
        self.kernel.note(format_args!("move the disks of {id} to rack {rack}"));
        if let Node::Blocks(host) = &mut self.nodes[id.0] {
            host.disks.iter_mut().for_each(|disk| disk.identity.failure_domain = format!("rack{rack}"));
        }
    }

    /// Changes the inputs that determine layouts: the set of drives or the number of tolerated losses.
    pub(super) fn change_drives(&mut self) {
        let disks = self.map().map(|map| map.block_services).unwrap_or_default();
        let staying =
            disks.iter().filter(|disk| flags::writable(disk.flags)).map(|disk| disk.id).collect::<Vec<_>>();
        match self.kernel.rng.random_range(0..10) {
            0..3 if staying.len() > 3 => {
                let block_services = vec![staying[self.kernel.rng.random_range(0..staying.len())]];
                self.operator(Op::SetFlags(pb::SetFlags {
                    block_services,
                    set: flags::DECOMMISSIONED,
                    clear: 0,
                    ..Default::default()
                }));
            }
            0..4 => {
                let (host, _) = self.random_disk();
                self.add_disk(host);
            }
            4 => {
                let losses = [None, Some(1), Some(3)][self.kernel.rng.random_range(0..3)];
                self.operator(Op::SetLosses(pb::SetLosses { losses }));
            }
            _ => self.spoil_disk(),
        }
    }

    pub(super) fn spoil_disk(&mut self) {
        if self.kernel.chance(300) {
            self.move_to_rack();
        }
        let (id, at) = self.random_disk();
        match self.kernel.rng.random_range(0..13) {
            0..2 => {
                if let Node::Blocks(host) = &mut self.nodes[id.0] {
                    host.disks[at].full = true;
                }
                self.kernel.fault_after(SECOND..5 * SECOND, Fault::DiskSpaceFreed(id, at));
            }
            2..6 => {
                self.lose_disk(id, at);
                // Sometimes lose several disks together, as far as the erasure code tolerates.
                while self.kernel.chance(400) {
                    let (id, at) = self.random_disk();
                    self.lose_disk(id, at);
                }
            }
            6..10 => self.flip_bits(id, at),
            kind => {
                let until = self.kernel.now + self.kernel.rng.random_range(SECOND..6 * SECOND);
                let (name, hosts) = match kind {
                    10 => ("busy disks", &mut self.kernel.slow_disks),
                    _ => ("frozen disks", &mut self.paused),
                };
                hosts.insert(id, until);
                self.report.fault(name);
                self.kernel.note(format_args!("{id} has {name}"));
            }
        }
    }

    /// Wipes a disk if the erasure code tolerates the loss, and schedules a replacement.
    fn lose_disk(&mut self, id: NodeId, at: usize) {
        let Some(mut redundancy) = Redundancy::of(self) else { return };
        let Node::Blocks(host) = &mut self.nodes[id.0] else { return };
        let disk = &mut host.disks[at];
        if disk.lost || !redundancy.take_disk(disk.identity.service.0) {
            return;
        }
        self.kernel.note(format_args!("lose disk {} of {id}", disk.identity.service));
        self.report.disks_lost += 1;
        disk.lost = true;
        disk.segments.wipe();
        host.folders.borrow_mut().lose(disk.identity.service);
        self.kernel.fault_after(SECOND..6 * SECOND, Fault::NewDisk(id));
    }

    /// Flips bits in some blocks of a disk, in no more blocks than the erasure code tolerates.
    fn flip_bits(&mut self, id: NodeId, at: usize) {
        let Some(mut redundancy) = Redundancy::of(self) else { return };
        let Node::Blocks(host) = &mut self.nodes[id.0] else { return };
        let disk = &mut host.disks[at];
        let service = disk.identity.service.0;
        let needed: BTreeSet<BlockId> = redundancy.blocks_on(service).collect();
        for block in disk.segments.blocks().collect::<Vec<_>>() {
            // Some blocks that no span needs are corrupted too.
            if self.kernel.rng.random_range(0..2) == 0
                && (!needed.contains(&block) || redundancy.take_block(service, block))
            {
                self.kernel.note(format_args!("rot {block} on disk {}", disk.identity.service));
                disk.segments.rot(block, &mut self.kernel.rng);
                disk.damaged.insert(block);
                self.report.bits_flipped += 1;
            }
        }
    }
}
