//! sled's files in `DIR/state`: opening and closing them, whether their contents can be trusted, and putting
//! them aside.
//!
//! sled's `flush` is not an fsync. So its rows are trusted only after an orderly stop, which fsyncs the files
//! and leaves their CRC in `DIR/state.clean`, and after a killed process, whose writes the kernel still has
//! ([`last_run`](crate::last_run)). Otherwise they are verified row by row, or rebuilt.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, TryLockError};
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use eggs_consensus_core::{AppliedRow, GroupId, StorageError};
use eggs_machine::hash::StateHash;

use crate::sled_state::names;
use crate::space::{Space, bytes_below};

/// Bytes of pages that sled keeps in memory.
const CACHE_BYTES: u64 = 64 << 20;
/// sled writes its changes by itself this often; nothing relies on it.
const FLUSH_EVERY_MS: u64 = 5000;
/// sled releases its file within this time.
const LET_GO_MAX: Duration = Duration::from_secs(10);
/// sled's file consists of segments of this length, each with a header.
const SEGMENT_BYTES: u64 = 512 << 10;

/// Opens `DIR/state`, or makes it.
pub(crate) fn open(directory: &Path) -> Result<sled::Db, StorageError> {
    let state = directory.join("state");
    names::settle(directory)?;
    make_ready(&state).map_err(|error| StorageError::of_state(format!("{}: {error}", state.display())))?;
    wait_for_the_last(&state.join("db"));
    let db = open_sled(&state)?;
    sync_directory(directory)?;
    Ok(db)
}

/// Keeps sled from taking the traces of a full or failing disk for damage, or for an empty database.
fn make_ready(state: &Path) -> io::Result<()> {
    let entries = match fs::read_dir(state) {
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
    let db = match File::open(state.join("db")) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        db => db?,
    };
    let segments = db.metadata()?.len() / SEGMENT_BYTES;
    (0..segments).try_for_each(|segment| db.read_exact_at(&mut [0], segment * SEGMENT_BYTES))
}

/// Reads every row, and returns the groups whose rows have the state hash of their applied row. `applied` is
/// the prefix of the applied rows.
pub(crate) fn right_groups(rows: &sled::Tree, applied: u16) -> Result<BTreeSet<GroupId>, sled::Error> {
    let (mut hashes, mut right) = (BTreeMap::<[u8; 2], StateHash>::new(), BTreeSet::new());
    for row in rows {
        let (key, value) = row?;
        let Some((&prefix, key)) = key.split_first_chunk::<2>() else { continue };
        if u16::from_be_bytes(prefix) != applied {
            hashes.entry(prefix).or_default().insert(key, &value);
        } else if let Ok(group) = <[u8; 2]>::try_from(key) {
            // The applied rows come last.
            let hash = hashes.get(&group).copied().unwrap_or_default();
            if AppliedRow::from_bytes(&value).is_some_and(|applied| applied.hash == hash) {
                right.insert(GroupId(u16::from_be_bytes(group)));
            }
        }
    }
    Ok(right)
}

/// Opens the database at `path`, or makes one.
pub(crate) fn open_sled(path: &Path) -> Result<sled::Db, StorageError> {
    let config =
        sled::Config::new().path(path).cache_capacity(CACHE_BYTES).flush_every_ms(Some(FLUSH_EVERY_MS));
    config.open().map_err(|error| StorageError::of_state(format!("{}: {error}", path.display())))
}

/// Makes the files durable and leaves the marker that says so. `db` must be the last handle.
pub(crate) fn close(db: sled::Db, directory: &Path) -> Result<(), StorageError> {
    db.flush().map_err(|error| StorageError::new(format!("state: {error}")))?;
    drop(db);
    names::settle(directory)?;
    let state = directory.join("state");
    sync_tree(&state).map_err(|error| io_failed(&state, &error))?;
    let marker = clean_marker(directory);
    let crc = crc_of_tree(&state).map_err(|error| io_failed(&state, &error))?;
    let written = fs::write(&marker, format!("{crc:08x}\n")).and_then(|()| File::open(&marker)?.sync_all());
    written.map_err(|error| io_failed(&marker, &error))?;
    sync_directory(directory)
}

/// Moves a damaged state out of the way, so that the next opening finds none. Only the last one is kept, as
/// `state.damaged`, in case someone wants to find the cause. Log and snapshots have everything that was in
/// it.
pub(crate) fn put_aside(directory: &Path) -> Result<(), StorageError> {
    let state = directory.join("state");
    if !state.exists() {
        return Ok(());
    }
    for former in put_aside_before(directory).map_err(|error| io_failed(directory, &error))? {
        fs::remove_dir_all(&former).map_err(|error| io_failed(&former, &error))?;
    }
    fs::rename(&state, directory.join("state.damaged")).map_err(|error| io_failed(&state, &error))?;
    sync_directory(directory)
}

/// Removes the state, so that the next opening rebuilds it. The numbers of its rows go first, and its files in one instant.
pub(crate) fn remove(directory: &Path) -> Result<(), StorageError> {
    tracing::warn!(path = %directory.display(), "the disk is full: removing the state, and rebuilding it from snapshots and log");
    names::settle(directory)?;
    wait_for_the_last(&directory.join("state/db"));
    let _ = fs::remove_file(directory.join("state.rows"));
    names::remove_replaced(directory, 0).map_err(|error| io_failed(directory, &error))
}

