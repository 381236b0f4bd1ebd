//! The limits of backups, and when they are too old.
//!
//! Ages go by [`pb::BackupReport::now`] and [`pb::BackupReport::stalled_ns`], never by the map's own time. That is of another clock, and
//! it goes on in a map that is kept while its version stays.

use std::time::Duration;

use crate::{Time, flags, pb};

const HOUR: Duration = Duration::from_secs(3600);

/// A backup survives the loss of two disks, as files do by default.
pub const DISK_PLACES: usize = 3;
/// A disk that has lacked changes for this long is late. A janitor or a place that has just started gets as long.
pub const LATE_AFTER: Duration = Duration::from_secs(300);
/// After this time garbage no longer waits for the disks' backups (BK-2).
pub const OVERDUE_AFTER: Duration = HOUR;
/// The longest hold of a drill. It ends before garbage stops waiting.
pub const HOLD_MAX: Duration = Duration::from_secs(50 * 60);
/// For how long a bucket keeps a cut, unless people choose a time from `KEEP_MIN` to `KEEP_MAX`.
pub const KEEP_DEFAULT: Duration = HOUR.saturating_mul(7 * 24);
pub const KEEP_MIN: Duration = HOUR;
/// A writer has all manifests of its place in memory, one for each day.
pub const KEEP_MAX: Duration = HOUR.saturating_mul(366 * 24);

/// Whether the janitor may choose it as one of the [`DISK_PLACES`].
pub fn takes_backups(disk: &pb::BlockServiceInfo) -> bool {
    flags::writable(disk.flags) && !flags::is_bucket(disk.flags) && !disk.read_only
}

/// What the chosen janitor has last reported. `None`: no janitor has, or the cluster's level has no backups.
pub fn report(map: &pb::ClusterMapReply) -> Option<&pb::BackupReport> {
    map.backup_settings.as_ref()?;
    map.janitor.as_ref()?.backups.as_ref()
}

/// The garbage that may go whatever the backups have: that on disks, after [`OVERDUE_AFTER`]. Otherwise a cluster whose backups fail
/// could never free space.
pub fn horizon_without_promises(now: Time) -> pb::GarbageHorizon {
    pb::GarbageHorizon { disks: now.0.saturating_sub(OVERDUE_AFTER.as_nanos() as u64), buckets: 0 }
}

/// Whether no disk has got a backup for [`OVERDUE_AFTER`]. Balancing and restriping must stop then, because the blocks that they give
/// up are erased although the last backup names them.
pub fn are_overdue(map: &pb::ClusterMapReply) -> bool {
    let (Some(settings), Some(report)) = (&map.backup_settings, report(map)) else { return false };
    let stalled = Duration::from_nanos(report.stalled_ns);
    let newest = report.newest_on_disks(settings);
    // The registry counts from the start of the janitor, or from its own. The places remember more.
    let is_old = !newest.is_unset() && Time(report.now).since(newest) >= OVERDUE_AFTER;
    stalled >= OVERDUE_AFTER || stalled >= LATE_AFTER && is_old
}

/// Whether the cluster was restored, and no admin has resumed collection since. Missing disks may still come back (RG-39).
pub fn awaits_review(map: &pb::ClusterMapReply) -> bool {
    map.backup_settings.as_ref().is_some_and(|settings| settings.unreviewed.is_some())
}

/// Whether disks have backups, and the janitor has not compared any with the cluster since its start.
pub fn are_unchecked(map: &pb::ClusterMapReply) -> bool {
    let has_ended = |report: &pb::BackupReport| {
        Duration::from_nanos(report.stalled_ns) >= LATE_AFTER
            || report.places.iter().any(|place| place.current_at != 0)
    };
    map.backup_settings.is_some()
        && map.block_services.iter().any(|disk| disk.backup_bytes > 0)
        && !report(map).is_some_and(has_ended)
}

/// Whether the cluster is of `restore --read-only` (BK-9).
pub fn is_read_only(map: &pb::ClusterMapReply) -> bool {
    map.backup_settings.as_ref().is_some_and(|settings| settings.is_read_only)
}

/// Why such a cluster refuses a change.
pub const READ_ONLY: &str = "permission denied: this cluster is a read-only restore";

impl pb::BackupSettings {
    /// Backups of other lines up to this cut are no news to the registry.
    pub fn known_until(&self) -> Time {
        let restored = self.unreviewed.map_or(0, |restore| restore.cut);
        Time(self.superseded_until.max(restored).max(self.newer.map_or(0, |newer| newer.cut)))
    }

    /// The newer backup, unless a restore has knowingly passed over it. Giving it up needs a consent of its own.
    pub fn unexpected_newer(&self) -> Option<pb::NewerBackup> {
        self.newer.filter(|_| self.unreviewed.is_none_or(|restore| restore.has_missed_newer))
    }

    /// Whether this block service is the bucket that is a place.
    pub fn has_bucket(&self, block_service: u64) -> bool {
        self.bucket.as_ref().is_some_and(|bucket| bucket.block_service == block_service)
    }
}

impl pb::BackupReport {
    /// The latest instant up to which some disk has all changes. Unset: none has a backup.
    pub fn newest_on_disks(&self, settings: &pb::BackupSettings) -> Time {
        let disks = self.places.iter().filter(|place| !settings.has_bucket(place.block_service));
        disks.map(pb::BackupPlace::has_all_until).max().unwrap_or(Time::ZERO)
    }
}

impl pb::BackupPlace {
    /// The instant up to which it is known to have all changes. Unset: it has no backup.
    pub fn has_all_until(&self) -> Time {
        Time(self.current_at.max(self.cut))
    }
}
