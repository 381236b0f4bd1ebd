//! Handling of SIGINT and SIGTERM. The first signal asks the daemon to drain, and the second makes it exit
//! immediately.

use std::io;

use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

/// Exit code after the second signal: 128 + SIGINT, as shells report it.
const EXIT_SECOND_SIGNAL: i32 = 130;

/// Returns a token that is cancelled by the first SIGINT or SIGTERM.
///
/// # Errors
/// Fails if the signal handlers cannot be installed.
pub fn shutdown() -> io::Result<CancellationToken> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let stop = CancellationToken::new();
    let told = stop.clone();
    // This task is not joined: it waits for signals as long as the process lives.
    tokio::spawn(async move {
        for first in [true, false] {
            let name = tokio::select! {
                _ = interrupt.recv() => "SIGINT",
                _ = terminate.recv() => "SIGTERM",
            };
            if first {
                tracing::info!(signal = name, "stopping");
                told.cancel();
            } else {
                tracing::warn!(signal = name, "second signal received, exiting without draining");
                std::process::exit(EXIT_SECOND_SIGNAL);
            }
        }
    });
    Ok(stop)
}
