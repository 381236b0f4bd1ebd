//! Finds the entries that a walk of a local tree has missed because they were moved.
//!
//! This is the counterpart of [`MoveCheck`](super::MoveCheck) for a tree without history. After
//! the walk, each directory that has changed since it was listed is listed again. An entry that the walk has
//! not seen was moved if it is older than the walk, and is new otherwise.

use std::fs::Metadata;
use std::hash::{BuildHasher as _, RandomState};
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
    hasher: RandomState,
    /// The [`EntryHashes`] of all entries.
    entries: Vec<u64>,
}

/// The two ways to recognize an entry that the walk has listed.
struct EntryHashes {
    /// The hash of the device and inode number, which stay the same when the entry is moved.
    inode: u64,
    /// The hash of the path, and of a file's size and modification time. File systems such as FAT change
    /// inode numbers at any time.
    path: u64,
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
        let mut tree = self.0.lock();
        for entry in entries {
            let EntryHashes { inode, path } = tree.hashes(&entry.path, &entry.metadata);
            tree.entries.extend([inode, path]);
        }
    }

    /// Returns the entries that the walk has missed, and starts recording the next walk.
    pub(crate) async fn finish(&self) -> Result<MissedEntries> {
        let walk = std::mem::replace(&mut *self.0.lock(), ListedLocalTree::new());
        blocking(move || walk.missed()).await?
    }
}

impl ListedLocalTree {
    fn new() -> ListedLocalTree {
        ListedLocalTree {
            began: SystemTime::now(),
            directories: Vec::new(),
            hasher: RandomState::new(),
            entries: Vec::new(),
        }
    }

    fn hashes(&self, path: &Path, entry: &Metadata) -> EntryHashes {
        let version = (!entry.is_dir()).then(|| (entry.len(), entry.mtime(), entry.mtime_nsec()));
        EntryHashes {
            inode: self.hasher.hash_one((entry.dev(), entry.ino())),
            path: self.hasher.hash_one((path, version)),
        }
    }

    fn missed(mut self) -> Result<MissedEntries> {
        self.entries.sort_unstable();
        let changed = std::mem::take(&mut self.directories).into_iter().filter(|(directory, changed_at)| {
            changed_at.is_none() || *changed_at != settled_change_time(directory)
        });
        let mut pending: Vec<PathBuf> = changed.map(|(directory, _)| directory).collect();
        let mut missed = MissedEntries::default();
        while let Some(directory) = pending.pop() {
            match self.check_directory(&directory, &mut pending, &mut missed) {
                Err(error) if is_gone(&error) => {}
                checked => checked.about(directory.display())?,
            }
        }
        Ok(missed)
    }

    /// Lists a directory again. Adds the subdirectories that must be listed too to `pending`.
    fn check_directory(
        &self,
        directory: &Path,
        pending: &mut Vec<PathBuf>,
        missed: &mut MissedEntries,
    ) -> io::Result<()> {
        let is_listed = |hash| self.entries.binary_search(&hash).is_ok();
        let short = ShortPath::to(directory)?;
        for entry in short.path().read_dir()? {
            let entry = entry?;
            let metadata = match entry.metadata() {
                Err(error) if is_gone(&error) => continue,
                metadata => metadata?,
            };
            let path = directory.join(entry.file_name());
            let hashes = self.hashes(&path, &metadata);
            if is_listed(hashes.path) || is_partial(entry.file_name().as_bytes()) {
                continue;
            }
            let is_new = match metadata.created() {
                Ok(born) => Some(born >= self.began),
                Err(_) => metadata.modified().is_ok_and(|time| time >= self.began).then_some(true),
            };
            if is_listed(hashes.inode) || is_new == Some(true) {
                // Other entries may have been moved into a directory that is new or was renamed.
                pending.extend(metadata.is_dir().then_some(path));
            } else if is_new.is_some() {
                missed.moved.push(path.display().to_string());
            } else {
                missed.unexplained.push(path.display().to_string());
            }
        }
        Ok(())
    }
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

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::local::read::read_some;

    #[tokio::test]
    async fn file_that_moves_into_a_listed_directory_is_found_after_that_directory_is_renamed() {
        let top = tempfile::tempdir().unwrap();
        let at = |path: &str| top.path().join(path);
        for directory in ["a", "z"] {
            fs::create_dir(at(directory)).unwrap();
            fs::write(at(directory).join(directory), "").unwrap();
        }
        let check = LocalMoveCheck::new();
        let list = |directory: &Path| {
            check.note_directory(directory);
            check.note_entries(read_some(directory, None).unwrap().found.iter());
        };
        list(top.path());
        list(&at("a"));
        fs::rename(at("z/z"), at("a/z")).unwrap();
        fs::rename(at("a"), at("renamed")).unwrap();
        list(&at("z"));
        let missed = check.finish().await.unwrap();
        assert_eq!([missed.moved, missed.unexplained].concat(), [at("renamed/z").display().to_string()]);
    }
}
