//! Tracks whether everything that was written to a store's directory, synced or not, can still be read back.
//!
//! This holds after the process was killed, because the kernel has every byte that was written. It does not
//! hold after a power loss or a failed write or sync: the page cache may then even contain data that is not
//! on the disk. As long as nothing has failed, `DIR/written.boot` identifies:
//!
//! - the machine's current boot;
//! - the mount of the file system, because remounting a broken file system discards the data that was waiting
//!   in memory;
//! - the file itself, because a copy of the directory has a different inode, and may contain only part of
//!   what changed while it was being copied.
//!
//! ```text
//! boot BOOT-ID mounted NUMBER file INODE
//! ```
//!
//! The file is never synced, because any event that could lose it would also invalidate it.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use eggs_consensus_core::StorageError;
use parking_lot::Mutex;
use rustix::fs::{Advice, AtFlags, CWD, StatxFlags, fadvise, statx};

const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";
/// `STATX_MNT_ID_UNIQUE` (Linux 6.8), which requests a mount id that no later mount reuses.
const UNIQUE_MOUNT_ID: StatxFlags = StatxFlags::from_bits_retain(0x4000);

/// The directories that this process has opened.
static IN_USE: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());

/// Returns whether everything previously written to the directory, synced or not, can be read back.
pub(crate) fn can_be_read_back(directory: &Path) -> bool {
    IN_USE.lock().insert(directory.to_owned());
    marker_is_current(directory)
}

fn marker_is_current(directory: &Path) -> bool {
    let path = path(directory);
    let now = fs::metadata(&path).and_then(|file| text(directory, file.ino()));
    matches!((fs::read_to_string(&path), now), (Ok(stored), Ok(now)) if stored == now)
}

/// Records that everything written from now on can be read back, until a write fails or the machine stops.
/// Call this only if everything written earlier has been verified or is known to be readable.
pub(crate) fn begin(directory: &Path) {
    if marker_is_current(directory) {
        return;
    }
    let written = File::create(path(directory)).and_then(|mut file| {
        let text = text(directory, file.metadata()?.ino())?;
        file.write_all(text.as_bytes())
    });
    if let Err(error) = written {
        tracing::info!(path = %path(directory).display(), %error, "cannot write this file: the next start will read the log and snapshots from the disk");
    }
}

/// Records that a write or sync failed, or that a read returned bad data. The next start then trusts only the
/// disk, and verifies its contents.
pub(crate) fn write_failed(directory: &Path) {
    match fs::remove_file(path(directory)) {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            tracing::error!(path = %path(directory).display(), %error, "cannot remove this file: remove it manually before the next start, so that the store's files are verified");
        }
        _ => {}
    }
}

/// Marks all open directories as failed. Called by the panic hook, because the process exits immediately
/// afterwards. raft-engine panics when a sync fails, and sled panics when its pages are corrupt.
pub(crate) fn panicked() {
    // The thread that panics may hold the lock.
    let directories = IN_USE.try_lock().map(|directories| directories.clone()).unwrap_or_default();
    directories.iter().for_each(|directory| write_failed(directory));
}

/// Evicts the snapshots from the page cache, so that subsequent reads return what is on the disk. The log
/// evicts its own files. The state needs no eviction, because each of its pages has a checksum that is
/// verified on every read.
///
/// # Errors
/// Fails if writing any of the files has failed, now or since the last run. The kernel reports such a failure
/// only once.
pub(crate) fn read_from_disk(directory: &Path) -> Result<(), StorageError> {
    let forgotten = for_each_file(&directory.join("snapshots"), &mut |file| {
        file.sync_all()?;
        Ok(fadvise(file, 0, None, Advice::DontNeed)?)
    });
    forgotten.map_err(|error| StorageError::new(error.to_string()))
}

fn path(directory: &Path) -> PathBuf {
    directory.join("written.boot")
}

fn text(directory: &Path, inode: u64) -> io::Result<String> {
    let boot = fs::read_to_string(BOOT_ID)?;
    let mounted = mount_id(directory)?;
    Ok(format!("boot {} mounted {mounted} file {inode}\n", boot.trim()))
}

/// Returns a number that identifies the current mount of the file system. It stays the same until the
/// unmount, and is never reused.
fn mount_id(directory: &Path) -> io::Result<u64> {
    let stat = statx(CWD, directory, AtFlags::empty(), UNIQUE_MOUNT_ID)?;
    // Every container and sandboxed service sees the file system through its own mount, so mount ids differ
    // between them. They do share the file system's directory in sysfs (ext4, xfs, f2fs), which is created at
    // mount time with an inode number that is not reused.
    let device = fs::read_link(format!("/sys/dev/block/{}:{}", stat.stx_dev_major, stat.stx_dev_minor));
    if let Some(name) = device.ok().as_deref().and_then(Path::file_name) {
        for kind in fs::read_dir("/sys/fs")? {
            if let Ok(folder) = fs::metadata(kind?.path().join(name)) {
                return Ok(folder.ino());
            }
        }
    }
    if stat.stx_mask & UNIQUE_MOUNT_ID.bits() == 0 {
        return Err(io::Error::new(ErrorKind::Unsupported, "the kernel does not provide unique mount ids"));
    }
    Ok(stat.stx_mnt_id)
}

