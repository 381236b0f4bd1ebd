//! Logs to stderr, and the end of a process that panics.

use std::io::IsTerminal;

use tracing_subscriber::EnvFilter;
use tracing_subscriber::filter::LevelFilter;

/// The level of a daemon whose settings name none.
pub const USUAL_LEVEL: &str = "info";
/// What is logged at every level: the audit log, and the panics that this module reports.
const ALWAYS: &str = concat!("audit=info,", module_path!(), "=error");
/// `s3s` logs every request that it refuses as an error, and at the level debug also signatures.
const NEVER: &str = "s3s=off";
/// How the names of modules that log begin. Such a name without a level means all that the module logs.
const MODULES: [&str; 12] =
    ["eggs", "audit", "axum", "fuser", "h2", "hyper", "raft", "rustls", "sled", "tokio", "tonic", "tower"];

/// The form of log lines.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, clap::ValueEnum)]
pub enum Format {
    /// For people.
    #[default]
    Text,
    /// One JSON object per line.
    Json,
}

/// Sends logs that pass `filter` (see `EGGS_LOG`) to stderr, and lets a panic in any thread end the process (DA-4).
/// Later calls change nothing.
///
/// # Errors
/// If `filter` is invalid, one line that says where.
pub fn init(filter: &str, format: Format) -> Result<(), String> {
    let filter = parse(filter, USUAL_LEVEL)?;
    let builder = tracing_subscriber::fmt().with_env_filter(filter).with_writer(std::io::stderr);
    // This fails only if an embedding program has set a subscriber, which then stays.
    let _ = match format {
        Format::Text => builder.with_ansi(std::io::stderr().is_terminal()).with_target(false).try_init(),
        Format::Json => builder.json().flatten_event(true).try_init(),
    };
    abort_on_panic();
    Ok(())
}

/// Reads a filter as people type it: levels and `module=level`, separated by commas. Modules that it does not name log from the level
/// `usual` on. The audit log and panics are logged at every level, unless the filter names them.
///
/// # Errors
/// If a part of the filter is invalid, one line that says which.
pub fn parse(filter: &str, usual: &str) -> Result<EnvFilter, String> {
    let wrong = |what: &str| {
        format!(
            "'{what}' is not a log filter: a level (off, error, warn, info, debug, trace) or module=level, …"
        )
    };
    // Of two directives for the same module, the later one counts.
    let mut directives = vec![usual.to_owned(), ALWAYS.to_owned(), NEVER.to_owned()];
    for part in filter.split(',').map(str::trim).filter(|part| !part.is_empty()) {
        directives.push(directive(part).ok_or_else(|| wrong(part))?);
    }
    EnvFilter::builder().parse(directives.join(",")).map_err(|_| wrong(filter))
}

/// One part of a filter, as [`EnvFilter`] needs it. That would take any unknown word for a module, and log nothing else.
fn directive(part: &str) -> Option<String> {
    if part.contains(['[', ']']) {
        // It selects spans, in a syntax that is not typed by mistake.
        return Some(part.to_owned());
    }
    let module = |name: &str| {
        let name = name.trim().replace('-', "_");
        // A single colon was meant as `=`.
        let is_path = name.replace("::", "").chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
        (is_path && !name.is_empty()).then_some(name)
    };
    match part.split_once('=') {
        Some((name, wanted)) => Some(format!("{}={}", module(name)?, level(wanted.trim())?)),
        None if MODULES.iter().any(|known| part.starts_with(known)) => module(part),
        None => level(part).map(|level| level.to_string()),
    }
}

fn level(word: &str) -> Option<LevelFilter> {
    match word.to_ascii_lowercase().as_str() {
        "" => None,
        "warning" => Some(LevelFilter::WARN),
        word => word.parse().ok(),
    }
}

/// Logs a panic with its place and aborts the process, because a daemon in an unknown state must not answer.
pub fn abort_on_panic() {
    std::panic::set_hook(Box::new(|info| {
        let message = info.payload_as_str().unwrap_or_default();
        let place = info.location().map(ToString::to_string).unwrap_or_default();
        let thread = std::thread::current().name().unwrap_or("unnamed").to_owned();
        let backtrace = std::backtrace::Backtrace::capture();
        tracing::error!(%message, %place, %thread, %backtrace, "panic, aborting");
        std::process::abort();
    }));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filters_are_read_as_meant_or_refused() {
        let read = |filter: &str| {
            let text = parse(filter, "info").unwrap().to_string();
            let is_fixed = |part: &str| part == NEVER || part.starts_with(env!("CARGO_CRATE_NAME"));
            let mut parts: Vec<&str> = text.split(',').filter(|part| !is_fixed(part)).collect();
            parts.sort_unstable();
            parts.join(",")
        };
        for (typed, meant) in [
            ("", "audit=info,info"),
            ("warning", "audit=info,warn"),
            (" ERROR ", "audit=info,error"),
            ("off", "audit=info,off"),
            ("warn, eggs-shard = Warning,", "audit=info,eggs_shard=warn,warn"),
            ("sled", "audit=info,info,sled=trace"),
            ("eggs_shard::handler=debug", "audit=info,eggs_shard::handler=debug,info"),
            ("debug,audit=off", "audit=off,debug"),
        ] {
            assert_eq!(read(typed), meant, "{typed}");
        }
        for wrong in [
            "verbose",
            "inf",
            "info debug",
            "info;sled=debug",
            "sled=loud",
            "sled=",
            "\"info\"",
            "9",
            "warn,eggs_shard:debug",
            "=debug",
        ] {
            assert!(parse(wrong, "info").is_err(), "{wrong}");
        }
    }
}
