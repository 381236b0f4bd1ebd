//! Purges that the registry checks before they begin. Purges by users with grants are checked (GC-13), and
//! purges by any login are checked against locked snapshots (BK-7).

use eggs_proto::{CrossdirError, ServiceError, pb};

/// Returns the deleted entry that the registry is asked to check before it is purged.
pub fn entry(op: &pb::PurgeInode) -> pb::DeadEntry {
    pb::DeadEntry { directory: op.directory, name: op.name.clone(), died_at: op.died_at, target: op.target }
}

/// Applies the result of the registry's check to the purge. The purge then keeps the instants of all
/// snapshots readable, regardless of which snapshots its sender listed.
///
/// # Errors
/// Returns the error to send for a new request if its entry is still needed or does not exist.
pub fn guard(op: &mut pb::PurgeInode, checked: pb::PurgeCheck) -> Result<(), pb::Error> {
    let pb::PurgeCheck { mut spared, pinned, .. } = checked;
    // The reply to a check for locked snapshots contains no instants if nothing is locked.
    if !pinned.is_empty() {
        // A removal request from a 0.3.0 janitor must not be turned into a purge, because a purge removes
        // object versions.
        if op.removal.as_ref().is_some_and(|order| order.pins_read_at != 0 && !order.knows_versions) {
            return Err(CrossdirError::UnsupportedVersion.with("the janitor needs the new version"));
        }
        op.removal = Some(pb::Removal { pinned, ..pb::Removal::default() });
    }
    match spared.pop() {
        None => Ok(()),
        Some(spared) if spared.need.is_empty() => Err(CrossdirError::NotFound.bare()),
        Some(spared) => Err(pb::Error { message: spared.message, ..CrossdirError::Malformed.bare() }),
    }
}
