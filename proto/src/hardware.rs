//! The model of failure domains, drives and disks: which layout a span gets, and how much more can be stored (ADR 0084).
//!
//! A *disk* is a directory with blocks, and a *drive* is the disks that are lost together. A span is *fitted* if no policy has set its
//! layout: `fit` chooses it. `lanes` counts the room, and `refit` says when a stored span should be coded again.
//! `target` says how the stored target follows the drives that admins add and take away (ADR 0090).

mod fit;
mod lanes;
mod refit;
mod target;

use std::collections::BTreeMap;

pub use self::fit::{Fitted, Request, Shortage};
pub use self::lanes::{Dues, Storable};
use crate::limits::{CLASS_CLOUD, CLASS_FLASH, CLASS_HDD, DISK_RESERVE_SHARE};
use crate::{flags, pb};

/// The most losses that people can ask for. Stripes then have the most data blocks that a span can have.
pub const LOSSES_MAX: u32 = crate::limits::DATA_BLOCKS_MAX / 2;
/// A slow drive gets one in this many of the blocks that it would get otherwise.
pub const SLOW_SHARE: u32 = 8;
/// Fitted spans survive the loss of a failure domain if there are this many. With two, that would cost half of the room and more.
const DOMAINS_MIN: usize = 3;

const FLASH: u32 = CLASS_FLASH as u32;
const HDD: u32 = CLASS_HDD as u32;

/// The losses that a new cluster with this many drives survives.
pub fn default_losses(drives: u32) -> u32 {
    match drives {
        0 | 1 => 0,
        2 | 3 => 1,
        _ => 2,
    }
}

impl pb::BlockServiceInfo {
    /// A number that is equal for the disks of one drive.
    pub fn drive(&self) -> u64 {
        if self.shares_drive_with == 0 { self.id } else { self.shares_drive_with }
    }
}

/// The disks among which a span is placed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Pool {
    Class(u32),
    /// Flash and hard disks together.
    Mixed,
}

impl Pool {
    /// All disks that a span may use.
    pub fn of(fit: pb::Fit, storage_class: u32) -> Pool {
        let may_mix = fit == pb::Fit::AnyClass && Pool::Mixed.has(storage_class);
        if may_mix { Pool::Mixed } else { Pool::Class(storage_class) }
    }

    pub fn has(self, storage_class: u32) -> bool {
        match self {
            Pool::Class(class) => class == storage_class,
            Pool::Mixed => [FLASH, HDD].contains(&storage_class),
        }
    }
}

/// The disks of a cluster, without buckets and without those that an admin has drained or removed.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Hardware {
    /// In the order of their domains and drives.
    disks: Vec<Disk>,
    losses: Option<u32>,
    targets: Vec<pb::PoolTarget>,
    /// Large spans share flash and hard disks, because much room would stay unused otherwise.
    mixes_classes: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Disk {
    id: u64,
    storage_class: u32,
    domain: usize,
    drive: u64,
    /// It takes blocks while it has room.
    is_alive: bool,
    is_written_off: bool,
    is_slow: bool,
    capacity_bytes: u64,
    used_bytes: u64,
    available_bytes: u64,
}

impl Disk {
    fn has_reserve(&self) -> bool {
        self.available_bytes > self.capacity_bytes / DISK_RESERVE_SHARE
    }
}

/// What a fitted span survives.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Protection {
    pub parity: u32,
    pub survives_domain: bool,
}

impl Protection {
    /// The most blocks of the span that a failure domain may have.
    pub fn per_domain(self) -> usize {
        if self.survives_domain { self.parity as usize } else { usize::MAX }
    }

    /// Whether this survives fewer drives than `other`, or no failure domain where `other` survives one.
    pub fn is_weaker_than(self, other: Protection) -> bool {
        self.parity < other.parity || other.survives_domain && !self.survives_domain
    }

    /// Whether spans of this shape survive as much.
    pub fn is_met_by(self, shape: &pb::Shape) -> bool {
        shape.spare_drives() >= self.parity && (shape.spare_domains() > 0 || !self.survives_domain)
    }
}

