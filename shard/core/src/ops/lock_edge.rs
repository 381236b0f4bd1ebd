//! LockEdge, a transaction step: locks a directory entry, so that only the transaction can change it until it
//! is unlocked or unlinked.
//!
//! UnlockEdge undoes the step.

use eggs_proto::{ServiceError, ShardError, TransactionId, pb};

use crate::areas;
use crate::context::{Answer, ApplyContext, done, local_directory};
use crate::edges::quoted;
use crate::schema::Step;

pub(crate) fn apply(context: &mut ApplyContext<'_, '_>, op: &pb::LockEdge) -> Answer {
    let (directory, row) = context.directory(op.directory)?;
    areas::check_same(&op.areas, &row.areas)?;
    let edge = context.free_edge(directory, &op.name, TransactionId(op.transaction))?;
    if edge.target != op.target {
        return Err(ShardError::Changed.with(quoted(&op.name)).into());
    }
    // Only moves and exchanges run this step on a file, and an object lock forbids both.
    context.check_unlocked(edge.version)?;
    context.lock_edge(directory, &op.name, edge, op.transaction)?;
    done()
}

pub(crate) fn undo(context: &mut ApplyContext<'_, '_>, op: &pb::UnlockEdge) -> Answer {
    let directory = local_directory(context.shard, op.directory)?;
    let edge = context.edge(directory, &op.name)?;
    context.forbid_if_late(op.transaction, Step::LockEdge)?;
    if let Some(edge) = edge.filter(|edge| edge.transaction == op.transaction) {
        context.lock_edge(directory, &op.name, edge, 0)?;
    }
    done()
}
