//! The cluster secret: 32 random bytes with which daemons authenticate to each other, stored in a file that
//! only they can read.
//!
//! The file contains 64 hexadecimal digits and a newline, and has mode 0600. The file also records whether
//! the cluster is closed (requires authentication): in that case, the first letter among the digits differs
//! in case from the second, as in `5Ea0…`. Every copy of the file carries this mark, so no process that has
//! the secret can be downgraded to plain text (WI-11). Programs of version 0.1.0 read the same digits either
//! way.
//!
//! An empty marker file next to the secret, with `.closed` appended to its name, also records that the
//! cluster is closed. The marker survives when an operator replaces the secret, and is sufficient where the
//! secret file cannot be written. A second marker, ending in `.upgraded`, records that no metadata daemon
//! still runs version 0.1.0 (WI-14).

use std::fmt;
use std::fs::{File, OpenOptions};
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use data_encoding::{HEXLOWER, HEXLOWER_PERMISSIVE};
use eggs_proto::limits::LEVEL_PAST;
use eggs_wire::Trust;

use crate::gate::Gate;

const LENGTH: usize = 32;
/// Name suffixes of the empty marker files next to the secret file.
const CLOSED: &str = ".closed";
const UPGRADED: &str = ".upgraded";

/// The cluster secret, which is sent with every request that only daemons may make.
#[derive(Clone)]
pub struct Secret {
    bytes: [u8; LENGTH],
    /// The file that the secret was read from.
    file: Option<Arc<Path>>,
    /// The user who owns the secret file. `None` if this process created the file.
    owner: Option<u32>,
    /// The access state, shared by all clones, so that what one part of a process learns about the cluster
    /// applies to all parts.
    gate: Arc<OnceLock<Gate>>,
}

impl PartialEq for Secret {
    fn eq(&self, other: &Secret) -> bool {
        self.matches(&other.bytes)
    }
}

impl Eq for Secret {}

impl Secret {
    pub fn from_bytes(bytes: [u8; LENGTH]) -> Secret {
        Secret { bytes, file: None, owner: None, gate: Arc::default() }
    }

    /// Generates a new secret from the system's entropy source.
    ///
    /// # Errors
    /// Fails if the system provides no entropy.
    pub fn random() -> io::Result<Secret> {
        let mut bytes = [0; LENGTH];
        getrandom::fill(&mut bytes).map_err(|error| io::Error::other(error.to_string()))?;
        Ok(Secret::from_bytes(bytes))
    }

    /// Returns the access state (gate), which tracks whether the cluster requires authentication and which
    /// access tokens (passes) are valid.
    pub fn gate(&self) -> &Gate {
        self.gate.get_or_init(|| Gate::new(&self.bytes, self.file.clone(), self.owner))
    }

    /// Returns the credentials used to verify the other hosts of the cluster and to authenticate to them.
    pub fn trust(&self) -> &Trust {
        self.gate().trust()
    }

    /// Returns the user who owns the file that the secret was read from.
    pub fn owner(&self) -> Option<u32> {
        self.owner
    }

    /// Returns the raw bytes, for deriving keys from the secret.
    pub fn to_array(&self) -> [u8; LENGTH] {
        self.bytes
    }

    /// Returns the secret's bytes, to send in a request header or in the handshake of a stream.
    pub fn to_bytes(&self) -> Bytes {
        Bytes::copy_from_slice(&self.bytes)
    }

    /// Returns whether `shown` equals this secret, comparing in constant time.
    pub fn matches(&self, shown: &[u8]) -> bool {
        shown.len() == LENGTH && self.bytes.iter().zip(shown).fold(0, |seen, (a, b)| seen | (a ^ b)) == 0
    }

