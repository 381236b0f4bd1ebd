//! The `backup` directory of a disk, which stores immutable files ([`eggs_backup_core::Place`]).
//!
//! A file is written under a fixed temporary name, and renamed once it is durable. Only one thread at a time
//! changes the directory, and only one process has the disk, so a free name stays free until the rename.
//! These writes are not tracked in [`super::files::Underway`], because only block I/O determines whether a
//! disk is lost.

use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use eggs_backup_core::files::{BackupFileName, FILE_BYTES_MAX};
use eggs_proto::{BlockError, Time};
use parking_lot::Mutex;
use rustix::fs::{self as rfs, AtFlags, Dir, Mode, OFlags};
use rustix::io::Errno;

use super::files::{DiskFile, Faults};
use super::format::DIRECTORY;
use super::{Store, StoreError, io_error};
use crate::backups::BackupPutOutcome;

pub(super) const BACKUP: &str = "backup";
/// The temporary name of a file while it is being written.
const UNFINISHED: &str = "unfinished";
/// Upper bound on the granularity of file system timestamps. A change within this time of the previous change
/// may leave the directory's timestamp unchanged.
const TIME_STEP_MAX: Duration = Duration::from_secs(3);

/// In-memory state of the backup directory of an open disk.
#[derive(Debug, Default)]
pub(super) struct BackupFolderState {
    /// Number of files that are counted in `bytes`. This lock is held while the directory is modified.
    files: Mutex<usize>,
    bytes: AtomicU64,
    listed: Mutex<Option<CachedBackupListing>>,
}

/// The cached listing of the backup directory. The janitor also lists idle directories, and reading one again
/// could spin up the drive.
#[derive(Debug)]
struct CachedBackupListing {
    version: BackupFolderVersion,
    names: Vec<BackupFileName>,
    /// The open handle of the backup directory, which keeps the directory's inode in the kernel's memory.
    _folder: OwnedFd,
}

/// Identifies the state of the backup directory. The value changes whenever any program adds or removes a
/// file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct BackupFolderVersion {
    inode: u64,
    changed_at: Time,
}

impl BackupFolderState {
    /// Returns the file names, reading the directory only if it may have changed.
    fn names(&self, folder: &BackupFolder, now: Time) -> Result<Vec<BackupFileName>, StoreError> {
        let version = folder.version()?;
        let mut listed = self.listed.lock();
        if let Some(listed) = listed.as_ref().filter(|listed| listed.version == version) {
            return Ok(listed.names.clone());
        }
        let names = folder.names()?;
        let is_settled = now.since(version.changed_at) > TIME_STEP_MAX;
        let kept = is_settled.then(|| folder.folder.try_clone().ok()).flatten();
        *listed = kept.map(|kept| CachedBackupListing { version, names: names.clone(), _folder: kept });
        Ok(names)
    }
}

/// An open backup directory.
#[derive(Debug)]
pub(crate) struct BackupFolder {
    folder: OwnedFd,
    faults: Option<Arc<Faults>>,
}

impl BackupFolder {
    /// Opens the backup directory of the disk at `root`. Returns `None` if the disk has none.
    pub fn open(root: &OwnedFd) -> Result<Option<BackupFolder>, StoreError> {
        match rfs::openat(root, BACKUP, DIRECTORY | OFlags::NOFOLLOW, Mode::empty()) {
            Ok(folder) => Ok(Some(BackupFolder { folder, faults: None })),
            Err(Errno::NOENT) => Ok(None),
            Err(error) => Err(io_error("open the backup directory")(error)),
        }
    }

    /// Returns the sorted names of the backup files on the disk at `root`. Files with unrecognized names are
    /// skipped.
    pub fn list(root: &OwnedFd) -> Result<Vec<BackupFileName>, StoreError> {
        BackupFolder::open(root)?.map_or(Ok(Vec::new()), |folder| folder.names())
    }

    fn version(&self) -> Result<BackupFolderVersion, StoreError> {
        let stat = rfs::fstat(&self.folder).map_err(io_error("stat the backup directory"))?;
        let changed = Duration::new(stat.st_ctime as u64, stat.st_ctime_nsec as u32);
        Ok(BackupFolderVersion { inode: stat.st_ino, changed_at: Time::ZERO.saturating_add(changed) })
    }

    fn names(&self) -> Result<Vec<BackupFileName>, StoreError> {
        let mut names = Vec::new();
        for entry in Dir::read_from(&self.folder).map_err(io_error("list the backups"))? {
            let entry = entry.map_err(io_error("list the backups"))?;
            names.extend(entry.file_name().to_str().ok().and_then(BackupFileName::parse));
        }
        names.sort_unstable();
        Ok(names)
    }

