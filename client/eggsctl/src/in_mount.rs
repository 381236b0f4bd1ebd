//! Maps local paths in mounts to cluster paths, because users type the paths under which their other programs see
//! the files.
//!
//! A relative path can only be local. An absolute path may also be a path in the cluster, and keeps that meaning
//! wherever the cluster has or had a directory at the mountpoint's path (ADR 0097).

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use eggs_client::Client;
use eggs_mount::{Mounted, split_source};
use eggs_proto::pb::StoreKind;
use eggs_proto::{InodeId, Time};
use eggs_trees::ClusterPath;
use eggs_trees::path::IN_CLUSTER;
use parking_lot::Mutex;

/// The virtual history directories that a mount adds. Other names in `.eggs` are real entries.
const HISTORY: [&str; 3] = [".eggs/at", ".eggs/snapshots", ".eggs/dead"];

/// The absolute operands that are read as local paths.
static LOCAL_OPERANDS: Mutex<Vec<OsString>> = Mutex::new(Vec::new());
/// The operands that were resolved in mounts.
static USED: Mutex<Vec<InMount>> = Mutex::new(Vec::new());

/// Returns the operands that were resolved in mounts.
pub fn used() -> Vec<InMount> {
    USED.lock().clone()
}

/// Fails for an operand that was typed as `.` or `..`. Like `rm` and `mv`, commands refuse to remove those, because
/// the pattern `.*` matches them in some shells.
pub fn check_removable(path: &ClusterPath) -> Result<(), &'static str> {
    let is_dots = USED.lock().iter().any(|used| used.is_dots && used.path.as_bytes() == path.as_bytes());
    if is_dots { Err("'.' and '..' cannot be removed or moved") } else { Ok(()) }
}

/// Returns `path` as a local path, spelled like the operand in a mount below which it was found. Other programs can
/// then use the path.
pub fn as_typed(operands: &[InMount], path: Vec<u8>) -> Vec<u8> {
    let local = |operand: &InMount| {
        let below = Path::new(OsStr::from_bytes(&path))
            .strip_prefix(OsStr::from_bytes(operand.path.as_bytes()))
            .ok()?;
        Some(if below.as_os_str().is_empty() { operand.typed.clone() } else { operand.typed.join(below) })
    };
    operands.iter().find_map(local).map_or(path, |local| local.into_os_string().into_encoded_bytes())
}

/// Makes [`InMount::of_operand`] read this absolute operand as a local path.
pub fn read_as_local(typed: &OsStr) {
    LOCAL_OPERANDS.lock().push(typed.to_owned());
}

/// Returns the absolute paths among `arguments` that are in mounts and have another path in the cluster.
pub fn absolute_operands(arguments: &[OsString]) -> Vec<(&OsStr, InMount)> {
    let mut mounts = Mounted::all().unwrap_or_default();
    mounts.retain(Mounted::is_ours);
    let is_in_mount =
        |typed: &&OsString| mounts.iter().any(|mount| Path::new(typed).starts_with(&mount.mountpoint));
    let found = arguments.iter().filter(is_in_mount);
    found.filter_map(|typed| Some((typed.as_os_str(), InMount::find(typed.as_bytes())?))).collect()
}

/// A local path in a mount, resolved to its path in the cluster.
#[derive(Debug, Clone)]
pub struct InMount {
    pub path: ClusterPath,
    local: PathBuf,
    typed: PathBuf,
    /// The operand was `.` or `..`, or has ended in one of them.
    is_dots: bool,
    pub mountpoint: PathBuf,
    /// The cluster addresses that the mount was started with.
    pub addresses: Vec<String>,
    /// A read-only mount may show a past instant.
    pub is_read_only: bool,
    is_history: bool,
}

impl InMount {
    /// Resolves an absolute local path. Returns `None` if it is not in a mount, or if its path in the cluster
    /// is the same.
    pub fn find(local: &[u8]) -> Option<InMount> {
        InMount::at(Path::new(OsStr::from_bytes(local))).filter(|found| found.path.as_bytes() != local)
    }

