//! ReviveDirectory, a step: a removed directory gets an owner again, as it was but for that. It is locked, as
//! no name leads to it yet: nobody who remembers it can put anything into it. Undo: RemoveDirectory.

use eggs_proto::{InodeId, ServiceError, ShardError, pb};

use super::lock_directory::removed;
use crate::context::{Answer, Context, done, local_directory};
use crate::schema;

pub(crate) fn apply(context: &mut Context<'_, '_>, op: &pb::ReviveDirectory) -> Answer {
    let directory = local_directory(context.shard, op.directory)?;
    if !InodeId(op.owner).is_directory() || op.owner == op.directory {
        return Err(ShardError::Malformed.with(format_args!("owner {}", InodeId(op.owner))).into());
    }
    let (_, mut row) = removed(context, op.directory)?;
    row.owner = op.owner;
    // The policies that it comes back with are its own again.
    row.successor = 0;
    row.transaction = op.transaction;
    context.put(schema::directory_key(directory), &row)?;
    done()
}
