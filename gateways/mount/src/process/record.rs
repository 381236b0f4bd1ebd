//! Status records of mount processes, for `eggsctl mounts` and `umount`. Each process writes one file and
//! keeps it locked while it runs.
//!
//! A live process can therefore be found without accessing its mount, which would wait for that process. A
//! missing record proves nothing, because it may have been removed. In that case the kernel is queried
//! ([`is_dead`](crate::is_dead)).
//!
//! The file is named `PID-DEVICE`, because copies of a mount share its device number but have other paths.
//! Next to it are a file with the mount's warnings and a socket, through which `umount` contacts a process
//! that keeps running to serve such copies.
//!
//! The kernel reuses a device number for the next mount immediately, while the process of the previous mount
//! may still be storing files. A new record therefore removes the other records with its device number. It
//! cannot remove the records of other users, or of containers with their own `/run`.

use std::fs::{DirBuilder, File, OpenOptions, TryLockError};
use std::io::{self, Read as _, Seek as _, Write as _};
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use eggs_client::MountWarnings;
use eggs_mount_point::Mounted;
use eggs_proto::ClusterId;
use parking_lot::Mutex;
use tokio::io::AsyncReadExt as _;
use tokio::net::{UnixListener, UnixStream};

use crate::process::user::{is_root_of, outer_uid};

/// Maximum size of a record, which holds a path, an error message, some file names and some numbers.
const BYTES_MAX: u64 = 64 << 10;
/// Status of a process that is still storing written data after the kernel has released the mount.
pub(crate) const STORING: &str = "storing";
/// Status of a process that has stored all written data.
pub(crate) const STORED: &str = "stored";
/// The file name extension of the socket through which `umount` contacts a mount process.
const SOCKET: &str = "socket";
/// The extension of the warnings file. The file's lines say whether the mount is unable to inspect the
/// processes that close files, the number of unfinished files, and their paths.
const WARNINGS: &str = "warnings";
/// The extension of a file that exists while the cluster rejects the mount's login. It has the cluster's id
/// in one line, and then the problem.
const LOGIN: &str = "login";

/// The status record of this process. The file is removed on drop.
#[derive(Debug)]
pub(crate) struct MountStatusFile {
    path: PathBuf,
    mountpoint: PathBuf,
    /// The record file, which this process keeps locked.
    file: File,
    written: Mutex<Vec<u8>>,
}

/// A process that has, or had, a mount.
#[derive(Debug)]
pub struct Running {
    pub pid: u32,
    pub version: String,
    pub mountpoint: PathBuf,
    /// Number of requests that are waiting for the cluster.
    pub waiting: u64,
    /// Number of errors returned to programs, not counting refused requests.
    pub errors: u64,
    pub last_error: Option<String>,
    /// The shutdown status. See [`MountStatusFile::note`].
    end: String,
    /// The path of the record file.
    path: PathBuf,
    /// The open record file, which stays readable after it is unlinked.
    file: File,
}

/// A cluster's rejection of the login of a mount.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct LoginRejection {
    /// The id of the cluster.
    pub cluster: String,
    /// A description that names the user and the login's file.
    pub problem: String,
}

/// The shutdown progress of a mount process.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Progress {
    /// The filesystem is still mounted.
    Mounted,
    /// The process is storing written data. It gives up if it makes no progress.
    Storing,
    /// The process has exited, and all data is stored.
    Stored,
    /// The process has exited without storing all data, for the given reason.
    Lost(String),
}

/// Returns the directory for this user's mount records. The path depends only on the user, because cron, su
/// and services have different environment variables than a shell, and `/run/user` is removed at the last
/// logout.
fn folder() -> io::Result<PathBuf> {
    let user = rustix::process::geteuid();
    if is_root_of("/run") {
        return Ok(PathBuf::from("/run/eggsfs/mounts"));
    }
    let own = PathBuf::from(format!("/tmp/eggsfs-{}", outer_uid()));
    match own.symlink_metadata() {
        Ok(found) if !found.is_dir() || found.uid() != user.as_raw() => {
            Err(io::Error::other(format!("{} belongs to another user", own.display())))
        }
        _ => Ok(own.join("mounts")),
    }
}

impl MountStatusFile {
    /// Creates and locks the status record of this mount process.
    ///
    /// # Errors
    /// Fails if the directory for records cannot be created or written to.
    pub fn create(mountpoint: &Path, device: &str) -> io::Result<MountStatusFile> {
        DirBuilder::new().recursive(true).mode(0o700).create(folder()?)?;
        // Check the directory again now that it exists, because another user may have created it first.
        let folder = folder()?;
        let pid = std::process::id();
        let path = folder.join(format!("{pid}-{device}"));
        let new = path.with_extension("new");
        // The file gets its final name only after it is locked, so an unlocked record always means that its
        // process has exited.
        let file = OpenOptions::new().write(true).create(true).truncate(true).open(&new)?;
        file.lock()?;
        let mountpoint = mountpoint.to_owned();
        let record = MountStatusFile { path, mountpoint, file, written: Mutex::default() };
        record.write(0, 0, None, "")?;
        remove_all_of(&folder, device);
        std::fs::rename(&new, &record.path)?;
        Ok(record)
    }

