//! Collect: removes the deleted entries of one directory that are no longer retained, along with the files
//! and empty directories on this shard that they own.
//!
//! The garbage collector decides which entries are due for removal. This module independently skips anything
//! that must not be removed (GC-2, GC-4, GC-5, GC-7). Inodes on other shards need a transaction, as do
//! directories below feature level 3.

use eggs_machine::TableError;
use eggs_proto::limits::{BATCH_OPS_MAX, LEVEL_0_4_0, LEVEL_0_5_0, LEVEL_PLACEHOLDERS};
use eggs_proto::{InodeId, ServiceError, ShardError, Time, TransactionId, pb};

use crate::context::{Answer, ApplyContext, OpError, local_directory};
use crate::dead_edges::DeadEdgeRef;
use crate::ops::purge_file;
use crate::removal;
use crate::schema::{self, ShardTable};

pub(crate) fn apply(context: &mut ApplyContext<'_, '_>, op: &pb::Collect) -> Answer {
    let directory = local_directory(context.shard, op.directory)?;
    let order = removal::order(op.removal.as_ref())?;
    if order.pins_read_at == 0 || op.deaths.len() > BATCH_OPS_MAX {
        return Err(ShardError::Malformed.with("what is to be collected").into());
    }
    if directory.is_anchor() && context.meta().level >= LEVEL_0_5_0 && !order.knows_moved_versions {
        return Err(ShardError::Malformed
            .with("this janitor would take the versions of hard links: upgrade it")
            .into());
    }
    let mut left = Vec::new();
    let mut absent = Vec::new();
    for (index, death) in (0..).zip(&op.deaths) {
        match collect(context, directory, death, &order)? {
            CollectOutcome::Left => left.push(index),
            // Report absent entries only from this feature level on. Client sessions store the reply, so all
            // replicas must produce the same one.
            CollectOutcome::Absent if context.meta().level >= LEVEL_0_4_0 => absent.push(index),
            CollectOutcome::Absent | CollectOutcome::Removed => {}
        }
    }
    Ok(pb::write_result::Result::Collect(pb::CollectReply { left, absent, ..context.purged }))
}

enum CollectOutcome {
    Removed,
    Left,
    /// An earlier command has removed the entry.
    Absent,
}

fn collect(
    context: &mut ApplyContext<'_, '_>,
    directory: InodeId,
    named: &pb::CollectedDeath,
    order: &pb::Removal,
) -> Result<CollectOutcome, OpError> {
    let death = DeadEdgeRef { directory, name: &named.name, died_at: Time(named.died_at) };
    let row = match context.dead_edge(death, named.target, TransactionId(0)) {
        Ok(row) => row,
        Err(OpError::Refused(error)) if error.code == ShardError::NotFound.code() => {
            return Ok(CollectOutcome::Absent);
        }
        Err(OpError::Refused(_)) => return Ok(CollectOutcome::Left),
        Err(error) => return Err(error),
    };
    let target = InodeId(row.target);
    if (row.owned && target.shard() != context.shard) || !context.may_collect(&row, death.died_at, order)? {
        return Ok(CollectOutcome::Left);
    }
    if row.owned && target.is_directory() {
        if !may_collect_directory(context, target)? {
            return Ok(CollectOutcome::Left);
        }
        context.delete_directory(target)?;
    } else if row.owned {
        purge_file::purge(context, target)?;
    }
    context.purge_edge(death, &row, order)?;
    Ok(CollectOutcome::Removed)
}

/// Returns whether the shard may garbage-collect a directory without a transaction (SH-26). A transaction
/// that removes, undeletes or purges the directory locks it in its first step, and that step fails if the
/// directory is gone. A removed directory has no living entries (SH-4).
fn may_collect_directory(context: &ApplyContext<'_, '_>, directory: InodeId) -> Result<bool, TableError> {
    if context.meta().level < LEVEL_PLACEHOLDERS {
        return Ok(false);
    }
    let row: Option<pb::DirectoryRow> = schema::get(&*context.tx, &schema::directory_key(directory))?;
    let is_free = row.is_some_and(|row| row.owner == 0 && row.transaction == 0);
    Ok(is_free && !context.tx.has_rows(schema::DEAD, directory.0)?)
}
