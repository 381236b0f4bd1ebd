//! Parsing and formatting of human-readable durations. `tests/fuzz` compiles this file on its own, so it
//! imports nothing from this crate.

use std::time::Duration;

/// Parses numbers with units, as in `2h 30min`, `6mo` or `2 Weeks`. Units may have any case, except that `m` is
/// minutes and `M` is months.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    let text = words(text).flat_map(known_spelling).collect::<Vec<_>>();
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

/// Returns whether a duration has no other unit than `m`, which some people read as months.
pub fn has_only_bare_minutes(text: &str) -> bool {
    let mut units =
        words(text).filter(|word| word[0].is_ascii_alphabetic() && !word.eq_ignore_ascii_case(b"ago"));
    units.next() == Some(b"m") && units.next().is_none()
}

/// Splits a text into runs of letters and runs of other characters.
fn words(text: &str) -> impl Iterator<Item = &[u8]> {
    text.as_bytes().chunk_by(|one, next| one.is_ascii_alphabetic() == next.is_ascii_alphabetic())
}

/// Returns the spelling of a unit that humantime knows.
fn known_spelling(word: &[u8]) -> Vec<u8> {
    match &word.to_ascii_lowercase()[..] {
        _ if word == b"M" => word.to_vec(),
        b"mo" | b"mos" => b"months".to_vec(),
        lower => lower.to_vec(),
    }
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
    fn units_may_have_any_case_except_for_minutes_and_months() {
        for (typed, usual) in
            [("30D", "30d"), ("1Y", "1y"), ("2 Weeks", "14d"), ("6MO", "6mo"), ("6M", "6mo")]
        {
            assert_eq!(parse_duration(typed), parse_duration(usual), "{typed}");
            assert!(parse_duration(typed).is_ok(), "{typed}");
        }
        assert_eq!(parse_duration("1H30Min"), Ok(Duration::from_mins(90)));
        let texts = ["6m", "6 m ago", "6min", "6M", "6ms", "2h30m", ""];
        assert_eq!(texts.map(has_only_bare_minutes), [true, true, false, false, false, false, false]);
    }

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
