//! Tracks the files that are open for writing, and carries out the names core's requests for them.
//!
//! A file gets a task ([`WritableFile`]) when a program opens it for writing, and keeps the task until no
//! program has it open. The names core decides when that is the case. Changes to the names and attributes of
//! such files are coordinated with the task.
//!
//! A write passes through `file` (the interface of one file), `task` (which owns the file's core), `staging`
//! (which buffers its bytes) and `upload` (which publishes them). `sources` reads the bytes back, `closer`
//! determines whether a writer is done, and `shared` holds the budgets. `copy` takes bytes from other files,
//! and `recent` caches recently read data.

mod closer;
mod copy;
pub(crate) mod file;
mod recent;
pub(crate) mod shared;
mod sources;
pub(crate) mod staging;
mod task;
mod upload;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use eggs_client::AttributeChanges;
use eggs_client::internal::Internal;
use eggs_mount_core::attributes::{UNPUBLISHED, without_setid};
use eggs_mount_core::file::handles::Opener;
use eggs_mount_core::request::{NameInDir, Opening, Renaming, Writable};
use eggs_mount_core::{Errno, Event, HandleId, NodeId, RequestId};
use eggs_proto::{InodeId, Time};
use parking_lot::Mutex;

use crate::backend::errors::MountCallError;
use crate::dispatch::RunningMount;
use crate::write::file::{Pause, SetAttributes, WritableFile};
use crate::write::shared::SharedWriteState;

/// The tasks of files that are open for writing.
#[derive(Debug)]
pub(crate) struct WritableFiles {
    pub shared: Arc<SharedWriteState>,
    /// The task of each file, with the handle that started it ([`Writable::first`]).
    files: Mutex<BTreeMap<NodeId, (HandleId, WritableFile)>>,
    is_cut_off: AtomicBool,
    /// File identities that this mount has reserved but not used yet.
    numbers: Mutex<Range<u64>>,
}

impl WritableFiles {
    pub fn new(shared: Arc<SharedWriteState>) -> WritableFiles {
        WritableFiles {
            shared,
            files: Mutex::default(),
            is_cut_off: AtomicBool::new(false),
            numbers: Mutex::default(),
        }
    }

    pub fn get(&self, node: NodeId) -> Option<WritableFile> {
        self.files.lock().get(&node).map(|(_, file)| file.clone())
    }

    /// Returns the identity, which all versions of a file share, for a file that is not in the cluster yet.
    pub async fn number(&self) -> Result<u64, MountCallError> {
        if let Some(number) = self.numbers.lock().next() {
            return Ok(number);
        }
        let taken = self.shared.client.take_numbers().await?;
        *self.numbers.lock() = taken.start + 1..taken.end;
        Ok(taken.start)
    }

    pub fn nodes(&self) -> Vec<NodeId> {
        self.files.lock().keys().copied().collect()
    }

    /// Forgets a file's task after its last handle is closed, unless the file has been reopened for writing
    /// in the meantime.
    pub fn ended(&self, node: NodeId, first: HandleId) {
        let mut files = self.files.lock();
        if files.get(&node).is_some_and(|(began, _)| *began == first) {
            files.remove(&node);
        }
    }

    /// Fails once the mount has ended and [`WritableFiles::cut_off`] was called. Copies of the mount may
    /// still send requests, and must not be told that anything was stored.
    pub fn check_not_cut_off(&self) -> Result<(), Errno> {
        if self.is_cut_off.load(Ordering::SeqCst) { Err(Errno::IO) } else { Ok(()) }
    }

    /// Stops accepting changes to all open files, after the kernel has released the mount. Programs lose the
    /// files that they have not closed.
    pub async fn cut_off(&self) {
        self.is_cut_off.store(true, Ordering::SeqCst);
        self.shared.note_losses();
        let files: Vec<WritableFile> = self.files.lock().values().map(|(_, file)| file.clone()).collect();
        for file in files {
            if let Err(errno) = file.cut_off().await {
                tracing::debug!(errno = errno.0, "cannot disconnect an open file");
            }
        }
    }
}

