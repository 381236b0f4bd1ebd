//! Tracks which file contents a backup bucket may still lack (BK-6).

use std::collections::BTreeSet;
use std::time::Duration;

use eggs_proto::limits::CLOCK_AHEAD_MAX;
use eggs_proto::{BlockServiceId, ShardId, Time};

use super::BackupWriter;
use crate::place::BackupStorage;

/// Maximum time by which a file's timestamp may lag behind an instant that other hosts have already passed,
/// if a new leader with a slow clock publishes the file.
const LATE_MAX: Duration = CLOCK_AHEAD_MAX.saturating_mul(2);

impl<P: BackupStorage> BackupWriter<P> {
    /// Returns the instant up to which the bucket has the contents of all files. The result is [`Time::ZERO`]
    /// until the first copy is complete, including after the writer has started from scratch.
    pub fn complete_at(&self) -> Time {
        Time(self.draft.complete_at)
    }

    /// Returns whether the bucket has the file contents for all log entries read so far, and is complete as
    /// of `not_before` or later.
    pub fn has_contents(&self, not_before: Time) -> bool {
        let complete_at = self.complete_at();
        !complete_at.is_unset() && complete_at >= not_before.max(self.latest_clock())
    }

    /// Returns the written-off disks whose spans could not be copied. Those spans count as lost, so they do not
    /// hold back [`BackupWriter::complete_at`].
    pub fn skipped_disks(&self) -> BTreeSet<BlockServiceId> {
        self.draft.skipped_disks.iter().copied().map(BlockServiceId).collect()
    }

    /// Sets the skipped disks for the next manifest.
    pub fn set_skipped_disks(&mut self, disks: &BTreeSet<BlockServiceId>) {
        self.draft.skipped_disks = disks.iter().map(|disk| disk.0).collect();
    }

    /// Returns where to search for spans without a copy in the bucket, assuming that every span had a copy as
    /// of `complete_at`. On the returned shards, the search must cover every file that has changed since the
    /// returned instant.
    pub fn uncopied_since(&self, complete_at: Time) -> (Time, Vec<ShardId>) {
        let since = Time(complete_at.0.saturating_sub(LATE_MAX.as_nanos() as u64));
        let changed = self.groups.iter().filter(|(_, stored)| Time(stored.clock) >= since);
        (since, changed.filter_map(|(group, _)| group.shard()).collect())
    }
}
