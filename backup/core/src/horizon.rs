//! How long garbage waits for backups (BK-2).
//!
//! Whatever gives up a block makes it garbage of an expired eden file (SH-17). A cut that has the expiry no longer needs the block.
//! The horizon is one instant for each shard, because a new leader with a slow clock may add entries before a cut that was made already.

use std::collections::BTreeMap;

use eggs_proto::backups::OVERDUE_AFTER;
use eggs_proto::{GroupId, Time, pb};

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
        // Without this limit, a cluster whose backups fail could never free space.
        let waited = Time(now.0.saturating_sub(OVERDUE_AFTER.as_nanos() as u64));
        let disks = self.of_disks(shard, now).max(waited);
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

#[cfg(test)]
mod tests {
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

    #[test]
    fn only_garbage_in_buckets_waits_for_more_than_an_hour() {
        let promises =
            Promises { disks: vec![promise(50, 60)], bucket: Some(promise(20, 60)), are_disks_full: false };
        let horizon = promises.horizon(SHARD, Time(900).saturating_add(OVERDUE_AFTER));
        assert_eq!((horizon.disks, horizon.buckets), (900, 20));
    }
}
