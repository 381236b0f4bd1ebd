//! ReviveDirectory, a transaction step: gives a removed directory an owner again, and otherwise leaves it as
//! it was. The directory is locked because no name leads to it yet, so a client that still knows its id
//! cannot add anything to it.
//!
//! RemoveDirectory undoes the step.

use eggs_proto::{InodeId, ServiceError, ShardError, pb};

use super::lock_directory::removed;
use crate::context::{Answer, ApplyContext, done, local_directory};
use crate::schema;

pub(crate) fn apply(context: &mut ApplyContext<'_, '_>, op: &pb::ReviveDirectory) -> Answer {
    let directory = local_directory(context.shard, op.directory)?;
    if !InodeId(op.owner).is_directory() || op.owner == op.directory {
        return Err(ShardError::Malformed.with(format_args!("owner {}", InodeId(op.owner))).into());
    }
    let (_, mut row) = removed(context, op.directory)?;
    row.owner = op.owner;
    // The revived directory's policies are its own again, so it has no successor.
    row.successor = 0;
    row.transaction = op.transaction;
    context.put(schema::directory_key(directory), &row)?;
    done()
}