    /// Resolves an operand that stands for a path in the cluster, if it is to be read as a local path.
    pub fn of_operand(typed: &OsStr) -> Option<InMount> {
        let is_local = match typed.as_bytes() {
            [] => false,
            [b'/', ..] => LOCAL_OPERANDS.lock().iter().any(|local| local == typed),
            relative => !relative.starts_with(IN_CLUSTER.as_bytes()),
        };
        is_local.then(|| InMount::find_local(typed)).flatten()
    }

    /// Returns the path in the cluster, and records that the command must use the cluster of this mount.
    pub fn take(self) -> Result<ClusterPath, String> {
        if self.is_history {
            return Err(self.advice());
        }
        USED.lock().push(self.clone());
        Ok(self.path)
    }

    /// Resolves `local` by reading only the mount table, so that a hanging mount cannot block the lookup.
    fn at(local: &Path) -> Option<InMount> {
        let mounted =
            Mounted::over(local).ok()?.filter(|mounted| mounted.is_ours() && !mounted.is_guard())?;
        let found = InMount::of(local, &mounted.mountpoint, &mounted.source, &mounted.root)?;
        Some(InMount { is_read_only: mounted.read_only, ..found })
    }

    /// Resolves a local path, which may be relative to the working directory.
    pub fn find_local(typed: &OsStr) -> Option<InMount> {
        let mut found = InMount::at(&joined(std::env::current_dir().ok()?, Path::new(typed)))?;
        let last = typed.as_bytes().rsplit(|&byte| byte == b'/').find(|name| !name.is_empty());
        found.typed = typed.into();
        found.is_dots = matches!(last, Some(b"." | b".."));
        if found.is_dots || typed.as_bytes().ends_with(b"/") {
            found.path = as_directory(&found.path);
        }
        Some(found)
    }

    /// Maps `local` to a cluster path, given the mount that contains it. `root` is `/` except in a bind
    /// mount.
    fn of(local: &Path, mountpoint: &Path, source: &str, root: &Path) -> Option<InMount> {
        let (addresses, top) = split_source(source.as_bytes());
        let below = local.strip_prefix(mountpoint).ok()?;
        let mut path = PathBuf::from(OsStr::from_bytes(top));
        let inner = root.strip_prefix("/").ok()?.join(below);
        path.extend(&inner);
        let addresses = String::from_utf8_lossy(addresses.unwrap_or_default());
        Some(InMount {
            path: ClusterPath::typed(path.as_os_str()).ok()?,
            local: local.to_owned(),
            typed: local.to_owned(),
            is_dots: false,
            mountpoint: mountpoint.to_owned(),
            addresses: addresses.split(',').map(str::to_owned).collect(),
            is_read_only: false,
            is_history: HISTORY.iter().any(|view| inner.starts_with(view)),
        })
    }

    /// Returns whether the mount belongs to the cluster with these addresses.
    pub fn is_of(&self, shuckle: &[String]) -> bool {
        self.addresses.iter().any(|address| shuckle.contains(address))
    }

    /// Returns whether the mount belongs to the cluster of `client`, under any of its addresses.
    pub async fn is_of_cluster(&self, client: &Client) -> bool {
        if self.is_of(&client.options().shuckle) {
            return true;
        }
        let stores = client.cluster_map().await.map(|map| map.stores).unwrap_or_default();
        stores
            .iter()
            .any(|store| store.kind() == StoreKind::StoreShuckle && self.addresses.contains(&store.address))
    }

    /// Returns the directory through which the operand leads, as a path in the cluster and as a local path.
    pub fn directory(&self) -> (ClusterPath, &Path) {
        match self.local.parent() {
            Some(above) if !self.path.means_directory() && self.local != self.mountpoint => {
                (self.path.parent(), above)
            }
            _ => (self.path.clone(), &self.local),
        }
    }

    /// Returns whether the symbolic links on the way to the operand lead to the same directory in the cluster as on
    /// this host. An absolute link, or one that leaves the mount, may not.
    pub async fn links_agree(&self, client: &Client) -> bool {
        let (directory, local) = self.directory();
        // The directory may be a deleted one, but then its nearest existing ancestor decides.
        let locals = local.ancestors().take_while(|local| local.starts_with(&self.mountpoint));
        let directories = std::iter::successors(Some(directory), |below| Some(below.parent()));
        for (directory, local) in directories.zip(locals) {
            let Ok(real) = client.at(Time::ZERO).real_path(directory.as_bytes()).await else { continue };
            // Only this case reads from the mount.
            let here =
                || InMount::at(&local.canonicalize().ok()?).filter(|here| here.mountpoint == self.mountpoint);
            return real[..] == *directory.as_bytes()
                || here().is_some_and(|here| real[..] == *here.path.as_bytes());
        }
        true
    }

