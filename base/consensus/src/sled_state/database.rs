//! One of the state's sled databases. This module opens it, and shrinks it by replacing it with a compacted
//! copy.
//!
//! sled's file grows to many times the size of its entries, and hardly ever shrinks. While it is being
//! copied, readers continue and writers wait. The naming scheme in [`names`] makes the replacement
//! crash-safe.

use std::fs::{self, File, TryLockError};
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt as _;
use std::panic::AssertUnwindSafe;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use eggs_consensus_core::StorageError;
use eggs_consensus_core::space::{COPY_FACTOR, STATE_FACTOR};
use parking_lot::{Mutex, RwLock, RwLockReadGuard};
use sled::IVec;

use super::{SledStateShared, names};
use crate::cause::is_refusal;
use crate::directories::remove_directory;
use crate::panics::catch_panic;
use crate::state_files;

/// Interval of sled's background flushes. Correctness does not depend on them.
const FLUSH_EVERY_MS: u64 = 5000;
/// Maximum time to wait for sled to release the lock on its file.
const UNLOCK_WAIT_MAX: Duration = Duration::from_secs(10);
/// Size of the segments that make up sled's file. Each segment has a header.
const SEGMENT_BYTES: u64 = 512 << 10;
/// Minimum size at which a sled file is compacted. On a nearly full disk `TIGHT_FILE_BYTES_MIN` applies
/// instead, which is about the size of an empty database.
const FILE_BYTES_MIN: u64 = 32 << 20;
const TIGHT_FILE_BYTES_MIN: u64 = 3 * SEGMENT_BYTES;
/// Number of extra bytes that sled stores with each key-value pair.
const ENTRY_OVERHEAD_BYTES: u64 = 16;
/// Interval between checks of the file's size.
const SIZE_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Number of entries that are copied between checks of the free space.
const ENTRIES_PER_SPACE_CHECK: usize = 256;

pub(super) struct Database {
    common: Arc<SledStateShared>,
    directory: PathBuf,
    cache_bytes: u64,
    opened: OnceLock<Result<(), StorageError>>,
    /// The open database and its number in [`names`]. `None` before it is opened and after it is closed.
    sled: RwLock<Option<(sled::Db, u32)>>,
    /// Writers hold this lock in shared mode. Compacting or flushing the database holds it exclusively.
    writers: RwLock<()>,
    entry_bytes: AtomicU64,
    last_size_check: Mutex<LastSizeCheck>,
    /// The first write error. After a failed write, a flush of sled may never return.
    failure: OnceLock<StorageError>,
}

/// When the file's size was last checked, and the sizes of the file and of its entries after the last
/// compaction.
struct LastSizeCheck {
    at: Instant,
    length: u64,
    entry_bytes: u64,
}

/// A guard that permits writing to a database.
pub(super) struct DatabaseWriter<'a> {
    database: &'a Database,
    _shared: RwLockReadGuard<'a, ()>,
}

impl DatabaseWriter<'_> {
    /// Sets `key` to `value`, or removes the key if `value` is `None`. Returns the previous value.
    pub(super) fn set(&self, key: &[u8], value: Option<&[u8]>) -> Result<Option<IVec>, StorageError> {
        let database = self.database;
        database.check_writable()?;
        let before = database.read(|tree| match value {
            Some(value) => tree.insert(key, value),
            None => tree.remove(key),
        });
        let before = before.map_err(|error| database.failure.get_or_init(|| error).clone())?;
        database.entry_bytes.fetch_add(entry_bytes(key, value), Relaxed);
        database.entry_bytes.fetch_sub(entry_bytes(key, before.as_deref()), Relaxed);
        Ok(before)
    }
}

impl Database {
    pub(super) fn new(common: &Arc<SledStateShared>, directory: PathBuf, cache_bytes: u64) -> Database {
        Database {
            common: Arc::clone(common),
            directory,
            cache_bytes,
            opened: OnceLock::new(),
            sled: RwLock::default(),
            writers: RwLock::default(),
            entry_bytes: AtomicU64::new(0),
            last_size_check: Mutex::new(LastSizeCheck { at: Instant::now(), length: 0, entry_bytes: 0 }),
            failure: OnceLock::new(),
        }
    }

    /// Returns whether [`Database::open`] will take no more than a few milliseconds.
    pub(super) fn opens_quickly(&self) -> bool {
        self.opened.get().is_some() || !self.directory.exists()
    }

