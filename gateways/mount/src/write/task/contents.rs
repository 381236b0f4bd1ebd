//! Content changes: where the bytes go, and what a write waits for.
//!
//! New contents of a large file are streamed directly to the cluster. Only a few files may stream at a time,
//! because each needs a lot of memory. Other files are staged on the local disk until half of the staging
//! space is used. The other half is reserved for files that cannot be streamed. Once half is used, all
//! sequential writes wait for their turn to stream, even if they are on top of a version that may have to be
//! copied for that.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use eggs_mount_core::file::pace::Shape;
use eggs_mount_core::file::publish::{Streams, Target};
use eggs_mount_core::file::{Destination, Event, FileCore, WriteKind};
use eggs_mount_core::{Errno, HandleId};
use eggs_proto::limits::LENDERS_MAX;
use eggs_proto::properties::CAPABILITIES;
use eggs_proto::xattr_alias::{drop_waiting, outdate};
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use tokio::sync::OwnedSemaphorePermit;

use super::{WritableFileTask, reply};
use crate::backend::errors::errno;
use crate::write::file::{Borrow, FileCommand, Write};
use crate::write::staging::StagedData;

/// Resolves to the memory permit for a stream, or to `None` if the files that hold the permits are stalled.
type NextStream = BoxFuture<'static, Option<OwnedSemaphorePermit>>;

/// Writes that are waiting, in order, for a permit to stream the file to the cluster.
#[derive(Default)]
pub(super) struct BlockedWrites {
    writes: Vec<Write>,
    /// The pending wait for a streaming permit. Set while writes are waiting.
    stream: Option<NextStream>,
    /// Whether a wait for a streaming permit has failed, after which the file does not wait again. One
    /// program may be writing several files in turn, and only continue the files that hold the permits after
    /// this one.
    wait_failed: bool,
}

impl BlockedWrites {
    /// Waits for a stream. Never completes if no write is waiting.
    pub async fn stream(&mut self) -> Option<OwnedSemaphorePermit> {
        match &mut self.stream {
            Some(stream) => stream.await,
            None => std::future::pending().await,
        }
    }

    /// Drops the waiting writes of a handle whose program was killed.
    pub fn forget(&mut self, handle: HandleId) {
        self.writes.retain(|write| write.handle != handle);
    }
}

/// Where the bytes of a write go.
struct WritePlacement {
    to: Destination,
    /// The memory permit for a new stream.
    permit: Option<OwnedSemaphorePermit>,
    /// Whether the bytes would have been streamed if other files had not taken all streams.
    lacks_stream: bool,
}

/// Why a write was not made.
enum WriteRejection {
    Failed(Errno),
    /// The write must wait for a permit to stream the file to the cluster.
    Blocked,
    /// The staging space is exhausted.
    Full,
}

impl From<Errno> for WriteRejection {
    fn from(errno: Errno) -> WriteRejection {
        WriteRejection::Failed(errno)
    }
}

impl WritableFileTask {
    /// Performs a write. `permit` is the memory permit for a stream, if the write has waited for one.
    pub(super) async fn write(&mut self, write: Write, permit: Option<OwnedSemaphorePermit>) {
        let streams = if permit.is_some() || self.shared.staging.is_half_full() {
            Streams::OfAnyRun
        } else {
            Streams::OfNewContents
        };
        let mut written = self.try_write(&write, streams, permit).await;
        if matches!(written, Err(WriteRejection::Full)) && streams != Streams::OfAnyRun {
            // Try streaming instead, because this write, or another file, has used up the second half of the
            // staging space in one go.
            written = self.try_write(&write, Streams::OfAnyRun, None).await;
        }
        match written {
            Ok(()) => self.answer_write(write),
            // Retry when the publication in progress ends, which frees its staging space or lets a stream
            // begin.
            Err(WriteRejection::Full) if self.publication.is_some() => {
                self.later.push(FileCommand::Write(write));
            }
            Err(WriteRejection::Full) => reply(write.answer, Err(Errno::NOSPC)),
            Err(WriteRejection::Failed(errno)) => reply(write.answer, Err(errno)),
            Err(WriteRejection::Blocked) => {
                self.blocked.writes.push(write);
                if self.blocked.stream.is_none() {
                    let shared = Arc::clone(&self.shared);
                    let moved = self.moved.clone();
                    self.blocked.stream = Some(async move { shared.next_stream(&moved).await }.boxed());
                }
            }
        }
    }

