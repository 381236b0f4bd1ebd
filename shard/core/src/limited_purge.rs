//! Checks the purges that users with grants request (GC-13, ADR 0057).
//!
//! Neither such a user nor any shard can see everything that still needs an entry. The leader therefore asks
//! the registry about the [`entries`] of a request, and logs the answer together with the limits of the
//! user's access (its reach).

use eggs_machine::Table;
use eggs_proto::pb::write_op::Op;
use eggs_proto::{InodeId, ShardError, pb};

use crate::context::OpError;
use crate::removal::still_needed;
use crate::rights::Rights;
use crate::schema::{self, Key, ShardTable};

/// Maximum number of a file's hard links that one operation examines. Any further links count as outside the
/// user's access areas.
const LINKS_MAX: usize = 128;

/// Returns the entries that a request would purge.
pub fn entries(write: &pb::Write) -> Vec<pb::DeadEntry> {
    let purged = |op: &pb::WriteOp| match &op.op {
        Some(Op::Purge(op)) => Some(entry(op)),
        _ => None,
    };
    write.ops.iter().filter_map(purged).collect()
}

fn entry(op: &pb::Purge) -> pb::DeadEntry {
    pb::DeadEntry { directory: op.directory, name: op.name.clone(), died_at: op.died_at, target: op.target }
}

/// Refuses to purge an entry that is still needed. Otherwise, adjusts the purge so that the instants of all
/// snapshots stay readable, regardless of which ones the user named.
pub(crate) fn check(view: &dyn Table, rights: Rights<'_>, op: &mut pb::Purge) -> Result<(), OpError> {
    // Below feature level 4, commands do not carry the registry's answer about which entries are still
    // needed.
    let Some(checked) = &rights.reach.purges else { return Ok(()) };
    unless_spared(op, checked)?;
    if InodeId(op.directory).is_anchor() && has_foreign_link(view, rights, op.directory)? {
        return Err(still_needed("another hard link keeps this version").into());
    }
    op.removal = Some(pb::Removal { pinned: checked.pinned.clone(), ..pb::Removal::default() });
    Ok(())
}

/// Refuses a purge if the registry's answer lists its entry as one that must be kept.
pub(crate) fn unless_spared(op: &pb::Purge, checked: &pb::PurgeCheck) -> Result<(), pb::Error> {
    let entry = Some(entry(op));
    match checked.spared.iter().find(|spared| spared.entry == entry) {
        // The entry may have been created since the check, even by this command.
        Some(spared) if spared.need.is_empty() => Err(ShardError::NotFound.into()),
        Some(spared) => Err(still_needed(&spared.message)),
        None => Ok(()),
    }
}

/// Returns whether the file has a hard link outside the user's access areas, which is possible if it was
/// linked before the grant. Only the shard of the file's hidden directory (anchor) knows all links.
fn has_foreign_link(view: &dyn Table, rights: Rights<'_>, anchor: u64) -> Result<bool, OpError> {
    let links = view.first_rows(schema::CHILD, anchor, LINKS_MAX + 1)?;
    for (key, _) in &links {
        if let Some(Key::Child(_, link)) = Key::parse(key)
            && rights.is_foreign(view, link.0)?
        {
            return Ok(true);
        }
    }
    Ok(links.len() > LINKS_MAX)
}
