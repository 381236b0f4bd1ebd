//! Undelete: creates a living entry from a deleted entry that owns its target, in the same directory and at
//! the current instant. History is unchanged, but the deleted entry no longer owns the target.
//!
//! The target may be on any shard. An owned inode always exists (SH-16), because a purge removes the entry
//! first. UndeleteEdge, a transaction step, does the same for a directory that the transaction has revived.

use eggs_machine::TableError;
use eggs_proto::{InodeId, ServiceError, ShardError, Time, TransactionId, pb};

use crate::context::{Answer, ApplyContext, local_directory};
use crate::dead_edges::DeadEdgeRef;
use crate::edges::quoted;
use crate::ops::link_edge;
use crate::versions;

pub(crate) fn apply(context: &mut ApplyContext<'_, '_>, op: &pb::Undelete) -> Answer {
    if InodeId(op.target).is_directory() {
        return Err(ShardError::IsDirectory.with(quoted(&op.name)).into());
    }
    let new_name = if op.new_name.is_empty() { &op.name } else { &op.new_name };
    let directory = local_directory(context.shard, op.directory)?;
    let death = DeadEdgeRef { directory, name: &op.name, died_at: Time(op.died_at) };
    undelete(context, death, op.target, new_name, TransactionId(0))
}

pub(crate) fn step(context: &mut ApplyContext<'_, '_>, op: &pb::UndeleteEdge) -> Answer {
    let directory = local_directory(context.shard, op.directory)?;
    let death = DeadEdgeRef { directory, name: &op.name, died_at: Time(op.died_at) };
    undelete(context, death, op.target, &op.new_name, TransactionId(op.transaction))
}

fn undelete(
    context: &mut ApplyContext<'_, '_>,
    death: DeadEdgeRef<'_>,
    target: u64,
    new_name: &[u8],
    transaction: TransactionId,
) -> Answer {
    let (directory, row) = context.directory(death.directory.0)?;
    let dead = context.owning_edge(death, target, transaction)?;
    versions::check_no_marker(&dead, death.name)?;
    let is_same_key = versions::is_same_key(death.name, new_name);
    if !is_same_key {
        context.check_unlocked(dead.version)?;
    }
    let target = link_edge::target(context, target, transaction)?;
    context.replaceable(directory, new_name, target, pb::Replace::Refuse.into(), transaction)?;
    let state = dead.version.filter(|_| is_same_key);
    let reply = revive(context, death, &dead, new_name, versions::as_newest_version(state))?;
    if target.is_directory() && death.name == new_name {
        context.continue_version(death, new_name)?;
    }
    context.touch(directory, row)?;
    Ok(reply)
}

/// Gives the target of `dead` a free name in the same directory. The caller writes the directory's row.
pub(crate) fn revive(
    context: &mut ApplyContext<'_, '_>,
    death: DeadEdgeRef<'_>,
    dead: &pb::DeadEdgeRow,
    new_name: &[u8],
    version: Option<pb::VersionState>,
) -> Result<pb::write_result::Result, TableError> {
    context.disown(death, dead)?;
    let came_from = context
        .other_name(death.directory, death.name)
        .map(|name| pb::OtherName { died_at: death.died_at.0, ..name });
    let new = pb::EdgeRow { target: dead.target, came_from, version, ..Default::default() };
    context.link_as(death.directory, new_name, new, None)
}