    /// Resumes the writes that were waiting for a stream.
    pub(super) async fn unblock(&mut self, mut permit: Option<OwnedSemaphorePermit>) {
        self.blocked.stream = None;
        self.blocked.wait_failed |= permit.is_none();
        for write in std::mem::take(&mut self.blocked.writes) {
            self.write(write, permit.take()).await;
        }
    }

    async fn try_write(
        &mut self,
        write: &Write,
        streams: Streams,
        permit: Option<OwnedSemaphorePermit>,
    ) -> Result<(), WriteRejection> {
        let &Write { handle, offset, ref data, kind, .. } = write;
        if data.is_empty() {
            return Ok(());
        }
        let WritePlacement { to, permit, lacks_stream } = self.place(write, streams, permit).await?;
        self.admit(to.range.end).await?;
        match to.target {
            Target::Stage(_) if lacks_stream && self.shared.staging.is_half_full() => {
                return Err(WriteRejection::Blocked);
            }
            Target::Stage(stage) => {
                let stage = self.sources.stages.entry(stage).or_insert_with(|| self.shared.staging.stage());
                let stage = Arc::clone(stage);
                // First move a full overflow chunk to the cluster, because a chunk must not grow after an
                // earlier attempt to move it has failed.
                self.park_full_chunk(&stage).await?;
                match stage.write(to.range.start, data.clone()).await {
                    Err(Errno::NOSPC) if lacks_stream => return Err(WriteRejection::Blocked),
                    Err(Errno::NOSPC) => return Err(WriteRejection::Full),
                    written => written?,
                }
                // The bytes are staged, so this write has succeeded. If moving a full overflow chunk to the
                // cluster fails, the next write reports that.
                let _ = self.park_full_chunk(&stage).await;
            }
            Target::NewStream => {
                self.begin_stream(to.range.start, permit).await?;
                // If this fails, all earlier writes are still in their stage.
                self.write_stream(to.range.start, data).await?;
            }
            Target::Stream => self.extend_stream(to.range.start, data).await?,
        }
        // The offsets differ if another mount has extended the file without the kernel knowing, so that the
        // kernel used a stale end of file.
        self.must_reread |= to.range.start != offset;
        if kind != WriteKind::Page {
            // The kernel removes file capabilities itself, but misses ones that another host has only just
            // set.
            self.xattrs.retain(|(name, _)| name != CAPABILITIES);
        }
        outdate(&mut self.xattrs, self.attributes.mtime);
        self.touch();
        self.count_data(&to.range);
        self.step(Event::Wrote { handle, to, shape: Shape::of(data) }).await;
        Ok(())
    }

    async fn park_full_chunk(&mut self, stage: &StagedData) -> Result<(), Errno> {
        let Some(chunk) = stage.full_chunk() else { return Ok(()) };
        Box::pin(self.upload().park_chunk(&chunk)).await
    }

    /// Decides where the bytes of a write go. A new stream needs a memory permit. If none is available, the
    /// file's data stays staged on this host.
    async fn place(
        &mut self,
        write: &Write,
        streams: Streams,
        permit: Option<OwnedSemaphorePermit>,
    ) -> Result<WritePlacement, Errno> {
        let question = |core: &FileCore| core.place(write.offset, write.data.len() as u64, write.kind);
        self.core.allow_streams(streams);
        let to = self.ask(question).await?;
        if to.target != Target::NewStream {
            return Ok(WritePlacement { to, permit: None, lacks_stream: false });
        }
        let permit = permit.or_else(|| Arc::clone(&self.shared.streams).try_acquire_owned().ok());
        if permit.is_some() {
            return Ok(WritePlacement { to, permit, lacks_stream: false });
        }
        self.core.allow_streams(Streams::None);
        let to = self.ask(question).await?;
        Ok(WritePlacement { to, permit: None, lacks_stream: !self.blocked.wait_failed })
    }

