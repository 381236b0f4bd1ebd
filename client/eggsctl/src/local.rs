//! Writes files of this host: whole or not at all, with the attributes of the original, at paths of any length.

use std::borrow::Cow;
use std::ffi::OsStr;
use std::fs::{File, FileTimes, Permissions};
use std::ops::RangeInclusive;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::{Component, Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use eggs_client::{Metadata, system_time};
use eggs_proto::{Device, SpecialFile, Time};
use rustix::fs::{AtFlags, CWD, Gid, Mode, OFlags, Timespec, Timestamps, UTIME_OMIT, Uid};
use rustix::io::Errno;

use crate::output::complain;
use crate::transfer::partial::Partial;
use crate::xattrs::{self, Xattrs};

/// The kernel accepts paths of up to 4,096 bytes. A path of this length has room for a name below it.
const PATH_BYTES: usize = 3500;

/// A path that the kernel accepts, although the real one may be too long.
#[derive(Debug)]
pub struct Near<'a> {
    path: Cow<'a, Path>,
    /// The path leads through this open directory.
    _directory: Option<OwnedFd>,
}

impl Near<'_> {
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// # Errors
    /// A directory on the way cannot be entered.
    pub fn to(path: &Path) -> std::io::Result<Near<'_>> {
        let mut rest = path.as_os_str().as_bytes();
        let mut directory: Option<OwnedFd> = None;
        while rest.len() > PATH_BYTES {
            let cut = rest[..PATH_BYTES].iter().rposition(|&byte| byte == b'/').filter(|&cut| cut > 0);
            let cut = cut.ok_or_else(|| std::io::Error::from(Errno::NAMETOOLONG))?;
            let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
            let above = directory.as_ref().map_or(CWD, std::os::fd::AsFd::as_fd);
            directory = Some(rustix::fs::openat(above, &rest[..cut], flags, Mode::empty())?);
            let name = rest[cut..].iter().position(|&byte| byte != b'/').unwrap_or(rest.len() - cut);
            rest = &rest[cut + name..];
        }
        let path = match &directory {
            None => Cow::Borrowed(path),
            Some(directory) => {
                let above = PathBuf::from(format!("/proc/self/fd/{}", directory.as_raw_fd()));
                Cow::Owned(above.join(OsStr::from_bytes(rest)))
            }
        };
        Ok(Near { path, _directory: directory })
    }
}

/// Makes a directory. An existing one is no error, but a link to a directory is, since it must not be followed.
pub fn make_directory(local: &Path) -> std::io::Result<()> {
    match std::fs::DirBuilder::new().mode(0o700).create(local) {
        Err(error) if error.kind() == std::io::ErrorKind::AlreadyExists => {
            if local.symlink_metadata()?.is_dir() {
                Ok(())
            } else {
                Err(std::io::Error::from(rustix::io::Errno::NOTDIR))
            }
        }
        made => made,
    }
}

/// The path at the end of links, whether it exists or not.
pub fn behind_links(mut local: PathBuf) -> std::io::Result<PathBuf> {
    const LINKS_MAX: usize = 40;
    for _ in 0..LINKS_MAX {
        let Ok(target) = std::fs::read_link(&local) else { return Ok(local) };
        local.pop();
        local.push(target);
    }
    Err(std::io::Error::from(rustix::io::Errno::LOOP))
}

/// The absolute path with the links resolved, as far as it exists.
pub fn real_path(local: &Path) -> PathBuf {
    let mut real = PathBuf::new();
    for part in std::path::absolute(local).as_deref().unwrap_or(local).components() {
        if part == Component::ParentDir {
            real.pop();
        } else {
            real.push(part);
            real = real.canonicalize().unwrap_or(real);
        }
    }
    real
}

/// The file system that a path is on, or will be on when it is made. A link at its end is not followed.
pub fn device(local: &Path) -> Option<u64> {
    local.ancestors().find_map(|path| Some(Near::to(path).ok()?.path().symlink_metadata().ok()?.dev()))
}

/// Counts attributes of local files that their copies in the cluster do not have.
#[derive(Debug, Default)]
pub struct NotKept {
    /// Files with several names, each of which becomes a file of its own.
    links: AtomicU64,
    /// Files and directories with extended attributes that this user may not read or set.
    attributes: AtomicU64,
    /// Files and directories whose owners or permissions the disk refuses.
    access: AtomicU64,
    /// Files with times that the cluster cannot store.
    times: AtomicU64,
}

/// Seconds since 1970 at which files of the cluster can have been modified.
const SECONDS: RangeInclusive<i64> = i64::MIN / 1_000_000_000..=i64::MAX / 1_000_000_000;