    /// Reads a file, or returns `None` if it does not exist. A file with a bad sector is reported as corrupt,
    /// so that its writer replaces it.
    pub fn read(&self, name: BackupFileName) -> Result<Option<Bytes>, StoreError> {
        let file = match self.file(&name.to_string(), OFlags::RDONLY) {
            Ok(file) => file,
            Err(Errno::NOENT) => return Ok(None),
            Err(error) => return Err(io_error("open a backup file")(error)),
        };
        let (length, _) = file.lengths().map_err(io_error("stat a backup file"))?;
        if length > FILE_BYTES_MAX as u64 {
            return Err(StoreError::Corrupt(format!("{name} is too long")));
        }
        match file.read(0, length as usize) {
            Ok(bytes) => Ok(Some(bytes.into())),
            Err(error) if Errno::from_io_error(&error) == Some(Errno::IO) => {
                Err(StoreError::Corrupt(format!("{name} cannot be read: {error}")))
            }
            Err(error) => Err(io_error("read a backup file")(error)),
        }
    }

    /// Writes and syncs a file. The caller must sync the directory to make the name durable.
    fn write(&self, name: BackupFileName, bytes: &[u8]) -> Result<(), StoreError> {
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::TRUNC;
        let file = self.file(UNFINISHED, flags).map_err(io_error("create a backup file"))?;
        file.write_all(bytes, 0).map_err(io_error("write a backup file"))?;
        file.sync().map_err(io_error("sync a backup file"))?;
        rfs::renameat(&self.folder, UNFINISHED, &self.folder, name.to_string())
            .map_err(io_error("rename a backup file"))
    }

    fn file(&self, name: &str, flags: OFlags) -> Result<DiskFile, Errno> {
        let flags = flags | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let file = rfs::openat(&self.folder, name, flags, Mode::from_raw_mode(0o600))?;
        Ok(DiskFile::new(file, format!("{BACKUP}/{name}"), Arc::default(), self.faults.clone()))
    }

    /// Returns the length of a file, or 0 if the file is missing.
    fn length(&self, name: BackupFileName) -> u64 {
        let stat = rfs::statat(&self.folder, name.to_string(), AtFlags::SYMLINK_NOFOLLOW);
        stat.map_or(0, |stat| stat.st_size as u64)
    }

    /// Removes a file, and returns whether it existed.
    fn remove(&self, name: &str) -> Result<bool, StoreError> {
        match rfs::unlinkat(&self.folder, name, AtFlags::empty()) {
            Ok(()) => Ok(true),
            Err(Errno::NOENT) => Ok(false),
            Err(error) => Err(io_error("remove a backup file")(error)),
        }
    }

    fn sync(&self) -> Result<(), StoreError> {
        rfs::fsync(&self.folder).map_err(io_error("sync the backup directory"))
    }
}

impl Store {
    /// Returns the total size of all backup files. Never waits for the disk.
    pub(crate) fn backup_bytes(&self) -> u64 {
        self.backups.bytes.load(Ordering::Relaxed)
    }

    /// Removes the unfinished file that a killed process may have left, and counts the other files. Blocks
    /// are served even if this fails.
    pub(super) fn open_backups(&self) {
        let opened = self.backup_folder().and_then(|folder| {
            if let Some(folder) = folder.filter(|_| !self.read_only) {
                folder.remove(UNFINISHED)?;
            }
            self.list_backups()
        });
        if let Err(error) = opened {
            tracing::warn!(path = %self.path.display(), %error, "the backups on this disk cannot be used");
        }
    }

    /// Stores a file durably, unless a file with the same name and different contents exists.
    pub(crate) fn put_backup(
        &self,
        name: BackupFileName,
        bytes: &[u8],
    ) -> Result<BackupPutOutcome, StoreError> {
        let mut files = self.backups.files.lock();
        self.backups.listed.lock().take();
        let folder = self.make_backup_folder()?;
        match folder.read(name) {
            Ok(None) => {}
            // An earlier attempt has stored this file, but may have been interrupted before the directory
            // entry was durable, so sync the directory.
            Ok(Some(found)) if found == bytes => return folder.sync().map(|()| BackupPutOutcome::Stored),
            Ok(Some(_)) | Err(StoreError::Corrupt(_)) => return Ok(BackupPutOutcome::HasOtherBytes),
            Err(error) => return Err(error),
        }
        self.space()?.admit_backup(bytes.len() as u64)?;
        if let Err(error) = folder.write(name, bytes) {
            // If the removal fails too, the leftover temporary file is overwritten by the next backup file,
            // or removed when the disk is next opened.
            let _ = folder.remove(UNFINISHED);
            return Err(error);
        }
        *files += 1;
        self.backups.bytes.fetch_add(bytes.len() as u64, Ordering::Relaxed);
        folder.sync().map(|()| BackupPutOutcome::Stored)
    }

