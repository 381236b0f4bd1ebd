//! The data directory of a restore: what is left in it, and how the new stores get there.
//!
//! Nothing of the old cluster is deleted. A killed restore leaves stores that have never run, and the next one moves them aside like old
//! ones.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use eggs_daemon::directory::{DirectoryError, Problem};
use eggs_daemon::{DataDirectory, Secret};
use eggs_embedded::is_older_than;
use eggs_proto::limits::REPLICAS;
use eggs_proto::{ClusterId, pb};

use super::PACKAGED_DATA;
use crate::error::{Error, Result, about};
use crate::folder::WorkFolder;

/// The stores of a host. The first one gets [`NEW_SECRET`], so it is moved first.
const STORES: [&str; 3] = ["shuckle", "shard", "crossdir"];
/// The files that describe the old cluster.
const DESCRIPTIONS: [&str; 2] = ["FORMAT", "cluster.toml"];
const SECRET: &str = "secret";
/// In the folder of a host of `eggsctl up --replicas`.
const COPY_OF_SECRET: &str = "copies/secret";
const WORK: &str = "restoring";
const DISKS: &str = "disks";
/// How the names of the folders for what a restore replaces begin.
const ASIDE: &str = "before-restore-";
/// An empty file in the registry's store. Until that store has run, it says that the secret beside it is not the old cluster's.
const NEW_SECRET: &str = "has-new-secret";
/// These do not show whose a directory is.
const NEUTRAL: [&str; 7] =
    ["lost+found", "LOCK", "log", "registries", "s3-address", "listen-address", "grown.toml"];
/// A killed process may take a moment to release its locks.
const LOCK_TRIES: usize = 20;
const LOCK_PAUSE: Duration = Duration::from_millis(50);

/// A data directory that this restore has to itself. If it was made for the restore and is still empty, dropping this removes it.
#[derive(Debug)]
pub(super) struct Data {
    path: PathBuf,
    /// The folders that were made, the deepest first.
    made: Vec<PathBuf>,
    /// The directory itself, so that a restore that is refused leaves no file.
    locked: File,
}

/// The secret of the old cluster.
#[derive(Debug, Clone)]
pub(super) struct OldSecret {
    pub path: PathBuf,
    pub secret: Secret,
}