    /// Binds the socket that [`Running::store_closed`] connects to.
    pub fn listen(&self) -> io::Result<UnixListener> {
        let socket = self.path.with_extension(SOCKET);
        let _ = std::fs::remove_file(&socket);
        UnixListener::bind(socket)
    }

    /// Writes the mount's status if it has changed. `end` is empty while the filesystem is mounted, then
    /// [`STORING`], and finally either [`STORED`] or a description of what was not stored.
    pub fn note(&self, waiting: usize, errors: u64, last_error: Option<&str>, end: &str) {
        if let Err(error) = self.write(waiting, errors, last_error, end) {
            tracing::debug!(%error, "cannot write the record of the mount");
        }
    }

    pub fn warn(&self, warnings: &MountWarnings) -> io::Result<()> {
        let mut text = format!("{}\n{}\n", warnings.closers_unknown, warnings.unfinished_count);
        text.extend(warnings.unfinished.iter().map(|path| path.replace(char::is_control, " ") + "\n"));
        self.replace_file(WARNINGS, &text)
    }

    /// Records why the cluster rejects the mount's login, or that it accepts the login.
    pub fn note_login(&self, cluster: ClusterId, rejection: Option<&str>) -> io::Result<()> {
        match rejection {
            Some(rejection) => self.replace_file(LOGIN, &format!("{cluster}\n{rejection}")),
            None => std::fs::remove_file(self.path.with_extension(LOGIN))
                .or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) }),
        }
    }

    fn replace_file(&self, extension: &str, text: &str) -> io::Result<()> {
        let new = self.path.with_extension("new");
        std::fs::write(&new, text)?;
        std::fs::rename(new, self.path.with_extension(extension))
    }

    fn write(&self, waiting: usize, errors: u64, last_error: Option<&str>, end: &str) -> io::Result<()> {
        let pid = std::process::id();
        let version = env!("CARGO_PKG_VERSION");
        let [last_error, end] =
            [last_error.unwrap_or_default(), end].map(|text| text.replace(char::is_control, " "));
        let mut text = Vec::new();
        write!(text, "{pid}\n{version}\n{waiting}\n{errors}\n{last_error}\n{end}\n")?;
        text.extend_from_slice(self.mountpoint.as_os_str().as_bytes());
        let mut written = self.written.lock();
        if *written != text {
            self.file.write_all_at(&text, 0)?;
            self.file.set_len(text.len() as u64)?;
            *written = text;
        }
        Ok(())
    }
}

impl Drop for MountStatusFile {
    fn drop(&mut self) {
        remove(&self.path);
    }
}

fn remove(record: &Path) {
    let _ = std::fs::remove_file(record.with_extension(SOCKET));
    let _ = std::fs::remove_file(record.with_extension(WARNINGS));
    let _ = std::fs::remove_file(record.with_extension(LOGIN));
    let _ = std::fs::remove_file(record);
}

/// Removes all records with the given device number. An `umount` that is waiting for one of these processes
/// is unaffected, because it has the record open.
fn remove_all_of(folder: &Path, device: &str) {
    let paths = std::fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path());
    paths.filter(|path| device_of(path) == Some(device)).for_each(|path| remove(&path));
}

/// Returns the device number in a record's file name, or `None` for a record written by version 0.2.0.
fn device_of(record: &Path) -> Option<&str> {
    let (_, device) = record.file_name()?.to_str()?.split_once('-')?;
    Some(device)
}

/// Whether the process that had locked a record has ended.
fn is_unlocked(record: &File) -> io::Result<bool> {
    match record.try_lock_shared() {
        Ok(()) => Ok(true),
        Err(TryLockError::WouldBlock) => Ok(false),
        Err(TryLockError::Error(error)) => Err(error),
    }
}

impl Running {
    /// The live mount processes of this user. Records of dead ones are removed.
    pub fn all() -> Vec<Running> {
        let entries = folder().and_then(std::fs::read_dir).into_iter().flatten().flatten();
        let found = entries.filter_map(|entry| Running::find(&entry.path()).ok().flatten());
        let mut all: Vec<Running> = found.collect();
        // List processes that are shutting down last, because another process may already have mounted at the
        // same path.
        all.sort_by_key(|running| !running.end.is_empty());
        all
    }

    /// Returns the live process that serves the mountpoint.
    pub fn of(mountpoint: &Path) -> Option<Running> {
        Running::all().into_iter().find(|running| running.mountpoint == mountpoint)
    }

