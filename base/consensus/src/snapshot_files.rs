//! Stores snapshots as files in `DIR/snapshots`. `GROUP.snap` is a group's newest snapshot,
//! `GROUP.TERM-INDEX.incoming` is the part received so far of another store's snapshot, and `GROUP.N.taking`
//! is a snapshot that is being written.
//!
//! Layout ([`format`]), with little-endian integers:
//!
//! ```text
//! magic "EGGSSNAP"  u32 version = 2  u32 group
//! pages: u32 length  u32 crc32 of the page  page = rows: u32 key length, key, u32 value length, value
//! end:   u32 0
//! footer: u64 index  u64 term  [u8;16] state hash  u64 bytes of all keys and values  Membership (protobuf)
//! u32 length of the footer  u32 crc32 of the footer
//! ```
//!
//! The footer is at the end, so that rows can be streamed.

mod format;
mod writing;

use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::JoinHandle;

use bytes::Bytes;
use eggs_consensus_core::taking::Taking;
use eggs_consensus_core::{GroupId, Piece, SnapshotMeta, SnapshotStore, StorageError};
use eggs_machine::Row;
use parking_lot::Mutex;

use self::writing::{SnapshotWriter, SnapshotsInProgress};
use crate::cause::is_refusal;
use crate::directories::sync_directory;
use crate::space::{StoreSpace, bytes_below};
use crate::workers::{self, Wake};

/// The log position of a snapshot, as (index, term).
type SnapshotPosition = (u64, u64);
type Helper<R> = JoinHandle<Result<R, StorageError>>;

/// An incoming snapshot may use the disk space that is reserved for freeing space if the snapshot is no
/// larger than this, or no larger than the snapshot that it replaces.
const SMALL_BYTES: u64 = 1 << 20;

pub(crate) struct SnapshotFiles {
    directory: PathBuf,
    space: Arc<StoreSpace>,
    writing: SnapshotsInProgress,
    /// The file to which the chunks of an incoming snapshot are being appended.
    receiving: Option<(PathBuf, File)>,
    installing: Option<(GroupId, SnapshotPosition, Helper<SnapshotMeta>)>,
}

impl SnapshotFiles {
    pub(crate) fn open(directory: PathBuf, space: Arc<StoreSpace>) -> Result<Self, StorageError> {
        fs::create_dir_all(&directory).map_err(|error| failed(&directory, &error))?;
        if let Some(parent) = directory.parent() {
            sync_directory(parent)?;
        }
        let files = SnapshotFiles {
            directory,
            space,
            writing: SnapshotsInProgress::new(Arc::new(|| {})),
            receiving: None,
            installing: None,
        };
        files.remove_unfinished()?;
        // The previous run may have been killed before a new snapshot became durable. Sync it now, because
        // this run will truncate the log up to that snapshot.
        sync_directory(&files.directory)?;
        Ok(files)
    }

    /// Sets the callback that is invoked when a snapshot has been taken.
    pub(crate) fn waking(mut self, wake: Wake) -> Self {
        self.writing = SnapshotsInProgress::new(wake);
        self
    }

    /// Creates the file for a new snapshot. If the snapshot's rows total at most `freeing_bytes`, it frees
    /// more space than it takes, and so may use the reserved disk space.
    pub(crate) fn writer(&self, group: GroupId, freeing_bytes: u64) -> Result<SnapshotWriter, StorageError> {
        SnapshotWriter::create(&self.directory, &self.space, group, freeing_bytes)
    }

    /// Removes the snapshots that the previous run left unfinished.
    fn remove_unfinished(&self) -> Result<(), StorageError> {
        let io_error = |error: io::Error| failed(&self.directory, &error);
        for entry in fs::read_dir(&self.directory).map_err(io_error)? {
            let path = entry.map_err(io_error)?.path();
            // Earlier versions wrote `taking.tmp`.
            if path.extension().is_some_and(|extension| extension == "taking" || extension == "tmp") {
                remove_file(&path)?;
            }
        }
        Ok(())
    }

    fn path(&self, group: GroupId) -> PathBuf {
        snapshot_path(&self.directory, group)
    }

    fn incoming_path(&self, group: GroupId, (index, term): SnapshotPosition) -> PathBuf {
        self.directory.join(format!("{:05}.{term}-{index}.incoming", group.0))
    }

