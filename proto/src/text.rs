//! Counts, sizes and durations for people, so that daemons and commands write them the same way.
//!
//! Sizes and durations are rounded. Text that must be parsed again, like that of a policy, is written beside its parser.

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

/// A duration for a sentence: `90 s`, `12 min`, `5 days`.
pub fn duration(seconds: u64) -> String {
    in_one_unit(seconds, [" s", " min", " h", " days"])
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
    fn numbers_have_their_plural_separators_and_unit() {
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