impl Data {
    /// Makes the directory if it is missing. Refuses one that a restore must not change.
    pub fn open(path: &Path, disks: &[PathBuf]) -> Result<Data> {
        let made = path.ancestors().take_while(|above| !above.exists()).map(Path::to_owned).collect();
        fs::create_dir_all(path).map_err(about(path))?;
        let locked = File::open(path).map_err(about(path))?;
        if !lock(&locked).map_err(about(path))? {
            return Err(Error::OtherRestore(path.to_owned()));
        }
        let data = Data { path: path.to_owned(), made, locked };
        let secret = path.join(SECRET);
        if !data.awaits_setup() {
            check_owner(if secret.exists() { &secret } else { path })?;
        }
        data.check_kind(disks)?;
        // `eggsctl up` does not start beside it, so it goes also if this restore is refused.
        data.remove_work()?;
        data.check_stores()?;
        Ok(data)
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Whether this is the directory of the packaged services, and they have no secret there, as on a reinstalled system. The owners of
    /// the directory and the disks do not matter then, because `eggsctl host init` must follow, and gives all of them to the services.
    pub fn awaits_setup(&self) -> bool {
        let is_used = self.path.join(SECRET).metadata().is_ok_and(|secret| secret.uid() != 0);
        self.path == Path::new(PACKAGED_DATA) && !is_used
    }

    /// Refuses stores that are in use, or cannot be moved.
    pub fn check_stores(&self) -> Result {
        for folder in self.hosts().into_iter().chain(self.stores()) {
            let in_use =
                File::open(folder.join("LOCK")).map_or(Ok(false), |file| lock(&file).map(|is_ours| !is_ours));
            if in_use.map_err(about(&folder))? {
                return Err(Error::InUse(folder));
            }
        }
        match self.stores().into_iter().find(|store| is_mount_point(store)) {
            Some(store) => Err(Error::MountPoint(store)),
            None => Ok(()),
        }
    }

    /// Refuses stores that look complete, unless the `backup` has changes that they lack.
    pub fn check_replaceable(&self, backup: Option<&pb::BackupManifest>) -> Result {
        let mut hosts = self.hosts();
        hosts.retain(|host| STORES.iter().any(|name| host.join(name).exists()));
        let is_complete = |name: &&str| hosts.iter().any(|host| looks_complete(&host.join(name), name));
        if STORES.iter().all(is_complete) && !backup.is_some_and(|backup| is_older_than(&hosts, backup)) {
            Err(Error::HasStores(self.path.clone()))
        } else {
            Ok(())
        }
    }

    /// The old stores, whole or not.
    pub fn stores(&self) -> Vec<PathBuf> {
        self.existing(&STORES)
    }

    /// The disks in the folders where `eggsctl up` makes them.
    pub fn own_disks(&self) -> Vec<PathBuf> {
        let folders = self.hosts().into_iter().filter_map(|host| host.join(DISKS).read_dir().ok());
        let folders = folders.flatten().flatten().map(|entry| entry.path());
        let mut disks =
            folders.filter(|folder| eggs_blockd::offline::peek(folder).is_some()).collect::<Vec<_>>();
        disks.sort();
        disks
    }

    /// The secret in the file that people have named, else the one that is left here.
    pub fn old_secret(&self, named: Option<&Path>) -> Result<Option<OldSecret>> {
        let registry = self.path.join(STORES[0]);
        let is_new = registry.join(NEW_SECRET).exists() && !has_run(&registry);
        let own = self.path.join(SECRET);
        let is_damaged =
            |path: &Path| fs::read(path).is_ok_and(|bytes| !eggs_daemon::secret::is_secret(&bytes));
        let is_old = |path: &PathBuf| !(is_damaged(path) || is_new && *path == own);
        let left = self.existing(&[SECRET, COPY_OF_SECRET]).into_iter().find(is_old);
        let Some(path) = named.map(Path::to_owned).or(left) else { return Ok(None) };
        Ok(Some(OldSecret { secret: Secret::load(&path)?, path }))
    }

    /// Makes the folder for unfinished work.
    pub fn work_folder(&self) -> Result<Arc<WorkFolder>> {
        WorkFolder::create(self.path.join(WORK))
    }

    /// Moves what is left of the old cluster into folders named `aside`, and the new stores and the secret to their places, durably.
    pub fn place(
        &self,
        work: &WorkFolder,
        aside: &str,
        secret: Option<&OldSecret>,
        is_closed: bool,
    ) -> Result {
        let own = self.path.join(SECRET);
        let is_ours = |old: &OldSecret| Secret::load(&own).is_ok_and(|there| there == old.secret);
        let keeps_secret = secret.is_some_and(is_ours);
        let other_secret = (!keeps_secret && own.symlink_metadata().is_ok()).then(|| own.clone());
        for old in other_secret.into_iter().chain(self.existing(&DESCRIPTIONS)).chain(self.stores()) {
            move_aside(&old, aside).map_err(about(&old))?;
        }
        if secret.is_none() {
            let registry = work.path().join(STORES[0]);
            File::create(registry.join(NEW_SECRET))
                .and_then(|_| sync(&registry))
                .map_err(about(&registry))?;
        }
        for name in STORES {
            let store = self.path.join(name);
            fs::rename(work.path().join(name), &store)
                .and_then(|()| sync(&self.path))
                .map_err(about(&store))?;
        }
        match secret {
            Some(_) if keeps_secret => {}
            Some(old) => write_secret(&old.secret, work.path(), &own).map_err(about(&own))?,
            None => _ = Secret::create(&own)?,
        }
        // These come last, because a restore that is run again may need their secret. It may also be the only right one.
        for copies in self.existing(&[COPY_OF_SECRET]).iter().filter_map(|copy| copy.parent()) {
            move_aside(copies, aside).map_err(about(copies))?;
        }
        if is_closed {
            // `eggsctl host init` asks the secret whether the cluster is closed.
            Secret::load(&own)?.gate().learn_closed();
        }
        Ok(())
    }

    /// Removes what a killed restore has left.
    fn remove_work(&self) -> Result {
        let path = self.path.join(WORK);
        match fs::remove_dir_all(&path) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(about(&path)(error)),
            _ => Ok(()),
        }
    }

    /// Refuses a directory of something else, or of a newer program.
    fn check_kind(&self, disks: &[PathBuf]) -> Result {
        match DataDirectory::peek(&self.path, "embedded") {
            Err(error)
                if matches!(error.problem, Problem::AnotherKind { .. } | Problem::NewerFormat { .. }) =>
            {
                return Err(error.into());
            }
            _ => {}
        }
        let ours = [&STORES[..], &DESCRIPTIONS, &[SECRET, WORK, DISKS]].concat();
        let real = self.path.canonicalize().map_err(about(&self.path))?;
        let has_disk = disks
            .iter()
            .filter_map(|disk| disk.canonicalize().ok())
            .any(|disk| disk != real && disk.starts_with(&real));
        if has_disk || !self.existing(&ours).is_empty() {
            return Ok(());
        }
        for entry in self.path.read_dir().map_err(about(&self.path))? {
            let name = entry.map_err(about(&self.path))?.file_name();
            // A restore that was interrupted may have left nothing else.
            let is_aside = name.as_encoded_bytes().starts_with(ASIDE.as_bytes());
            if !is_aside && !NEUTRAL.iter().any(|neutral| name == **neutral) {
                let problem = Problem::Foreign { example: name.to_string_lossy().into_owned() };
                return Err(Error::Directory(DirectoryError { path: self.path.clone(), problem }));
            }
        }
        Ok(())
    }

