//! The time zone given in a typed time: `+0100`, `UTC`, `CET`, `Europe/Berlin`.

use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::fmt::temporal::Pieces;
use jiff::tz::TimeZone;

/// The abbreviations that only one zone in the time zone database uses today, with their offsets in hours.
const UNAMBIGUOUS: [(&str, i8); 18] = [
    ("WET", 0),
    ("WEST", 1),
    ("CET", 1),
    ("CEST", 2),
    ("EET", 2),
    ("EEST", 3),
    ("MSK", 3),
    ("JST", 9),
    ("KST", 9),
    ("AEST", 10),
    ("AEDT", 11),
    ("NZST", 12),
    ("NZDT", 13),
    ("EDT", -4),
    ("EST", -5),
    ("MDT", -6),
    ("MST", -7),
    ("PDT", -7),
];

#[derive(Debug, Clone, PartialEq)]
pub enum Zone {
    /// No zone was given.
    Local,
    Named(TimeZone),
    /// A time zone abbreviation, as `date` prints it. Abbreviations such as `CST` and `IST` are ambiguous, so
    /// those are accepted only if they match the user's own zone.
    Abbreviated(String),
}

impl Zone {
    /// Splits the zone off a text. The zone is in brackets at the end, or is the last word, or is the word
    /// before the year, as `date` prints it.
    pub fn split(text: &str) -> Option<(String, Zone)> {
        if let Some((rest, name)) = text.strip_suffix(']').and_then(|text| text.split_once('[')) {
            let named = TimeZone::get(name).ok().map(Zone::Named);
            return Some((rest.trim().to_owned(), named.or_else(|| Zone::parse(name))?));
        }
        let mut words: Vec<&str> = text.split_whitespace().collect();
        let mut last_two = words.iter().enumerate().rev().take(2);
        let (index, zone) = last_two.find_map(|(index, word)| Some((index, Zone::parse(word)?)))?;
        words.remove(index);
        Some((words.join(" "), zone))
    }

    fn parse(word: &str) -> Option<Zone> {
        if ["UTC", "GMT", "Z"].contains(&word.to_ascii_uppercase().as_str()) {
            Some(Zone::Named(TimeZone::UTC))
        } else if word.starts_with(['+', '-']) {
            let offset = Pieces::parse(&format!("1970-01-01T00:00{word}")).ok()?.to_numeric_offset()?;
            Some(Zone::Named(TimeZone::fixed(offset)))
        } else if word.contains('/') {
            TimeZone::get(word).ok().map(Zone::Named)
        } else {
            let is_it =
                (3..=5).contains(&word.len()) && word.bytes().all(|letter| letter.is_ascii_uppercase());
            is_it.then(|| Zone::Abbreviated(word.to_owned()))
        }
    }

    /// Returns the zone in which days and hours are interpreted, for a user in `local`.
    pub fn or<'a>(&'a self, local: &'a TimeZone) -> &'a TimeZone {
        match self {
            Zone::Named(zone) => zone,
            Zone::Local | Zone::Abbreviated(_) => local,
        }
    }

    /// Converts a date in this zone to an instant. The error message is meant to follow the typed text in a
    /// sentence.
    pub fn timestamp(&self, date: DateTime, local: &TimeZone) -> Result<Timestamp, String> {
        let both = self.or(local).to_ambiguous_timestamp(date);
        let Zone::Abbreviated(name) = self else { return both.compatible().map_err(super::out_of_range) };
        // When clocks are set back, an hour occurs twice, and the zone abbreviation determines which
        // occurrence is meant.
        let mut both = [both.earlier(), both.later()].into_iter().flatten();
        let own = both.find(|&at| local.to_offset_info(at).abbreviation() == name);
        let unambiguous = || {
            let (_, hours) = UNAMBIGUOUS.into_iter().find(|(known, _)| known == name)?;
            jiff::tz::offset(hours).to_timestamp(date).ok()
        };
        own.or_else(unambiguous).ok_or_else(|| {
            format!("uses {name}, which is not your time zone at that time; write the zone as in +0100 or Europe/Berlin")
        })
    }
}
