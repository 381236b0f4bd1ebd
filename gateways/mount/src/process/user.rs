//! The identity of this process's user, who may be root only in a user namespace (`unshare -Urm`), and the
//! default locations of that user's mount files.

use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;

use rustix::process::geteuid;

/// Returns whether this process runs as root, and the given system directory belongs to that root user. In a
/// user namespace, it may not.
pub(crate) fn is_root_of(directory: &str) -> bool {
    geteuid().is_root() && !std::fs::metadata(directory).is_ok_and(|found| found.uid() != 0)
}

/// Returns the default log file for this user's mounts, or `None` if the user has no home directory.
pub fn default_log() -> Option<PathBuf> {
    Some(folder("/var/log", "XDG_STATE_HOME", ".local/state")?.join("eggsfs/mount.log"))
}

/// Returns the default directory in which this user's mounts keep unpublished data.
pub fn default_cache() -> PathBuf {
    folder("/var/cache", "XDG_CACHE_HOME", ".cache").unwrap_or_else(std::env::temp_dir).join("eggsfs")
}

fn folder(of_root: &str, variable: &str, in_home: &str) -> Option<PathBuf> {
    if is_root_of("/var") {
        return Some(of_root.into());
    }
    let set = |name: &str| std::env::var_os(name).map(PathBuf::from).filter(|path| path.is_absolute());
    set(variable).or_else(|| Some(set("HOME")?.join(in_home)))
}

/// Parses the lines of `uid_map` or `gid_map`. Each has the first id in this namespace, the first id outside
/// it, and the length of the range.
fn ranges(map: &str) -> Vec<[u32; 3]> {
    let map = std::fs::read_to_string(format!("/proc/self/{map}")).unwrap_or_default();
    let numbers: Vec<u32> = map.split_whitespace().filter_map(|number| number.parse().ok()).collect();
    numbers.as_chunks().0.to_vec()
}

/// Returns the user's id outside the user namespace. This distinguishes users who are each root in their own
/// namespace.
pub(crate) fn outer_uid() -> u32 {
    let user = geteuid().as_raw();
    ranges("uid_map").into_iter().find(|[inner, ..]| *inner == user).map_or(user, |[_, outer, _]| outer)
}

/// Returns the user and the group of this user namespace, if each is the only one mapped. The kernel does not
/// let programs in the namespace change a file with another owner, so these should be shown as the owners of
/// all files.
pub fn only_owner() -> (Option<u32>, Option<u32>) {
    let only = |map| if let [[id, _, 1]] = ranges(map)[..] { Some(id) } else { None };
    (only("uid_map"), only("gid_map"))
}
