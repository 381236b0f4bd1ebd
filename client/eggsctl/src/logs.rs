//! Logging setup. Commands print no logs without `-v`. `up` logs to a file in its data directory, but only
//! once the cluster has started and it is certain that the directory belongs to the cluster. A background
//! mount also logs to a file. These files are rotated while they are written.

use std::fs::{File, OpenOptions};
use std::io::{self, IsTerminal as _, Write};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use eggs_daemon::logging;
use eggs_mount::RotatingLog;
use parking_lot::Mutex;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{Layer as _, fmt};

/// Maximum amount of log output that is buffered in memory until the log file is opened.
const HELD_BYTES_MAX: usize = 256 << 10;
const LOG_VARIABLE: &str = "EGGS_LOG";

/// Whether standard error is redirected to the log file, and so must be redirected again after a rotation.
static IS_STDERR_IN_LOG: AtomicBool = AtomicBool::new(false);

/// Starts logging to standard error at the level that `verbose` selects. Used by every command except `up`
/// and `mount`.
pub fn start(verbose: u8) {
    let filter = match verbose {
        0 => "error",
        1 => "info",
        2 => "debug",
        _ => "trace",
    };
    // Hide audit lines, which in a command come only from the temporary copy of the cluster that
    // `backup verify` runs.
    let filter = "audit=off".parse().into_iter().fold(filter_or(filter), EnvFilter::add_directive);
    // Initialization fails only if a log subscriber is already installed.
    let _ = fmt()
        .with_env_filter(filter)
        .with_writer(io::stderr)
        .with_ansi(io::stderr().is_terminal())
        .with_target(false)
        .try_init();
}

/// Starts logging for `up`: messages of level info and above go to the log file, and warnings also go to
/// standard error.
pub fn start_up(verbose: u8, background: bool) -> DeferredLogFile {
    let file = DeferredLogFile::default();
    let everything = if verbose == 0 { "info" } else { "debug" };
    let writer = file.clone();
    let to_file =
        fmt::layer().with_ansi(false).with_writer(move || writer.clone()).with_filter(filter_or(everything));
    // Always show panics on standard error, since a panic may happen before the log file is opened.
    let shown = if background {
        "off,eggs_daemon::logging=error"
    } else {
        ["warn", "info", "debug"][usize::from(verbose.min(2))]
    };
    let to_screen = fmt::layer()
        .with_writer(io::stderr)
        .with_ansi(io::stderr().is_terminal())
        .with_target(false)
        .with_filter(EnvFilter::builder().parse_lossy(format!("{shown},s3s=off")));
    let _ = tracing_subscriber::registry().with(to_file).with(to_screen).try_init();
    file
}

/// Validates the log filter in `EGGS_LOG`.
pub fn check() -> Result<(), String> {
    logging::parse(&typed(), "off").map(drop).map_err(|error| format!("{LOG_VARIABLE}: {error}"))
}

fn typed() -> String {
    std::env::var(LOG_VARIABLE).unwrap_or_default()
}

/// Returns the filter in `EGGS_LOG`, with `usual` as the level for all targets that it does not name. A
/// filter that [`check`] rejects is ignored.
fn filter_or(usual: &str) -> EnvFilter {
    logging::parse(&typed(), usual).or_else(|_| logging::parse("", usual)).unwrap_or_default()
}

/// Redirects standard output to `/dev/null` and standard error to `log`, so that a program that reads our
/// output to its end does not have to wait until the cluster or mount exits.
pub fn leave_terminal(log: &Path) -> io::Result<()> {
    let log = File::options().create(true).append(true).open(log)?;
    let nothing = File::options().write(true).open("/dev/null")?;
    io::stdout().flush()?;
    rustix::stdio::dup2_stderr(&log)?;
    IS_STDERR_IN_LOG.store(true, Relaxed);
    rustix::stdio::dup2_stdout(&nothing)?;
    Ok(())
}

/// A log that is buffered in memory until its file is opened.
#[derive(Debug, Clone, Default)]
pub struct DeferredLogFile(Arc<Mutex<Sink>>);

#[derive(Debug)]
enum Sink {
    Held(Vec<u8>),
    File(RotatingLog),
}

impl Default for Sink {
    fn default() -> Sink {
        Sink::Held(Vec::new())
    }
}

impl DeferredLogFile {
    /// Sends the log to a file from now on. Whenever the file gets too large, it is renamed to `NAME.1`.
    pub fn switch_to_file(&self, path: &Path) -> io::Result<()> {
        if let Some(directory) = path.parent() {
            std::fs::create_dir_all(directory)?;
        }
        let mut file = RotatingLog::new(OpenOptions::new().create(true).append(true).open(path)?, path);
        let mut sink = self.0.lock();
        if let Sink::Held(held) = &*sink {
            file.append(held)?;
        }
        *sink = Sink::File(file);
        Ok(())
    }
}

impl Write for DeferredLogFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match &mut *self.0.lock() {
            Sink::Held(held) => {
                if held.len() + bytes.len() <= HELD_BYTES_MAX {
                    held.extend_from_slice(bytes);
                }
                Ok(bytes.len())
            }
            Sink::File(file) => {
                if file.append(bytes)? && IS_STDERR_IN_LOG.load(Relaxed) {
                    rustix::stdio::dup2_stderr(&*file)?;
                }
                Ok(bytes.len())
            }
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