impl Hardware {
    pub fn of(map: &pb::ClusterMapReply) -> Hardware {
        let Some(layouts) = &map.layouts else { return Hardware::new(&map.block_services, None) };
        Hardware::new(&map.block_services, layouts.losses).with_targets(layouts.targets.clone())
    }

    /// `losses`: the number that people have chosen. Without one, the pools take the defaults for their drives.
    pub fn new(disks: &[pb::BlockServiceInfo], losses: Option<u32>) -> Hardware {
        let mut domains = BTreeMap::new();
        let staying =
            disks.iter().filter(|info| !flags::is_bucket(info.flags) && flags::is_intended(info.flags));
        let mut disks = staying
            .map(|info| {
                let next = domains.len();
                Disk {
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

    /// Sets the targets that the registry has stored.
    #[must_use]
    pub fn with_targets(self, targets: Vec<pb::PoolTarget>) -> Hardware {
        let hardware = Hardware { targets, ..self };
        Hardware { mixes_classes: hardware.gains_by_mixing(), ..hardware }
    }

    /// The disks of files without a policy `block`. Other classes are used only if there are neither flash nor hard disks.
    pub fn default_pool(&self) -> Pool {
        let classes = self.disks.iter().map(|disk| disk.storage_class);
        let lowest = classes.filter(|&class| class != u32::from(CLASS_CLOUD)).min();
        Pool::of(pb::Fit::AnyClass, lowest.unwrap_or(FLASH))
    }

    /// Includes those that are away.
    pub fn drives(&self, pool: Pool) -> u32 {
        self.places(pool, usize::MAX, &|_| true) as u32
    }

    /// Counts the drives that accept blocks, including full ones.
    pub fn drives_alive(&self, pool: Pool) -> u32 {
        self.places(pool, usize::MAX, &|disk| disk.is_alive) as u32
    }

    /// Returns the losses that fitted spans should survive. Offline and written-off drives count as working.
    pub fn goal(&self, pool: Pool) -> Protection {
        self.protection_on(pool, 0, &|_| true)
    }

    /// What a span gets now. Drives count whether they have room or not (SH-32).
    pub fn protection(&self, pool: Pool, parity_min: u32) -> Protection {
        self.protection_on(pool, parity_min, &|disk| disk.is_alive)
    }

    /// Whether the drives that are alive are too few for this protection. Parity also covers a failure domain that has only one drive.
    pub fn falls_short_of(&self, pool: Pool, wanted: Protection) -> bool {
        let now = self.protection(pool, 0);
        let has_shared_domain =
            self.places(pool, 1, &|disk| disk.is_alive) < self.drives_alive(pool) as usize;
        Protection { survives_domain: now.survives_domain || !has_shared_domain, ..now }
            .is_weaker_than(wanted)
    }

    fn protection_on(&self, pool: Pool, parity_min: u32, counts: &dyn Fn(&Disk) -> bool) -> Protection {
        let possible = self.places(pool, usize::MAX, counts).saturating_sub(1) as u32;
        let parity = self.wanted_losses(pool).min(possible).max(parity_min);
        let has_domains = self.places(pool, 1, counts) >= DOMAINS_MIN && !self.target(pool).ignores_domains;
        Protection { parity, survives_domain: parity > 0 && has_domains }
    }

    /// For how many blocks of a span there is a drive with such a disk, if no domain gets more than `per_domain`.
    fn places(&self, pool: Pool, per_domain: usize, counts: &dyn Fn(&Disk) -> bool) -> usize {
        let is_usable =
            |drive: &&[Disk]| drive.iter().any(|disk| pool.has(disk.storage_class) && counts(disk));
        self.domains().map(|domain| drives(domain).filter(is_usable).take(per_domain).count()).sum()
    }

    fn domains(&self) -> impl Iterator<Item = &[Disk]> {
        self.disks.chunk_by(|a, b| a.domain == b.domain)
    }
}

fn drives(domain: &[Disk]) -> impl Iterator<Item = &[Disk]> {
    domain.chunk_by(|a, b| a.drive == b.drive)
}
