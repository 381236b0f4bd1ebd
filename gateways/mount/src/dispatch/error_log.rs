//! Rate-limited error logging: one line in the log, however many programs an error affects.

use std::fmt;
use std::time::{Duration, Instant};

use eggs_mount_core::Errno;
use eggs_trees::{ClusterPath, Trees};
use parking_lot::Mutex;

use super::RunningMount;

/// Minimum time between two logged errors.
const LOG_INTERVAL: Duration = Duration::from_secs(1);

/// Minimum time between two explanations of a full cluster.
const ADVICE_INTERVAL: Duration = Duration::from_mins(1);

/// Records a mount's errors, other than ordinary refusals.
#[derive(Debug, Default)]
pub(crate) struct ErrorLog(Mutex<ErrorLogState>);

#[derive(Debug, Default)]
struct ErrorLogState {
    errors: u64,
    last: Option<String>,
    logged_at: Option<Instant>,
    not_logged: u64,
    advised_at: Option<Instant>,
}

impl RunningMount {
    /// Logs what fills the cluster and how to free space, if a request has failed for lack of space.
    pub fn explain_lack_of_space(&self, errno: Errno) {
        if errno != Errno::NOSPC {
            return;
        }
        let mut state = self.error_log.0.lock();
        if state.advised_at.is_some_and(|advised| advised.elapsed() < ADVICE_INTERVAL) {
            return;
        }
        state.advised_at = Some(Instant::now());
        drop(state);
        let trees = Trees::new(&self.cluster.client);
        self.runtime.spawn(async move {
            if let Some(advice) = trees.full_cluster_advice(&ClusterPath::root()).await {
                tracing::warn!("a write has failed for lack of space: {advice}");
            }
        });
    }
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
