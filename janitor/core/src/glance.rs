//! Which files of a large directory tiering examines again (TI-6).
//!
//! To examine a file takes two requests. So a directory that has changed, or in which a file has come of age, gets only a glance: its
//! listing shows which files are new or have reached the age of a policy. The listing does not show that a file got other spans. So a
//! thorough look follows, after a time that grows with the directory.

use std::collections::BTreeSet;
use std::time::Duration;

use eggs_proto::{InodeId, Time, pb};

/// Thorough looks at one directory examine this many files for each interval. Smaller directories get no glances.
const FILES_PER_INTERVAL: u64 = 1024;
/// A directory with more unfinished files gets no glances (JA-5).
pub const UNFINISHED_MAX: usize = 1024;
/// A name may appear this much later than its time says.
const LATE_NAMES: Duration = Duration::from_secs(10);

/// What the last look at a large directory has left.
#[derive(Debug, Clone)]
pub struct Glance {
    /// When the last look began.
    since: Time,
    pub thorough_at: Time,
    /// Files whose steps have failed, that a need keeps on the disks, or that have pieces.
    unfinished: BTreeSet<InodeId>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Sight {
    Examine,
    /// The file reaches the age of a policy at this time.
    Later(Time),
    Done,
}

impl Glance {
    /// After a thorough look at this many files. `None` if the next look should be thorough, too.
    pub fn after_thorough(began: Time, files: u64, interval: Duration) -> Option<Glance> {
        let intervals = u32::try_from(files / FILES_PER_INTERVAL).unwrap_or(u32::MAX);
        let thorough_at = began.saturating_add(interval.saturating_mul(intervals));
        (intervals > 1).then(|| Glance { since: began, thorough_at, unfinished: BTreeSet::new() })
    }

    /// Notes what a look of either kind has left.
    pub fn looked(self, began: Time, unfinished: BTreeSet<InodeId>) -> Option<Glance> {
        (unfinished.len() < UNFINISHED_MAX).then_some(Glance { since: began, unfinished, ..self })
    }

    /// Judges a file that was made at `made_at`, and whose name began or ended at `named_at`.
    pub fn at(&self, file: InodeId, made_at: Time, named_at: Time, tiers: &pb::Tiers, now: Time) -> Sight {
        if made_at.max(named_at).saturating_add(LATE_NAMES) > self.since || self.unfinished.contains(&file) {
            return Sight::Examine;
        }
        let ages = [tiers.copies_at(), tiers.drops_at()].into_iter().flatten();
        let times = ages.map(|age| Time(made_at.0.saturating_add(age)));
        match times.filter(|&time| time > self.since).min() {
            Some(time) if time <= now => Sight::Examine,
            Some(time) => Sight::Later(time),
            None => Sight::Done,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    fn minute(minute: u64) -> Time {
        Time(minute * 60_000_000_000)
    }

    #[test]
    fn a_glance_examines_what_is_new_unfinished_or_of_age() {
        let tiers = pb::Tiers { cloud_ns: Some(minute(10).0), local_ns: Some(minute(50).0), spill: None };
        let glance = Glance::after_thorough(minute(100), 10_240, MINUTE).unwrap();
        let glance = glance.looked(minute(100), [InodeId(9)].into()).unwrap();
        assert_eq!(glance.thorough_at, minute(110));
        for (file, made, named, sight) in [
            (1, 1, 1, Sight::Done),
            (9, 1, 1, Sight::Examine),
            (1, 1, 101, Sight::Examine),
            (1, 101, 1, Sight::Examine),
            (1, 91, 91, Sight::Examine),
            (1, 51, 51, Sight::Examine),
            (1, 95, 95, Sight::Later(minute(105))),
            (1, 80, 80, Sight::Later(minute(130))),
        ] {
            let seen = glance.at(InodeId(file), minute(made), minute(named), &tiers, minute(102));
            assert_eq!(seen, sight, "file {file}, made at {made}, named at {named}");
        }
    }

    #[test]
    fn a_small_or_troubled_directory_gets_no_glances() {
        assert!(Glance::after_thorough(minute(1), 2047, MINUTE).is_none());
        let glance = Glance::after_thorough(minute(1), 2048, MINUTE).unwrap();
        assert!(glance.looked(minute(1), (0..UNFINISHED_MAX as u64).map(InodeId).collect()).is_none());
    }
}
