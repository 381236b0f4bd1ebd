//! LocalRmdir: removes an empty directory that is on its parent's shard, in one step.
//!
//! A coordinator transaction may be working on the directory. Its steps must not be refused, and its caller
//! may have received a reply before it finished. The reply is therefore Locked in three cases where the rows
//! alone would suggest otherwise:
//! - The directory is locked.
//! - All of its entries are locked. They may have been moved away already, and the directory must stay until
//!   they are unlinked.
//! - Another directory owns it. It was moved here, and its owner has not been updated yet.

use eggs_proto::{InodeId, ServiceError, ShardError, TransactionId, pb};

use super::set_owner::leave;
use crate::context::{Answer, ApplyContext, OpError, done, local_directory};
use crate::publish::expect;
use crate::schema::{self, ShardTable};

/// Number of entries that are read to find an unlocked one.
const ENTRIES_READ: usize = 64;

pub(crate) fn apply(context: &mut ApplyContext<'_, '_>, op: &pb::LocalRmdir) -> Answer {
    let target = local_directory(context.shard, op.target)?;
    let (parent, parent_row) = context.directory(op.parent)?;
    let edge = context.free_edge(parent, &op.name, TransactionId(0))?;
    expect(op.target, Some(&edge), &op.name)?;
    let (_, mut row) = context.directory(op.target)?;
    if row.owner != op.parent {
        return Err(ShardError::Locked.with(format_args!("directory {target} is being moved")).into());
    }
    check_empty(context, target)?;
    context.unlink(parent, &op.name, &edge, true, context.time, None)?;
    context.touch(parent, parent_row)?;
    leave(context, &mut row);
    row.owner = 0;
    context.put(schema::directory_key(target), &row)?;
    done()
}

fn check_empty(context: &ApplyContext<'_, '_>, directory: InodeId) -> Result<(), OpError> {
    let page = context.tx.first_rows(schema::LIVING, directory.0, ENTRIES_READ)?;
    if page.is_empty() {
        return Ok(());
    }
    for (_, value) in page {
        if schema::decode::<pb::EdgeRow>(value)?.transaction == 0 {
            return Err(ShardError::NotEmpty.with(format_args!("directory {directory}")).into());
        }
    }
    Err(ShardError::Locked.with(format_args!("entries of directory {directory}")).into())
}
