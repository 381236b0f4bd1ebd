//! Fault injection: crashes of processes, machines and the whole cluster, all kinds of partitions, an
//! unreliable network, slow and full disks, failed writes, bit flips, clock jumps and stalled processes. Also
//! covers concurrent operator actions: changing members, draining hosts and adding machines.

mod blocks;
mod crashes;
pub(crate) mod disaster;
mod network;
mod operator;
mod readers;
mod stores;
mod tiers;

use eggs_consensus_core::GroupId;
use eggs_proto::pb;
use eggs_proto::pb::registry_request::Op;
pub(crate) use network::Partition;
use rand::RngExt;
use rand::seq::IndexedRandom;

use crate::WorkloadKind;
use crate::kernel::{MILLISECOND, NetworkConditions, NodeId, SECOND};
use crate::violation::Violation;
use crate::world::{FAIR, Node, World, with_store};

#[derive(Debug, Clone)]
pub(crate) enum Fault {
    /// Injects a random fault and schedules the next one.
    Next,
    Restart(NodeId),
    /// Heals the partition.
    Heal(Partition),
    /// Toggles the partition. The number counts the remaining toggles.
    Flap(Partition, u32),
    DiskSpaceFreed(NodeId, usize),
    /// Adds an empty disk to replace a lost one.
    NewDisk(NodeId),
    LogSpaceFreed(NodeId),
    /// Another program frees the space that it used on a store's disk.
    StoreSpaceFreed(NodeId),
    /// Restores a machine's clock to its previous skew.
    ClockBack(usize, i64),
    /// The spare machine comes up.
    Join,
    /// Upgrades one more shard store to the new release, or rolls one back.
    Upgrade,
    /// A combined fault on a group's three voters: the first (the leader) stalls, the second has its log
    /// damaged, and the third, which is behind, comes back.
    BadLuck(GroupId, [NodeId; 3]),
    /// Stops draining a host.
    Undrain(usize),
    Calm,
    /// Injects the next fault specific to runs with a bucket.
    Tiers,
    /// Injects the next fault for a client with read delegations.
    Readers,
}

impl World {
    pub(crate) fn fault(&mut self, fault: Fault) -> Result<(), Violation> {
        match fault {
            Fault::Next | Fault::Flap(..) | Fault::ClockBack(..) if !self.chaos => {}
            Fault::Next => {
                self.inject_random_fault();
                self.kernel.fault_after(20 * MILLISECOND..900 * MILLISECOND * self.calm(), Fault::Next);
            }
            Fault::Restart(id) => self.start(id)?,
            Fault::Heal(partition) => self.heal(&partition),
            Fault::Flap(partition, left) => {
                if left % 2 == 1 {
                    self.cut(&partition);
                } else {
                    self.heal(&partition);
                }
                if left > 0 {
                    self.kernel
                        .fault_after(40 * MILLISECOND..900 * MILLISECOND, Fault::Flap(partition, left - 1));
                }
            }
            Fault::DiskSpaceFreed(host, disk) => {
                if let Node::Blocks(host) = &mut self.nodes[host.0] {
                    host.disks[disk].full = false;
                }
            }
            // Postpone the new disk, because the old cluster is allowed to modify a disk that it formatted
            // itself.
            Fault::NewDisk(_) if self.disasters.do_old_hosts_run => {
                self.kernel.fault_after(SECOND..2 * SECOND, fault);
            }
            Fault::NewDisk(host) => self.add_disk(host),
            Fault::LogSpaceFreed(id) => {
                self.set_full(id, false);
                let kernel = &mut self.kernel;
                with_store!(&mut self.nodes[id.0], |host| host.store.has_room(kernel, &host.me));
            }
            Fault::StoreSpaceFreed(id) => self.set_almost_full(id, false),
            Fault::ClockBack(machine, skew) => self.set_skew(machine, skew),
            Fault::Join => {
                for id in std::mem::take(&mut self.late) {
                    self.report.fault("joined");
                    self.start(id)?;
                }
            }
            Fault::Upgrade => self.upgrade(),
            Fault::BadLuck(group, nodes) => self.bad_luck_strikes(group, nodes),
            Fault::Undrain(machine) => {
                self.drained.remove(&machine);
                self.operator(Op::DrainHost(pb::DrainHost { host: format!("host{machine}"), undo: true }));
            }
            Fault::Tiers => self.spoil_tiers(),
            Fault::Readers => self.disturb_reader(),
            Fault::Calm => self.kernel.weather = FAIR,
        }
        Ok(())
    }