    /// Reads the secret from `path`, along with whether its cluster is known to require authentication or to
    /// have been upgraded from version 0.1.0.
    ///
    /// # Errors
    /// Returns a one-line error if the file is missing, is readable by other users, or does not contain a
    /// secret.
    pub fn load(path: &Path) -> Result<Secret, SecretError> {
        let error = |problem| SecretError { path: path.to_owned(), problem };
        let mut file = File::open(path).map_err(|source| {
            error(match source.kind() {
                ErrorKind::NotFound => SecretFileProblem::Missing,
                _ => SecretFileProblem::Io("read", source),
            })
        })?;
        let metadata = file.metadata().map_err(|source| error(SecretFileProblem::Io("read", source)))?;
        if metadata.is_dir() {
            return Err(error(SecretFileProblem::Directory));
        }
        let mode = metadata.mode();
        if mode & 0o077 != 0 {
            return Err(error(SecretFileProblem::Exposed(mode & 0o777)));
        }
        let mut text = String::new();
        (&mut file).take(4096).read_to_string(&mut text).map_err(|source| {
            error(match source.kind() {
                ErrorKind::InvalidData => SecretFileProblem::Malformed,
                _ => SecretFileProblem::Io("read", source),
            })
        })?;
        let secret = parse(text.trim()).ok_or_else(|| error(SecretFileProblem::Malformed))?;
        let secret = Secret { file: Some(path.into()), owner: Some(metadata.uid()), ..secret };
        if is_marked(text.as_bytes()) || beside(path, CLOSED).exists() {
            secret.gate().learn_closed();
        }
        if beside(path, UPGRADED).exists() {
            secret.trust().learn_level(LEVEL_PAST);
        }
        Ok(secret)
    }

    /// Writes a new secret to `path`, which must not exist.
    ///
    /// # Errors
    /// Fails if the file exists or cannot be written.
    pub fn create(path: &Path) -> Result<Secret, SecretError> {
        let failed =
            |source| SecretError { path: path.to_owned(), problem: SecretFileProblem::Io("create", source) };
        let mut secret = Secret::random().map_err(failed)?;
        secret.write(path).map_err(failed)?;
        secret.file = Some(path.into());
        Ok(secret)
    }

    /// Calls [`load`](Secret::load), or [`create`](Secret::create) if there is no such file.
    pub fn load_or_create(path: &Path) -> Result<Secret, SecretError> {
        match Secret::load(path) {
            Err(SecretError { problem: SecretFileProblem::Missing, .. }) => Secret::create(path),
            result => result,
        }
    }

    /// Removes the marker files next to the secret in `path`, which record that its cluster requires
    /// authentication or has been upgraded. Call this before the file receives another cluster's secret.
    pub fn forget_cluster(path: &Path) {
        for ending in [CLOSED, UPGRADED] {
            // Ignore errors, because the marker usually does not exist.
            let _ = std::fs::remove_file(beside(path, ending));
        }
    }

    /// Writes the secret to a temporary file first, so that no process ever reads half a secret. The file is
    /// then hard-linked to `path`, so that an existing secret is never replaced.
    fn write(&self, path: &Path) -> io::Result<()> {
        let mut name = path.as_os_str().to_owned();
        name.push(format!(".{}", std::process::id()));
        let temporary = PathBuf::from(name);
        let result = (|| {
            let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&temporary)?;
            let text = HEXLOWER.encode(&self.bytes);
            writeln!(file, "{text}")?;
            file.sync_all()?;
            std::fs::hard_link(&temporary, path)?;
            // Any marker files next to the new secret describe the cluster of an earlier secret, so remove
            // them.
            Secret::forget_cluster(path);
            crate::directory::sync_parent(path)
        })();
        let _ = std::fs::remove_file(&temporary);
        result
    }
}

/// Returns whether `bytes` is the content of a valid secret file.
pub fn is_secret(bytes: &[u8]) -> bool {
    std::str::from_utf8(bytes).is_ok_and(|text| parse(text.trim()).is_some())
}

/// Durably records that the cluster of the secret in `path` requires authentication (is closed).
pub(crate) fn remember_closed(path: &Path) -> io::Result<()> {
    let marked = mark(path);
    // Succeed if the fact was recorded in at least one way: in the secret file itself, or as a marker file
    // next to it.
    touch(&beside(path, CLOSED)).or(marked)
}

/// Durably records that no metadata daemon in the cluster of the secret in `path` still runs version 0.1.0.
pub(crate) fn remember_upgraded(path: &Path) -> io::Result<()> {
    touch(&beside(path, UPGRADED))
}

