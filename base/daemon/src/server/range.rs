//! The header `Range` of requests for files.

use std::ops::Range;

/// The range of a header `Range`. `None`: the header is ignored, as RFC 9110 allows for what is not one range of bytes.
pub fn range_of(header: &str, size: u64) -> Option<Range<u64>> {
    let number = |text: &str| {
        (!text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit()))
            .then(|| text.parse().unwrap_or(u64::MAX))
    };
    match header.strip_prefix("bytes=")?.split_once('-')? {
        ("", last) => Some(size.saturating_sub(number(last)?)..size),
        (first, "") => Some(number(first)?..size),
        (first, last) => {
            let (first, last): (u64, u64) =
                number(first).zip(number(last)).filter(|(first, last)| first <= last)?;
            Some(first..size.min(last.saturating_add(1)))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_those_of_rfc_9110() {
        for (header, range) in [
            ("bytes=0-0", 0..1),
            ("bytes=2-", 2..10),
            ("bytes=-3", 7..10),
            ("bytes=-30", 0..10),
            ("bytes=5-99999999999999999999", 5..10),
        ] {
            assert_eq!(range_of(header, 10), Some(range), "{header}");
        }
        assert!(
            ["bytes=10-", "bytes=11-12", "bytes=-0"]
                .iter()
                .all(|header| range_of(header, 10).unwrap().is_empty())
        );
        assert!(
            ["bytes=3-2", "bytes=0-1,3-4", "bytes=-", "lines=0-1", "bytes=+1-2"]
                .iter()
                .all(|header| range_of(header, 10).is_none())
        );
    }
}
