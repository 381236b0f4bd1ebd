//! Whether everything that was written to a store's directory can still be read back, synced or not.
//!
//! After a killed process it can: the kernel has every byte that was written. After a power cut, or after a
//! write or sync that failed, it cannot: the page cache may even hold what the disk does not. As long as
//! nothing has failed, `DIR/written.boot` names
//!
//! - the boot of the machine;
//! - the mount of the file system, because a broken one is mounted again without what waited in memory;
//! - the file itself, because a copy of the directory has another file, and perhaps only half of what changed
//!   while it was made.
//!
//! ```text
//! boot BOOT-ID mounted NUMBER file INODE
//! ```
//!
//! The file is never synced: whatever could lose it also makes it worthless.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use eggs_consensus_core::StorageError;
use parking_lot::Mutex;
use rustix::fs::{Advice, AtFlags, CWD, StatxFlags, fadvise, statx};

const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";
/// `STATX_MNT_ID_UNIQUE` (Linux 6.8): a number that no later mount gets.
const UNIQUE_MOUNT_ID: StatxFlags = StatxFlags::from_bits_retain(0x4000);

/// The directories that this process has opened.
static IN_USE: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());

/// Whether everything that was written to the directory before can be read back, synced or not.
pub(crate) fn can_be_read_back(directory: &Path) -> bool {
    IN_USE.lock().insert(directory.to_owned());
    is_of_now(directory)
}

fn is_of_now(directory: &Path) -> bool {
    let path = path(directory);
    let now = fs::metadata(&path).and_then(|file| text(directory, file.ino()));
    matches!((fs::read_to_string(&path), now), (Ok(stored), Ok(now)) if stored == now)
}

/// From here on, what is written can be read back until a write fails or the machine stops. Call this only if
/// everything that was written before was verified or is known to be readable.
pub(crate) fn begin(directory: &Path) {
    if is_of_now(directory) {
        return;
    }
    let written = File::create(path(directory)).and_then(|mut file| {
        let text = text(directory, file.metadata()?.ino())?;
        file.write_all(text.as_bytes())
    });
    if let Err(error) = written {
        tracing::info!(path = %path(directory).display(), %error, "cannot be written: the next start will read log and snapshots from the disk");
    }
}

/// A write or sync failed, or what was read is wrong. So the next start trusts only the disk, and verifies
/// what is there.
pub(crate) fn write_failed(directory: &Path) {
    match fs::remove_file(path(directory)) {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            tracing::error!(path = %path(directory).display(), %error, "cannot be removed: remove it before the next start, so that the files are verified");
        }
        _ => {}
    }
}

/// For the panic hook, because the process ends at once. raft-engine panics when a sync fails, and sled when
/// its pages are wrong.
pub(crate) fn panicked() {
    // The thread that panics may hold the lock.
    let directories = IN_USE.try_lock().map(|directories| directories.clone()).unwrap_or_default();
    directories.iter().for_each(|directory| write_failed(directory));
}

/// Makes the kernel forget what it has of the snapshots in memory, so that the next reads show what is on the disk. The log does the same
/// for itself. Every page of the state has a checksum that is compared at each read.
///
/// # Errors
/// If something cannot be written, now or since the last run. The kernel reports that only once.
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
    let mounted = mounting(directory)?;
    Ok(format!("boot {} mounted {mounted} file {inode}\n", boot.trim()))
}

/// A number that the file system keeps from its mount to its unmount, and that is never used again.
fn mounting(directory: &Path) -> io::Result<u64> {
    let stat = statx(CWD, directory, AtFlags::empty(), UNIQUE_MOUNT_ID)?;
    // Every container and every sandboxed service sees the file system through a mount of its own. What they
    // share is its folder in sysfs (ext4, xfs, f2fs). It is made at the mount, with an inode number that is
    // not used again.
    let device = fs::read_link(format!("/sys/dev/block/{}:{}", stat.stx_dev_major, stat.stx_dev_minor));
    if let Some(name) = device.ok().as_deref().and_then(Path::file_name) {
        for kind in fs::read_dir("/sys/fs")? {
            if let Ok(folder) = fs::metadata(kind?.path().join(name)) {
                return Ok(folder.ino());
            }
        }
    }
    if stat.stx_mask & UNIQUE_MOUNT_ID.bits() == 0 {
        return Err(io::Error::new(
            ErrorKind::Unsupported,
            "the kernel does not tell one mount from another",
        ));
    }
    Ok(stat.stx_mnt_id)
}

/// Calls `each` with every file below `folder`, which may be missing.
fn for_each_file(folder: &Path, each: &mut dyn FnMut(&File) -> io::Result<()>) -> io::Result<()> {
    let entries = match fs::read_dir(folder) {
        Ok(entries) => entries,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(of(folder, &error)),
    };
    for entry in entries {
        let entry = entry?;
        let path = entry.path();
        if entry.file_type()?.is_dir() {
            for_each_file(&path, each)?;
        } else {
            File::open(&path).and_then(|file| each(&file)).map_err(|error| of(&path, &error))?;
        }
    }
    Ok(())
}

fn of(path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

#[cfg(test)]
pub(crate) mod tests {
    use std::io::IoSliceMut;
    use std::os::unix::fs::symlink;

    use eggs_proto::StoreId;
    use rustix::io::{Errno, ReadWriteFlags, preadv2};

    use super::*;
    use crate::labels::Labels;
    use crate::log_files::LogFiles;

    #[test]
    fn only_the_same_boot_mounting_and_file_are_believed() {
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
    fn a_refused_start_costs_the_next_one_nothing() {
        let directory = tempfile::tempdir().unwrap();
        let directory = directory.path();
        begin(directory);
        // A link to itself stands for all that the system refuses to open: no rights, too many open files.
        let log = directory.join("log/0000000000000001.raftlog");
        fs::create_dir(log.parent().unwrap()).unwrap();
        symlink(&log, &log).unwrap();
        assert!(LogFiles::open(directory, Labels::new("test", StoreId(1)), true).is_err());
        assert!(can_be_read_back(directory));
    }

    /// Whether the kernel has the beginning of a file in memory.
    pub(crate) fn is_cached(path: &Path) -> bool {
        let ask = |path: &Path| {
            let file = File::open(path).unwrap();
            let before = read_from_disks();
            let read = preadv2(&file, &mut [IoSliceMut::new(&mut [0])], 0, ReadWriteFlags::NOWAIT);
            // The question itself makes the kernel read the file, and a fast disk answers in time.
            (read, read_from_disks() != before)
        };
        // The first time, the code that asks may be read from the disk, too.
        let _ = ask(&std::env::current_exe().unwrap());
        let (read, was_read_from_disk) = ask(path);
        match read {
            Ok(read) => read == 1 && !was_read_from_disk,
            Err(Errno::AGAIN) => false,
            Err(error) => panic!("{error}"),
        }
    }

    /// The line that says how many bytes this thread has read from disks, if the kernel counts them.
    fn read_from_disks() -> Option<String> {
        let counts = fs::read_to_string("/proc/thread-self/io").ok()?;
        counts.lines().find(|line| line.starts_with("read_bytes:")).map(str::to_owned)
    }

    /// A directory on a disk, where the kernel can read again what it forgot. /tmp may be in memory.
    pub(crate) fn on_disk() -> tempfile::TempDir {
        tempfile::tempdir_in(std::env::current_exe().unwrap().parent().unwrap()).unwrap()
    }

    #[test]
    fn the_kernel_is_made_to_forget_what_is_there() {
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
