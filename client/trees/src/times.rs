//! Parsing and formatting of human-readable times.
//!
//! Text is parsed without a cluster, so that invalid input is rejected early. Relative times such as `10min`
//! and `yesterday` are resolved to instants later, because that needs the cluster's time ([`Typed::past`]).

mod calendar;
mod durations;
mod zone;

use std::time::{Duration, SystemTime};

use eggs_client::Client;
use eggs_proto::Time;
use eggs_proto::limits::CLOCK_OFFSET_MAX;
use eggs_proto::text::{period, short_duration};
use jiff::Timestamp;
use jiff::civil::{self, Date, DateTime, Weekday};
use jiff::tz::TimeZone;

use self::calendar::of_calendar;
pub use self::durations::{duration_text, has_only_bare_minutes, parse_duration};
use self::zone::Zone;

/// The accepted time formats, for the help of options that take a time.
pub const FORMS: &str = "10min or '2 days ago', 'yesterday 18:00', 9:00 (today), 'last friday', '1 Dec 2026', '2026-12-01 18:00' (in your \
                         time zone, unless another one follows), RFC 3339, what date, stat and git print, @SECONDS or nanoseconds \
                         since 1970, or the name of a snapshot";
/// The most common formats, for error messages.
const EXAMPLES: &str = "10min, 'yesterday 18:00' or 2026-12-01";

/// A time as it was typed.
#[derive(Debug, Clone, PartialEq)]
pub struct Typed {
    text: String,
    form: TypedTimeForm,
    zone: Zone,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum TypedTimeForm {
    Exact(Timestamp),
    Ago(Duration),
    /// A calendar date and time. This variant and the following ones depend on a time zone.
    Date(DateTime),
    Today(civil::Time),
    /// A bare time of day, which means today.
    Clock(civil::Time),
    Yesterday(civil::Time),
    /// The most recent occurrence of this weekday and time.
    Last(Weekday, civil::Time),
    /// Like `Last`, but never today, as in `last friday`.
    BeforeToday(Weekday, civil::Time),
}

impl Typed {
    pub fn parse(text: &str) -> Result<Typed, String> {
        let text = text.trim();
        let typed = |form, zone| Typed { text: text.to_owned(), form, zone };
        if let Some(form) = number(text)?.or_else(|| without_zone(text)) {
            return Ok(typed(form, Zone::Local));
        }
        let zoned = Zone::split(text).and_then(|(rest, zone)| Some(typed(of_calendar(&rest)?, zone)));
        let local = || of_calendar(text).map(|form| typed(form, Zone::Local));
        zoned.or_else(local).ok_or_else(|| format!("'{text}' is not a valid time (try {EXAMPLES})"))
    }

    /// Returns the value if the text is a small number without a unit. Such a number means nanoseconds after
    /// 1970, which users rarely intend.
    pub fn short_number(&self) -> Option<i64> {
        let is_short = matches!(self.form, TypedTimeForm::Exact(at) if at.as_second().abs() < 10);
        self.text.parse().ok().filter(|&number| number != 0 && is_short)
    }

    /// Returns whether the text means the same instant regardless of when and where it is evaluated.
    pub fn is_exact(&self) -> bool {
        matches!(self.form, TypedTimeForm::Exact(_))
    }

    /// Returns whether an earlier release could only read the text as the name of a snapshot. Such a snapshot
    /// takes precedence over the time.
    pub(crate) fn yields_to_snapshot(&self) -> bool {
        match self.form {
            TypedTimeForm::Exact(_) => false,
            TypedTimeForm::Clock(_) | TypedTimeForm::BeforeToday(..) => true,
            TypedTimeForm::Ago(_) => self.text != "now" && !is_plain_age(&self.text),
            _ => !is_plain_day(&self.text, &self.zone),
        }
    }

    /// Resolves the text to an instant that is not in the future, given the cluster's time `now`.
    pub fn past(&self, now: Time) -> Result<Time, String> {
        let at = self.limit(now)?;
        // A time counts as future only if it is so by both this host's clock and a server's clock, which may
        // be slightly ahead.
        if at > now.saturating_add(CLOCK_OFFSET_MAX).max(self::now()) {
            let text = &self.text;
            return Err(format!("'{text}' is in the future; try {EXAMPLES}"));
        }
        Ok(at)
    }

    /// Like `past`, but for the end of a period, which may be in the future.
    pub fn limit(&self, now: Time) -> Result<Time, String> {
        self.instant(now, &TimeZone::system())
    }