async fn paused(file: Option<&WritableFile>) -> Result<Option<Pause>, Errno> {
    match file {
        Some(file) => file.pause().await.map(Some),
        None => Ok(None),
    }
}

impl RunningMount {
    /// Returns the task of a file, starting it if necessary. `handle` is the handle under which the file was
    /// opened.
    fn writable_file(self: &Arc<Self>, asked: &Writable, handle: HandleId) -> Result<WritableFile, Errno> {
        let reader = self.files.take(handle);
        let mut files = self.writable.files.lock();
        if let Some((first, file)) = files.get(&asked.node)
            && *first == asked.first
        {
            return Ok(file.clone());
        }
        let place = asked.place.clone().ok_or(Errno::STALE)?;
        let file = WritableFile::begin(self, asked, place, reader);
        files.insert(asked.node, (asked.first, file.clone()));
        Ok(file)
    }

    pub async fn open_for_writing(
        self: &Arc<Self>,
        asked: &Writable,
        handle: HandleId,
        how: Opening,
        is_new: bool,
    ) -> Result<(), Errno> {
        let file = self.writable_file(asked, handle)?;
        let writes = how.changes();
        let appends = how.append;
        let empties = how.empty;
        let creates = is_new && writes;
        // In other directories, the cluster has already confirmed the name.
        let is_private =
            |place: &NameInDir| Internal(&self.cluster.client).use_private_directory(place.directory);
        let is_claim_pending = creates && how.new && asked.place.as_ref().is_some_and(is_private);
        let opener = Opener { thread: how.thread, writes, appends, empties, creates, is_claim_pending };
        let by_name = asked.place.is_some() && asked.found.attributes.inode != UNPUBLISHED;
        file.open(handle, opener, by_name).await?;
        if how.empty && !is_new {
            file.resize(handle, 0).await?;
            self.note_unsynced(asked.node, handle)?;
        }
        if how.removes_setid { self.remove_setid(asked.node, &file).await } else { Ok(()) }
    }

    /// Clears the set-ID bits of a file, because it is being changed by a program that is not allowed to keep
    /// them.
    pub async fn remove_setid(&self, node: NodeId, file: &WritableFile) -> Result<(), Errno> {
        let mode = self.names().mode(node);
        if without_setid(mode) == mode {
            return Ok(());
        }
        let changes = AttributeChanges { mode: Some(without_setid(mode)), ..AttributeChanges::default() };
        file.set_attributes(SetAttributes { changes, ..SetAttributes::default() }).await
    }

    /// Implements truncate(2). The change is published immediately, because no close will follow. The exception
    /// is how overlayfs passes on `O_TRUNC`: as an open, followed by a truncation by path.
    pub async fn truncate(
        self: &Arc<Self>,
        asked: &Writable,
        handle: HandleId,
        (size, thread): (u64, u32),
    ) -> Result<(), Errno> {
        let file = self.writable_file(asked, handle)?;
        let is_emptied = size == 0 && self.export.is_none();
        let just_opened = if is_emptied { file.just_opened_by(thread).await? } else { None };
        if let Some((opened, opener)) = just_opened {
            file.open(opened, Opener { empties: true, ..opener }, asked.place.is_some()).await?;
            return file.resize(opened, 0).await;
        }
        let opener = Opener { thread, writes: true, ..Opener::default() };
        file.open(handle, opener, asked.place.is_some()).await?;
        file.resize(handle, size).await?;
        file.sync().await
    }

    /// Publishes what programs have written to a file, including through memory mappings. Partial writes of
    /// killed writers are not published (MT-1).
    pub async fn publish_now(&self, node: NodeId) -> Result<(), Errno> {
        let Some(file) = self.writable.get(node) else { return Ok(()) };
        self.notices.drop_pages(node, Some(0)).await;
        file.hand_over().await
    }

    /// Handles the expiry of the lock under which a file's unpublished changes were made. The changes are
    /// saved as a deleted file, which can be undeleted.
    pub async fn lock_lost(&self, node: NodeId) -> Result<(), Errno> {
        let Some(file) = self.writable.get(node) else { return Ok(()) };
        file.lock_lost().await
    }

