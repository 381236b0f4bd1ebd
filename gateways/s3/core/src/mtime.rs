//! The metadata `x-amz-meta-mtime`, in which rclone, s3fs and `eggsctl sync` state a file's modification
//! time. `mc` and s3cmd state it in a list of attributes instead.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use crate::record::{self, USER, Xattrs};

/// The name of the metadata, without `x-amz-meta-`.
pub const NAME: &str = "mtime";
/// The metadata in which `mc cp -a` and s3cmd list a file's attributes, as in `mode:33188/mtime:1500000000`.
pub const ATTRIBUTES: [&str; 2] = ["mc-attrs", "s3cmd-attrs"];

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
    let text = |name| std::str::from_utf8(record::find(xattrs, &[USER, name].concat())?).ok();
    text(NAME).and_then(parse).or_else(|| ATTRIBUTES.into_iter().filter_map(text).find_map(in_attributes))
}

/// Returns the time in a list of [`ATTRIBUTES`]. `mc` appends the nanoseconds after `#`, without padding.
pub fn in_attributes(list: &str) -> Option<SystemTime> {
    let text = list.split('/').find_map(|field| field.strip_prefix("mtime:"))?;
    let (seconds, nanoseconds) = text.split_once('#').unwrap_or((text, "0"));
    parse_seconds(seconds)?.checked_add(Duration::from_nanos(nanoseconds.parse::<u32>().ok()?.into()))
}

/// Returns a time as whole seconds since 1970, rounded down, and the remaining nanoseconds.
fn split(time: SystemTime) -> (i128, i128) {
    let nanoseconds = match time.duration_since(UNIX_EPOCH) {
        Ok(after) => after.as_nanos().cast_signed(),
        Err(before) => -before.duration().as_nanos().cast_signed(),
    };
    (nanoseconds.div_euclid(1_000_000_000), nanoseconds.rem_euclid(1_000_000_000))
}

/// Returns a list of [`ATTRIBUTES`] with another time. The list keeps its resolution, because s3cmd cannot
/// parse nanoseconds.
pub fn with_time(list: &str, time: SystemTime) -> String {
    let (seconds, nanoseconds) = split(time);
    let fields = list.split('/').map(|field| match field.strip_prefix("mtime:") {
        Some(old) if old.contains('#') => format!("mtime:{seconds}#{nanoseconds}"),
        Some(_) => format!("mtime:{seconds}"),
        None => field.to_owned(),
    });
    fields.collect::<Vec<_>>().join("/")
}

/// Returns the metadata from which `mc` restores this time. `mc` sets no time unless it finds an access time
/// too.
pub fn for_mc(time: SystemTime) -> (String, String) {
    let (seconds, nanoseconds) = split(time);
    (ATTRIBUTES[0].to_owned(), format!("atime:{seconds}#{nanoseconds}/mtime:{seconds}#{nanoseconds}"))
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
    fn times_in_lists_of_attributes_are_read_and_replaced() {
        assert_eq!(in_attributes("atime:1#2/mtime:10#5/uid:0"), parse("10.000000005"));
        let time = parse("-0.25").unwrap();
        assert_eq!(in_attributes(&for_mc(time).1), Some(time));
        assert_eq!(with_time("atime:1#2/mtime:10#5", time), "atime:1#2/mtime:-1#750000000");
        assert_eq!(with_time("mtime:10/uid:0", time), "mtime:-1/uid:0");
    }

    #[test]
    fn other_values_are_not_times() {
        for text in ["", "-", "--1", "1.x", "yesterday", "99999999999999", "2017-07-14T02:40:00", "ééé€"]
        {
            assert_eq!(parse(text), None, "{text}");
        }
    }
}
