//! `mount -o remount`: changes the options that the kernel enforces by itself.

use std::io;
use std::path::Path;

use eggs_mount_point::{Mounted, full};
use rustix::mount::{MountFlags, mount_remount};

/// The option names that set and clear each flag.
const WORDS: [(&str, &str, MountFlags); 4] = [
    ("ro", "rw", MountFlags::RDONLY),
    ("noexec", "exec", MountFlags::NOEXEC),
    ("nosuid", "allow_suid", MountFlags::NOSUID),
    ("nodev", "allow_dev", MountFlags::NODEV),
];

/// An empty extended attribute that exists only in a mount whose process refuses all changes.
pub(crate) const READ_ONLY: &str = "system.eggs.read_only";

/// Applies `ro`, `noexec`, `nosuid`, `nodev` and their opposites. Other options are ignored, since mount(8)
/// repeats all of the mount's existing options.
///
/// # Errors
/// Fails if no cluster is mounted there, if the kernel refuses, or if `rw` is requested for a mount that was
/// started read-only.
pub fn remount(mountpoint: &Path, options: &[&str]) -> io::Result<()> {
    let mountpoint = full(mountpoint)?;
    if !Mounted::at(&mountpoint)?.is_some_and(|mounted| mounted.is_ours()) {
        return Err(io::Error::other(crate::UmountError::NotMounted));
    }
    // statvfs(3) has these flags in the same bits as mount(2).
    let present = MountFlags::from_bits_retain(rustix::fs::statvfs(&mountpoint)?.f_flag.bits() as u32);
    let mut flags = MountFlags::empty();
    for (sets, clears, flag) in WORDS {
        let last = options.iter().rfind(|&&option| option == sets || option == clears);
        flags.set(flag, last.map_or(present.contains(flag), |&last| last == sets));
    }
    if !flags.contains(MountFlags::RDONLY)
        && rustix::fs::getxattr(&mountpoint, READ_ONLY, &mut [0_u8; 1]).is_ok()
    {
        let reason = "the mount was started read-only; to write to it, unmount it and mount it again";
        return Err(io::Error::new(io::ErrorKind::Unsupported, reason));
    }
    Ok(mount_remount(&mountpoint, flags, "")?)
}