/// Durably creates an empty file, unless it exists.
fn touch(path: &Path) -> io::Result<()> {
    match File::create_new(path) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(()),
        made => made.and_then(|_| crate::directory::sync_parent(path)),
    }
}

/// Marks the secret file at `path` as belonging to a cluster that requires authentication, by changing the
/// case of one hex digit. Only one byte is written, in place, so a crash cannot lose the secret.
fn mark(path: &Path) -> io::Result<()> {
    // Modify only a regular file. If the secret came from a pipe, it could not be read a second time unless
    // someone wrote it again.
    if !path.metadata()?.is_file() {
        return Err(io::Error::other("it is not a regular file"));
    }
    let text = std::fs::read(path)?;
    if is_marked(&text) {
        return Ok(());
    }
    let mut letters = text.iter().zip(0..).filter(|(byte, _)| byte.is_ascii_alphabetic());
    let (Some((first, at)), Some(_)) = (letters.next(), letters.next()) else {
        return Err(io::Error::other("the secret contains fewer than two of the hexadecimal digits a-f"));
    };
    let mut file = OpenOptions::new().read(true).write(true).open(path)?;
    let mut present = Vec::new();
    file.read_to_end(&mut present)?;
    if present != text {
        return Err(io::Error::other("it was modified concurrently"));
    }
    // The two cases of a letter differ in this bit.
    file.write_all_at(&[first ^ 0x20], at)?;
    file.sync_all()
}

fn is_marked(text: &[u8]) -> bool {
    let mut letters = text.iter().filter(|byte| byte.is_ascii_alphabetic()).map(u8::is_ascii_uppercase);
    let first = letters.next();
    let second = letters.next();
    second.is_some() && first != second
}

/// Returns the secret's `path` with `ending` appended.
fn beside(path: &Path, ending: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(ending);
    PathBuf::from(name)
}

fn parse(text: &str) -> Option<Secret> {
    let bytes = HEXLOWER_PERMISSIVE.decode(text.as_bytes()).ok()?;
    bytes.try_into().ok().map(Secret::from_bytes)
}

/// Describes the secret and the file that it came from, but never prints its bytes.
impl fmt::Display for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.file {
            Some(file) => write!(f, "the cluster secret in {}", file.display()),
            None => f.write_str("the cluster secret"),
        }
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(…)")
    }
}

/// The secret file cannot be used.
#[derive(Debug)]
pub struct SecretError {
    path: PathBuf,
    problem: SecretFileProblem,
}

#[derive(Debug)]
enum SecretFileProblem {
    Missing,
    Malformed,
    Directory,
    Exposed(u32),
    Io(&'static str, io::Error),
}

impl fmt::Display for SecretError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let path = self.path.display();
        match &self.problem {
            SecretFileProblem::Missing => {
                write!(
                    f,
                    "secret file {path} does not exist: check the path, or copy the file from the host that runs shuckle"
                )
            }
            SecretFileProblem::Malformed => {
                write!(f, "secret file {path} is not valid: {} hexadecimal digits are expected", 2 * LENGTH)
            }
            SecretFileProblem::Directory => write!(f, "secret file {path} is a directory"),
            SecretFileProblem::Exposed(mode) => {
                write!(f, "secret file {path} is accessible to other users (mode {mode:03o}): chmod 600 it")
            }
            SecretFileProblem::Io(what, error) => write!(f, "cannot {what} secret file {path}: {error}"),
        }
    }
}

