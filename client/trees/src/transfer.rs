//! Code shared by all copies: counters, the limit on data in flight, and resuming after an interruption.

pub(crate) mod destination;
pub(crate) mod hard_links;
pub(crate) mod inherit;
pub(crate) mod sending;

use std::fmt::Display;
use std::io::ErrorKind;
use std::sync::Arc;

use eggs_client::{Client, ClientError, Refusal};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::run::OperationRun;
use crate::{Copied, Error, Event, Failed, NotKept, Progress, Result};

/// Minimum size of files whose copy resumes where an interrupted run stopped. Smaller files are quick to copy
/// again.
pub const RESUMED_BYTES_MIN: u64 = 64 << 20;

/// Total memory for all files in flight.
const BUDGET_MIB: u32 = 256;
/// Maximum memory for one file, which is two spans with their parity.
const FILE_MIB_MAX: u32 = 192;
/// Minimum memory charged even for an empty file, which limits the files in flight to 64.
const FILE_MIB_MIN: u32 = 4;

/// State shared by the tasks of one copy.
#[derive(Debug, Clone)]
pub(crate) struct Transfer {
    pub(crate) run: OperationRun,
    pub(crate) progress: Progress,
    pub(crate) budget: TransferMemoryBudget,
    /// The client that reads the originals, if they are in another cluster.
    pub(crate) remote: Option<Client>,
    summary: Arc<Mutex<Copied>>,
    hard_links: Arc<hard_links::HardLinks>,
}

impl Transfer {
    pub(crate) fn new(run: &OperationRun) -> Transfer {
        Transfer {
            run: run.clone(),
            progress: run.progress().clone(),
            budget: TransferMemoryBudget::new(),
            remote: None,
            summary: Arc::default(),
            hard_links: Arc::default(),
        }
    }

    pub(crate) fn client(&self) -> &Client {
        self.run.client()
    }

    pub(crate) fn summary(&self) -> MutexGuard<'_, Copied> {
        self.summary.lock()
    }

    /// Records that a file of this size has been copied completely and has its final name, `path`.
    pub(crate) fn copied(&self, path: impl Display, bytes: u64) {
        self.inform(Event::Copied { path: &path.to_string() });
        self.progress.files(1);
        let mut summary = self.summary();
        summary.files += 1;
        summary.bytes += bytes;
    }

    /// Counts and reports attributes that a copy does not have.
    pub(crate) fn note_not_kept(&self, path: impl Display, not_kept: NotKept) {
        self.run.report_not_kept(path, not_kept);
        self.summary().not_kept += not_kept;
    }

    /// Reports an event about a file. Copying that file continues even if the observer has stopped.
    pub(crate) fn inform(&self, event: Event<'_>) {
        let _ = self.run.report(event);
    }

    pub(crate) fn finish(&self, result: Result) -> Result<Copied, Failed<Copied>> {
        self.run.finish(result, *self.summary())
    }
}

/// Runs local file I/O on a blocking thread.
pub(crate) async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T> {
    tokio::task::spawn_blocking(work).await.map_err(Error::of_task)
}

/// Limits the total size of the files in flight.
#[derive(Debug, Clone)]
pub(crate) struct TransferMemoryBudget(Arc<Semaphore>);

impl TransferMemoryBudget {
    pub(crate) fn new() -> TransferMemoryBudget {
        TransferMemoryBudget(Arc::new(Semaphore::new(BUDGET_MIB as usize)))
    }

    /// Reserves memory for a file of `bytes`, waiting in FIFO order. Never returns `None`, because the
    /// semaphore is never closed.
    pub(crate) async fn reserve(&self, bytes: u64) -> Option<OwnedSemaphorePermit> {
        self.0.clone().acquire_many_owned(weight(bytes)).await.ok()
    }
}

fn weight(bytes: u64) -> u32 {
    let mib = u32::try_from(bytes.div_ceil(1 << 20)).unwrap_or(u32::MAX);
    mib.saturating_mul(2).clamp(FILE_MIB_MIN, FILE_MIB_MAX)
}

/// Returns whether the same transfer may succeed later, so that the data copied so far is worth keeping.
/// Disks that are down may come back, and full ones may get free space.
pub(crate) fn can_continue(error: &ClientError) -> bool {
    match error {
        ClientError::Unreachable { .. } | ClientError::WriteFailed { .. } | ClientError::DataLost { .. } => {
            true
        }
        ClientError::Refused { kind, .. } => {
            matches!(kind, Refusal::Busy | Refusal::NoSpace) && !error.is_over_quota()
        }
        ClientError::Local { error, .. } => error.kind() != ErrorKind::FileTooLarge,
        ClientError::Corrupt { .. } | ClientError::Invalid(_) | ClientError::Protocol(_) => false,
    }
}

/// A guard for a large file that is being copied. Reports [`Event::Interrupted`] if it is dropped before
/// [`InterruptionReporter::end`].
pub(crate) struct InterruptionReporter<'a> {
    transfer: &'a Transfer,
    path: String,
    in_cluster: bool,
    /// Whether enough has been copied for the next run to resume.
    pub(crate) is_resumable: bool,
}

impl InterruptionReporter<'_> {
    pub(crate) fn new(transfer: &Transfer, path: impl Display, in_cluster: bool) -> InterruptionReporter<'_> {
        InterruptionReporter { transfer, path: path.to_string(), in_cluster, is_resumable: false }
    }

    /// Disarms the guard, because the file is complete or the partial copy has been removed.
    pub(crate) fn end(mut self) {
        self.is_resumable = false;
    }
}

impl Drop for InterruptionReporter<'_> {
    fn drop(&mut self) {
        if self.is_resumable {
            self.transfer.inform(Event::Interrupted { path: &self.path, in_cluster: self.in_cluster });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_budget_of_a_file_is_twice_its_size_within_bounds() {
        assert_eq!(weight(0), FILE_MIB_MIN);
        assert_eq!(weight(10 << 20), 20);
        assert_eq!(weight(u64::MAX), FILE_MIB_MAX);
        const { assert!(FILE_MIB_MAX <= BUDGET_MIB) };
    }

    #[test]
    fn only_transient_errors_keep_the_partial_copy() {
        let refused = |kind| ClientError::Refused { kind, reason: String::new(), path: String::new() };
        let local =
            |kind: ErrorKind| ClientError::Local { what: String::new(), error: Arc::new(kind.into()) };
        let file = eggs_proto::InodeId(1);
        let path = String::new();
        let corrupt = ClientError::Corrupt { file, path: path.clone(), what: String::new() };
        let lost = ClientError::DataLost { file, path, offset: 0, missing: String::new() };
        for (error, continues) in [
            (lost, true),
            (refused(Refusal::NoSpace), true),
            (refused(Refusal::Busy), true),
            (local(ErrorKind::StorageFull), true),
            (corrupt, false),
            (refused(Refusal::Expired), false),
            (refused(Refusal::PermissionDenied), false),
            (local(ErrorKind::FileTooLarge), false),
        ] {
            assert_eq!(can_continue(&error), continues, "{error:?}");
        }
    }
}
