//! Finds the entries that a walk of a local tree has missed because they were moved.
//!
//! This is the counterpart of [`MoveCheck`](super::MoveCheck) for a tree without history. After
//! the walk, each directory that has changed since it was listed is listed again. An entry that the walk has
//! not seen was moved if it is older than the walk, and is new otherwise.

use std::ffi::OsString;
use std::fs::Metadata;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;

use super::MissedEntries;
use crate::local::ShortPath;
use crate::local::partial::is_partial;
use crate::local::read::LocalFile;
use crate::transfer::blocking;
use crate::{About, Result};

/// Two changes within this time may leave a directory with the same timestamp.
const TIMESTAMP_STEP: Duration = Duration::from_millis(50);

/// Records what a walk has listed.
pub(crate) struct LocalMoveCheck(Mutex<ListedLocalTree>);

struct ListedLocalTree {
    began: SystemTime,
    /// Each directory, with its [`settled_change_time`] before it was listed.
    directories: Vec<(PathBuf, Option<SystemTime>)>,
    /// The device and inode number of each entry.
    entries: Vec<(u64, u64)>,
}

impl LocalMoveCheck {
    pub(crate) fn new() -> LocalMoveCheck {
        LocalMoveCheck(Mutex::new(ListedLocalTree::new()))
    }

    /// Must be called before the directory is listed.
    pub(crate) fn note_directory(&self, directory: &Path) {
        let changed_at = settled_change_time(directory);
        self.0.lock().directories.push((directory.to_owned(), changed_at));
    }

    /// Records listed entries, whether or not they are copied.
    pub(crate) fn note_entries<'a>(&self, entries: impl Iterator<Item = &'a LocalFile>) {
        self.0.lock().entries.extend(entries.map(|entry| identity(&entry.metadata)));
    }

    /// Returns the entries that the walk has missed, and starts recording the next walk.
    pub(crate) async fn finish(&self) -> Result<MissedEntries> {
        let walk = std::mem::replace(&mut *self.0.lock(), ListedLocalTree::new());
        blocking(move || walk.missed()).await?
    }
}

impl ListedLocalTree {
    fn new() -> ListedLocalTree {
        ListedLocalTree { began: SystemTime::now(), directories: Vec::new(), entries: Vec::new() }
    }

    fn missed(mut self) -> Result<MissedEntries> {
        self.entries.sort_unstable();
        let changed = self.directories.into_iter().filter(|(directory, changed_at)| {
            changed_at.is_none() || *changed_at != settled_change_time(directory)
        });
        let mut pending: Vec<PathBuf> = changed.map(|(directory, _)| directory).collect();
        let mut missed = MissedEntries::default();
        while let Some(directory) = pending.pop() {
            let unlisted = match unlisted_entries(&directory, &self.entries) {
                Err(error) if is_gone(&error) => continue,
                unlisted => unlisted.about(directory.display())?,
            };
            for (name, metadata) in unlisted {
                let path = directory.join(name);
                match metadata.created() {
                    Ok(born) if born < self.began => missed.moved.push(path.display().to_string()),
                    // Older entries may have been moved into a new directory.
                    Ok(_) if metadata.is_dir() => pending.push(path),
                    Ok(_) => {}
                    Err(_) => missed.unexplained.push(path.display().to_string()),
                }
            }
        }
        Ok(missed)
    }
}

fn identity(entry: &Metadata) -> (u64, u64) {
    (entry.dev(), entry.ino())
}

fn is_gone(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory)
}

/// Returns a directory's change time, unless it is unknown or so recent that another change could keep it.
fn settled_change_time(directory: &Path) -> Option<SystemTime> {
    let now = SystemTime::now();
    let metadata = ShortPath::to(directory).ok()?.path().metadata().ok()?;
    let since_epoch =
        Duration::new(metadata.ctime().try_into().ok()?, metadata.ctime_nsec().try_into().ok()?);
    let changed_at = UNIX_EPOCH.checked_add(since_epoch)?;
    let is_recent = now.duration_since(changed_at).is_ok_and(|age| age < TIMESTAMP_STEP);
    (!is_recent).then_some(changed_at)
}

/// Returns the entries of a directory that are not in `listed`, which must be sorted.
fn unlisted_entries(directory: &Path, listed: &[(u64, u64)]) -> io::Result<Vec<(OsString, Metadata)>> {
    let short = ShortPath::to(directory)?;
    let mut unlisted = Vec::new();
    for entry in short.path().read_dir()? {
        let entry = entry?;
        let metadata = match entry.metadata() {
            Err(error) if is_gone(&error) => continue,
            metadata => metadata?,
        };
        if listed.binary_search(&identity(&metadata)).is_err() && !is_partial(entry.file_name().as_bytes()) {
            unlisted.push((entry.file_name(), metadata));
        }
    }
    Ok(unlisted)
}
