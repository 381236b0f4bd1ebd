//! A file that is open for writing. One task owns its core ([`eggs_mount_core::file::FileCore`]), keeps what
//! programs write, and publishes it.
//!
//! [`WritableFile::begin`] starts the task for a file that has a version: a file that was made just now has a
//! placeholder, so that of two programs that make it with `O_EXCL` one loses. As long as there is a
//! [`WritableFile`], every request about the contents of the file goes through it, also those of programs
//! that only read. When the last clone is dropped, the task publishes what is left and ends.
//!
//! - Changes of attributes go through [`WritableFile::set_attributes`], so that the next version has them
//!   too.
//! - A rename or removal of the name goes between [`WritableFile::pause`] and [`Pause::renamed`] or
//!   [`Pause::removed`]. A rename is preceded by [`WritableFile::sync`], since it says that the file is
//!   ready.
//! - The names core gets size and attributes as programs see them, before the request is answered that has
//!   changed them.
//!
//! A version borrows what has not changed. Where the policy `share` is off, it copies that.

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

use crate::dispatch::Mount;
use crate::eager;
use crate::write::shared::{Activity, while_rising};
use crate::write::sources::{Sources, StoredVersion};
use crate::write::task::Task;

/// Requests of one file that its task has not taken yet. Each may be a write of 1 MiB; who has more waits.
const REQUESTS_MAX: usize = 8;

/// A change of the name that is over.
#[derive(Debug)]
pub(super) enum NameChange {
    Renamed(NameInDir),
    Removed,
}

pub(super) type ReplyTo<T> = oneshot::Sender<Result<T, Errno>>;

/// Each but `Delayed` is a method of [`WritableFile`].
#[derive(Debug)]
pub(super) enum Command {
    /// [`WritableFile::open`]
    Opened { handle: HandleId, opener: Opener, by_name: bool, answer: ReplyTo<()> },
    /// [`WritableFile::read`]
    Read { range: Range<u64>, answer: ReplyTo<Bytes> },
    /// [`WritableFile::parts`]
    Parts { range: Range<u64>, answer: ReplyTo<(Vec<Part>, Sources)> },
    /// [`WritableFile::borrow`]
    Borrow { borrow: Borrow, answer: ReplyTo<()> },
    /// [`WritableFile::write`]
    Write(Write),
    /// [`WritableFile::resize`], and [`WritableFile::allocate`] if the file must not become shorter.
    Resize { handle: HandleId, size: u64, only_longer: bool, answer: ReplyTo<()> },
    /// [`WritableFile::zero`]
    Zero { handle: HandleId, range: Range<u64>, keeps_size: bool, answer: ReplyTo<()> },
    /// [`WritableFile::close`]
    Close { handle: HandleId, thread: u32, answer: ReplyTo<()> },
    /// [`WritableFile::sync`]
    Sync { answer: ReplyTo<()> },
    /// [`WritableFile::give_name`]
    GiveName { place: NameInDir, answer: ReplyTo<()> },
    /// [`WritableFile::release`]
    Release { handle: HandleId, answer: ReplyTo<()> },
    /// While a release waits, nothing has moved for the whole grace time.
    Delayed,
    /// [`WritableFile::cut_off`]
    CutOff { answer: ReplyTo<()> },
    /// [`WritableFile::set_attributes`]
    SetAttributes { changes: Box<SetAttributes>, answer: ReplyTo<()> },
    /// [`WritableFile::pause`]
    Pause { change: oneshot::Receiver<NameChange>, answer: ReplyTo<()> },
    /// [`WritableFile::follow`]
    Follow { from: InodeId, to: Box<InodeInfo>, answer: ReplyTo<Option<Hidden>> },
    /// [`WritableFile::reveal`]
    Reveal { answer: ReplyTo<()> },
    /// [`WritableFile::hand_over`]
    HandOver { answer: ReplyTo<()> },
    /// [`WritableFile::is_being_written`]
    IsBeingWritten { answer: ReplyTo<bool> },
    /// [`WritableFile::lock_lost`]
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

/// A range of the file gets the bytes that a version has from `at` on.
#[derive(Debug)]
pub(super) struct Borrow {
    pub handle: HandleId,
    pub range: Range<u64>,
    pub version: Arc<StoredVersion>,
    pub at: u64,
}

/// Changes of attributes, and which extended attributes the file must have and must not have before.
#[derive(Debug, Clone, Default)]
pub(crate) struct SetAttributes {
    pub changes: AttributeChanges,
    pub with: Vec<Bytes>,
    pub without: Vec<Bytes>,
}

/// A file that is open for writing. Clones are the same file.
#[derive(Debug, Clone)]
pub(crate) struct WritableFile {
    requests: mpsc::Sender<Command>,
    moved: Activity,
    grace: Duration,
}

impl WritableFile {
    /// `place`: the name of the file. `reader`: the version that has this name, if it is open.
    pub fn begin(
        mount: &Arc<Mount>,
        file: &Writable,
        place: NameInDir,
        reader: Option<FileReader>,
    ) -> WritableFile {
        let (requests, received) = mpsc::channel(REQUESTS_MAX);
        let shared = &mount.writable.shared;
        let moved = shared.moved();
        let task = Task::new(mount, file, place, reader, moved.clone());
        // The task outlives the request that opens the file.
        let span = tracing::debug_span!(parent: None, "file", node = file.node.0);
        eager::spawn((&shared.tasks, &mount.runtime), task.run(received).instrument(span)).detach();
        WritableFile { requests, moved, grace: shared.grace }
    }