    async fn begin_stream(&mut self, start: u64, permit: Option<OwnedSemaphorePermit>) -> Result<(), Errno> {
        let before = self.ask(|core| core.gap(0, start)).await?;
        // Mark the S3 metadata as outdated now, because a stream gets its attributes when it begins.
        outdate(&mut self.xattrs, self.attributes.mtime);
        let written = self.upload().write(&before, permit).await;
        self.stream = Some(written.map_err(|failure| failure.errno())?);
        Ok(())
    }

    /// Writes to the stream. On error, the stream is dropped.
    async fn write_stream(&mut self, start: u64, data: &[u8]) -> Result<(), Errno> {
        let mut stream = self.stream.take().ok_or(Errno::IO)?;
        if stream.writer.written() < start {
            let gap = self.core.gap(stream.writer.written(), start).map_err(|_| Errno::IO)?;
            self.upload().extend(&mut stream, &gap).await.map_err(|failure| failure.errno())?;
        }
        stream.writer.write(data).await.map_err(|error| errno(&error))?;
        self.stream = Some(stream);
        self.moved.note();
        self.shared.streamed.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    /// Writes to a stream that has the only copy of what was written before.
    async fn extend_stream(&mut self, start: u64, data: &[u8]) -> Result<(), Errno> {
        let written = self.write_stream(start, data).await;
        if let Err(errno) = written {
            self.step(Event::StreamLost(errno)).await;
        }
        written
    }

    pub(super) async fn borrow(
        &mut self,
        Borrow { handle, range, version, at }: Borrow,
    ) -> Result<(), Errno> {
        let unused = self.ask(|core| core.prepare_borrow(&range)).await?;
        self.admit(range.end).await?;
        let versions = &mut self.sources.versions;
        let stage = match versions.iter().find(|(_, known)| known.inode == version.inode) {
            Some((&stage, _)) => stage,
            None if versions.len() >= LENDERS_MAX => return Err(Errno::OPNOTSUPP),
            None => unused,
        };
        versions.entry(stage).or_insert(version);
        self.xattrs.retain(|(name, _)| name != CAPABILITIES);
        outdate(&mut self.xattrs, self.attributes.mtime);
        self.touch();
        self.count_data(&range);
        self.step(Event::Borrowed { handle, range, stage, at }).await;
        Ok(())
    }

    /// Adds a written range to the file's size without holes. Until the range is published, it counts as if
    /// it had filled a hole.
    fn count_data(&mut self, range: &Range<u64>) {
        self.attributes.data_bytes = self.attributes.data_bytes.saturating_add(range.end - range.start);
    }

    pub(super) async fn resize(&mut self, handle: HandleId, size: u64) -> Result<(), Errno> {
        self.ask(|core| core.prepare_resize(size)).await?;
        self.admit(size).await?;
        if size == 0 {
            drop_waiting(&mut self.xattrs, self.attributes.mtime);
        }
        if size != self.core.size() {
            outdate(&mut self.xattrs, self.attributes.mtime);
        }
        self.touch();
        self.step(Event::Resized { handle: Some(handle), size }).await;
        Ok(())
    }

    pub(super) async fn zero(
        &mut self,
        handle: HandleId,
        range: Range<u64>,
        keeps_size: bool,
    ) -> Result<(), Errno> {
        let end = if keeps_size { range.end.min(self.core.size()) } else { range.end };
        let range = range.start.min(end)..end;
        self.ask(|core| core.prepare_hole(&range)).await?;
        self.admit(range.end).await?;
        outdate(&mut self.xattrs, self.attributes.mtime);
        self.touch();
        self.step(Event::Zeroed { handle, range }).await;
        Ok(())
    }
}
