//! With several hosts, each has copies of the files at the top of the data directory, so that the loss of
//! none of them stops the cluster.
//!
//! A file at the top that is whole always wins: that is how people replace the secret.

use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind, Read as _, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use crate::layout::Layout;
use crate::manifest::{self, Manifest};

/// In the folder of a host. Directly in that, the copies would make it look like a data directory.
const FOLDER: &str = "copies";
/// More than a `cluster.toml` of the most disks with the longest paths.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// A file that has copies.
#[derive(Clone, Copy)]
pub(crate) struct Kept {
    pub name: &'static str,
    is_whole: fn(&[u8]) -> bool,
}

const FORMAT: Kept =
    Kept { name: "FORMAT", is_whole: |bytes| !eggs_daemon::directory::is_damaged_format(bytes) };
const MANIFEST: Kept = Kept { name: manifest::FILE, is_whole: |bytes| !Manifest::is_damaged(bytes) };
/// `FORMAT` is written last, because it says which cluster the others are of.
const ALL: [Kept; 5] = [
    Kept { name: "secret.closed", is_whole: |_| true },
    Kept { name: "secret.upgraded", is_whole: |_| true },
    Kept { name: "secret", is_whole: eggs_daemon::secret::is_secret },
    MANIFEST,
    FORMAT,
];

impl Kept {
    /// `None` if it is missing or damaged in this folder.
    fn read(self, folder: &Path) -> Option<Vec<u8>> {
        let mut bytes = Vec::new();
        File::open(folder.join(self.name)).ok()?.take(FILE_BYTES_MAX).read_to_end(&mut bytes).ok()?;
        (self.is_whole)(&bytes).then_some(bytes)
    }

    fn is_lost(self, data: &Path) -> bool {
        let opened = File::open(data.join(self.name));
        !opened.is_err_and(|error| error.kind() == ErrorKind::PermissionDenied) && self.read(data).is_none()
    }

    /// What most of these folders have.
    fn most_common(self, folders: &[PathBuf]) -> Option<Vec<u8>> {
        let all = folders.iter().filter_map(|folder| self.read(folder)).collect::<Vec<_>>();
        all.iter().max_by_key(|one| all.iter().filter(|other| other == one).count()).cloned()
    }

    /// Replaces it as a whole, durably.
    pub fn write(self, folder: &Path, bytes: &[u8]) -> io::Result<()> {
        let new = folder.join(format!("{}.new", self.name));
        // One that a crash has left may have another mode.
        let _ = fs::remove_file(&new);
        let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&new)?;
        file.write_all(bytes)?;
        file.sync_all()?;
        fs::rename(&new, folder.join(self.name))?;
        File::open(folder)?.sync_all()
    }
}

/// The files at the top that are missing or damaged, with the contents of their copies.
pub(crate) fn lost(data: &Path) -> Vec<(Kept, Vec<u8>)> {
    let folders = folders(data);
    let lost = ALL.into_iter().filter(|file| file.is_lost(data));
    lost.filter_map(|file| Some((file, file.most_common(&folders)?))).collect()
}

/// The `cluster.toml` at the top, or else its copy.
pub(crate) fn manifest(data: &Path) -> Option<Manifest> {
    let copy = || MANIFEST.is_lost(data).then(|| MANIFEST.most_common(&folders(data))).flatten();
    match copy() {
        Some(bytes) => Manifest::parse(&bytes).ok(),
        None => Manifest::read(data).ok().flatten(),
    }
}

/// Brings the copies of all hosts up to date. A host without room does not keep the cluster from running.
pub(crate) fn refresh(layout: &Layout) {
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

fn refresh_host(host: &Path, files: &[(Kept, Vec<u8>)]) -> io::Result<()> {
    let folder = host.join(FOLDER);
    if !folder.is_dir() {
        fs::create_dir(&folder)?;
        File::open(host)?.sync_all()?;
    }
    let mut stale = files.iter().filter(|(file, bytes)| file.read(&folder).as_ref() != Some(bytes));
    stale.try_for_each(|(file, bytes)| file.write(&folder, bytes))
}

/// Removes the copies of a cluster that was in this directory before.
pub(crate) fn remove(data: &Path) -> io::Result<()> {
    let folders = Layout::host_folders(data).map(|host| host.join(FOLDER));
    folders.filter(|folder| folder.exists()).try_for_each(fs::remove_dir_all)
}

/// The folders with copies of this directory's files, and not of another cluster's.
fn folders(data: &Path) -> Vec<PathBuf> {
    let all = Layout::host_folders(data).map(|host| host.join(FOLDER)).collect::<Vec<_>>();
    let Some(format) = FORMAT.read(data).or_else(|| FORMAT.most_common(&all)) else { return Vec::new() };
    all.into_iter().filter(|folder| FORMAT.read(folder).as_ref() == Some(&format)).collect()
}
