//! A file that is open for writing. One task owns its core ([`eggs_mount_core::file::FileCore`]), buffers
//! what programs write, and publishes it.
//!
//! [`WritableFile::begin`] starts the task for a file that has a version. A newly created file has a
//! placeholder version, so that only one of two programs that create it with `O_EXCL` succeeds. While a
//! [`WritableFile`] exists, every request for the file's contents goes through it, including requests from
//! programs that only read. When the last clone is dropped, the task publishes the remaining changes and
//! exits.
//!
//! - Attribute changes go through [`WritableFile::set_attributes`], so that the next version has them too.
//! - A rename or removal of the name happens between [`WritableFile::pause`] and [`Pause::renamed`] or
//!   [`Pause::removed`]. A rename is preceded by [`WritableFile::sync`], because renaming signals that the
//!   file is complete.
//! - The names core is given the size and attributes that programs see before the request that changed them
//!   is answered.
//!
//! A new version shares the unchanged data with the previous one, or copies it where the `share` policy is
//! off.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use eggs_client::{AttributeChanges, FileReader};
use eggs_mount_core::file::WriteKind;
use eggs_mount_core::file::draft::Part;
use eggs_mount_core::file::handles::Opener;
use eggs_mount_core::request::{NameInDir, Writable};
use eggs_mount_core::{Errno, HandleId, InodeInfo};
use eggs_proto::InodeId;
use libc::{FALLOC_FL_KEEP_SIZE, FALLOC_FL_PUNCH_HOLE, FALLOC_FL_ZERO_RANGE};
use tokio::sync::{mpsc, oneshot};
use tracing::Instrument as _;

use crate::dispatch::RunningMount;
use crate::eager;
use crate::write::shared::{UploadProgress, while_rising};
use crate::write::sources::{ContentSources, StoredVersion};
use crate::write::task::WritableFileTask;

/// Maximum number of queued requests for one file's task. Each may be a 1 MiB write. Further requests wait.
const REQUESTS_MAX: usize = 8;

/// A completed change of the file's name.
#[derive(Debug)]
pub(super) enum FileNameChange {
    Renamed(NameInDir),
    Removed,
}

pub(super) type ReplyTo<T> = oneshot::Sender<Result<T, Errno>>;

/// A request to the file's task. Each variant except `Delayed` corresponds to a method of [`WritableFile`].
#[derive(Debug)]
pub(super) enum FileCommand {
    /// Registers a handle that was opened for writing ([`WritableFile::open`]).
    Opened { handle: HandleId, opener: Opener, by_name: bool, answer: ReplyTo<()> },
    /// Reads a range ([`WritableFile::read`]).
    Read { range: Range<u64>, answer: ReplyTo<Bytes> },
    /// Asks where the bytes of a range are stored ([`WritableFile::parts`]).
    Parts { range: Range<u64>, answer: ReplyTo<(Vec<Part>, ContentSources)> },
    /// Makes a range share the data of another version ([`WritableFile::borrow`]).
    Borrow { borrow: Borrow, answer: ReplyTo<()> },
    /// Writes data ([`WritableFile::write`]).
    Write(Write),
    /// Changes the file's size ([`WritableFile::resize`]). [`WritableFile::allocate`] sets `only_longer`, so
    /// that the file does not become shorter.
    Resize { handle: HandleId, size: u64, only_longer: bool, answer: ReplyTo<()> },
    /// Fills a range with zeros ([`WritableFile::zero`]).
    Zero { handle: HandleId, range: Range<u64>, keeps_size: bool, answer: ReplyTo<()> },
    /// Handles the close of a descriptor ([`WritableFile::close`]).
    Close { handle: HandleId, thread: u32, answer: ReplyTo<()> },
    /// Publishes all earlier writes ([`WritableFile::sync`]).
    Sync { answer: ReplyTo<()> },
    /// Publishes an unnamed file under a name ([`WritableFile::give_name`]).
    GiveName { place: NameInDir, answer: ReplyTo<()> },
    /// Releases a handle whose last descriptor was closed ([`WritableFile::release`]).
    Release { handle: HandleId, answer: ReplyTo<()> },
    /// A pending release has made no progress for the whole grace time.
    Delayed,
    /// Stops accepting changes, because the mount has ended ([`WritableFile::cut_off`]).
    CutOff { answer: ReplyTo<()> },
    /// Changes attributes ([`WritableFile::set_attributes`]).
    SetAttributes { changes: Box<SetAttributes>, answer: ReplyTo<()> },
    /// Blocks publication while the file's name changes ([`WritableFile::pause`]).
    Pause { change: oneshot::Receiver<FileNameChange>, answer: ReplyTo<()> },
    /// Switches to a version that another mount has published ([`WritableFile::follow`]).
    Follow { from: InodeId, to: Box<InodeInfo>, answer: ReplyTo<Option<HiddenVersionGuard>> },
    /// Reports the version that the file has switched to, to the namespace core ([`WritableFile::reveal`]).
    Reveal { answer: ReplyTo<()> },
    /// Publishes all earlier writes, except partial writes of killed writers ([`WritableFile::hand_over`]).
    HandOver { answer: ReplyTo<()> },
    /// Asks whether the file has a name and an unreleased write handle ([`WritableFile::is_being_written`]).
    IsBeingWritten { answer: ReplyTo<bool> },
    /// Asks for an unused handle of a thread ([`WritableFile::just_opened_by`]).
    JustOpenedBy { thread: u32, answer: ReplyTo<Option<(HandleId, Opener)>> },
    /// Prevents changes made under an expired lock from being published ([`WritableFile::lock_lost`]).
    LockLost { answer: ReplyTo<()> },
}