impl NotKept {
    /// `all`: all of its extended attributes are kept.
    pub fn look_at(&self, metadata: &std::fs::Metadata, all: bool) {
        if !metadata.is_dir() && metadata.nlink() > 1 {
            self.links.fetch_add(1, Relaxed);
        }
        if !SECONDS.contains(&metadata.mtime()) {
            self.times.fetch_add(1, Relaxed);
        }
        self.xattrs(all);
    }

    fn xattrs(&self, all: bool) {
        self.attributes.fetch_add(u64::from(!all), Relaxed);
    }

    pub fn add(&self, other: &NotKept) {
        self.links.fetch_add(other.links.load(Relaxed), Relaxed);
        self.attributes.fetch_add(other.attributes.load(Relaxed), Relaxed);
        self.access.fetch_add(other.access.load(Relaxed), Relaxed);
        self.times.fetch_add(other.times.load(Relaxed), Relaxed);
    }

    /// Prints what was not kept, if anything. This is no failure.
    pub fn say(&self, command: &str) {
        let what = [
            ("the hard links of", &self.links),
            ("some extended attributes of", &self.attributes),
            ("the owners or permissions of", &self.access),
            ("the times before 1678 or after 2261 of", &self.times),
        ];
        let what = what.into_iter().filter_map(|(what, files)| match files.load(Relaxed) {
            0 => None,
            1 => Some(format!("{what} 1 file")),
            files => Some(format!("{what} {files} files")),
        });
        let what: Vec<String> = what.collect();
        if !what.is_empty() {
            complain(&format!("eggsctl: {command}: not kept: {}", what.join(", ")));
        }
    }
}

/// The attributes that a copy takes from the original.
#[derive(Debug, Clone)]
pub struct Attributes {
    pub mode: u32,
    pub uid: u32,
    pub gid: u32,
    pub mtime: Time,
    pub xattrs: Xattrs,
}

/// Only root restores owners, since other users may not give files away.
fn is_root() -> bool {
    rustix::process::geteuid().is_root()
}

/// Whether the disk has accepted an owner or permissions. Disks that have neither, such as FAT, refuse them, and that is no failure.
fn is_taken(set: std::io::Result<()>) -> std::io::Result<bool> {
    match set.as_ref().err().and_then(Errno::from_io_error) {
        Some(Errno::PERM | Errno::NOSYS | Errno::NOTSUP) => Ok(false),
        _ => set.map(|()| true),
    }
}

impl Attributes {
    pub fn of(metadata: &Metadata) -> Attributes {
        let &Metadata { mode, uid, gid, mtime, .. } = metadata;
        Attributes { mode, uid, gid, mtime, xattrs: xattrs::of(metadata) }
    }

    /// For a directory whose former attributes are unknown.
    pub fn usual() -> Attributes {
        let (uid, gid) = (rustix::process::geteuid().as_raw(), rustix::process::getegid().as_raw());
        Attributes { mode: 0o755, uid, gid, mtime: Time::ZERO, xattrs: Xattrs::new() }
    }

    /// Keeps the setuid and setgid bits only if the file has the owner and group of the original.
    pub fn give_to(&self, file: &File, not_kept: &NotKept) -> std::io::Result<()> {
        let has_owner =
            !is_root() || is_taken(std::os::unix::fs::fchown(file, Some(self.uid), Some(self.gid)))?;
        let has = file.metadata()?;
        let (owner, group) = (has.uid() == self.uid, has.gid() == self.gid);
        let unsafe_bits = if owner { 0 } else { 0o6000 } | if group { 0 } else { 0o2000 };
        if !self.xattrs.is_empty() && has.mode() & 0o200 == 0 {
            // Only a file that its owner may write takes extended attributes.
            is_taken(file.set_permissions(Permissions::from_mode(has.mode() & 0o777 | 0o200)))?;
        }
        not_kept.xattrs(xattrs::give(file, &self.xattrs));
        if let Some(modified) = system_time(self.mtime) {
            // File systems on libfuse 2, such as exfat-fuse, ignore a modification time that comes without an access time.
            file.set_times(FileTimes::new().set_modified(modified).set_accessed(has.accessed()?))?;
        }
        let has_mode =
            is_taken(file.set_permissions(Permissions::from_mode(self.mode & 0o7777 & !unsafe_bits)))?;
        not_kept.access.fetch_add(u64::from(!has_owner || !has_mode), Relaxed);
        Ok(())
    }

    /// Sets the attributes of a file or directory, not of the target of a link.
    pub fn give_to_path(&self, path: &Path, not_kept: &NotKept) -> std::io::Result<()> {
        let near = Near::to(path)?;
        let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        self.give_to(&File::from(rustix::fs::open(near.path(), flags, Mode::empty())?), not_kept)
    }
}