    /// The directory, and the folders that `eggsctl up --replicas` may have made in it.
    fn hosts(&self) -> Vec<PathBuf> {
        let hosts_max = REPLICAS.into_iter().max().unwrap_or(1);
        let folders = (1..=hosts_max).map(|number| self.path.join(format!("host-{number}")));
        std::iter::once(self.path.clone()).chain(folders).collect()
    }

    fn existing(&self, names: &[&str]) -> Vec<PathBuf> {
        let hosts = self.hosts();
        let paths = hosts.iter().flat_map(|host| names.iter().map(|name| host.join(name)));
        paths.filter(|path| path.symlink_metadata().is_ok()).collect()
    }
}

impl Drop for Data {
    fn drop(&mut self) {
        // If the work folder came back after a power cut, `eggsctl up` would not start.
        let _ = self.locked.sync_all();
        // A folder with anything in it stays.
        let _ = self.made.iter().try_for_each(fs::remove_dir);
    }
}

/// Refuses a directory in which a read-only restore would move or change anything.
pub(super) fn check_unused(path: &Path, disks: &[PathBuf]) -> Result {
    let mut entries = path.read_dir().into_iter().flatten().flatten();
    let is_used = entries.any(|entry| entry.file_name() != WORK && entry.file_name() != "lost+found");
    let existing = path.ancestors().find_map(|above| above.canonicalize().ok()).unwrap_or_default();
    let is_on_disk =
        disks.iter().any(|disk| disk.canonicalize().is_ok_and(|disk| existing.starts_with(disk)));
    if is_used || is_on_disk { Err(Error::NotEmpty(path.to_owned())) } else { Ok(()) }
}

/// The name of the folders for what the restore of this cluster replaces.
pub(super) fn aside_name(cluster: ClusterId) -> String {
    format!("{ASIDE}{:.8}", cluster.to_string())
}

/// Refuses root where another user runs the services, who could not open the files that root makes.
pub(super) fn check_owner(path: &Path) -> Result {
    let owner = path.metadata().map_err(about(path))?.uid();
    if rustix::process::geteuid().is_root() && owner != 0 {
        Err(Error::OtherUser { path: path.to_owned(), owner })
    } else {
        Ok(())
    }
}

/// Returns false if another process holds the lock.
fn lock(file: &File) -> io::Result<bool> {
    for _ in 0..LOCK_TRIES {
        match file.try_lock() {
            Ok(()) => return Ok(true),
            Err(TryLockError::WouldBlock) => std::thread::sleep(LOCK_PAUSE),
            Err(TryLockError::Error(error)) => return Err(error),
        }
    }
    Ok(false)
}

/// Whether a store may have something that no backup has. Only a start can tell whether its snapshots are whole.
fn looks_complete(store: &Path, kind: &str) -> bool {
    let has_log = store.join("log").read_dir().is_ok_and(|mut files| files.next().is_some());
    let is_whole = || match DataDirectory::peek(store, kind) {
        Ok(cluster) => cluster.is_some() && !eggs_consensus::is_log_damaged(store),
        Err(error) => matches!(error.problem, Problem::NewerFormat { .. }),
    };
    has_log && has_run(store) && is_whole()
}

/// Only a start makes these. People may have deleted one of them.
fn has_run(store: &Path) -> bool {
    ["state", "written.boot", "ballast"].iter().any(|name| store.join(name).exists())
}

fn is_mount_point(path: &Path) -> bool {
    let above = path.parent().and_then(|above| above.metadata().ok());
    path.symlink_metadata()
        .ok()
        .zip(above)
        .is_some_and(|(own, above)| own.is_dir() && own.dev() != above.dev())
}

/// Moves a file into a folder beside it, which is on the same file system.
fn move_aside(path: &Path, aside: &str) -> io::Result<()> {
    let (Some(folder), Some(name)) = (path.parent(), path.file_name()) else { return Ok(()) };
    let aside = folder.join(aside);
    fs::create_dir_all(&aside)?;
    fs::rename(path, aside.join(name))?;
    sync(&aside)?;
    sync(folder)
}

/// Writes it in the work folder first, so that no process ever reads half a secret.
fn write_secret(secret: &Secret, work: &Path, path: &Path) -> io::Result<()> {
    let new = work.join(SECRET);
    let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&new)?;
    writeln!(file, "{}", data_encoding::HEXLOWER.encode(&secret.to_array()))?;
    file.sync_all()?;
    Secret::forget_cluster(path);
    fs::rename(&new, path)?;
    path.parent().map_or(Ok(()), sync)
}

fn sync(folder: &Path) -> io::Result<()> {
    File::open(folder)?.sync_all()
}
