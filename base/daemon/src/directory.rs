//! A daemon's data directory: its lock, and the record of which service and cluster it belongs to.
//!
//! `LOCK` is held with flock(2) while a process has the directory open, and contains the process id for the
//! operator's information. `FORMAT` describes the directory:
//!
//! ```text
//! eggsfs 2                                    magic and format version: line 1 never changes its form
//! kind shuckle
//! cluster 00000000000000000000000000000000    zeros until the directory joins a cluster
//! store 0123456789abcdef                      the id of its replicas in their groups: random, made with the directory
//! crc 89abcdef                                CRC-32 (ISO-HDLC) of the lines above
//! ```
//!
//! `FORMAT` is replaced atomically (written under another name, synced, renamed), so it is never incomplete.
//!
//! A new directory has version 2, which every release since 0.1.0 can read. The version is raised once the
//! directory may have contents that older releases do not understand ([`DataDirectory::close_below`]).
//!
//! A store whose log is damaged is moved aside ([`DataDirectory::put_aside`]): its files move to
//! `damaged-<store>/`, and the directory continues as a new store. If such a folder exists for the id that is
//! still in `FORMAT`, the move was interrupted, and the next open finishes it.

use std::fmt;
use std::fs::{File, OpenOptions, TryLockError};
use std::io::{self, ErrorKind, Read, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use eggs_proto::level::FORMATS;
use eggs_proto::limits::FORMAT_VERSION;
use eggs_proto::{ClusterId, StoreId};

const LOCK: &str = "LOCK";
const FORMAT: &str = "FORMAT";
const FORMAT_NEW: &str = "FORMAT.new";
const MAGIC: &str = "eggsfs";
/// A directory that mkfs creates. It is ignored, so that a new file system counts as empty.
const LOST_AND_FOUND: &str = "lost+found";
/// The files of a metadata store: the log, and the files that are useless without it. All names that begin
/// with [`STATE`] belong to the store too, except for `STATE_ASIDE`.
const STORE: [&str; 4] = ["log", "log.written", "written.boot", "snapshots"];
const STATE: &str = "state";
/// Name prefix of a damaged state folder that was moved aside earlier. Such a folder does not count as one of
/// the store's files.
const STATE_ASIDE: &str = "state.damaged";
/// The format version of a new directory, and the oldest version that this build reads. Earlier versions had
/// no store id.
const FORMAT_VERSION_MIN: u32 = 2;
const FORMAT_BYTES_MAX: u64 = 4096;
/// Minimum reported capacity of the file system for a new directory. The requirement is 1 GiB, but a file
/// system of that size reports a little less (DA-10).
const CAPACITY_BYTES_MIN: u64 = 900 << 20;
const LOCK_TRIES: u32 = 10;
const LOCK_PAUSE: Duration = Duration::from_millis(50);

/// An open data directory. Dropping it releases the lock.
#[derive(Debug)]
pub struct DataDirectory {
    path: PathBuf,
    format: FormatFile,
    _lock: Lock,
}

impl DataDirectory {
    /// Opens the directory for a service of this `kind` (one word). Creates the directory if it does not
    /// exist, and accepts an empty directory.
    ///
    /// # Errors
    /// See [`Problem`]. A rejected directory is left unchanged (DA-1).
    pub fn open(path: &Path, kind: &str) -> Result<DataDirectory, DirectoryError> {
        debug_assert!(!kind.is_empty() && kind.bytes().all(|byte| byte.is_ascii_lowercase()), "{kind}");
        let error = |problem| DirectoryError { path: path.to_owned(), problem };
        let io = |source| error(Problem::Io(source));
        // Check once before taking the lock as well, so that no lock file is created in an unrelated
        // directory.
        if !check_usable(path, kind).map_err(error)? {
            std::fs::create_dir_all(path).map_err(io)?;
        }
        let lock = Lock::take(path)?;
        check_usable(path, kind).map_err(error)?;
        let format = match read_format(path).map_err(error)? {
            Some(format) => format,
            None if free_and_capacity(path).map_err(io)?.1 < CAPACITY_BYTES_MIN => {
                return Err(error(Problem::TooSmall));
            }
            None => {
                let version = FORMAT_VERSION_MIN;
                let store = new_store().map_err(io)?;
                let format = FormatFile { version, kind: kind.to_owned(), cluster: None, store };
                write_format(path, &format).map_err(io)?;
                sync_parent(path).map_err(io)?;
                format
            }
        };
        let mut directory = DataDirectory { path: path.to_owned(), format, _lock: lock };
        if directory.aside().exists() {
            directory.put_aside()?;
        }
        Ok(directory)
    }

    /// Returns the cluster that a directory of this `kind` belongs to, or `None` if the directory is new or
    /// missing. Takes no lock and changes nothing.
    ///
    /// # Errors
    /// Fails like [`DataDirectory::open`], except that the directory may be in use.
    pub fn peek(path: &Path, kind: &str) -> Result<Option<ClusterId>, DirectoryError> {
        Ok(peek_format(path, kind)?.and_then(|format| format.cluster))
    }

    /// Returns the store id of a directory of this `kind`, or `None` if the directory is new or missing.
    /// Changes nothing.
    ///
    /// # Errors
    /// Fails like [`DataDirectory::peek`].
    pub fn peek_store(path: &Path, kind: &str) -> Result<Option<StoreId>, DirectoryError> {
        Ok(peek_format(path, kind)?.map(|format| format.store))
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the cluster that the directory belongs to, or `None` if it has not joined a cluster yet.
    pub fn cluster(&self) -> Option<ClusterId> {
        self.format.cluster
    }

    /// Returns the store id, which identifies the replicas in this directory.
    pub fn store(&self) -> StoreId {
        self.format.store
    }

    /// Returns a fingerprint that distinguishes this directory from copies of it and survives renames: its
    /// creation time, or else its inode number. Never returns 0, which stands for a store that has not
    /// reported its fingerprint.
    pub fn birthmark(&self) -> u64 {
        let Ok(found) = self.path.metadata() else { return 1 };
        let born = found.created().ok().and_then(|born| born.duration_since(std::time::UNIX_EPOCH).ok());
        match born.filter(|born| !born.is_zero()) {
            Some(born) => born.as_nanos() as u64,
            None => std::os::unix::fs::MetadataExt::ino(&found).max(1),
        }
    }

    /// Returns the feature level below which programs refuse to open this directory, or 0 if there is no such
    /// restriction.
    pub fn closed_below(&self) -> u32 {
        FORMATS.iter().rfind(|(_, version)| *version <= self.format.version).map_or(0, |(level, _)| *level)
    }

    /// Durably raises the format version, so that programs below the feature level `level` refuse to open the
    /// directory. Returns false if they already do.
    ///
    /// # Errors
    /// Fails if `FORMAT` cannot be written.
    pub fn close_below(&mut self, level: u32) -> Result<bool, DirectoryError> {
        let due = FORMATS.iter().rfind(|(of, version)| *of <= level && *version > self.format.version);
        let Some(&(_, version)) = due else { return Ok(false) };
        self.change(FormatFile { version, ..self.format.clone() }).map(|()| true)
    }

    /// Moves all files of the metadata store into a subdirectory, and durably turns this directory into a new
    /// store of the same cluster. Returns the subdirectory's path. The old store id is never used again
    /// (DA-6), because a voter that has forgotten its votes could let two leaders be elected. No process may
    /// have the files open.
    ///
    /// # Errors
    /// Fails if a file cannot be moved or written. The next open or call resumes the move.
    pub fn put_aside(&mut self) -> Result<PathBuf, DirectoryError> {
        let aside = self.aside();
        let path = self.path.clone();
        let io = |source| DirectoryError { path: path.clone(), problem: Problem::Io(source) };
        std::fs::create_dir_all(&aside).map_err(io)?;
        // If the move is interrupted after this sync, the next open finishes it.
        sync(&self.path).map_err(io)?;
        for name in store_files(&self.path).map_err(io)? {
            std::fs::rename(self.path.join(&name), aside.join(&name)).map_err(io)?;
        }
        sync(&aside).map_err(io)?;
        sync(&self.path).map_err(io)?;
        // Write the new id last. Otherwise the new store could find the old log and vote based on it.
        let store = new_store().map_err(io)?;
        self.change(FormatFile { store, ..self.format.clone() })?;
        Ok(aside)
    }

    fn aside(&self) -> PathBuf {
        self.path.join(format!("damaged-{:016x}", self.format.store.0))
    }

    fn change(&mut self, format: FormatFile) -> Result<(), DirectoryError> {
        let io = |source| DirectoryError { path: self.path.clone(), problem: Problem::Io(source) };
        write_format(&self.path, &format).map_err(io)?;
        self.format = format;
        Ok(())
    }

    /// Durably assigns the directory to `cluster`. Does nothing if it already belongs to that cluster.
    ///
    /// # Errors
    /// Fails if the directory belongs to another cluster or cannot be written.
    pub fn claim(&mut self, cluster: ClusterId) -> Result<(), DirectoryError> {
        match self.format.cluster {
            Some(own) if own == cluster => Ok(()),
            Some(own) => {
                let problem = Problem::AnotherCluster { own, wanted: cluster };
                Err(DirectoryError { path: self.path.clone(), problem })
            }
            None => self.change(FormatFile { cluster: Some(cluster), ..self.format.clone() }),
        }
    }
}

/// An exclusive lock on a directory, held until it is dropped or the process exits for any reason.
#[derive(Debug)]
pub struct Lock {
    _file: File,
}

impl Lock {
    /// Locks `directory` through its `LOCK` file, which is created if it does not exist.
    ///
    /// # Errors
    /// Returns [`Problem::InUse`] if another process, or another part of this process, holds the lock.
    pub fn take(directory: &Path) -> Result<Lock, DirectoryError> {
        let error = |problem| DirectoryError { path: directory.to_owned(), problem };
        let mut file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .open(directory.join(LOCK))
            .map_err(|source| error(Problem::Io(source)))?;
        let mut locked = file.try_lock();
        for _ in 0..LOCK_TRIES {
            // A killed process may take a moment to exit.
            if !matches!(locked, Err(TryLockError::WouldBlock)) {
                break;
            }
            std::thread::sleep(LOCK_PAUSE);
            locked = file.try_lock();
        }
        match locked {
            Ok(()) => {}
            Err(TryLockError::Error(source)) => return Err(error(Problem::Io(source))),
            Err(TryLockError::WouldBlock) => {
                let mut text = String::new();
                let _ = (&mut file).take(32).read_to_string(&mut text);
                return Err(error(Problem::InUse { process: text.trim().parse().ok() }));
            }
        }
        // The process id is only informational, so a failure to write it is harmless.
        let _ = file.set_len(0).and_then(|()| writeln!(file, "{}", std::process::id()));
        Ok(Lock { _file: file })
    }
}

/// Durably writes a new `FORMAT` file to a directory that already has its contents. The directory must not
/// contain raft replicas, because the store id that identifies them would change.
///
/// # Errors
/// Fails if the file cannot be written.
pub fn label(path: &Path, kind: &str, cluster: ClusterId) -> Result<(), DirectoryError> {
    let io = |source| DirectoryError { path: path.to_owned(), problem: Problem::Io(source) };
    let store = new_store().map_err(io)?;
    let format =
        FormatFile { version: FORMAT_VERSION_MIN, kind: kind.to_owned(), cluster: Some(cluster), store };
    write_format(path, &format).and_then(|()| sync_parent(path)).map_err(io)
}

/// Returns true if `bytes` is not a valid `FORMAT` file of any version.
pub fn is_damaged_format(bytes: &[u8]) -> bool {
    matches!(decode(bytes), Err(Problem::NotOurs | Problem::Damaged))
}

/// Returns the free bytes and the size of the file system that holds `directory`. A file system that reports
/// no size counts as unlimited.
pub fn free_and_capacity(directory: &Path) -> io::Result<(u64, u64)> {
    let stat = rustix::fs::statvfs(directory)?;
    if stat.f_blocks == 0 {
        return Ok((u64::MAX, u64::MAX));
    }
    Ok((stat.f_bavail.saturating_mul(stat.f_frsize), stat.f_blocks.saturating_mul(stat.f_frsize)))
}

/// Checks that the directory may be used, and returns whether it exists. Changes nothing.
fn check_usable(path: &Path, kind: &str) -> Result<bool, Problem> {
    let entries = match std::fs::read_dir(path) {
        Ok(entries) => entries,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(false),
        Err(error) if error.kind() == ErrorKind::NotADirectory => return Err(Problem::NotADirectory),
        Err(error) => return Err(Problem::Io(error)),
    };
    match read_format(path)? {
        Some(format) if format.kind != kind => {
            Err(Problem::AnotherKind { own: format.kind, wanted: kind.to_owned() })
        }
        Some(_) => Ok(true),
        None => {
            for entry in entries {
                let name = entry.map_err(Problem::Io)?.file_name();
                if ![LOCK, FORMAT_NEW, LOST_AND_FOUND].iter().any(|known| name == **known) {
                    return Err(Problem::Foreign { example: name.to_string_lossy().into_owned() });
                }
            }
            Ok(true)
        }
    }
}

fn peek_format(path: &Path, kind: &str) -> Result<Option<FormatFile>, DirectoryError> {
    let format =
        check_usable(path, kind).and_then(|exists| if exists { read_format(path) } else { Ok(None) });
    format.map_err(|problem| DirectoryError { path: path.to_owned(), problem })
}

/// Returns the names of the store's files and subdirectories in `directory`.
fn store_files(directory: &Path) -> io::Result<Vec<String>> {
    let is_of_store =
        |name: &String| STORE.contains(&&**name) || name.starts_with(STATE) && !name.starts_with(STATE_ASIDE);
    let names = std::fs::read_dir(directory)?.map(|entry| Ok(entry?.file_name().into_string().ok()));
    Ok(names.collect::<io::Result<Vec<_>>>()?.into_iter().flatten().filter(is_of_store).collect())
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct FormatFile {
    version: u32,
    kind: String,
    cluster: Option<ClusterId>,
    store: StoreId,
}

fn read_format(directory: &Path) -> Result<Option<FormatFile>, Problem> {
    let file = match File::open(directory.join(FORMAT)) {
        Ok(file) => file,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(Problem::Io(error)),
    };
    let mut bytes = Vec::new();
    file.take(FORMAT_BYTES_MAX).read_to_end(&mut bytes).map_err(Problem::Io)?;
    decode(&bytes).map(Some)
}

fn encode(format: &FormatFile) -> String {
    let FormatFile { version, kind, cluster, store } = format;
    let cluster = cluster.unwrap_or(ClusterId([0; 16]));
    let body = format!("{MAGIC} {version}\nkind {kind}\ncluster {cluster}\nstore {:016x}\n", store.0);
    let crc = crc32fast::hash(body.as_bytes());
    format!("{body}crc {crc:08x}\n")
}

fn decode(bytes: &[u8]) -> Result<FormatFile, Problem> {
    let text = std::str::from_utf8(bytes).map_err(|_| Problem::NotOurs)?;
    let mut lines = text.lines();
    let version = lines.next().and_then(|line| line.strip_prefix(MAGIC)).ok_or(Problem::NotOurs)?;
    let version: u32 = version.trim_start().parse().map_err(|_| Problem::NotOurs)?;
    if version > FORMAT_VERSION {
        return Err(Problem::NewerFormat { version });
    }
    if version < FORMAT_VERSION_MIN {
        return Err(Problem::OlderFormat { version });
    }
    let mut field = |name: &str| {
        lines.next().and_then(|line| line.strip_prefix(name)?.strip_prefix(' ')).ok_or(Problem::Damaged)
    };
    let kind = field("kind")?;
    let cluster = field("cluster")?;
    let store = field("store")?;
    let crc = field("crc")?;
    let body = text.rfind("crc ").and_then(|at| text.get(..at)).ok_or(Problem::Damaged)?;
    let expected = crc32fast::hash(body.as_bytes());
    if u32::from_str_radix(crc, 16) != Ok(expected) {
        return Err(Problem::Damaged);
    }
    let unclaimed = !cluster.is_empty() && cluster.bytes().all(|byte| byte == b'0');
    let cluster = if unclaimed { None } else { Some(cluster.parse().map_err(|_| Problem::Damaged)?) };
    let store = u64::from_str_radix(store, 16).ok().filter(|&store| store != 0).ok_or(Problem::Damaged)?;
    Ok(FormatFile { version, kind: kind.to_owned(), cluster, store: StoreId(store) })
}

fn write_format(directory: &Path, format: &FormatFile) -> io::Result<()> {
    let new = directory.join(FORMAT_NEW);
    let mut file = File::create(&new)?;
    file.write_all(encode(format).as_bytes())?;
    file.sync_all()?;
    std::fs::rename(&new, directory.join(FORMAT))?;
    sync(directory)
}

fn new_store() -> io::Result<StoreId> {
    let id = getrandom::u64().map_err(|error| io::Error::other(error.to_string()))?;
    Ok(StoreId(id.max(1)))
}

/// Makes renames in a directory durable.
fn sync(directory: &Path) -> io::Result<()> {
    File::open(directory)?.sync_all()
}

/// Makes the entry of `path` in the directory above it durable.
pub(crate) fn sync_parent(path: &Path) -> io::Result<()> {
    let parent = match path.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        _ => Path::new("."),
    };
    sync(parent)
}

/// A data directory was rejected. The message is one line that names the directory and says what to do.
#[derive(Debug)]
pub struct DirectoryError {
    pub path: PathBuf,
    pub problem: Problem,
}

/// Why a directory was rejected.
#[derive(Debug)]
pub enum Problem {
    /// Another process has the directory open.
    InUse {
        process: Option<u32>,
    },
    /// The directory was written by a newer build.
    NewerFormat {
        version: u32,
    },
    /// The directory was written by a build that is too old.
    OlderFormat {
        version: u32,
    },
    /// The directory belongs to another kind of service.
    AnotherKind {
        own: String,
        wanted: String,
    },
    AnotherCluster {
        own: ClusterId,
        wanted: ClusterId,
    },
    /// The directory contains files but no `FORMAT`.
    Foreign {
        example: String,
    },
    /// The `FORMAT` file belongs to another program.
    NotOurs,
    /// The `FORMAT` file has a wrong CRC or malformed lines.
    Damaged,
    NotADirectory,
    /// The directory is new, and its file system is too small.
    TooSmall,
    Io(io::Error),
}

impl fmt::Display for DirectoryError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let path = self.path.display();
        match &self.problem {
            Problem::InUse { process } => {
                let user = process.map_or("another process".to_owned(), |id| format!("process {id}"));
                write!(
                    f,
                    "data directory {path} is in use by {user}: stop it first, or choose another directory"
                )
            }
            Problem::NewerFormat { version } => write!(
                f,
                "data directory {path} has format {version}, this build reads up to {FORMAT_VERSION}: use a newer build"
            ),
            Problem::OlderFormat { version } => write!(
                f,
                "data directory {path} has format {version}, created by a build before replication: \
                 this build reads formats from {FORMAT_VERSION_MIN} on; choose another directory"
            ),
            Problem::AnotherKind { own, wanted } => {
                write!(f, "data directory {path} belongs to {own}, not to {wanted}: choose another directory")
            }
            Problem::AnotherCluster { own, wanted } => write!(
                f,
                "data directory {path} belongs to cluster {own}, not to {wanted}: choose another directory or another shuckle address"
            ),
            Problem::Foreign { example } => write!(
                f,
                "directory {path} is not empty and not a data directory (it contains '{example}'): choose an empty one"
            ),
            Problem::NotOurs => {
                write!(
                    f,
                    "directory {path} has a FORMAT file from another program: choose an empty directory"
                )
            }
            Problem::Damaged => write!(
                f,
                "data directory {path}: its FORMAT file is damaged. Empty the directory if other hosts have replicas; otherwise restore the cluster with `eggsctl restore`"
            ),
            Problem::NotADirectory => write!(f, "{path} is not a directory: choose another data directory"),
            Problem::TooSmall => {
                write!(f, "{path} is on a file system of less than 1 GiB: choose a larger one")
            }
            Problem::Io(error) => write!(f, "cannot use data directory {path}: {error}"),
        }
    }
}