/// What a file of this host is, if it has no contents. Device numbers of Linux have 32 bits.
pub fn special_file(found: &std::fs::Metadata) -> Option<(SpecialFile, Device)> {
    let special = SpecialFile::of_mode(found.mode())?;
    let device = if special.is_device() { u32::try_from(found.rdev()).unwrap_or_default() } else { 0 };
    Some((special, Device(device)))
}

/// Makes a pipe, socket or device with the attributes of the original. It is not opened, since that may wait forever. Returns false if it
/// is a device, and this user may not make any.
pub fn make_special_file(
    local: &Path,
    special: SpecialFile,
    original: &Metadata,
    no_clobber: bool,
) -> std::io::Result<bool> {
    if local.symlink_metadata().is_ok_and(|found| found.is_dir()) {
        return Err(std::io::Error::from(Errno::ISDIR));
    }
    let partial = match Partial::create_special(local, special, original.device) {
        Err(error) if special.is_device() && error.raw_os_error() == Some(Errno::PERM.raw_os_error()) => {
            return Ok(false);
        }
        made => made?,
    };
    let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let made = File::from(rustix::fs::open(partial.path(), flags, Mode::empty())?);
    // Whoever can write to the directory may have put another file there.
    if special_file(&made.metadata()?) != Some((special, original.device)) {
        return Err(std::io::Error::from(Errno::PERM));
    }
    let path = PathBuf::from(format!("/proc/self/fd/{}", made.as_raw_fd()));
    if is_root() {
        std::os::unix::fs::chown(&path, Some(original.uid), Some(original.gid))?;
    }
    std::fs::set_permissions(&path, Permissions::from_mode(original.mode & 0o7777))?;
    rustix::fs::utimensat(CWD, &path, &times(original), AtFlags::empty())?;
    partial.rename(local, no_clobber)?;
    Ok(true)
}

/// The modification time of the original. The access time stays.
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

pub fn make_link(
    local: &Path,
    target: &[u8],
    metadata: Option<&Metadata>,
    no_clobber: bool,
) -> std::io::Result<()> {
    if local.symlink_metadata().is_ok_and(|found| found.is_dir()) {
        return Err(std::io::Error::from(rustix::io::Errno::ISDIR));
    }
    let partial = Partial::create_link(local, target)?;
    if let Some(metadata) = metadata {
        rustix::fs::utimensat(CWD, partial.path(), &times(metadata), AtFlags::SYMLINK_NOFOLLOW)?;
        if is_root() {
            let (uid, gid) = (Uid::from_raw(metadata.uid), Gid::from_raw(metadata.gid));
            rustix::fs::chownat(CWD, partial.path(), Some(uid), Some(gid), AtFlags::SYMLINK_NOFOLLOW)?;
        }
    }
    partial.rename(local, no_clobber)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_may_be_longer_than_the_kernel_takes() {
        let directory = tempfile::tempdir().unwrap();
        let mut path = directory.path().to_owned();
        for _ in 0..60 {
            path.push("n".repeat(200));
            std::fs::create_dir(Near::to(&path).unwrap().path()).unwrap();
        }
        path.push("file");
        std::fs::write(Near::to(&path).unwrap().path(), "contents").unwrap();
        assert!(std::fs::read(&path).is_err());
        assert_eq!(std::fs::read(Near::to(&path).unwrap().path()).unwrap(), b"contents");
    }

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
    fn attributes_are_not_given_through_links() {
        let directory = tempfile::tempdir().unwrap();
        let (real, link) = (directory.path().join("real"), directory.path().join("link"));
        make_directory(&real).unwrap();
        std::os::unix::fs::symlink(&real, &link).unwrap();
        let mode = || real.metadata().unwrap().mode() & 0o7777;
        assert!(Attributes::usual().give_to_path(&link, &NotKept::default()).is_err());
        assert_eq!(mode(), 0o700);
        Attributes::usual().give_to_path(&real, &NotKept::default()).unwrap();
        assert_eq!(mode(), 0o755);
    }

    #[test]
    fn directories_are_not_made_through_links() {
        let directory = tempfile::tempdir().unwrap();
        let real = directory.path().join("real");
        make_directory(&real).unwrap();
        make_directory(&real).unwrap();
        let link = directory.path().join("link");
        std::os::unix::fs::symlink(&real, &link).unwrap();
        let error = make_directory(&link).unwrap_err();
        assert_eq!(crate::failure::posix_words(&error), "not a directory");
    }
}
