//! The redundancy target of each pool, and how it changes when an admin adds or removes drives (ADR 0090).
//!
//! The registry's replicas call these functions when they apply a command, so changing their results requires
//! a new feature level.

use std::collections::BTreeSet;

use eggs_proto::pb;

use super::capacity::{AVAILABLE, CAPACITY, Measure, drive_space};
use super::{DOMAINS_MIN, DiskModel, DiskPool, Hardware, default_losses, drives};

/// Two drives count as similar in size if the smaller has at least this percentage of the larger drive's
/// capacity.
const SIMILAR_PERCENT: u128 = 70;
/// Capacities that differ by less than 1/`EQUAL_PARTS` count as equal, because the file systems on equal
/// drives differ slightly.
const EQUAL_PARTS: u64 = 100;
/// Measures the free space that a disk would have without its blocks.
const WITHOUT_BLOCKS: Measure = |disk| disk.available_bytes.saturating_add(disk.used_bytes);

/// Returns the number that identifies a pool in a [`pb::PoolTarget`].
fn pool_number(pool: DiskPool) -> u32 {
    match pool {
        DiskPool::Class(class) => class,
        DiskPool::Mixed => 0,
    }
}

impl Hardware {
    /// Returns the number of drive losses that spans with automatically chosen layouts should survive. There
    /// may be too few drives to achieve this.
    pub fn wanted_losses(&self, pool: DiskPool) -> u32 {
        self.losses.unwrap_or_else(|| self.target(pool).losses)
    }

    pub(super) fn target(&self, pool: DiskPool) -> pb::PoolTarget {
        let stored = self.targets.iter().find(|target| target.storage_class == pool_number(pool));
        stored.copied().unwrap_or_else(|| self.default_target(pool))
    }

    fn default_target(&self, pool: DiskPool) -> pb::PoolTarget {
        let losses = default_losses(self.drives(pool));
        pb::PoolTarget {
            storage_class: pool_number(pool),
            losses,
            former_losses: losses,
            ignores_domains: false,
        }
    }

    /// Returns the disk pools that have a disk or a stored redundancy target.
    fn pools(&self) -> BTreeSet<DiskPool> {
        let classes = self.disks.iter().map(|disk| disk.storage_class);
        let numbers = classes.chain(self.targets.iter().map(|target| target.storage_class));
        numbers.filter(|&number| number != 0).map(DiskPool::Class).chain([DiskPool::Mixed]).collect()
    }

    /// Returns the redundancy targets that a new cluster with these drives would get.
    pub fn default_targets(&self) -> Vec<pb::PoolTarget> {
        self.pools().into_iter().map(|pool| self.default_target(pool)).collect()
    }

    /// Returns the pools' redundancy targets after an admin has drained or removed drives, or has put them
    /// back into use.
    pub fn targets_after_change(&self, before: &Hardware) -> Vec<pb::PoolTarget> {
        let target = |pool| {
            let old = before.target(pool);
            let allowed = default_losses(self.drives(pool));
            let losses = match self.drives(pool).cmp(&before.drives(pool)) {
                std::cmp::Ordering::Less => old.losses.min(allowed),
                std::cmp::Ordering::Equal => old.losses,
                std::cmp::Ordering::Greater => old.losses.max(old.former_losses.min(allowed)),
            };
            pb::PoolTarget { losses, ..old }
        };
        (&self.pools() | &before.pools()).into_iter().map(target).collect()
    }

    /// Returns the pools' redundancy targets after the disks in `added` have joined the cluster. Each drive
    /// contributes its full size, even if it is offline.
    pub fn targets_after_adding(&self, added: &BTreeSet<u64>) -> Vec<pb::PoolTarget> {
        let mut after = self.clone();
        after.disks.iter_mut().for_each(|disk| disk.is_alive = true);
        let mut before = after.clone();
        before.disks.retain(|disk| !added.contains(&disk.id));
        self.pools().into_iter().map(|pool| after.target_after_adding(&before, pool)).collect()
    }

