//! SettleEdge, a transaction step of an exchange: points a name that the transaction has locked at its new
//! inode, and unlocks the name. The change is backdated to the instant at which the name's old inode got the
//! other name.

use eggs_proto::{ServiceError, ShardError, Time, TransactionId, pb};

use super::link_edge::target;
use crate::context::{Answer, ApplyContext, done};
use crate::edges::quoted;

pub(crate) fn apply(context: &mut ApplyContext<'_, '_>, op: &pb::SettleEdge) -> Answer {
    let (directory, row) = context.directory(op.directory)?;
    let new = target(context, op.new_target, TransactionId(op.transaction))?;
    let edge = context.free_edge(directory, &op.name, TransactionId(op.transaction))?;
    // The entry must be locked, because only the lock guarantees that no reader has seen the entry as living
    // since the exchange.
    if edge.target != op.target || edge.target == new.0 || edge.transaction != op.transaction {
        return Err(ShardError::Changed.with(quoted(&op.name)).into());
    }
    let at = Time(op.exchanged_at);
    if at.0 <= edge.created_at || at > context.time {
        return Err(ShardError::Malformed.with(format_args!("an exchange at {}", at.0)).into());
    }
    context.by.clone_from(&op.by);
    context.exchange(directory, &op.name, &edge, new, at, op.other.clone())?;
    context.touch(directory, row)?;
    done()
}