impl std::error::Error for DirectoryError {}

#[cfg(test)]
mod tests {
    use super::*;

    fn problem(path: &Path, kind: &str) -> Problem {
        let error = DataDirectory::open(path, kind).unwrap_err();
        let line = error.to_string();
        assert!(line.contains(&path.display().to_string()) && !line.contains('\n'), "{line}");
        error.problem
    }

    fn files(path: &Path) -> Vec<(String, Vec<u8>)> {
        let mut files: Vec<_> = std::fs::read_dir(path)
            .unwrap()
            .map(|entry| entry.unwrap())
            .map(|entry| {
                (entry.file_name().into_string().unwrap(), std::fs::read(entry.path()).unwrap_or_default())
            })
            .collect();
        files.sort();
        files
    }

    const CLUSTER: ClusterId = ClusterId([7; 16]);

    fn format(kind: &str) -> FormatFile {
        FormatFile { version: 2, kind: kind.to_owned(), cluster: Some(CLUSTER), store: StoreId(0x0a_0b0c) }
    }

    #[test]
    fn new_directory_is_created_bound_to_a_cluster_and_reopened() {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("a/b");
        let mut directory = DataDirectory::open(&path, "shard").unwrap();
        assert_eq!(directory.cluster(), None);
        directory.claim(CLUSTER).unwrap();
        directory.claim(CLUSTER).unwrap();
        let store = directory.store();
        drop(directory);
        let mut directory = DataDirectory::open(&path, "shard").unwrap();
        assert_eq!((directory.cluster(), directory.store()), (Some(CLUSTER), store));
        assert_ne!(DataDirectory::open(&root.path().join("c"), "shard").unwrap().store(), store);
        let error = directory.claim(ClusterId([8; 16])).unwrap_err();
        assert!(matches!(error.problem, Problem::AnotherCluster { own: CLUSTER, .. }));
    }

