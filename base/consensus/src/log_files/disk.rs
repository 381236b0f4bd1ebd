//! A file system layer for the log that handles disk failures.
//!
//! After a failed sync, the kernel marks the pages as written and keeps serving reads from them. A later
//! start would then treat data that never reached the disk as durable. So the failure is recorded for the
//! next start ([`last_run`]), which then reads the log from the disk.
//!
//! Log files are removed oldest first, since a gap between them counts as data loss
//! ([`check`](crate::log_files::check)). raft-engine forgets about a file that it failed to remove, so this
//! layer keeps track of such files.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use raft_engine::env::{DefaultFileSystem, FileSystem, Handle, Permission};
use rustix::fs::{Advice, fadvise};

use crate::last_run;

/// The file system through which raft-engine opens its files. It records a failed sync itself, because
/// raft-engine aborts the process when a sync fails, and it would be too late afterwards.
pub(crate) struct LogDisk {
    /// The store's directory, which contains the log.
    directory: Arc<Path>,
    /// Files that are no longer needed but could not be removed yet.
    unneeded: Mutex<BTreeSet<PathBuf>>,
}

pub(crate) struct LogFileHandle {
    file: Arc<<DefaultFileSystem as FileSystem>::Handle>,
    directory: Arc<Path>,
}

impl LogDisk {
    pub(crate) fn new(directory: &Path) -> LogDisk {
        LogDisk { directory: directory.into(), unneeded: Mutex::default() }
    }

    fn file(&self, file: <DefaultFileSystem as FileSystem>::Handle) -> LogFileHandle {
        LogFileHandle { file: Arc::new(file), directory: Arc::clone(&self.directory) }
    }
}

impl Handle for LogFileHandle {
    fn truncate(&self, offset: usize) -> io::Result<()> {
        Handle::truncate(&*self.file, offset)
    }

    fn file_size(&self) -> io::Result<usize> {
        self.file.file_size()
    }

    fn sync(&self) -> io::Result<()> {
        self.file.sync().inspect_err(|error| {
            last_run::write_failed(&self.directory);
            tracing::error!(path = %self.directory.display(), %error, "the log cannot be synced: the disk is failing");
        })
    }
}

impl FileSystem for LogDisk {
    type Handle = LogFileHandle;
    type Reader = <DefaultFileSystem as FileSystem>::Reader;
    type Writer = <DefaultFileSystem as FileSystem>::Writer;

    fn create<P: AsRef<Path>>(&self, path: P) -> io::Result<LogFileHandle> {
        DefaultFileSystem.create(path).map(|file| self.file(file))
    }

    fn open<P: AsRef<Path>>(&self, path: P, permission: Permission) -> io::Result<LogFileHandle> {
        DefaultFileSystem.open(path, permission).map(|file| self.file(file))
    }

    /// Removes the file, after first retrying any files whose removal failed earlier. File names sort by age.
    /// A file that cannot be removed stays until the next call, together with all newer files.
    fn delete<P: AsRef<Path>>(&self, path: P) -> io::Result<()> {
        let mut unneeded = self.unneeded.lock();
        unneeded.insert(path.as_ref().to_owned());
        while let Some(oldest) = unneeded.first() {
            match DefaultFileSystem.delete(oldest) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => {
                    tracing::warn!(path = %oldest.display(), %error, "an obsolete log file cannot be removed");
                    break;
                }
                _ => unneeded.pop_first(),
            };
        }
        Ok(())
    }

    fn rename<P: AsRef<Path>>(&self, from: P, to: P) -> io::Result<()> {
        DefaultFileSystem.rename(from, to)
    }

    fn new_reader(&self, file: Arc<LogFileHandle>) -> io::Result<Self::Reader> {
        DefaultFileSystem.new_reader(Arc::clone(&file.file))
    }

    fn new_writer(&self, file: Arc<LogFileHandle>) -> io::Result<Self::Writer> {
        DefaultFileSystem.new_writer(Arc::clone(&file.file))
    }
}

/// Evicts the files in `log` from the page cache, so that they are read from the disk again.
pub(crate) fn forget_cached(log: &Path) -> io::Result<()> {
    let paths: Vec<PathBuf> = match fs::read_dir(log) {
        Ok(entries) => entries.map(|entry| entry.map(|entry| entry.path())).collect::<io::Result<_>>()?,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(error),
    };
    for path in paths {
        let file = File::open(path)?;
        // Sync first, because the kernel evicts only clean pages. Ignore errors: pages that cannot be written
        // were never acknowledged, and are evicted too.
        let _ = file.sync_data();
        fadvise(&file, 0, None, Advice::DontNeed)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use raft_engine::{Config, Engine, LogBatch, ReadableSize};

    use super::*;
    use crate::last_run::tests::{is_cached, on_disk};
    use crate::log_files::check;

    #[test]
    fn failed_file_removal_leaves_no_gap() {
        let directory = tempfile::tempdir().unwrap();
        let log = directory.path().join("log");
        let config = Config {
            dir: log.to_str().unwrap().to_owned(),
            target_file_size: ReadableSize(1 << 12),
            purge_threshold: ReadableSize(1 << 14),
            enable_log_recycle: false,
            ..Config::default()
        };
        let engine = Engine::open_with_file_system(config, Arc::new(LogDisk::new(directory.path()))).unwrap();
        let write_and_purge = || {
            for value in 0..100_u8 {
                let mut batch = LogBatch::default();
                batch.put(1, b"key".to_vec(), (0..=u8::MAX).map(|byte| byte ^ value).collect()).unwrap();
                engine.write(&mut batch, true).unwrap();
            }
            engine.purge_expired_files().unwrap();
        };
        let first = log.join("0000000000000001.raftlog");
        let aside = directory.path().join("aside");
        // Replace the file with a directory, so that removing it fails.
        fs::rename(&first, &aside).unwrap();
        fs::create_dir(&first).unwrap();
        write_and_purge();
        write_and_purge();
        assert!(log.join("0000000000000002.raftlog").exists());
        assert!(check::stale_files(&log, false).is_ok(), "a gap");
        fs::remove_dir(&first).unwrap();
        fs::rename(&aside, &first).unwrap();
        write_and_purge();
        assert!(!first.exists() && !log.join("0000000000000002.raftlog").exists());
        assert!(check::stale_files(&log, false).is_ok(), "a gap");
    }

    #[test]
    fn log_is_evicted_from_the_page_cache() {
        let log = on_disk();
        let path = log.path().join("0000000000000001.raftlog");
        fs::write(&path, "written").unwrap();
        assert!(is_cached(&path));
        forget_cached(log.path()).unwrap();
        assert!(!is_cached(&path));
        assert_eq!(fs::read(path).unwrap(), b"written");
    }
}
