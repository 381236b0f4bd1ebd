//! The mountpoints of this host: where a chaos mount may be, which ones exist, and how they are removed.
//!
//! The kernel's table says what is mounted. No function here looks into a chaos mount, whose process may be dead.

use std::fs::{DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use eggs_mount_point::{Mounted, check_directory, full};

use crate::error::{At as _, Error, Result};

/// What the table shows as the type of chaos mounts, after `fuse.`.
pub(crate) const SUBTYPE: &str = "eggs-chaos";
const TABLE: &str = "/proc/self/mountinfo";

/// The full path of an empty directory at which nothing is mounted.
pub(crate) fn free_mountpoint(typed: &Path) -> Result<PathBuf> {
    let mountpoint = match full(typed) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            return Err(Error::at(typed, "no such file or directory; make the mountpoint first"));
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

/// The full path of a file or directory that a server writes to, which need not exist. In a chaos mount it would wait for itself.
pub(crate) fn outside_mounts(typed: &Path, mountpoint: Option<&Path>) -> Result<PathBuf> {
    let path = std::path::absolute(typed).at(typed)?;
    let (existing, missing) = path
        .ancestors()
        .find_map(|above| Some((full(above).ok()?, path.strip_prefix(above).ok()?)))
        .ok_or_else(|| Error::at(typed, "it cannot be reached"))?;
    // Once the missing part is made, either of these could lead anywhere.
    if missing.iter().any(|name| name == "..") {
        return Err(Error::at(typed, "it has `..` after a directory that does not exist"));
    }
    if missing.iter().next().is_some_and(|name| existing.join(name).is_symlink()) {
        return Err(Error::at(typed, "it has a link that leads nowhere"));
    }
    let path: PathBuf = existing.join(missing).components().collect();
    let is_inside =
        mountpoint.is_some_and(|mountpoint| path.starts_with(mountpoint)) || over(&path)?.is_some();
    if is_inside { Err(Error::at(typed, "it must not be in a chaos mount")) } else { Ok(path) }
}

/// Makes a new directory in `above` that only this user can enter.
pub(crate) fn new_directory(above: &Path) -> Result<PathBuf> {
    let path = temporary_name(above);
    DirBuilder::new().mode(0o700).create(&path).at(above).map(|()| path)
}

/// Makes a temporary file that has no name.
pub(crate) fn nameless_file() -> Result<File> {
    let path = temporary_name(&std::env::temp_dir());
    let file = File::options().read(true).write(true).create_new(true).mode(0o600).open(&path).at(&path)?;
    std::fs::remove_file(&path).at(&path).map(|()| file)
}

fn temporary_name(above: &Path) -> PathBuf {
    above.join(format!("eggs-chaos-{:08x}", crate::random_seed()))
}

/// The chaos mount that a full path is in.
pub(crate) fn over(path: &Path) -> Result<Option<Mounted>> {
    Ok(Mounted::over(path).at(TABLE)?.filter(|mounted| mounted.is_fuse(SUBTYPE)))
}

/// The chaos mount at a full path. Fails if another filesystem is on top there.
pub(crate) fn at(mountpoint: &Path) -> Result<Option<Mounted>> {
    match Mounted::at(mountpoint).at(TABLE)? {
        Some(mounted) if !mounted.is_fuse(SUBTYPE) => {
            Err(Error::at(mountpoint, "what is mounted there is not a chaos mount"))
        }
        mounted => Ok(mounted),
    }
}

/// The chaos mounts at or below a place, dead ones too, the deepest first. Users other than root get only their own.
///
/// # Errors
/// The place cannot be reached. One that does not exist has no mounts.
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

/// Unmounts, unless this mount is gone already. If programs use it, it is detached, and they keep it. Returns whether they do.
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
    // Another process may have been faster.
    if detached.is_err() && !is_there()? { Ok(false) } else { detached.at(mountpoint) }
}
