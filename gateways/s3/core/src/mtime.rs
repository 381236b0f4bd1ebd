//! The metadata `x-amz-meta-mtime`, in which rclone, s3fs and `eggsctl sync` state a file's modification
//! time.

use std::time::{SystemTime, UNIX_EPOCH};

use crate::record::{self, USER, Xattrs};

/// The name of the metadata, without `x-amz-meta-`.
pub const NAME: &str = "mtime";

/// Parses seconds since 1970 with an optional fraction, or an RFC 3339 time.
pub fn parse(text: &str) -> Option<SystemTime> {
    let in_seconds = || {
        let (seconds, fraction) = text.split_once('.').unwrap_or((text, ""));
        let nanoseconds = format!("{fraction:0<9}").get(..9)?.parse::<u32>().ok()?.cast_signed();
        let nanoseconds = if text.starts_with('-') { -nanoseconds } else { nanoseconds };
        jiff::Timestamp::new(seconds.parse().ok()?, nanoseconds).ok()
    };
    in_seconds().or_else(|| text.parse().ok()).map(SystemTime::from)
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
}
