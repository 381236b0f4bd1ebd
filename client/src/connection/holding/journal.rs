//! The I/O driver for the journal of queued changes (ADR 0094). A thread of its own writes the file, so that a
//! hanging disk blocks no other thread.

use std::os::unix::ffi::OsStrExt as _;
use std::sync::{Arc, Weak};
use std::thread;
use std::time::Duration;

use bytes::Bytes;
use eggs_client_core::holds::{
    JOURNAL_VERSION, JournalContents, JournalNotice, JournalPosition, JournalStatus, JournalTask, Now,
};
use eggs_proto::pb;
use eggs_rules::doubt::{self, Doubt};
use eggs_wire::entropy;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::HoldsDriver;
use super::journal_file::JournalFile;
use crate::connection::lease::boot_time;
use crate::error::{ClientError, Result};
use crate::internal::{Internal, JournalOptions};

/// The disk counts as failing once a record has waited this long. Queued changes are not sent meanwhile, so
/// this must be well below the lifetime of their lease.
const WRITE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long to wait before the file is written again after an error.
const RETRY_DELAY: Duration = Duration::from_secs(2);

impl Internal<'_> {
    /// Records the changes that are acknowledged before they are durable in a local journal, and starts to
    /// replay the journal of a dead predecessor. Call this once, after [`crate::Client::hold_directories`] and
    /// before the first change.
    ///
    /// # Errors
    /// Fails if the cluster does not reply. A failing disk is not an error: changes then wait for the cluster.
    pub async fn keep_journal(self, options: JournalOptions<'_>) -> Result<()> {
        let shared = &self.0.shared;
        let Some((holding, _)) = shared.holding.get() else { return Ok(()) };
        let owner = pb::JournalOwner {
            version: JOURNAL_VERSION,
            cluster: Bytes::copy_from_slice(&self.0.cluster_id().0),
            user: shared.passes.as_ref().map_or("", |passes| passes.source.user()).to_owned(),
            mountpoint: Bytes::copy_from_slice(options.mountpoint.as_os_str().as_bytes()),
            path: Bytes::copy_from_slice(options.path),
        };
        let (file, contents) = open(&options, owner).await;
        holding.state.lock().holds.start_journal(entropy());
        if let Some(contents) = contents {
            let doubt = reason_to_distrust(&self.0.cluster_map().await?);
            let changes = contents.unfinished();
            tracing::info!(journal = %file.path.display(), changes, "replaying the journal of an earlier process");
            let now = Now { steady: boot_time(), time: shared.now() };
            holding.with(|holds| holds.recover(contents, doubt, now));
        }
        let weak = Arc::downgrade(holding);
        let wake = options.wake;
        let writer =
            thread::Builder::new().name("eggs-journal".to_owned()).spawn(move || write(&weak, file, wake));
        let writer =
            writer.map_err(|error| ClientError::Invalid(format!("cannot start a thread: {error}")))?;
        holding.journal_writer.get_or_init(|| writer.thread().clone()).unpark();
        Ok(())
    }
}

/// Returns the file of an earlier process with its contents, or else a new file.
async fn open(
    options: &JournalOptions<'_>,
    owner: pb::JournalOwner,
) -> (JournalFile, Option<JournalContents>) {
    let mut file = JournalFile::new(options.directory.clone(), owner.clone());
    let adopting = spawn_blocking(move || file.adopt().map(|contents| (file, contents)));
    let error = match timeout(options.read_timeout, adopting).await {
        Ok(Ok(Ok(adopted))) => return adopted,
        Ok(Ok(Err(error))) => error,
        Ok(Err(error)) => error.into(),
        Err(elapsed) => elapsed.into(),
    };
    tracing::warn!(directory = %options.directory.display(), %error, "cannot look for the journal of an earlier process");
    (JournalFile::new(options.directory.clone(), owner), None)
}

/// Returns why a journal must not be replayed, if the cluster may have gone back to an earlier state without
/// getting a new id.
fn reason_to_distrust(map: &pb::ClusterMapReply) -> Option<&'static str> {
    let has_gone_back =
        doubt::all(map).iter().any(|doubt| matches!(doubt, Doubt::Copy | Doubt::NewerBackup(_)));
    has_gone_back.then_some("the cluster may be running on a copy or on older metadata")
}

/// Performs the journal's tasks until the client is dropped.
fn write(holding: &Weak<HoldsDriver>, mut file: JournalFile, wake: fn(&dyn Fn())) {
    let mut is_failure_logged = false;
    while let Some(holding) = holding.upgrade() {
        let task = holding.state.lock().holds.take_journal_task();
        let Some(task) = task else {
            drop(holding);
            thread::park();
            continue;
        };
        let is_removal = matches!(task, JournalTask::Remove);
        let result = file.perform(task);
        holding.state.lock().holds.journal_task_done(result.is_ok());
        wake(&|| holding.journaled.notify_waiters());
        match result {
            Ok(()) => is_failure_logged &= is_removal,
            Err(error) => {
                if !std::mem::replace(&mut is_failure_logged, true) {
                    tracing::warn!(journal = %file.path.display(), %error, "cannot write the journal; changes wait for the cluster");
                }
                thread::sleep(RETRY_DELAY);
            }
        }
    }
}

pub(super) fn log_notice(notice: JournalNotice) {
    match notice {
        JournalNotice::SetAside { changes, reason } => {
            tracing::warn!(changes, %reason, "changes in the journal are not replayed; their files can be undeleted");
        }
        JournalNotice::Preserved { directory, name } => {
            tracing::warn!(%directory, name = %name.escape_ascii(), "a file from the journal can be undeleted");
        }
        _ => {}
    }
}

impl HoldsDriver {
    pub(super) fn wake_journal_writer(&self) {
        if let Some(writer) = self.journal_writer.get() {
            writer.unpark();
        }
    }

    /// Waits until the records up to `position` are in the journal's file. Returns false if the disk fails.
    pub(super) async fn is_journaled(&self, position: JournalPosition) -> bool {
        loop {
            let journaled = self.journaled.notified();
            let status = self.state.lock().holds.journal_status(position);
            if status != JournalStatus::Pending {
                return status == JournalStatus::Written;
            }
            if timeout(WRITE_TIMEOUT, journaled).await.is_err() {
                tracing::warn!("the journal's disk is slow; changes wait for the cluster");
                self.state.lock().holds.journal_timed_out();
            }
        }
    }
}

impl Drop for HoldsDriver {
    fn drop(&mut self) {
        self.wake_journal_writer();
    }
}
