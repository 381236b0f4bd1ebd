//! Computes the garbage horizon: the instant up to which garbage blocks can be erased without damaging a
//! backup (BK-2).
//!
//! Every operation that releases a block turns it into garbage of an expired unfinished (eden) file (SH-17).
//! A backup whose point in time (its cut) includes the expiry no longer needs the block. Each shard has its
//! own horizon, because a new leader with a slow clock may add log entries with times before a cut that was
//! already made.
//!
//! A horizon remains safe however old it is: the backups that were guaranteed to be restorable when it was
//! computed contain all log entries up to the horizon, and so does every later backup. The janitor that
//! writes the backups can therefore publish the horizon for the other janitors.

use std::collections::BTreeMap;

use eggs_proto::backups::unconditional_horizon;
use eggs_proto::{GroupId, ShardId, Time, pb};

/// Describes which garbage blocks must be kept for the backups on one disk or bucket. The default value
/// represents a disk or bucket without a backup yet, whose first backup may reference any block.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BackupPromise {
    /// For each group, the instant up to which the backups that must stay restorable contain every log entry
    /// that the group will ever have.
    complete: BTreeMap<GroupId, Time>,
    /// Whether the last attempt to write a backup to this disk or bucket failed, and no new attempt has
    /// started.
    pub is_failing: bool,
}

impl BackupPromise {
    pub fn of(manifest: &pb::BackupManifest) -> BackupPromise {
        let complete =
            |group: &pb::BackupGroup| (GroupId(group.group as u16), Time(group.clock.min(manifest.cut)));
        BackupPromise { complete: manifest.groups.iter().map(complete).collect(), is_failing: false }
    }

    fn of_group(&self, group: GroupId) -> Time {
        self.complete.get(&group).copied().unwrap_or(Time::ZERO)
    }
}

/// Describes which garbage blocks must be kept for the backups on all disks and in the bucket.
#[derive(Debug, Clone, Default)]
pub struct BackupPromises {
    pub disks: Vec<BackupPromise>,
    pub bucket: Option<BackupPromise>,
    /// Whether the disks are too full for writers to find free space.
    pub are_disks_full: bool,
}

impl BackupPromises {
    /// Returns the instant (horizon) up to which `shard` may list garbage for erasure. `now` must be the time
    /// at which the backups' requirements were collected, because any backup that starts after that captures
    /// a later instant.
    pub fn horizon(&self, shard: GroupId, now: Time) -> pb::GarbageHorizon {
        self.with_buckets(shard, self.of_disks(shard, now).max(wait_limit(now)))
    }

    /// Adds the garbage horizons of all shards to `report`. The published horizons ignore the limit on how
    /// long backups may delay erasure, so that the cluster map of an idle cluster does not change.
    pub fn publish(&self, report: &mut pb::BackupReport, now: Time) {
        let horizon = |shard| self.with_buckets(shard, self.of_disks(shard, now));
        let horizons = ShardId::all().map(GroupId::from).map(horizon);
        (report.disk_horizons, report.bucket_horizons) =
            horizons.map(|horizon| (horizon.disks, horizon.buckets)).unzip();
    }

    fn with_buckets(&self, shard: GroupId, disks: Time) -> pb::GarbageHorizon {
        let buckets = self.bucket.as_ref().map_or(disks, |bucket| bucket.of_group(shard).min(disks));
        pb::GarbageHorizon { disks: disks.0, buckets: buckets.0 }
    }

    /// Returns the instant up to which the backups on disks allow the garbage of `shard` to be erased. Disks
    /// whose backups are failing are ignored, unless all are failing.
    fn of_disks(&self, shard: GroupId, now: Time) -> Time {
        let working = self.disks.iter().filter(|promise| !promise.is_failing);
        match working.map(|promise| promise.of_group(shard)).min() {
            Some(horizon) => horizon,
            None if self.are_disks_full => now,
            None => self.disks.iter().map(|promise| promise.of_group(shard)).min().unwrap_or(Time::ZERO),
        }
    }
}