    pub(crate) fn get_backup(&self, name: BackupFileName) -> Result<Bytes, StoreError> {
        let read = self.backup_folder()?.map_or(Ok(None), |folder| folder.read(name));
        // If the disk has vanished, a failed read does not prove that the file is missing or corrupt.
        self.still_there()?;
        read?.ok_or(BlockError::UnknownBlock.into())
    }

    /// Returns the sorted names of all backup files.
    pub(crate) fn list_backups(&self) -> Result<Vec<BackupFileName>, StoreError> {
        let mut files = self.backups.files.lock();
        let folder = self.backup_folder()?;
        let now = eggs_daemon::clock::wall();
        let names = folder.as_ref().map_or(Ok(Vec::new()), |folder| self.backups.names(folder, now))?;
        self.still_there()?;
        // Recount the bytes if the disk was just opened, or an administrator has removed files.
        if *files != names.len() {
            let bytes = folder.map_or(0, |folder| names.iter().map(|&name| folder.length(name)).sum());
            *files = names.len();
            self.backups.bytes.store(bytes, Ordering::Relaxed);
        }
        Ok(names)
    }

    /// Removes files durably.
    pub(crate) fn delete_backups(&self, names: &[BackupFileName]) -> Result<(), StoreError> {
        let mut files = self.backups.files.lock();
        self.backups.listed.lock().take();
        self.check_writable()?;
        let Some(folder) = self.backup_folder()? else { return Ok(()) };
        for &name in names {
            let length = folder.length(name);
            if folder.remove(&name.to_string())? {
                *files = files.saturating_sub(1);
                self.backups.bytes.store(self.backup_bytes().saturating_sub(length), Ordering::Relaxed);
            }
        }
        folder.sync()
    }

    fn check_writable(&self) -> Result<(), StoreError> {
        self.still_there()?;
        if self.read_only || self.mounted_read_only() { Err(BlockError::ReadOnly.into()) } else { Ok(()) }
    }

    fn backup_folder(&self) -> Result<Option<BackupFolder>, StoreError> {
        let folder = BackupFolder::open(&self.root)?;
        Ok(folder.map(|folder| BackupFolder { faults: self.options.faults.clone(), ..folder }))
    }

    fn make_backup_folder(&self) -> Result<BackupFolder, StoreError> {
        self.check_writable()?;
        match rfs::mkdirat(&self.root, BACKUP, Mode::from_raw_mode(0o700)) {
            Ok(()) | Err(Errno::EXIST) => {}
            Err(error) => return Err(io_error("create the backup directory")(error)),
        }
        // Sync even if the directory already existed, because the attempt that created it may have ended
        // before the sync.
        rfs::fsync(&self.root).map_err(io_error("sync the parent of the backup directory"))?;
        self.backup_folder()?.ok_or_else(|| io_error("open the backup directory")(Errno::NOENT))
    }
}

#[cfg(test)]
mod tests {
    use std::fs::{self, File};

    use super::*;

    #[test]
    fn cached_listing_is_reused_until_directory_changes() {
        let directory = tempfile::tempdir().unwrap();
        let folder = BackupFolder { folder: File::open(&directory).unwrap().into(), faults: None };
        folder.write(BackupFileName::Manifest(1), b"").unwrap();
        let version = folder.version().unwrap();
        let backups = BackupFolderState::default();
        backups.names(&folder, version.changed_at).unwrap();
        assert!(backups.listed.lock().is_none());

        backups.names(&folder, Time::MAX).unwrap();
        // This name can only be returned from the cache.
        backups.listed.lock().as_mut().unwrap().names.push(BackupFileName::Manifest(2));
        assert_eq!(backups.names(&folder, Time::MAX).unwrap().len(), 2);

        while folder.version().unwrap() == version {
            folder.write(BackupFileName::Manifest(1), b"").unwrap();
        }
        fs::remove_file(directory.path().join(BackupFileName::Manifest(1).to_string())).unwrap();
        assert_eq!(backups.names(&folder, Time::MAX).unwrap(), []);
    }
}