    fn target_after_adding(&self, before: &Hardware, pool: DiskPool) -> pb::PoolTarget {
        let old = before.target(pool);
        let had = before.drives(pool);
        let allowed = default_losses(self.drives(pool));
        if had == 0 {
            return self.default_target(pool);
        }
        if self.drives(pool) == had && allowed >= old.losses {
            return old;
        }
        // While the cluster had a single device, its directories counted as separate drives.
        let kept = if had == 1 { u32::from(self.has_twin_of(before, pool)) } else { old.losses };
        let held = before.capacity(pool, old);
        let is_free = |target: &pb::PoolTarget| self.capacity(pool, *target) >= held - held / EQUAL_PARTS;
        let target = |losses, ignores_domains| pb::PoolTarget { losses, ignores_domains, ..old };
        let had_domains = before.places(pool, 1, &|_| true) >= DOMAINS_MIN && !old.ignores_domains;
        let has_domains = self.places(pool, 1, &|_| true) >= DOMAINS_MIN;
        let least = target(kept, has_domains && !had_domains);
        let former = old.former_losses.min(allowed).max(kept);
        let choices = [target(former, false), target(former, least.ignores_domains), target(kept, false)];
        let chosen = choices.into_iter().find(is_free).unwrap_or(least);
        // If the drives allow the former redundancy target but it was rejected for costing too much space,
        // forget that target, so that it is not restored automatically later.
        let is_declined = had > 1 && chosen.losses < former;
        let former_losses = if is_declined { chosen.losses } else { old.former_losses.max(chosen.losses) };
        pb::PoolTarget { former_losses, ..chosen }
    }

    /// Returns whether another drive is about the same size as the only drive in `before`.
    fn has_twin_of(&self, before: &Hardware, pool: DiskPool) -> bool {
        let Some(first) = before.disks.iter().find(|disk| pool.has(disk.storage_class)) else { return false };
        let size = |drive: &[DiskModel]| u128::from(drive_space(drive, pool, CAPACITY));
        let (own, others): (Vec<_>, Vec<_>) =
            self.domains().flat_map(drives).partition(|drive| drive[0].drive == first.drive);
        let own: u128 = own.into_iter().map(size).sum();
        others.into_iter().map(size).any(|other| own.min(other) * 100 >= own.max(other) * SIMILAR_PERCENT)
    }

    /// Returns how many bytes of large files the drives could store with this redundancy target if they were
    /// empty.
    fn capacity(&self, pool: DiskPool, target: pb::PoolTarget) -> u64 {
        let hardware = Hardware { targets: vec![target], ..self.clone() };
        hardware.data_bytes(pool, hardware.goal(pool), CAPACITY)
    }

    /// Returns the hardware as it would be after a `SetLosses` request.
    #[must_use]
    pub fn with_losses(&self, losses: Option<u32>) -> Hardware {
        let keeps_targets = losses.is_some() || self.targets.is_empty();
        let targets = if keeps_targets { self.targets.clone() } else { self.default_targets() };
        Hardware { losses, ..self.clone() }.with_targets(targets)
    }

    /// Returns how many more bytes of large files fit now.
    pub fn free_bytes(&self, pool: DiskPool) -> u64 {
        self.data_bytes(pool, self.protection(pool, 0), AVAILABLE)
    }

