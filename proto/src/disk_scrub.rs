//! The steps of the scrub of one disk, and what the disk counts for meanwhile (ADR 0090).

use crate::limits::SHARDS;
use crate::pb::{self, ScrubReason};

impl pb::DiskScrub {
    /// Whether all blocks that files have on the disk were checked.
    pub fn is_checked(&self) -> bool {
        self.shards_checked >= SHARDS.into()
    }

    /// Whether the disk may have blocks that no shard knows, which are erased after the check.
    pub fn sweeps(&self) -> bool {
        self.reason() != ScrubReason::Requested
    }

    pub fn is_done(&self) -> bool {
        self.is_checked() && (!self.sweeps() || self.shards_swept >= SHARDS.into())
    }
}

impl pb::BlockServiceInfo {
    /// Whether there is evidence that the disk lacks blocks, and its scrub has not found all of them yet.
    pub fn is_unverified(&self) -> bool {
        self.scrub.is_some_and(|scrub| scrub.reason() >= ScrubReason::Damaged && !scrub.is_checked())
    }

    /// Whether any block on the disk may be impossible to read now.
    pub fn may_lack_blocks(&self) -> bool {
        !crate::flags::readable(self.flags) || self.reported_blocks > 0 || self.is_unverified()
    }

    /// The input/output errors that no successful probe has followed.
    pub fn open_errors(&self) -> u64 {
        self.io_errors.saturating_sub(self.io_errors_overcome)
    }
}