#[derive(Debug)]
pub(super) struct Write {
    pub handle: HandleId,
    pub offset: u64,
    pub data: Bytes,
    pub kind: WriteKind,
    pub answer: ReplyTo<()>,
}

/// A request to fill a range of the file with a version's bytes, starting at offset `at` of that version.
#[derive(Debug)]
pub(super) struct Borrow {
    pub handle: HandleId,
    pub range: Range<u64>,
    pub version: Arc<StoredVersion>,
    pub at: u64,
}

/// Attribute changes, with the extended attributes that must be present or absent beforehand.
#[derive(Debug, Clone, Default)]
pub(crate) struct SetAttributes {
    pub changes: AttributeChanges,
    pub with: Vec<Bytes>,
    pub without: Vec<Bytes>,
}

/// A file that is open for writing. Clones refer to the same file.
#[derive(Debug, Clone)]
pub(crate) struct WritableFile {
    requests: mpsc::Sender<FileCommand>,
    moved: UploadProgress,
    grace: Duration,
}

impl WritableFile {
    /// Starts the file's task. `place` is the name of the file, and `reader` is the version that has this
    /// name, if it is open.
    pub fn begin(
        mount: &Arc<RunningMount>,
        file: &Writable,
        place: NameInDir,
        reader: Option<FileReader>,
    ) -> WritableFile {
        let (requests, received) = mpsc::channel(REQUESTS_MAX);
        let shared = &mount.writable.shared;
        let moved = shared.moved();
        let task = WritableFileTask::new(mount, file, place, reader, moved.clone());
        // Give the task its own tracing span, because it outlives the request that opens the file.
        let span = tracing::debug_span!(parent: None, "file", node = file.node.0);
        eager::spawn((&shared.tasks, &mount.runtime), task.run(received).instrument(span)).detach();
        WritableFile { requests, moved, grace: shared.grace }
    }

    /// Sends a request and waits for the reply without a timeout.
    async fn ask_without_timeout<T>(
        &self,
        request: impl FnOnce(ReplyTo<T>) -> FileCommand,
    ) -> Result<T, Errno> {
        let (answer, answered) = oneshot::channel();
        self.requests.send(request(answer)).await.map_err(|_| Errno::IO)?;
        answered.await.unwrap_or(Err(Errno::IO))
    }

    /// Sends a request and waits for the reply while the file makes progress. After a timeout the task
    /// carries on, and can see that the caller has stopped waiting.
    async fn ask<T>(&self, request: impl FnOnce(ReplyTo<T>) -> FileCommand) -> Result<T, Errno> {
        let asking = self.ask_without_timeout(request);
        tokio::pin!(asking);
        while_rising(&self.moved.file, self.grace, asking.as_mut()).await.unwrap_or(Err(Errno::TIMEDOUT))
    }