    /// Releases a write handle. Its remaining changes are published in the background.
    pub fn release(self: &Arc<Self>, node: NodeId, handle: HandleId) {
        let mount = Arc::clone(self);
        self.spawn(async move {
            // While the cluster is unreachable, this waits, and programs on this host keep seeing the file as
            // they left it.
            if let Some(file) = mount.writable.get(node)
                && let Err(errno) = file.release(handle).await
            {
                mount.log_error("publication", node, errno);
            }
            mount.report(Event::Released { node });
        });
    }

    /// Returns the file with this name, if it is open for writing.
    fn written_at(&self, place: &NameInDir) -> Option<WritableFile> {
        let node = self.names().written_at(place)?;
        self.writable.get(node)
    }

    /// Handles the removal of a name of a file that is open for writing. The file is still published if it
    /// may have other links.
    async fn lost_name(&self, node: Option<NodeId>, pause: Pause) {
        match node {
            Some(node) if self.may_have_links(node).await => drop(pause),
            _ => pause.removed(),
        }
    }

    pub async fn remove(
        &self,
        place: &NameInDir,
        is_directory: bool,
    ) -> Result<Option<Time>, MountCallError> {
        let node = self.names().written_at(place);
        self.settle_links(node).await;
        let pause = paused(self.written_at(place).as_ref()).await?;
        let removed = if !is_directory && self.locks().covers(place).await? {
            self.remove_covered(place).await
        } else {
            self.cluster.remove(place, is_directory).await
        };
        // The removal may have taken effect despite an error.
        self.doubt_locks_at(place);
        let changed_at = removed?;
        if let Some(pause) = pause {
            self.lost_name(node, pause).await;
        }
        Ok(changed_at)
    }

    pub async fn rename(
        &self,
        id: RequestId,
        (from, known): (&NameInDir, Option<InodeId>),
        to: &NameInDir,
        how: Renaming,
    ) -> Result<Option<Time>, MountCallError> {
        let replaced = self.names().written_at(to);
        // Both names may be links to one file.
        let is_other = self.names().written_at(from) != replaced;
        let moved = self.written_at(from);
        let other = self.written_at(to).filter(|_| is_other);
        // Renaming a file signals that it is complete, so publish it first.
        for file in moved.iter().chain(other.iter().filter(|_| how == Renaming::Exchange)) {
            file.sync().await?;
        }
        let moved = paused(moved.as_ref()).await?;
        let other = paused(other.as_ref()).await?;
        self.locks().covers(to).await?;
        let renamed = self.rename_in_cluster(id, (from, known.filter(|_| moved.is_none())), to, how).await;
        self.doubt_locks_at(to);
        let changed_at = renamed?;
        match moved {
            Some(pause) => pause.renamed(to.clone()),
            // A program may have opened the file for writing in the meantime.
            None => {
                if let Ok(Some(late)) = paused(self.written_at(from).as_ref()).await {
                    late.renamed(to.clone());
                }
            }
        }
        match other {
            Some(pause) if how == Renaming::Exchange => pause.renamed(from.clone()),
            Some(pause) => self.lost_name(replaced, pause).await,
            None => {}
        }
        Ok(changed_at)
    }

    /// Changes attributes of an inode, which is a version of the file `node`.
    pub async fn set_attributes(
        &self,
        node: Option<NodeId>,
        inode: InodeId,
        set: SetAttributes,
    ) -> Result<(), MountCallError> {
        let written = || node.and_then(|node| self.writable.get(node));
        if let Some(file) = written() {
            return file.set_attributes(set).await.map_err(MountCallError::Refused);
        }
        let SetAttributes { changes, with, without } = set;
        self.cluster.client.set_attributes_if(inode, changes.clone(), with, without).await?;
        match written() {
            // A program has opened the file for writing in the meantime, possibly with the old attributes, so
            // apply the changes to its writer task too.
            Some(file) => {
                let again = SetAttributes { changes, ..SetAttributes::default() };
                file.set_attributes(again).await.map_err(MountCallError::Refused)
            }
            None => Ok(()),
        }
    }
}
