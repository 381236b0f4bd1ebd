//! One of the sled databases of a state: opening it, and replacing it by a smaller copy of itself.
//!
//! sled's file grows to many times the size of its entries, and hardly ever shrinks. While it is copied, its readers go on and its writers
//! wait. The names in [`names`] make this safe in a crash.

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

use super::{Common, names};
use crate::cause::is_refusal;
use crate::directories::remove_directory;
use crate::panics::catch_panic;
use crate::state_files;

/// sled writes its changes by itself this often; nothing relies on it.
const FLUSH_EVERY_MS: u64 = 5000;
/// sled releases its file within this time.
const LET_GO_MAX: Duration = Duration::from_secs(10);
/// sled's file consists of segments of this length, each with a header.
const SEGMENT_BYTES: u64 = 512 << 10;
/// A shorter file is left as it is. On a tight disk, only a file that is about as short as an empty one is.
const FILE_BYTES_MIN: u64 = 32 << 20;
const TIGHT_FILE_BYTES_MIN: u64 = 3 * SEGMENT_BYTES;
/// What sled stores with each key and value.
const ENTRY_OVERHEAD_BYTES: u64 = 16;
/// Time between looks at the length of the file.
const LOOK_INTERVAL: Duration = Duration::from_secs(5);
/// A copy looks at the free space each time it has this many more entries.
const ENTRIES_PER_LOOK: usize = 256;

pub(super) struct Database {
    common: Arc<Common>,
    directory: PathBuf,
    cache_bytes: u64,
    opened: OnceLock<Result<(), StorageError>>,
    /// With its number in [`names`]. `None` before it is opened, and after it was closed.
    sled: RwLock<Option<(sled::Db, u32)>>,
    /// Writers share it, and a copy or a flush has it alone.
    writers: RwLock<()>,
    entry_bytes: AtomicU64,
    looked: Mutex<Looked>,
    /// The first write that has failed. After that, a flush of sled may never end.
    failure: OnceLock<StorageError>,
}

/// When the length of the file was last looked at, and how the last copy has left it.
struct Looked {
    at: Instant,
    length: u64,
    entry_bytes: u64,
}

/// The right to change a database.
pub(super) struct Writer<'a> {
    database: &'a Database,
    _shared: RwLockReadGuard<'a, ()>,
}

