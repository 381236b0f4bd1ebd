//! The mountpoints of this host: where a chaos mount may be placed, which chaos mounts exist, and how they
//! are removed.
//!
//! All information comes from the kernel's mount table. No function here accesses a chaos mount, because its
//! process may be dead.

use std::fs::{DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use eggs_mount_point::{Mounted, check_directory, full};

use crate::error::{Error, Result, WithSubject as _};

/// The filesystem type of chaos mounts in the mount table, after `fuse.`.
pub(crate) const SUBTYPE: &str = "eggs-chaos";
const TABLE: &str = "/proc/self/mountinfo";

/// Checks that `typed` is an empty directory at which nothing is mounted, and returns its full path.
pub(crate) fn free_mountpoint(typed: &Path) -> Result<PathBuf> {
    let mountpoint = match full(typed) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            return Err(Error::at(typed, "no such file or directory; create the mountpoint first"));
        }
        found => found.at(typed)?,
    };
    match Mounted::at(&mountpoint).at(TABLE)? {
        None if over(&mountpoint)?.is_some() => Err(Error::at(typed, "it must not be in a chaos mount")),
        None => check_directory(&mountpoint).at(typed).map(|()| mountpoint),
        Some(mounted) if mounted.is_fuse(SUBTYPE) => {
            Err(Error::at(typed, "already mounted; `eggsctl chaos umount --mount` it first"))
        }
        Some(_) => Err(Error::at(typed, "another filesystem is already mounted there")),
    }
}

/// Returns the full path of a file or directory that a server writes to, which need not exist. Fails if the
/// path is in a chaos mount, where the server would deadlock on itself.
pub(crate) fn outside_mounts(typed: &Path, mountpoint: Option<&Path>) -> Result<PathBuf> {
    let path = std::path::absolute(typed).at(typed)?;
    let (existing, missing) = path
        .ancestors()
        .find_map(|above| Some((full(above).ok()?, path.strip_prefix(above).ok()?)))
        .ok_or_else(|| Error::at(typed, "it cannot be reached"))?;
    // Reject `..` and dangling symlinks, which could lead anywhere once the missing directories are created.
    if missing.iter().any(|name| name == "..") {
        return Err(Error::at(typed, "it has `..` after a directory that does not exist"));
    }
    if missing.iter().next().is_some_and(|name| existing.join(name).is_symlink()) {
        return Err(Error::at(typed, "it contains a dangling symbolic link"));
    }
    let path: PathBuf = existing.join(missing).components().collect();
    let is_inside =
        mountpoint.is_some_and(|mountpoint| path.starts_with(mountpoint)) || over(&path)?.is_some();
    if is_inside { Err(Error::at(typed, "it must not be in a chaos mount")) } else { Ok(path) }
}

/// Creates a new directory in `above` that only this user can enter.
pub(crate) fn new_directory(above: &Path) -> Result<PathBuf> {
    let path = temporary_name(above);
    DirBuilder::new().mode(0o700).create(&path).at(above).map(|()| path)
}

/// Creates an unlinked temporary file.
pub(crate) fn nameless_file() -> Result<File> {
    let path = temporary_name(&std::env::temp_dir());
    let file = File::options().read(true).write(true).create_new(true).mode(0o600).open(&path).at(&path)?;
    std::fs::remove_file(&path).at(&path).map(|()| file)
}

fn temporary_name(above: &Path) -> PathBuf {
    above.join(format!("eggs-chaos-{:08x}", crate::random_seed()))
}

/// Returns the chaos mount that contains a full path.
pub(crate) fn over(path: &Path) -> Result<Option<Mounted>> {
    Ok(Mounted::over(path).at(TABLE)?.filter(|mounted| mounted.is_fuse(SUBTYPE)))
}

/// Returns the chaos mount at a full path. Fails if the topmost mount there is another filesystem.
pub(crate) fn at(mountpoint: &Path) -> Result<Option<Mounted>> {
    match Mounted::at(mountpoint).at(TABLE)? {
        Some(mounted) if !mounted.is_fuse(SUBTYPE) => {
            Err(Error::at(mountpoint, "the filesystem mounted there is not a chaos mount"))
        }
        mounted => Ok(mounted),
    }
}

/// Returns the chaos mounts at or below `base`, including dead ones, deepest first. Users other than root get
/// only their own mounts.
///
/// # Errors
/// `base` cannot be accessed. A path that does not exist has no mounts, and is not an error.
pub fn mounts_below(base: &Path) -> Result<Vec<PathBuf>> {
    let base = match full(base) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        found => found.at(base)?,
    };
    let is_root = rustix::process::geteuid().is_root();
    let mut all = Mounted::all().at(TABLE)?;
    all.retain(|mounted| {
        mounted.is_fuse(SUBTYPE)
            && mounted.mountpoint.starts_with(&base)
            && (is_root || mounted.is_of_this_user())
    });
    let mut mountpoints: Vec<PathBuf> = all.into_iter().map(|mounted| mounted.mountpoint).collect();
    mountpoints.sort_by(|one, other| other.cmp(one));
    Ok(mountpoints)
}

/// Unmounts a mount, unless it has already been removed. A mount that programs are using is detached lazily,
/// and they keep access to it. Returns whether it was in use.
pub(crate) fn detach(mounted: &Mounted) -> Result<bool> {
    let mountpoint = &mounted.mountpoint;
    let is_there = || {
        Ok(at(mountpoint)?
            .is_some_and(|top| top.device() == mounted.device() && top.source == mounted.source))
    };
    if !is_there()? {
        return Ok(false);
    }
    let is_below =
        |other: &Mounted| other.mountpoint.starts_with(mountpoint) && other.mountpoint != *mountpoint;
    if let Some(other) = Mounted::all().at(TABLE)?.into_iter().find(is_below) {
        return Err(Error::at(mountpoint, format!("{} is mounted in it", other.mountpoint.display())));
    }
    let detached = match eggs_mount_point::unmount(mountpoint, false) {
        Err(error) if error.kind() == io::ErrorKind::ResourceBusy => {
            eggs_mount_point::unmount(mountpoint, true).map(|()| true)
        }
        unmounted => unmounted.map(|()| false),
    };
    // Another process may have unmounted it first.
    if detached.is_err() && !is_there()? { Ok(false) } else { detached.at(mountpoint) }
}
