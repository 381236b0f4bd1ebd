//! Cleans up partial files that killed runs have left in destination directories.
//!
//! A run keeps its partial files locked, so a file that can be locked has no writer. This does not hold on a
//! file system that has no locks, or that hosts share without sharing locks. On those, a file counts as
//! abandoned once it has not changed for a day. Partial copies of large files are kept longer, because the
//! next run resumes them ([`super::notes`]).

use std::fs::{self, File, Metadata, TryLockError};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::{Duration, SystemTime};

use super::make_directory;
use super::partial::{self, PartialFileWriter, author_of};

/// Time after which resume notes and partly downloaded files are removed. The cluster removes unfinished
/// uploads much sooner.
pub(crate) const KEPT_FOR: Duration = Duration::from_secs(7 * 24 * 3600);
/// Time without changes after which a partial file counts as abandoned, if locks cannot reveal its writer.
const UNCHANGED_FOR: Duration = Duration::from_secs(24 * 3600);

/// Creates a destination directory, or removes abandoned partial files from an existing one.
pub(crate) fn make_or_tidy(directory: &Path) -> std::io::Result<()> {
    let was_there = directory.is_dir();
    make_directory(directory)?;
    if was_there {
        remove_leftovers(directory);
    }
    Ok(())
}

/// Removes the partly downloaded files in `directory` that no run will finish.
pub(crate) fn remove_leftovers(directory: &Path) {
    remove_by(SystemTime::now(), directory, KEPT_FOR);
}

/// Removes all partial files that no run is writing, including resumable ones, because the directory is about
/// to be removed.
pub(crate) fn remove_unused(directory: &Path) {
    remove_by(SystemTime::now(), directory, UNCHANGED_FOR);
}

fn remove_by(now: SystemTime, directory: &Path, large_kept_for: Duration) {
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        let Some(author) = author_of(entry.file_name().as_bytes()) else { continue };
        let Ok(found) = entry.metadata() else { continue };
        let changed = Duration::new(found.ctime().unsigned_abs(), found.ctime_nsec() as u32);
        let unchanged = now.duration_since(SystemTime::UNIX_EPOCH + changed).unwrap_or_default();
        let kept_for = match author {
            PartialFileWriter::OfThisBoot => Duration::ZERO,
            PartialFileWriter::Other => UNCHANGED_FOR,
            PartialFileWriter::AnyRun => large_kept_for,
        };
        if unchanged >= kept_for {
            remove_unlocked(&entry.path(), &found, unchanged);
        }
    }
}

fn remove_unlocked(path: &Path, found: &Metadata, unchanged: Duration) {
    let file = if found.is_file() { partial::open(path).ok() } else { None };
    let is_left = match file.as_ref().map(File::try_lock) {
        Some(Ok(())) => true,
        Some(Err(TryLockError::WouldBlock)) => false,
        // Locking is impossible for a link, another user's file, or a file system without locks.
        Some(Err(TryLockError::Error(_))) | None => unchanged >= UNCHANGED_FOR,
    };
    // Hold the lock until the file is removed, so that a writer that has just created the file picks another
    // name.
    if is_left {
        let _ = fs::remove_file(path);
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;
    use crate::local::partial::Partial;

    const LARGE: &str = ".eggsctl-0123456789abcdef.partial";
    const OF_ANOTHER_HOST: &str = ".eggsctl-00000000-0123456789abcdef.partial";
    /// A name in the format of version 0.1.0. No process on this host has such an id, but one on another host
    /// or in a container may.
    const OF_VERSION_0_1_0: &str = ".eggsctl-4999999-7.partial";

    /// Returns a partial file name like one left by a process that has exited on this host.
    fn of_this_boot(directory: &Path) -> String {
        let (partial, _) = Partial::create(&directory.join("file")).unwrap();
        partial.path().file_name().unwrap().to_str().unwrap().to_owned()
    }

    #[test]
    fn locked_partial_files_are_not_removed() {
        let directory = tempfile::tempdir().unwrap();
        let folder = directory.path();
        let mine = of_this_boot(folder);
        let names = [&mine[..], OF_VERSION_0_1_0, OF_ANOTHER_HOST, LARGE];
        let written = names.map(|name| {
            fs::write(folder.join(name), "half").unwrap();
            let file = File::open(folder.join(name)).unwrap();
            file.try_lock().unwrap();
            file
        });
        remove_leftovers(folder);
        remove_by(SystemTime::now() + 2 * KEPT_FOR, folder, KEPT_FOR);
        for name in names {
            assert!(folder.join(name).exists(), "{name}");
        }
        drop(written);
        remove_by(SystemTime::now() + 2 * KEPT_FOR, folder, KEPT_FOR);
        assert_eq!(fs::read_dir(folder).unwrap().count(), 0);
    }

    #[test]
    fn unlocked_partial_files_are_removed_after_their_grace_period() {
        const MINUTE: Duration = Duration::from_secs(60);
        let directory = tempfile::tempdir().unwrap();
        let folder = directory.path();
        let mine = of_this_boot(folder);
        let link = of_this_boot(folder);
        for name in [&mine[..], OF_VERSION_0_1_0, OF_ANOTHER_HOST, LARGE, "file", ".eggsctl-notes.partial"] {
            fs::write(folder.join(name), "half").unwrap();
        }
        symlink("file", folder.join(&link)).unwrap();
        let is_there = |name: &str| folder.join(name).is_symlink() || folder.join(name).exists();

        remove_leftovers(folder);
        assert!(!is_there(&mine));
        for name in [&link[..], OF_VERSION_0_1_0, OF_ANOTHER_HOST, LARGE] {
            assert!(is_there(name), "{name}: perhaps another host writes it");
        }
        remove_by(SystemTime::now() + UNCHANGED_FOR + MINUTE, folder, KEPT_FOR);
        for name in [&link[..], OF_VERSION_0_1_0, OF_ANOTHER_HOST] {
            assert!(!is_there(name), "{name}: it has not changed for a day");
        }
        assert!(is_there(LARGE), "the next run continues it");
        remove_by(SystemTime::now() + KEPT_FOR + MINUTE, folder, KEPT_FOR);
        assert!(!is_there(LARGE), "no run came back for it");
        assert!(is_there("file") && is_there(".eggsctl-notes.partial"));
    }
}