impl std::error::Error for SecretError {}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn a_created_secret_reads_back_and_is_never_replaced() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("secret");
        let secret = Secret::load_or_create(&path).unwrap();
        assert_eq!(std::fs::metadata(&path).unwrap().mode() & 0o777, 0o600);
        assert_eq!(Secret::load_or_create(&path).unwrap(), secret);
        assert!(Secret::create(&path).is_err());
        assert_eq!(Secret::load(&path).unwrap(), secret);
        let words = format!("the cluster secret in {}", path.display());
        assert_eq!(Secret::load(&path).unwrap().to_string(), words);
        assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 1);
        assert!(secret.matches(&secret.to_bytes()));
        assert!(!secret.matches(&secret.to_bytes()[1..]));
        assert!(!secret.matches(&[0; LENGTH]));
        assert_eq!(format!("{secret:?}"), "Secret(…)");
    }

    /// Writes a secret file by hand, as an operator would, and returns its path.
    fn written(directory: &Path, text: &str) -> PathBuf {
        let path = directory.join("secret");
        std::fs::write(&path, text).unwrap();
        std::fs::set_permissions(&path, PermissionsExt::from_mode(0o600)).unwrap();
        path
    }

    /// WI-11: a process with a copy of the secret knows that the cluster is closed before it has contacted
    /// the registry.
    #[test]
    fn copied_secret_records_that_the_cluster_is_closed() {
        let digits = "05ea".repeat(16);
        for text in [format!("{digits}\n"), format!(" {}", digits.to_uppercase())] {
            let first = tempfile::tempdir().unwrap();
            let second = tempfile::tempdir().unwrap();
            let path = written(first.path(), &text);
            let secret = Secret::load(&path).unwrap();
            assert!(!secret.gate().is_closed());
            secret.gate().learn_closed();
            let marked = std::fs::read_to_string(&path).unwrap();
            let copy = Secret::load(&written(second.path(), &marked)).unwrap();
            assert!(copy.gate().is_closed() && copy == secret);
            // Programs of 0.1.0 expect 64 digits, and nothing else but blanks.
            assert_eq!(marked.to_lowercase(), text.to_lowercase());
            // The copy is not marked again, which would undo the mark.
            assert_eq!(std::fs::read_to_string(second.path().join("secret")).unwrap(), marked);
        }
    }

    #[test]
    fn a_closed_cluster_is_remembered_beside_the_secret() {
        let directory = tempfile::tempdir().unwrap();
        let closed = directory.path().join("secret.closed");
        // This secret contains no letters, so it cannot carry the mark itself.
        let path = written(directory.path(), &"07".repeat(LENGTH));
        let secret = Secret::load(&path).unwrap();
        secret.gate().learn(&eggs_proto::pb::Access::default());
        assert!(!secret.gate().is_closed() && !closed.exists());
        secret.gate().learn_closed();
        assert_eq!(std::fs::read(&closed).unwrap(), b"");
        assert!(Secret::load(&path).unwrap().gate().is_closed());
        // A new secret belongs to another cluster.
        std::fs::write(&closed, "").unwrap();
        std::fs::remove_file(&path).unwrap();
        assert!(!Secret::load_or_create(&path).unwrap().gate().is_closed() && !closed.exists());
    }

    #[test]
    fn an_upgraded_cluster_is_remembered_beside_the_secret() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("secret");
        let load = || Secret::load_or_create(&path).unwrap();
        load().gate().learn_level(LEVEL_PAST - 1);
        assert!(!load().trust().is_upgraded());
        load().gate().learn_level(LEVEL_PAST);
        assert!(load().trust().is_upgraded());
        // A new secret belongs to another cluster.
        std::fs::remove_file(&path).unwrap();
        load();
        assert!(!load().trust().is_upgraded());
    }

    #[test]
    fn invalid_secret_file_gives_a_one_line_error() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("secret");
        let refusal = || Secret::load(&path).unwrap_err().to_string();
        assert!(refusal().contains("does not exist"));
        std::fs::create_dir(&path).unwrap();
        assert!(refusal().ends_with("is a directory"), "{}", refusal());
        std::fs::remove_dir(&path).unwrap();
        for bytes in [&b""[..], b"short", &[0xff; 64], &[b'g'; 64]] {
            std::fs::write(&path, bytes).unwrap();
            std::fs::set_permissions(&path, PermissionsExt::from_mode(0o600)).unwrap();
            assert!(refusal().contains("64 hexadecimal digits"), "{}", refusal());
        }
        std::fs::set_permissions(&path, PermissionsExt::from_mode(0o644)).unwrap();
        assert!(refusal().contains("mode 644"));
        assert!(!refusal().contains('\n'));
    }
}