    /// Resolves the text to an instant with `read`, using the clock of `client`'s cluster. The cluster's
    /// instants may be ahead of calendar [dates](Client::date).
    pub(crate) fn in_cluster(
        &self,
        client: &Client,
        read: fn(&Typed, Time) -> Result<Time, String>,
    ) -> Result<Time, String> {
        let now = client.now();
        let as_instant = read(self, now)?;
        // Commands print instants at full precision so that they can be typed back in.
        let is_printed = matches!(self.form, TypedTimeForm::Exact(at) if at.subsec_nanosecond() != 0);
        let is_dated = client.instant_at(client.date_of(as_instant)).since(as_instant) > CLOCK_OFFSET_MAX;
        if is_printed && (!is_dated || as_instant > client.date_of(now))
            || self.form == TypedTimeForm::Ago(Duration::ZERO)
        {
            return Ok(as_instant);
        }
        Ok(client.instant_at(read(self, client.date_of(now))?))
    }

    /// Like [`Typed::past`], but uses the time of the cluster of `client`.
    pub fn past_in(&self, client: &Client) -> Result<Time, String> {
        self.in_cluster(client, Typed::past)
    }

    /// Resolves the text to a file timestamp, which may be before 1970. Relative times use this machine's
    /// clock.
    pub fn of_file(&self) -> Result<SystemTime, String> {
        Ok(self.timestamp(Timestamp::now(), &TimeZone::system())?.into())
    }

    /// Resolves the text to a cluster instant. The result is never the unset time, which would mean "now" or
    /// "all of time".
    fn instant(&self, now: Time, zone: &TimeZone) -> Result<Time, String> {
        let nanoseconds = self.timestamp(timestamp(now), zone)?.as_nanosecond();
        if nanoseconds < 0 {
            return Err(format!("'{}' is before the year 1970", self.text));
        }
        Ok(Time(u64::try_from(nanoseconds).unwrap_or(u64::MAX).max(1)))
    }

