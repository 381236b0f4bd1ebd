//! SetOwners, a transaction step: records the new parents (owners) of exchanged directories on one shard.
//! Either all of them are updated or none.

use eggs_proto::{ServiceError, ShardError, pb};

use super::set_owner::owned;
use crate::context::{Answer, ApplyContext, done};
use crate::schema;

/// An exchange involves two directories.
const DIRECTORIES_MAX: usize = 2;

pub(crate) fn apply(context: &mut ApplyContext<'_, '_>, op: &pb::SetOwners) -> Answer {
    if op.owners.is_empty() || op.owners.len() > DIRECTORIES_MAX {
        return Err(ShardError::Malformed.with(format_args!("{} owners", op.owners.len())).into());
    }
    let mut rows = Vec::with_capacity(op.owners.len());
    for pb::DirectoryOwner { directory, owner } in &op.owners {
        rows.push(owned(context, *directory, *owner)?);
    }
    for (directory, row) in rows {
        context.put(schema::directory_key(directory), &row)?;
    }
    done()
}
