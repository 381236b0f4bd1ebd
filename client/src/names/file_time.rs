//! User-settable file timestamps, which may be before 1970.
//!
//! These are [`Time`]s whose value is interpreted as signed. The cluster's own instants, such as when a name
//! was created or removed, are never before 1970 and can be compared directly.

use std::time::{Duration, SystemTime};

use eggs_proto::Time;

/// The timestamp that stands for the first instant of 1970, because 0 means "unset".
const EPOCH: Time = Time(1);

/// Converts to a file timestamp as the cluster stores it, with nanosecond precision. Times outside the years
/// 1678 to 2261 are clamped to that range. The first two nanoseconds of 1970 share one timestamp, which
/// [`system_time`] converts to the first.
pub fn file_time(time: SystemTime) -> Time {
    let nanoseconds = match time.duration_since(SystemTime::UNIX_EPOCH) {
        Ok(after) => i64::try_from(after.as_nanos()).unwrap_or(i64::MAX),
        Err(before) => i64::try_from(before.duration().as_nanos()).map_or(i64::MIN, |before| -before),
    };
    if nanoseconds == 0 { EPOCH } else { Time(nanoseconds.cast_unsigned()) }
}

/// Converts a file timestamp, such as [`Metadata::mtime`](crate::Metadata::mtime), to a system time. Returns
/// `None` if the time is unknown.
pub fn system_time(time: Time) -> Option<SystemTime> {
    let nanoseconds = time.0.cast_signed();
    let distance = Duration::from_nanos(nanoseconds.unsigned_abs());
    match nanoseconds {
        0 => None,
        _ if time == EPOCH => Some(SystemTime::UNIX_EPOCH),
        1.. => SystemTime::UNIX_EPOCH.checked_add(distance),
        _ => SystemTime::UNIX_EPOCH.checked_sub(distance),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_times_round_trip() {
        let epoch = SystemTime::UNIX_EPOCH;
        let long = Duration::new(1_700_000_000, 123_456_789);
        for time in [
            epoch + long,
            epoch - long,
            epoch,
            epoch + Duration::from_nanos(2),
            epoch - Duration::from_nanos(1),
        ] {
            assert_eq!(system_time(file_time(time)), Some(time));
        }
        assert_eq!(file_time(epoch + long), Time(1_700_000_000_123_456_789));
        assert_eq!(file_time(epoch - Duration::from_nanos(1)), Time(u64::MAX));
        assert_eq!((file_time(epoch), system_time(Time::ZERO)), (Time(1), None));
    }

    #[test]
    fn out_of_range_times_are_clamped() {
        let years = |years: u64| Duration::from_secs(years * 365 * 24 * 3600);
        let far = [SystemTime::UNIX_EPOCH - years(1000), SystemTime::UNIX_EPOCH + years(1000)].map(file_time);
        assert_eq!(far.map(|time| time.0.cast_signed()), [i64::MIN, i64::MAX]);
        assert!(far.map(system_time).iter().all(Option::is_some));
    }
}
