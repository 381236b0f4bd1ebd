//! A model of failure domains, drives and disks, which determines a span's layout and the remaining capacity
//! (ADR 0084).
//!
//! A *disk* is a directory with blocks, and a *drive* is a set of disks that fail together. A span is
//! *fitted* if no policy sets its layout, in which case `fit` chooses the layout. `capacity` computes the usable
//! capacity, and `refit` decides when a stored span should be re-encoded. `target` defines how the stored
//! redundancy target changes when admins add and remove drives (ADR 0090).

mod capacity;
mod fit;
mod refit;
mod target;

use std::collections::BTreeMap;

use eggs_proto::limits::{CLASS_CLOUD, CLASS_FLASH, CLASS_HDD, DISK_RESERVE_SHARE};
pub use eggs_proto::shapes::DiskPool;
use eggs_proto::{flags, pb};

pub use self::capacity::{RequiredPlacements, Storable};
pub use self::fit::{FitRequest, Fitted, LayoutShortage};

/// Maximum number of drive losses that an admin can ask spans to survive. With this many parity blocks, a
/// stripe reaches the maximum number of data blocks that a span may have.
pub const LOSSES_MAX: u32 = eggs_proto::limits::DATA_BLOCKS_MAX / 2;
/// A slow drive gets 1/`SLOW_SHARE` of the blocks that it would otherwise get.
pub const SLOW_SHARE: u32 = 8;
/// Minimum number of failure domains at which automatically chosen layouts are made to survive the loss of a
/// whole domain. With only two domains, such protection would cost at least half of the capacity.
const DOMAINS_MIN: usize = 3;

const FLASH: u32 = CLASS_FLASH as u32;
const HDD: u32 = CLASS_HDD as u32;

/// Returns how many drive losses a new cluster with this many drives survives.
pub fn default_losses(drives: u32) -> u32 {
    match drives {
        0 | 1 => 0,
        2 | 3 => 1,
        _ => 2,
    }
}

/// A model of a cluster's disks. It excludes object storage buckets, and the disks that an admin has drained
/// or removed.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Hardware {
    /// The disks, sorted by failure domain and drive.
    disks: Vec<DiskModel>,
    losses: Option<u32>,
    targets: Vec<pb::PoolTarget>,
    /// Whether large spans are spread over both flash and hard disks, because much capacity would otherwise
    /// stay unused.
    mixes_classes: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct DiskModel {
    id: u64,
    storage_class: u32,
    domain: usize,
    drive: u64,
    /// Whether the disk accepts blocks, provided that it has free space.
    is_alive: bool,
    is_written_off: bool,
    is_slow: bool,
    capacity_bytes: u64,
    used_bytes: u64,
    available_bytes: u64,
}

impl DiskModel {
    fn has_reserve(&self) -> bool {
        self.available_bytes > self.capacity_bytes / DISK_RESERVE_SHARE
    }
}

/// The failures that a span with an automatically chosen (fitted) layout survives.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FaultTolerance {
    pub parity: u32,
    pub survives_domain: bool,
}

impl FaultTolerance {
    /// Returns the maximum number of the span's blocks that one failure domain may hold.
    pub fn per_domain(self) -> usize {
        if self.survives_domain { self.parity as usize } else { usize::MAX }
    }

    /// Returns whether this fault tolerance covers fewer drive losses than `other`, or does not cover the
    /// loss of a failure domain although `other` does.
    pub fn is_weaker_than(self, other: FaultTolerance) -> bool {
        self.parity < other.parity || other.survives_domain && !self.survives_domain
    }

    /// Returns whether spans of this shape survive at least these failures.
    pub fn is_met_by(self, shape: &pb::Shape) -> bool {
        shape.spare_drives() >= self.parity && (shape.spare_domains() > 0 || !self.survives_domain)
    }
}

impl Hardware {
    pub fn of(map: &pb::ClusterMapReply) -> Hardware {
        let Some(layouts) = &map.layouts else { return Hardware::new(&map.block_services, None) };
        Hardware::new(&map.block_services, layouts.losses).with_targets(layouts.targets.clone())
    }

