//! The metadata `x-amz-meta-mtime`, in which rclone, s3fs and `eggsctl sync` state a file's modification
//! time.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use crate::record::{self, USER, Xattrs};

/// The name of the metadata, without `x-amz-meta-`.
pub const NAME: &str = "mtime";

/// The end of the year 9999, which is the last that dates in HTTP and XML can express.
const SECONDS_MAX: u64 = 253_402_300_799;

/// Parses seconds since 1970 with an optional fraction, or an RFC 3339 time.
pub fn parse(text: &str) -> Option<SystemTime> {
    parse_seconds(text).or_else(|| parse_rfc3339(text))
}

fn parse_seconds(text: &str) -> Option<SystemTime> {
    let unsigned = text.strip_prefix('-').unwrap_or(text);
    let (seconds, fraction) = unsigned.split_once('.').unwrap_or((unsigned, ""));
    let seconds = seconds.parse().ok().filter(|&seconds| seconds <= SECONDS_MAX)?;
    let nanoseconds = format!("{fraction:0<9}").get(..9)?.parse().ok()?;
    let distance = Duration::new(seconds, nanoseconds);
    if text.starts_with('-') { UNIX_EPOCH.checked_sub(distance) } else { UNIX_EPOCH.checked_add(distance) }
}

fn parse_rfc3339(text: &str) -> Option<SystemTime> {
    if text.ends_with('Z') {
        return humantime::parse_rfc3339(text).ok();
    }
    // The humantime crate does not parse offsets from UTC.
    let (local, offset) = text.split_at_checked(text.len().checked_sub("+00:00".len())?)?;
    let local = humantime::parse_rfc3339(&format!("{local}Z")).ok()?;
    let (hours, minutes) = offset.strip_prefix(['+', '-'])?.split_once(':')?;
    let distance = Duration::from_mins(60 * hours.parse::<u64>().ok()? + minutes.parse::<u64>().ok()?);
    if offset.starts_with('-') { local.checked_add(distance) } else { local.checked_sub(distance) }
}

/// Formats a time as rclone does: in seconds since 1970, with a fraction if there is one.
pub fn format(time: SystemTime) -> String {
    let (sign, distance) = match time.duration_since(UNIX_EPOCH) {
        Ok(after) => ("", after),
        Err(before) => ("-", before.duration()),
    };
    let fraction = format!(".{:09}", distance.subsec_nanos());
    format!("{sign}{}{}", distance.as_secs(), fraction.trim_end_matches('0').trim_end_matches('.'))
}

/// Returns the time that an object's metadata states. A value that is not a time is ordinary metadata.
pub fn stated(xattrs: &Xattrs) -> Option<SystemTime> {
    let value = record::find(xattrs, &[USER, NAME].concat())?;
    parse(std::str::from_utf8(value).ok()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_survive_a_round_trip() {
        for text in ["0", "10", "1500000000.5", "1500000000.000000001", "-0.25", "-86400.5"] {
            assert_eq!(parse(text).map(format).as_deref(), Some(text));
        }
    }

    #[test]
    fn rfc_3339_times_are_converted_to_utc() {
        for text in ["2017-07-14T02:40:00.5Z", "2017-07-14T04:40:00.5+02:00", "2017-07-13T23:10:00.5-03:30"] {
            assert_eq!(parse(text).map(format).as_deref(), Some("1500000000.5"), "{text}");
        }
    }

    #[test]
    fn other_values_are_not_times() {
        for text in ["", "-", "--1", "1.x", "yesterday", "99999999999999", "2017-07-14T02:40:00", "ééé€"]
        {
            assert_eq!(parse(text), None, "{text}");
        }
    }
}
