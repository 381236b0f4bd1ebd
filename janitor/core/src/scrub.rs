//! Decides when a file is scrubbed again, and how fast scrubbing must run.
//!
//! Every block must be checked once per period. All files become due together, at each multiple of half the
//! period, so that drives can sleep in between. At the rate computed below, a full round takes at most two
//! fifths of a period. No file therefore waits longer than nine tenths of a period, which leaves a tenth for
//! restarts and slow hours. The time of the last scrub is stored with each file, so a starting janitor
//! continues where the previous one stopped.

use std::time::Duration;

use eggs_proto::limits::CLOCK_AHEAD_MAX;
use eggs_proto::{InodeId, Time, pb};

use crate::Share;

/// The shortest scrub period that is accepted. A shorter one must be a mistake.
pub const PERIOD_MIN: Duration = Duration::from_secs(10);
/// Minimum scrub rate in bytes per second, so that a small cluster is scrubbed quickly instead of as slowly
/// as its period allows.
const PACE_MIN: u64 = 1 << 20;

/// Returns whether a file is due for scrubbing. `scrubbed_at` is unset if the file was never scrubbed, in
/// which case it counts as verified at its creation.
pub fn due(scrubbed_at: Time, created_at: Time, period: Duration, now: Time) -> bool {
    let half_ns = (period / 2).as_nanos().max(1);
    let scrub_of = |at: Time| u128::from(at.0) / half_ns;
    scrub_of(last_verified_at(scrubbed_at, created_at, now)) < scrub_of(now)
}

/// Returns whether a file has gone unscrubbed for longer than the period.
pub fn overdue(scrubbed_at: Time, created_at: Time, period: Duration, now: Time) -> bool {
    now.since(last_verified_at(scrubbed_at, created_at, now)) > period
}

/// Returns when a file was last verified or created. A time in the future is ignored, because it comes from a
/// wrong clock.
fn last_verified_at(scrubbed_at: Time, created_at: Time, now: Time) -> Time {
    let believed = |at: Time| if at > now.saturating_add(CLOCK_AHEAD_MAX) { Time(0) } else { at };
    believed(scrubbed_at).max(believed(created_at))
}

/// Returns the scrub rate in bytes per second that covers `stored_bytes` in two fifths of the period.
pub fn pace(stored_bytes: u64, period: Duration) -> u64 {
    let ms = period.max(PERIOD_MIN).as_millis();
    let pace = u128::from(stored_bytes) * 1000 * 5 / (ms * 2);
    u64::try_from(pace).unwrap_or(u64::MAX).max(PACE_MIN)
}

/// Progress and findings of a scrub round.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Round {
    pub files: u64,
    pub files_checked: u64,
    pub bytes_checked: u64,
    pub blocks_bad: u64,
    /// Files of the janitor's own share that were [`overdue`].
    pub files_overdue: u64,
    /// Whether the janitor also checks overdue files of other shares, whose own janitor may be unable to
    /// reach the disks.
    pub helps: bool,
    /// The oldest verification time among the files that the scrub round has processed, so all of them were
    /// verified at or after this time. Unset until the first file.
    pub oldest: Time,
}

impl Round {
    /// Returns the state for the next round. A janitor that is itself behind does not help others, because
    /// after a long outage all janitors would check the same files.
    pub fn next(&self) -> Round {
        Round { helps: self.files_overdue == 0, ..Round::default() }
    }

    /// Notes a listed file, and returns whether this janitor checks it now.
    pub fn checks(&mut self, file: &pb::StoredFile, share: Share, period: Duration, now: Time) -> bool {
        let scrubbed = Time(file.scrubbed_at);
        let created = Time(file.created_at);
        let is_overdue = overdue(scrubbed, created, period, now);
        if !share.has(InodeId(file.file)) {
            return self.helps && is_overdue;
        }
        self.files_overdue += u64::from(is_overdue);
        let is_due = due(scrubbed, created, period, now);
        if !is_due {
            self.pass(scrubbed.max(created));
        }
        is_due
    }

    /// Records that the scrub round has processed a file. `at` is when the file was last verified, which may
    /// be now.
    pub fn pass(&mut self, at: Time) {
        self.files += 1;
        if self.oldest.is_unset() || at < self.oldest {
            self.oldest = at;
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const SECOND: u64 = 1_000_000_000;

    #[test]
    fn janitor_scrubs_overdue_files_of_other_janitors_unless_it_is_behind() {
        let period = Duration::from_secs(100);
        let share = Share::new(0, 2);
        let check = |round: &mut Round, own: bool, age: u64| {
            let file = (1..).find(|&file| share.has(InodeId(file)) == own).unwrap();
            let file = pb::StoredFile { file, scrubbed_at: (1020 - age) * SECOND, ..Default::default() };
            round.checks(&file, share, period, Time(1020 * SECOND))
        };
        let mut round = Round::default();
        assert_eq!([10, 60, 110].map(|age| check(&mut round, true, age)), [false, true, true]);
        let mut round = round.next();
        assert!(!check(&mut round, false, 110), "it was behind itself");
        let mut round = round.next();
        assert_eq!([10, 60, 110].map(|age| check(&mut round, false, age)), [false, false, true]);
    }

    #[test]
    fn file_is_due_within_half_a_period_of_verification_or_creation() {
        let period = Duration::from_secs(100);
        let at = |seconds: u64| Time(seconds * SECOND);
        assert!(!due(at(1000), at(500), period, at(1049)));
        assert!(due(at(1000), at(500), period, at(1050)));
        assert!(!due(Time(0), at(1000), period, at(1049)));
        assert!(due(at(9000), at(500), period, at(1000)), "a time that is not yet");
        assert!(!due(at(1001), at(500), period, at(1000)), "clocks are not all the same");
        assert!(
            !overdue(at(1000), at(500), period, at(1100)) && overdue(at(1000), at(500), period, at(1101))
        );
    }

    #[test]
    fn files_of_all_ages_wake_the_drives_twice_in_a_period() {
        let period = Duration::from_secs(100);
        let mut scrubbed = (950..1000).map(|second| Time(second * SECOND)).collect::<Vec<_>>();
        let mut wakes = std::collections::BTreeMap::new();
        for second in 1000..1100 {
            let now = Time(second * SECOND);
            for at in scrubbed.iter_mut().filter(|at| due(**at, Time(0), period, now)) {
                *at = now;
                *wakes.entry(second).or_insert(0) += 1;
            }
        }
        assert_eq!(Vec::from_iter(wakes), [(1000, 50), (1050, 50)]);
    }

    #[test]
    fn round_tracks_the_oldest_verification_time() {
        let mut round = Round::default();
        [7, 3, 9].into_iter().for_each(|at| round.pass(Time(at)));
        assert_eq!((round.files, round.oldest), (3, Time(3)));
    }

    proptest! {
        /// A round at the computed pace takes at most two fifths of the period.
        #[test]
        fn round_takes_at_most_two_fifths_of_the_period(stored in 0u64..u64::MAX / 4, seconds in 10u64..100_000_000) {
            let pace = pace(stored, Duration::from_secs(seconds));
            let round_ms = u128::from(stored) * 1000 / u128::from(pace);
            prop_assert!(round_ms <= u128::from(seconds) * 1000 * 2 / 5 + 2000 + u128::from(seconds));
        }
    }
}
