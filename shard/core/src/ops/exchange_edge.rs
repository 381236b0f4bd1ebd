//! ExchangeEdge, a transaction step: points a name at an inode that had another name until now. The name's
//! previous inode moves to that other name.

use eggs_proto::{ServiceError, ShardError, TransactionId, pb};

use super::link_edge::target;
use crate::areas;
use crate::context::{Answer, ApplyContext, linked};
use crate::edges::quoted;

pub(crate) fn apply(context: &mut ApplyContext<'_, '_>, op: &pb::ExchangeEdge) -> Answer {
    let (directory, row) = context.directory(op.directory)?;
    areas::check_same(&op.areas, &row.areas)?;
    let new = target(context, op.new_target, TransactionId(op.transaction))?;
    let edge = context.free_edge(directory, &op.name, TransactionId(op.transaction))?;
    if edge.target != op.target || edge.target == new.0 {
        return Err(ShardError::Changed.with(quoted(&op.name)).into());
    }
    context.check_unlocked(edge.version)?;
    let now = context.time;
    context.by.clone_from(&op.by);
    context.exchange(directory, &op.name, &edge, new, now, op.other.clone())?;
    context.touch(directory, row)?;
    linked(new.0, edge.target, now.0)
}
