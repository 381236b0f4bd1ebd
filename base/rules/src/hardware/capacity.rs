//! Computes the usable capacity of drives of unequal size.
//!
//! The drives are arranged in *columns*, and a stripe puts one block in each column. Small
//! drives are concatenated within a column. A drive that is larger than an even share forms a column by itself,
//! because it cannot hold two blocks of a stripe. A failure domain has one column for each block that it may
//! hold. Stripes get narrower as columns fill up, so the longest columns hold the parity and all other columns hold
//! data.

use std::collections::BTreeSet;

use eggs_proto::limits::CLASS_CLOUD;
use eggs_proto::{pb, policy};

use super::{DiskModel, DiskPool, FLASH, FaultTolerance, FitRequest, HDD, Hardware, LayoutShortage, drives};

/// Storage classes are kept separate as long as that leaves at most 1/`UNUSED_PARTS` of the capacity unused.
const UNUSED_PARTS: u64 = 20;

/// The free space for large files, in logical bytes (excluding parity).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Storable {
    pub bytes: u64,
    /// The value that `bytes` would have if the disks were empty.
    pub capacity_bytes: u64,
    /// The layout that the next full-length span would get.
    pub layout: Result<pb::SpanLayout, LayoutShortage>,
}

impl Storable {
    /// Computes the free space under the policies of `/`. Returns `None` if large files go to a bucket.
    pub fn of_root(map: &pb::ClusterMapReply) -> Option<Storable> {
        Hardware::of(map).storable(&policy::of_root(map))
    }
}

/// The drives and failure domains that the next stripe must use, so that no capacity is left unusable in the
/// end.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RequiredPlacements {
    pub drives: BTreeSet<u64>,
    /// For each failure domain that the stripe must use, one of its disks and the number of blocks that the
    /// domain should get.
    pub domains: Vec<(u64, usize)>,
}

pub(super) type Measure = fn(&DiskModel) -> u64;
pub(super) const AVAILABLE: Measure = |disk| disk.available_bytes;
pub(super) const CAPACITY: Measure = |disk| disk.capacity_bytes;

impl Hardware {
    /// Computes how much more can be stored under these [complete](policy::complete) policies. Returns `None`
    /// if large files go to a bucket.
    pub fn storable(&self, policies: &pb::Policies) -> Option<Storable> {
        let (size, usual) = policy::longest_span(policies)?;
        if usual.storage_class == u32::from(CLASS_CLOUD) {
            return None;
        }
        let Some(fitting) = policy::fitting(policies) else { return Some(self.storable_as(usual, size)) };
        let pool = DiskPool::of(fitting.fit(), usual.storage_class);
        let protection = self.protection(pool, fitting.parity_min);
        Some(Storable {
            bytes: self.data_bytes(pool, protection, AVAILABLE),
            capacity_bytes: self.data_bytes(pool, protection, CAPACITY),
            layout: self
                .fit(&FitRequest::new(size, usual.storage_class, fitting))
                .map(|fitted| fitted.layout),
        })
    }

    /// Computes the free space for an explicitly configured layout, which only needs one disk per block. The
    /// disks are divided into one group (column) per block, and space runs out when the smallest group is
    /// full.
    fn storable_as(&self, layout: pb::SpanLayout, size: u32) -> Storable {
        let disks = || usable(&self.disks, DiskPool::Class(layout.storage_class));
        let needed = layout.blocks();
        let bytes = |measure: Measure| {
            shortest(&fold(disks().map(measure).collect(), needed as usize))
                .saturating_mul(layout.data.into())
        };
        let alive = disks().count() as u32;
        let roomy = disks().filter(|disk| disk.available_bytes >= size.div_ceil(layout.data).into());
        let next = if alive < needed {
            Err(LayoutShortage::Drives { needed, alive })
        } else if roomy.count() < needed as usize {
            Err(LayoutShortage::Room(FaultTolerance { parity: layout.parity, survives_domain: false }))
        } else {
            Ok(layout)
        };
        Storable { bytes: bytes(AVAILABLE), capacity_bytes: bytes(CAPACITY), layout: next }
    }

    /// Returns the drives and failure domains that the next stripe must use, so that no capacity is left
    /// unusable. The stripe has `blocks` blocks, of which one failure domain may hold `per_domain`.
    pub fn required_placements(
        &self,
        pool: DiskPool,
        blocks: usize,
        per_domain: usize,
    ) -> RequiredPlacements {
        let by_domain = self.columns_by_domain(pool, per_domain.min(blocks), AVAILABLE);
        let even = shortest(&fold(by_domain.concat(), blocks)).max(1);
        let mut required_placements = RequiredPlacements::default();
        for (domain, columns) in self.domains().zip(by_domain) {
            let due = columns.iter().filter(|&&column| column >= even).count();
            if due > 0 {
                required_placements.domains.push((domain[0].id, due));
                let least = even.max(shortest(&columns));
                let large = drives(domain).filter(|drive| drive_space(drive, pool, AVAILABLE) >= least);
                required_placements.drives.extend(large.map(|drive| drive[0].drive));
            }
        }
        required_placements
    }

    pub(super) fn gains_by_mixing(&self) -> bool {
        let protection = self.protection(DiskPool::Mixed, 0);
        let bytes = |pool| self.data_bytes(pool, protection, AVAILABLE);
        let mixed = bytes(DiskPool::Mixed);
        bytes(DiskPool::Class(FLASH)).saturating_add(bytes(DiskPool::Class(HDD)))
            < mixed - mixed / UNUSED_PARTS
    }

    pub(super) fn data_bytes(&self, pool: DiskPool, protection: FaultTolerance, measure: Measure) -> u64 {
        let parity = protection.parity as usize;
        let blocks = self.data_max(pool, protection.parity) as usize + parity;
        let columns = self.columns_by_domain(pool, protection.per_domain().min(blocks), measure).concat();
        fold(columns, blocks).into_iter().skip(parity).fold(0, u64::saturating_add)
    }

    fn columns_by_domain(&self, pool: DiskPool, count: usize, measure: Measure) -> Vec<Vec<u64>> {
        let rooms = |domain| drives(domain).map(|drive| drive_space(drive, pool, measure)).collect();
        self.domains().map(|domain| fold(rooms(domain), count)).collect()
    }
}

fn usable(disks: &[DiskModel], pool: DiskPool) -> impl Iterator<Item = &DiskModel> {
    disks.iter().filter(move |disk| disk.is_alive && pool.has(disk.storage_class))
}

pub(super) fn drive_space(drive: &[DiskModel], pool: DiskPool, measure: Measure) -> u64 {
    usable(drive, pool).map(measure).fold(0, u64::saturating_add)
}

/// Distributes the given capacities as evenly as possible over `count` groups (columns), one for each block
/// of a stripe. Returns the groups' sizes, largest first.
fn fold(mut rooms: Vec<u64>, count: usize) -> Vec<u64> {
    rooms.sort_unstable_by(|a, b| b.cmp(a));
    let mut left = rooms.iter().copied().fold(0, u64::saturating_add);
    rooms.resize(count, 0);
    for (index, column) in rooms.iter_mut().enumerate() {
        *column = left.div_ceil((count - index) as u64).max(*column);
        left = left.saturating_sub(*column);
    }
    rooms
}

fn shortest(columns: &[u64]) -> u64 {
    columns.last().copied().unwrap_or(0)
}
