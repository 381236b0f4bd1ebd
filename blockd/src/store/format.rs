//! Inspects a directory, formats it as a disk, or transfers the disk to another cluster.

use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use eggs_blockd_core::identity::{IDENTITY_BYTES_MAX, IDENTITY_FILE, IDENTITY_FILE_NEW};
use eggs_blockd_core::{DiskOwner, Identity, IdentityError};
use eggs_proto::ClusterId;
use rustix::fs::{self as rfs, AtFlags, Dir, FlockOperation, Mode, OFlags};
use rustix::io::Errno;

use super::SEGMENTS;
use super::backups::BACKUP;

/// The reason why a directory cannot be used as a disk. The directory was not modified.
#[derive(Debug, thiserror::Error)]
#[error("disk {}: {problem}", path.display())]
pub struct OpenError {
    pub path: PathBuf,
    pub problem: OpenProblem,
}

#[derive(Debug, thiserror::Error)]
pub enum OpenProblem {
    #[error("there is no such directory")]
    Missing,
    #[error("it is not formatted")]
    NotFormatted,
    #[error("the directory is neither empty nor an EggsFS disk (no file '{IDENTITY_FILE}' in it)")]
    NotEmpty,
    #[error("{0}")]
    Identity(#[from] IdentityError),
    #[error("it belongs to another cluster ({theirs}; this is {ours})")]
    AnotherCluster { theirs: ClusterId, ours: ClusterId },
    #[error("it is in use by another process")]
    InUse,
    #[error("its directory '{0}' is gone")]
    Incomplete(&'static str),
    /// The disk contradicts its settings, or conflicts with another disk.
    #[error("{0}")]
    Mismatch(String),
    #[error("cannot {what}: {source}")]
    Io { what: &'static str, source: io::Error },
}

impl OpenProblem {
    pub(super) fn io(what: &'static str) -> impl FnOnce(Errno) -> OpenProblem {
        move |errno| OpenProblem::Io { what, source: errno.into() }
    }

    /// Returns whether the process or the machine has run out of a resource, so that the disk is not the
    /// cause.
    pub fn is_shortage(&self) -> bool {
        match self {
            OpenProblem::Io { source, .. } => Errno::from_io_error(source).is_some_and(super::is_shortage),
            _ => false,
        }
    }

    /// Returns whether the problem means that a known disk is lost and may come back. The process then runs
    /// without the disk, even if it has no other. All other problems need an administrator.
    pub fn is_loss(&self) -> bool {
        matches!(
            self,
            OpenProblem::Missing
                | OpenProblem::NotFormatted
                | OpenProblem::NotEmpty
                | OpenProblem::Incomplete(_)
                | OpenProblem::Identity(IdentityError::Damaged(_) | IdentityError::Invalid(_))
                | OpenProblem::Io { .. }
        )
    }
}

/// The result of inspecting a disk path.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Contents {
    Absent,
    /// The directory is empty, or contains only the remains of an interrupted format.
    Empty,
    Disk(Identity),
}

pub(super) const DIRECTORY: OFlags = OFlags::RDONLY.union(OFlags::DIRECTORY).union(OFlags::CLOEXEC);

/// Determines whether `path` is missing, empty or a disk. Changes nothing.
///
/// # Errors
/// The reason why the path cannot be used.
pub fn inspect(path: &Path) -> Result<Contents, OpenError> {
    let problem = |problem| OpenError { path: path.to_owned(), problem };
    let root = match rfs::open(path, DIRECTORY, Mode::empty()) {
        Ok(root) => root,
        Err(Errno::NOENT) => return Ok(Contents::Absent),
        Err(error) => return Err(problem(OpenProblem::io("open the directory")(error))),
    };
    match identity(&root) {
        Ok((identity, ..)) => Ok(Contents::Disk(identity)),
        Err(OpenProblem::NotFormatted) => check_blank(&root).map(|()| Contents::Empty).map_err(problem),
        Err(error) => Err(problem(error)),
    }
}

pub(crate) fn open_root(path: &Path) -> Result<OwnedFd, OpenProblem> {
    rfs::open(path, DIRECTORY, Mode::empty()).map_err(|error| match error {
        Errno::NOENT => OpenProblem::Missing,
        error => OpenProblem::io("open the directory")(error),
    })
}

/// Returns the identity and the owner of the disk at `path`, or `None` if there is no disk or it cannot be
/// read.
pub(crate) fn owned_identity(path: &Path) -> Option<(Identity, DiskOwner)> {
    let (identity, owner, _) = identity(&open_root(path).ok()?).ok()?;
    Some((identity, owner))
}

/// Rejects a disk of another cluster (BL-7, BK-5).
pub(crate) fn check_owner(owner: DiskOwner, ours: ClusterId) -> Result<(), OpenProblem> {
    if owner.cluster == ours {
        Ok(())
    } else if owner.has_taken_over() {
        Err(OpenProblem::Mismatch(owner.refusal(ours)))
    } else {
        Err(OpenProblem::AnotherCluster { theirs: owner.cluster, ours })
    }
}

/// Formats the empty or missing directory at `path` as a disk (BL-6). An interrupted call can be repeated.
///
/// # Errors
/// The reason why the directory cannot be formatted. A directory that is not empty is left unchanged.
pub fn format(path: &Path, identity: &Identity) -> Result<(), OpenError> {
    let problem = |problem| OpenError { path: path.to_owned(), problem };
    let encoded = identity.encode().map_err(|error| problem(error.into()))?;
    std::fs::create_dir_all(path)
        .map_err(|source| problem(OpenProblem::Io { what: "create the directory", source }))?;
    let root = rfs::open(path, DIRECTORY, Mode::empty())
        .map_err(|error| problem(OpenProblem::io("open the directory")(error)))?;
    lock(&root).map_err(problem)?;
    check_blank(&root).map_err(problem)?;
    write_new(&root, &encoded)
        .and_then(|()| parents_durable(path))
        .map_err(|source| problem(OpenProblem::Io { what: "format the directory", source }))
}

/// Writes the files of a new disk. The identity file is renamed into place last, when everything else exists.
fn write_new(root: &OwnedFd, identity: &[u8]) -> io::Result<()> {
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::TRUNC | OFlags::CLOEXEC;
    let file = rfs::openat(root, IDENTITY_FILE_NEW, flags, Mode::from_raw_mode(0o600))?;
    let mut file = std::fs::File::from(file);
    io::Write::write_all(&mut file, identity)?;
    file.sync_all()?;
    match rfs::mkdirat(root, SEGMENTS, Mode::from_raw_mode(0o700)) {
        Ok(()) | Err(Errno::EXIST) => {}
        Err(error) => return Err(error.into()),
    }
    rfs::fsync(root)?;
    rfs::renameat(root, IDENTITY_FILE_NEW, root, IDENTITY_FILE)?;
    rfs::fsync(root)?;
    Ok(())
}

/// Replaces the identity file of a locked disk, atomically and durably.
pub(crate) fn replace_identity(root: &OwnedFd, identity: &[u8]) -> Result<(), OpenProblem> {
    let replace = || {
        let old = rfs::statat(root, IDENTITY_FILE, AtFlags::SYMLINK_NOFOLLOW)?;
        match rfs::unlinkat(root, IDENTITY_FILE_NEW, AtFlags::empty()) {
            Ok(()) | Err(Errno::NOENT) => {}
            Err(error) => return Err(error.into()),
        }
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        let file = rfs::openat(root, IDENTITY_FILE_NEW, flags, Mode::from_raw_mode(0o600))?;
        let mut file = std::fs::File::from(file);
        // Keep the file's owner, because root may restore disks that the services' user must read afterwards.
        if file.metadata()?.uid() != old.st_uid {
            std::os::unix::fs::fchown(&file, Some(old.st_uid), Some(old.st_gid))?;
        }
        io::Write::write_all(&mut file, identity)?;
        file.sync_all()?;
        rfs::renameat(root, IDENTITY_FILE_NEW, root, IDENTITY_FILE)?;
        Ok(rfs::fsync(root)?)
    };
    let replaced: io::Result<()> = replace();
    let replaced = match replaced {
        Err(error) if error.kind() == io::ErrorKind::StorageFull => overwrite_identity(root, identity),
        replaced => replaced,
    };
    replaced.map_err(|source| OpenProblem::Io { what: "replace its identity file", source })
}

/// Overwrites the identity file in place, for a disk that is too full to create a new file. The file is first
/// extended to its new length, with zeros that readers ignore. The write then changes a single sector.
fn overwrite_identity(root: &OwnedFd, identity: &[u8]) -> io::Result<()> {
    let _ = rfs::unlinkat(root, IDENTITY_FILE_NEW, AtFlags::empty());
    let flags = OFlags::WRONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let mut file = std::fs::File::from(rfs::openat(root, IDENTITY_FILE, flags, Mode::empty())?);
    file.set_len(identity.len() as u64)?;
    file.sync_all()?;
    io::Write::write_all(&mut file, identity)?;
    file.sync_all()
}

/// Syncs the parent directories, to make the disk's directory and the directories that were created with it
/// durable.
fn parents_durable(path: &Path) -> io::Result<()> {
    for parent in std::path::absolute(path)?.ancestors().skip(1).take(2) {
        // Skip a parent directory that cannot be opened: this process did not create it, so it needs no sync.
        if let Ok(parent) = std::fs::File::open(parent) {
            parent.sync_all()?;
        }
    }
    Ok(())
}

/// Locks the directory itself, so that only one process uses the disk. This needs no lock file, and the lock
/// is released when the process exits.
pub(crate) fn lock(root: &OwnedFd) -> Result<(), OpenProblem> {
    match rfs::flock(root, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => Ok(()),
        Err(Errno::WOULDBLOCK) => Err(OpenProblem::InUse),
        Err(error) => Err(OpenProblem::io("lock the directory")(error)),
    }
}

/// Reads the identity file, and returns the identity, the owner and the raw bytes.
pub(crate) fn identity(root: &OwnedFd) -> Result<(Identity, DiskOwner, Vec<u8>), OpenProblem> {
    let bytes = match read_identity(root) {
        Ok(bytes) => bytes,
        Err(Errno::NOENT) => return Err(OpenProblem::NotFormatted),
        Err(error) => return Err(OpenProblem::io("read its identity file")(error)),
    };
    let (identity, owner) = Identity::decode_owned(&bytes)?;
    Ok((identity, owner, bytes))
}

/// Reads the bytes of the identity file. An oversized file is truncated to a length that exceeds any valid
/// identity.
pub(super) fn read_identity(root: &OwnedFd) -> Result<Vec<u8>, Errno> {
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    // Every health check of the disk reads this file, and updating its access time would spin up the drive.
    // Only the file's owner may use `O_NOATIME`.
    let file = match rfs::openat(root, IDENTITY_FILE, flags | OFlags::NOATIME, Mode::empty()) {
        Err(Errno::PERM) => rfs::openat(root, IDENTITY_FILE, flags, Mode::empty())?,
        opened => opened?,
    };
    let mut bytes = vec![0; IDENTITY_BYTES_MAX + 1];
    let mut length = 0;
    while length < bytes.len() {
        let read =
            rustix::io::retry_on_intr(|| rustix::io::pread(&file, &mut bytes[length..], length as u64))?;
        if read == 0 {
            break;
        }
        length += read;
    }
    bytes.truncate(length);
    Ok(bytes)
}

/// Checks that a directory may be formatted: it contains only files left by mkfs or by an interrupted format.
/// A directory with backups is never formatted, even if the rest of its disk is missing.
fn check_blank(root: &OwnedFd) -> Result<(), OpenProblem> {
    let unreadable = |error| OpenProblem::io("read the directory")(error);
    for entry in Dir::read_from(root).map_err(unreadable)? {
        let entry = entry.map_err(unreadable)?;
        let usual = match entry.file_name().to_bytes() {
            b"." | b".." | b"lost+found" => true,
            name if name == IDENTITY_FILE_NEW.as_bytes() => true,
            name if name == SEGMENTS.as_bytes() || name == BACKUP.as_bytes() => {
                let folder = rfs::openat(root, name, DIRECTORY | OFlags::NOFOLLOW, Mode::empty());
                let mut inside = folder.and_then(Dir::read_from).map_err(unreadable)?;
                inside.all(|entry| {
                    entry.is_ok_and(|entry| matches!(entry.file_name().to_bytes(), b"." | b".."))
                })
            }
            _ => false,
        };
        if !usual {
            return Err(OpenProblem::NotEmpty);
        }
    }
    Ok(())
}
