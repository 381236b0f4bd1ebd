//! Identifies the storage behind a path, so that the cluster knows which directories fail together and which
//! share their free space.
//!
//! [`BackingStorage::of`] answers both questions, and [`shares`] compares the results for the disks of one
//! process. The `kernel` module has the rules for each kind of device and file system.

mod kernel;

use std::collections::BTreeSet;
use std::path::Path;

use kernel::KernelDeviceInfo;

/// Path of the kernel's boot id, which differs between machines. Unlike `/etc/machine-id`, it is the same in
/// all containers on one machine.
const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";

/// The drives, file systems and pools behind a directory. Each of these sets holds exactly one name, except
/// on a mergerfs. The default value stands for unknown storage, which is shared with no other disk.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BackingStorage {
    /// The contents of [`BOOT_ID`]. The names below are unique only within one boot.
    boot: Option<String>,
    /// The physical drives.
    drives: BTreeSet<String>,
    /// The file systems whose used space `statvfs` reports.
    file_systems: BTreeSet<String>,
    /// The pools whose free space `statvfs` reports. Only on ZFS can several file systems share one pool.
    pools: BTreeSet<String>,
}

impl BackingStorage {
    /// Asks the kernel for the storage behind `path`. Blocks if the file system hangs.
    pub fn of(path: &Path) -> BackingStorage {
        let storage = KernelDeviceInfo::new(Path::new("/")).storage_of(path).unwrap_or_default();
        BackingStorage { boot: std::fs::read_to_string(BOOT_ID).ok(), ..storage }
    }

    /// Returns a number that identifies the physical device, or 0 if the device is unknown. The number is the
    /// same in all processes and containers on this machine until it reboots, and differs between machines.
    pub fn device(&self) -> u64 {
        self.number(self.drives.first())
    }

    fn number(&self, drive: Option<&String>) -> u64 {
        let (Some(boot), Some(drive)) = (&self.boot, drive) else { return 0 };
        let high = crc32fast::hash(boot.as_bytes());
        let low = crc32fast::hash(format!("{boot}{drive}").as_bytes());
        (u64::from(high) << 32 | u64::from(low)).max(1)
    }
}

/// Returns the [`BackingStorage::device`] of a path.
pub fn of(path: &Path) -> u64 {
    BackingStorage::of(path).device()
}

/// One of this process's disks, among which [`shares`] divides the space of the underlying storage.
#[derive(Debug, Clone)]
pub struct Tenant {
    /// The last known drives, file systems and pools behind the disk.
    pub storage: BackingStorage,
    /// Whether the disk is open. A disk that is not open still counts as being on its drive, but gets no
    /// share of the space.
    pub is_open: bool,
}

/// One disk's part of the storage that it shares with others.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DiskSpaceShare {
    /// Identifies the physical device, like [`BackingStorage::device`]. Disks that share a drive through a
    /// mergerfs all get the same value.
    pub device: u64,
    /// Identifies the pool that provides the free space, in the same way as `device` identifies the device.
    /// The registry uses it to divide that space between processes.
    pub pool: u64,
    file_system_tenants: u64,
    pool_tenants: u64,
}

impl DiskSpaceShare {
    /// Returns the disk's share of the free space that its file system reports.
    pub fn free_bytes(self, free_bytes: u64) -> u64 {
        free_bytes / self.pool_tenants
    }

    /// Returns the disk's share of the capacity that its file system reports. The capacity of a ZFS dataset
    /// is its own used space plus the free space of the pool, so the two parts are divided separately.
    pub fn capacity_bytes(self, capacity_bytes: u64, free_bytes: u64) -> u64 {
        let free_bytes = free_bytes.min(capacity_bytes);
        let file_system = u128::from(self.file_system_tenants);
        let pool = u128::from(self.pool_tenants);
        let parts = u128::from(capacity_bytes - free_bytes) * pool + u128::from(free_bytes) * file_system;
        (parts / (file_system * pool)) as u64
    }
}

