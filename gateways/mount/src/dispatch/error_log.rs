//! Rate-limited error logging: one line in the log, however many programs an error affects.

use std::fmt;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Minimum time between two logged errors.
const LOG_INTERVAL: Duration = Duration::from_secs(1);

/// Records a mount's errors, other than ordinary refusals.
#[derive(Debug, Default)]
pub(crate) struct ErrorLog(Mutex<ErrorLogState>);

#[derive(Debug, Default)]
struct ErrorLogState {
    errors: u64,
    last: Option<String>,
    logged_at: Option<Instant>,
    not_logged: u64,
}

impl ErrorLog {
    /// Records that the operation `what` on `path` has failed.
    pub fn note(&self, what: &str, path: &str, error: impl fmt::Display) {
        let mut state = self.0.lock();
        state.errors += 1;
        state.last = Some(format!("{what} of {path}: {error}"));
        if state.logged_at.is_some_and(|logged| logged.elapsed() < LOG_INTERVAL) {
            state.not_logged += 1;
            return;
        }
        state.logged_at = Some(Instant::now());
        let others = std::mem::take(&mut state.not_logged);
        drop(state);
        tracing::warn!(path, error = %error, others, "{what} failed");
    }

    /// Returns the number of errors so far, and the last one.
    pub fn so_far(&self) -> (u64, Option<String>) {
        let state = self.0.lock();
        (state.errors, state.last.clone())
    }
}