/// Returns the instant (horizon) up to which a janitor that does not write backups may erase garbage, based
/// on a `report` of any age.
///
/// Only the horizon for disks advances with time. The horizon for buckets must not, because a bucket may have
/// started to store backups since the report was made.
pub fn published(report: Option<&pb::BackupReport>, shard: GroupId, now: Time) -> pb::GarbageHorizon {
    let of_shard = |horizons: &[u64]| horizons.get(usize::from(shard.0)).copied().unwrap_or(0);
    let disks = report.map_or(0, |report| of_shard(&report.disk_horizons));
    let buckets = report.map_or(0, |report| of_shard(&report.bucket_horizons));
    pb::GarbageHorizon { disks: disks.max(wait_limit(now).0), buckets }
}

/// Returns the instant before which garbage on disks may be erased regardless of backups.
fn wait_limit(now: Time) -> Time {
    Time(unconditional_horizon(now).disks)
}

#[cfg(test)]
mod tests {
    use eggs_proto::backups::OVERDUE_AFTER;

    use super::*;

    const SHARD: GroupId = GroupId(3);

    fn promise(cut: u64, clock: u64) -> BackupPromise {
        let groups = vec![pb::BackupGroup { group: SHARD.0.into(), clock, ..Default::default() }];
        BackupPromise::of(&pb::BackupManifest { cut, groups, ..Default::default() })
    }

    fn failing(promise: BackupPromise) -> BackupPromise {
        BackupPromise { is_failing: true, ..promise }
    }

    #[test]
    fn garbage_collection_on_disks_waits_for_the_oldest_working_backup_destination() {
        let cases = [
            ("the cut", vec![promise(50, 60)], false, 50),
            ("the last entry", vec![promise(50, 40)], false, 40),
            ("the oldest", vec![promise(50, 60), promise(30, 60)], false, 30),
            ("a new place", vec![promise(50, 60), BackupPromise::default()], false, 0),
            ("one fails", vec![promise(50, 60), failing(promise(30, 60))], false, 50),
            ("all fail", vec![failing(promise(50, 60)), failing(promise(30, 60))], false, 30),
            ("all fail on full disks", vec![failing(promise(50, 60))], true, 100),
            ("full disks", vec![promise(50, 60)], true, 50),
            ("no place", vec![], false, 0),
        ];
        for (case, disks, are_disks_full, expected) in cases {
            let horizon = BackupPromises { disks, bucket: None, are_disks_full }.horizon(SHARD, Time(100));
            assert_eq!((horizon.disks, horizon.buckets), (expected, expected), "{case}");
        }
    }

    /// Checks BK-2 while the cuts advance and a bucket becomes a place.
    #[test]
    fn stale_backup_report_never_lets_more_garbage_be_collected_than_a_fresh_one() {
        let promises =
            |cut, bucket| BackupPromises { disks: vec![promise(cut, cut)], bucket, are_disks_full: false };
        let history = [promises(30, None), promises(50, None), promises(70, Some(promise(60, 60)))];
        let mut reports = vec![None, Some(pb::BackupReport::default())];
        for present in history {
            let mut report = pb::BackupReport::default();
            present.publish(&mut report, Time(100));
            assert_eq!(published(Some(&report), SHARD, Time(100)), present.horizon(SHARD, Time(100)));
            assert_eq!(published(Some(&report), GroupId(4), Time(100)), pb::GarbageHorizon::default());
            reports.push(Some(report));
            for now in [Time(100), Time(900).saturating_add(OVERDUE_AFTER)] {
                let allowed = present.horizon(SHARD, now);
                for report in &reports {
                    let used = published(report.as_ref(), SHARD, now);
                    assert!(used.disks <= allowed.disks && used.buckets <= allowed.buckets, "{used:?}");
                }
            }
        }
    }

    #[test]
    fn without_a_backup_report_garbage_collection_advances_on_disks_but_not_in_buckets() {
        let horizon = published(None, SHARD, Time(900).saturating_add(OVERDUE_AFTER));
        assert_eq!((horizon.disks, horizon.buckets), (900, 0));
    }

    #[test]
    fn overdue_backup_delays_garbage_collection_beyond_an_hour_only_in_buckets() {
        let promises = BackupPromises {
            disks: vec![promise(50, 60)],
            bucket: Some(promise(20, 60)),
            are_disks_full: false,
        };
        let horizon = promises.horizon(SHARD, Time(900).saturating_add(OVERDUE_AFTER));
        assert_eq!((horizon.disks, horizon.buckets), (900, 20));
    }
}