    /// Waits for the answer however long that takes.
    async fn ask_patiently<T>(&self, request: impl FnOnce(ReplyTo<T>) -> Command) -> Result<T, Errno> {
        let (answer, answered) = oneshot::channel();
        self.requests.send(request(answer)).await.map_err(|_| Errno::IO)?;
        answered.await.unwrap_or(Err(Errno::IO))
    }

    /// Waits for the answer as long as something moves. After that the task goes on, and sees that nobody
    /// waits any more.
    async fn ask<T>(&self, request: impl FnOnce(ReplyTo<T>) -> Command) -> Result<T, Errno> {
        let asking = self.ask_patiently(request);
        tokio::pin!(asking);
        while_rising(&self.moved.file, self.grace, asking.as_mut()).await.unwrap_or(Err(Errno::TIMEDOUT))
    }

    /// A program has opened the file for writing. Comes before every other request of that handle.
    ///
    /// # Errors
    /// `STALE`: it was opened by its name, and has none any more.
    pub async fn open(&self, handle: HandleId, opener: Opener, by_name: bool) -> Result<(), Errno> {
        self.ask(|answer| Command::Opened { handle, opener, by_name, answer }).await
    }

    /// Up to `length` bytes at `offset`; fewer only at the end of the file.
    pub async fn read(&self, offset: u64, length: u32) -> Result<Bytes, Errno> {
        let range = offset..offset.saturating_add(length.into());
        self.ask(|answer| Command::Read { range, answer }).await
    }

    pub async fn write(
        &self,
        handle: HandleId,
        offset: u64,
        data: Bytes,
        kind: WriteKind,
    ) -> Result<(), Errno> {
        self.ask(|answer| Command::Write(Write { handle, offset, data, kind, answer })).await
    }

    /// Where the bytes of a range are, as far as the file goes.
    pub(super) async fn parts(&self, range: Range<u64>) -> Result<(Vec<Part>, Sources), Errno> {
        self.ask(|answer| Command::Parts { range, answer }).await
    }

    /// # Errors
    /// `OPNOTSUPP`: the draft refers to too many versions.
    pub(super) async fn borrow(&self, borrow: Borrow) -> Result<(), Errno> {
        self.ask(|answer| Command::Borrow { borrow, answer }).await
    }

    pub(super) async fn zero(
        &self,
        handle: HandleId,
        range: Range<u64>,
        keeps_size: bool,
    ) -> Result<(), Errno> {
        self.ask(|answer| Command::Zero { handle, range, keeps_size, answer }).await
    }

    pub async fn resize(&self, handle: HandleId, size: u64) -> Result<(), Errno> {
        self.ask(|answer| Command::Resize { handle, size, only_longer: false, answer }).await
    }

    /// fallocate(2). Nothing is reserved.
    pub async fn allocate(&self, handle: HandleId, offset: u64, length: u64, mode: i32) -> Result<(), Errno> {
        let end = offset.checked_add(length).ok_or(Errno::FBIG)?;
        let keeps_size = mode & FALLOC_FL_KEEP_SIZE != 0;
        match mode & !FALLOC_FL_KEEP_SIZE {
            0 if keeps_size => Ok(()),
            0 => self.ask(|answer| Command::Resize { handle, size: end, only_longer: true, answer }).await,
            FALLOC_FL_PUNCH_HOLE | FALLOC_FL_ZERO_RANGE => self.zero(handle, offset..end, keeps_size).await,
            _ => Err(Errno::OPNOTSUPP),
        }
    }

    /// close(2) by a thread of one of the descriptors of a handle. Answered when what it wrote is published,
    /// unless a later close will do that.
    pub async fn close(&self, handle: HandleId, thread: u32) -> Result<(), Errno> {
        self.ask(|answer| Command::Close { handle, thread, answer }).await
    }