    #[test]
    fn directory_cannot_be_opened_twice() {
        let root = tempfile::tempdir().unwrap();
        let open = DataDirectory::open(root.path(), "shard").unwrap();
        let process = Some(std::process::id());
        assert!(matches!(problem(root.path(), "shard"), Problem::InUse { process: p } if p == process));
        drop(open);
        DataDirectory::open(root.path(), "shard").unwrap();
    }

    #[test]
    fn foreign_directory_is_rejected_unchanged() {
        let root = tempfile::tempdir().unwrap();
        let path = root.path();
        let newer =
            encode(&format("shard")).replacen("eggsfs 2", &format!("eggsfs {}", FORMAT_VERSION + 1), 1);
        let older = encode(&format("shard")).replacen("eggsfs 2", "eggsfs 1", 1);
        let damaged = encode(&format("shard")).replacen("07", "17", 1);
        let other_kind = encode(&format("crossdir"));
        for (name, contents) in [
            ("holiday.jpg", "x"),
            (FORMAT, "disk format of another program"),
            (FORMAT, ""),
            (FORMAT, "eggsfs"),
            (FORMAT, &newer),
            (FORMAT, &older),
            (FORMAT, &damaged),
            (FORMAT, &other_kind),
        ] {
            std::fs::write(path.join(name), contents).unwrap();
            let before = files(path);
            let problem = problem(path, "shard");
            assert_eq!(files(path), before, "{problem:?}");
            let expected = match (name, contents) {
                ("holiday.jpg", _) => matches!(problem, Problem::Foreign { .. }),
                (_, text) if text == newer => matches!(problem, Problem::NewerFormat { version: 8 }),
                (_, text) if text == older => matches!(problem, Problem::OlderFormat { version: 1 }),
                (_, text) if text == damaged => matches!(problem, Problem::Damaged),
                (_, text) if text == other_kind => matches!(problem, Problem::AnotherKind { .. }),
                _ => matches!(problem, Problem::NotOurs),
            };
            assert!(expected, "{name} {contents:?}: {problem:?}");
            std::fs::remove_file(path.join(name)).unwrap();
        }
        let file = path.join("file");
        std::fs::write(&file, "x").unwrap();
        assert!(matches!(problem(&file, "shard"), Problem::NotADirectory));
    }

