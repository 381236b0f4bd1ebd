//! Writes local files atomically, with the attributes of the original.

use std::fs::{File, FileTimes, Permissions};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use eggs_client::{Metadata, system_time};
use eggs_proto::{SpecialFile, Time};
use rustix::fs::{AtFlags, CWD, Gid, Mode, OFlags, Timespec, Timestamps, UTIME_OMIT, Uid};
use rustix::io::Errno;

use super::partial::Partial;
use super::spelling;
use super::{ShortPath, special_file};
use crate::NotKept;
use crate::xattrs::{self, Xattrs};

/// The attributes that a copy takes from the original.
#[derive(Debug, Clone)]
pub(crate) struct LocalFileAttributes {
    pub(crate) mode: u32,
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    pub(crate) mtime: Time,
    pub(crate) xattrs: Xattrs,
}

/// Returns whether this process runs as root. Only root restores owners, because other users may not change a
/// file's owner.
pub(crate) fn is_root() -> bool {
    rustix::process::geteuid().is_root()
}

/// Returns whether the file system accepted an owner or permissions. File systems that support neither, such
/// as FAT, refuse them, which is not treated as a failure.
fn is_taken(set: std::io::Result<()>) -> std::io::Result<bool> {
    match set.as_ref().err().and_then(Errno::from_io_error) {
        Some(Errno::PERM | Errno::NOSYS | Errno::NOTSUP) => Ok(false),
        _ => set.map(|()| true),
    }
}

impl LocalFileAttributes {
    pub(crate) fn of(metadata: &Metadata) -> LocalFileAttributes {
        let &Metadata { mode, uid, gid, mtime, .. } = metadata;
        LocalFileAttributes { mode, uid, gid, mtime, xattrs: xattrs::of(metadata) }
    }

    /// Returns default attributes for a directory whose former attributes are unknown.
    pub(crate) fn usual() -> LocalFileAttributes {
        let uid = rustix::process::geteuid().as_raw();
        let gid = rustix::process::getegid().as_raw();
        LocalFileAttributes { mode: 0o755, uid, gid, mtime: Time::ZERO, xattrs: Xattrs::new() }
    }

    /// Applies the attributes to an open file. The setuid and setgid bits are kept only if the file has the
    /// owner and group of the original.
    pub(crate) fn give_to(&self, file: &File) -> std::io::Result<NotKept> {
        let has_owner =
            !is_root() || is_taken(std::os::unix::fs::fchown(file, Some(self.uid), Some(self.gid)))?;
        let has = file.metadata()?;
        let owner = has.uid() == self.uid;
        let group = has.gid() == self.gid;
        let unsafe_bits = if owner { 0 } else { 0o6000 } | if group { 0 } else { 0o2000 };
        if !self.xattrs.is_empty() && has.mode() & 0o200 == 0 {
            // Extended attributes can only be set on a file that its owner may write.
            is_taken(file.set_permissions(Permissions::from_mode(has.mode() & 0o777 | 0o200)))?;
        }
        let refused = xattrs::give(file, &self.xattrs, has.is_file().then_some(self.mtime));
        let mode = xattrs::mode_without_acl(&refused, self.mode);
        if let Some(modified) = system_time(self.mtime) {
            // File systems on libfuse 2, such as exfat-fuse, ignore a modification time that comes without an
            // access time.
            file.set_times(FileTimes::new().set_modified(modified).set_accessed(has.accessed()?))?;
        }
        let has_mode = is_taken(file.set_permissions(Permissions::from_mode(mode & 0o7777 & !unsafe_bits)))?;
        Ok(NotKept {
            xattrs: (!refused.is_empty()).into(),
            access: (!has_owner || !has_mode).into(),
            ..NotKept::default()
        })
    }

    /// Applies the attributes to a file or directory, without following a symlink.
    pub(crate) fn give_to_path(&self, path: &Path) -> std::io::Result<NotKept> {
        let short = ShortPath::to(path)?;
        let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        self.give_to(&File::from(rustix::fs::open(short.path(), flags, Mode::empty())?))
    }
}

/// Fails if a new file must not replace `local`: if it is a directory or a link to one, or if it exists and
/// `no_clobber` is set.
pub(crate) fn check_replaceable(local: &Path, no_clobber: bool) -> std::io::Result<()> {
    match local.symlink_metadata() {
        Ok(_) if local.is_dir() && spelling::is_taken(local) => Err(Errno::ISDIR.into()),
        Ok(_) if no_clobber => Err(Errno::EXIST.into()),
        _ => Ok(()),
    }
}

