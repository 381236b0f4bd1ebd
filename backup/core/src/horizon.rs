//! How long garbage waits for backups (BK-2).
//!
//! Whatever gives up a block makes it garbage of an expired eden file (SH-17). A cut that has the expiry no longer needs the block.
//! The horizon is one instant for each shard, because a new leader with a slow clock may add entries before a cut that was made already.
//!
//! A horizon stays right however old it is: the cuts that were promised then have all entries up to it, and so has every later cut. So the
//! chosen janitor may publish it for the others.

use std::collections::BTreeMap;

use eggs_proto::backups::horizon_without_promises;
use eggs_proto::{GroupId, ShardId, Time, pb};

/// What one place needs. The default is that of a place without a cut: its first one may name any block.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Promise {
    /// For each group, the instant up to which the promised cuts have all entries that it will ever have.
    complete: BTreeMap<GroupId, Time>,
    /// The last round has failed, and no other has begun.
    pub is_failing: bool,
}

impl Promise {
    pub fn of(manifest: &pb::BackupManifest) -> Promise {
        let complete =
            |group: &pb::BackupGroup| (GroupId(group.group as u16), Time(group.clock.min(manifest.cut)));
        Promise { complete: manifest.groups.iter().map(complete).collect(), is_failing: false }
    }

    fn of_group(&self, group: GroupId) -> Time {
        self.complete.get(&group).copied().unwrap_or(Time::ZERO)
    }
}

/// The promises of all places.
#[derive(Debug, Clone, Default)]
pub struct Promises {
    pub disks: Vec<Promise>,
    pub bucket: Option<Promise>,
    /// Writers find no room on the disks.
    pub are_disks_full: bool,
}

impl Promises {
    /// The garbage that a shard may list. `now` is when the promises were collected: a round that begins later has a later cut.
    pub fn horizon(&self, shard: GroupId, now: Time) -> pb::GarbageHorizon {
        self.with_buckets(shard, self.of_disks(shard, now).max(waited(now)))
    }

    /// Adds the horizons of all shards to a report. They leave out the limit of waiting, so that an idle cluster's map stays the same.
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

    /// A failing place counts only if all fail.
    fn of_disks(&self, shard: GroupId, now: Time) -> Time {
        let working = self.disks.iter().filter(|promise| !promise.is_failing);
        match working.map(|promise| promise.of_group(shard)).min() {
            Some(horizon) => horizon,
            None if self.are_disks_full => now,
            None => self.disks.iter().map(|promise| promise.of_group(shard)).min().unwrap_or(Time::ZERO),
        }
    }
}

/// The horizon of a janitor that makes no backups, from a report of any age.
///
/// Time moves only the horizon of disks. An old report does not know of a bucket that has become a place since.
pub fn published(report: Option<&pb::BackupReport>, shard: GroupId, now: Time) -> pb::GarbageHorizon {
    let of_shard = |horizons: &[u64]| horizons.get(usize::from(shard.0)).copied().unwrap_or(0);
    let disks = report.map_or(0, |report| of_shard(&report.disk_horizons));
    let buckets = report.map_or(0, |report| of_shard(&report.bucket_horizons));
    pb::GarbageHorizon { disks: disks.max(waited(now).0), buckets }
}

/// Garbage on disks from before this instant waits no longer.
fn waited(now: Time) -> Time {
    Time(horizon_without_promises(now).disks)
}

#[cfg(test)]
mod tests {
    use eggs_proto::backups::OVERDUE_AFTER;

    use super::*;

    const SHARD: GroupId = GroupId(3);

    fn promise(cut: u64, clock: u64) -> Promise {
        let groups = vec![pb::BackupGroup { group: SHARD.0.into(), clock, ..Default::default() }];
        Promise::of(&pb::BackupManifest { cut, groups, ..Default::default() })
    }

    fn failing(promise: Promise) -> Promise {
        Promise { is_failing: true, ..promise }
    }

    #[test]
    fn garbage_on_disks_waits_for_the_oldest_working_place() {
        let cases = [
            ("the cut", vec![promise(50, 60)], false, 50),
            ("the last entry", vec![promise(50, 40)], false, 40),
            ("the oldest", vec![promise(50, 60), promise(30, 60)], false, 30),
            ("a new place", vec![promise(50, 60), Promise::default()], false, 0),
            ("one fails", vec![promise(50, 60), failing(promise(30, 60))], false, 50),
            ("all fail", vec![failing(promise(50, 60)), failing(promise(30, 60))], false, 30),
            ("all fail on full disks", vec![failing(promise(50, 60))], true, 100),
            ("full disks", vec![promise(50, 60)], true, 50),
            ("no place", vec![], false, 0),
        ];
        for (case, disks, are_disks_full, expected) in cases {
            let horizon = Promises { disks, bucket: None, are_disks_full }.horizon(SHARD, Time(100));
            assert_eq!((horizon.disks, horizon.buckets), (expected, expected), "{case}");
        }
    }

    /// BK-2. The cuts move on, and a bucket becomes a place.
    #[test]
    fn a_report_of_any_age_lets_no_more_go_than_the_present_promises() {
        let promises =
            |cut, bucket| Promises { disks: vec![promise(cut, cut)], bucket, are_disks_full: false };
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
    fn without_a_report_only_disks_stop_waiting() {
        let horizon = published(None, SHARD, Time(900).saturating_add(OVERDUE_AFTER));
        assert_eq!((horizon.disks, horizon.buckets), (900, 0));
    }

    #[test]
    fn only_garbage_in_buckets_waits_for_more_than_an_hour() {
        let promises =
            Promises { disks: vec![promise(50, 60)], bucket: Some(promise(20, 60)), are_disks_full: false };
        let horizon = promises.horizon(SHARD, Time(900).saturating_add(OVERDUE_AFTER));
        assert_eq!((horizon.disks, horizon.buckets), (900, 20));
    }
}
