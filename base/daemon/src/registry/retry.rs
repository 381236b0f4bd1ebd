//! Retry intervals for requests to the registry (shuckle), and rate-limited logging while the registry is
//! unreachable.

use std::time::Duration;

use tokio::time::Instant;

use super::RegistryCallError;

/// The pause between attempts until the first success.
pub(super) const RETRY: Duration = Duration::from_millis(50);
/// The pause between polls of the cluster map when the map has just changed.
pub(super) const EAGER: Duration = Duration::from_millis(100);
/// Minimum pause between requests, used when a daemon has just started.
const EAGER_MIN: Duration = Duration::from_millis(10);
/// How long failures go unlogged, since daemons start in any order and an election takes a while.
const LOG_GRACE_PERIOD: Duration = Duration::from_secs(3);
/// Interval between log messages while the registry remains unreachable.
const COMPLAIN_EVERY: Duration = Duration::from_secs(10);

/// Returns the pause before the next request to the registry after the cluster has changed, for a daemon that
/// has been sending requests for `age`. Startup is a chain of steps that each wait for this pause, so the
/// pause is initially shorter than [`EAGER`]. That costs about a dozen extra requests per start.
pub(super) fn eager(age: Duration) -> Duration {
    (age / 4).clamp(EAGER_MIN, EAGER)
}

/// Returns a random duration between 0.5 and 1.5 times `pause`, so that daemons that failed together do not
/// retry together.
pub(super) fn jittered(pause: Duration) -> Duration {
    let random = getrandom::u32().unwrap_or(u32::MAX / 2);
    pause.mul_f64(0.5 + f64::from(random) / f64::from(u32::MAX))
}

/// Logs a recurring failure only after it has lasted a while, and periodically after that.
#[derive(Debug, Default)]
pub(super) struct ThrottledFailureLog {
    since: Option<Instant>,
    last: Option<Instant>,
}

impl ThrottledFailureLog {
    pub(super) fn log(&mut self, error: &RegistryCallError) {
        let now = Instant::now();
        let since = *self.since.get_or_insert(now);
        let due = match self.last {
            None => now - since >= LOG_GRACE_PERIOD,
            Some(last) => now - last >= COMPLAIN_EVERY,
        };
        if due {
            tracing::warn!(%error, "waiting for shuckle");
            self.last = Some(now);
        }
    }
}
