//! LocalMove: moves a file or symlink to another directory on this shard, in one step.

use eggs_proto::{InodeId, ServiceError, ShardError, TransactionId, pb};

use crate::areas;
use crate::context::{Answer, ApplyContext};
use crate::publish::expect;

pub(crate) fn apply(context: &mut ApplyContext<'_, '_>, op: &pb::LocalMove) -> Answer {
    let target = movable(op.target)?;
    different(op.old_directory, op.new_directory)?;
    let (from, from_row) = context.directory(op.old_directory)?;
    let edge = context.free_edge(from, &op.old_name, TransactionId(0))?;
    expect(op.target, Some(&edge), &op.old_name)?;
    context.check_unlocked(edge.version)?;
    let (to, to_row) = context.directory(op.new_directory)?;
    areas::check_same(&from_row.areas, &to_row.areas)?;
    let replaced = context.replaceable(to, &op.new_name, target, op.replace, TransactionId(0))?;
    // The inode lives on under its new name.
    let came_from = context.other_name(from, &op.old_name);
    let went_to = context.other_name(to, &op.new_name);
    context.unlink(from, &op.old_name, &edge, false, context.time, went_to)?;
    context.touch(from, from_row)?;
    let reply = context.link(to, &op.new_name, target, replaced.as_ref(), came_from)?;
    context.touch(to, to_row)?;
    Ok(reply)
}

/// Checks that `id` is a file or symlink. Directories are not moved without the coordinator, because their
/// rows record their parent (owner), and only the coordinator can detect a cycle.
pub(crate) fn movable(id: u64) -> Result<InodeId, pb::Error> {
    let id = InodeId(id);
    if id.is_null() || id.kind().is_none() || id.is_directory() {
        return Err(ShardError::Malformed.with(format_args!("target {id}")));
    }
    Ok(id)
}

/// Checks that the two directories differ. Changes within one directory use other operations, which write its
/// row only once.
pub(crate) fn different(directory: u64, other: u64) -> Result<(), pb::Error> {
    if directory == other {
        Err(ShardError::Malformed.with("both names are in one directory"))
    } else {
        Ok(())
    }
}
