//! Human-readable counts, sizes and durations, so that daemons and commands format them in the same way.
//!
//! Sizes and durations are rounded. Text that must be parsed again, such as a policy, is formatted next to
//! its parser.

/// A number with its singular or plural: `1 disk takes`, `2 disks take`.
pub fn count(number: u64, one: &str, many: &str) -> String {
    format!("{number} {}", if number == 1 { one } else { many })
}

/// A number with separators: `4,567`.
pub fn thousands(number: u64) -> String {
    match number {
        0..1000 => number.to_string(),
        _ => format!("{},{:03}", thousands(number / 1000), number % 1000),
    }
}

/// A size in binary units: `1.5 GiB`.
pub fn size(bytes: u64) -> String {
    bytesize::ByteSize(bytes).display().iec().to_string()
}

/// The date of a day that is counted from 1970, as in `2026-12-21` (H. Hinnant, "chrono-compatible low-level
/// date algorithms").
pub fn date(days: u64) -> String {
    let shifted = days + 719_468;
    let era = shifted / 146_097;
    let of_era = shifted % 146_097;
    let year = (of_era - of_era / 1460 + of_era / 36_524 - of_era / 146_096) / 365;
    let of_year = of_era - (365 * year + year / 4 - year / 100);
    let from_march = (5 * of_year + 2) / 153;
    let day = of_year - (153 * from_march + 2) / 5 + 1;
    let month = if from_march < 10 { from_march + 3 } else { from_march - 9 };
    let year = year + era * 400 + u64::from(month <= 2);
    format!("{year:04}-{month:02}-{day:02}")
}

/// The minute of an instant, the same on every host: `2026-12-21 09:30 UTC`.
pub fn utc_minute(time: crate::Time) -> String {
    let minutes = time.0 / 60_000_000_000;
    let hours = minutes / 60;
    format!("{} {:02}:{:02} UTC", date(hours / 24), hours % 24, minutes % 60)
}

/// A duration for a sentence: `90 s`, `12 min`, `5 days`.
pub fn duration(seconds: u64) -> String {
    in_one_unit(seconds, [" s", " min", " h", " days"])
}

/// Formats a rounded duration with its unit spelled out, so that the unit cannot be mistaken: `6 minutes`, `6
/// months`, `400 days`.
#[doc(hidden)]
pub fn period(seconds: u64) -> String {
    const DAY: u64 = 86_400;
    // Each unit's length and name, the count from which it is used for any duration, and the largest rounding
    // error allowed for a smaller count.
    const UNITS: [(u64, &str, u64, u64); 5] = [
        (31_557_600, "year", 5, DAY),
        (2_630_016, "month", 24, 60),
        (DAY, "day", 3, 60),
        (3600, "hour", 3, 30),
        (60, "minute", 2, 1),
    ];
    for (length, unit, count_min, error_max) in UNITS {
        let units = seconds.saturating_add(length / 2) / length;
        if units >= count_min || units > 0 && seconds.abs_diff(units * length) <= error_max {
            return count(units, unit, &format!("{unit}s"));
        }
    }
    count(seconds, "second", "seconds")
}

/// A duration for a table: `90s`, `12m`, `5d`.
pub fn short_duration(seconds: u64) -> String {
    in_one_unit(seconds, ["s", "m", "h", "d"])
}

/// Rounds down to the largest unit that fits at least twice.
fn in_one_unit(seconds: u64, [second, minute, hour, day]: [&str; 4]) -> String {
    match seconds {
        0..120 => format!("{seconds}{second}"),
        120..7200 => format!("{}{minute}", seconds / 60),
        7200..172_800 => format!("{}{hour}", seconds / 3600),
        _ => format!("{}{day}", seconds / 86_400),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn periods_use_the_natural_unit() {
        let periods =
            [1, 59, 360, 5400, 86_399, 30 * 86_400, 15_780_096, 31_557_600, 400 * 86_400].map(period);
        let said = "1 second, 1 minute, 6 minutes, 90 minutes, 1 day, 30 days, 6 months, 1 year, 400 days";
        assert_eq!(periods.join(", "), said);
    }

    #[test]
    fn formats_plurals_separators_and_size_units() {
        assert_eq!([0, 1, 2].map(|disks| count(disks, "disk", "disks")), ["0 disks", "1 disk", "2 disks"]);
        assert_eq!([0, 999, 1000, 12_003_040].map(thousands), ["0", "999", "1,000", "12,003,040"]);
        assert_eq!([1023, 1536, 3 << 30].map(size), ["1023 B", "1.5 KiB", "3.0 GiB"]);
    }

    #[test]
    fn a_duration_takes_the_next_unit_when_that_fits_twice() {
        let seconds = [119, 120, 7199, 7200, 172_799, 172_800];
        assert_eq!(seconds.map(duration), ["119 s", "2 min", "119 min", "2 h", "47 h", "2 days"]);
        assert_eq!(seconds.map(short_duration), ["119s", "2m", "119m", "2h", "47h", "2d"]);
    }
}
