//! The stages of a disk scrub, and how far the disk is trusted during the scrub (ADR 0090).

use crate::limits::SHARDS;
use crate::pb::{self, ScrubReason};

impl pb::DiskScrub {
    /// Returns whether all blocks that files have on the disk have been checked.
    pub fn is_checked(&self) -> bool {
        self.shards_checked >= SHARDS.into()
    }

    /// Returns whether the disk may hold blocks that no shard references. Such blocks are erased after the
    /// check.
    pub fn sweeps(&self) -> bool {
        self.reason() != ScrubReason::Requested
    }

    pub fn is_done(&self) -> bool {
        self.is_checked() && (!self.sweeps() || self.shards_swept >= SHARDS.into())
    }
}

impl pb::BlockServiceInfo {
    /// Returns whether there is evidence that the disk is missing blocks, and its scrub has not identified
    /// all of them yet.
    pub fn is_unverified(&self) -> bool {
        self.scrub.is_some_and(|scrub| scrub.reason() >= ScrubReason::Damaged && !scrub.is_checked())
    }

    /// Returns whether some block on the disk may currently be unreadable.
    pub fn may_lack_blocks(&self) -> bool {
        !crate::flags::readable(self.flags) || self.reported_blocks > 0 || self.is_unverified()
    }

    /// Returns the number of I/O errors that were not followed by a successful probe.
    pub fn open_errors(&self) -> u64 {
        self.io_errors.saturating_sub(self.io_errors_overcome)
    }
}
