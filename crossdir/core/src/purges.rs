//! Purges that the registry checks before they begin: those of users with grants (GC-13), and for locked
//! snapshots those of all logins (BK-7).

use eggs_proto::{CrossdirError, ServiceError, pb};

/// What the registry is asked about.
pub fn entry(op: &pb::PurgeInode) -> pb::DeadEntry {
    pb::DeadEntry { directory: op.directory, name: op.name.clone(), died_at: op.died_at, target: op.target }
}

/// Takes in the registry's answer. The purge then keeps the instants of all snapshots readable, whichever its
/// sender has named.
///
/// # Errors
/// The answer to a request that is new: its entry is still needed, or does not exist.
pub fn guard(op: &mut pb::PurgeInode, checked: pb::PurgeCheck) -> Result<(), pb::Error> {
    let pb::PurgeCheck { mut spared, pinned, .. } = checked;
    // An answer about locks has no instants while nothing is locked.
    if !pinned.is_empty() {
        // The order of a janitor of 0.3.0 must not become a purge, which takes versions.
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