/// Divides the underlying space among the disks that share it, and returns each disk's share, in order. The
/// sum of the shares counts no space twice. The sum is too low if a mergerfs has both branches that other
/// disks use and branches that they do not use.
pub fn shares(tenants: &[Tenant]) -> Vec<DiskSpaceShare> {
    let count = |storage: &BackingStorage, names: fn(&BackingStorage) -> &BTreeSet<String>| {
        let is_sharing =
            |other: &&Tenant| other.is_open && !names(&other.storage).is_disjoint(names(storage));
        tenants.iter().filter(is_sharing).count().max(1) as u64
    };
    let share = |Tenant { storage, .. }: &Tenant| DiskSpaceShare {
        device: storage.number(connected_drives(storage, tenants).first()),
        pool: storage.number(storage.pools.first()),
        file_system_tenants: count(storage, |storage| &storage.file_systems),
        pool_tenants: count(storage, |storage| &storage.pools),
    };
    tenants.iter().map(share).collect()
}

/// Returns the drives below `storage` and below every disk that shares a drive with it, directly or through
/// other disks.
fn connected_drives(storage: &BackingStorage, tenants: &[Tenant]) -> BTreeSet<String> {
    let mut drives = storage.drives.clone();
    let all = || tenants.iter().map(|tenant| &tenant.storage.drives);
    while let Some(more) = all().find(|other| !other.is_disjoint(&drives) && !other.is_subset(&drives)) {
        drives.extend(more.iter().cloned());
    }
    drives
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn folders_of_one_file_system_are_on_one_device() {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir(root.path().join("a")).unwrap();
        assert_ne!(of(root.path()), 0);
        assert_eq!(BackingStorage::of(&root.path().join("a")), BackingStorage::of(root.path()));
        assert_ne!(of(Path::new("/proc")), of(root.path()));
        assert_eq!(of(&root.path().join("missing")), 0);
    }

    fn tenant(drives: &str, file_systems: &str, pools: &str) -> Tenant {
        let names = |names: &str| names.split_whitespace().map(str::to_owned).collect();
        let drives = names(drives);
        let file_systems = names(file_systems);
        let pools = names(pools);
        Tenant {
            storage: BackingStorage { boot: Some("boot".to_owned()), drives, file_systems, pools },
            is_open: true,
        }
    }

    #[test]
    fn space_is_divided_between_open_disks_of_one_pool() {
        let lost = Tenant { is_open: false, ..tenant("sda", "sda2", "sda2") };
        let shares = shares(&[
            tenant("sda", "sda1", "sda1"),
            tenant("sda", "sda1", "sda1"),
            tenant("sda", "sda2", "sda2"),
            lost,
            tenant("tank", "tank/a", "tank"),
            tenant("tank", "tank/b", "tank"),
            tenant("", "", ""),
        ]);
        let space = |number: usize| (shares[number].capacity_bytes(100, 60), shares[number].free_bytes(60));
        assert_eq!([0, 2, 4, 6].map(space), [(50, 30), (100, 60), (70, 30), (100, 60)]);
        assert!(shares[..4].iter().all(|share| share.device == shares[0].device));
        assert_ne!(shares[4].device, shares[0].device);
        assert_eq!(shares[6].device, 0);
    }

    #[test]
    fn disks_on_union_mounts_that_share_a_drive_count_as_one_device() {
        let shares = shares(&["c", "b c", "a b", "a", "d"].map(|names| tenant(names, names, names)));
        assert!(shares[..4].iter().all(|share| share.device == shares[0].device));
        assert_ne!(shares[4].device, shares[0].device);
        let free_bytes =
            shares.iter().zip([60, 120, 120, 60, 60]).map(|(share, free)| share.free_bytes(free));
        assert!(free_bytes.sum::<u64>() <= 4 * 60);
    }
}
