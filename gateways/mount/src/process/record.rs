//! What each mount process says of itself, for `eggsctl mounts` and `umount`: a file that is locked while the
//! process lives.
//!
//! So a live process is found without touching its mount: whoever touches a mount waits for its process. That
//! there is no record proves nothing, since it may have been removed; then the kernel is asked
//! ([`is_dead`](crate::is_dead)).
//!
//! The file is named `PID-DEVICE`, since copies of a mount have its device number, but other paths. Beside it
//! is a socket, at which `umount` asks a process that goes on for such copies, and a file with the mount's
//! warnings.
//!
//! The kernel gives a device number to the next mount at once, while the process of the former one may still
//! store files. So a new record removes the others of its number. It does not reach those of other users, or
//! of containers with their own `/run`.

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

/// Longest record: a path, an error message, some names of files, and some numbers.
const BYTES_MAX: u64 = 64 << 10;
/// What a process says while it stores what programs have written, after the kernel has let go of the mount.
pub(crate) const STORING: &str = "storing";
/// What it says when all of that is stored.
pub(crate) const STORED: &str = "stored";
/// The extension of the socket.
const SOCKET: &str = "socket";
/// That of the warnings. Its lines: whether closers are unknown, the number of unfinished files, and their
/// paths.
const WARNINGS: &str = "warnings";
/// The extension of a file that exists while the cluster rejects the mount's login. It has the cluster's id
/// in one line, and then the problem.
const LOGIN: &str = "login";

/// The record of this process. It goes when it is dropped.
#[derive(Debug)]
pub(crate) struct Record {
    path: PathBuf,
    mountpoint: PathBuf,
    /// Locked.
    file: File,
    written: Mutex<Vec<u8>>,
}

/// A process that has, or had, a mount.
#[derive(Debug)]
pub struct Running {
    pub pid: u32,
    pub version: String,
    pub mountpoint: PathBuf,
    /// Requests that wait for the cluster.
    pub waiting: u64,
    /// Errors that programs got, beside refusals.
    pub errors: u64,
    pub last_error: Option<String>,
    /// See [`Record::note`].
    end: String,
    /// Of the record.
    path: PathBuf,
    /// The record. It can be read when it has no name any more.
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

/// How far a mount process is with its end.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Progress {
    /// The kernel has the mount.
    Mounted,
    /// It stores what programs have written. That ends when it makes no progress.
    Storing,
    /// It has ended, and all is stored.
    Stored,
    /// It has ended, and this is why not all is stored.
    Lost(String),
}

/// Where the mounts of this user are noted. That depends on nothing but the user: cron, su and services have
/// other variables than a shell, and `/run/user` goes with the last login.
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

impl Record {
    /// # Errors
    /// The folder cannot be made or written to.
    pub fn create(mountpoint: &Path, device: &str) -> io::Result<Record> {
        DirBuilder::new().recursive(true).mode(0o700).create(folder()?)?;
        // Now it is there, and is looked at: another user may have been faster.
        let folder = folder()?;
        let pid = std::process::id();
        let path = folder.join(format!("{pid}-{device}"));
        let new = path.with_extension("new");
        // It gets its name once it is locked, so the process of a record that is not locked has ended.
        let file = OpenOptions::new().write(true).create(true).truncate(true).open(&new)?;
        file.lock()?;
        let mountpoint = mountpoint.to_owned();
        let record = Record { path, mountpoint, file, written: Mutex::default() };
        record.write(0, 0, None, "")?;
        remove_all_of(&folder, device);
        std::fs::rename(&new, &record.path)?;
        Ok(record)
    }

    /// Where [`Running::store_closed`] asks.
    pub fn listen(&self) -> io::Result<UnixListener> {
        let socket = self.path.with_extension(SOCKET);
        let _ = std::fs::remove_file(&socket);
        UnixListener::bind(socket)
    }

    /// Notes how the mount is, if that is news. `end` is empty while the kernel has it, then [`STORING`], and
    /// at last [`STORED`] or what is not.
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

impl Drop for Record {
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

/// An `umount` that waits for one of these processes has its record open, and is not disturbed.
fn remove_all_of(folder: &Path, device: &str) {
    let paths = std::fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path());
    paths.filter(|path| device_of(path) == Some(device)).for_each(|path| remove(&path));
}

/// `None` for a record of version 0.2.0.
fn device_of(record: &Path) -> Option<&str> {
    let (_, device) = record.file_name()?.to_str()?.split_once('-')?;
    Some(device)
}

/// Whether the process that had locked a record has ended.
fn is_free(record: &File) -> io::Result<bool> {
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
        // Another one may have mounted where these still store what programs have written.
        all.sort_by_key(|running| !running.end.is_empty());
        all
    }

    /// The live process that has a mount.
    pub fn of(mountpoint: &Path) -> Option<Running> {
        Running::all().into_iter().find(|running| running.mountpoint == mountpoint)
    }

    /// What people should know of the mount.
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

    /// Whether it has made this mount, or the one of which this is a copy.
    pub fn serves(&self, mounted: &Mounted) -> bool {
        match device_of(&self.path) {
            Some(device) => mounted.is_of_connection(device),
            None => self.mountpoint == mounted.mountpoint,
        }
    }

    /// Waits until a process that goes on for copies of its mount has stored the files that programs have
    /// closed, and returns [`Progress::Stored`] or [`Progress::Lost`]. `None`: it does not go on, or does not
    /// say so.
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

    /// # Errors
    /// The record cannot be read.
    pub fn progress(&self) -> io::Result<Progress> {
        // In this order: the process says the last word before it ends.
        let has_ended = is_free(&self.file)?;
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
        // One that is being made is nobody's yet.
        if path.extension().is_some() {
            return Ok(None);
        }
        let file = File::open(path)?;
        if is_free(&file)? {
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
    fn a_process_is_found_by_its_mountpoint_while_it_lives() {
        let mountpoint = Path::new("/nowhere/a\nb");
        let record = Record::create(mountpoint, "0:0").unwrap();
        record.note(3, 1, Some("stat of /a:\nno answer"), "");
        let running = Running::of(mountpoint).unwrap();
        assert_eq!((running.pid, running.waiting, running.errors), (std::process::id(), 3, 1));
        assert_eq!(running.last_error.as_deref(), Some("stat of /a: no answer"));
        assert_eq!(running.progress().unwrap(), Progress::Mounted);
        record.note(0, 1, None, STORING);
        assert_eq!(running.progress().unwrap(), Progress::Storing);
        // Who waits for the end learns what was said last, although the record is gone.
        record.note(0, 1, None, "not stored: /a\n");
        drop(record);
        assert!(Running::of(mountpoint).is_none());
        assert_eq!(running.progress().unwrap(), Progress::Lost("not stored: /a ".to_owned()));
    }
}