    /// Builds the model from a list of disks. `losses` is the number of drive losses that an admin has
    /// configured. If it is `None`, each pool uses the default for its number of drives.
    pub fn new(disks: &[pb::BlockServiceInfo], losses: Option<u32>) -> Hardware {
        let mut domains = BTreeMap::new();
        let staying =
            disks.iter().filter(|info| !flags::is_bucket(info.flags) && flags::is_intended(info.flags));
        let mut disks = staying
            .map(|info| {
                let next = domains.len();
                DiskModel {
                    id: info.id,
                    storage_class: info.storage_class,
                    domain: *domains.entry(&info.failure_domain).or_insert(next),
                    drive: info.drive(),
                    is_alive: flags::writable(info.flags) && !info.read_only,
                    is_written_off: flags::is_written_off(info.flags),
                    is_slow: info.is_slow,
                    capacity_bytes: info.capacity_bytes,
                    used_bytes: info.used_bytes,
                    available_bytes: info.available_bytes,
                }
            })
            .collect::<Vec<_>>();
        disks.sort_unstable_by_key(|disk| (disk.domain, disk.drive, disk.id));
        let losses = losses.map(|losses| losses.min(LOSSES_MAX));
        Hardware { disks, losses, targets: Vec::new(), mixes_classes: false }.with_targets(Vec::new())
    }

    /// Sets the redundancy targets of the disk pools, as stored in the registry.
    #[must_use]
    pub fn with_targets(self, targets: Vec<pb::PoolTarget>) -> Hardware {
        let hardware = Hardware { targets, ..self };
        Hardware { mixes_classes: hardware.gains_by_mixing(), ..hardware }
    }

    /// Returns the disk pool for files without a `block` policy. The pool consists of flash and hard disks,
    /// and has another storage class only if the cluster has neither.
    pub fn default_pool(&self) -> DiskPool {
        let classes = self.disks.iter().map(|disk| disk.storage_class);
        let lowest = classes.filter(|&class| class != u32::from(CLASS_CLOUD)).min();
        DiskPool::of(pb::Fit::AnyClass, lowest.unwrap_or(FLASH))
    }

    /// Counts the drives in the pool, including offline drives.
    pub fn drives(&self, pool: DiskPool) -> u32 {
        self.places(pool, usize::MAX, &|_| true) as u32
    }

    /// Counts the drives that accept blocks, including full ones.
    pub fn drives_alive(&self, pool: DiskPool) -> u32 {
        self.places(pool, usize::MAX, &|disk| disk.is_alive) as u32
    }

    /// Returns the failures that spans with automatically chosen (fitted) layouts should survive. Offline and
    /// written-off drives count as working.
    pub fn goal(&self, pool: DiskPool) -> FaultTolerance {
        self.protection_on(pool, 0, &|_| true)
    }

    /// Returns the protection that a new span gets now. Drives count whether or not they have free space
    /// (SH-32).
    pub fn protection(&self, pool: DiskPool, parity_min: u32) -> FaultTolerance {
        self.protection_on(pool, parity_min, &|disk| disk.is_alive)
    }

    /// Returns whether too few drives are alive to provide the `wanted` protection. If every failure domain
    /// has only one drive, surviving a drive loss also counts as surviving a domain loss.
    pub fn falls_short_of(&self, pool: DiskPool, wanted: FaultTolerance) -> bool {
        let now = self.protection(pool, 0);
        let has_shared_domain =
            self.places(pool, 1, &|disk| disk.is_alive) < self.drives_alive(pool) as usize;
        FaultTolerance { survives_domain: now.survives_domain || !has_shared_domain, ..now }
            .is_weaker_than(wanted)
    }

    fn protection_on(
        &self,
        pool: DiskPool,
        parity_min: u32,
        counts: &dyn Fn(&DiskModel) -> bool,
    ) -> FaultTolerance {
        let possible = self.places(pool, usize::MAX, counts).saturating_sub(1) as u32;
        let parity = self.wanted_losses(pool).min(possible).max(parity_min);
        let has_domains = self.places(pool, 1, counts) >= DOMAINS_MIN && !self.target(pool).ignores_domains;
        FaultTolerance { parity, survives_domain: parity > 0 && has_domains }
    }

    /// Returns how many blocks of a span can be placed, with one block on each drive that has a disk accepted
    /// by `counts`, and at most `per_domain` blocks in a failure domain.
    fn places(&self, pool: DiskPool, per_domain: usize, counts: &dyn Fn(&DiskModel) -> bool) -> usize {
        let is_usable =
            |drive: &&[DiskModel]| drive.iter().any(|disk| pool.has(disk.storage_class) && counts(disk));
        self.domains().map(|domain| drives(domain).filter(is_usable).take(per_domain).count()).sum()
    }

    fn domains(&self) -> impl Iterator<Item = &[DiskModel]> {
        self.disks.chunk_by(|a, b| a.domain == b.domain)
    }
}

fn drives(domain: &[DiskModel]) -> impl Iterator<Item = &[DiskModel]> {
    domain.chunk_by(|a, b| a.drive == b.drive)
}
