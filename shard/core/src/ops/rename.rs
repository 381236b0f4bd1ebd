//! Rename: renames an entry within its directory.

use eggs_proto::{InodeId, TransactionId, pb};

use crate::context::{Answer, ApplyContext, linked};
use crate::dead_edges::DeadEdgeRef;
use crate::versions::is_same_key;

pub(crate) fn apply(context: &mut ApplyContext<'_, '_>, op: &pb::Rename) -> Answer {
    let (directory, row) = context.directory(op.directory)?;
    let edge = context.free_edge(directory, &op.old_name, TransactionId(0))?;
    if op.old_name == op.new_name {
        // Renaming a name to itself is a no-op and replaces nothing, as with rename(2).
        return linked(edge.target, 0, edge.created_at);
    }
    if !is_same_key(&op.old_name, &op.new_name) {
        context.check_unlocked(edge.version)?;
    }
    let target = InodeId(edge.target);
    let old = context.replaceable(directory, &op.new_name, target, op.replace, TransactionId(0))?;
    // The inode lives on under its new name.
    let came_from = context.other_name(directory, &op.old_name);
    let went_to = context.other_name(directory, &op.new_name);
    context.unlink(directory, &op.old_name, &edge, false, context.time, went_to)?;
    let version = context.state_after_rename(op, &edge, old.as_ref());
    let new = pb::EdgeRow { target: target.0, came_from, version, ..Default::default() };
    let reply = context.link_as(directory, &op.new_name, new, old.as_ref())?;
    if version.is_some_and(|state| state.since != 0) {
        context.continue_version(
            DeadEdgeRef { directory, name: &op.old_name, died_at: context.time },
            &op.new_name,
        )?;
    }
    context.touch(directory, row)?;
    Ok(reply)
}
