//! Counts the room of unequal drives.
//!
//! A stripe takes one block from each of its *lanes*. Small drives follow each other in a lane. A drive that is larger than an even lane
//! is a lane alone, since it cannot have two blocks of a stripe. A failure domain has as many lanes as it may have blocks. Stripes get
//! narrower as lanes end, so the longest lanes hold the parity, and all others hold data.

use std::collections::BTreeSet;

use super::{Disk, FLASH, HDD, Hardware, Pool, Protection, Request, Shortage, drives};
use crate::limits::CLASS_CLOUD;
use crate::{pb, policy};

/// Classes stay apart while that leaves at most one part in this many of the room unused.
const UNUSED_PARTS: u64 = 20;

/// The room for large files, in bytes as they are read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Storable {
    pub bytes: u64,
    /// The same if the disks were empty.
    pub capacity_bytes: u64,
    /// That of the next span of full length.
    pub layout: Result<pb::SpanLayout, Shortage>,
}

impl Storable {
    /// By the policies of `/`. `None`: large files go to a bucket.
    pub fn of_root(map: &pb::ClusterMapReply) -> Option<Storable> {
        Hardware::of(map).storable(&policy::of_root(map))
    }
}

/// What the next stripe must use, or room would be left over in the end.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Dues {
    pub drives: BTreeSet<u64>,
    /// Some disk of a failure domain, and the number of blocks that the domain should get.
    pub domains: Vec<(u64, usize)>,
}

pub(super) type Measure = fn(&Disk) -> u64;
pub(super) const AVAILABLE: Measure = |disk| disk.available_bytes;
pub(super) const CAPACITY: Measure = |disk| disk.capacity_bytes;

impl Hardware {
    /// How much more can be stored by these [complete](policy::complete) policies. `None`: large files go to a bucket.
    pub fn storable(&self, policies: &pb::Policies) -> Option<Storable> {
        let (size, usual) = policy::longest_span(policies)?;
        if usual.storage_class == u32::from(CLASS_CLOUD) {
            return None;
        }
        let Some(fitting) = policy::fitting(policies) else { return Some(self.storable_as(usual, size)) };
        let pool = Pool::of(fitting.fit(), usual.storage_class);
        let protection = self.protection(pool, fitting.parity_min);
        Some(Storable {
            bytes: self.data_bytes(pool, protection, AVAILABLE),
            capacity_bytes: self.data_bytes(pool, protection, CAPACITY),
            layout: self.fit(&Request::new(size, usual.storage_class, fitting)).map(|fitted| fitted.layout),
        })
    }

    /// An exact layout needs only a disk for each block, and ends with its shortest lane.
    fn storable_as(&self, layout: pb::SpanLayout, size: u32) -> Storable {
        let disks = || usable(&self.disks, Pool::Class(layout.storage_class));
        let needed = layout.blocks();
        let bytes = |measure: Measure| {
            shortest(&fold(disks().map(measure).collect(), needed as usize))
                .saturating_mul(layout.data.into())
        };
        let alive = disks().count() as u32;
        let roomy = disks().filter(|disk| disk.available_bytes >= size.div_ceil(layout.data).into());
        let next = if alive < needed {
            Err(Shortage::Drives { needed, alive })
        } else if roomy.count() < needed as usize {
            Err(Shortage::Room(Protection { parity: layout.parity, survives_domain: false }))
        } else {
            Ok(layout)
        };
        Storable { bytes: bytes(AVAILABLE), capacity_bytes: bytes(CAPACITY), layout: next }
    }

    /// For a stripe of so many `blocks`, of which a failure domain may have `per_domain`.
    pub fn dues(&self, pool: Pool, blocks: usize, per_domain: usize) -> Dues {
        let by_domain = self.lanes_by_domain(pool, per_domain.min(blocks), AVAILABLE);
        let even = shortest(&fold(by_domain.concat(), blocks)).max(1);
        let mut dues = Dues::default();
        for (domain, lanes) in self.domains().zip(by_domain) {
            let due = lanes.iter().filter(|&&lane| lane >= even).count();
            if due > 0 {
                dues.domains.push((domain[0].id, due));
                let least = even.max(shortest(&lanes));
                let large = drives(domain).filter(|drive| room(drive, pool, AVAILABLE) >= least);
                dues.drives.extend(large.map(|drive| drive[0].drive));
            }
        }
        dues
    }

    pub(super) fn gains_by_mixing(&self) -> bool {
        let protection = self.protection(Pool::Mixed, 0);
        let bytes = |pool| self.data_bytes(pool, protection, AVAILABLE);
        let mixed = bytes(Pool::Mixed);
        bytes(Pool::Class(FLASH)).saturating_add(bytes(Pool::Class(HDD))) < mixed - mixed / UNUSED_PARTS
    }

    pub(super) fn data_bytes(&self, pool: Pool, protection: Protection, measure: Measure) -> u64 {
        let parity = protection.parity as usize;
        let blocks = self.data_max(pool, protection.parity) as usize + parity;
        let lanes = self.lanes_by_domain(pool, protection.per_domain().min(blocks), measure).concat();
        fold(lanes, blocks).into_iter().skip(parity).fold(0, u64::saturating_add)
    }

    fn lanes_by_domain(&self, pool: Pool, count: usize, measure: Measure) -> Vec<Vec<u64>> {
        let rooms = |domain| drives(domain).map(|drive| room(drive, pool, measure)).collect();
        self.domains().map(|domain| fold(rooms(domain), count)).collect()
    }
}

fn usable(disks: &[Disk], pool: Pool) -> impl Iterator<Item = &Disk> {
    disks.iter().filter(move |disk| disk.is_alive && pool.has(disk.storage_class))
}

pub(super) fn room(drive: &[Disk], pool: Pool, measure: Measure) -> u64 {
    usable(drive, pool).map(measure).fold(0, u64::saturating_add)
}

/// Makes `count` lanes as even as they can be. The longest comes first.
fn fold(mut rooms: Vec<u64>, count: usize) -> Vec<u64> {
    rooms.sort_unstable_by(|a, b| b.cmp(a));
    let mut left = rooms.iter().copied().fold(0, u64::saturating_add);
    rooms.resize(count, 0);
    for (index, lane) in rooms.iter_mut().enumerate() {
        *lane = left.div_ceil((count - index) as u64).max(*lane);
        left = left.saturating_sub(*lane);
    }
    rooms
}

fn shortest(lanes: &[u64]) -> u64 {
    lanes.last().copied().unwrap_or(0)
}
