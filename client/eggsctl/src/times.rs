//! Times on the command line: the library's parsers, with warnings about numbers without a unit.

use std::time::{Duration, SystemTime};

pub use eggs_trees::times::*;

use crate::stderr::warn;

/// Prints what a short number means, since few people mean that.
pub fn warn_of_number(time: &Typed) {
    if let Some(number) = time.short_number() {
        warn(&format!(
            "{number} has no unit, so it means {number} nanoseconds after the year 1970 began; write 30s or 30d for a time ago, or \
             @{number} for seconds since 1970"
        ));
    }
}

/// For clap: a time that a file may have.
pub fn typed_of_file(text: &str) -> Result<SystemTime, String> {
    let typed = Typed::parse(text)?;
    warn_of_number(&typed);
    typed.of_file()
}

/// For clap: how long data is kept. A bare number gets a warning: people who type `purge --older-than 30` may mean days.
pub fn typed_age(text: &str) -> Result<Duration, String> {
    let parsed = typed_duration(text)?;
    if text.parse::<f64>().is_ok() {
        warn(&format!(
            "{text} has no unit, so it means {text} seconds; write {text}s, or {text}min, {text}h, {text}d"
        ));
    }
    Ok(parsed)
}
