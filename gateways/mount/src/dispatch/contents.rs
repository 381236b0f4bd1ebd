//! Requests about the contents of open files, and about free space.
//!
//! A file that programs on this host write has a task, which knows what was written. That task gets every
//! request for the file, including requests from programs that only read it. Other files are read from the
//! cluster (`read`).

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use eggs_client::internal::Internal;
use eggs_client::{ClientError, Headroom};
use eggs_mount_core::{Errno, Event, FileRequest, HandleId, NodeId, Reply, Request, RequestId};
use futures_util::TryFutureExt as _;

use crate::backend::errors::needs_logging;
use crate::dispatch::{RunningMount, WRITE_TIMEOUT};
use crate::kernel::Responder;
use crate::write::file::WritableFile;

/// How long the reply to a read that begins after the end of a file waits for the read of the file's last page.
const READ_AFTER_END_DELAY: Duration = Duration::from_millis(20);
/// How often that reply waits again because other reads of the file are in progress.
const READ_AFTER_END_DELAYS_MAX: usize = 50;

impl RunningMount {
    /// Handles a request about the contents of a file that is open under a handle.
    pub fn ask_file(self: &Arc<Self>, open: (NodeId, HandleId), request: FileRequest, responder: Responder) {
        if self.locks().is_lost(open.1) {
            // Fail reads with ESTALE, because SQLite reports EIO from a read as a damaged database.
            return responder.send(Err(if matches!(request, FileRequest::Read { .. }) {
                Errno::STALE
            } else {
                Errno::IO
            }));
        }
        match (self.writable.get(open.0), request) {
            (Some(file), request) => self.ask_writer(file, open, request, responder),
            (None, request @ (FileRequest::Read { .. } | FileRequest::Seek { .. })) => {
                self.ask_reader(open, request, responder);
            }
            // The file has no changes to store. The request still fails if the file's writer was stopped
            // because the mount is ending.
            (None, request @ (FileRequest::Flush | FileRequest::Sync)) => {
                match self.writable.check_not_cut_off() {
                    Ok(()) if request == FileRequest::Sync => self.ask_sync(open.0, responder),
                    checked => responder.send(checked.map(|()| Reply::Done)),
                }
            }
            (None, _) => {
                responder.send(Err(Errno::BADF));
            }
        }
    }

    fn ask_writer(
        self: &Arc<Self>,
        file: WritableFile,
        (node, handle): (NodeId, HandleId),
        request: FileRequest,
        responder: Responder,
    ) {
        let what = request.about();
        let stores = request.stores();
        let caller = responder.caller;
        let id = self.wait(responder, (what, node), WRITE_TIMEOUT);
        let mount = Arc::clone(self);
        self.spawn(async move {
            // Get the path now, because the file may have lost its name by the time of the answer.
            let path = stores.then(|| mount.path(node));
            let answer = match request {
                FileRequest::Read { offset, length } => {
                    let read = file.read(offset, length).await;
                    if read.as_ref().is_ok_and(Bytes::is_empty) {
                        mount.delay_empty_reply(id, node, offset).await;
                    }
                    read.map(Reply::Data)
                }
                FileRequest::Write { offset, data, kind, removes_setid } => {
                    // The length fits in 32 bits, because the kernel sends at most 1 MiB at a time.
                    let length = data.len() as u32;
                    let written = async {
                        if removes_setid {
                            mount.remove_setid(node, &file).await?;
                        }
                        file.write(handle, offset, data, kind).await?;
                        mount.note_unsynced(node, handle)
                    };
                    written.await.map(|()| Reply::Written(length))
                }
                FileRequest::Resize { size, changes } => {
                    match file.resize(handle, size).and_then(|()| mount.sync_if_exported(&file, handle)).await
                    {
                        // The kernel wants the attributes that the file has now.
                        Ok(()) => {
                            let request = Request::SetAttributes { node, changes };
                            return mount.report(Event::Asked { id, request });
                        }
                        Err(errno) => Err(errno),
                    }
                }
                FileRequest::Allocate { offset, length, mode }
                    if mode & libc::FALLOC_FL_PUNCH_HOLE == 0
                        && !Box::pin(mount.may_fit(node, offset, length)).await =>
                {
                    Err(Errno::NOSPC)
                }
                FileRequest::Allocate { offset, length, mode } => {
                    let allocated = file.allocate(handle, offset, length, mode);
                    allocated.and_then(|()| mount.sync_if_exported(&file, handle)).await.map(|()| Reply::Done)
                }
                FileRequest::Copy { from, at, offset, length } => {
                    let from = (from, at..at.saturating_add(length.into()));
                    let copied = mount.copy(from, (node, handle), offset).await;
                    copied.and_then(|bytes| {
                        mount.note_unsynced(node, handle).map(|()| Reply::Written(bytes as u32))
                    })
                }
                FileRequest::Flush => file.close(handle, caller).await.map(|()| Reply::Done),
                FileRequest::Sync => mount.sync_handle(&file, handle).await.map(|()| Reply::Done),
                FileRequest::Seek { offset, to_data } => {
                    // Written data may have holes, but they are not reported until the file is published.
                    let size = mount.names().size(node);
                    (offset < size)
                        .then_some(Reply::Offset(if to_data { offset } else { size }))
                        .ok_or(Errno::NXIO)
                }
            };
            if let Err(errno) = answer {
                mount.explain_lack_of_space(errno);
                match path {
                    // Many programs ignore the result of close(2), so log the error whatever its cause.
                    Some(path) => mount.error_log.note(what, &path, io::Error::from_raw_os_error(errno.0)),
                    None => mount.log_error(what, node, errno),
                }
            }
            mount.respond(id, answer);
        });
    }

