//! Local paths and files. Paths may have any length.

pub(crate) mod leftovers;
pub(crate) mod names;
pub(crate) mod notes;
pub(crate) mod partial;
pub(crate) mod read;
mod spelling;
pub(crate) mod write;

use std::borrow::Cow;
use std::ffi::OsStr;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::{Component, Path, PathBuf};

use bytes::Bytes;
use eggs_proto::{Device, SpecialFile};
use rustix::fs::{CWD, Mode, OFlags};
use rustix::io::Errno;

use crate::{About, Error, Result};

/// The error message for copying the root directory, which has no name, into another directory.
pub(crate) const NO_NAME: &str = "has no name; give the full path of the destination";
/// Longest path that is used directly. The kernel accepts up to 4,096 bytes, so this leaves space to append a
/// name.
const PATH_BYTES: usize = 3500;

/// A path that the kernel accepts, although the real one may be too long.
#[derive(Debug)]
pub(crate) struct ShortPath<'a> {
    path: Cow<'a, Path>,
    /// The open directory that `path` goes through, if it was shortened.
    directory: Option<OwnedFd>,
}

impl ShortPath<'_> {
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the open directory that the shortened path goes through. Copies of the path stay valid as long
    /// as that directory is open.
    pub(crate) fn into_directory(self) -> Option<OwnedFd> {
        self.directory
    }

    /// Shortens `path` if it is too long for the kernel.
    ///
    /// # Errors
    /// Fails if an ancestor directory cannot be opened.
    pub(crate) fn to(path: &Path) -> std::io::Result<ShortPath<'_>> {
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
        Ok(ShortPath { path, directory })
    }
}

/// Creates a directory. An existing directory is accepted, but a link to a directory is an error, because it
/// must not be followed.
pub(crate) fn make_directory(local: &Path) -> std::io::Result<()> {
    match std::fs::DirBuilder::new().mode(0o700).create(local) {
        Err(error) if error.kind() == std::io::ErrorKind::AlreadyExists => {
            if local.symlink_metadata()?.is_dir() { Ok(()) } else { Err(Errno::NOTDIR.into()) }
        }
        Err(error) if local.parent().is_some_and(Path::is_dir) => Err(explain_rejected_name(error)),
        made => made,
    }
}

/// Returns whether a test shows that the file system of `directory` does not store permissions.
pub(crate) fn ignores_permissions(directory: &Path) -> bool {
    const UNUSUAL_MODE: u32 = 0o714;
    let is_ignored = spelling::probe(directory, |probe| {
        let _ = std::fs::set_permissions(probe, std::fs::Permissions::from_mode(UNUSUAL_MODE));
        probe.metadata().is_ok_and(|found| found.mode() & 0o777 != UNUSUAL_MODE)
    });
    is_ignored.unwrap_or(false)
}

/// Rewords an error from creating a name in a directory that exists. File systems such as exFAT forbid some
/// characters, and report that with misleading errors.
pub(crate) fn explain_rejected_name(error: std::io::Error) -> std::io::Error {
    match Errno::from_io_error(&error) {
        Some(Errno::NOENT | Errno::INVAL | Errno::ILSEQ) => {
            std::io::Error::new(error.kind(), "the file system does not accept this name")
        }
        _ => error,
    }
}

/// Follows a chain of links and returns the final path, whether or not it exists.
pub(crate) fn behind_links(mut local: PathBuf) -> std::io::Result<PathBuf> {
    const LINKS_MAX: usize = 40;
    for _ in 0..LINKS_MAX {
        let Ok(target) = std::fs::read_link(&local) else { return Ok(local) };
        local.pop();
        local.push(target);
    }
    Err(Errno::LOOP.into())
}

/// Returns the absolute path, with links resolved in the part that exists.
pub(crate) fn real_path(local: &Path) -> PathBuf {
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

/// Returns the device of the file system that a path is on, or will be on once created. A link at the end of
/// the path is not followed.
pub(crate) fn device(local: &Path) -> Option<u64> {
    local.ancestors().find_map(|path| Some(ShortPath::to(path).ok()?.path().symlink_metadata().ok()?.dev()))
}

/// Returns the kind and device number of a local special file, or `None` for other files. Linux device
/// numbers have 32 bits.
pub(crate) fn special_file(found: &std::fs::Metadata) -> Option<(SpecialFile, Device)> {
    let special = SpecialFile::of_mode(found.mode())?;
    let device = if special.is_device() { u32::try_from(found.rdev()).unwrap_or_default() } else { 0 };
    Some((special, Device(device)))
}

/// Returns the last component of a path. For `.` and `..`, returns the name of the directory that they refer
/// to.
pub(crate) fn own_name(path: &Path) -> Result<Bytes> {
    let real = match path.file_name() {
        Some(_) => path.to_owned(),
        None => path.canonicalize().about(path.display())?,
    };
    let name = real.file_name().ok_or_else(|| Error::refused(path.display(), NO_NAME))?;
    Ok(Bytes::copy_from_slice(name.as_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_may_exceed_the_kernel_limit() {
        let directory = tempfile::tempdir().unwrap();
        let mut path = directory.path().to_owned();
        for _ in 0..60 {
            path.push("n".repeat(200));
            std::fs::create_dir(ShortPath::to(&path).unwrap().path()).unwrap();
        }
        path.push("file");
        std::fs::write(ShortPath::to(&path).unwrap().path(), "contents").unwrap();
        assert!(std::fs::read(&path).is_err());
        assert_eq!(std::fs::read(ShortPath::to(&path).unwrap().path()).unwrap(), b"contents");
    }

    #[test]
    fn make_directory_rejects_symlinks() {
        let directory = tempfile::tempdir().unwrap();
        let real = directory.path().join("real");
        make_directory(&real).unwrap();
        make_directory(&real).unwrap();
        let link = directory.path().join("link");
        std::os::unix::fs::symlink(&real, &link).unwrap();
        let error = make_directory(&link).unwrap_err();
        assert_eq!(crate::posix_words(&error), "not a directory");
    }
}