    /// Verifies every byte of a group's newest snapshot, and returns its metadata.
    pub(crate) fn verified(&self, group: GroupId) -> Result<Option<SnapshotMeta>, StorageError> {
        let path = self.path(group);
        let (Some(meta), Some(file)) = (self.latest(group)?, open_existing(&path)?) else { return Ok(None) };
        verify_snapshot(group, (meta.index, meta.term), &path, &file).map(Some)
    }

    /// Removes a group's incoming snapshot files, except the file for `except`.
    fn remove_incoming(
        &mut self,
        group: GroupId,
        except: Option<SnapshotPosition>,
    ) -> Result<(), StorageError> {
        let keep = except.map(|at| self.incoming_path(group, at));
        let prefix = format!("{:05}.", group.0);
        let io_error = |error: io::Error| failed(&self.directory, &error);
        for entry in fs::read_dir(&self.directory).map_err(io_error)? {
            let path = entry.map_err(io_error)?.path();
            let of_group =
                path.file_name().and_then(|name| name.to_str()).is_some_and(|name| name.starts_with(&prefix));
            let incoming = path.extension().is_some_and(|extension| extension == "incoming");
            if of_group && incoming && keep.as_ref() != Some(&path) {
                remove_file(&path)?;
            }
        }
        if self.receiving.as_ref().is_some_and(|(path, _)| !path.exists()) {
            self.receiving = None;
        }
        Ok(())
    }
}

impl Drop for SnapshotFiles {
    /// Waits for a received snapshot that is being installed, so that no thread renames a snapshot into place
    /// after the directory has been reopened.
    fn drop(&mut self) {
        let _ = self.installing.take().map(|(.., installing)| joined(installing));
    }
}

fn snapshot_path(directory: &Path, group: GroupId) -> PathBuf {
    directory.join(format!("{:05}.snap", group.0))
}

fn failed(path: &Path, error: &io::Error) -> StorageError {
    StorageError::new(format!("{}: {error}", path.display()))
}

fn damaged(path: &Path, what: &str) -> StorageError {
    StorageError::damaged(format!("{}: snapshot damaged: {what}", path.display()))
}

fn remove_file(path: &Path) -> Result<(), StorageError> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(failed(path, &error)),
        _ => Ok(()),
    }
}

