//! Times and moments on the command line: the library's parsers, with warnings about numbers without a unit.

use std::time::{Duration, Instant, SystemTime};

use eggs_client::View;
use eggs_trees::moment::created_later;
use eggs_trees::path::quoted;
use eggs_trees::times::{self, Typed, typed_duration};
use eggs_trees::{ClusterPath, Moment};

use crate::failure::{Failure, Outcome, note_created_later};
use crate::stderr::warn;

/// After this time, a command looks for no more missing paths to explain.
const EXPLAINING_MAX: Duration = Duration::from_secs(1);
/// One path may take `--timeout` divided by this. A busy cluster may need seconds.
const LOOKS_PER_TIMEOUT: u32 = 3;

/// Prints what a short number means, since few people mean that.
fn warn_of_number(time: &Typed) {
    if let Some(number) = time.short_number() {
        warn(&format!(
            "{number} has no unit, so it means {number} nanoseconds after the year 1970 began; write 30s or 30d for a time ago, or \
             @{number} for seconds since 1970"
        ));
    }
}

/// A hundred years. Times are printed up to the year 2262.
pub const AHEAD_MAX: Duration = Duration::from_secs(36_525 * 24 * 3600);
/// A longer lock needs `--yes`.
const LOCK_UNASKED_MAX: Duration = Duration::from_secs(366 * 24 * 3600);

/// For clap: how long a file is locked.
pub fn typed_lock(text: &str) -> Result<Duration, String> {
    Some(typed_lifetime(text)?)
        .filter(|&lasts| lasts <= AHEAD_MAX)
        .ok_or_else(|| "at most 100 years".to_owned())
}

/// Refuses a lock that is too long to be made without `--yes`.
pub fn check_unconfirmed_lock(lasts: Option<Duration>) -> Outcome {
    if lasts > Some(LOCK_UNASKED_MAX) {
        let words = "no login can shorten a lock or free its space: add --yes to lock for more than a year";
        return Err(Failure::Usage(words.to_owned()));
    }
    Ok(())
}

/// For clap: a time, or the name of a snapshot.
pub fn typed(text: &str) -> Result<Moment, String> {
    let moment = Moment::parse(text)?;
    moment.time().inspect(|time| warn_of_number(time));
    Ok(moment)
}

/// For clap: a time that a file may have.
pub fn typed_of_file(text: &str) -> Result<SystemTime, String> {
    let typed = Typed::parse(text)?;
    warn_of_number(&typed);
    typed.of_file()
}

/// For clap: how long something lasts, or the date at which it ends.
pub fn typed_lifetime(text: &str) -> Result<Duration, String> {
    typed_age(text).or_else(|why| {
        let end = date(text).ok_or_else(|| with_dates(text, why))?.of_file()?;
        end.duration_since(SystemTime::now()).map_err(|_| format!("'{text}' is not in the future"))
    })
}

/// For clap: how long ago, or a date.
pub fn typed_ago(text: &str) -> Result<Moment, String> {
    match typed_age(text) {
        Ok(age) => Moment::parse(&times::duration_text(age)),
        Err(_) if date(text).is_some() => Moment::parse(text),
        Err(why) => Err(with_dates(text, why)),
    }
}

/// Replaces the refusal of what is no duration by one that also offers a date.
fn with_dates(text: &str, why: String) -> String {
    if text.parse::<f64>().is_ok() || times::parse_duration(text).is_ok() {
        return why;
    }
    format!("'{text}' is neither a duration nor a date (try 12h, 30d or 2027-06-30)")
}

/// `None` also for a number or duration that [`typed_age`] has refused, such as 0.
fn date(text: &str) -> Option<Typed> {
    Typed::parse(text).ok().filter(|_| text.parse::<f64>().is_err() && times::parse_duration(text).is_err())
}

/// A bare number gets a warning: people who type `purge --older-than 30` may mean days.
fn typed_age(text: &str) -> Result<Duration, String> {
    let parsed = typed_duration(text)?;
    if text.parse::<f64>().is_ok() {
        warn(&format!(
            "{text} has no unit, so it means {text} seconds; write {text}s, or {text}min, {text}h, {text}d"
        ));
    }
    Ok(parsed)
}

/// Finds the operands that were created after the time of `view`, so that a refusal of them can say so. Some commands accept them.
pub async fn note_missing(view: &View, paths: &[ClusterPath]) {
    let started = Instant::now();
    let look_max = view.client().options().timeout / LOOKS_PER_TIMEOUT;
    for path in paths.iter().take_while(|_| started.elapsed() < EXPLAINING_MAX) {
        if let Ok(Ok(Some(later))) = tokio::time::timeout(look_max, created_later(view, path)).await {
            note_created_later(path, &later, view.time());
        }
    }
}

/// The warning about a snapshot whose name reads as a time.
pub fn is_a_time(name: &str) -> String {
    format!(
        "{} is read as a time; for the snapshot of that name, write {}",
        quoted(name),
        quoted(Moment::of_snapshot(name))
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lifetime_is_a_duration_or_a_date() {
        assert_eq!(typed_lifetime("2h"), Ok(Duration::from_secs(7200)));
        assert!(typed_lifetime("2200-06-30").unwrap() > AHEAD_MAX);
        for (text, words) in
            [("2001-06-30", "not in the future"), ("0s", "zero"), ("30.6.2027", "2027-06-30")]
        {
            assert!(typed_lifetime(text).unwrap_err().contains(words), "{text}");
        }
    }
}