    /// Opens the database if it is not open yet. A damaged database is moved aside and replaced by an empty
    /// one (CS-7).
    pub(super) fn open(&self) -> Result<(), StorageError> {
        let open = || {
            let sled = self.open_and_verify().or_else(|error| {
                if is_refusal(&error.to_string()) || self.common.is_closing() {
                    return Err(error);
                }
                tracing::warn!(%error, "part of the state cannot be used: moving it aside and rebuilding its groups");
                state_files::put_aside(&self.common.space, &self.directory)?;
                self.open_and_verify()
            })?;
            *self.sled.write() = Some((sled, 0));
            Ok(())
        };
        self.opened.get_or_init(open).clone()
    }

    /// Opens sled and reads all entries, so that an unreadable page is detected before any group relies on
    /// this database. Catches panics, because sled can panic on damaged files instead of returning an error.
    fn open_and_verify(&self) -> Result<sled::Db, StorageError> {
        let path = names::path(&self.directory, 0);
        let ready = fs::create_dir_all(&self.directory).and_then(|()| names::settle(&self.directory));
        ready.and_then(|()| make_ready(&path)).map_err(|error| self.failed(error))?;
        wait_for_unlock(&path.join("db"));
        let open = || {
            let sled = self.open_sled(&path)?;
            let mut bytes = 0;
            for entry in sled.iter() {
                let (key, value) = entry.map_err(|error| self.failed(error))?;
                bytes += entry_bytes(&key, Some(&value));
                self.common.ensure_not_closing()?;
            }
            self.entry_bytes.store(bytes, Relaxed);
            Ok(sled)
        };
        catch_panic(AssertUnwindSafe(open))
            .unwrap_or_else(|why| Err(self.failed(format!("sled panicked: {why}"))))
    }

    fn open_sled(&self, path: &Path) -> Result<sled::Db, StorageError> {
        let config = sled::Config::new().path(path).cache_capacity(self.cache_bytes);
        config.flush_every_ms(Some(FLUSH_EVERY_MS)).open().map_err(|error| self.failed(error))
    }

    fn failed(&self, error: impl std::fmt::Display) -> StorageError {
        StorageError::of_state(format!("{}: {error}", self.directory.display()))
    }

    pub(super) fn read<R>(
        &self,
        read: impl FnOnce(&sled::Tree) -> sled::Result<R>,
    ) -> Result<R, StorageError> {
        let sled = self.sled.read();
        let (sled, _) = sled.as_ref().ok_or_else(|| self.failed("is closed"))?;
        // sled writes in background threads, and records their first error.
        sled.context.global_error().and_then(|()| read(sled)).map_err(|error| self.failed(error))
    }

