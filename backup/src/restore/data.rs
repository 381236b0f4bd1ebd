//! Manages the data directory of a restore: finds the remains of the old cluster, and moves the new stores
//! into place.
//!
//! No data of the old cluster is deleted. A killed restore leaves stores that have never run, and the next
//! restore moves them aside as it does with old stores.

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

/// Folder names of a host's metadata stores. The registry's store comes first, because it receives the
/// [`NEW_SECRET`] marker and must be moved into the data directory first.
const STORES: [&str; 3] = ["shuckle", "shard", "crossdir"];
/// The files that describe the old cluster.
const DESCRIPTIONS: [&str; 2] = ["FORMAT", "cluster.toml"];
const SECRET: &str = "secret";
/// Path of the copy of the secret in the folder of a host that `eggsctl up --replicas` created.
const COPY_OF_SECRET: &str = "copies/secret";
const WORK: &str = "restoring";
const DISKS: &str = "disks";
/// Name prefix of the folders into which a restore moves the files that it replaces.
const REPLACED_PREFIX: &str = "before-restore-";
/// Name of an empty marker file in the registry's data folder. Until the registry has been started from that
/// folder, the marker means that the secret in the data directory is new and is not the old cluster's secret.
const NEW_SECRET: &str = "has-new-secret";
/// Directory entries that are ignored when deciding whether a directory belongs to another program.
const IGNORED_ENTRIES: [&str; 7] =
    ["lost+found", "LOCK", "log", "registries", "s3-address", "listen-address", "grown.toml"];
/// Number of attempts to take a lock. A killed process may take a moment to release its locks.
const LOCK_TRIES: usize = 20;
const LOCK_PAUSE: Duration = Duration::from_millis(50);

/// A data directory that this restore has locked exclusively. If the restore created the directory and it is
/// still empty, dropping this value removes it.
#[derive(Debug)]
pub(super) struct RestoreDirectory {
    path: PathBuf,
    /// The folders that this restore created, deepest first.
    made: Vec<PathBuf>,
    /// The open directory that holds the lock. Locking the directory itself means that a rejected restore
    /// leaves no lock file behind.
    locked: File,
}

/// The secret of the old cluster.
#[derive(Debug, Clone)]
pub(super) struct OldSecret {
    pub path: PathBuf,
    pub secret: Secret,
}

impl RestoreDirectory {
    /// Locks the data directory, creating it if necessary. Fails if it is a directory that a restore must not
    /// modify.
    pub fn open(path: &Path, disks: &[PathBuf]) -> Result<RestoreDirectory> {
        let made = path.ancestors().take_while(|above| !above.exists()).map(Path::to_owned).collect();
        fs::create_dir_all(path).map_err(about(path))?;
        let locked = File::open(path).map_err(about(path))?;
        if !lock(&locked).map_err(about(path))? {
            return Err(Error::OtherRestore(path.to_owned()));
        }
        let data = RestoreDirectory { path: path.to_owned(), made, locked };
        let secret = path.join(SECRET);
        if !data.awaits_setup() {
            check_owner(if secret.exists() { &secret } else { path })?;
        }
        data.check_kind(disks)?;
        // `eggsctl up` does not start while a restore's temporary folder exists, so remove a leftover folder
        // even if this restore is then rejected.
        data.remove_work()?;
        data.check_stores()?;
        Ok(data)
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns whether this is the data directory of the packaged services and they have no secret there yet,
    /// as on a reinstalled system. In that case the owners of the directory and the disks do not matter,
    /// because `eggsctl host init` must be run next, and it transfers ownership to the services.
    pub fn awaits_setup(&self) -> bool {
        let is_used = self.path.join(SECRET).metadata().is_ok_and(|secret| secret.uid() != 0);
        self.path == Path::new(PACKAGED_DATA) && !is_used
    }

    /// Fails if a metadata store of the old cluster is in use or cannot be moved.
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

    /// Fails if the old cluster's metadata stores look complete, unless `backup` has changes that they lack.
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

    /// Returns the paths of the old cluster's metadata stores, whether or not they are intact.
    pub fn stores(&self) -> Vec<PathBuf> {
        self.existing(&STORES)
    }

    /// Returns the disks that exist in the folders where `eggsctl up` creates disks.
    pub fn own_disks(&self) -> Vec<PathBuf> {
        let folders = self.hosts().into_iter().filter_map(|host| host.join(DISKS).read_dir().ok());
        let folders = folders.flatten().flatten().map(|entry| entry.path());
        let mut disks =
            folders.filter(|folder| eggs_blockd::offline::peek(folder).is_some()).collect::<Vec<_>>();
        disks.sort();
        disks
    }

    /// Loads the old cluster's secret from the file that the user `named`, or otherwise from the data
    /// directory.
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

    /// Creates the temporary folder in which the new stores are built.
    pub fn work_folder(&self) -> Result<Arc<WorkFolder>> {
        WorkFolder::create(self.path.join(WORK))
    }

    /// Moves the remains of the old cluster into folders named `aside`, and installs the new stores and the
    /// secret. The changes are durable when this function returns.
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
        // Move the `copies` folders aside last. If the restore must be repeated, it may need the cluster
        // secret that they contain, which may also be the only correct copy.
        for copies in self.existing(&[COPY_OF_SECRET]).iter().filter_map(|copy| copy.parent()) {
            move_aside(copies, aside).map_err(about(copies))?;
        }
        if is_closed {
            // Record next to the secret that the cluster is closed (requires authentication), because
            // `eggsctl host init` looks for that setting there.
            Secret::load(&own)?.gate().learn_closed();
        }
        Ok(())
    }

