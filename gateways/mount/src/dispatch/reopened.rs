//! Serves the open files that an exported mount has inherited from an earlier mount process (MT-26). The
//! first request that needs such a file opens it again, as if by its NFS handle.

use std::collections::BTreeMap;
use std::sync::Arc;

use eggs_mount_core::request::Opening;
use eggs_mount_core::{Errno, FileRequest, HandleId, NodeId, Notice, Reply, Request};

use crate::dispatch::exported::NfsExport;
use crate::dispatch::{RunningMount, WRITE_TIMEOUT};
use crate::kernel::Responder;
use crate::resumable::UnsyncedChange;
use crate::write::file::WritableFile;

/// The handles that stand in for each inherited handle. The lock is held while a file is opened, so that a
/// release cannot overtake the open.
pub(super) type ReopenedFiles = tokio::sync::Mutex<BTreeMap<HandleId, ReopenedFile>>;

/// Requests do not say how their file was opened, so it is opened for writing only at its first change.
#[derive(Debug, Default, Clone, Copy)]
pub(super) struct ReopenedFile {
    reader: Option<HandleId>,
    writer: Option<HandleId>,
}

impl RunningMount {
    /// Like [`RunningMount::ask_file`], for a handle of an earlier mount process.
    pub fn ask_inherited_file(
        self: &Arc<Self>,
        (node, inherited): (NodeId, HandleId),
        request: FileRequest,
        responder: Responder,
    ) {
        let Some(export) = self.export.clone().filter(|export| export.resumable.can_resume(inherited)) else {
            // Data written through the handle is lost, or the version that it read is unknown.
            return responder.send(Err(Errno::IO));
        };
        let thread = responder.caller;
        let id = self.wait(responder, (request.about(), node), WRITE_TIMEOUT);
        let mount = Arc::clone(self);
        self.spawn(async move {
            match mount.stand_in(&export, (node, inherited), &request, thread).await {
                Ok(Some(handle)) => {
                    if let Some(waiter) = mount.waiting.take(id) {
                        mount.ask_file((node, handle), request, waiter.responder);
                    }
                }
                Ok(None) => mount.respond(id, Ok(Reply::Done)),
                Err(errno) => mount.respond(id, Err(errno)),
            }
        });
    }

    /// Returns the handle under which to serve a request, or `None` if there is nothing to do.
    async fn stand_in(
        self: &Arc<Self>,
        export: &Arc<NfsExport>,
        (node, inherited): (NodeId, HandleId),
        request: &FileRequest,
        thread: u32,
    ) -> Result<Option<HandleId>, Errno> {
        let mut files = export.reopened.lock().await;
        let file = files.entry(inherited).or_default();
        let (known, write) = match request {
            FileRequest::Flush => return Ok(file.writer),
            FileRequest::Sync => return Ok(Some(file.writer.unwrap_or(inherited))),
            FileRequest::Read { .. } | FileRequest::Seek { .. } if file.writer.is_none() => {
                (&mut file.reader, false)
            }
            _ => (&mut file.writer, true),
        };
        if known.is_none() {
            let handle = self.reopen(export, node, Opening { write, thread, ..Opening::default() }).await?;
            export.resumable.note_reopened(inherited, handle);
            *known = Some(handle);
        }
        Ok(*known)
    }

    async fn reopen(
        self: &Arc<Self>,
        export: &Arc<NfsExport>,
        node: NodeId,
        how: Opening,
    ) -> Result<HandleId, Errno> {
        let (responder, reply) = Responder::internal("open", how.thread);
        self.ask_exported(Arc::clone(export), Request::Open { node, how }, responder);
        let Reply::Opened(opened) = reply.await.unwrap_or(Err(Errno::IO))? else {
            return Err(Errno::IO);
        };
        if !opened.keep_pages && !self.gate.is_closed() {
            self.notices.send(Notice::Reread { node });
        }
        Ok(opened.handle)
    }

    /// Handles the release of a handle in an exported mount, and closes the files that were opened for it.
    pub fn release_exported(self: &Arc<Self>, export: &Arc<NfsExport>, handle: HandleId, is_inherited: bool) {
        if !is_inherited {
            return export.resumable.note_released(handle);
        }
        let mount = Arc::clone(self);
        let export = Arc::clone(export);
        self.spawn(async move {
            let file = export.reopened.lock().await.remove(&handle).unwrap_or_default();
            export.resumable.note_released(handle);
            for handle in [file.reader, file.writer].into_iter().flatten() {
                export.resumable.note_released(handle);
                let (responder, _) = Responder::internal("release", 0);
                mount.ask(Request::Close { handle }, responder);
            }
        });
    }

    /// Records that a handle has a change that a restart of the mount would lose.
    pub fn note_unsynced(&self, node: NodeId, handle: HandleId) -> Result<(), Errno> {
        self.export.as_ref().map_or(Ok(()), |export| export.resumable.note_change(node, handle))
    }

    /// Implements fsync(2) of a file that is open for writing.
    pub(super) async fn sync_handle(&self, file: &WritableFile, handle: HandleId) -> Result<(), Errno> {
        self.sync_change(file, self.export.as_ref().and_then(|export| export.resumable.last_change(handle)))
            .await
    }

    async fn sync_change(&self, file: &WritableFile, change: Option<UnsyncedChange>) -> Result<(), Errno> {
        file.sync().await?;
        self.sync_file().await?;
        if let Some((export, change)) = self.export.as_ref().zip(change) {
            export.resumable.note_synced(change);
        }
        Ok(())
    }

    /// Stores a change of a file's size or allocation if the mount is exported. NFS promises that these
    /// changes are durable, but ganesha does not sync them.
    pub(super) async fn sync_if_exported(&self, file: &WritableFile, handle: HandleId) -> Result<(), Errno> {
        if self.export.is_some() { self.sync_handle(file, handle).await } else { Ok(()) }
    }

    /// Stores the changes of an exported mount's open files, so that the next process can continue with them.
    pub async fn sync_for_next_process(&self) {
        let Some(export) = self.export.as_ref().filter(|_| !self.more.whole_files) else { return };
        let sync = async |change: UnsyncedChange| {
            if let Some(file) = self.writable.get(change.node)
                && let Err(errno) = self.sync_change(&file, Some(change)).await
            {
                self.log_error("publication", change.node, errno);
            }
        };
        futures_util::future::join_all(export.resumable.last_changes().into_iter().map(sync)).await;
    }
}