    pub(super) fn writer(&self) -> DatabaseWriter<'_> {
        DatabaseWriter { database: self, _shared: self.writers.read() }
    }

    pub(super) fn check_writable(&self) -> Result<(), StorageError> {
        self.failure.get().cloned().map_or(Ok(()), Err)
    }

    /// Writes all buffered changes to the kernel, without an fsync.
    pub(super) fn flush(&self) -> Result<(), StorageError> {
        // Exclude all writers, because the flush would hang forever if another group's write failed in the
        // meantime.
        let _alone = self.writers.write();
        self.check_writable()?;
        self.read(sled::Tree::flush).map(drop)
    }

    /// Replaces the database with a compacted copy if its file is much larger than its entries. If that
    /// fails, the current database stays in use.
    pub(super) fn shrink_if_worth(&self, is_tight: bool) {
        let Some(mut last_size_check) = self.last_size_check.try_lock() else { return };
        if !is_tight && last_size_check.at.elapsed() < SIZE_CHECK_INTERVAL {
            return;
        }
        last_size_check.at = Instant::now();
        let needed = self.entry_bytes.load(Relaxed);
        let length = self.length();
        let disk = self.common.space.check();
        let least = if is_tight || disk.is_tight() { TIGHT_FILE_BYTES_MIN } else { FILE_BYTES_MIN };
        let is_long = length > least.max(STATE_FACTOR * needed);
        let beats_last_copy = length > 2 * last_size_check.length || needed < last_size_check.entry_bytes / 2;
        if !is_long || !beats_last_copy || !disk.has_room(COPY_FACTOR * needed + TIGHT_FILE_BYTES_MIN, true) {
            return;
        }
        if let Err(error) = self.replace_by_copy() {
            tracing::warn!(%error, "the state could not be compacted into a smaller file");
        }
        (last_size_check.length, last_size_check.entry_bytes) = (self.length(), needed);
    }

    fn length(&self) -> u64 {
        self.sled.read().as_ref().and_then(|(sled, _)| sled.size_on_disk().ok()).unwrap_or(0)
    }

    fn replace_by_copy(&self) -> Result<(), StorageError> {
        let _alone = self.writers.write();
        // Do not replace a database after a failed write, because dropping it would flush it.
        self.check_writable()?;
        let Some((former, number)) = self.sled.read().clone() else { return Ok(()) };
        let path = names::path(&self.directory, number + 1);
        remove_directory(&path).map_err(|error| self.failed(error))?;
        let copy = self.open_sled(&path)?;
        if let Err(error) = self.copy_entries(&former, &copy) {
            drop(copy);
            // Truncate the file first, because a removed file keeps its space while it is still open.
            let _ = File::options().write(true).truncate(true).open(path.join("db"));
            let _ = remove_directory(&path);
            return Err(error);
        }
        let replaced = self.sled.write().replace((copy, number + 1));
        drop((replaced, former));
        names::remove_replaced(&self.directory, number).map_err(|error| self.failed(error))
    }

    fn copy_entries(&self, from: &sled::Db, into: &sled::Db) -> Result<(), StorageError> {
        for (count, entry) in from.iter().enumerate() {
            self.common.ensure_not_closing()?;
            if count.is_multiple_of(ENTRIES_PER_SPACE_CHECK) && !self.common.space.check().has_room(0, true) {
                return Err(self.failed("not enough free space for a copy"));
            }
            let (key, value) = entry.map_err(|error| self.failed(error))?;
            if let Err(error) = into.insert(key, value) {
                drop_or_leak(into.clone(), true);
                return Err(self.failed(error));
            }
        }
        into.flush().map(drop).map_err(|error| self.failed(error))
    }

    /// Closes the database, after which reads fail. No worker may still be writing.
    pub(super) fn close(&self) {
        if let Some((sled, _)) = self.sled.write().take() {
            drop_or_leak(sled, self.failure.get().is_some());
        }
    }
}

/// Drops a database, or leaks it if dropping it would hang. If sled failed to write a large page to its own
/// file, it waits forever for that page when it is dropped. The store cannot reopen a leaked database, so the
/// process then exits.
fn drop_or_leak(sled: sled::Db, has_write_failed: bool) {
    if has_write_failed && sled.context.global_error().is_ok() {
        #[expect(clippy::mem_forget, reason = "its drop would never return")]
        std::mem::forget(sled);
    }
}

fn entry_bytes(key: &[u8], value: Option<&[u8]>) -> u64 {
    value.map_or(0, |value| ENTRY_OVERHEAD_BYTES + (key.len() + value.len()) as u64)
}

/// Prepares a database for opening, so that sled does not mistake the effects of a full or failing disk for
/// damage or for an empty database.
fn make_ready(database: &Path) -> io::Result<()> {
    let entries = match fs::read_dir(database) {
        Ok(entries) => entries,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(error),
    };
    for entry in entries {
        // A `.generating` file is a page list that a crash or a full disk left incomplete. sled would read it
        // instead of the previous, complete list.
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == "generating") {
            fs::remove_file(path)?;
        }
    }
    // Check that every segment header is readable, because sled treats a segment with an unreadable header as
    // unused.
    let db = match File::open(database.join("db")) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        db => db?,
    };
    let segments = db.metadata()?.len() / SEGMENT_BYTES;
    (0..segments).try_for_each(|segment| db.read_exact_at(&mut [0], segment * SEGMENT_BYTES))
}

/// Waits until sled's threads have released the lock on its file. They hold it briefly after the database is
/// dropped, and sled fails to open a locked file. No other process can hold the lock, because this process
/// owns the data directory.
fn wait_for_unlock(db: &Path) {
    let Ok(file) = File::open(db) else { return };
    let end = Instant::now() + UNLOCK_WAIT_MAX;
    while matches!(file.try_lock(), Err(TryLockError::WouldBlock)) && Instant::now() < end {
        std::thread::sleep(Duration::from_millis(5));
    }
}