fn open_existing(path: &Path) -> Result<Option<File>, StorageError> {
    match File::open(path) {
        Ok(file) => Ok(Some(file)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(failed(path, &error)),
    }
}

fn joined<R>(helper: Helper<R>) -> Result<R, StorageError> {
    helper.join().unwrap_or_else(|_| Err(StorageError::new("the snapshot thread panicked")))
}

impl SnapshotStore for SnapshotFiles {
    fn latest(&self, group: GroupId) -> Result<Option<SnapshotMeta>, StorageError> {
        let path = self.path(group);
        let Some(file) = open_existing(&path)? else { return Ok(None) };
        let meta = format::read_meta(&path, &file);
        if meta.as_ref().is_err_and(StorageError::is_damage) && truncate_after_end(group, &path, &file)? {
            return format::read_meta(&path, &file).map(Some);
        }
        meta.map(Some)
    }

    fn page(&self, group: GroupId, at: u64) -> Result<(Vec<Row>, Option<u64>), StorageError> {
        let path = self.path(group);
        let file = File::open(&path).map_err(|error| failed(&path, &error))?;
        let Some((page, next)) = format::read_page(&path, &file, group, at)? else {
            return Ok((Vec::new(), None));
        };
        let rows = format::decode_page(page).ok_or_else(|| damaged(&path, "a page contains invalid rows"))?;
        Ok((rows, Some(next)))
    }

    fn takes_more(&self) -> bool {
        // On a full disk, take one snapshot at a time, since each frees space for the next.
        self.writing.count() < if self.space.is_full() { 1 } else { workers::cores() }
    }

    fn take(&mut self, taking: Taking, freeing_bytes: u64) -> Result<(), StorageError> {
        let writer = self.writer(taking.group(), freeing_bytes)?;
        self.writing.begin(taking, writer)
    }

    fn give_up(&mut self, group: GroupId) {
        self.writing.give_up(group);
    }

    fn taken(&mut self) -> Vec<(GroupId, Result<SnapshotMeta, StorageError>)> {
        self.writing.taken()
    }

    fn piece(
        &self,
        group: GroupId,
        (index, term): SnapshotPosition,
        offset: u64,
        max: usize,
    ) -> Result<Option<Piece>, StorageError> {
        let path = self.path(group);
        let Some(file) = open_existing(&path)? else { return Ok(None) };
        let meta = format::read_meta(&path, &file)?;
        if (meta.index, meta.term) != (index, term) {
            return Ok(None);
        }
        let io_error = |error: io::Error| failed(&path, &error);
        let total = file.metadata().map_err(io_error)?.len();
        let left = usize::try_from(total.saturating_sub(offset)).unwrap_or(usize::MAX);
        let mut bytes = vec![0; left.min(max)];
        file.read_exact_at(&mut bytes, offset.min(total)).map_err(io_error)?;
        Ok(Some(Piece { bytes: Bytes::from(bytes), total }))
    }

    fn received(&self, group: GroupId, at: SnapshotPosition) -> Result<u64, StorageError> {
        let path = self.incoming_path(group, at);
        match fs::metadata(&path) {
            Ok(metadata) => Ok(metadata.len()),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(0),
            Err(error) => Err(failed(&path, &error)),
        }
    }

    fn receive(
        &mut self,
        group: GroupId,
        at: SnapshotPosition,
        offset: u64,
        bytes: &[u8],
    ) -> Result<(), StorageError> {
        let path = self.incoming_path(group, at);
        let io_error = |error: io::Error| failed(&path, &error);
        // Remove old incoming files before checking for space, because a partly received older snapshot may
        // be what fills the disk.
        if offset == 0 {
            self.receiving = None;
            self.remove_incoming(group, None)?;
        }
        // An incoming snapshot may use the disk space that is reserved for freeing space, because a lagging
        // replica can learn of deletions only from a snapshot.
        let more = bytes.len() as u64;
        let replaced = bytes_below(&self.path(group)).max(SMALL_BYTES);
        if !self.space.check().has_room(more, offset.saturating_add(more) <= replaced) {
            return Err(StorageError::new("not enough free space for a snapshot"));
        }
        if self.receiving.as_ref().is_none_or(|(of, _)| *of != path) {
            let file = OpenOptions::new().append(true).create(offset == 0).open(&path);
            match file {
                Ok(file) => self.receiving = Some((path.clone(), file)),
                Err(error) if error.kind() == ErrorKind::NotFound => return Err(out_of_order_piece()),
                Err(error) => return Err(io_error(error)),
            }
        }
        let Some((_, file)) = &mut self.receiving else { return Err(out_of_order_piece()) };
        if file.metadata().map_err(io_error)?.len() != offset {
            return Err(out_of_order_piece());
        }
        if let Err(error) = file.write_all(bytes) {
            // Do not leave a partly written chunk of the snapshot behind, for example when the disk is full.
            let _ = file.set_len(offset);
            return Err(io_error(error));
        }
        Ok(())
    }

    fn install(
        &mut self,
        group: GroupId,
        at: SnapshotPosition,
    ) -> Result<Option<SnapshotMeta>, StorageError> {
        match self.installing.take() {
            Some((of, of_at, installing)) if !installing.is_finished() => {
                self.installing = Some((of, of_at, installing));
                return Ok(None);
            }
            Some((of, of_at, installing)) => {
                let installed = joined(installing);
                if (of, of_at) == (group, at) {
                    return installed.map(Some);
                }
                // The installation that just finished belongs to a different snapshot. Its caller will find
                // that snapshot installed or removed when it polls again.
            }
            None => {}
        }
        let from = self.incoming_path(group, at);
        if !from.exists() {
            let latest = self.latest(group)?.filter(|meta| (meta.index, meta.term) == at);
            return latest.map(Some).ok_or_else(|| StorageError::of_state("no such snapshot was received"));
        }
        self.receiving = None;
        let to = self.path(group);
        let work = move |directory: &Path| install(group, at, &from, &to, directory);
        self.installing = Some((group, at, helper(&self.directory, work)?));
        Ok(None)
    }

    fn remove(&mut self, group: GroupId) -> Result<(), StorageError> {
        // Wait for any work in progress, so that it does not recreate the snapshot.
        if let Some((of, _, installing)) = self.installing.take_if(|(of, _, _)| *of == group) {
            debug_assert_eq!(of, group);
            let _ = joined(installing);
        }
        self.writing.forget(group);
        self.remove_incoming(group, None)?;
        remove_file(&self.path(group))?;
        sync_directory(&self.directory)
    }
}

/// Returns the error for a snapshot chunk that arrives out of order. The data received so far can be fetched
/// again.
fn out_of_order_piece() -> StorageError {
    StorageError::of_state("a snapshot piece arrived out of order")
}

/// Runs slow work on the directory in a separate thread.
fn helper<R: Send + 'static>(
    directory: &Path,
    work: impl FnOnce(&Path) -> Result<R, StorageError> + Send + 'static,
) -> Result<Helper<R>, StorageError> {
    let directory = directory.to_owned();
    let thread = std::thread::Builder::new().name("snapshot".to_owned());
    let path = directory.clone();
    thread.spawn(move || work(&directory)).map_err(|error| failed(&path, &error))
}

