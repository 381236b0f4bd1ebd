//! Logging to stderr, and aborting the process on a panic.

use std::io::IsTerminal;

use tracing_subscriber::EnvFilter;
use tracing_subscriber::filter::LevelFilter;

/// The default log level of a daemon.
pub const USUAL_LEVEL: &str = "info";
/// Filter directives that apply at every log level. They enable the audit log and the panics that this module
/// reports.
const ALWAYS: &str = concat!("audit=info,", module_path!(), "=error");
/// Filter directive that silences `s3s`, which logs every rejected request as an error, and also logs
/// signatures at debug level.
const NEVER: &str = "s3s=off";
/// Name prefixes of the modules that log. In a filter, a module name without a level enables all of that
/// module's logs.
const MODULES: [&str; 12] =
    ["eggs", "audit", "axum", "fuser", "h2", "hyper", "raft", "rustls", "sled", "tokio", "tonic", "tower"];

/// The format of log lines.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, clap::ValueEnum)]
pub enum Format {
    /// Human-readable text.
    #[default]
    Text,
    /// One JSON object per line.
    Json,
}

/// Sends logs that pass `filter` (see `EGGS_LOG`) to stderr, and makes a panic in any thread abort the
/// process (DA-4). Later calls change nothing.
///
/// # Errors
/// Returns a one-line message naming the invalid part if `filter` is invalid.
pub fn init(filter: &str, format: Format) -> Result<(), String> {
    let filter = parse(filter, USUAL_LEVEL)?;
    let builder = tracing_subscriber::fmt().with_env_filter(filter).with_writer(std::io::stderr);
    // This fails only if an embedding program has already set a subscriber, which is then kept.
    let _ = match format {
        Format::Text => builder.with_ansi(std::io::stderr().is_terminal()).with_target(false).try_init(),
        Format::Json => builder.json().flatten_event(true).try_init(),
    };
    abort_on_panic();
    Ok(())
}

/// Parses a user-supplied filter: levels and `module=level` pairs, separated by commas. Modules that the
/// filter does not name use the default level `usual`. The audit log and panics are logged at every level,
/// unless the filter names them.
///
/// # Errors
/// Returns a one-line message naming the invalid part of the filter.
pub fn parse(filter: &str, usual: &str) -> Result<EnvFilter, String> {
    let wrong = |what: &str| {
        format!(
            "'{what}' is not a valid log filter: use a level (off, error, warn, info, debug, trace) or module=level, …"
        )
    };
    // If two directives name the same module, the later directive wins.
    let mut directives = vec![usual.to_owned(), ALWAYS.to_owned(), NEVER.to_owned()];
    for part in filter.split(',').map(str::trim).filter(|part| !part.is_empty()) {
        directives.push(directive(part).ok_or_else(|| wrong(part))?);
    }
    EnvFilter::builder().parse(directives.join(",")).map_err(|_| wrong(filter))
}

/// Validates one part of a filter and converts it to an [`EnvFilter`] directive. Without this check,
/// `EnvFilter` would treat any unknown word as a module name and log nothing else.
fn directive(part: &str) -> Option<String> {
    if part.contains(['[', ']']) {
        // Brackets select spans. That syntax is not typed by mistake, so pass it through.
        return Some(part.to_owned());
    }
    let module = |name: &str| {
        let name = name.trim().replace('-', "_");
        // Reject a single colon, which is a typo for `=`.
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

/// Installs a hook that logs a panic with its location and aborts the process, because a daemon in an unknown
/// state must not serve requests.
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
    fn filters_are_normalized_or_rejected() {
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