    /// Registers a handle that a program has opened for writing. This must precede every other request for
    /// that handle.
    ///
    /// # Errors
    /// `STALE` if the file was opened by name and no longer has one.
    pub async fn open(&self, handle: HandleId, opener: Opener, by_name: bool) -> Result<(), Errno> {
        self.ask(|answer| FileCommand::Opened { handle, opener, by_name, answer }).await
    }

    /// Reads up to `length` bytes at `offset`. The result is short only at the end of the file.
    pub async fn read(&self, offset: u64, length: u32) -> Result<Bytes, Errno> {
        let range = offset..offset.saturating_add(length.into());
        self.ask(|answer| FileCommand::Read { range, answer }).await
    }

    pub async fn write(
        &self,
        handle: HandleId,
        offset: u64,
        data: Bytes,
        kind: WriteKind,
    ) -> Result<(), Errno> {
        self.ask(|answer| FileCommand::Write(Write { handle, offset, data, kind, answer })).await
    }

    /// Returns where the bytes of a range are stored, up to the end of the file.
    pub(super) async fn parts(&self, range: Range<u64>) -> Result<(Vec<Part>, ContentSources), Errno> {
        self.ask(|answer| FileCommand::Parts { range, answer }).await
    }

    /// Makes a range of the file share the data of another version.
    ///
    /// # Errors
    /// `OPNOTSUPP` if the file's unpublished changes already refer to too many versions.
    pub(super) async fn borrow(&self, borrow: Borrow) -> Result<(), Errno> {
        self.ask(|answer| FileCommand::Borrow { borrow, answer }).await
    }

    pub(super) async fn zero(
        &self,
        handle: HandleId,
        range: Range<u64>,
        keeps_size: bool,
    ) -> Result<(), Errno> {
        self.ask(|answer| FileCommand::Zero { handle, range, keeps_size, answer }).await
    }

    pub async fn resize(&self, handle: HandleId, size: u64) -> Result<(), Errno> {
        self.ask(|answer| FileCommand::Resize { handle, size, only_longer: false, answer }).await
    }

    /// Implements fallocate(2), without reserving any space.
    pub async fn allocate(&self, handle: HandleId, offset: u64, length: u64, mode: i32) -> Result<(), Errno> {
        let end = offset.checked_add(length).ok_or(Errno::FBIG)?;
        let keeps_size = mode & FALLOC_FL_KEEP_SIZE != 0;
        match mode & !FALLOC_FL_KEEP_SIZE {
            0 if keeps_size => Ok(()),
            0 => {
                self.ask(|answer| FileCommand::Resize { handle, size: end, only_longer: true, answer }).await
            }
            FALLOC_FL_PUNCH_HOLE | FALLOC_FL_ZERO_RANGE => self.zero(handle, offset..end, keeps_size).await,
            _ => Err(Errno::OPNOTSUPP),
        }
    }

    /// Handles a thread's close(2) of one of a handle's descriptors. Returns when the handle's writes are
    /// published, unless a later close will publish them.
    pub async fn close(&self, handle: HandleId, thread: u32) -> Result<(), Errno> {
        self.ask(|answer| FileCommand::Close { handle, thread, answer }).await
    }

    /// Returns when all earlier writes are published (MT-2).
    pub async fn sync(&self) -> Result<(), Errno> {
        self.ask(|answer| FileCommand::Sync { answer }).await
    }

    /// Publishes a file that was created without a name. On failure, the file remains unnamed.
    pub async fn give_name(&self, place: NameInDir) -> Result<(), Errno> {
        self.ask(|answer| FileCommand::GiveName { place, answer }).await
    }

    /// Releases a handle whose last descriptor was closed. Returns when its remaining changes are published
    /// or abandoned. No program waits for this, so it may last for as long as the cluster is unreachable.
    pub async fn release(&self, handle: HandleId) -> Result<(), Errno> {
        let asking = self.ask_without_timeout(|answer| FileCommand::Release { handle, answer });
        tokio::pin!(asking);
        loop {
            if let Some(answer) = while_rising(&self.moved.file, self.grace, asking.as_mut()).await {
                return answer;
            }
            // If the task's queue is full, try again after the next grace time.
            let _ = self.requests.try_send(FileCommand::Delayed);
        }
    }

