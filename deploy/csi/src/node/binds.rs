//! Bind mounts. Nothing here sends a request to a mount, so all of it works while the cluster or the mounter
//! is down.

use std::fs;
use std::io::{self, ErrorKind};
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;

use eggs_mount::{Mounted, unmount};
use rustix::fs::{AtFlags, CWD, StatxFlags, statx};
use rustix::mount::{MoveMountFlags, OpenTreeFlags, move_mount, open_tree};

use super::state::tolerate;

/// Returns the EggsFS mount at exactly this path, if any.
pub(super) fn ours_at(place: &Path) -> io::Result<Option<Mounted>> {
    Ok(Mounted::at(place)?.filter(Mounted::is_ours))
}

/// Bind-mounts `source` at `target`, replacing any EggsFS mount there.
pub(super) fn bind(source: &Mounted, target: &Path, is_read_only: bool) -> io::Result<()> {
    let tree = open_tree(
        CWD,
        &source.mountpoint,
        OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC,
    )?;
    // If the mount has just disappeared, this finds the empty directory underneath it.
    let found = statx(&tree, "", AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC, StatxFlags::empty())?;
    if format!("{}:{}", found.stx_dev_major, found.stx_dev_minor) != source.device() {
        return Err(io::Error::other("the volume has just been unmounted"));
    }
    // Set the read-only flag before attaching the mount, because a later change would not reach the copies of
    // the mount in other namespaces.
    if is_read_only {
        make_read_only(&tree)?;
    }
    tolerate(fs::DirBuilder::new().mode(0o000).create(target), ErrorKind::AlreadyExists)?;
    // Unmount the target first. A mount on top of a dead one would also appear on top of all the dead mount's
    // copies, and make read-only copies writable.
    unbind(target)?;
    Ok(move_mount(&tree, "", CWD, target, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)?)
}

fn make_read_only(tree: &OwnedFd) -> io::Result<()> {
    let attributes =
        libc::mount_attr { attr_set: libc::MOUNT_ATTR_RDONLY, attr_clr: 0, propagation: 0, userns_fd: 0 };
    let descriptor = tree.as_raw_fd();
    let size = size_of::<libc::mount_attr>();
    // SAFETY: the kernel reads an empty string, and `size` bytes of `attributes`.
    let result = unsafe {
        libc::syscall(
            libc::SYS_mount_setattr,
            descriptor,
            c"".as_ptr(),
            libc::AT_EMPTY_PATH,
            &raw const attributes,
            size,
        )
    };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Detaches all EggsFS mounts from a path. Programs that still use them can finish.
pub(super) fn unbind(place: &Path) -> io::Result<()> {
    while ours_at(place)?.is_some() {
        unmount(place, true)?;
    }
    Ok(())
}

/// Unmounts and removes a pod's target directory. Only an empty directory is ever deleted.
pub(super) fn remove(target: &Path) -> io::Result<()> {
    unbind(target)?;
    tolerate(fs::remove_dir(target), ErrorKind::NotFound)
}
