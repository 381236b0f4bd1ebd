//! Times and moments on the command line: the library's parsers, with warnings about numbers without a unit.

use std::ffi::OsStr;
use std::time::{Duration, Instant, SystemTime};

use clap::{ArgMatches, Command};
use eggs_client::View;
use eggs_trees::moment::created_later;
use eggs_trees::path::quoted;
use eggs_trees::times::{self, Typed, typed_duration};
use eggs_trees::{ClusterPath, Moment};

use crate::failure::{CommandFailure, Outcome, note_created_later};
use crate::stderr::{complain, warn};

/// Time after which a command stops checking further paths for whether they were created after `--at`.
const EXPLAINING_MAX: Duration = Duration::from_secs(1);
/// Checking whether one path was created after `--at` may take `--timeout` divided by this number. A busy
/// cluster may need several seconds.
const LOOKUP_TIMEOUT_DIVISOR: u32 = 3;

/// Warns that a short number without a unit means nanoseconds since 1970, which few users intend.
fn warn_of_number(time: &Typed) {
    if let Some(number) = time.short_number() {
        warn(&format!(
            "{number} has no unit, so it means {number} nanoseconds after the year 1970 began; write 30s or 30d for a time ago, or \
             @{number} for seconds since 1970"
        ));
    }
}

/// The value names of the arguments that take durations.
const DURATION_ARGUMENTS: [&str; 5] = ["TIME", "AGE", "DURATION", "WHEN", "POLICY"];

/// Returns the duration in `6m` or `keep=6m`, if its only unit is `m`.
pub fn bare_minutes(argument: &OsStr) -> Option<&str> {
    let value = argument.to_str()?.rsplit('=').next()?;
    let duration = value.strip_suffix("ago").unwrap_or(value).trim();
    (times::has_only_bare_minutes(duration) && times::parse_duration(duration).is_ok()).then_some(duration)
}

/// Says that `6m` was read as minutes wherever it was `given` as a duration, because it could mean months.
pub fn note_minutes(command: &Command, given: &ArgMatches) {
    for argument in command.get_arguments().filter(|argument| !argument.is_global_set()) {
        let id = argument.get_id().as_str();
        let mut names = argument.get_value_names().into_iter().flatten();
        let is_typed = given.value_source(id) == Some(clap::parser::ValueSource::CommandLine);
        if !is_typed || !names.any(|name| DURATION_ARGUMENTS.contains(&name.as_str())) {
            continue;
        }
        for duration in given.get_raw(id).into_iter().flatten().filter_map(bare_minutes) {
            let number = duration.trim_end_matches(['m', ' ']);
            let unit = if number == "1" { "minute" } else { "minutes" };
            complain(&format!(
                "eggsctl: note: {duration} means {number} {unit}; write {number}mo for months"
            ));
        }
    }
    if let Some((name, given)) = given.subcommand()
        && let Some(command) = command.find_subcommand(name)
    {
        note_minutes(command, given);
    }
}

/// Maximum distance of a time in the future: a hundred years. Times can only be printed up to the year 2262.
pub const AHEAD_MAX: Duration = Duration::from_secs(36_525 * 24 * 3600);
/// Longest object lock or snapshot lock that can be set without `--yes`.
const LOCK_UNASKED_MAX: Duration = Duration::from_secs(366 * 24 * 3600);

/// Parses the duration of an object lock, for clap.
pub fn typed_lock(text: &str) -> Result<Duration, String> {
    Some(typed_lifetime(text)?)
        .filter(|&lasts| lasts <= AHEAD_MAX)
        .ok_or_else(|| "at most 100 years".to_owned())
}

/// Rejects a lock that is too long to be set without `--yes`.
pub fn check_unconfirmed_lock(lasts: Option<Duration>) -> Outcome {
    if lasts > Some(LOCK_UNASKED_MAX) {
        let words =
            "no user can shorten a lock or free the locked data: add --yes to lock for more than a year";
        return Err(CommandFailure::Usage(words.to_owned()));
    }
    Ok(())
}

/// Parses a time or the name of a snapshot, for clap.
pub fn typed(text: &str) -> Result<Moment, String> {
    let moment = Moment::parse(text)?;
    moment.time().inspect(|time| warn_of_number(time));
    Ok(moment)
}

/// Parses a file timestamp, for clap.
pub fn typed_of_file(text: &str) -> Result<SystemTime, String> {
    let typed = Typed::parse(text)?;
    warn_of_number(&typed);
    typed.of_file()
}

/// Parses a lifetime, given as a duration or as an end date, for clap.
pub fn typed_lifetime(text: &str) -> Result<Duration, String> {
    typed_age(text).or_else(|why| {
        let end = date(text).ok_or_else(|| with_dates(text, why))?.of_file()?;
        end.duration_since(SystemTime::now()).map_err(|_| format!("'{text}' is not in the future"))
    })
}

/// Parses a past time, given as an age or as a date, for clap.
pub fn typed_ago(text: &str) -> Result<Moment, String> {
    match typed_age(text) {
        Ok(age) => Moment::parse(&times::duration_text(age)),
        Err(_) if date(text).is_some() => Moment::parse(text),
        Err(why) => Err(with_dates(text, why)),
    }
}

/// If `text` is not a duration at all, replaces the parse error `why` with a message that also suggests a
/// date.
fn with_dates(text: &str, why: String) -> String {
    if text.parse::<f64>().is_ok() || times::parse_duration(text).is_ok() {
        return why;
    }
    format!("'{text}' is neither a duration nor a date (try 12h, 30d or 2027-06-30)")
}

/// Parses a date. Returns `None` for invalid text, and also for a number or duration that [`typed_age`] has
/// rejected, such as 0.
fn date(text: &str) -> Option<Typed> {
    Typed::parse(text).ok().filter(|_| text.parse::<f64>().is_err() && times::parse_duration(text).is_err())
}

/// Parses a duration, and warns about a bare number, because a user who types `purge --older-than 30` may
/// mean days.
fn typed_age(text: &str) -> Result<Duration, String> {
    let parsed = typed_duration(text)?;
    if text.parse::<f64>().is_ok() {
        warn(&format!(
            "{text} has no unit, so it means {text} seconds; write {text}s, or {text}min, {text}h, {text}d"
        ));
    }
    Ok(parsed)
}

/// Records which of `paths` were created after the time of `view`, so that a later "not found" error can say
/// so. This does not fail by itself, because some commands accept such paths.
pub async fn note_missing(view: &View, paths: &[ClusterPath]) {
    let started = Instant::now();
    let look_max = view.client().options().timeout / LOOKUP_TIMEOUT_DIVISOR;
    for path in paths.iter().take_while(|_| started.elapsed() < EXPLAINING_MAX) {
        if let Ok(Ok(Some(later))) = tokio::time::timeout(look_max, created_later(view, path)).await {
            note_created_later(path, &later, view.time());
        }
    }
}

/// Returns the warning for a snapshot whose name also parses as a time.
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
    fn lifetime_accepts_duration_or_date() {
        assert_eq!(typed_lifetime("2h"), Ok(Duration::from_secs(7200)));
        assert!(typed_lifetime("2200-06-30").unwrap() > AHEAD_MAX);
        for (text, words) in [("2001-06-30", "not in the future"), ("0s", "zero"), ("6/7/2027", "2027-06-30")]
        {
            assert!(typed_lifetime(text).unwrap_err().contains(words), "{text}");
        }
    }
}