    /// Stops accepting changes because the mount has ended. Programs that have not closed the file lose their
    /// changes. Each handle is released afterwards.
    pub async fn cut_off(&self) -> Result<(), Errno> {
        self.ask(|answer| FileCommand::CutOff { answer }).await
    }

    pub async fn set_attributes(&self, changes: SetAttributes) -> Result<(), Errno> {
        self.ask(|answer| FileCommand::SetAttributes { changes: Box::new(changes), answer }).await
    }

    /// Switches the file to a version that another mount has published over `from`, provided that there are
    /// no local changes.
    pub async fn follow(&self, from: InodeId, to: InodeInfo) -> Result<Option<HiddenVersionGuard>, Errno> {
        self.ask(|answer| FileCommand::Follow { from, to: Box::new(to), answer }).await
    }

    /// Reports the version that the file has switched to, and returns once the namespace core knows it.
    pub async fn reveal(&self, _: HiddenVersionGuard) -> Result<(), Errno> {
        self.ask(|answer| FileCommand::Reveal { answer }).await
    }

    /// Works like [`WritableFile::sync`], but partial writes of killed writers stay unpublished.
    pub async fn hand_over(&self) -> Result<(), Errno> {
        self.ask(|answer| FileCommand::HandOver { answer }).await
    }

    /// Returns whether the file has a name and an unreleased write handle.
    pub async fn is_being_written(&self) -> Result<bool, Errno> {
        self.ask(|answer| FileCommand::IsBeingWritten { answer }).await
    }

    /// Returns a handle that a thread has opened for writing and not used yet.
    pub async fn just_opened_by(&self, thread: u32) -> Result<Option<(HandleId, Opener)>, Errno> {
        self.ask(|answer| FileCommand::JustOpenedBy { thread, answer }).await
    }

    /// Prevents the changes made so far from being published. Returns when any publication in progress has
    /// finished.
    pub async fn lock_lost(&self) -> Result<(), Errno> {
        self.ask_without_timeout(|answer| FileCommand::LockLost { answer }).await
    }

    /// Waits until no version is being published under the name, and blocks further publications until the
    /// returned guard is dropped.
    pub async fn pause(&self) -> Result<Pause, Errno> {
        let (sender, change) = oneshot::channel();
        self.ask(|answer| FileCommand::Pause { change, answer }).await?;
        Ok(Pause { change: sender })
    }
}

/// A guard that hides a file's switch to a newer version. The namespace core is not told of the switch while
/// the guard exists, unless a program changes the file.
#[derive(Debug)]
pub(crate) struct HiddenVersionGuard {
    pub(super) _until_dropped: oneshot::Sender<()>,
}

/// A guard that blocks publication. Dropping it means that the name is unchanged.
#[derive(Debug)]
pub(crate) struct Pause {
    change: oneshot::Sender<FileNameChange>,
}

impl Pause {
    pub fn renamed(self, place: NameInDir) {
        let _ = self.change.send(FileNameChange::Renamed(place));
    }

    /// Reports that the name was removed or now refers to another file (MT-6).
    pub fn removed(self) {
        let _ = self.change.send(FileNameChange::Removed);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::poll;

    use super::*;

    /// The file counts as open for writing until the release completes, so a program that opens it sees the
    /// unpublished data.
    #[tokio::test]
    async fn release_never_times_out() {
        let (requests, mut received) = mpsc::channel(REQUESTS_MAX);
        let file =
            WritableFile { requests, moved: UploadProgress::default(), grace: Duration::from_millis(1) };
        let releasing = file.release(HandleId(1));
        tokio::pin!(releasing);
        assert!(poll!(releasing.as_mut()).is_pending());
        // The sync was requested later and has the same grace time, yet only the sync times out.
        assert_eq!(file.sync().await, Err(Errno::TIMEDOUT));
        assert!(poll!(releasing.as_mut()).is_pending());

        let Some(FileCommand::Release { answer, .. }) = received.recv().await else { panic!("no release") };
        answer.send(Ok(())).unwrap();
        assert_eq!(releasing.await, Ok(()));
        assert!(matches!(received.try_recv(), Ok(FileCommand::Sync { .. })));
        assert!(matches!(received.try_recv(), Ok(FileCommand::Delayed)) && received.is_empty());
    }
}
