//! Writes snapshots and makes them durable. Each snapshot is written by a worker thread.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, mpsc};

use eggs_consensus_core::taking::Taking;
use eggs_consensus_core::{GroupId, SnapshotMeta, StorageError};
use eggs_machine::Row;
use parking_lot::Mutex;

use super::{failed, format, move_into_place, snapshot_path};
use crate::directories::sync_directory;
use crate::space::StoreSpace;
use crate::workers::{MAINTENANCE, Wake};

/// Number of bytes that are written and synced in one step. A longer sync would delay the log's syncs.
const SYNC_BYTES: usize = 4 << 20;

type TakenSnapshotResult = (GroupId, Result<SnapshotMeta, StorageError>);
/// A flag that cancels a snapshot, so that it is not moved into place. The lock is held while the snapshot is
/// being moved into place.
type SnapshotCancelFlag = Arc<Mutex<bool>>;

/// Writes the temporary file of a new snapshot. The file is removed on drop unless it has been moved into
/// place.
pub(crate) struct SnapshotWriter {
    space: Arc<StoreSpace>,
    file: File,
    path: PathBuf,
    destination: PathBuf,
    unwritten: Vec<u8>,
    row_bytes: u64,
    /// The snapshot may use the reserved disk space as long as its rows total at most this many bytes,
    /// because it then frees more space than it takes.
    freeing_bytes: u64,
}

impl SnapshotWriter {
    pub(crate) fn create(
        directory: &Path,
        space: &Arc<StoreSpace>,
        group: GroupId,
        freeing_bytes: u64,
    ) -> Result<Self, StorageError> {
        /// Makes the file names unique, because a cancelled snapshot's file may still exist when the next
        /// snapshot begins.
        static FILES: AtomicU64 = AtomicU64::new(0);
        let path = directory.join(format!("{:05}.{}.taking", group.0, FILES.fetch_add(1, Ordering::Relaxed)));
        Ok(SnapshotWriter {
            space: Arc::clone(space),
            file: File::create(&path).map_err(|error| failed(&path, &error))?,
            path,
            destination: snapshot_path(directory, group),
            unwritten: format::encode_header(group).to_vec(),
            row_bytes: 0,
            freeing_bytes,
        })
    }

    pub(crate) fn add(&mut self, rows: &[Row]) -> Result<(), StorageError> {
        if rows.is_empty() {
            return Ok(());
        }
        let page = format::encode_page(rows);
        self.row_bytes += rows.iter().map(|(key, value)| (key.len() + value.len()) as u64).sum::<u64>();
        let more = (self.unwritten.len() + page.len()) as u64;
        if !self.space.check().has_room(more, self.row_bytes <= self.freeing_bytes) {
            return Err(StorageError::new("not enough free space for a snapshot"));
        }
        let length =
            u32::try_from(page.len()).map_err(|_| StorageError::new("a page of a snapshot is too long"))?;
        self.unwritten.extend_from_slice(&length.to_le_bytes());
        self.unwritten.extend_from_slice(&crc32fast::hash(&page).to_le_bytes());
        self.unwritten.extend_from_slice(&page);
        if self.unwritten.len() >= SYNC_BYTES {
            self.sync().map_err(|error| failed(&self.path, &error))?;
        }
        Ok(())
    }

    fn sync(&mut self) -> io::Result<()> {
        self.file.write_all(&self.unwritten)?;
        self.unwritten.clear();
        self.file.sync_data()
    }

    /// Writes the footer and syncs the file.
    pub(crate) fn end(&mut self, meta: &SnapshotMeta) -> Result<(), StorageError> {
        self.unwritten.extend(format::encode_end(meta));
        self.sync().map_err(|error| failed(&self.path, &error))
    }

    /// Makes the completed file the group's newest snapshot. The rename is durable once the directory is
    /// synced.
    pub(crate) fn put_in_place(&self, meta: &SnapshotMeta) -> Result<(), StorageError> {
        move_into_place(meta, &self.path, &self.destination)
    }
}