    /// Estimates how many more bytes of large files will fit once all existing files are stored on the drives
    /// of `other`, with the redundancy that `other` requires.
    pub fn free_bytes_with(&self, other: &Hardware, pool: DiskPool) -> u64 {
        let empty =
            |hardware: &Hardware| hardware.data_bytes(pool, hardware.protection(pool, 0), WITHOUT_BLOCKS);
        let stored = empty(self).saturating_sub(self.free_bytes(pool));
        empty(other).saturating_sub(stored)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use eggs_proto::flags;

    const GIB: u64 = 1 << 30;

    /// A test cluster in which each drive is specified by a host and a size in GiB.
    struct TestDriveCluster {
        disks: Vec<pb::BlockServiceInfo>,
        targets: Vec<pb::PoolTarget>,
    }

    impl TestDriveCluster {
        fn new(drives: &[(u32, u64)]) -> TestDriveCluster {
            let mut cluster = TestDriveCluster { disks: Vec::new(), targets: Vec::new() };
            drives.iter().for_each(|&(host, gib)| cluster.add(host, gib));
            cluster.targets = cluster.hardware().default_targets();
            cluster
        }

        fn hardware(&self) -> Hardware {
            Hardware::new(&self.disks, None).with_targets(self.targets.clone())
        }

        fn add(&mut self, host: u32, gib: u64) {
            let id = self.disks.len() as u64 + 1;
            self.disks.push(pb::BlockServiceInfo {
                id,
                storage_class: 3,
                failure_domain: host.to_string(),
                capacity_bytes: gib * GIB,
                available_bytes: gib * GIB,
                ..Default::default()
            });
            self.targets = self.hardware().targets_after_adding(&[id].into());
        }

        fn set_flags(&mut self, index: usize, flags: u32) {
            let before = self.hardware();
            self.disks[index].flags = flags;
            self.targets = self.hardware().targets_after_change(&before);
        }

        fn goal(&self) -> (u32, bool) {
            let goal = self.hardware().goal(DiskPool::Mixed);
            (goal.parity, goal.survives_domain)
        }
    }

    #[test]
    fn added_drive_raises_parity_only_as_similar_sized_second_drive() {
        for (gib, parity) in [(100, 0), (300, 1), (400, 1), (500, 1), (4000, 0)] {
            let mut cluster = TestDriveCluster::new(&[(0, 400)]);
            cluster.add(0, gib);
            assert_eq!(cluster.goal().0, parity, "{gib} GiB");
        }
        for (host, gib) in [(0, 100), (0, 400), (1, 4000)] {
            let mut cluster = TestDriveCluster::new(&[(0, 400); 3]);
            let before = cluster.hardware().free_bytes(DiskPool::Mixed);
            cluster.add(host, gib);
            assert_eq!(cluster.goal().0, 1);
            assert!(cluster.hardware().free_bytes(DiskPool::Mixed) > before, "{gib} GiB");
        }
    }

    #[test]
    fn third_host_enables_surviving_a_host_loss_only_if_no_capacity_is_lost() {
        let mut cluster =
            TestDriveCluster::new(&[(0, 400), (0, 400), (0, 400), (1, 400), (1, 400), (1, 400)]);
        cluster.add(2, 40);
        assert_eq!(cluster.goal(), (2, false));
        assert!(cluster.hardware().with_losses(None).goal(DiskPool::Mixed).survives_domain);
        cluster.add(2, 1200);
        assert_eq!(cluster.goal(), (2, true));
    }

    #[test]
    fn drain_lowers_target_parity_until_undone_or_drive_is_replaced() {
        let mut cluster = TestDriveCluster::new(&[(0, 400); 4]);
        cluster.set_flags(0, flags::DECOMMISSIONED | flags::WRITTEN_OFF | flags::LOST);
        assert_eq!(cluster.goal().0, 2, "a write-off lowers nothing");
        cluster.set_flags(0, flags::DECOMMISSIONED);
        assert_eq!(cluster.goal().0, 1);
        cluster.set_flags(0, 0);
        assert_eq!(cluster.goal().0, 2);
        cluster.set_flags(0, flags::DECOMMISSIONED);
        cluster.add(0, 400);
        assert_eq!(cluster.goal().0, 2);
        cluster.set_flags(1, flags::DECOMMISSIONED);
        cluster.add(0, 40);
        assert_eq!(cluster.goal().0, 1, "a small drive replaces no large one");
    }
}