/// Calls `each` for every file below `folder`. Does nothing if `folder` does not exist.
fn for_each_file(folder: &Path, each: &mut dyn FnMut(&File) -> io::Result<()>) -> io::Result<()> {
    let entries = match fs::read_dir(folder) {
        Ok(entries) => entries,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(with_path(folder, &error)),
    };
    for entry in entries {
        let entry = entry?;
        let path = entry.path();
        if entry.file_type()?.is_dir() {
            for_each_file(&path, each)?;
        } else {
            File::open(&path).and_then(|file| each(&file)).map_err(|error| with_path(&path, &error))?;
        }
    }
    Ok(())
}

fn with_path(path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

#[cfg(test)]
pub(crate) mod tests {
    use std::io::IoSliceMut;
    use std::os::unix::fs::symlink;

    use eggs_proto::StoreId;
    use rustix::io::{Errno, ReadWriteFlags, preadv2};

    use super::*;
    use crate::labels::StoreLabels;
    use crate::log_files::LogFiles;

    #[test]
    fn cache_is_trusted_only_with_same_boot_mount_and_file() {
        let parent = tempfile::tempdir().unwrap();
        let [directory, copy] = ["directory", "copy"].map(|name| parent.path().join(name));
        fs::create_dir(&directory).unwrap();
        let is_trusted = can_be_read_back;
        assert!(!is_trusted(&directory));
        begin(&directory);
        assert!(is_trusted(&directory));

        fs::create_dir(&copy).unwrap();
        fs::copy(path(&directory), path(&copy)).unwrap();
        assert!(!is_trusted(&copy), "a copy is another file");

        let good = fs::read_to_string(path(&directory)).unwrap();
        for (field, what) in
            [("boot ", "the machine was restarted"), ("mounted ", "the disk was mounted again")]
        {
            fs::write(path(&directory), good.replacen(field, &format!("{field}1"), 1)).unwrap();
            assert!(!is_trusted(&directory), "{what}");
        }
        fs::write(path(&directory), good).unwrap();
        assert!(is_trusted(&directory));

        write_failed(&directory);
        assert!(!is_trusted(&directory), "a write failed");
        write_failed(&directory);
        begin(&directory);
        assert!(is_trusted(&directory));
        panicked();
        assert!(!is_trusted(&directory), "the process panicked");
    }

    #[test]
    fn start_rejected_by_the_os_keeps_the_cache_trusted() {
        let directory = tempfile::tempdir().unwrap();
        let directory = directory.path();
        begin(directory);
        // A symlink loop stands in for any file that the OS cannot open, for example for lack of permission
        // or because too many files are open.
        let log = directory.join("log/0000000000000001.raftlog");
        fs::create_dir(log.parent().unwrap()).unwrap();
        symlink(&log, &log).unwrap();
        assert!(LogFiles::open(directory, StoreLabels::new("test", StoreId(1)), true).is_err());
        assert!(can_be_read_back(directory));
    }

    /// Returns whether the beginning of a file is in the page cache.
    pub(crate) fn is_cached(path: &Path) -> bool {
        let ask = |path: &Path| {
            let file = File::open(path).unwrap();
            let before = read_from_disks();
            let read = preadv2(&file, &mut [IoSliceMut::new(&mut [0])], 0, ReadWriteFlags::NOWAIT);
            // The non-blocking read itself makes the kernel fetch the file, and a fast disk can finish in
            // time for that read to succeed. So also check whether the disk was read.
            (read, read_from_disks() != before)
        };
        // Warm up first, because on the first call the probing code itself may be paged in from the disk.
        let _ = ask(&std::env::current_exe().unwrap());
        let (read, was_read_from_disk) = ask(path);
        match read {
            Ok(read) => read == 1 && !was_read_from_disk,
            Err(Errno::AGAIN) => false,
            Err(error) => panic!("{error}"),
        }
    }

    /// Returns the line of `/proc/thread-self/io` with the number of bytes that this thread has read from
    /// disk, if the kernel counts them.
    fn read_from_disks() -> Option<String> {
        let counts = fs::read_to_string("/proc/thread-self/io").ok()?;
        counts.lines().find(|line| line.starts_with("read_bytes:")).map(str::to_owned)
    }

    /// Creates a temporary directory on a real disk, from which the kernel can reread evicted pages. /tmp may
    /// be in memory.
    pub(crate) fn on_disk() -> tempfile::TempDir {
        tempfile::tempdir_in(std::env::current_exe().unwrap().parent().unwrap()).unwrap()
    }

    #[test]
    fn snapshots_are_evicted_from_the_page_cache() {
        let directory = on_disk();
        read_from_disk(directory.path()).unwrap();
        let paths = ["snapshots/1", "snapshots/2"].map(|path| directory.path().join(path));
        for path in &paths {
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, "written").unwrap();
            assert!(is_cached(path));
        }
        read_from_disk(directory.path()).unwrap();
        for path in &paths {
            assert!(!is_cached(path), "{}", path.display());
            assert_eq!(fs::read(path).unwrap(), b"written");
        }
    }
}