impl Writer<'_> {
    /// `None` removes the key. Returns the value before.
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
    pub(super) fn new(common: &Arc<Common>, directory: PathBuf, cache_bytes: u64) -> Database {
        Database {
            common: Arc::clone(common),
            directory,
            cache_bytes,
            opened: OnceLock::new(),
            sled: RwLock::default(),
            writers: RwLock::default(),
            entry_bytes: AtomicU64::new(0),
            looked: Mutex::new(Looked { at: Instant::now(), length: 0, entry_bytes: 0 }),
            failure: OnceLock::new(),
        }
    }

    /// Whether [`Database::open`] takes no more than a few milliseconds.
    pub(super) fn opens_quickly(&self) -> bool {
        self.opened.get().is_some() || !self.directory.exists()
    }

    /// Opens it, unless it is open. If it is damaged it is put aside, and an empty one takes its place (CS-7).
    pub(super) fn open(&self) -> Result<(), StorageError> {
        let open = || {
            let sled = self.open_whole().or_else(|error| {
                if is_refusal(&error.to_string()) || self.common.is_closing() {
                    return Err(error);
                }
                tracing::warn!(%error, "a part of the state cannot be used: putting it aside and rebuilding its groups");
                state_files::put_aside(&self.common.space, &self.directory)?;
                self.open_whole()
            })?;
            *self.sled.write() = Some((sled, 0));
            Ok(())
        };
        self.opened.get_or_init(open).clone()
    }

    /// Reads all entries, so that a page that cannot be read is found before any group relies on this database. sled can panic on damaged
    /// files instead of returning an error.
    fn open_whole(&self) -> Result<sled::Db, StorageError> {
        let path = names::path(&self.directory, 0);
        let ready = fs::create_dir_all(&self.directory).and_then(|()| names::settle(&self.directory));
        ready.and_then(|()| make_ready(&path)).map_err(|error| self.failed(error))?;
        wait_for_the_last(&path.join("db"));
        let open = || {
            let sled = self.open_sled(&path)?;
            let mut bytes = 0;
            for entry in sled.iter() {
                let (key, value) = entry.map_err(|error| self.failed(error))?;
                bytes += entry_bytes(&key, Some(&value));
                self.common.goes_on()?;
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
        // sled writes in threads of its own, and keeps their first error.
        sled.context.global_error().and_then(|()| read(sled)).map_err(|error| self.failed(error))
    }

    pub(super) fn writer(&self) -> Writer<'_> {
        Writer { database: self, _shared: self.writers.read() }
    }

    pub(super) fn check_writable(&self) -> Result<(), StorageError> {
        self.failure.get().cloned().map_or(Ok(()), Err)
    }

    /// Hands all changes to the kernel. That is not an fsync.
    pub(super) fn flush(&self) -> Result<(), StorageError> {
        // It would wait for ever for a write of another group that fails meanwhile.
        let _alone = self.writers.write();
        self.check_writable()?;
        self.read(sled::Tree::flush).map(drop)
    }

    /// Replaces the database by a copy, if its file is much longer than its entries. It goes on as it is if that fails.
    pub(super) fn shrink_if_worth(&self, is_tight: bool) {
        let Some(mut looked) = self.looked.try_lock() else { return };
        if !is_tight && looked.at.elapsed() < LOOK_INTERVAL {
            return;
        }
        looked.at = Instant::now();
        let needed = self.entry_bytes.load(Relaxed);
        let length = self.length();
        let disk = self.common.space.look();
        let least = if is_tight || disk.is_tight() { TIGHT_FILE_BYTES_MIN } else { FILE_BYTES_MIN };
        let is_long = length > least.max(STATE_FACTOR * needed);
        let beats_last_copy = length > 2 * looked.length || needed < looked.entry_bytes / 2;
        if !is_long || !beats_last_copy || !disk.has_room(COPY_FACTOR * needed + TIGHT_FILE_BYTES_MIN, true) {
            return;
        }
        if let Err(error) = self.replace_by_copy() {
            tracing::warn!(%error, "the state could not be copied to a shorter file");
        }
        (looked.length, looked.entry_bytes) = (self.length(), needed);
    }

    fn length(&self) -> u64 {
        self.sled.read().as_ref().and_then(|(sled, _)| sled.size_on_disk().ok()).unwrap_or(0)
    }

    fn replace_by_copy(&self) -> Result<(), StorageError> {
        let _alone = self.writers.write();
        // To drop the database would flush it.
        self.check_writable()?;
        let Some((former, number)) = self.sled.read().clone() else { return Ok(()) };
        let path = names::path(&self.directory, number + 1);
        remove_directory(&path).map_err(|error| self.failed(error))?;
        let copy = self.open_sled(&path)?;
        if let Err(error) = self.copy_entries(&former, &copy) {
            drop(copy);
            // A file that is still open would keep its space.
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
            self.common.goes_on()?;
            if count.is_multiple_of(ENTRIES_PER_LOOK) && !self.common.space.look().has_room(0, true) {
                return Err(self.failed("no room for a copy"));
            }
            let (key, value) = entry.map_err(|error| self.failed(error))?;
            if let Err(error) = into.insert(key, value) {
                let_go(into.clone(), true);
                return Err(self.failed(error));
            }
        }
        into.flush().map(drop).map_err(|error| self.failed(error))
    }

    /// Later reads fail. No worker may write any more.
    pub(super) fn close(&self) {
        if let Some((sled, _)) = self.sled.write().take() {
            let_go(sled, self.failure.get().is_some());
        }
    }
}

/// If sled could not write a large page to a file of its own, it waits for that page for ever when it is dropped. So it stays open. The
/// store cannot open it again then, and the process ends.
fn let_go(sled: sled::Db, has_write_failed: bool) {
    if has_write_failed && sled.context.global_error().is_ok() {
        #[expect(clippy::mem_forget, reason = "its drop would never return")]
        std::mem::forget(sled);
    }
}

fn entry_bytes(key: &[u8], value: Option<&[u8]>) -> u64 {
    value.map_or(0, |value| ENTRY_OVERHEAD_BYTES + (key.len() + value.len()) as u64)
}

/// Keeps sled from taking the traces of a full or failing disk for damage, or for an empty database.
fn make_ready(database: &Path) -> io::Result<()> {
    let entries = match fs::read_dir(database) {
        Ok(entries) => entries,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(error),
    };
    for entry in entries {
        // This is a list of pages that a crash or a full disk cut short. sled would read it instead of the
        // complete one before it.
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == "generating") {
            fs::remove_file(path)?;
        }
    }
    // sled takes a segment whose header cannot be read for an unused one.
    let db = match File::open(database.join("db")) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        db => db?,
    };
    let segments = db.metadata()?.len() / SEGMENT_BYTES;
    (0..segments).try_for_each(|segment| db.read_exact_at(&mut [0], segment * SEGMENT_BYTES))
}

/// Waits until sled's threads have released the lock of its file. They hold it for a moment after the
/// database was dropped, and sled takes that for an error. The data directory is ours alone, so no other
/// process can hold it.
fn wait_for_the_last(db: &Path) {
    let Ok(file) = File::open(db) else { return };
    let end = Instant::now() + LET_GO_MAX;
    while matches!(file.try_lock(), Err(TryLockError::WouldBlock)) && Instant::now() < end {
        std::thread::sleep(Duration::from_millis(5));
    }
}
