//! Snapshots that the janitor takes. With `daily=7` there is one for each of the last seven days, at the
//! day's first instant in UTC. Only the first snapshot of a new policy uses the time at which the janitor
//! finds the policy.
//!
//! Each snapshot expires after its period, so 7 means seven days, however often the janitor was offline.

use std::time::Duration;

use eggs_proto::pb::Pin;
use eggs_proto::retention::Word;
use eggs_proto::text::date;
use eggs_proto::{InodeId, Time};

const DAY: u64 = 24 * 3600 * 1_000_000_000;
/// The first of January 1970 was a Thursday, and weeks begin on Mondays.
const FIRST_MONDAY: u64 = 4 * DAY;

/// The number of the day, counted from 1970.
pub fn day(now: Time) -> u64 {
    now.0 / DAY
}

/// Returns the snapshot that a directory should have for the current day or week, if its policy sets `word`
/// to `count`. Returns `None` if the policy asks for no snapshots.
///
/// If the day or week began more than `reach` ago, the snapshot is taken at `now`. The directory may not have
/// existed at the start of the period, and users who have just set the policy expect their files in the
/// snapshot.
pub fn due(directory: InodeId, word: Word, count: u64, now: Time, reach: Duration) -> Option<Pin> {
    let (period, begins) = match word {
        Word::Daily => (DAY, now.0 - now.0 % DAY),
        Word::Weekly => (7 * DAY, now.0.saturating_sub((now.0 + 7 * DAY - FIRST_MONDAY) % (7 * DAY))),
        Word::Keep | Word::Versions => return None,
    };
    if count == 0 {
        return None;
    }
    let has_just_begun = now.since(Time(begins)) <= reach;
    Some(Pin {
        name: format!("{}-{}", word.name(), date(begins / DAY)),
        directory: directory.0,
        instant: if has_just_begun { begins } else { now.0 },
        until: begins.saturating_add(count.saturating_mul(period)),
        made_by: format!("{}={count}", word.name()),
        ..Pin::default()
    })
}

/// Returns the snapshot to send to the registry for one that is [`due`], if any. `existing` is the snapshot
/// with the same name and directory.
pub fn to_put(due: Pin, existing: Option<&Pin>, is_locked: bool) -> Option<Pin> {
    let locked_until = if is_locked { due.until } else { 0 };
    match existing {
        None => Some(Pin { locked_until, ..due }),
        // `locked` was set after the snapshot was taken. The policy determines the lock's duration, because
        // any writer could have created a snapshot with this name.
        Some(existing) if is_locked && !existing.is_locked() => {
            Some(Pin { locked_until, ..existing.clone() })
        }
        Some(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// 2023-11-14 22:13:20, a Tuesday.
    const NOW: Time = Time(1_700_000_000_000_000_000);
    const REACH: Duration = Duration::from_secs(60);

    #[test]
    fn days_are_formatted_as_dates() {
        let days = [(0, "1970-01-01"), (59, "1970-03-01"), (19_675, "2023-11-14"), (19_782, "2024-02-29")];
        for (days, text) in days {
            assert_eq!(date(days), text);
        }
        assert_eq!(day(NOW), 19_675);
    }

    #[test]
    fn each_day_and_week_has_its_snapshot() {
        let midnight = 19_675 * DAY;
        let just_after = Time(midnight + 60_000_000_000);
        let daily = due(InodeId::ROOT, Word::Daily, 7, just_after, REACH).unwrap();
        assert_eq!((daily.name.as_str(), daily.instant), ("daily-2023-11-14", midnight));
        assert_eq!((daily.until, daily.made_by.as_str()), (midnight + 7 * DAY, "daily=7"));
        let weekly = due(InodeId::ROOT, Word::Weekly, 5, just_after, REACH).unwrap();
        assert_eq!(weekly.name, "weekly-2023-11-13");
        assert_eq!(weekly.until, midnight - DAY + 35 * DAY);
        assert_eq!(due(InodeId::ROOT, Word::Daily, 0, NOW, REACH), None);
    }

    #[test]
    fn first_snapshot_of_a_policy_uses_the_current_time() {
        for now in [NOW, Time(19_675 * DAY + 61_000_000_000)] {
            for word in [Word::Daily, Word::Weekly] {
                assert_eq!(due(InodeId::ROOT, word, 7, now, REACH).unwrap().instant, now.0, "{word:?}");
            }
        }
    }
}
