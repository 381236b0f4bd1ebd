//! Partial files. A download is written under a temporary name in its destination directory, and renamed when
//! it is complete.
//!
//! A writer keeps its partial file locked (flock), so that no other run mistakes it for a leftover
//! ([`super::leftovers`]). The kernel releases the lock however the writer exits. The naming scheme is
//! described in docs/internals/formats.md.

use std::ffi::OsStr;
use std::fs::{self, File, OpenOptions, TryLockError};
use std::hash::{BuildHasher as _, Hasher as _, RandomState};
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use eggs_proto::{Device, SpecialFile};
use rustix::fs::{CWD, FileType, Mode, OFlags, RenameFlags};
use rustix::io::Errno;

use super::explain_rejected_name;

const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";
/// Number of boot id digits in a partial file's name.
const BOOT_DIGITS: usize = 8;
const RANDOM_DIGITS: usize = 16;
/// Maximum number of attempts to create a file, if other runs remove it before it is locked.
const CREATED_MAX: usize = 8;

/// Returns this host's boot id, or `None` if the kernel does not provide it.
pub(crate) fn boot_id() -> Option<&'static str> {
    static ID: LazyLock<Option<String>> =
        LazyLock::new(|| fs::read_to_string(BOOT_ID).ok().map(|id| id.trim().to_owned()));
    ID.as_deref()
}

fn boot_digits() -> Option<&'static str> {
    boot_id()?.get(..BOOT_DIGITS).filter(|digits| is_hex(digits.as_bytes(), BOOT_DIGITS))
}

/// The kind of process that may still be writing a partial file, judging by the file's name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PartialFileWriter {
    /// A process started since this host last booted, whose file lock is therefore visible here.
    OfThisBoot,
    /// A process on another host or from an earlier boot, or a process of version 0.1.0, which does not lock
    /// its partial files.
    Other,
    /// Any current or future run that copies the same large file.
    AnyRun,
}

/// Classifies a partial file by its name. Returns `None` unless the name exactly matches a partial file
/// pattern.
pub(crate) fn author_of(name: &[u8]) -> Option<PartialFileWriter> {
    let name = name.strip_prefix(b".eggsctl-")?.strip_suffix(b".partial")?;
    let mut parts = name.split(|&byte| byte == b'-');
    match (parts.next()?, parts.next(), parts.next()) {
        (random, None, _) if is_hex(random, RANDOM_DIGITS) => Some(PartialFileWriter::AnyRun),
        (boot, Some(random), None) if is_hex(boot, BOOT_DIGITS) && is_hex(random, RANDOM_DIGITS) => {
            let is_this = boot_digits().is_some_and(|this| this.as_bytes() == boot);
            Some(if is_this { PartialFileWriter::OfThisBoot } else { PartialFileWriter::Other })
        }
        (process, Some(number), None) if is_number(process) && process != b"0" && is_number(number) => {
            Some(PartialFileWriter::Other)
        }
        _ => None,
    }
}

/// Returns whether the name belongs to a partial file, as opposed to one of the user's files.
pub(crate) fn is_partial(name: &[u8]) -> bool {
    author_of(name).is_some()
}

