//! UnlinkEdge, a transaction step: moves a living entry to the table of deleted entries. `owned` is false if
//! the inode lives on elsewhere. The entry may be locked by the same transaction, and that lock is removed
//! with it.

use eggs_proto::{ServiceError, ShardError, Time, TransactionId, pb};

use crate::context::{Answer, ApplyContext, done};
use crate::edges::quoted;

pub(crate) fn apply(context: &mut ApplyContext<'_, '_>, op: &pb::UnlinkEdge) -> Answer {
    let (directory, row) = context.directory(op.directory)?;
    let edge = context.free_edge(directory, &op.name, TransactionId(op.transaction))?;
    if edge.target != op.target {
        return Err(ShardError::Changed.with(quoted(&op.name)).into());
    }
    let died_at = match Time(op.died_at) {
        Time::ZERO => context.time,
        // The entry was locked before it was deleted, so its deletion time must be after its creation and not
        // in the future.
        at if at.0 > edge.created_at && at <= context.time => at,
        at => return Err(ShardError::Malformed.with(format_args!("a death at {}", at.0)).into()),
    };
    context.by.clone_from(&op.by);
    context.unlink(directory, &op.name, &edge, op.owned, died_at, op.went_to.clone())?;
    context.touch(directory, row)?;
    done()
}
