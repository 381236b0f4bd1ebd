//! What all copies have in common: what they count, how much is in flight at once, and how interrupted ones
//! continue.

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

use crate::run::Run;
use crate::{Copied, Error, Event, Failed, NotKept, Progress, Result};

/// Files of at least this size continue where an interrupted run stopped. Shorter ones are copied again in a
/// moment.
pub const RESUMED_BYTES_MIN: u64 = 64 << 20;

/// Memory for files in flight, all together.
const BUDGET_MIB: u32 = 256;
/// The most memory of one file: a span with its parity, twice.
const FILE_MIB_MAX: u32 = 192;
/// Even an empty file takes this much: at most 64 files are in flight.
const FILE_MIB_MIN: u32 = 4;

/// What the tasks of one copy share.
#[derive(Debug, Clone)]
pub(crate) struct Transfer {
    pub(crate) run: Run,
    pub(crate) progress: Progress,
    pub(crate) budget: Budget,
    /// The client that reads the originals, if they are in another cluster.
    pub(crate) remote: Option<Client>,
    summary: Arc<Mutex<Copied>>,
    hard_links: Arc<hard_links::HardLinks>,
}

impl Transfer {
    pub(crate) fn new(run: &Run) -> Transfer {
        Transfer {
            run: run.clone(),
            progress: run.progress().clone(),
            budget: Budget::new(),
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

    /// A file of this size is complete under its name.
    pub(crate) fn copied(&self, bytes: u64) {
        self.progress.files(1);
        let mut summary = self.summary();
        summary.files += 1;
        summary.bytes += bytes;
    }

    /// Counts and reports attributes that a copy does not have.
    pub(crate) fn lacks(&self, path: impl Display, not_kept: NotKept) {
        self.run.report_not_kept(path, not_kept);
        self.summary().not_kept += not_kept;
    }

    /// Reports an event about a large file. That file is continued even if the observer has stopped.
    pub(crate) fn inform(&self, event: Event<'_>) {
        let _ = self.run.report(event);
    }

    pub(crate) fn finish(&self, result: Result) -> Result<Copied, Failed<Copied>> {
        self.run.finish(result, *self.summary())
    }
}

/// Does work on local files, on a thread that may wait for the disk.
pub(crate) async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T> {
    tokio::task::spawn_blocking(work).await.map_err(Error::of_task)
}

/// Bounds what is in flight by its size.
#[derive(Debug, Clone)]
pub(crate) struct Budget(Arc<Semaphore>);

impl Budget {
    pub(crate) fn new() -> Budget {
        Budget(Arc::new(Semaphore::new(BUDGET_MIB as usize)))
    }

    /// Room for a file of `bytes`, waiting for it in order. It is never `None`, because the semaphore is
    /// never closed.
    pub(crate) async fn room(&self, bytes: u64) -> Option<OwnedSemaphorePermit> {
        self.0.clone().acquire_many_owned(weight(bytes)).await.ok()
    }
}

fn weight(bytes: u64) -> u32 {
    let mib = u32::try_from(bytes.div_ceil(1 << 20)).unwrap_or(u32::MAX);
    mib.saturating_mul(2).clamp(FILE_MIB_MIN, FILE_MIB_MAX)
}

/// Whether the same transfer may succeed later, so that what it has copied is worth keeping. Disks that are
/// down come back, and full ones get room.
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

/// A large file that is being copied. If it is dropped before [`Underway::end`], it reports
/// [`Event::Interrupted`].
pub(crate) struct Underway<'a> {
    transfer: &'a Transfer,
    path: String,
    in_cluster: bool,
    /// Enough is copied for the next run to continue.
    pub(crate) is_resumable: bool,
}

impl Underway<'_> {
    pub(crate) fn new(transfer: &Transfer, path: impl Display, in_cluster: bool) -> Underway<'_> {
        Underway { transfer, path: path.to_string(), in_cluster, is_resumable: false }
    }

    /// The file is complete, or what was copied has been removed.
    pub(crate) fn end(mut self) {
        self.is_resumable = false;
    }
}

impl Drop for Underway<'_> {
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
    fn files_weigh_what_they_take() {
        assert_eq!(weight(0), FILE_MIB_MIN);
        assert_eq!(weight(10 << 20), 20);
        assert_eq!(weight(u64::MAX), FILE_MIB_MAX);
        const { assert!(FILE_MIB_MAX <= BUDGET_MIB) };
    }

    #[test]
    fn what_was_copied_is_kept_when_the_rest_can_follow_later() {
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