/// Creates a pipe, socket or device with the attributes of the original. The file is not opened for I/O,
/// because that may block forever. Returns `None` for a device if this user may not create devices.
pub(crate) fn make_special_file(
    local: &Path,
    special: SpecialFile,
    original: &Metadata,
    no_clobber: bool,
) -> std::io::Result<Option<NotKept>> {
    if local.symlink_metadata().is_ok_and(|found| found.is_dir()) {
        return Err(std::io::Error::from(Errno::ISDIR));
    }
    let partial = match Partial::create_special(local, special, original.device) {
        Err(error) if special.is_device() && error.raw_os_error() == Some(Errno::PERM.raw_os_error()) => {
            return Ok(None);
        }
        made => made?,
    };
    let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let made = File::from(rustix::fs::open(partial.path(), flags, Mode::empty())?);
    // Anyone with write access to the directory could have replaced the file.
    if special_file(&made.metadata()?) != Some((special, original.device)) {
        return Err(std::io::Error::from(Errno::PERM));
    }
    let path = PathBuf::from(format!("/proc/self/fd/{}", made.as_raw_fd()));
    if is_root() {
        std::os::unix::fs::chown(&path, Some(original.uid), Some(original.gid))?;
    }
    let refused = xattrs::give_to_special(&path, xattrs::of(original));
    let mode = xattrs::mode_without_acl(&refused, original.mode);
    std::fs::set_permissions(&path, Permissions::from_mode(mode & 0o7777))?;
    rustix::fs::utimensat(CWD, &path, &times(original), AtFlags::empty())?;
    partial.rename(local, no_clobber)?;
    Ok(Some(NotKept { xattrs: (!refused.is_empty()).into(), ..NotKept::default() }))
}

/// Returns timestamps that set the original's modification time and leave the access time unchanged.
fn times(original: &Metadata) -> Timestamps {
    let modified = original.mtime.0.cast_signed();
    Timestamps {
        last_access: Timespec { tv_sec: 0, tv_nsec: UTIME_OMIT },
        last_modification: Timespec {
            tv_sec: modified.div_euclid(1_000_000_000),
            tv_nsec: modified.rem_euclid(1_000_000_000),
        },
    }
}

pub(crate) fn make_link(
    local: &Path,
    target: &[u8],
    metadata: Option<&Metadata>,
    no_clobber: bool,
) -> std::io::Result<()> {
    if local.symlink_metadata().is_ok_and(|found| found.is_dir()) {
        return Err(Errno::ISDIR.into());
    }
    let partial = Partial::create_link(local, target)?;
    if let Some(metadata) = metadata {
        rustix::fs::utimensat(CWD, partial.path(), &times(metadata), AtFlags::SYMLINK_NOFOLLOW)?;
        if is_root() {
            let uid = Uid::from_raw(metadata.uid);
            let gid = Gid::from_raw(metadata.gid);
            rustix::fs::chownat(CWD, partial.path(), Some(uid), Some(gid), AtFlags::SYMLINK_NOFOLLOW)?;
        }
    }
    partial.rename(local, no_clobber)
}

#[cfg(test)]
mod tests {
    use std::os::unix::ffi::OsStrExt as _;

    use super::*;
    use crate::local::make_directory;

    #[test]
    fn links_keep_their_time_and_replace_files() {
        let directory = tempfile::tempdir().unwrap();
        let local = directory.path().join("l");
        std::fs::write(&local, "x").unwrap();
        assert!(make_link(&local, b"t", None, true).is_err());
        make_link(&local, b"t\xff", None, false).unwrap();
        assert_eq!(std::fs::read_link(&local).unwrap().as_os_str().as_bytes(), b"t\xff");
        std::fs::create_dir(directory.path().join("d")).unwrap();
        assert!(make_link(&directory.path().join("d"), b"t", None, false).is_err());
    }

    #[test]
    fn attributes_are_not_applied_through_symlinks() {
        let directory = tempfile::tempdir().unwrap();
        let real = directory.path().join("real");
        let link = directory.path().join("link");
        make_directory(&real).unwrap();
        std::os::unix::fs::symlink(&real, &link).unwrap();
        let mode = || real.metadata().unwrap().mode() & 0o7777;
        assert!(LocalFileAttributes::usual().give_to_path(&link).is_err());
        assert_eq!(mode(), 0o700);
        LocalFileAttributes::usual().give_to_path(&real).unwrap();
        assert_eq!(mode(), 0o755);
    }
}