impl Drop for SnapshotWriter {
    fn drop(&mut self) {
        // If the removal fails, the next start removes the file.
        let _ = fs::remove_file(&self.path);
    }
}

/// The snapshots that workers are taking.
pub(super) struct SnapshotsInProgress {
    wake: Wake,
    /// The cancellation flag of each snapshot whose result is still wanted.
    awaited: BTreeMap<GroupId, SnapshotCancelFlag>,
    running: usize,
    reporter: mpsc::Sender<(SnapshotCancelFlag, TakenSnapshotResult)>,
    reports: mpsc::Receiver<(SnapshotCancelFlag, TakenSnapshotResult)>,
}

impl SnapshotsInProgress {
    pub(super) fn new(wake: Wake) -> SnapshotsInProgress {
        let (reporter, reports) = mpsc::channel();
        SnapshotsInProgress { wake, awaited: BTreeMap::new(), running: 0, reporter, reports }
    }

    pub(super) fn count(&self) -> usize {
        self.awaited.len()
    }

    pub(super) fn begin(&mut self, taking: Taking, writer: SnapshotWriter) -> Result<(), StorageError> {
        let group = taking.group();
        let cancelled = SnapshotCancelFlag::default();
        self.forget(group);
        let reporter = self.reporter.clone();
        let wake = Arc::clone(&self.wake);
        let theirs = Arc::clone(&cancelled);
        MAINTENANCE.run(move || {
            let write = std::panic::AssertUnwindSafe(|| write(taking, writer, &theirs));
            let panicked = |_| Err(StorageError::new("a snapshot worker thread panicked"));
            let written = std::panic::catch_unwind(write).unwrap_or_else(panicked);
            let _ = reporter.send((theirs, (group, written)));
            wake();
        })?;
        self.running += 1;
        self.awaited.insert(group, cancelled);
        Ok(())
    }

    pub(super) fn give_up(&self, group: GroupId) {
        if let Some(cancelled) = self.awaited.get(&group) {
            *cancelled.lock() = true;
        }
    }

    /// Cancels a group's snapshot, and discards its result.
    pub(super) fn forget(&mut self, group: GroupId) {
        self.give_up(group);
        self.awaited.remove(&group);
    }

    /// Removes and returns the results since the last call.
    pub(super) fn taken(&mut self) -> Vec<TakenSnapshotResult> {
        let mut taken = Vec::new();
        while let Ok((cancelled, (group, result))) = self.reports.try_recv() {
            self.running -= 1;
            if self.awaited.get(&group).is_some_and(|awaited| Arc::ptr_eq(awaited, &cancelled)) {
                self.awaited.remove(&group);
                taken.push((group, result));
            }
        }
        taken
    }
}

impl Drop for SnapshotsInProgress {
    /// Cancels and waits for all workers, so that none moves a snapshot into place after the directory has
    /// been reopened.
    fn drop(&mut self) {
        self.awaited.keys().for_each(|&group| self.give_up(group));
        (0..self.running).for_each(|_| drop(self.reports.recv()));
    }
}

fn write(
    mut taking: Taking,
    mut writer: SnapshotWriter,
    cancelled: &Mutex<bool>,
) -> Result<SnapshotMeta, StorageError> {
    let ensure_not_cancelled = |is_cancelled: bool| {
        if is_cancelled { Err(StorageError::new("the snapshot was cancelled")) } else { Ok(()) }
    };
    let meta = loop {
        ensure_not_cancelled(*cancelled.lock())?;
        writer.add(&taking.next_page()?)?;
        if let Some(meta) = taking.whole() {
            break meta.clone();
        }
    };
    // Drop the snapshot's view of the group's rows now, because the group's newer changes cannot be written
    // while that view exists.
    drop(taking);
    writer.end(&meta)?;
    let is_cancelled = cancelled.lock();
    ensure_not_cancelled(*is_cancelled)?;
    writer.put_in_place(&meta)?;
    drop(is_cancelled);
    writer.destination.parent().map_or(Ok(()), sync_directory)?;
    Ok(meta)
}
