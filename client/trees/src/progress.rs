//! Counts the files and bytes of operations while they run, and limits their rate.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::task::Poll;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

#[derive(Debug, Default)]
struct TreeProgressCounters {
    files: AtomicU64,
    /// Bytes processed for all files, including files that were refused partway through.
    bytes: AtomicU64,
    /// The part of `bytes` that an interrupted run had already copied.
    before: AtomicU64,
    /// Expected total bytes, which grows while the source is being scanned.
    bytes_total: AtomicU64,
    /// Number of files that were or are being compared with their copies. `comparing` holds the path of the
    /// last one.
    compared: AtomicU64,
    comparing: Mutex<String>,
    /// Number of [`Progress::copying`] calls in progress.
    copying: AtomicU64,
    /// Whether [`Progress::counts`] has been called. Until then, formatting paths and adding up sizes is
    /// skipped.
    is_read: AtomicBool,
}

thread_local! {
    /// The time until which rate limiting pauses the future that this thread is polling. `None` means no
    /// pause.
    static CONTINUES_AT: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// Progress counters for operations. Clones share the counts.
#[derive(Debug, Clone, Default)]
pub struct Progress {
    counts: Arc<TreeProgressCounters>,
    /// The rate limit in bytes per second, and the time by which all bytes counted so far would have been
    /// sent at that rate.
    limit: Option<Arc<(u64, Mutex<Instant>)>>,
}

/// A snapshot of the progress of operations.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct Counts {
    pub files: u64,
    /// Bytes processed, including incomplete files and `bytes_resumed`.
    pub bytes: u64,
    /// Bytes that an interrupted run had already copied.
    pub bytes_resumed: u64,
    /// Expected total bytes, which grows while the source is being scanned.
    pub bytes_total: u64,
    /// The number of files compared and the path of the last one. Set only while files are being compared and
    /// none is being copied.
    pub comparing: Option<(u64, String)>,
}

impl Progress {
    pub fn new() -> Progress {
        Progress::default()
    }

    pub fn counts(&self) -> Counts {
        let counts = &self.counts;
        counts.is_read.store(true, Relaxed);
        let compared = counts.compared.load(Relaxed);
        let is_comparing = compared > 0 && counts.copying.load(Relaxed) == 0;
        Counts {
            files: counts.files.load(Relaxed),
            bytes: counts.bytes.load(Relaxed),
            bytes_resumed: counts.before.load(Relaxed),
            bytes_total: counts.bytes_total.load(Relaxed),
            comparing: is_comparing.then(|| (compared, counts.comparing.lock().clone())),
        }
    }

    pub(crate) fn is_read(&self) -> bool {
        self.counts.is_read.load(Relaxed)
    }

    /// Returns a callback through which the client reports its position in a file. The first `before` bytes
    /// were copied by an earlier run. `share` is the fraction of the bytes that is actually sent, the rest
    /// being holes. Only that fraction counts against the bandwidth limit.
    pub(crate) fn counter(&self, mut before: u64, share: f64) -> impl FnMut(u64) + Send + use<> {
        let progress = self.clone();
        progress.counts.bytes.fetch_add(before, Relaxed);
        progress.counts.before.fetch_add(before, Relaxed);
        move |so_far: u64| {
            let more = so_far.saturating_sub(before);
            progress.counts.bytes.fetch_add(more, Relaxed);
            progress.throttle(more as f64 * share);
            before = so_far;
        }
    }

    pub(crate) fn expect_bytes(&self, bytes: u64) {
        self.counts.bytes_total.fetch_add(bytes, Relaxed);
    }

    /// Subtracts bytes that turned out not to need copying from the expected total.
    pub(crate) fn expect_fewer_bytes(&self, bytes: u64) {
        let _ =
            self.counts.bytes_total.try_update(Relaxed, Relaxed, |total| Some(total.saturating_sub(bytes)));
    }

    /// Returns a clone whose [`Progress::copying`] throttles work to this many bytes per second.
    pub(crate) fn limited(&self, bytes_per_second: u64) -> Progress {
        Progress { limit: Some(Arc::new((bytes_per_second, Mutex::new(Instant::now())))), ..self.clone() }
    }

    pub(crate) fn bytes(&self, bytes: u64) {
        self.counts.bytes.fetch_add(bytes, Relaxed);
        self.throttle(bytes as f64);
    }

    fn throttle(&self, bytes: f64) {
        let Some((rate, sent)) = self.limit.as_deref() else { return };
        let continues_at = {
            let mut sent = sent.lock();
            // Idle time does not earn credit for later bursts.
            *sent = (*sent).max(Instant::now()) + Duration::from_secs_f64(bytes / *rate as f64);
            *sent
        };
        CONTINUES_AT.set(Some(continues_at));
    }

    /// Runs copy work, no faster than [`Progress::limited`] allows.
    ///
    /// Throttling works by not polling the work until it may continue. Putting the thread to sleep would be
    /// wrong: a sleeping task cannot be aborted, and would wake up in a runtime that has been shut down,
    /// where every timer panics.
    pub(crate) async fn copying<T>(&self, work: impl Future<Output = T>) -> T {
        self.counts.copying.fetch_add(1, Relaxed);
        let mut work = std::pin::pin!(work);
        loop {
            let polled = std::future::poll_fn(|task| {
                CONTINUES_AT.set(None);
                match (work.as_mut().poll(task), CONTINUES_AT.take()) {
                    (Poll::Pending, None) => Poll::Pending,
                    polled => Poll::Ready(polled),
                }
            });
            let (done, continues_at) = polled.await;
            if let Some(continues_at) = continues_at {
                tokio::time::sleep_until(continues_at.into()).await;
            }
            if let Poll::Ready(done) = done {
                self.counts.copying.fetch_sub(1, Relaxed);
                return done;
            }
        }
    }

    /// Records that a file is being compared with its copy. [`Counts`] shows its path while nothing is being
    /// copied.
    pub(crate) fn comparing(&self, path: impl FnOnce() -> String) {
        self.counts.compared.fetch_add(1, Relaxed);
        if self.is_read() {
            *self.counts.comparing.lock() = path();
        }
    }

    pub(crate) fn files(&self, files: u64) {
        self.counts.files.fetch_add(files, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn compared_path_is_shown_only_while_not_copying() {
        let progress = Progress::new();
        assert_eq!(progress.counts().comparing, None);
        progress.comparing(|| "a".to_owned());
        progress.comparing(|| "below/b".to_owned());
        // Bytes from earlier copies do not hide the compared path.
        progress.bytes(5);
        assert_eq!(progress.counts().comparing, Some((2, "below/b".to_owned())));
        progress.counts.copying.store(1, Relaxed);
        assert_eq!(progress.counts().comparing, None);
    }

    /// Throttling must not put the thread to sleep, because this runtime has only one.
    #[tokio::test]
    async fn throttled_work_waits_and_can_be_aborted() {
        let progress = Progress::new().limited(1 << 20);
        let started = Instant::now();
        let work = async {
            for _ in 0..3 {
                progress.bytes(100 << 10);
                tokio::task::yield_now().await;
            }
            "done"
        };
        assert_eq!(progress.copying(work).await, "done");
        assert!(started.elapsed() >= Duration::from_millis(290), "{:?}", started.elapsed());

        let long = progress.copying(async { progress.bytes(100 << 20) });
        assert!(tokio::time::timeout(Duration::from_millis(10), long).await.is_err());
        assert!(started.elapsed() < Duration::from_secs(50), "{:?}", started.elapsed());
    }
}