fn is_hex(digits: &[u8], length: usize) -> bool {
    digits.len() == length && digits.iter().all(|&digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f'))
}

/// Returns whether `digits` is a canonical decimal number, without a sign or leading zeros.
fn is_number(digits: &[u8]) -> bool {
    digits.iter().all(u8::is_ascii_digit)
        && (digits == b"0" || digits.first().is_some_and(|&first| first != b'0'))
}

/// Opens a partial file without following a symlink.
pub(crate) fn open(path: &Path) -> io::Result<File> {
    let flags = OFlags::RDWR | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    Ok(File::from(rustix::fs::open(path, flags, Mode::empty())?))
}

/// The temporary name of an incomplete file or link. Dropping this removes the file, unless it is kept for a
/// later run to resume.
#[derive(Debug)]
pub(crate) struct Partial {
    path: PathBuf,
    stays: bool,
}

impl Partial {
    /// Creates a file in the same directory as `local`. It is locked until the returned `File` and its clones
    /// are closed.
    pub(crate) fn create(local: &Path) -> io::Result<(Partial, File)> {
        Partial::create_file(local, false)
    }

    /// Like `create`, but for a large file. Dropping the `Partial` leaves the file for [`Partial::resume`].
    pub(crate) fn create_resumable(local: &Path) -> io::Result<(Partial, File)> {
        Partial::create_file(local, true)
    }

    /// Creates a symlink under a temporary name. Links cannot be locked, so other runs wait a day before they
    /// remove it as abandoned.
    pub(crate) fn create_link(local: &Path, target: &[u8]) -> io::Result<Partial> {
        let partial = Partial::beside(local, false);
        match rustix::fs::symlink(OsStr::from_bytes(target), &partial.path) {
            // The kernel's drivers for FAT and exFAT return EPERM.
            Err(Errno::NOSYS | Errno::NOTSUP | Errno::PERM) => Err(io::Error::new(
                io::ErrorKind::Unsupported,
                "not copied: the destination does not accept symbolic links",
            )),
            made => Ok(made.map(|()| partial)?),
        }
    }

    /// Like `create_link`, but creates a hard link to the file at `first`.
    pub(crate) fn create_hard_link(local: &Path, first: &Path) -> io::Result<Partial> {
        let partial = Partial::beside(local, false);
        fs::hard_link(first, &partial.path)?;
        Ok(partial)
    }

    /// Like `create_link`, but creates a pipe, socket or device.
    pub(crate) fn create_special(local: &Path, special: SpecialFile, device: Device) -> io::Result<Partial> {
        let partial = Partial::beside(local, false);
        let kind = FileType::from_raw_mode((special as u32) << 12);
        rustix::fs::mknodat(CWD, &partial.path, kind, Mode::RUSR | Mode::WUSR, device.0.into())?;
        Ok(partial)
    }

    /// Reopens the file that an interrupted run left at `path`. Anyone with write access to the directory
    /// could have replaced it, so it must be a regular file of this user, with this inode and a single link.
    /// Otherwise it is removed.
    pub(crate) fn resume(path: PathBuf, inode: u64) -> io::Result<(Partial, File)> {
        let file = open(&path)?;
        if let Err(TryLockError::WouldBlock) = file.try_lock() {
            return Err(io::Error::from(Errno::AGAIN));
        }
        let mut partial = Partial { path, stays: false };
        let found = file.metadata()?;
        let user = rustix::process::geteuid().as_raw();
        if !found.is_file() || (found.uid(), found.ino(), found.nlink()) != (user, inode, 1) {
            return Err(io::Error::from(Errno::PERM));
        }
        partial.stays = true;
        Ok((partial, file))
    }

    /// Picks a random temporary name in the same directory as `local`.
    fn beside(local: &Path, resumable: bool) -> Partial {
        let random = RandomState::new().build_hasher().finish();
        let name = if resumable {
            format!(".eggsctl-{random:016x}.partial")
        } else {
            format!(".eggsctl-{}-{random:016x}.partial", boot_digits().unwrap_or("00000000"))
        };
        Partial { path: local.with_file_name(name), stays: false }
    }

    fn create_file(local: &Path, resumable: bool) -> io::Result<(Partial, File)> {
        for _ in 0..CREATED_MAX {
            let mut partial = Partial::beside(local, resumable);
            let mut options = OpenOptions::new();
            options.read(resumable).write(true).create_new(true).mode(0o600);
            let file = options.open(&partial.path)?;
            // Until the file is locked, another run may remove it as a leftover.
            let is_there = match file.try_lock() {
                Ok(()) => fs::symlink_metadata(&partial.path).is_ok(),
                Err(TryLockError::WouldBlock) => false,
                // The file system has no locks, so no other run removes a newly created file as abandoned.
                Err(TryLockError::Error(_)) => true,
            };
            if is_there {
                partial.stays = resumable;
                return Ok((partial, file));
            }
        }
        Err(io::Error::from(Errno::AGAIN))
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    pub(crate) fn remove(mut self) {
        self.stays = false;
    }

    /// Renames the file to its final name. If that fails, the file is removed.
    pub(crate) fn rename(mut self, local: &Path, no_clobber: bool) -> io::Result<()> {
        self.stays = false;
        let renamed = if no_clobber {
            rustix::fs::renameat_with(CWD, &self.path, CWD, local, RenameFlags::NOREPLACE)
        } else {
            rustix::fs::rename(&self.path, local)
        };
        if no_clobber && matches!(renamed, Err(Errno::INVAL | Errno::NOSYS)) {
            return self.link(local);
        }
        renamed.map_err(|errno| self.explain(errno.into()))?;
        // The temporary name no longer exists, so there is nothing to remove on drop.
        self.stays = true;
        Ok(())
    }

    /// Hard-links the file to its final name, which never replaces an existing file. This is the fallback for
    /// NFS, which lacks a no-replace rename. Dropping `self` removes the temporary name.
    fn link(self, local: &Path) -> io::Result<()> {
        match fs::hard_link(&self.path, local).map_err(|error| (Errno::from_io_error(&error), error)) {
            // exFAT through FUSE has no hard links either. The kernel has just found the name to be free.
            Err((Some(Errno::PERM | Errno::NOSYS | Errno::NOTSUP), _)) => self.rename(local, false),
            linked => linked.map_err(|(_, error)| self.explain(error)),
        }
    }

    /// Explains an error from giving the file its final name.
    fn explain(&self, error: io::Error) -> io::Error {
        if self.path.symlink_metadata().is_ok() { explain_rejected_name(error) } else { error }
    }
}

impl Drop for Partial {
    fn drop(&mut self) {
        if !self.stays {
            let _ = fs::remove_file(&self.path);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    fn count(directory: &tempfile::TempDir) -> usize {
        fs::read_dir(directory.path()).unwrap().count()
    }

    #[test]
    fn only_exact_partial_file_names_are_recognized() {
        let this = boot_digits().map(|digits| format!(".eggsctl-{digits}-0123456789abcdef.partial"));
        for (name, writer) in [
            (this.as_deref().unwrap_or("unknown"), this.as_ref().map(|_| PartialFileWriter::OfThisBoot)),
            (".eggsctl-0123456789abcdef.partial", Some(PartialFileWriter::AnyRun)),
            (".eggsctl-4711-0.partial", Some(PartialFileWriter::Other)),
            (".eggsctl-0-1.partial", None),
            (".eggsctl-+7-1.partial", None),
            (".eggsctl-7-01.partial", None),
            (".eggsctl-7-.partial", None),
            (".eggsctl-7-1-1.partial", None),
            (".eggsctl-0123456789ABCDEF.partial", None),
            (".eggsctl-123.partial", None),
            (".eggsctl-notes.partial", None),
            (".eggsctl-4711-0.partial~", None),
            ("eggsctl-4711-0.partial", None),
        ] {
            assert_eq!(author_of(name.as_bytes()), writer, "{name}");
        }
    }

    #[test]
    fn partial_file_is_removed_on_drop() {
        let directory = tempfile::tempdir().unwrap();
        let (partial, file) = Partial::create(&directory.path().join("f")).unwrap();
        assert_eq!(file.metadata().unwrap().mode() & 0o777, 0o600);
        assert!(author_of(partial.path().file_name().unwrap().as_bytes()).is_some());
        assert!(open(partial.path()).unwrap().try_lock().is_err(), "its writer has the lock");
        assert_eq!(count(&directory), 1);
        drop(partial);
        assert_eq!(count(&directory), 0);
    }

    #[test]
    fn rename_publishes_file_and_respects_no_clobber() {
        let directory = tempfile::tempdir().unwrap();
        let local = directory.path().join("f");
        for create in [Partial::create, Partial::create_resumable] {
            for (contents, no_clobber, works) in [("a", true, true), ("b", true, false), ("c", false, true)] {
                let (partial, mut file) = create(&local).unwrap();
                file.write_all(contents.as_bytes()).unwrap();
                assert_eq!(partial.rename(&local, no_clobber).is_ok(), works, "{contents}");
                assert_eq!(count(&directory), 1);
            }
            assert_eq!(fs::read(&local).unwrap(), b"c");
            fs::remove_file(&local).unwrap();
        }
    }

    #[test]
    fn hard_link_fallback_does_not_replace_existing_file() {
        let directory = tempfile::tempdir().unwrap();
        let local = directory.path().join("f");
        for (contents, works) in [("a", true), ("b", false)] {
            let (partial, mut file) = Partial::create(&local).unwrap();
            file.write_all(contents.as_bytes()).unwrap();
            assert_eq!(partial.link(&local).is_ok(), works, "{contents}");
        }
        assert_eq!(fs::read(&local).unwrap(), b"a");
        assert_eq!(count(&directory), 1);
    }

    /// Leaves a half-written resumable file behind, and returns its path and inode.
    fn left(directory: &tempfile::TempDir) -> (PathBuf, u64) {
        let (partial, mut file) = Partial::create_resumable(&directory.path().join("f")).unwrap();
        file.write_all(b"half").unwrap();
        (partial.path().to_owned(), file.metadata().unwrap().ino())
    }

    #[test]
    fn large_file_is_resumed_by_one_run_at_a_time() {
        let directory = tempfile::tempdir().unwrap();
        let (path, inode) = left(&directory);
        let (partial, file) = Partial::resume(path.clone(), inode).unwrap();
        assert_eq!(file.metadata().unwrap().len(), 4);
        assert!(Partial::resume(path.clone(), inode).is_err(), "another run has it");
        drop((partial, file));
        Partial::resume(path, inode).unwrap().0.remove();
        assert_eq!(count(&directory), 0);
    }

    #[test]
    fn replaced_partial_file_is_not_resumed() {
        type Put = fn(&Path, &Path);
        let puts: [(&str, Put); 3] = [
            ("a link to a file of ours", |path, other| std::os::unix::fs::symlink(other, path).unwrap()),
            ("a second name of a file of ours", |path, other| fs::hard_link(other, path).unwrap()),
            ("another file", |path, other| fs::rename(other, path).unwrap()),
        ];
        for (what, put) in puts {
            let directory = tempfile::tempdir().unwrap();
            let (path, inode) = left(&directory);
            let other = directory.path().join("other");
            fs::write(&other, "other").unwrap();
            let there = fs::metadata(&other).unwrap().ino();
            fs::remove_file(&path).unwrap();
            put(&path, &other);
            assert!(Partial::resume(path.clone(), inode).is_err(), "{what}");
            // A matching inode alone must not be enough to resume.
            if what != "another file" {
                let _ = fs::remove_file(&path);
                put(&path, &other);
                assert!(Partial::resume(path, there).is_err(), "{what}");
            }
        }
    }

    #[test]
    fn partial_file_owned_by_another_user_is_not_resumed() {
        let directory = tempfile::tempdir().unwrap();
        let (path, inode) = left(&directory);
        let other = rustix::process::geteuid().as_raw() + 1;
        // Only root can do this.
        if std::os::unix::fs::chown(&path, Some(other), None).is_ok() {
            assert!(Partial::resume(path, inode).is_err());
        }
    }
}
