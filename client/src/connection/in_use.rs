//! Reports this client's open files to the shards, so that the files are not purged or garbage collected
//! (GC-12).

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use eggs_client_core::needs::open_files::{OpenFileReport, OpenFiles, TICK};
use eggs_proto::limits::BATCH_OPS_MAX;
use eggs_proto::pb::write_op::Op;
use eggs_proto::{InodeId, ServiceError, ShardError, ShardId, pb};
use eggs_wire::entropy;
use futures_util::future::{BoxFuture, join_all};
use parking_lot::Mutex;
use tokio::runtime::Handle;

use super::ask::Deadline;
use super::shared::ClientShared;
use crate::Client;
use crate::internal::Internal;

/// Timeout for one attempt to send a report.
const REPORT_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a report of open files may delay a writer that has recalled a read delegation (shared hold).
const EARLY_REPORT_TIMEOUT: Duration = Duration::from_millis(500);

#[derive(Debug)]
pub(crate) struct Uses {
    holder: u64,
    shards: Mutex<BTreeMap<ShardId, Arc<ShardUses>>>,
    /// The runtime for reporting tasks, stored because guards may be created and dropped outside a runtime.
    runtime: Option<Handle>,
}

/// The open files on one shard. Each shard has its own reports and task, so that a shard that is down does
/// not delay the other shards.
#[derive(Debug, Default)]
struct ShardUses {
    state: Mutex<ShardUsesState>,
    /// Locked while reports of open files are in flight, so that the release of a file does not overtake an
    /// earlier report.
    sending: tokio::sync::Mutex<()>,
}

#[derive(Debug, Default)]
struct ShardUsesState {
    files: OpenFiles,
    has_task: bool,
    /// Whether a task is already waiting to send releases. That task will also send any later releases.
    is_releasing: bool,
}

impl Default for Uses {
    fn default() -> Uses {
        Uses { holder: entropy().max(1), shards: Mutex::default(), runtime: Handle::try_current().ok() }
    }
}

impl Uses {
    fn report(&self, file: InodeId, report: OpenFileReport) -> pb::HoldFiles {
        let is_written = self.of(file).state.lock().files.is_written(file);
        pb::HoldFiles {
            files: vec![file.0],
            holder: self.holder,
            release: report == OpenFileReport::Closed,
            is_written,
        }
    }

    fn of(&self, file: InodeId) -> Arc<ShardUses> {
        self.shards.lock().entry(file.shard()).or_default().clone()
    }
}

/// A guard that temporarily stops this client from reporting some files as in use. The files count as in use
/// again when the guard is dropped.
pub(crate) struct Withdrawn<'a> {
    uses: &'a Uses,
    files: Vec<InodeId>,
}

impl Drop for Withdrawn<'_> {
    fn drop(&mut self) {
        for &file in &self.files {
            self.uses.of(file).state.lock().files.set_withdrawn(file, false);
        }
    }
}

/// A guard that protects a file from being purged or garbage collected until the guard's last clone is
/// dropped ([`Client::use_file`]).
#[derive(Debug, Clone)]
pub struct InUse(Arc<InUseGuard>);

#[derive(Debug)]
struct InUseGuard {
    shared: Arc<ClientShared>,
    file: InodeId,
    writes: bool,
}

/// # Reading files
impl Client {
    /// Marks a version of a file as in use, as a [`FileReader`](crate::FileReader) does. The use is reported
    /// to the cluster after a second, so brief uses cost no request. If this program is killed, the use
    /// expires within two minutes. The use does not prevent a purge by this same client.
    pub fn use_file(&self, file: InodeId) -> InUse {
        self.begin_use(file, false)
    }

    fn begin_use(&self, file: InodeId, writes: bool) -> InUse {
        let shared = self.shared.clone();
        let shard = shared.uses.of(file);
        let mut state = shard.state.lock();
        state.files.open(file, shared.elapsed());
        state.files.count_writer(file, writes.into());
        if let Some(runtime) = shared.uses.runtime.as_ref().filter(|_| !state.has_task) {
            state.has_task = true;
            runtime.spawn(report_while_open(Arc::downgrade(&shared), shard.clone()));
        }
        InUse(Arc::new(InUseGuard { shared, file, writes }))
    }
}

impl Internal<'_> {
    /// Like [`Client::use_file`], for a version that a program is modifying. A move to another access area
    /// never leaves such a version behind.
    pub fn use_for_writing(self, file: InodeId) -> InUse {
        self.0.begin_use(file, true)
    }
}

impl InUse {
    /// Reports to the cluster immediately that the file is in use. A failed report is retried in the
    /// background.
    pub async fn report(&self) {
        let InUseGuard { shared, file, .. } = &*self.0;
        let shard = shared.uses.of(*file);
        shard.state.lock().files.hurry(*file);
        shared.report_uses(&shard).await;
    }
}

