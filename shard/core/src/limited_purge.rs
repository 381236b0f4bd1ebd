//! Purges by users with grants (GC-13, ADR 0057).
//!
//! Such a user cannot see all that needs an entry, and no shard can. So the leader asks the registry about
//! the [`entries`] of a request, and logs the answer with the user's reach.

use eggs_machine::Table;
use eggs_proto::pb::write_op::Op;
use eggs_proto::{InodeId, ShardError, pb};

use crate::context::Stop;
use crate::removal::still_needed;
use crate::rights::Rights;
use crate::schema::{self, Key, ShardTable};

/// The hard links of a file that one operation looks at. Further ones count as foreign.
const LINKS_MAX: usize = 128;

/// The entries that a request would purge.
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

/// Refuses to purge what is still needed. Otherwise the purge keeps the instants of all snapshots readable,
/// whichever the user has named.
pub(crate) fn check(view: &dyn Table, rights: Rights<'_>, op: &mut pb::Purge) -> Result<(), Stop> {
    // Commands have no answer below level 4.
    let Some(checked) = &rights.reach.purges else { return Ok(()) };
    unless_spared(op, checked)?;
    if InodeId(op.directory).is_anchor() && has_foreign_link(view, rights, op.directory)? {
        return Err(still_needed("another hard link keeps this version").into());
    }
    op.removal = Some(pb::Removal { pinned: checked.pinned.clone(), ..pb::Removal::default() });
    Ok(())
}

/// The refusal of a purge whose entry the registry's answer names.
pub(crate) fn unless_spared(op: &pb::Purge, checked: &pb::PurgeCheck) -> Result<(), pb::Error> {
    let entry = Some(entry(op));
    match checked.spared.iter().find(|spared| spared.entry == entry) {
        // The entry may have been made since the check, even by this command.
        Some(spared) if spared.need.is_empty() => Err(ShardError::NotFound.into()),
        Some(spared) => Err(still_needed(&spared.message)),
        None => Ok(()),
    }
}

/// A file that was linked before a grant can have names outside the area. Only the shard of its anchor knows
/// them all.
fn has_foreign_link(view: &dyn Table, rights: Rights<'_>, anchor: u64) -> Result<bool, Stop> {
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