    #[test]
    fn directory_opens_after_crash_during_creation() {
        let root = tempfile::tempdir().unwrap();
        std::fs::write(root.path().join(LOCK), "12").unwrap();
        std::fs::write(root.path().join(FORMAT_NEW), "eggs").unwrap();
        std::fs::create_dir(root.path().join(LOST_AND_FOUND)).unwrap();
        DataDirectory::open(root.path(), "shard").unwrap();
    }

    #[test]
    fn golden_format_file() {
        let text = encode(&format("shuckle"));
        assert_eq!(
            text,
            "eggsfs 2\nkind shuckle\ncluster 07070707070707070707070707070707\nstore 00000000000a0b0c\ncrc cb69a971\n"
        );
        assert_eq!(decode(text.as_bytes()).unwrap(), format("shuckle"));
        for length in 0..text.len() - 1 {
            assert!(decode(&text.as_bytes()[..length]).is_err(), "{length}");
        }
    }

    /// 0.1.0 rejects format versions after 2, and 0.2.0 rejects versions after 3, just as this build rejects
    /// versions newer than its own.
    #[test]
    fn a_directory_that_is_closed_to_older_programs_stays_closed() {
        let root = tempfile::tempdir().unwrap();
        let first_line = || std::fs::read_to_string(root.path().join(FORMAT)).unwrap()[..9].to_owned();
        let mut directory = DataDirectory::open(root.path(), "shard").unwrap();
        directory.claim(CLUSTER).unwrap();
        assert!(!directory.close_below(1).unwrap());
        assert!(directory.closed_below() == 0 && first_line() == "eggsfs 2\n");
        assert!(directory.close_below(2).unwrap());
        assert!(directory.closed_below() == 2 && first_line() == "eggsfs 3\n");
        assert!(directory.close_below(3).unwrap());
        directory.put_aside().unwrap();
        let store = directory.store();
        drop(directory);
        let mut directory = DataDirectory::open(root.path(), "shard").unwrap();
        assert!(directory.closed_below() == 3 && first_line() == "eggsfs 4\n");
        assert_eq!((directory.cluster(), directory.store()), (Some(CLUSTER), store));
        assert!(!directory.close_below(2).unwrap() && !directory.close_below(3).unwrap());
        assert!(directory.close_below(4).unwrap());
        assert!(directory.closed_below() == 4 && first_line() == "eggsfs 5\n");
    }

