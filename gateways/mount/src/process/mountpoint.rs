//! Validation of mountpoints, and cleanup of the mounts that dead processes leave behind.
//!
//! This module avoids accessing EggsFS mounts, because the reply would come from the mount's process, which
//! may be dead, stuck, or this very process (MT-11). The only exception is [`Mounted::is_dead`], which is for
//! processes that do not currently serve a mount.

use std::fs::DirBuilder;
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use eggs_mount_point::{Mounted, Unfit, check_directory, full, unmount};

use crate::process::record::Running;

/// Validates a mountpoint and returns its full path. The mountpoint must be an empty directory or a mount
/// whose process has died. A dead mount stays until the new one is ready to replace it, so that programs get
/// errors instead of writing to the underlying directory.
///
/// # Errors
/// See [`Unfit`].
pub fn prepare(mountpoint: &Path) -> Result<PathBuf, Unfit> {
    const UNMOUNTED_WITHIN: Duration = Duration::from_millis(500);
    let mountpoint = full(mountpoint)?;
    // Wait briefly for an existing mount to go away, because `umount` may have been started a moment ago.
    let began = Instant::now();
    while matches!(is_left_behind(&mountpoint), Err(Unfit::Mounted(_))) && began.elapsed() < UNMOUNTED_WITHIN
    {
        std::thread::sleep(UNMOUNTED_WITHIN / 10);
    }
    if !is_left_behind(&mountpoint)? {
        check_directory(&mountpoint)?;
    }
    Ok(mountpoint)
}

/// Removes dead mounts from a prepared mountpoint. The new mount must follow immediately. `was_mounted` is
/// true if a previous process of the same mount used this mountpoint.
pub(crate) fn clear(mountpoint: &Path, mut was_mounted: bool) -> Result<(), Unfit> {
    // Several dead mounts may be stacked.
    while is_left_behind(mountpoint)? {
        tracing::warn!(mountpoint = %mountpoint.display(), "removing the mount of a dead process");
        unmount(mountpoint, true)?;
        was_mounted = true;
    }
    match check_directory(mountpoint) {
        // A program has already written to the underlying directory. Mount anyway, or all other programs
        // would write there as well.
        Err(Unfit::NotEmpty) if was_mounted => {
            tracing::warn!(mountpoint = %mountpoint.display(), "the mount hides files that were written to the underlying directory");
            Ok(())
        }
        checked => checked,
    }
}

/// Returns whether the mountpoint has an EggsFS mount whose process has died. Fails if the process is alive.
pub(crate) fn is_left_behind(mountpoint: &Path) -> Result<bool, Unfit> {
    let Some(mounted) = Mounted::at(mountpoint)?.filter(Mounted::is_ours) else { return Ok(false) };
    let own = std::process::id();
    let is_other = |running: &Running| running.serves(&mounted) && running.pid != own;
    if let Some(running) = Running::all().into_iter().find(is_other) {
        return Err(Unfit::Mounted(running.pid));
    }
    match mounted.is_dead() {
        Some(true) => Ok(true),
        Some(false) => Err(Unfit::MountedByUnknown),
        None => Err(Unfit::MountedByOther),
    }
}

/// Returns the full path of a location that a mount process writes to. The location must not be inside an
/// EggsFS mount or below the new mountpoint, or the process would wait for itself (MT-11).
///
/// # Errors
/// Fails if the location is inside an EggsFS mount or below the new mountpoint.
pub fn outside_mounts(place: &Path, mountpoint: &Path) -> io::Result<PathBuf> {
    let check = |path: &Path| {
        let is_ours = path.starts_with(mountpoint) || Mounted::over(path)?.is_some_and(|over| over.is_ours());
        if is_ours { Err(io::Error::other("it is inside an EggsFS mount")) } else { Ok(()) }
    };
    let path = std::path::absolute(place)?;
    // Check the path before resolving it, because accessing a mount could block forever.
    check(&path)?;
    let above = path.ancestors().find_map(|above| above.canonicalize().ok());
    above.as_deref().map_or(Ok(()), check)?;
    Ok(path)
}

/// Creates the staging directory for data that programs write.
pub(crate) fn prepare_stage(directory: &Path, mountpoint: &Path) -> io::Result<PathBuf> {
    let path = outside_mounts(directory, mountpoint)?;
    DirBuilder::new().recursive(true).mode(0o700).create(&path)?;
    outside_mounts(&path.canonicalize()?, mountpoint)
}

/// Raises the kernel's read-ahead size for the mount. This requires root.
pub(crate) fn widen_read_ahead(mountpoint: &Path) {
    /// The read-ahead size in KiB. This is the maximum size of one FUSE request, unless
    /// `fs.fuse.max_pages_limit` has been changed.
    const KIB: &str = "1024";
    let Ok(Some(mounted)) = Mounted::at(mountpoint) else { return };
    let setting = Path::new("/sys/class/bdi").join(mounted.device()).join("read_ahead_kb");
    if let Err(error) = std::fs::write(&setting, KIB) {
        tracing::debug!(setting = %setting.display(), %error, "cannot raise the kernel's read-ahead");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mountpoint_must_be_an_empty_directory() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("m");
        assert!(matches!(prepare(&path), Err(Unfit::Io(error)) if error.kind() == io::ErrorKind::NotFound));
        std::fs::write(&path, "").unwrap();
        assert!(matches!(prepare(&path), Err(Unfit::NotDirectory)));
        assert!(matches!(prepare(folder.path()), Err(Unfit::NotEmpty)));
        std::fs::remove_file(&path).unwrap();
        std::fs::create_dir(&path).unwrap();
        let slash = PathBuf::from(format!("{}/", path.display()));
        assert_eq!(prepare(&slash).unwrap(), path.canonicalize().unwrap());
        assert!(!eggs_mount_point::is_dead(&path));
    }

    #[test]
    fn staging_directory_cannot_be_inside_the_mount() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().canonicalize().unwrap();
        let mountpoint = path.join("m");
        std::fs::create_dir(&mountpoint).unwrap();
        std::os::unix::fs::symlink(&mountpoint, path.join("link")).unwrap();
        for inside in [&mountpoint, &mountpoint.join("stage"), &path.join("link/stage")] {
            assert!(prepare_stage(inside, &mountpoint).is_err(), "{}", inside.display());
        }
        assert_eq!(prepare_stage(&path.join("a/b"), &mountpoint).unwrap(), path.join("a/b"));
    }
}
