//! Parsing and formatting of human-readable durations. `tests/fuzz` compiles this file on its own, so it
//! imports nothing from this crate.

use std::time::Duration;

/// Parses numbers with units, as in `2h 30min` or `6mo`. `m` is minutes.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    let words = text.as_bytes().chunk_by(|one, next| one.is_ascii_alphabetic() == next.is_ascii_alphabetic());
    let known = words.flat_map(|word| if matches!(word, b"mo" | b"mos") { b"months" } else { word });
    let text = known.copied().collect::<Vec<_>>();
    // humantime 2.4 panics if the terms add up to exactly 2^64 seconds, so pass it one term at a time.
    let terms =
        text.trim_ascii_end().chunk_by(|one, next| !one.is_ascii_alphabetic() || next.is_ascii_alphabetic());
    let mut sum = None;
    for term in terms {
        let term =
            humantime::parse_duration(&String::from_utf8_lossy(term)).map_err(|error| error.to_string())?;
        sum = Some(term.checked_add(sum.unwrap_or_default()).ok_or("the duration is too long")?);
    }
    sum.ok_or_else(|| humantime::DurationError::Empty.to_string())
}

/// Formats a duration so that [`parse_duration`] reads it back, using a single unit if possible: `30d`,
/// `6mo`, `1y`.
pub fn duration_text(time: Duration) -> String {
    const UNITS: [(u64, &str); 6] =
        [(31_557_600, "y"), (2_630_016, "mo"), (86_400, "d"), (3600, "h"), (60, "m"), (1, "s")];
    let seconds = time.as_secs();
    let unit = UNITS.iter().find(|(unit, _)| seconds > 0 && seconds.is_multiple_of(*unit));
    match unit.filter(|_| time.subsec_nanos() == 0) {
        Some((unit, name)) => format!("{}{name}", seconds / unit),
        None => humantime::format_duration(time).to_string().replace(' ', ""),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn terms_are_added_until_they_overflow() {
        for text in ["1h30m1us", " 1 h 30 min 1µs ", "1.5h 1000ns"] {
            assert_eq!(parse_duration(text), Ok(Duration::new(5400, 1000)), "{text}");
        }
        assert_eq!(parse_duration("0"), Ok(Duration::ZERO));
        assert_eq!(parse_duration("18446744073709551615s999999999ns"), Ok(Duration::MAX));
        for text in
            ["", " ", "h", "1h30", "18446744073709551615s1000ms", "18446744073709551615s 1000.0000001ms"]
        {
            assert!(parse_duration(text).is_err(), "{text}");
        }
    }
}
