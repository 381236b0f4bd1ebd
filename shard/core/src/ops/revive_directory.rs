//! ReviveDirectory, a transaction step: gives a removed directory a parent (owner) again, and otherwise
//! leaves it as it was. The directory is locked because no name leads to it yet, so a client that still knows
//! its id cannot add anything to it.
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
    // Clear the successor (the directory that took over this one's settings), because the revived directory
    // uses its own policies again.
    row.successor = 0;
    row.transaction = op.transaction;
    context.put(schema::directory_key(directory), &row)?;
    done()
}