    /// The folders of a store that was stopped while its state was replaced by a copy.
    const FOLDERS: [&str; 5] = ["log", "snapshots", "state", "state.1", "state.old"];

    fn fill(path: &Path) {
        for name in FOLDERS.into_iter().chain([STATE_ASIDE]) {
            std::fs::create_dir_all(path.join(name)).unwrap();
            std::fs::write(path.join(name).join("file"), name).unwrap();
        }
        std::fs::write(path.join("secret"), "not the store's").unwrap();
    }

    #[test]
    fn setting_a_store_aside_moves_all_its_files_and_assigns_a_new_id() {
        let root = tempfile::tempdir().unwrap();
        let path = root.path();
        let mut directory = DataDirectory::open(path, "shard").unwrap();
        directory.claim(CLUSTER).unwrap();
        fill(path);
        let old = directory.store();
        let aside = directory.put_aside().unwrap();
        assert_eq!(aside, path.join(format!("damaged-{:016x}", old.0)));
        for name in FOLDERS {
            assert_eq!(std::fs::read(aside.join(name).join("file")).unwrap(), name.as_bytes());
            assert!(!path.join(name).exists());
        }
        assert!(path.join("secret").exists() && path.join(STATE_ASIDE).exists());
        let new = directory.store();
        assert_ne!(new, old);
        drop(directory);
        let directory = DataDirectory::open(path, "shard").unwrap();
        assert_eq!((directory.cluster(), directory.store()), (Some(CLUSTER), new));
    }

    /// DA-6: wherever the move is interrupted, the next open moves all files of the old store aside and
    /// assigns a new id. The directory never keeps the old id with only some of the files.
    #[test]
    fn interrupted_move_of_old_store_files_is_finished_on_open() {
        for moved in 0..=FOLDERS.len() {
            let root = tempfile::tempdir().unwrap();
            let path = root.path();
            let directory = DataDirectory::open(path, "shard").unwrap();
            let old = directory.store();
            drop(directory);
            fill(path);
            let aside = path.join(format!("damaged-{:016x}", old.0));
            std::fs::create_dir(&aside).unwrap();
            for name in &FOLDERS[..moved] {
                std::fs::rename(path.join(name), aside.join(name)).unwrap();
            }
            let directory = DataDirectory::open(path, "shard").unwrap();
            assert_ne!(directory.store(), old, "{moved}");
            for name in FOLDERS {
                assert!(aside.join(name).join("file").exists() && !path.join(name).exists(), "{moved}");
            }
        }
    }
}