    pub fn advice(&self) -> String {
        if self.is_history {
            return "that view of history exists only in mounts: specify the normal path, and use --at or `eggsctl undelete`".to_owned();
        }
        format!(
            "that is in the mount {}, and its path in the cluster is {}",
            self.mountpoint.display(),
            self.path
        )
    }
}

/// Returns the inode at `path` in the cluster. If there is none, returns an inode that the first missing name has had,
/// a directory if possible.
pub async fn current_or_former(client: &Client, path: &ClusterPath) -> eggs_client::Result<Option<InodeId>> {
    let mut prefix = ClusterPath::root();
    let mut inode = InodeId::ROOT;
    for name in path.components() {
        prefix = prefix.join(name);
        inode = match client.resolve(&prefix).await {
            Ok(inode) => inode,
            Err(error) if error.refusal().is_none() => return Err(error),
            Err(_) => {
                return former(client, &prefix)
                    .await
                    .or_else(|error| error.refusal().map(|_| None).ok_or(error));
            }
        };
    }
    Ok(Some(inode))
}

async fn former(client: &Client, path: &ClusterPath) -> eggs_client::Result<Option<InodeId>> {
    let mut deaths = client.list_deaths(path, Time::ZERO).await?;
    let mut found = None;
    while found.is_none_or(InodeId::is_file)
        && let Some(death) = deaths.next().await?
    {
        found = Some(death.target);
    }
    Ok(found)
}

/// Returns `path` as if it had been typed without a slash at its end.
pub fn as_name(path: &ClusterPath) -> ClusterPath {
    path.name().map_or_else(|| path.clone(), |name| path.parent().join(name))
}

/// Returns `path` as if it had been typed with a slash at its end.
pub fn as_directory(path: &ClusterPath) -> ClusterPath {
    ClusterPath::parse(&[path.as_bytes(), b"/"].concat()).unwrap_or_else(|_| path.clone())
}

/// Joins `relative` to `working_directory`, resolving only leading `..` components. A later `..` may follow a
/// symlink, whereas `working_directory` never contains one.
fn joined(mut working_directory: PathBuf, mut relative: &Path) -> PathBuf {
    while let Ok(rest) = relative.strip_prefix("..") {
        working_directory.pop();
        relative = rest;
    }
    working_directory.join(relative)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mount_path_maps_to_cluster_path() {
        let of =
            |local, source, root| InMount::of(Path::new(local), Path::new("/mnt"), source, Path::new(root));
        for (local, source, root, path) in [
            ("/mnt/a/f", "h:1:/", "/", "/a/f"),
            ("/mnt/f", "h:1:/mnt", "/", "/mnt/f"),
            ("/mnt/.eggs/a.egg", "h:1:/", "/", "/.eggs/a.egg"),
            ("/mnt/.eggs/at", "h:1:/", "/bound", "/bound/.eggs/at"),
            ("/mnt", "h:1:/team", "/", "/team"),
            ("/mnt/f", "g:1,h:1:/team", "/bound", "/team/bound/f"),
        ] {
            let found = of(local, source, root).unwrap();
            assert_eq!(
                found.advice(),
                format!("that is in the mount /mnt, and its path in the cluster is {path}")
            );
            assert!(found.is_of(&["h:1".to_owned()]) && !found.is_of(&["h:2".to_owned()]));
        }
        assert!(of("/mnt/.eggs/at/1h/f", "h:1:/", "/").unwrap().advice().contains("--at"));
    }

    #[test]
    fn only_leading_dot_dot_is_resolved() {
        for (relative, local) in
            [("f", "/m/a/f"), ("../f", "/m/f"), ("../../..", "/"), ("l/../f", "/m/a/l/../f")]
        {
            assert_eq!(joined("/m/a".into(), Path::new(relative)), Path::new(local));
        }
    }
}