    /// Delays the empty reply to a read at `offset`, if that is after the end of the file.
    ///
    /// The kernel takes the end of a short read as the file's new size, and then ignores the ends of the reads that
    /// were in progress. If it ignored the read of the last page, `splice` would return zeros up to `offset`.
    async fn delay_empty_reply(&self, id: RequestId, node: NodeId, offset: u64) {
        if offset <= self.names().size(node) {
            return;
        }
        self.waiting.note_delayed(id);
        tokio::time::sleep(READ_AFTER_END_DELAY).await;
        for _ in 0..READ_AFTER_END_DELAYS_MAX {
            if !self.waiting.has_undelayed_read(node) {
                break;
            }
            tokio::time::sleep(READ_AFTER_END_DELAY).await;
        }
    }

    /// Answers a waiting request, unless it has already been answered.
    pub fn respond(&self, id: RequestId, answer: Result<Reply, Errno>) {
        if let Some(waiter) = self.waiting.take(id) {
            waiter.responder.send(answer);
        }
    }

    fn respond_with_chunks(&self, id: RequestId, chunks: &[Bytes]) {
        if let Some(waiter) = self.waiting.take(id) {
            waiter.responder.send_chunks(chunks);
        }
    }

    /// Logs an error if its number does not explain what is wrong. The log has the underlying reason.
    pub fn log_error(&self, what: &str, node: NodeId, errno: Errno) {
        if needs_logging(errno) {
            self.error_log.note(what, &self.path(node), io::Error::from_raw_os_error(errno.0));
            self.explain_lack_of_space(errno);
        }
    }

    /// Answers a request about a file that no program on this host is writing.
    fn ask_reader(
        self: &Arc<Self>,
        (node, handle): (NodeId, HandleId),
        request: FileRequest,
        responder: Responder,
    ) {
        let Some(file) = self.files.get(handle) else { return responder.send(Err(Errno::BADF)) };
        let id = self.wait(responder, (request.about(), node), self.data_patience());
        let mount = Arc::clone(self);
        self.spawn(async move {
            let read = match request {
                FileRequest::Read { offset, length } => {
                    if offset == 0 {
                        mount.read_small_files_ahead(node, u64::MAX);
                    }
                    let kept = mount.kept().awaited(file.reader.inode()).await;
                    let read = match kept.and_then(|kept| kept.part(offset, length.into())) {
                        Some(part) => Ok(vec![part]),
                        None => {
                            let wide_bytes = Internal(&mount.cluster.client).wide_ahead_bytes();
                            file.read(&mount.files.budget, wide_bytes, offset, length as usize).await
                        }
                    };
                    if read.as_ref().is_ok_and(|chunks| chunks.iter().all(Bytes::is_empty)) {
                        mount.delay_empty_reply(id, node, offset).await;
                    }
                    match read {
                        Ok(chunks) => return mount.respond_with_chunks(id, &chunks),
                        Err(error) => Err(error),
                    }
                }
                FileRequest::Seek { offset, to_data } => {
                    file.seek(offset, to_data).await.map(|found| found.map(Reply::Offset).ok_or(Errno::NXIO))
                }
                _ => Ok(Err(Errno::BADF)),
            };
            mount.respond(id, read.unwrap_or_else(|error| Err(mount.read_failed(node, &error))));
        });
    }

    /// Answers statfs with the free space in the cluster, or under the tightest quota above a node.
    pub fn ask_space(self: &Arc<Self>, node: NodeId, responder: Responder) {
        let id = self.wait(responder, ("statfs", NodeId::ROOT), self.data_patience());
        let mount = Arc::clone(self);
        self.spawn(async move {
            let root = mount.names().directory_for_space(NodeId::ROOT);
            let directory = mount.names().directory_for_space(node);
            let directory = mount.writable.shared.with_quotas(directory).await;
            let policies =
                directory.as_ref().map(|directory| directory.policies().clone()).unwrap_or_default();
            let space = mount.space.get(&mount.cluster.client, root, &policies).await;
            let Headroom { bytes, entries } = match directory {
                Some(directory) => directory.headroom().await,
                None => Headroom::default(),
            };
            let reply = space.map(|space| {
                let (capacity, free) =
                    bytes.unwrap_or((space.capacity, space.capacity.saturating_sub(space.used)));
                Reply::Space { capacity, free, available: space.available.min(free), entries }
            });
            mount.respond(id, reply.map_err(|error| mount.read_failed(NodeId::ROOT, &error)));
        });
    }

    /// Returns whether the cluster has enough free space for `length` bytes of a file, beyond what the file
    /// already has. Returns true if the cluster does not answer.
    async fn may_fit(&self, node: NodeId, offset: u64, length: u64) -> bool {
        const ANSWER_MAX: Duration = Duration::from_secs(2);
        let within_file = self.names().size(node).saturating_sub(offset);
        let needed = length.saturating_sub(self.names().data_bytes(node).min(within_file));
        let root = self.names().directory_for_space(NodeId::ROOT);
        let directory = self.names().directory_for_space(node);
        let Some(directory) = self.writable.shared.with_quotas(directory).await else { return true };
        let space = self.space.get(&self.cluster.client, root, directory.policies());
        let Ok(Ok(space)) = tokio::time::timeout(ANSWER_MAX, space).await else { return true };
        space.capacity == 0 || needed <= space.available
    }

    fn read_failed(&self, node: NodeId, error: &ClientError) -> Errno {
        self.error_log.note("read", &self.path(node), error);
        Errno::IO
    }
}