/// Truncates any bytes after the end of a snapshot, and returns whether there were any. Earlier versions
/// could write the remainder of another snapshot there, after that snapshot had run out of space.
fn truncate_after_end(group: GroupId, path: &Path, file: &File) -> Result<bool, StorageError> {
    let Some(end) = format::end(path, file, group) else { return Ok(false) };
    let io_error = |error: io::Error| failed(path, &error);
    if end >= file.metadata().map_err(io_error)?.len() {
        return Ok(false);
    }
    let writable = OpenOptions::new().write(true).open(path).map_err(io_error)?;
    writable.set_len(end).and_then(|()| writable.sync_all()).map_err(io_error)?;
    tracing::info!(path = %path.display(), end, "truncated trailing bytes after the snapshot");
    Ok(true)
}

fn install(
    group: GroupId,
    at: SnapshotPosition,
    from: &Path,
    to: &Path,
    directory: &Path,
) -> Result<SnapshotMeta, StorageError> {
    let file = File::open(from).map_err(|error| failed(from, &error))?;
    match verify_snapshot(group, at, from, &file) {
        Ok(meta) => {
            file.sync_all().map_err(|error| failed(from, &error))?;
            move_into_place(&meta, from, to)?;
            sync_directory(directory)?;
            Ok(meta)
        }
        // Keep the file: the snapshot may be intact, and the error may be that too many files are open, for
        // example.
        Err(error) if is_refusal(&error.to_string()) => Err(error),
        Err(error) => {
            remove_file(from)?;
            Err(StorageError::of_state(error.to_string()))
        }
    }
}

/// Verifies every byte of a snapshot file, and returns its metadata.
fn verify_snapshot(
    group: GroupId,
    at: SnapshotPosition,
    path: &Path,
    file: &File,
) -> Result<SnapshotMeta, StorageError> {
    let meta = format::read_meta(path, file)?;
    if (meta.index, meta.term) != at {
        return Err(damaged(path, "it has a different index"));
    }
    let mut hash = eggs_machine::hash::StateHash::default();
    let read_to = format::read_pages(path, file, group, &mut |page| {
        let rows = format::decode_page(page).ok_or_else(|| damaged(path, "a page contains invalid rows"))?;
        for (key, value) in &rows {
            hash.insert(key, value);
        }
        Ok(())
    })?;
    let length = file.metadata().map_err(|error| failed(path, &error))?.len();
    if read_to != length {
        return Err(damaged(path, "it has trailing bytes"));
    }
    if hash != meta.hash {
        return Err(damaged(path, "its rows do not match its hash"));
    }
    Ok(meta)
}

/// Renames a durable file to become the group's newest snapshot, but never replaces a newer snapshot. The
/// rename is durable once the directory is synced.
fn move_into_place(meta: &SnapshotMeta, from: &Path, to: &Path) -> Result<(), StorageError> {
    /// Serializes the renames. A locally taken snapshot and an installed one may finish at the same time, and
    /// the newer must be kept.
    static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());
    let _moving = ONE_AT_A_TIME.lock();
    if let Some(file) = open_existing(to)?
        && let Ok(there) = format::read_meta(to, &file)
        && there.index > meta.index
    {
        remove_file(from)?;
        let index = meta.index;
        let newer = there.index;
        let what = format!("{}: a snapshot at {index} arrived after one at {newer}", to.display());
        return Err(StorageError::new(what));
    }
    fs::rename(from, to).map_err(|error| failed(from, &error))
}

#[cfg(test)]
mod tests;
