//! Mountpoints: what may be mounted there, and what a dead mount leaves behind.
//!
//! Nothing here looks into a mount of ours: the answer would come from its process, which may be dead, stuck,
//! or this one (MT-11). Only [`Mounted::is_dead`] does, for processes that have no mount themselves, or none
//! any more.

use std::fs::DirBuilder;
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use eggs_mount_point::{Mounted, Unfit, check_directory, full, unmount};

use crate::process::record::Running;

/// The full path of a place to mount at: an empty directory, or a mount whose process has died. That one
/// stays until the next is ready to take its place, so that programs get errors, and do not write to the
/// directory below it.
///
/// # Errors
/// See [`Unfit`].
pub fn prepare(mountpoint: &Path) -> Result<PathBuf, Unfit> {
    const UNMOUNTED_WITHIN: Duration = Duration::from_millis(500);
    let mountpoint = full(mountpoint)?;
    // `umount` may have been started a moment ago.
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

/// Removes mounts whose processes have died from a place that was prepared. The next one must follow at once.
/// `was_mounted`: a former process of the same mount had the place.
pub(crate) fn clear(mountpoint: &Path, mut was_mounted: bool) -> Result<(), Unfit> {
    // Several may lie on each other.
    while is_left_behind(mountpoint)? {
        tracing::warn!(mountpoint = %mountpoint.display(), "removing the mount of a dead process");
        unmount(mountpoint, true)?;
        was_mounted = true;
    }
    match check_directory(mountpoint) {
        // A program was faster. Without a mount, all others would write there as well.
        Err(Unfit::NotEmpty) if was_mounted => {
            tracing::warn!(mountpoint = %mountpoint.display(), "the mount hides files that were written below it");
            Ok(())
        }
        checked => checked,
    }
}

/// Whether a place has a mount of ours whose process has died. Fails if it lives.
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

/// The full path of a place that a mount process writes to. It must not be in a mount of ours, or below the
/// new mountpoint: then the process would wait for itself (MT-11).
///
/// # Errors
/// It is there.
pub fn outside_mounts(place: &Path, mountpoint: &Path) -> io::Result<PathBuf> {
    let check = |path: &Path| {
        let is_ours = path.starts_with(mountpoint) || Mounted::over(path)?.is_some_and(|over| over.is_ours());
        if is_ours { Err(io::Error::other("it is in a mount of a cluster")) } else { Ok(()) }
    };
    let path = std::path::absolute(place)?;
    // First as it was typed: to look into a mount could take for ever.
    check(&path)?;
    let above = path.ancestors().find_map(|above| above.canonicalize().ok());
    above.as_deref().map_or(Ok(()), check)?;
    Ok(path)
}

/// Makes a directory for what programs write.
pub(crate) fn prepare_stage(directory: &Path, mountpoint: &Path) -> io::Result<PathBuf> {
    let path = outside_mounts(directory, mountpoint)?;
    DirBuilder::new().recursive(true).mode(0o700).create(&path)?;
    outside_mounts(&path.canonicalize()?, mountpoint)
}

/// Lets the kernel ask for longer pieces when files are read in order. Root may do so.
pub(crate) fn widen_read_ahead(mountpoint: &Path) {
    /// What one request can carry, unless `fs.fuse.max_pages_limit` says otherwise.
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
    fn only_empty_directories_are_fit() {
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
    fn what_programs_write_is_not_kept_in_the_mount_itself() {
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
