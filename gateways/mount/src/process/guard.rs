//! The guard: a mount without a process, underneath the real one (ADR 0072). While no process serves the
//! mountpoint, programs get `ENOTCONN` there, and can neither see an empty directory nor write to it.

use std::fs::{File, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use eggs_mount_point::{GUARD, Mounted, Unfit, check_directory, explained, full, unmount};
use rustix::fs::{IFlags, ioctl_getflags, ioctl_setflags};
use rustix::mount::MountFlags;

use crate::kernel::mount_device;
use crate::process::mountpoint::is_left_behind;

/// Puts a guard, which is a mount that fails every access, on a directory, unless it has one. The directory
/// is created if it is missing.
///
/// # Errors
/// Fails if a live mount is there, or if this process may not call mount(2).
pub fn guard(mountpoint: &Path) -> Result<PathBuf, Unfit> {
    if full(mountpoint).is_err_and(|error| error.kind() == io::ErrorKind::NotFound) {
        std::fs::create_dir_all(mountpoint)?;
    }
    let place = full(mountpoint)?;
    if uncover(&place)? {
        return Ok(place);
    }
    match check_directory(&place) {
        // Mount even though the directory is not empty, because otherwise all other programs would write to
        // the underlying directory as well.
        Err(Unfit::NotEmpty) => {
            tracing::warn!(mountpoint = %place.display(), "the mount hides files that were written to the underlying directory");
        }
        Err(error) => return Err(error),
        Ok(()) => {
            if let Err(error) = seal(&place) {
                tracing::warn!(%error, "cannot make the mountpoint immutable, so root can write there after a boot");
            }
        }
    }
    // Closing its only descriptor ends the connection, which leaves a dead mount.
    drop(
        mount_device(GUARD, &place, MountFlags::RDONLY | MountFlags::NOSUID | MountFlags::NODEV, true)
            .map_err(explained)?,
    );
    Ok(place)
}

/// Unmounts the stacked mounts of dead processes, down to the guard mount that protects the mountpoint.
/// Returns whether there is such a guard.
pub(crate) fn uncover(place: &Path) -> Result<bool, Unfit> {
    while is_left_behind(place)? {
        if is_guarded(place)? {
            return Ok(true);
        }
        unmount(place, true)?;
    }
    Ok(false)
}

/// Returns whether the top mount at a mountpoint is a guard, which only protects the mountpoint.
pub(crate) fn is_guarded(place: &Path) -> io::Result<bool> {
    Ok(Mounted::at(place)?.is_some_and(|mounted| mounted.is_guard()))
}

/// Makes the directory inaccessible and immutable. The guard mount on top of it does not survive a reboot, so
/// this protects the directory until the next guard is mounted.
fn seal(place: &Path) -> io::Result<()> {
    let directory = File::open(place)?;
    let flags = ioctl_getflags(&directory);
    if flags.as_ref().is_ok_and(|flags| flags.contains(IFlags::IMMUTABLE)) {
        return Ok(());
    }
    directory.set_permissions(Permissions::from_mode(0o000))?;
    Ok(ioctl_setflags(&directory, flags? | IFlags::IMMUTABLE)?)
}
