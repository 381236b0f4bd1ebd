//! Implements `sync`, and `fsync` with `--durable fsync`. Reports queued changes that the cluster has refused
//! to programs and users.

use std::sync::Arc;
use std::time::Duration;

use eggs_client::LateFailure;
use eggs_client::internal::Internal;
use eggs_mount_core::request::NameInDir;
use eggs_mount_core::{Errno, NodeId, Reply};
use futures_util::future::join_all;
use tokio_util::sync::CancellationToken;

use crate::backend::errors::errno;
use crate::dispatch::{RunningMount, WRITE_TIMEOUT};
use crate::kernel::Responder;

/// Maximum number of paths with lost changes that are remembered for `umount` to report. The log has all of
/// them.
const LOST_MAX: usize = 1024;
/// Delay before the failure of a queued change is reported. Reporting it allows removals again, so removals
/// by other programs that have waited for the same queue must be refused first.
const REPORT_DELAY: Duration = Duration::from_secs(1);

/// Changes that were acknowledged and later refused.
#[derive(Debug, Default)]
pub(crate) struct LateErrors {
    /// The error to return from the next fsync.
    unreported: Option<Errno>,
    lost: Vec<String>,
}

impl RunningMount {
    /// Completes the fsync of a file, whose publication may only have been queued.
    pub async fn sync_file(&self) -> Result<(), Errno> {
        if Internal(&self.cluster.client).defers() { self.sync_queues().await } else { Ok(()) }
    }

    /// Waits until all changes acknowledged so far are durable. Fails once after a change was refused.
    async fn sync_queues(&self) -> Result<(), Errno> {
        self.cluster.client.sync().await.map_err(|error| errno(&error))?;
        self.note_late_failures();
        if self.late.lock().unreported.is_none() {
            return Ok(());
        }
        tokio::time::sleep(REPORT_DELAY).await;
        let Some(errno) = self.late.lock().unreported.take() else { return Ok(()) };
        self.cluster.client.acknowledge_late_failures();
        Err(errno)
    }

    /// Handles an fsync of a directory, or of a file that is not open for writing.
    pub fn ask_sync(self: &Arc<Self>, node: NodeId, responder: Responder) {
        let id = self.wait(responder, ("fsync", node), WRITE_TIMEOUT);
        let mount = Arc::clone(self);
        self.spawn(async move { mount.respond(id, mount.sync_queues().await.map(|()| Reply::Done)) });
    }

    /// Handles sync(2) and syncfs(2). Once `ended` is cancelled, the call waits for nothing.
    pub fn ask_sync_all(self: &Arc<Self>, responder: Responder, ended: CancellationToken) {
        if ended.is_cancelled() {
            return responder.send(Ok(Reply::Done));
        }
        let id = self.wait(responder, ("sync", NodeId::ROOT), WRITE_TIMEOUT);
        let mount = Arc::clone(self);
        self.spawn(async move {
            let synced = ended.run_until_cancelled(mount.sync_all()).await.unwrap_or(Ok(()));
            mount.respond(id, synced.map(|()| Reply::Done));
        });
    }

    /// Publishes the files that are open for writing, and waits until all changes acknowledged so far are
    /// durable. A refused change stays pending for the next fsync, because sync(2) cannot report it.
    async fn sync_all(&self) -> Result<(), Errno> {
        let published =
            join_all(self.writable.nodes().into_iter().map(|node| self.publish_for_sync(node))).await;
        self.cluster.client.sync().await.map_err(|error| errno(&error))?;
        self.note_late_failures();
        published.into_iter().collect::<Result<(), Errno>>()?;
        self.late.lock().unreported.map_or(Ok(()), Err)
    }

    async fn publish_for_sync(&self, node: NodeId) -> Result<(), Errno> {
        let Some(file) = self.writable.get(node) else { return Ok(()) };
        // Any program on the host may call sync(2), so the call does not mean that a file is complete.
        if self.more.whole_files && file.is_being_written().await? {
            return Ok(());
        }
        file.hand_over().await.inspect_err(|&errno| self.log_error("sync", node, errno))
    }

    pub fn note_late_failures(&self) {
        // Take the lock first, so that no fsync succeeds while another thread has fetched a failure and not
        // yet recorded it.
        let mut late = self.late.lock();
        for LateFailure { directory, name, error, buried_as, buried_in, .. } in
            self.cluster.client.late_failures_unacknowledged()
        {
            let place = NameInDir { directory, name };
            let path = self.names().path_at(&place);
            tracing::error!(%path, %error, is_buried = buried_as.is_some(), "a queued change was rejected");
            self.error_log.note("queued change", &path, &error);
            let errno = errno(&error);
            self.explain_lack_of_space(errno);
            late.unreported = Some(if errno == Errno::NOSPC { errno } else { Errno::IO });
            if let Some(name) = buried_as {
                let below = self.names().path_at(&NameInDir { directory: buried_in, name });
                self.writable.shared.keep(&place, &self.cluster.path_of(&below));
            }
            if late.lost.len() < LOST_MAX && late.lost.last() != Some(&path) {
                late.lost.push(path);
            }
        }
    }

    /// Returns the paths whose changes were acknowledged but are not stored, because they were refused or are
    /// still queued.
    pub fn unstored(&self) -> Vec<String> {
        self.note_late_failures();
        let queued = self.cluster.client.unsynced().into_iter();
        let queued = queued.map(|(directory, name)| self.names().path_at(&NameInDir { directory, name }));
        let mut paths: Vec<String> = queued.collect();
        paths.append(&mut self.late.lock().lost);
        paths
    }
}
