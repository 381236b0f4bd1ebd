//! Retention policy: decides which cuts (backups) a place keeps.

use std::collections::BTreeSet;
use std::time::Duration;

use eggs_proto::Time;

const HOUR: Duration = Duration::from_secs(3600);
const DAY: Duration = Duration::from_secs(24 * 3600);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Keep {
    /// Keeps the newest cut. The previous cut is kept for a day in case a file of the newest is damaged, but
    /// its blocks may be erased.
    Newest,
    /// Keeps the last cut of each hour for a day, and after that the last cut of each day, up to the given
    /// age. A cut's age is measured from when the next cut was made, because in an idle cluster the last cut
    /// before a mistake may be weeks old.
    For(Duration),
}

impl Keep {
    /// Returns the numbers of the manifests to keep. `cuts` holds the number and cut of each manifest, oldest
    /// first.
    pub fn staying(self, cuts: &[(u64, Time)], now: Time) -> BTreeSet<u64> {
        let mut staying = BTreeSet::from_iter(cuts.last().map(|&(number, _)| number));
        let pairs = cuts.iter().zip(cuts.iter().skip(1));
        for (place, (&(number, cut), &(_, next))) in pairs.rev().enumerate() {
            let is_second = place == 0;
            if !cut.is_unset() && self.keeps(cut, next, is_second, now) {
                staying.insert(number);
            }
        }
        staying
    }

    fn keeps(self, cut: Time, next: Time, is_second: bool, now: Time) -> bool {
        let age = now.since(next);
        let Keep::For(time) = self else { return is_second && age < DAY };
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
    fn left(keep: Keep, minutes: impl IntoIterator<Item = u64>, end: u64) -> Vec<u64> {
        let mut cuts: Vec<(u64, Time)> = Vec::new();
        let tidy = |cuts: &mut Vec<(u64, Time)>, now| {
            let staying = keep.staying(cuts, at(now));
            cuts.retain(|(number, _)| staying.contains(number));
        };
        for minute in minutes {
            cuts.push((minute, at(minute)));
            tidy(&mut cuts, minute);
        }
        tidy(&mut cuts, end);
        cuts.into_iter().map(|(minute, _)| minute).collect()
    }

    #[test]
    fn a_disk_keeps_two_cuts() {
        assert_eq!(left(Keep::Newest, 1..100, 200), [98, 99]);
        assert_eq!(left(Keep::Newest, 1..100, 100_000), [99], "the older one goes after a day");
    }

    #[test]
    fn a_bucket_keeps_hours_for_a_day_and_then_days() {
        let end = 30 * 24 * 60;
        let left = left(Keep::For(7 * DAY), (0..=end).step_by(10), end);
        assert!((30..=34).contains(&left.len()), "{left:?}");
        assert!(left[0] <= end - 7 * 24 * 60, "{left:?}");
        for pair in left.windows(2) {
            let gap_max = if end - pair[1] < 23 * 60 { 60 } else { 24 * 60 };
            assert!(pair[1] - pair[0] <= gap_max, "{left:?}");
        }
    }

    #[test]
    fn the_cut_before_a_long_rest_stays_for_the_whole_time() {
        let day = 24 * 60;
        let minutes = [5, 20 * day, 20 * day + 10, 20 * day + 20];
        assert_eq!(left(Keep::For(7 * DAY), minutes, 26 * day)[0], 5);
        assert_eq!(left(Keep::For(7 * DAY), minutes, 28 * day), [20 * day + 20]);
    }
}
