//! A node's on-disk state for its staged volumes. The plugin writes it, and the mounter reads it.
//!
//! `volumes/KEY` in the state directory contains the record `volume.json`, the `login`, and the mountpoint
//! `mount`. A folder without a record was left by an interrupted call. The mounter may be older than the
//! plugin, so only optional fields may be added to records.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::path::PathBuf;

use anyhow::Context as _;
use serde::{Deserialize, Serialize};

const KEY_DIGITS: usize = 32;

/// The command-line flag that the node plugin and the mounter share.
#[derive(Debug, Clone, clap::Args)]
pub struct StateArgs {
    /// A host directory for mounts, logins and records. The node plugin and the mounter must use the same
    /// one, with bidirectional mount propagation
    #[arg(long, value_name = "DIR", default_value = "/var/lib/eggsfs-csi")]
    state_dir: PathBuf,
}

/// The state directory.
#[derive(Debug, Clone)]
pub(crate) struct StateDir(PathBuf);

/// The folder of one volume in the node's state directory. The folder need not exist.
#[derive(Debug, Clone)]
pub(crate) struct Folder {
    pub key: String,
    path: PathBuf,
}

/// A staged volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StagedVolumeRecord {
    pub id: String,
    pub staging: PathBuf,
    pub path: String,
    /// Flags for `eggsctl mount`.
    pub flags: Vec<String>,
    pub is_read_only: bool,
    pub targets: BTreeMap<PathBuf, PodPublishTarget>,
}

/// A bind mount for a pod.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PodPublishTarget {
    pub is_read_only: bool,
    /// Whether the target's mount died and was replaced. Containers that were running at that time still have
    /// the dead mount.
    pub was_lost: bool,
}

impl StateDir {
    pub fn open(args: &StateArgs) -> anyhow::Result<StateDir> {
        let open = || {
            DirBuilder::new().recursive(true).mode(0o700).create(args.state_dir.join("volumes"))?;
            // Restrict the permissions, because the kubelet creates the directory world-readable.
            fs::set_permissions(&args.state_dir, Permissions::from_mode(0o700))?;
            args.state_dir.canonicalize()
        };
        open().map(StateDir).with_context(|| format!("cannot use {}", args.state_dir.display()))
    }

    /// Returns the path of the mounter's socket.
    pub fn socket(&self) -> PathBuf {
        self.0.join("mounter.sock")
    }

    /// Returns the path of the file that is locked while a mounter runs.
    pub fn lock(&self) -> PathBuf {
        self.0.join("mounter.lock")
    }

    /// Returns a volume's folder. An ID may contain any characters, so the folder is named after its hash.
    pub fn of_volume(&self, id: &str) -> Folder {
        self.folder(&blake3::hash(id.as_bytes()).to_hex()[..KEY_DIGITS])
    }

    pub fn of_key(&self, key: &str) -> Option<Folder> {
        let is_key = key.len() == KEY_DIGITS && key.bytes().all(|byte| byte.is_ascii_hexdigit());
        is_key.then(|| self.folder(key))
    }

    pub fn folders(&self) -> io::Result<Vec<Folder>> {
        let entries = fs::read_dir(self.0.join("volumes"))?.collect::<io::Result<Vec<_>>>()?;
        Ok(entries.iter().filter_map(|entry| self.of_key(entry.file_name().to_str()?)).collect())
    }

    fn folder(&self, key: &str) -> Folder {
        Folder { key: key.to_owned(), path: self.0.join("volumes").join(key) }
    }
}

impl Folder {
    pub fn mountpoint(&self) -> PathBuf {
        self.path.join("mount")
    }

    pub fn login(&self) -> PathBuf {
        self.path.join("login")
    }

    fn record(&self) -> PathBuf {
        self.path.join("volume.json")
    }

    fn new_record(&self) -> PathBuf {
        self.path.join("volume.new")
    }

    pub fn exists(&self) -> bool {
        self.path.exists()
    }

    /// Creates the folder and its mountpoint, without accessing the mount.
    pub fn create(&self) -> io::Result<()> {
        DirBuilder::new().recursive(true).mode(0o700).create(&self.path)?;
        tolerate(fs::create_dir(self.mountpoint()), ErrorKind::AlreadyExists)
    }

    /// Reads the record, or returns `None` if the volume is not staged.
    pub fn read(&self) -> io::Result<Option<StagedVolumeRecord>> {
        match fs::read(self.record()) {
            Ok(text) => Ok(Some(serde_json::from_slice(&text)?)),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    pub fn write(&self, record: &StagedVolumeRecord) -> io::Result<()> {
        let mut file = File::create(self.new_record())?;
        file.write_all(&serde_json::to_vec(record)?)?;
        file.sync_all()?;
        fs::rename(self.new_record(), self.record())
    }

    /// Deletes the record, which marks the volume as not staged.
    pub fn forget(&self) -> io::Result<()> {
        tolerate(fs::remove_file(self.record()), ErrorKind::NotFound)
    }

    /// Removes the folder of a volume whose record has been deleted. Fails if something is still mounted, and
    /// never deletes files inside a mount.
    pub fn remove(&self) -> io::Result<()> {
        tolerate(fs::remove_dir(self.mountpoint()), ErrorKind::NotFound)?;
        let entries = match fs::read_dir(&self.path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
            entries => entries?,
        };
        for entry in entries {
            fs::remove_file(entry?.path())?;
        }
        fs::remove_dir(&self.path)
    }
}

/// Treats an error of kind `done` as success, because it means that the work was already done.
pub(crate) fn tolerate(result: io::Result<()>, done: ErrorKind) -> io::Result<()> {
    result.or_else(|error| if error.kind() == done { Ok(()) } else { Err(error) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn record_ignores_unknown_fields_and_removal_spares_mounted_files() {
        let scratch = tempfile::tempdir().unwrap();
        let state = StateDir::open(&StateArgs { state_dir: scratch.path().to_owned() }).unwrap();
        let folder = state.of_volume("../a:b");
        assert!(state.of_key(&folder.key).is_some() && state.of_key("..").is_none());
        folder.create().unwrap();
        assert_eq!(folder.read().unwrap(), None);
        let golden = r#"{"id":"v","staging":"/s","path":"/p","flags":["--at=x"],"is_read_only":true,"later":1,
            "targets":{"/t":{"is_read_only":true,"was_lost":false}}}"#;
        fs::write(folder.record(), golden).unwrap();
        let record = folder.read().unwrap().unwrap();
        folder.write(&record).unwrap();
        assert_eq!(folder.read().unwrap(), Some(record));
        folder.forget().unwrap();
        let file = folder.mountpoint().join("file");
        fs::write(&file, "").unwrap();
        assert!(folder.remove().is_err());
        fs::remove_file(file).unwrap();
        folder.remove().unwrap();
        folder.remove().unwrap();
        assert!(state.folders().unwrap().is_empty());
    }
}
