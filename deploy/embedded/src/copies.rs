//! Backup copies of the files at the top of the data directory. With several hosts, each host keeps copies,
//! so that losing any of these files does not stop the cluster.
//!
//! An intact file at the top always takes precedence over its copies. This is how users replace the secret.

use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind, Read as _, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use crate::layout::ClusterLayout;
use crate::manifest::{self, Manifest};

/// The subfolder of a host's folder that holds the copies. Placing them directly in the host's folder would
/// make it look like a data directory.
const FOLDER: &str = "copies";
/// Maximum file size. It exceeds a `cluster.toml` with the maximum number of disks and the longest paths.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// A top-level file of the data directory, of which each host keeps a backup copy.
#[derive(Clone, Copy)]
pub(crate) struct BackedUpFile {
    pub name: &'static str,
    is_whole: fn(&[u8]) -> bool,
}

const FORMAT: BackedUpFile =
    BackedUpFile { name: "FORMAT", is_whole: |bytes| !eggs_daemon::directory::is_damaged_format(bytes) };
const MANIFEST: BackedUpFile =
    BackedUpFile { name: manifest::FILE, is_whole: |bytes| !Manifest::is_damaged(bytes) };
/// All files that have backup copies. `FORMAT` is written last, because it identifies the cluster that the
/// other files belong to.
const ALL: [BackedUpFile; 5] = [
    BackedUpFile { name: "secret.closed", is_whole: |_| true },
    BackedUpFile { name: "secret.upgraded", is_whole: |_| true },
    BackedUpFile { name: "secret", is_whole: eggs_daemon::secret::is_secret },
    MANIFEST,
    FORMAT,
];

impl BackedUpFile {
    /// Reads the file from this folder. Returns `None` if it is missing or damaged.
    fn read(self, folder: &Path) -> Option<Vec<u8>> {
        let mut bytes = Vec::new();
        File::open(folder.join(self.name)).ok()?.take(FILE_BYTES_MAX).read_to_end(&mut bytes).ok()?;
        (self.is_whole)(&bytes).then_some(bytes)
    }

    fn is_lost(self, data: &Path) -> bool {
        let opened = File::open(data.join(self.name));
        !opened.is_err_and(|error| error.kind() == ErrorKind::PermissionDenied) && self.read(data).is_none()
    }

    /// Returns the contents that most of these folders have for the file.
    fn most_common(self, folders: &[PathBuf]) -> Option<Vec<u8>> {
        let all = folders.iter().filter_map(|folder| self.read(folder)).collect::<Vec<_>>();
        all.iter().max_by_key(|one| all.iter().filter(|other| other == one).count()).cloned()
    }

    /// Replaces the file atomically and durably.
    pub fn write(self, folder: &Path, bytes: &[u8]) -> io::Result<()> {
        let new = folder.join(format!("{}.new", self.name));
        // A temporary file left by a crash may have a different mode.
        let _ = fs::remove_file(&new);
        let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&new)?;
        file.write_all(bytes)?;
        file.sync_all()?;
        fs::rename(&new, folder.join(self.name))?;
        File::open(folder)?.sync_all()
    }
}

/// Returns the top-level files of the data directory that are missing or damaged, each with the contents of
/// its backup copies.
pub(crate) fn lost(data: &Path) -> Vec<(BackedUpFile, Vec<u8>)> {
    let folders = folders(data);
    let lost = ALL.into_iter().filter(|file| file.is_lost(data));
    lost.filter_map(|file| Some((file, file.most_common(&folders)?))).collect()
}

/// Reads the data directory's top-level `cluster.toml`, or its backup copy if that file is lost.
pub(crate) fn manifest(data: &Path) -> Option<Manifest> {
    let copy = || MANIFEST.is_lost(data).then(|| MANIFEST.most_common(&folders(data))).flatten();
    match copy() {
        Some(bytes) => Manifest::parse(&bytes).ok(),
        None => Manifest::read(data).ok().flatten(),
    }
}

/// Updates every host's backup copies of the data directory's top-level files. A host that is out of space
/// does not prevent the cluster from running.
pub(crate) fn refresh(layout: &ClusterLayout) {
    if layout.hosts == 1 {
        return;
    }
    let files = ALL.into_iter().filter_map(|file| Some((file, file.read(&layout.data)?))).collect::<Vec<_>>();
    for host in (0..layout.hosts).map(|host| layout.folder(host)) {
        if let Err(error) = refresh_host(&host, &files) {
            tracing::warn!(%error, host = %host.display(), "cannot keep copies of the secret and of cluster.toml");
        }
    }
}

fn refresh_host(host: &Path, files: &[(BackedUpFile, Vec<u8>)]) -> io::Result<()> {
    let folder = host.join(FOLDER);
    if !folder.is_dir() {
        fs::create_dir(&folder)?;
        File::open(host)?.sync_all()?;
    }
    let mut stale = files.iter().filter(|(file, bytes)| file.read(&folder).as_ref() != Some(bytes));
    stale.try_for_each(|(file, bytes)| file.write(&folder, bytes))
}

/// Removes the backup copies of top-level files that an earlier cluster left in this directory.
pub(crate) fn remove(data: &Path) -> io::Result<()> {
    let folders = ClusterLayout::host_folders(data).map(|host| host.join(FOLDER));
    folders.filter(|folder| folder.exists()).try_for_each(fs::remove_dir_all)
}

/// Returns the folders whose backup copies of top-level files belong to this directory's cluster.
fn folders(data: &Path) -> Vec<PathBuf> {
    let all = ClusterLayout::host_folders(data).map(|host| host.join(FOLDER)).collect::<Vec<_>>();
    let Some(format) = FORMAT.read(data).or_else(|| FORMAT.most_common(&all)) else { return Vec::new() };
    all.into_iter().filter(|folder| FORMAT.read(folder).as_ref() == Some(&format)).collect()
}