    /// Returns the mount's warnings for the user.
    pub fn warnings(&self) -> MountWarnings {
        let text = std::fs::read_to_string(self.path.with_extension(WARNINGS)).unwrap_or_default();
        let mut lines = text.lines();
        let mut warnings = MountWarnings::default();
        warnings.closers_unknown = lines.next() == Some("true");
        warnings.unfinished_count = lines.next().and_then(|count| count.parse().ok()).unwrap_or(0);
        warnings.unfinished = lines.map(str::to_owned).collect();
        warnings
    }

    /// Describes the problem if the cluster rejects the mount's login. Such a mount cannot report that to the
    /// registry.
    pub fn login_rejection(&self) -> Option<LoginRejection> {
        let text = std::fs::read_to_string(self.path.with_extension(LOGIN)).ok()?;
        let (cluster, problem) = text.split_once('\n')?;
        Some(LoginRejection { cluster: cluster.to_owned(), problem: problem.to_owned() })
    }

    /// Returns whether this process created the given mount, or the mount that it is a copy of.
    pub fn serves(&self, mounted: &Mounted) -> bool {
        match device_of(&self.path) {
            Some(device) => mounted.is_of_connection(device),
            None => self.mountpoint == mounted.mountpoint,
        }
    }

    /// Waits until a process that keeps serving copies of its mount has stored the files that programs have
    /// closed, and returns [`Progress::Stored`] or [`Progress::Lost`]. Returns `None` if the process is not
    /// staying alive or does not reply.
    pub async fn store_closed(&self) -> Option<Progress> {
        let socket = UnixStream::connect(self.path.with_extension(SOCKET)).await.ok()?;
        let mut answer = String::new();
        socket.take(BYTES_MAX).read_to_string(&mut answer).await.ok()?;
        match &answer[..] {
            "" => None,
            STORED => Some(Progress::Stored),
            _ => Some(Progress::Lost(answer)),
        }
    }

    /// Returns the shutdown progress of the mount process.
    ///
    /// # Errors
    /// Fails if the process's status record cannot be read.
    pub fn progress(&self) -> io::Result<Progress> {
        // Check the lock before reading, because the process writes its final status before it exits.
        let has_ended = is_unlocked(&self.file)?;
        let end = Running::read(self.file.try_clone()?, &self.path)?.map(|now| now.end).unwrap_or_default();
        Ok(match (has_ended, &end[..]) {
            (false, "") => Progress::Mounted,
            (false, _) => Progress::Storing,
            (true, STORED) => Progress::Stored,
            (true, "" | STORING) => Progress::Lost("its process was killed".to_owned()),
            (true, reason) => Progress::Lost(reason.to_owned()),
        })
    }

    fn find(path: &Path) -> io::Result<Option<Running>> {
        // Skip files with an extension, such as a record that is still being created.
        if path.extension().is_some() {
            return Ok(None);
        }
        let file = File::open(path)?;
        if is_unlocked(&file)? {
            remove(path);
            return Ok(None);
        }
        Running::read(file, path)
    }

    fn read(file: File, path: &Path) -> io::Result<Option<Running>> {
        let mut text = Vec::new();
        let mut record = &file;
        record.rewind()?;
        record.take(BYTES_MAX).read_to_end(&mut text)?;
        Ok(parse(&text, file, path))
    }
}

fn parse(text: &[u8], file: File, path: &Path) -> Option<Running> {
    let mut lines = text.splitn(7, |&byte| byte == b'\n');
    let mut line = || Some(String::from_utf8_lossy(lines.next()?).into_owned());
    let pid = line()?;
    let version = line()?;
    let waiting = line()?;
    let errors = line()?;
    let last_error = line()?;
    let end = line()?;
    Some(Running {
        pid: pid.parse().ok()?,
        version,
        mountpoint: std::ffi::OsString::from_vec(lines.next()?.to_vec()).into(),
        waiting: waiting.parse().ok()?,
        errors: errors.parse().ok()?,
        last_error: Some(last_error).filter(|error| !error.is_empty()),
        end,
        path: path.to_owned(),
        file,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn live_process_is_found_by_its_mountpoint() {
        let mountpoint = Path::new("/nowhere/a\nb");
        let record = MountStatusFile::create(mountpoint, "0:0").unwrap();
        record.note(3, 1, Some("stat of /a:\nno answer"), "");
        let running = Running::of(mountpoint).unwrap();
        assert_eq!((running.pid, running.waiting, running.errors), (std::process::id(), 3, 1));
        assert_eq!(running.last_error.as_deref(), Some("stat of /a: no answer"));
        assert_eq!(running.progress().unwrap(), Progress::Mounted);
        record.note(0, 1, None, STORING);
        assert_eq!(running.progress().unwrap(), Progress::Storing);
        // A waiter can still read the final status after the record is removed.
        record.note(0, 1, None, "not stored: /a\n");
        drop(record);
        assert!(Running::of(mountpoint).is_none());
        assert_eq!(running.progress().unwrap(), Progress::Lost("not stored: /a ".to_owned()));
    }
}
