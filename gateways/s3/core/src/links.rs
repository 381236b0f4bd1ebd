//! Decides which symbolic links are followed: only relative links whose targets stay within their bucket.

use bytes::Bytes;

use crate::key;

/// Maximum number of links on the path of one key, as in Linux.
pub const LINKS_MAX: usize = 40;
pub const PARENT: &[u8] = b"..";

/// Splits the target of a link into names, which may include [`PARENT`]. Returns `None` for a name that no
/// key may contain, and for an absolute target, whose meaning depends on where the cluster is mounted.
pub fn target_names(target: &Bytes) -> Option<Vec<Bytes>> {
    if target.is_empty() || target.starts_with(b"/") {
        return None;
    }
    let names = target.split(|&byte| byte == b'/').filter(|name| !matches!(*name, b"" | b"."));
    let checked = names.map(|name| {
        let is_valid = name == PARENT || key::of_name(name, false).is_some();
        is_valid.then(|| target.slice_ref(name))
    });
    checked.collect()
}

/// Returns whether a listing that enters the directory `target` would meet one of the links that it has
/// already followed, and so never end. `holders` are the directories that contain those links.
pub fn leads_back(target: &[Bytes], holders: &[Vec<Bytes>]) -> bool {
    holders.iter().any(|holder| holder.starts_with(target))
}