impl Drop for InUseGuard {
    fn drop(&mut self) {
        let shard = self.shared.uses.of(self.file);
        let needs_task = {
            let mut state = shard.state.lock();
            let has_stopped_writing = self.writes && state.files.count_writer(self.file, -1);
            (state.files.close(self.file) || has_stopped_writing)
                && !std::mem::replace(&mut state.is_releasing, true)
        };
        if let Some(runtime) = self.shared.uses.runtime.as_ref().filter(|_| needs_task) {
            let shared = self.shared.clone();
            self.shared.tasks.spawn_on(async move { shared.report_uses(&shard).await }, runtime);
        }
    }
}

/// Sends periodic reports to a shard until none of its files is open.
async fn report_while_open(shared: Weak<ClientShared>, shard: Arc<ShardUses>) {
    loop {
        tokio::time::sleep(TICK).await;
        let Some(shared) = shared.upgrade() else { return };
        shared.report_uses(&shard).await;
        let mut state = shard.state.lock();
        if state.files.is_empty() {
            state.has_task = false;
            return;
        }
    }
}

impl ClientShared {
    /// Stops reporting the files that this client wants to purge as in use, because a program may purge files
    /// that it still has readers for.
    pub async fn withdraw_uses(self: &Arc<Self>, files: Vec<InodeId>) -> Withdrawn<'_> {
        let withdrawn = Withdrawn { uses: &self.uses, files };
        let mut shards = BTreeMap::new();
        for &file in &withdrawn.files {
            let shard = shards.entry(file.shard()).or_insert_with(|| self.uses.of(file));
            shard.state.lock().files.set_withdrawn(file, true);
        }
        let sent: Vec<_> = shards.values().map(|shard| self.report_uses(shard)).collect();
        join_all(sent).await;
        withdrawn
    }

    /// Reports a shard's open files ahead of schedule. The report bypasses the queues of write delegations
    /// and earlier reports, because these may themselves be waiting for a delegation to be recalled. If the
    /// early report fails, the regular report still follows.
    pub(super) async fn report_uses_early(self: &Arc<Self>, shard: ShardId) {
        let Some(of_shard) = self.uses.shards.lock().get(&shard).cloned() else { return };
        let files = of_shard.state.lock().files.unreported();
        // Keep the files in use until the report is sent, so that no message that releases them can overtake
        // it.
        let client = Client::new(self.clone());
        let _uses: Vec<InUse> = files.iter().map(|&file| client.use_file(file)).collect();
        let op = |file: &InodeId| {
            let hold = self.uses.report(*file, OpenFileReport::Open);
            pb::WriteOp { op: Some(Op::HoldFiles(hold)) }
        };
        let deadline = Deadline::new(EARLY_REPORT_TIMEOUT);
        for batch in files.chunks(BATCH_OPS_MAX) {
            batch.iter().for_each(|&file| of_shard.state.lock().files.note_reported(file));
            let write = pb::Write { ops: batch.iter().map(op).collect(), ..Default::default() };
            if let Err(error) = self.send_as_is(shard, write, Some(deadline)).await {
                return tracing::debug!(%error, "cannot report open files");
            }
        }
    }

    /// Sends the reports of open files that are due. Failed reports are retried on the next tick. Failed
    /// releases are not retried, because a file's in-use state expires anyway.
    fn report_uses<'a>(self: &'a Arc<Self>, shard: &'a ShardUses) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let _sending = shard.sending.lock().await;
            shard.state.lock().is_releasing = false;
            if shard.state.lock().files.is_empty() || !self.map().has_level_0_4_0 {
                return;
            }
            let due = shard.state.lock().files.take_due(self.elapsed());
            for reports in due.chunks(BATCH_OPS_MAX) {
                if !self.try_send_uses(reports).await {
                    let files = &mut shard.state.lock().files;
                    for &(file, _) in reports {
                        files.hurry(file);
                    }
                }
            }
        })
    }

    /// Sends one batch of reports. Returns false if the batch should be retried.
    async fn try_send_uses(self: &Arc<Self>, reports: &[(InodeId, OpenFileReport)]) -> bool {
        let Some((first, _)) = reports.first() else { return true };
        // Use one operation per file, because a revoked grant makes the shard reject a whole operation.
        let op = |&(file, report): &(InodeId, OpenFileReport)| Op::HoldFiles(self.uses.report(file, report));
        let ops = reports.iter().map(op).collect();
        // A shard rejects these reports until it has reached the cluster's feature level, so retry all errors
        // except permission errors.
        let is_settled = |result: &pb::WriteResult| match &result.result {
            Some(pb::write_result::Result::Error(error)) => error.code == ShardError::Unauthorized.code(),
            _ => true,
        };
        match self.shard_write_once(first.shard(), ops, Deadline::new(REPORT_TIMEOUT)).await {
            Ok(results) => results.iter().all(is_settled),
            Err(error) => {
                tracing::debug!(%error, "cannot report open files");
                !error.is_unreachable()
            }
        }
    }
}
