//! The health check behind a mount's `/healthz`: whether this process serves its mount. The cluster's state
//! is ignored, because a failed probe restarts the process, and the next process would wait for the cluster
//! as well.
//!
//! The check runs only on request, so an idle mount stays idle. It never touches the mount itself (MT-11).

use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::dispatch::RunningMount;
use crate::dispatch::deadlines::wait_for_locks;
use crate::kernel::FuseConnection;

/// How long the kernel's requests may stay unread. A busy host may keep threads from running for some
/// seconds.
const UNREAD_MAX: Duration = Duration::from_secs(10);

/// The health of one mount, from [`PendingMount::health`](crate::PendingMount::health).
#[derive(Debug, Default)]
pub struct Health {
    served: OnceLock<(Weak<RunningMount>, Weak<FuseConnection>)>,
    backlog: Mutex<UnreadRequestBacklog>,
}

impl Health {
    pub(crate) fn begin(&self, mount: &Arc<RunningMount>, connection: &Arc<FuseConnection>) {
        self.served.get_or_init(|| (Arc::downgrade(mount), Arc::downgrade(connection)));
    }

    /// Checks that the mount is being served. This does not return while the process is deadlocked, so a
    /// probe needs a timeout.
    ///
    /// # Errors
    /// Returns the reason why the mount does not answer programs.
    pub fn check(&self) -> Result<(), &'static str> {
        let (mount, connection) = self.served.get().ok_or("not mounted yet")?;
        let connection = connection.upgrade().filter(|connection| connection.is_alive());
        let (mount, connection) = mount.upgrade().zip(connection).ok_or("no longer mounted")?;
        wait_for_locks(&mount);
        let taken = connection.has_unread().then(|| mount.requests_so_far());
        if self.backlog.lock().age(taken, Instant::now()) >= UNREAD_MAX {
            return Err("kernel requests are not being read");
        }
        Ok(())
    }
}

/// When a health check first found unread kernel requests, and how many requests the process had read by
/// then.
#[derive(Debug, Default)]
struct UnreadRequestBacklog(Option<(Instant, u64)>);

impl UnreadRequestBacklog {
    /// Returns how long requests have waited while the process read none. `taken` is the number of requests
    /// read so far, or `None` if no request is unread.
    fn age(&mut self, taken: Option<u64>, now: Instant) -> Duration {
        self.0 = taken.map(|taken| self.0.filter(|(_, before)| *before == taken).unwrap_or((now, taken)));
        self.0.map_or(Duration::ZERO, |(since, _)| now.saturating_duration_since(since))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_backlog_ages_only_while_no_request_is_read() {
        let mut backlog = UnreadRequestBacklog::default();
        let start = Instant::now();
        for (second, taken, age) in [
            (0, None, 0),
            (60, Some(5), 0),
            (70, Some(5), 10),
            (80, Some(6), 0),
            (90, None, 0),
            (99, Some(6), 0),
        ] {
            assert_eq!(backlog.age(taken, start + Duration::from_secs(second)).as_secs(), age, "at {second}");
        }
    }
}