    /// Returns the factor by which faults are rarer than usual. A backup needs a leader in every group at the
    /// same time, and a read delegation needs a stable leader, so most runs of those workloads get fewer
    /// faults.
    fn calm(&self) -> u64 {
        const CALM: [u64; 5] = [4, 4, 2, 4, 1];
        let needs_calm =
            self.cluster.workload.has_backups() || self.cluster.workload == WorkloadKind::Readers;
        if needs_calm { CALM[(self.seed / 4 % 5) as usize] } else { 1 }
    }

    fn random_node(&mut self, is: impl Fn(&Node) -> bool) -> NodeId {
        self.select(is).choose(&mut self.kernel.rng).copied().unwrap_or(NodeId(0))
    }

    /// Returns the number of machines that run stores.
    fn machines(&self) -> usize {
        self.clocks.len()
    }

    fn random_machine(&mut self) -> usize {
        let machines = self.machines();
        self.kernel.rng.random_range(0..machines)
    }

    /// Returns the stores on a machine.
    pub(crate) fn on_machine(&self, machine: usize) -> Vec<NodeId> {
        self.select(|node| with_store!(node, |host| host.me.machine) == Some(machine))
    }

    fn inject_random_fault(&mut self) {
        if self.cluster.workload == crate::WorkloadKind::Drives && self.kernel.chance(400) {
            return self.change_drives();
        }
        if self.cluster.workload.seeks_stale_leaders(self.seed) && self.kernel.chance(300) {
            return self.starve_leader();
        }
        match self.kernel.rng.random_range(0..1000) {
            0..130 => self.crash_one("crash", |node| matches!(node, Node::Shards(_))),
            130..200 => self.crash_one("crash", |node| matches!(node, Node::Coordinator(_))),
            200..230 => self.crash_one("crash", |node| matches!(node, Node::Registry(_))),
            230..270 => self.crash_one("crash of disks", |node| matches!(node, Node::Blocks(_))),
            270..290 => self.deafen_leader(),
            290..320 => self.crash_one("crash of a client", |node| matches!(node, Node::Client(_))),
            320..360 => self.crash_machine(),
            360..375 => self.power_cut(),
            375..410 => self.arm_ambush(),
            410..455 => self.snapshot(),
            455..470 => self.almost_full_disk(),
            470..500 => self.remember_state(),
            500..520 => self.bad_luck(),
            520..550 => self.failing_write(),
            550..570 => self.full_log(),
            570..600 => self.slow_disk(),
            600..660 => self.partition(),
            660..690 => self.flap(),
            690..705 => self.pause(),
            705..730 => self.deafen_leader(),
            730..740 => self.jump_clock(),
            740..770 => self.spoil_log(),
            770..780 => self.bad_luck(),
            780..860 => self.spoil_disk(),
            860..940 => self.change_members(),
            940..960 => self.lose_log_file(),
            _ => {
                self.report.fault("bad weather");
                self.kernel.weather = NetworkConditions { lost: 100, duplicated: 100, slow: 100, broken: 20 };
                self.kernel.fault_after(100 * MILLISECOND..2 * SECOND, Fault::Calm);
            }
        }
    }

    // ---- clocks ----

    pub(crate) fn set_skew(&mut self, machine: usize, skew: i64) {
        self.clocks[machine].0 = skew;
        for id in self.on_machine(machine) {
            self.nodes[id.0].me().skew = skew;
        }
    }

    fn jump_clock(&mut self) {
        if self.cluster.has_near_clocks() {
            return;
        }
        self.report.fault("clock jump");
        let machine = self.random_machine();
        let before = self.clocks[machine].0;
        let jump = self.kernel.rng.random_range(-3 * SECOND as i64..3 * SECOND as i64);
        self.kernel.note(format_args!("the clock of machine {machine} jumps by {jump}"));
        self.set_skew(machine, before + jump);
        self.kernel.fault_after(SECOND..8 * SECOND, Fault::ClockBack(machine, before));
    }
}
