//! LockDirectory, a transaction step: locks an empty directory for removal, so that nothing can be added to
//! it and it cannot be changed. The step can also lock an already removed directory for purging, which must
//! then have no dead entries either.
//!
//! UnlockDirectory undoes the step. It also releases the lock on a revived directory.

use eggs_proto::{InodeId, ServiceError, ShardError, pb};

use crate::context::{Answer, ApplyContext, OpError, done, local_directory};
use crate::schema::{self, ShardTable, Step};

pub(crate) fn apply(context: &mut ApplyContext<'_, '_>, op: &pb::LockDirectory) -> Answer {
    if InodeId(op.directory) == InodeId::ROOT {
        return Err(ShardError::IsRoot.into());
    }
    let (directory, mut row) =
        if op.removed { removed(context, op.directory)? } else { context.directory(op.directory)? };
    if !op.removed && row.owner != op.owner {
        return Err(ShardError::Changed.with(format_args!("owner of directory {directory}")).into());
    }
    let maps: &[u8] = if op.removed { &[schema::LIVING, schema::DEAD] } else { &[schema::LIVING] };
    for &tag in maps {
        if context.tx.has_rows(tag, directory.0)? {
            return Err(ShardError::NotEmpty.with(format_args!("directory {directory}")).into());
        }
    }
    row.transaction = op.transaction;
    context.put(schema::directory_key(directory), &row)?;
    done()
}

/// Loads a directory that is removed and not locked by any transaction.
pub(crate) fn removed(
    context: &ApplyContext<'_, '_>,
    id: u64,
) -> Result<(InodeId, pb::DirectoryRow), OpError> {
    let id = local_directory(context.shard, id)?;
    let row: Option<pb::DirectoryRow> = schema::get(&*context.tx, &schema::directory_key(id))?;
    let row = row.ok_or_else(|| ShardError::NotFound.with(format_args!("directory {id}")))?;
    if row.transaction != 0 {
        return Err(ShardError::Locked.with(format_args!("directory {id}")).into());
    }
    if row.owner != 0 {
        return Err(ShardError::NotOwned.with(format_args!("directory {id} lives")).into());
    }
    Ok((id, row))
}

pub(crate) fn undo(context: &mut ApplyContext<'_, '_>, op: &pb::UnlockDirectory) -> Answer {
    let directory = local_directory(context.shard, op.directory)?;
    if context.outcome(op.transaction, Step::ReviveDirectory)?.is_none() {
        context.forbid_if_late(op.transaction, Step::LockDirectory)?;
    }
    let key = schema::directory_key(directory);
    let row: Option<pb::DirectoryRow> = schema::get(&*context.tx, &key)?;
    if let Some(mut row) = row.filter(|row| row.transaction == op.transaction) {
        row.transaction = 0;
        context.put(key, &row)?;
    }
    done()
}
