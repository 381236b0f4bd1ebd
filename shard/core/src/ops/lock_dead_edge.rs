//! LockDeadEdge, a transaction step: locks a deleted entry whose target is being undeleted into another
//! directory, so that no other operation undeletes or purges the target in the meantime. The entry must own
//! its target.
//!
//! FreeDeadEdge releases the lock. If the target was undeleted, the entry stops owning it. Otherwise the step
//! is simply undone.

use eggs_proto::{InodeId, ServiceError, ShardError, Time, TransactionId, pb};

use crate::context::{Answer, ApplyContext, check_name, done, local_directory};
use crate::dead_edges::DeadEdgeRef;
use crate::schema::{self, Step};
use crate::{areas, versions};

pub(crate) fn apply(context: &mut ApplyContext<'_, '_>, op: &pb::LockDeadEdge) -> Answer {
    let directory = local_directory(context.shard, op.directory)?;
    let death = DeadEdgeRef { directory, name: &op.name, died_at: Time(op.died_at) };
    let transaction = TransactionId(op.transaction);
    let row = context.owning_edge(death, op.target, transaction)?;
    versions::check_no_marker(&row, &op.name)?;
    if directory.is_anchor() && !InodeId(row.target).is_link() {
        return Err(ShardError::Malformed.with("a version cannot leave its anchor").into());
    }
    areas::check_same(&op.areas, &areas::of(&*context.tx, directory)?.unwrap_or_default())?;
    context.check_unlocked(row.version)?;
    context.lock_dead_edge(death, &row, transaction)?;
    done()
}

pub(crate) fn free(context: &mut ApplyContext<'_, '_>, op: &pb::FreeDeadEdge) -> Answer {
    let directory = local_directory(context.shard, op.directory)?;
    check_name(&op.name)?;
    let death = DeadEdgeRef { directory, name: &op.name, died_at: Time(op.died_at) };
    context.forbid_if_late(op.transaction, Step::LockDeadEdge)?;
    let row: Option<pb::DeadEdgeRow> = schema::get(&*context.tx, &death.key())?;
    match row.filter(|row| row.transaction == op.transaction) {
        Some(row) if op.lives => context.disown(death, &row)?,
        Some(row) => context.lock_dead_edge(death, &row, TransactionId(0))?,
        None => {}
    }
    done()
}
