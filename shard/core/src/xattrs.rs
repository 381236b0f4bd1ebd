//! Extended attributes of this shard's inodes: conditional changes, and their history.

use std::collections::BTreeMap;

use bytes::Bytes;
use eggs_proto::xattrs::{self, XattrError, find};
use eggs_proto::{ServiceError, ShardError, pb};

/// Validates the extended attributes of a new inode, and removes duplicate names.
pub(crate) fn of_new(more: pb::MoreAttributes) -> Result<pb::MoreAttributes, pb::Error> {
    Ok(pb::MoreAttributes { xattrs: xattrs::of_new(&more.xattrs).map_err(refused)?, ..more })
}

/// Removes the attributes in `remove`, then sets the ones in `set`.
pub(crate) fn change(
    xattrs: &mut Vec<pb::ExtendedAttribute>,
    remove: &[Bytes],
    set: &[pb::ExtendedAttribute],
) -> Result<(), pb::Error> {
    for name in remove {
        let at = find(xattrs, name).map_err(|_| ShardError::NoAttribute.with(name.escape_ascii()))?;
        xattrs.remove(at);
    }
    xattrs::set(xattrs, set).map_err(refused)
}

/// Converts an error using the exact wording of 0.1.0. Replicas store refusals in their rows, so an upgraded
/// replica must produce the same text as the others.
fn refused(error: XattrError) -> pb::Error {
    match error {
        XattrError::Name => ShardError::InvalidName.with("extended attribute"),
        XattrError::TooLarge => ShardError::TooLarge.with("extended attributes"),
    }
}

/// Fails unless all attributes in `with` are present and all in `without` are absent.
pub(crate) fn check(
    xattrs: &[pb::ExtendedAttribute],
    with: &[Bytes],
    without: &[Bytes],
) -> Result<(), pb::Error> {
    if let Some(name) = with.iter().find(|name| find(xattrs, name).is_err()) {
        return Err(ShardError::NoAttribute.with(name.escape_ascii()));
    }
    match without.iter().find(|name| find(xattrs, name).is_ok()) {
        Some(name) => {
            Err(ShardError::Exists.with(format_args!("extended attribute {}", name.escape_ascii())))
        }
        None => Ok(()),
    }
}

/// Returns what a change has replaced: the old values, and the names that are new.
pub(crate) fn replaced(
    before: &[pb::ExtendedAttribute],
    after: &[pb::ExtendedAttribute],
) -> Vec<pb::PastExtendedAttribute> {
    let past = |name: &Bytes, value| pb::PastExtendedAttribute { name: name.clone(), value };
    let stays = |old: &pb::ExtendedAttribute| find(after, &old.name).is_ok_and(|at| after[at] == *old);
    let old = before.iter().filter(|old| !stays(old)).map(|old| past(&old.name, Some(old.value.clone())));
    let new = after.iter().filter(|new| find(before, &new.name).is_err()).map(|new| past(&new.name, None));
    old.chain(new).collect()
}

/// Undoes a change to extended attributes by restoring the `replaced` values.
pub(crate) fn take_back(xattrs: &mut Vec<pb::ExtendedAttribute>, replaced: Vec<pb::PastExtendedAttribute>) {
    if replaced.is_empty() {
        return;
    }
    let mut all: BTreeMap<Bytes, Bytes> = xattrs.drain(..).map(|xattr| (xattr.name, xattr.value)).collect();
    for pb::PastExtendedAttribute { name, value } in replaced {
        match value {
            Some(value) => all.insert(name, value),
            None => all.remove(&name),
        };
    }
    xattrs.extend(all.into_iter().map(|(name, value)| pb::ExtendedAttribute { name, value }));
}