    /// Removes the work folder that a killed restore left behind.
    fn remove_work(&self) -> Result {
        let path = self.path.join(WORK);
        match fs::remove_dir_all(&path) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(about(&path)(error)),
            _ => Ok(()),
        }
    }

    /// Fails if the directory belongs to something other than a cluster, or was written by a newer version.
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
            // An interrupted restore may have left nothing but its `before-restore-` folder.
            let is_aside = name.as_encoded_bytes().starts_with(REPLACED_PREFIX.as_bytes());
            if !is_aside && !IGNORED_ENTRIES.iter().any(|neutral| name == **neutral) {
                let problem = Problem::Foreign { example: name.to_string_lossy().into_owned() };
                return Err(Error::Directory(DirectoryError { path: self.path.clone(), problem }));
            }
        }
        Ok(())
    }

    /// Returns the data directory and the host folders that `eggsctl up --replicas` may have created in it.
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

impl Drop for RestoreDirectory {
    fn drop(&mut self) {
        // Make the removal of the work folder durable. If the folder reappeared after a power failure,
        // `eggsctl up` would not start.
        let _ = self.locked.sync_all();
        // `remove_dir` removes only empty folders, so a folder with contents is kept.
        let _ = self.made.iter().try_for_each(fs::remove_dir);
    }
}

/// Fails if a read-only restore into `path` would move or modify anything: the directory must be empty and
/// outside the disks.
pub(super) fn check_unused(path: &Path, disks: &[PathBuf]) -> Result {
    let mut entries = path.read_dir().into_iter().flatten().flatten();
    let is_used = entries.any(|entry| entry.file_name() != WORK && entry.file_name() != "lost+found");
    let existing = path.ancestors().find_map(|above| above.canonicalize().ok()).unwrap_or_default();
    let is_on_disk =
        disks.iter().any(|disk| disk.canonicalize().is_ok_and(|disk| existing.starts_with(disk)));
    if is_used || is_on_disk { Err(Error::NotEmpty(path.to_owned())) } else { Ok(()) }
}

/// Returns the name of the folders into which the restore that creates `cluster` moves the files that it
/// replaces.
pub(super) fn aside_name(cluster: ClusterId) -> String {
    format!("{REPLACED_PREFIX}{:.8}", cluster.to_string())
}

/// Fails if this process runs as root and `path` belongs to another user. The services run as that user, and
/// could not open files that root creates.
pub(super) fn check_owner(path: &Path) -> Result {
    let owner = path.metadata().map_err(about(path))?.uid();
    if rustix::process::geteuid().is_root() && owner != 0 {
        Err(Error::OtherUser { path: path.to_owned(), owner })
    } else {
        Ok(())
    }
}

/// Locks `file`, retrying briefly. Returns false if another process holds the lock.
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

/// Returns whether a metadata daemon's data directory looks complete, and so may contain changes that no
/// backup has. Only starting the daemon can show whether its snapshots are intact.
fn looks_complete(store: &Path, kind: &str) -> bool {
    let has_log = store.join("log").read_dir().is_ok_and(|mut files| files.next().is_some());
    let is_whole = || match DataDirectory::peek(store, kind) {
        Ok(cluster) => cluster.is_some() && !eggs_consensus::is_log_damaged(store),
        Err(error) => matches!(error.problem, Problem::NewerFormat { .. }),
    };
    has_log && has_run(store) && is_whole()
}

/// Returns whether a metadata daemon has ever been started from this data directory, by looking for files
/// that only a start creates. Any one of them is enough, because the user may have deleted another.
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

/// Moves `path` into a sibling folder named `aside`, which keeps it on the same file system.
fn move_aside(path: &Path, aside: &str) -> io::Result<()> {
    let (Some(folder), Some(name)) = (path.parent(), path.file_name()) else { return Ok(()) };
    let aside = folder.join(aside);
    fs::create_dir_all(&aside)?;
    fs::rename(path, aside.join(name))?;
    sync(&aside)?;
    sync(folder)
}

/// Writes `secret` to the work folder and then renames it to `path`, so that no process can read a partially
/// written secret.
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
