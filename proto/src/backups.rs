//! Limits for backups, and the rules for when backups are overdue.
//!
//! Ages are computed from [`pb::BackupReport::now`] and [`pb::BackupReport::stalled_ns`], never from the
//! map's own time. The map's time comes from a different clock, and keeps advancing in a cached map whose
//! version has not changed.

use std::time::Duration;

use crate::{Time, flags, pb};

const HOUR: Duration = Duration::from_secs(3600);

/// Number of disks that store each backup, so that a backup survives the loss of two disks, as files do by
/// default.
pub const DISK_PLACES: usize = 3;
/// How long a disk's backup may lack changes before it counts as late. A janitor or backup target that has
/// just started gets the same amount of time.
pub const LATE_AFTER: Duration = Duration::from_secs(300);
/// How long garbage waits for the backups on disks before it is erased anyway (BK-2).
pub const OVERDUE_AFTER: Duration = HOUR;
/// Maximum time for which a restore drill can protect a backup from removal. Shorter than `OVERDUE_AFTER`, so
/// the protection ends before garbage is erased regardless of backups.
pub const HOLD_MAX: Duration = Duration::from_secs(50 * 60);
/// How long a bucket keeps a cut (a backup instant) by default. An admin can choose a time from `KEEP_MIN` to
/// `KEEP_MAX`.
pub const KEEP_DEFAULT: Duration = HOUR.saturating_mul(7 * 24);
pub const KEEP_MIN: Duration = HOUR;
/// Maximum time for which a bucket keeps a restore point (cut). Limited because a backup writer keeps all
/// manifests of its target in memory, one for each day.
pub const KEEP_MAX: Duration = HOUR.saturating_mul(366 * 24);

/// Returns whether the janitor may choose `disk` as one of the [`DISK_PLACES`] disks that store backups.
pub fn takes_backups(disk: &pb::BlockServiceInfo) -> bool {
    flags::writable(disk.flags) && !flags::is_bucket(disk.flags) && !disk.read_only
}

/// Returns the last backup report of the chosen (lead) janitor. Returns `None` if no janitor has reported, or
/// if the cluster's feature level does not support backups.
pub fn report(map: &pb::ClusterMapReply) -> Option<&pb::BackupReport> {
    map.backup_settings.as_ref()?;
    map.janitor.as_ref()?.backups.as_ref()
}

/// Returns the cutoff (horizon) for garbage that may be erased regardless of the state of the backups:
/// garbage on disks that is older than [`OVERDUE_AFTER`]. Without this, a cluster whose backups fail could
/// never free space.
pub fn unconditional_horizon(now: Time) -> pb::GarbageHorizon {
    pb::GarbageHorizon { disks: now.0.saturating_sub(OVERDUE_AFTER.as_nanos() as u64), buckets: 0 }
}

/// Returns whether no disk has received a backup for [`OVERDUE_AFTER`]. Balancing and restriping must then
/// stop, because the blocks that they release are erased even though the last backup refers to them.
pub fn are_overdue(map: &pb::ClusterMapReply) -> bool {
    let (Some(settings), Some(report)) = (&map.backup_settings, report(map)) else { return false };
    let stalled = Duration::from_nanos(report.stalled_ns);
    let newest = report.newest_on_disks(settings);
    // The registry measures how long backups have stalled only since the janitor's start or its own start.
    // The timestamps of the backup targets reach back further.
    let is_old = !newest.is_unset() && Time(report.now).since(newest) >= OVERDUE_AFTER;
    stalled >= OVERDUE_AFTER || stalled >= LATE_AFTER && is_old
}

/// Returns whether the cluster was restored and no admin has resumed collection since. Missing disks may
/// still come back (RG-39).
pub fn awaits_review(map: &pb::ClusterMapReply) -> bool {
    map.backup_settings.as_ref().is_some_and(|settings| settings.unreviewed.is_some())
}

/// Returns whether disks hold backups that the janitor has not yet compared with the cluster since it
/// started.
pub fn are_unchecked(map: &pb::ClusterMapReply) -> bool {
    let has_ended = |report: &pb::BackupReport| {
        Duration::from_nanos(report.stalled_ns) >= LATE_AFTER
            || report.places.iter().any(|place| place.current_at != 0)
    };
    map.backup_settings.is_some()
        && map.block_services.iter().any(|disk| disk.backup_bytes > 0)
        && !report(map).is_some_and(has_ended)
}

/// Returns whether the cluster was created by `restore --read-only` (BK-9).
pub fn is_read_only(map: &pb::ClusterMapReply) -> bool {
    map.backup_settings.as_ref().is_some_and(|settings| settings.is_read_only)
}

/// The error message with which a read-only restore rejects a change.
pub const READ_ONLY: &str = "permission denied: this cluster is a read-only restore";

impl pb::BackupSettings {
    /// Returns the backup instant (cut) up to which the registry has already accounted for backups from other
    /// lineages of this cluster.
    pub fn known_until(&self) -> Time {
        let restored = self.unreviewed.map_or(0, |restore| restore.cut);
        Time(self.superseded_until.max(restored).max(self.newer.map_or(0, |newer| newer.cut)))
    }

    /// Returns the backup that is newer than the cluster's metadata, unless a restore deliberately skipped
    /// it. Discarding that backup requires a separate confirmation.
    pub fn unexpected_newer(&self) -> Option<pb::NewerBackup> {
        self.newer.filter(|_| self.unreviewed.is_none_or(|restore| restore.has_missed_newer))
    }

    /// Returns whether this block service is the bucket that stores backups.
    pub fn has_bucket(&self, block_service: u64) -> bool {
        self.bucket.as_ref().is_some_and(|bucket| bucket.block_service == block_service)
    }
}

impl pb::BackupReport {
    /// Returns the latest instant up to which some disk has all changes. The time is unset if no disk has a
    /// backup.
    pub fn newest_on_disks(&self, settings: &pb::BackupSettings) -> Time {
        let disks = self.places.iter().filter(|place| !settings.has_bucket(place.block_service));
        disks.map(pb::BackupPlace::has_all_until).max().unwrap_or(Time::ZERO)
    }
}

impl pb::BackupPlace {
    /// Returns the instant up to which this backup target is known to have all changes. The time is unset if
    /// the target has no backup.
    pub fn has_all_until(&self) -> Time {
        Time(self.current_at.max(self.cut))
    }
}
