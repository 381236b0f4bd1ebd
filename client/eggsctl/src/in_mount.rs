//! Maps local paths in mounts to cluster paths. Commands take cluster paths, but users also type the local
//! paths under which their other programs see the files.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use eggs_mount::{Mounted, split_source};
use eggs_trees::ClusterPath;
use eggs_trees::path::IN_CLUSTER;

/// The virtual history directories that a mount adds. Other names in `.eggs` are real entries.
const HISTORY: [&str; 3] = [".eggs/at", ".eggs/snapshots", ".eggs/dead"];

/// A local path in a mount, resolved to its path in the cluster.
#[derive(Debug)]
pub struct InMount {
    pub path: ClusterPath,
    mountpoint: PathBuf,
    /// The cluster addresses that the mount was started with.
    addresses: Vec<String>,
    is_history: bool,
}

impl InMount {
    /// Resolves an absolute local path. Returns `None` if it is not in a mount, or if its path in the cluster
    /// is the same.
    pub fn find(local: &[u8]) -> Option<InMount> {
        InMount::at(Path::new(OsStr::from_bytes(local))).filter(|found| found.path.as_bytes() != local)
    }

    /// Resolves `local` by reading only the mount table, so that a hanging mount cannot block the lookup.
    fn at(local: &Path) -> Option<InMount> {
        let mounted =
            Mounted::over(local).ok()?.filter(|mounted| mounted.is_ours() && !mounted.is_guard())?;
        InMount::of(local, &mounted.mountpoint, &mounted.source, &mounted.root)
    }

    /// Resolves a path relative to the working directory. Returns `None` if the path is explicitly marked as
    /// a cluster path.
    pub fn find_relative(typed: &OsStr) -> Option<InMount> {
        if typed.as_bytes().starts_with(IN_CLUSTER.as_bytes()) {
            return None;
        }
        let local = joined(std::env::current_dir().ok()?, Path::new(typed));
        InMount::at(&local)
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
            mountpoint: mountpoint.to_owned(),
            addresses: addresses.split(',').map(str::to_owned).collect(),
            is_history: HISTORY.iter().any(|view| inner.starts_with(view)),
        })
    }

    /// Returns whether the mount belongs to the cluster with these addresses.
    pub fn is_of(&self, shuckle: &[String]) -> bool {
        self.addresses.iter().any(|address| shuckle.contains(address))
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
