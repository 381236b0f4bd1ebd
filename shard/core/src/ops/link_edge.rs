//! LinkEdge, a transaction step: gives an inode on any shard a name in a directory.

use eggs_machine::Table;
use eggs_proto::{InodeId, ServiceError, ShardError, TransactionId, pb};

use crate::context::{Answer, ApplyContext, OpError};
use crate::publish::expect;
use crate::{areas, schema};

pub(crate) fn apply(context: &mut ApplyContext<'_, '_>, op: &pb::LinkEdge) -> Answer {
    let (directory, row) = context.directory(op.directory)?;
    areas::check_same(&op.areas, &row.areas)?;
    let transaction = TransactionId(op.transaction);
    let target = target(context, op.target, transaction)?;
    let old = match op.replaced_directory {
        0 => context.replaceable(directory, &op.name, target, op.replace, transaction)?,
        _ => Some(replaced_directory(context, directory, op)?),
    };
    if old.as_ref().is_some_and(|old| old.target == target.0) {
        return Err(ShardError::Exists.with("the name already leads to this inode").into());
    }
    context.by.clone_from(&op.by);
    let reply = context.link(directory, &op.name, target, old.as_ref(), op.came_from.clone())?;
    context.touch(directory, row)?;
    Ok(reply)
}

/// Returns the entry of the empty directory that a moved directory replaces.
fn replaced_directory(
    context: &ApplyContext<'_, '_>,
    directory: InodeId,
    op: &pb::LinkEdge,
) -> Result<pb::EdgeRow, OpError> {
    if !InodeId(op.target).is_directory() || !InodeId(op.replaced_directory).is_directory() {
        return Err(ShardError::NotDirectory.into());
    }
    let edge = context.free_edge(directory, &op.name, TransactionId(op.transaction))?;
    expect(op.replaced_directory, Some(&edge), &op.name)?;
    Ok(edge)
}

/// Validates the target of a directory entry. A target on this shard must exist (SH-3). A directory may be
/// locked by `transaction`, if that transaction revived it.
pub(crate) fn target(
    context: &ApplyContext<'_, '_>,
    id: u64,
    transaction: TransactionId,
) -> Result<InodeId, OpError> {
    let target = InodeId(id);
    if target.is_null() || target.kind().is_none() || target == InodeId::ROOT {
        return Err(ShardError::Malformed.with(format_args!("target {target}")).into());
    }
    if target.shard() != context.shard {
        return Ok(target);
    }
    if target.is_directory() {
        return Ok(context.directory_for(id, transaction)?.0);
    }
    if context.tx.get(&schema::file_key(target))?.is_none() {
        return Err(ShardError::NotFound.with(format_args!("inode {target}")).into());
    }
    Ok(target)
}