    /// Answered when all that was written before is published (MT-2).
    pub async fn sync(&self) -> Result<(), Errno> {
        self.ask(|answer| Command::Sync { answer }).await
    }

    /// Publishes a file that was made without a name. If that fails, it still has none.
    pub async fn give_name(&self, place: NameInDir) -> Result<(), Errno> {
        self.ask(|answer| Command::GiveName { place, answer }).await
    }

    /// The last descriptor of a handle is gone. Answered when what it has left is published, or was given up.
    /// No program waits for that, so it may take as long as the cluster is away.
    pub async fn release(&self, handle: HandleId) -> Result<(), Errno> {
        let asking = self.ask_patiently(|answer| Command::Release { handle, answer });
        tokio::pin!(asking);
        loop {
            if let Some(answer) = while_rising(&self.moved.file, self.grace, asking.as_mut()).await {
                return answer;
            }
            // If the task is too busy to take it, it is told after the next grace time.
            let _ = self.requests.try_send(Command::Delayed);
        }
    }

    /// Programs that have not closed the file have lost it. Each handle is released after that.
    pub async fn cut_off(&self) -> Result<(), Errno> {
        self.ask(|answer| Command::CutOff { answer }).await
    }

    pub async fn set_attributes(&self, changes: SetAttributes) -> Result<(), Errno> {
        self.ask(|answer| Command::SetAttributes { changes: Box::new(changes), answer }).await
    }

    /// Another mount has published a version over `from`. If nothing is changed here, the file moves on to
    /// it.
    pub async fn follow(&self, from: InodeId, to: InodeInfo) -> Result<Option<Hidden>, Errno> {
        self.ask(|answer| Command::Follow { from, to: Box::new(to), answer }).await
    }

    /// Answered when the names core knows the version that the file has moved to.
    pub async fn reveal(&self, _: Hidden) -> Result<(), Errno> {
        self.ask(|answer| Command::Reveal { answer }).await
    }

    /// As [`WritableFile::sync`], but what killed writers have left half-way stays unpublished.
    pub async fn hand_over(&self) -> Result<(), Errno> {
        self.ask(|answer| Command::HandOver { answer }).await
    }

    /// Whether it has a name, and a handle for writing that is not released yet.
    pub async fn is_being_written(&self) -> Result<bool, Errno> {
        self.ask(|answer| Command::IsBeingWritten { answer }).await
    }

    /// No publication begins with the changes that were made so far. Answered when the one under way has
    /// ended.
    pub async fn lock_lost(&self) -> Result<(), Errno> {
        self.ask_patiently(|answer| Command::LockLost { answer }).await
    }

    /// Waits until no version is on its way to the name, and keeps others from it until the answer is
    /// dropped.
    pub async fn pause(&self) -> Result<Pause, Errno> {
        let (sender, change) = oneshot::channel();
        self.ask(|answer| Command::Pause { change, answer }).await?;
        Ok(Pause { change: sender })
    }
}

/// The file reads a newer version. The names core is not told while this lives, unless a program changes the
/// file.
#[derive(Debug)]
pub(crate) struct Hidden {
    pub(super) _until_dropped: oneshot::Sender<()>,
}

/// While this lives, nothing is published. Dropped, the name is as it was.
#[derive(Debug)]
pub(crate) struct Pause {
    change: oneshot::Sender<NameChange>,
}

impl Pause {
    pub fn renamed(self, place: NameInDir) {
        let _ = self.change.send(NameChange::Renamed(place));
    }

    /// The name was removed, or has another file now (MT-6).
    pub fn removed(self) {
        let _ = self.change.send(NameChange::Removed);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::poll;

    use super::*;

    /// The file counts as open for writing until then, so whoever opens it finds what is not published yet.
    #[tokio::test]
    async fn a_release_waits_for_its_end_however_long_that_takes() {
        let (requests, mut received) = mpsc::channel(REQUESTS_MAX);
        let file = WritableFile { requests, moved: Activity::default(), grace: Duration::from_millis(1) };
        let releasing = file.release(HandleId(1));
        tokio::pin!(releasing);
        assert!(poll!(releasing.as_mut()).is_pending());
        // It was asked later, and is given up after the same time.
        assert_eq!(file.sync().await, Err(Errno::TIMEDOUT));
        assert!(poll!(releasing.as_mut()).is_pending());

        let Some(Command::Release { answer, .. }) = received.recv().await else { panic!("no release") };
        answer.send(Ok(())).unwrap();
        assert_eq!(releasing.await, Ok(()));
        assert!(matches!(received.try_recv(), Ok(Command::Sync { .. })));
        assert!(matches!(received.try_recv(), Ok(Command::Delayed)) && received.is_empty());
    }
}
