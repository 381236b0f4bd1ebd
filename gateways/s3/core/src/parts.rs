//! Multipart uploads: their ids, the names of their parts, and the ranges that make the object.

use std::fmt;
use std::ops::Range;

use crate::refusal::{Result, refuse};

pub const NUMBER_MAX: i32 = 10_000;
/// Minimum size of every part except the last.
const BYTES_MIN: u64 = 5 << 20;
/// An upload expires after this many seconds.
pub const LIFETIME_S: u64 = 7 * 24 * 3600;

/// The name of an upload's directory. Ids sort by age.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UploadId {
    /// The start time, by the cluster's clock.
    pub began_ns: u64,
    pub random: u64,
    /// Number of the key's directories that lie between the bucket and the uploads directory.
    pub depth: u16,
}

impl UploadId {
    pub fn parse(text: &str) -> Option<UploadId> {
        let number = |range| u64::from_str_radix(text.get(range)?, 16).ok();
        let id =
            UploadId { began_ns: number(0..16)?, random: number(16..32)?, depth: number(32..36)? as u16 };
        (id.to_string() == text).then_some(id)
    }

    pub fn has_ended(&self, now_ns: u64) -> bool {
        now_ns.saturating_sub(self.began_ns) / 1_000_000_000 >= LIFETIME_S
    }
}

impl fmt::Display for UploadId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}{:016x}{:04x}", self.began_ns, self.random, self.depth)
    }
}

/// Returns the name of a part's file. Names sort by number.
pub fn name(number: i32) -> Result<String> {
    if !(1..=NUMBER_MAX).contains(&number) {
        refuse!(InvalidArgument, "a part number must be between 1 and {NUMBER_MAX}");
    }
    Ok(format!("{number:05}"))
}

pub fn number(name: &[u8]) -> Option<i32> {
    std::str::from_utf8(name).ok()?.parse().ok()
}

/// Checks the numbers of the parts that should make an object.
pub fn check_order(numbers: &[i32]) -> Result<()> {
    if numbers.is_empty() {
        refuse!(MalformedXML, "an object needs at least one part");
    }
    if !numbers.is_sorted_by(|a, b| a < b) {
        refuse!(InvalidPartOrder, "parts must be listed in ascending order");
    }
    Ok(())
}

pub fn check_sizes(sizes: &[u64]) -> Result<()> {
    if sizes.iter().rev().skip(1).any(|&size| size < BYTES_MIN) {
        refuse!(EntityTooSmall, "every part but the last needs at least {BYTES_MIN} bytes");
    }
    Ok(())
}

/// Parses the range in an `x-amz-copy-source-range` header.
pub fn copied_range(header: Option<&str>, size: u64) -> Result<Range<u64>> {
    let Some(header) = header else { return Ok(0..size) };
    let ends = header.strip_prefix("bytes=").and_then(|range| range.split_once('-'));
    match ends.and_then(|(first, last)| first.parse::<u64>().ok().zip(last.parse().ok())) {
        Some((first, last)) if first <= last && last < size => Ok(first..last + 1),
        Some((first, last)) if first <= last => {
            refuse!(InvalidRange, "the range is beyond the end of the source, which is {size} bytes long")
        }
        _ => refuse!(InvalidArgument, "x-amz-copy-source-range must have the form bytes=first-last"),
    }
}

/// Joins neighbouring ranges of one source file, so that a copy in many parts becomes one shared range
/// (piece).
pub fn joined(mut ranges: Vec<(u64, Range<u64>)>) -> Vec<(u64, Range<u64>)> {
    ranges.dedup_by(|(file, range), (last, before)| {
        let follows = file == last && range.start == before.end;
        if follows {
            before.end = range.end;
        }
        follows
    });
    ranges
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn upload_id_round_trips_and_expires_after_seven_days() {
        let id = UploadId { began_ns: 5, random: u64::MAX, depth: 2 };
        assert_eq!(UploadId::parse(&id.to_string()), Some(id));
        assert!(
            ["", "..", &format!("{id}/x"), &"é".repeat(18)]
                .iter()
                .all(|text| UploadId::parse(text).is_none())
        );
        let week = 604_800_000_000_000;
        assert_eq!([0, week + 4, week + 5].map(|now| id.has_ended(now)), [false, false, true]);
    }

    #[test]
    fn part_ranges_sizes_and_order_are_validated_and_adjacent_ranges_are_merged() {
        let code = |header| copied_range(Some(header), 10).map_err(|refusal| refusal.code);
        assert_eq!(
            [code("bytes=2-9"), code("bytes=2-10"), code("bytes=2-")],
            [Ok(2..10), Err("InvalidRange"), Err("InvalidArgument")]
        );
        assert_eq!(
            joined(vec![(1, 0..2), (1, 2..4), (1, 4..5), (2, 5..6), (2, 7..8)]),
            [(1, 0..5), (2, 5..6), (2, 7..8)]
        );
        assert!(check_sizes(&[BYTES_MIN, 1]).is_ok() && check_sizes(&[1, BYTES_MIN]).is_err());
        assert!(check_order(&[1, 3]).is_ok() && check_order(&[3, 3]).is_err() && check_order(&[]).is_err());
    }
}
