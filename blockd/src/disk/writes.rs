//! Tracks the writes to a disk. A failed write marks the disk as failing until a test write (probe) succeeds
//! (BL-16), and changes increment the disk's change counter (BL-15).

use std::sync::LazyLock;
use std::sync::atomic::Ordering;

use eggs_daemon::clock::Stopwatch;
use eggs_proto::BlockError;

use super::{Disk, Refusal};
use crate::store::{Store, StoreError};

static STOPWATCH: LazyLock<Stopwatch> = LazyLock::new(Stopwatch::start);

impl Disk {
    /// Handles the error of a request that writes or erases, like [`Disk::fault`]. This function may block.
    pub(crate) fn write_fault(&self, error: &StoreError) -> Refusal {
        if matches!(error, StoreError::Io { .. }) {
            match error.code() {
                // Only mark the disk as failing, because `fault` adds this error to the I/O error count.
                BlockError::Io => self.mark(&error.to_string()),
                BlockError::ReadOnly => self.count_and_mark(&error.to_string()),
                _ => {}
            }
        }
        self.fault(error)
    }

    fn count_and_mark(&self, error: &str) {
        self.io_errors.fetch_add(1, Ordering::Relaxed);
        self.mark(error);
    }

    fn mark(&self, error: &str) {
        let mut state = self.state.lock();
        if state.writes.error().is_none() {
            tracing::error!(path = %self.path().display(), error, "a write failed: no new blocks will be written to the disk for now");
        }
        state.writes.write_failed(error, STOPWATCH.now());
    }

    /// Marks the disk as failing if its file system has stopped accepting writes. If the disk is already
    /// marked and a test write (probe) is due, performs that write. This function may block.
    pub(super) fn check_writes(&self, store: &Store) {
        let (is_marked, is_due) = {
            let writes = &self.state.lock().writes;
            (writes.error().is_some(), writes.is_probe_due(STOPWATCH.now()))
        };
        if !is_marked && store.has_stopped_writing() {
            self.count_and_mark("its file system rejects writes after an error");
        } else if is_due && store.passes_probe() {
            self.state.lock().writes.probe_succeeded(STOPWATCH.now());
            tracing::info!(path = %self.path().display(), "a test write succeeded: the disk accepts new blocks again");
        } else if is_due {
            self.state.lock().writes.probe_failed(STOPWATCH.now());
        }
    }

    pub(crate) fn has_uncounted_changes(&self) -> bool {
        self.store().is_ok_and(|store| store.has_uncounted_changes())
    }

    /// Increments the disk's change counter. This function may block.
    pub(crate) fn raise_counter(&self) {
        if let Ok(store) = self.store()
            && let Err(error) = store.raise_counter()
        {
            self.write_fault(&error);
        }
    }
}
