//! RemoveDirectory, a transaction step: clears the parent (owner) of a directory that the transaction has
//! locked and whose name has been unlinked.

use eggs_proto::{ServiceError, ShardError, pb};

use super::set_owner::leave;
use crate::context::{Answer, ApplyContext, done, local_directory};
use crate::schema::{self, Step};

pub(crate) fn apply(context: &mut ApplyContext<'_, '_>, op: &pb::RemoveDirectory) -> Answer {
    let directory = local_directory(context.shard, op.directory)?;
    let key = schema::directory_key(directory);
    let row: Option<pb::DirectoryRow> = schema::get(&*context.tx, &key)?;
    let Some(mut row) = row.filter(|row| row.transaction == op.transaction) else {
        return Err(ShardError::Changed.with(format_args!("directory {directory} is not locked")).into());
    };
    // When this step undoes a revival, the directory was never in the new parent, so there is no former
    // parent to record.
    if context.outcome(op.transaction, Step::ReviveDirectory)?.is_none() {
        leave(context, &mut row);
    }
    row.owner = 0;
    row.transaction = 0;
    context.put(key, &row)?;
    done()
}
