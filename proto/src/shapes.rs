//! The meaning of the messages that describe layouts and drives. `eggs_rules::hardware` chooses the layouts.

use crate::limits::{CLASS_FLASH, CLASS_HDD, DATA_BLOCKS_MAX};
use crate::pb;
use crate::policy::mirror_bytes_max;

/// Number of data blocks in a stripe if there are enough drives. If twice the number of parity blocks is
/// more, that is used instead.
const DATA_BLOCKS: u32 = 4;

impl pb::BlockServiceInfo {
    /// Returns an id that is equal for all disks on the same drive.
    pub fn drive(&self) -> u64 {
        if self.shares_drive_with == 0 { self.id } else { self.shares_drive_with }
    }
}

impl pb::SpanLayout {
    pub fn blocks(self) -> u32 {
        self.data.saturating_add(self.parity)
    }
}

impl pb::Fitting {
    pub fn new(fit: pb::Fit, parity_min: u32) -> pb::Fitting {
        pb::Fitting { fit: fit.into(), parity_min, data_min: 0 }
    }
}

/// Returns the maximum number of data blocks for this parity. Without parity the maximum is 1, because
/// striping would only make a file depend on more drives.
pub fn data_max(parity: u32) -> u32 {
    if parity == 0 { 1 } else { parity.saturating_mul(2).clamp(DATA_BLOCKS, DATA_BLOCKS_MAX) }
}

/// The disks among which a span is placed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum DiskPool {
    Class(u32),
    /// Flash and hard disks together.
    Mixed,
}

impl DiskPool {
    /// Returns the pool of all disks that a span may use.
    pub fn of(fit: pb::Fit, storage_class: u32) -> DiskPool {
        let may_mix = fit == pb::Fit::AnyClass && DiskPool::Mixed.has(storage_class);
        if may_mix { DiskPool::Mixed } else { DiskPool::Class(storage_class) }
    }

    pub fn has(self, storage_class: u32) -> bool {
        match self {
            DiskPool::Class(class) => class == storage_class,
            DiskPool::Mixed => [CLASS_FLASH, CLASS_HDD].map(u32::from).contains(&storage_class),
        }
    }
}

impl pb::Shape {
    /// Returns the pool of disks that may hold the blocks of spans with this shape.
    pub fn pool(&self) -> DiskPool {
        DiskPool::of(self.fit(), self.storage_class)
    }

    pub fn is_fitted(&self) -> bool {
        self.fit() != pb::Fit::Exact
    }

    /// Returns whether shards index the files with spans of this shape, because such spans are likely to be
    /// spread or re-encoded. Stored rows depend on the result.
    pub fn is_listed(&self) -> bool {
        let is_narrow = self.parity < 2 || !self.is_small && self.data < data_max(self.parity);
        self.is_under_spread() || self.is_fitted() && is_narrow
    }

    /// Returns a valid size for spans of this shape that needs almost no free space.
    pub fn nominal_size(&self) -> u32 {
        mirror_bytes_max(self.storage_class) + u32::from(!self.is_small)
    }
}