    fn timestamp(&self, now: Timestamp, local: &TimeZone) -> Result<Timestamp, String> {
        let at = |date: Result<Date, jiff::Error>, time| {
            self.zone.timestamp(date.map_err(out_of_range)?.to_datetime(time), local)
        };
        let today = self.zone.or(local).to_datetime(now).date();
        let last = |weekday| today.tomorrow().and_then(|date| date.nth_weekday(-1, weekday));
        let timestamp = match self.form {
            TypedTimeForm::Exact(timestamp) => Ok(timestamp),
            TypedTimeForm::Ago(duration) => now.checked_sub(duration).map_err(out_of_range),
            TypedTimeForm::Date(date) => self.zone.timestamp(date, local),
            TypedTimeForm::Today(time) | TypedTimeForm::Clock(time) => at(Ok(today), time),
            TypedTimeForm::Yesterday(time) => at(today.yesterday(), time),
            TypedTimeForm::BeforeToday(weekday, time) => at(today.nth_weekday(-1, weekday), time),
            TypedTimeForm::Last(weekday, time) => match at(last(weekday), time) {
                // The time is still in the future today, so use the previous week.
                Ok(timestamp) if timestamp > now => at(today.nth_weekday(-1, weekday), time),
                timestamp => timestamp,
            },
        };
        timestamp.map_err(|why| format!("'{}' {why}", self.text))
    }
}

/// Returns whether an age has a form that 0.5.0 accepted.
fn is_plain_age(text: &str) -> bool {
    !text.starts_with('a') && !text.contains(|letter: char| letter.is_ascii_uppercase() && letter != 'M')
}

/// Returns whether a day has a form that 0.5.0 accepted.
fn is_plain_day(text: &str, zone: &Zone) -> bool {
    let rest = Zone::split(text).filter(|_| *zone != Zone::Local).map(|(rest, _)| rest);
    calendar::is_plain(rest.as_deref().unwrap_or(text))
}

fn out_of_range(_: jiff::Error) -> String {
    "is out of range".to_owned()
}

/// Parses a bare number, which means nanoseconds since 1970, as in JSON. Numbers as long as the output of
/// `date +%s` mean seconds. Other numbers of similar length are rejected, because they may be milliseconds or
/// a date without dashes.
fn number(text: &str) -> Result<Option<TypedTimeForm>, String> {
    let whole = text.split_once('.').map_or(text, |(whole, _)| whole);
    let timestamp = match whole.parse::<i128>() {
        // This range covers the years 2001 to 2033. Larger numbers look like dates such as 2026120118.
        Ok(1_000_000_000..2_000_000_000) => since_1970(text),
        Ok(10_000_000..10_000_000_000_000_000) if text == whole => {
            return Err(format!(
                "'{text}' is not a valid time without a unit; write @SECONDS for seconds since 1970, or a date as in 2026-12-01"
            ));
        }
        Ok(nanoseconds) if text == whole => Timestamp::from_nanosecond(nanoseconds).ok(),
        _ => None,
    };
    Ok(timestamp.map(TypedTimeForm::Exact))
}

/// Parses seconds since 1970, with an optional fraction. Floating point would be off by a few hundred
/// nanoseconds, so it is used only for input with an exponent.
fn since_1970(seconds: &str) -> Option<Timestamp> {
    let float = || Duration::try_from_secs_f64(seconds.parse().ok()?).ok()?.as_nanos().try_into().ok();
    let (whole, fraction) = seconds.split_once('.').unwrap_or((seconds, ""));
    let is_decimal = whole.parse::<i64>().is_ok() && fraction.bytes().all(|digit| digit.is_ascii_digit());
    let nanoseconds = if is_decimal { format!("{whole}{fraction:0<9.9}").parse().ok() } else { float() };
    Timestamp::from_nanosecond(nanoseconds?).ok()
}

/// Parses the forms that mean the same in every time zone.
fn without_zone(text: &str) -> Option<TypedTimeForm> {
    let lower = text.to_ascii_lowercase();
    if lower == "now" {
        return Some(TypedTimeForm::Ago(Duration::ZERO));
    }
    if let Some(seconds) = text.strip_prefix('@') {
        return since_1970(seconds).map(TypedTimeForm::Exact);
    }
    let before = lower.strip_suffix("ago").map_or(text, |before| &text[..before.len()]).trim();
    let one =
        before.split_once(' ').filter(|(article, _)| ["a", "an"].contains(&&*article.to_ascii_lowercase()));
    parse_duration(&one.map_or_else(|| before.to_owned(), |(_, unit)| format!("1{unit}")))
        .map(TypedTimeForm::Ago)
        .ok()
        .or_else(|| text.parse().map(TypedTimeForm::Exact).ok())
}

/// Returns the current time by this machine's clock.
pub fn now() -> Time {
    Time(u64::try_from(Timestamp::now().as_nanosecond()).unwrap_or(0))
}

/// Formats a time unambiguously, for destructive operations: `14:02 today (6 minutes ago)`.
pub fn in_words(time: Time, now: Time) -> String {
    in_words_at(time, now, &TimeZone::system())
}

fn in_words_at(time: Time, now: Time, zone: &TimeZone) -> String {
    let [then, today] = [time, now].map(|time| zone.to_datetime(timestamp(time)));
    let when = then.strftime(if then.date() == today.date() { "%H:%M today" } else { "%Y-%m-%d %H:%M" });
    let distance = period(time.0.abs_diff(now.0).saturating_add(500_000_000) / 1_000_000_000);
    if time > now { format!("{when} (in {distance})") } else { format!("{when} ({distance} ago)") }
}

/// Parses a duration with its unit, as in `30s` or `500ms`. A bare number is seconds.
pub fn typed_duration(text: &str) -> Result<Duration, String> {
    let parsed = match text.parse::<f64>() {
        Ok(seconds) => Duration::try_from_secs_f64(seconds).ok(),
        Err(_) => parse_duration(text).ok(),
    };
    let parsed =
        parsed.ok_or_else(|| format!("'{text}' is not a valid duration (try 30s, 10min, 12h or 30d)"))?;
    if parsed.is_zero() {
        return Err("must be more than zero".to_owned());
    }
    Ok(parsed)
}

/// Converts to a timestamp. The value is signed, because file times may be before 1970
/// ([`eggs_client::file_time`]).
fn timestamp(time: Time) -> Timestamp {
    Timestamp::from_nanosecond(time.0.cast_signed().into()).unwrap_or_default()
}

/// Formats as RFC 3339 in UTC with nanoseconds, which parses back to the same instant.
pub fn rfc3339(time: Time) -> String {
    format!("{:.9}", timestamp(time))
}

/// Formats as `2026-11-21 14:30:05` in the local time zone.
pub fn local(time: Time, zone: &TimeZone) -> String {
    timestamp(time).to_zoned(zone.clone()).strftime("%Y-%m-%d %H:%M:%S").to_string()
}

/// Formats a time for use in a sentence: `11:10` if it is today in the local time zone, otherwise `2026-11-21
/// 11:10`.
pub fn readable(time: Time) -> String {
    readable_at(time, now(), &TimeZone::system())
}

/// Like `readable`, but adds seconds if the result would otherwise look the same as `other`.
pub fn readable_beside(time: Time, other: Time) -> String {
    match readable(time) {
        text if text == readable(other) => format!("{text}:{:02}", timestamp(time).as_second() % 60),
        text => text,
    }
}

fn readable_at(time: Time, now: Time, zone: &TimeZone) -> String {
    let [time, now] = [time, now].map(|time| zone.to_datetime(timestamp(time)));
    time.strftime(if time.date() == now.date() { "%H:%M" } else { "%Y-%m-%d %H:%M" }).to_string()
}

/// Formats how long ago a time was, in a short form such as `3s`, `12m` or `5d`.
pub fn age(time: Time, now: Time) -> String {
    if time.is_unset() {
        return "never".to_owned();
    }
    format!("{} ago", short_duration(now.since(time).as_secs()))
}

/// Formats when the registry last saw a host, disk or janitor. The time is unset if that was before the
/// current leader was elected, because leaders do not hand over their observations.
pub fn last_seen(time: Time, now: Time) -> String {
    if time.is_unset() {
        "not seen since the registry elected its leader".to_owned()
    } else {
        format!("last seen {}", age(time, now))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Time = Time(1_700_000_000_000_000_000);

    fn read(text: &str) -> Result<Time, String> {
        Typed::parse(text)?.instant(NOW, &TimeZone::UTC)
    }

    #[test]
    fn minutes_and_months_are_distinguished() {
        for (typed, printed, said) in [
            ("6m", "6m", "07:54 today (6 minutes ago)"),
            ("6mo", "6mo", "2026-07-16 16:38 (6 months ago)"),
            ("6 months", "6mo", "2026-07-16 16:38 (6 months ago)"),
            ("1y", "1y", "2026-01-15 02:00 (1 year ago)"),
        ] {
            let age = parse_duration(typed).unwrap();
            let now = Time(1_800_000_000_000_000_000);
            assert_eq!(duration_text(age), printed);
            assert_eq!(in_words_at(now.saturating_sub(age), now, &TimeZone::UTC), said);
        }
    }

    #[test]
    fn parses_every_supported_form() {
        const DAY: u64 = 24 * 3600 * 1_000_000_000;
        // NOW is 22:13:20 of a Tuesday.
        let today = NOW.0 - NOW.0 % DAY;
        let at = |hours: u64, minutes: u64| (60 * hours + minutes) * 60_000_000_000;
        for (text, expected) in [
            ("now", NOW.0),
            ("123", 123),
            ("0", 1),
            ("@1.5", 1_500_000_000),
            ("10min", NOW.0 - at(0, 10)),
            ("2h30m", NOW.0 - at(2, 30)),
            ("5m ago", NOW.0 - at(0, 5)),
            ("1h 30m ago", NOW.0 - at(1, 30)),
            ("today", today),
            ("today 9:00", today + at(9, 0)),
            ("9:00", today + at(9, 0)),
            ("15:00:01", today + at(15, 0) + 1_000_000_000),
            ("15:00 +01:00", today + at(14, 0)),
            ("yesterday", today - DAY),
            ("yesterday 18:00", today - DAY + at(18, 0)),
            ("Yesterday 18:00:01", today - DAY + at(18, 0) + 1_000_000_000),
            ("monday", today - DAY),
            ("tuesday", today),
            ("tue 22:13", today + at(22, 13)),
            ("tue 22:14", today - 7 * DAY + at(22, 14)),
            ("wednesday 6:30", today - 6 * DAY + at(6, 30)),
            ("2023-11-14T22:13:20Z", NOW.0),
            ("2023-11-14T23:13:20.000000001+01:00", NOW.0 + 1),
            ("2023-11-14 22:13:20", NOW.0),
            ("2023-11-14T22:13:20", NOW.0),
            ("2023-11-14 9:00", today + at(9, 0)),
            ("2023-11-14", today),
            ("30D", NOW.0 - 30 * DAY),
            ("2 Days Ago", NOW.0 - 2 * DAY),
            ("an hour ago", NOW.0 - at(1, 0)),
            ("last friday", today - 4 * DAY),
            ("Last Tuesday at 6pm", today - 7 * DAY + at(18, 0)),
            ("yesterday 6:30 PM", today - DAY + at(18, 30)),
            ("yesterday noon", today - DAY + at(12, 0)),
            ("3 Nov 2023", today - 11 * DAY),
            ("3 NOV 2023", today - 11 * DAY),
            ("November 3rd, 2023 9:00", today - 11 * DAY + at(9, 0)),
            ("2023/11/03", today - 11 * DAY),
            ("3.11.2023", today - 11 * DAY),
            ("18:00 CET", today + at(17, 0)),
        ] {
            assert_eq!(read(text), Ok(Time(expected)), "{text}");
        }
    }

    #[test]
    fn dates_with_two_meanings_are_rejected() {
        for text in ["03/11/2023", "3.11.23", "11-03-23", "3 Nov 23", "last", "next friday", "at"] {
            assert!(read(text).is_err(), "{text}");
        }
    }

    #[test]
    fn days_are_interpreted_in_the_time_zone() {
        let zone = TimeZone::fixed(jiff::tz::offset(5));
        let read = |text| Typed::parse(text).unwrap().instant(NOW, &zone).map(rfc3339);
        // In that zone it is 3:13 on the next day.
        assert_eq!(read("today").as_deref(), Ok("2023-11-14T19:00:00.000000000Z"));
        assert_eq!(read("2023-11-14 18:00").as_deref(), Ok("2023-11-14T13:00:00.000000000Z"));
    }

    /// Parses a time for a user in Berlin.
    fn read_in_berlin(text: &str) -> Result<Time, String> {
        Typed::parse(text)?.instant(NOW, &TimeZone::posix("CET-1CEST,M3.5.0,M10.5.0/3").unwrap())
    }

    #[test]
    fn parses_times_printed_by_git_stat_and_date() {
        for (text, nanoseconds) in [
            // git log: default, local, iso, iso-strict, rfc, unix.
            ("Tue Nov 14 17:13:20 2023 -0500", 0),
            ("Tue Nov 14 23:13:20 2023", 0),
            ("2023-11-15 03:43:20 +0530", 0),
            ("2023-11-14T17:13:20-05:00", 0),
            ("Wed, 15 Nov 2023 07:13:20 +0900", 0),
            ("1700000000", 0),
            // stat
            ("2023-11-14 14:13:20.000000007 -0800", 7),
            // date, in several locales and zones, and with -Ins, --rfc-3339=ns and +%s.%N.
            ("Tue Nov 14 22:13:20 UTC 2023", 0),
            ("Tue Nov 14 23:13:20 CET 2023", 0),
            ("Tue Nov 14 19:13:20 -03 2023", 0),
            ("Tue Nov 14 10:13:20 PM UTC 2023", 0),
            ("Tue 14 Nov 2023 11:13:20 PM CET", 0),
            ("Tue 14 Nov 22:13:20 GMT 2023", 0),
            ("2023-11-14T23:13:20,000000007+01:00", 7),
            ("2023-11-14 23:13:20.000000007+01:00", 7),
            ("1700000000.123456789", 123_456_789),
            ("@1700000000.123456789", 123_456_789),
            ("@1.7e9", 0),
        ] {
            assert_eq!(read_in_berlin(text), Ok(Time(NOW.0 + nanoseconds)), "{text}");
        }
    }

    #[test]
    fn explicit_zone_overrides_the_local_one() {
        let mut texts = vec![
            ("2023-11-14 18:00 UTC", "2023-11-14T18:00:00Z"),
            ("2023-11-14T18:00[UTC]", "2023-11-14T18:00:00Z"),
            ("2023-11-14T18:00[+09:00]", "2023-11-14T09:00:00Z"),
            ("today 6:00 +09:00", "2023-11-14T21:00:00Z"),
            ("Sun Nov  5 01:00:00 UTC 2023", "2023-11-05T01:00:00Z"),
            ("Sun Nov 5 01:00:00 2023 +0100", "2023-11-05T00:00:00Z"),
            ("Sun, 5 Nov 2023 01:00:00 +0100", "2023-11-05T00:00:00Z"),
            // This hour occurred twice, at the end of daylight saving time.
            ("Sun Oct 29 02:30:00 CEST 2023", "2023-10-29T00:30:00Z"),
            ("Sun Oct 29 02:30:00 CET 2023", "2023-10-29T01:30:00Z"),
        ];
        // Some containers have no time zone database.
        if TimeZone::get("Asia/Tokyo").is_ok() {
            texts.push(("2023-11-14T18:00[Asia/Tokyo]", "2023-11-14T09:00:00Z"));
            texts.push(("2023-11-14 18:00 Asia/Tokyo", "2023-11-14T09:00:00Z"));
        }
        for (text, expected) in texts {
            assert_eq!(read_in_berlin(text), Ok(read(expected).unwrap()), "{text}");
        }
        for text in ["Tue Nov 14 16:13:20 CST 2023", "2023-11-14 18:00 IST"] {
            assert!(read_in_berlin(text).unwrap_err().contains("not your time zone"), "{text}");
        }
    }

    #[test]
    fn invalid_times_are_refused() {
        for text in [
            "",
            "yesterdayish",
            "yesterday 25:00",
            "yesterday evening",
            "mo",
            "24:01",
            "@x",
            "@-1",
            "1960-01-01",
            "-5",
            "99999999999999999999999",
            "9999 years ago",
            "@",
            "20231114",
            "2023111422",
            "1700000000000",
            "1700000000000000",
            "Wed Nov 14 22:13:20 2023 +0000",
            "2023-11-14T18:00[Nowhere/Land]",
            "2023-11-14 18:00 Nowhere/Land",
            "2023-11-14 18:00 +0100 +0200",
            "2023-11-14T18:00+01:00 UTC",
            "10min UTC",
        ] {
            assert!(read(text).is_err(), "{text}");
        }
        let error = read("blue").unwrap_err();
        assert!(error.contains("'blue'") && error.contains("'yesterday 18:00'"), "{error}");
    }

    #[test]
    fn future_time_is_rejected_where_a_past_time_is_required() {
        let past = |text: &str, now| Typed::parse(text).unwrap().past(now);
        assert_eq!(past("10min", NOW), Ok(Time(NOW.0 - 600_000_000_000)));
        let error = past("2999-01-01", NOW).unwrap_err();
        assert!(error.contains("in the future") && error.contains("10min"), "{error}");
        // A cluster whose time is ahead of this host's clock.
        let ahead = Time(now().0 + 3_600_000_000_000);
        assert_eq!(past("now", ahead), Ok(ahead));
    }

    #[test]
    fn file_times_may_be_before_1970() {
        let typed = |text| eggs_client::file_time(Typed::parse(text).unwrap().of_file().unwrap());
        let moon = typed("1969-07-20T20:17:40Z");
        assert_eq!(moon.0.cast_signed(), -14_182_940_000_000_000);
        assert_eq!(typed("-14182940000000000"), moon);
        assert_eq!(rfc3339(moon), "1969-07-20T20:17:40.000000000Z");
        assert_eq!(local(moon, &TimeZone::UTC), "1969-07-20 20:17:40");
    }

    #[test]
    fn printed_times_round_trip() {
        let time = Time(1_700_000_000_123_456_789);
        assert_eq!(rfc3339(time), "2023-11-14T22:13:20.123456789Z");
        assert_eq!(read(&rfc3339(time)), Ok(time));
        assert_eq!(rfc3339(Time(1_700_000_000_000_000_000)), "2023-11-14T22:13:20.000000000Z");
        assert_eq!(local(time, &TimeZone::UTC), "2023-11-14 22:13:20");
    }

    #[test]
    fn human_readable_time_omits_the_date_only_for_today() {
        let earlier = Time(NOW.0 - 4 * 3_600_000_000_000);
        assert_eq!(readable_at(earlier, NOW, &TimeZone::UTC), "18:13");
        assert_eq!(readable_at(earlier, NOW, &TimeZone::fixed(jiff::tz::offset(5))), "2023-11-14 23:13");
    }

    #[test]
    fn typed_duration_accepts_only_positive_durations() {
        assert_eq!(typed_duration("30s"), Ok(Duration::from_secs(30)));
        assert_eq!(typed_duration("2"), Ok(Duration::from_secs(2)));
        assert_eq!(typed_duration("500ms"), Ok(Duration::from_millis(500)));
        assert!(typed_duration("0").is_err());
        assert!(typed_duration("-1").is_err());
        assert!(typed_duration("2027-06-30").unwrap_err().contains("try 30s"));
    }

    #[test]
    fn formats_ages_and_last_seen() {
        assert_eq!(age(Time(NOW.0 - 3_000_000_000), NOW), "3s ago");
        assert_eq!(age(Time::ZERO, NOW), "never");
        assert_eq!(last_seen(NOW, NOW), "last seen 0s ago");
        assert_eq!(last_seen(Time::ZERO, NOW), "not seen since the registry elected its leader");
        assert_eq!(age(Time(NOW.0 + 5), NOW), "0s ago");
    }
}
