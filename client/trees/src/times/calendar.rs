//! Parses days and times of day as people and programs write them.
//!
//! A date is accepted only if it has one meaning. `03/01/2027` is rejected, because its month could be either
//! number.

use jiff::civil::{self, Date, DateTime, Weekday};
use jiff::fmt::temporal::Pieces;

use super::TypedTimeForm;

/// Date formats that other programs print, without their zones: git and `date`, RFC 2822, and `date` in
/// English locales.
const PRINTED: [&str; 5] = [
    "%a %b %d %H:%M:%S %Y",
    "%a, %d %b %Y %H:%M:%S",
    "%a %b %d %I:%M:%S %p %Y",
    "%a %d %b %Y %I:%M:%S %p",
    "%a %d %b %H:%M:%S %Y",
];

/// The formats of a date that people type. Commas and ordinal endings have been removed from the text.
const DATES: [&str; 11] = [
    "%Y-%m-%d", "%Y/%m/%d", "%Y.%m.%d", "%d.%m.%Y", "%d %b %Y", "%d %B %Y", "%b %d %Y", "%B %d %Y",
    "%d-%b-%Y", "%Y %b %d", "%Y-%b-%d",
];
const CLOCKS: [&str; 5] = ["%H:%M", "%H:%M:%S", "%I%p", "%I:%M%p", "%I:%M:%S%p"];
const WEEKDAYS: [&str; 7] = ["monday", "tuesday", "wednesday", "thursday", "friday", "saturday", "sunday"];
/// A year with fewer than four digits could also be a day.
const YEAR_MIN: i16 = 1000;

/// Parses a day with an optional time of day, without a zone.
pub(super) fn of_calendar(text: &str) -> Option<TypedTimeForm> {
    printed(text).map(TypedTimeForm::Date).or_else(|| typed(text))
}

/// Returns whether a valid day was printed by a program, or is one word with an optional 24-hour time.
pub(super) fn is_plain(text: &str) -> bool {
    let (day, time) = text.split_once(char::is_whitespace).unwrap_or((text, ""));
    let is_day = day.bytes().all(|byte| byte.is_ascii_alphabetic()) || Date::strptime(DATES[0], day).is_ok();
    let is_time = time.trim().bytes().all(|byte| byte.is_ascii_digit() || byte == b':');
    printed(text).is_some() || is_day && is_time
}

fn printed(text: &str) -> Option<DateTime> {
    // Reject text with a zone, which the parser would accept and ignore.
    let has_zone = |pieces: Pieces<'_>| pieces.offset().is_some() || pieces.time_zone_annotation().is_some();
    let iso = text.parse().ok().filter(|_| !Pieces::parse(text).is_ok_and(has_zone));
    iso.or_else(|| PRINTED.iter().find_map(|form| DateTime::strptime(form, text).ok()))
}

/// Parses a day, a time of day, or both in that order.
fn typed(text: &str) -> Option<TypedTimeForm> {
    let text = text.to_ascii_lowercase().replace(',', " ");
    let words: Vec<&str> =
        text.split_whitespace().filter(|word| *word != "at").map(without_ordinal).collect();
    if let Some(time) = clock(&words) {
        return Some(TypedTimeForm::Clock(time));
    }
    let with_clock = |count: usize| {
        let (day, time) = words.split_at_checked(words.len().checked_sub(count)?)?;
        of_day(day, clock(time)?)
    };
    of_day(&words, civil::Time::midnight()).or_else(|| with_clock(1)).or_else(|| with_clock(2))
}

/// Turns `3rd` into `3`.
fn without_ordinal(word: &str) -> &str {
    let number = ["st", "nd", "rd", "th"].into_iter().find_map(|ending| word.strip_suffix(ending));
    number.filter(|number| number.parse::<u8>().is_ok()).unwrap_or(word)
}

fn clock(words: &[&str]) -> Option<civil::Time> {
    let text = match words {
        ["noon"] => return Some(civil::time(12, 0, 0, 0)),
        [time] => (*time).to_owned(),
        [time, half @ ("am" | "pm")] => format!("{time}{half}"),
        _ => return None,
    };
    CLOCKS.iter().find_map(|form| civil::Time::strptime(form, &text).ok())
}

fn of_day(words: &[&str], time: civil::Time) -> Option<TypedTimeForm> {
    match words {
        ["today"] => Some(TypedTimeForm::Today(time)),
        ["yesterday"] => Some(TypedTimeForm::Yesterday(time)),
        [day] if let Some(weekday) = weekday(day) => Some(TypedTimeForm::Last(weekday, time)),
        ["last", day] => weekday(day).map(|weekday| TypedTimeForm::BeforeToday(weekday, time)),
        _ => {
            let text = words.join(" ");
            let mut dates = DATES.iter().filter_map(|form| Date::strptime(form, &text).ok());
            dates.find(|date| date.year() >= YEAR_MIN).map(|date| TypedTimeForm::Date(date.to_datetime(time)))
        }
    }
}

fn weekday(word: &str) -> Option<Weekday> {
    let number = WEEKDAYS.iter().position(|weekday| word.len() >= 3 && weekday.starts_with(word))?;
    Weekday::from_monday_zero_offset(i8::try_from(number).ok()?).ok()
}