/// Removes a state that was put aside if the disk is tight, or has no room for two more like it: one that is being built, and
/// one to spare.
pub(crate) fn make_room(space: &Space) {
    for aside in put_aside_before(&space.directory).unwrap_or_default() {
        let disk = space.look();
        if disk.is_tight() || disk.free < 2 * bytes_below(&aside) {
            let error = fs::remove_dir_all(&aside).err().map(tracing::field::display);
            tracing::warn!(path = %aside.display(), error, "the disk is almost full: removing the damaged state that was put aside");
        }
    }
}

/// `state.damaged`, and `state.damaged.2` and so on, which earlier versions left.
fn put_aside_before(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let paths = fs::read_dir(directory)?.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>()?;
    let is_aside = |path: &PathBuf| {
        path.file_name().and_then(|name| name.to_str()).is_some_and(|name| name.starts_with("state.damaged"))
    };
    Ok(paths.into_iter().filter(is_aside).collect())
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

fn clean_marker(directory: &Path) -> PathBuf {
    directory.join("state.clean")
}

/// Whether the state is as an orderly stop left it; `None` if the last run did not stop in order. The marker
/// is removed durably before anything changes the state again.
pub(crate) fn take_marker(directory: &Path) -> Result<Option<bool>, StorageError> {
    let (state, marker) = (directory.join("state"), clean_marker(directory));
    let stored = match fs::read_to_string(&marker) {
        Ok(stored) => stored,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(io_failed(&marker, &error)),
    };
    let as_left = match crc_of_tree(&state) {
        Ok(crc) => stored == format!("{crc:08x}\n"),
        Err(error) if error.kind() == ErrorKind::NotFound => false,
        Err(error) => return Err(StorageError::of_state(format!("{}: {error}", state.display()))),
    };
    fs::remove_file(&marker).map_err(|error| io_failed(&marker, &error))?;
    sync_directory(directory)?;
    Ok(Some(as_left))
}

/// CRC-32 over the names and bytes of all files below `path`, in order of their names.
fn crc_of_tree(path: &Path) -> io::Result<u32> {
    fn add(path: &Path, hasher: &mut crc32fast::Hasher, buffer: &mut [u8]) -> io::Result<()> {
        let mut entries = fs::read_dir(path)?.collect::<io::Result<Vec<_>>>()?;
        entries.sort_by_key(fs::DirEntry::file_name);
        for entry in entries {
            hasher.update(entry.file_name().as_encoded_bytes());
            if entry.file_type()?.is_dir() {
                add(&entry.path(), hasher, buffer)?;
                continue;
            }
            let mut file = File::open(entry.path())?;
            loop {
                match file.read(buffer)? {
                    0 => break,
                    n => hasher.update(&buffer[..n]),
                }
            }
        }
        Ok(())
    }
    let mut hasher = crc32fast::Hasher::new();
    add(path, &mut hasher, &mut vec![0; 1 << 20])?;
    Ok(hasher.finalize())
}

fn io_failed(path: &Path, error: &io::Error) -> StorageError {
    StorageError::new(format!("{}: {error}", path.display()))
}

pub(crate) fn sync_directory(directory: &Path) -> Result<(), StorageError> {
    File::open(directory).and_then(|file| file.sync_all()).map_err(|error| io_failed(directory, &error))
}

fn sync_tree(path: &Path) -> io::Result<()> {
    for entry in fs::read_dir(path)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            sync_tree(&entry.path())?;
        } else {
            File::open(entry.path())?.sync_all()?;
        }
    }
    File::open(path)?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_last_damaged_state_is_kept() {
        let directory = tempfile::tempdir().unwrap();
        // As earlier versions left them.
        for name in ["state.damaged", "state.damaged.2", "state"] {
            fs::create_dir(directory.path().join(name)).unwrap();
            fs::write(directory.path().join(name).join("db"), name).unwrap();
        }
        put_aside(directory.path()).unwrap();
        put_aside(directory.path()).unwrap();
        let asides = put_aside_before(directory.path()).unwrap();
        assert_eq!(asides, [directory.path().join("state.damaged")]);
        assert_eq!(fs::read_to_string(asides[0].join("db")).unwrap(), "state");
    }

    #[test]
    fn a_list_of_pages_cut_short_is_not_read() {
        let directory = tempfile::tempdir().unwrap();
        let db = open(directory.path()).unwrap();
        db.insert("key", "value").unwrap();
        db.flush().unwrap();
        drop(db);
        // By its name, it is later than any other.
        fs::write(directory.path().join("state/snap.7FFFFFFFFFFFFFFF.generating"), "cut").unwrap();
        assert_eq!(open(directory.path()).unwrap().get("key").unwrap().unwrap(), "value");
    }

    #[test]
    fn a_state_changed_after_the_stop_is_not_trusted() {
        let directory = tempfile::tempdir().unwrap();
        let db = open(directory.path()).unwrap();
        db.insert("key", "value").unwrap();
        close(db, directory.path()).unwrap();
        let path = directory.path().join("state/db");
        let mut bytes = fs::read(&path).unwrap();
        let last = bytes.len() - 1;
        bytes[last] ^= 1;
        fs::write(&path, bytes).unwrap();
        assert_eq!(take_marker(directory.path()).unwrap(), Some(false));
        assert_eq!(take_marker(directory.path()).unwrap(), None);
    }
}
