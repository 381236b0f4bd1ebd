//! Retention policy: decides which backups (cuts) a disk or bucket keeps.

use std::collections::BTreeSet;
use std::time::Duration;

use eggs_proto::Time;

const HOUR: Duration = Duration::from_secs(3600);
const DAY: Duration = Duration::from_secs(24 * 3600);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CutRetention {
    /// Keeps the newest backup. The previous backup is kept for a day in case a file of the newest is
    /// damaged, but the data blocks that only the previous backup references may be erased.
    Newest,
    /// Keeps the last backup of each hour for a day, and after that the last backup of each day, up to the
    /// given age. A backup's age is measured from when the next backup was made, because in an idle cluster
    /// the last backup before a user's mistake may be weeks old.
    For(Duration),
}

impl CutRetention {
    /// Returns the numbers of the manifests to keep. `cuts` holds each manifest's number and the instant that
    /// its backup captures, oldest first.
    pub fn retained(self, cuts: &[(u64, Time)], now: Time) -> BTreeSet<u64> {
        let mut retained = BTreeSet::from_iter(cuts.last().map(|&(number, _)| number));
        let pairs = cuts.iter().zip(cuts.iter().skip(1));
        for (place, (&(number, cut), &(_, next))) in pairs.rev().enumerate() {
            let is_second = place == 0;
            if !cut.is_unset() && self.keeps(cut, next, is_second, now) {
                retained.insert(number);
            }
        }
        retained
    }

    fn keeps(self, cut: Time, next: Time, is_second: bool, now: Time) -> bool {
        let age = now.since(next);
        let CutRetention::For(time) = self else { return is_second && age < DAY };
        let period = if age < DAY { HOUR } else { DAY }.as_nanos();
        let is_last_of_period = u128::from(cut.0) / period != u128::from(next.0) / period;
        age < time && (is_second || is_last_of_period)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(minutes: u64) -> Time {
        Time(1).saturating_add(Duration::from_secs(minutes * 60))
    }

    /// Makes a cut at each of `minutes`, and applies the retention policy after each cut and at `end`.
    /// Returns the minutes of the remaining cuts.
    fn left(keep: CutRetention, minutes: impl IntoIterator<Item = u64>, end: u64) -> Vec<u64> {
        let mut cuts: Vec<(u64, Time)> = Vec::new();
        let tidy = |cuts: &mut Vec<(u64, Time)>, now| {
            let retained = keep.retained(cuts, at(now));
            cuts.retain(|(number, _)| retained.contains(number));
        };
        for minute in minutes {
            cuts.push((minute, at(minute)));
            tidy(&mut cuts, minute);
        }
        tidy(&mut cuts, end);
        cuts.into_iter().map(|(minute, _)| minute).collect()
    }

    #[test]
    fn disk_keeps_the_two_newest_backups() {
        assert_eq!(left(CutRetention::Newest, 1..100, 200), [98, 99]);
        assert_eq!(left(CutRetention::Newest, 1..100, 100_000), [99], "the older one goes after a day");
    }

    #[test]
    fn bucket_keeps_hourly_backups_for_a_day_and_then_daily_backups() {
        let end = 30 * 24 * 60;
        let left = left(CutRetention::For(7 * DAY), (0..=end).step_by(10), end);
        assert!((30..=34).contains(&left.len()), "{left:?}");
        assert!(left[0] <= end - 7 * 24 * 60, "{left:?}");
        for pair in left.windows(2) {
            let gap_max = if end - pair[1] < 23 * 60 { 60 } else { 24 * 60 };
            assert!(pair[1] - pair[0] <= gap_max, "{left:?}");
        }
    }

    #[test]
    fn backup_before_long_idle_period_is_kept_for_the_full_retention() {
        let day = 24 * 60;
        let minutes = [5, 20 * day, 20 * day + 10, 20 * day + 20];
        assert_eq!(left(CutRetention::For(7 * DAY), minutes, 26 * day)[0], 5);
        assert_eq!(left(CutRetention::For(7 * DAY), minutes, 28 * day), [20 * day + 20]);
    }
}
