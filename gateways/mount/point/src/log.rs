//! A log file that is rotated while it is written, also if several processes share it.
//!
//! Each writer checks the length of its own open file. The first one to find it too long renames it to
//! `NAME.1`. The others still have that long file open, so their next write makes them open the new one.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Write as _};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use rustix::fs::{AtFlags, Mode, OFlags};

/// A log that is longer than this is rotated. Including the previous file, a log takes about twice as much
/// space.
pub const LOG_BYTES_MAX: u64 = 16 << 20;

/// A log file of bounded size.
#[derive(Debug)]
pub struct RotatingLog {
    file: File,
    /// The file's directory and name. The directory is kept open, because its path may later lead into a
    /// mount of this process. `None` for a pipe, a device or a file without a name, which are never rotated.
    place: Option<(OwnedFd, OsString)>,
}

impl RotatingLog {
    /// Takes over `file`, which was just opened at `path` for appending.
    pub fn new(file: File, path: &Path) -> RotatingLog {
        let place = || {
            file.metadata().ok().filter(std::fs::Metadata::is_file)?;
            // A symbolic link stays in place, and its target is rotated.
            let real = path.canonicalize().ok()?;
            let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
            let directory = rustix::fs::open(real.parent()?, flags, Mode::empty()).ok()?;
            Some((directory, real.file_name()?.to_owned()))
        };
        RotatingLog { place: place(), file }
    }

    /// Appends whole lines. Returns whether they went to a new file. If the rotation fails, they go to the
    /// old one.
    ///
    /// # Errors
    /// If the lines cannot be written.
    pub fn append(&mut self, lines: &[u8]) -> io::Result<bool> {
        let is_rotated = self.rotate_if_long().unwrap_or(false);
        self.file.write_all(lines).map(|()| is_rotated)
    }

    fn rotate_if_long(&mut self) -> io::Result<bool> {
        let Some((directory, name)) = &self.place else { return Ok(false) };
        let open = self.file.metadata()?;
        // The file lock keeps a second process from rotating again, which would rename the new log over the
        // old one. No writer waits for the lock.
        if open.len() <= LOG_BYTES_MAX || self.file.try_lock().is_err() {
            return Ok(false);
        }
        let reopen = || {
            let named = rustix::fs::statat(directory, name, AtFlags::SYMLINK_NOFOLLOW);
            if named.is_ok_and(|named| named.st_ino == open.ino()) {
                let mut previous = name.clone();
                previous.push(".1");
                rustix::fs::renameat(directory, name, directory, previous)?;
            }
            let flags = OFlags::WRONLY
                | OFlags::APPEND
                | OFlags::CREATE
                | OFlags::CLOEXEC
                | OFlags::NOFOLLOW
                | OFlags::NONBLOCK;
            rustix::fs::openat(directory, name, flags, Mode::from_raw_mode(open.mode() & 0o777))
        };
        let reopened = reopen();
        let _ = self.file.unlock();
        self.file = reopened?.into();
        Ok(true)
    }
}

impl AsFd for RotatingLog {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn writers_that_share_a_log_rotate_it_once() {
        let folder = tempfile::tempdir().unwrap();
        let [path, previous, link] = ["log", "log.1", "link"].map(|name| folder.path().join(name));
        std::os::unix::fs::symlink(&path, &link).unwrap();
        let open =
            |path| RotatingLog::new(File::options().create(true).append(true).open(path).unwrap(), path);
        let mut one = open(&link);
        let mut other = open(&path);
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
        for _ in 0..2 {
            one.file.set_len(LOG_BYTES_MAX).unwrap();
            assert!(!one.append(b"a\n").unwrap());
            assert!(one.append(b"b\n").unwrap());
            assert!(other.append(b"c\n").unwrap());
            assert_eq!(fs::read(&link).unwrap(), b"b\nc\n");
            assert_eq!(fs::metadata(&previous).unwrap().len(), LOG_BYTES_MAX + 2);
        }
        assert!(link.is_symlink());
        assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, 0o600);
    }
}
