//! How often a daemon asks again, and when it logs that shuckle stays away.

use std::time::Duration;

use tokio::time::Instant;

use super::RegistryCallError;

/// The pause between attempts until the first success.
pub(super) const RETRY: Duration = Duration::from_millis(50);
/// The pause between requests for a map that has just changed.
pub(super) const EAGER: Duration = Duration::from_millis(100);
/// The shortest pause of a daemon that has just begun to ask.
const EAGER_MIN: Duration = Duration::from_millis(10);
/// Failures are not logged for this long, since daemons start in any order and an election takes a while.
const SILENCE: Duration = Duration::from_secs(3);
/// How often a shuckle that stays away is logged.
const COMPLAIN_EVERY: Duration = Duration::from_secs(10);

/// The pause after news, for a daemon that has been asking for `age`. A start is a chain of steps that each wait for such a pause, so
/// it begins shorter than [`EAGER`]. That costs a dozen more requests for each start.
pub(super) fn eager(age: Duration) -> Duration {
    (age / 4).clamp(EAGER_MIN, EAGER)
}

/// A random pause between half and one and a half times as long, so that daemons that failed together do not return
/// together.
pub(super) fn jittered(pause: Duration) -> Duration {
    let random = getrandom::u32().unwrap_or(u32::MAX / 2);
    pause.mul_f64(0.5 + f64::from(random) / f64::from(u32::MAX))
}

/// Logs a repeated failure only after it has lasted a while, and then now and then.
#[derive(Debug, Default)]
pub(super) struct Complaints {
    since: Option<Instant>,
    last: Option<Instant>,
}

impl Complaints {
    pub(super) fn log(&mut self, error: &RegistryCallError) {
        let now = Instant::now();
        let since = *self.since.get_or_insert(now);
        let due = match self.last {
            None => now - since >= SILENCE,
            Some(last) => now - last >= COMPLAIN_EVERY,
        };
        if due {
            tracing::warn!(%error, "waiting for shuckle");
            self.last = Some(now);
        }
    }
}
