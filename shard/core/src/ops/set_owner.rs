//! SetOwner, a transaction step: records the new parent (owner) of a moved directory.

use eggs_proto::limits::FORMER_PARENTS_MAX;
use eggs_proto::{InodeId, ServiceError, ShardError, pb};

use crate::context::{Answer, ApplyContext, OpError, done};
use crate::schema;

pub(crate) fn apply(context: &mut ApplyContext<'_, '_>, op: &pb::SetOwner) -> Answer {
    let (directory, row) = owned(context, op.directory, op.owner)?;
    context.put(schema::directory_key(directory), &row)?;
    done()
}

/// Returns the directory's row with its new parent (owner).
pub(crate) fn owned(
    context: &ApplyContext<'_, '_>,
    directory: u64,
    owner: u64,
) -> Result<(InodeId, pb::DirectoryRow), OpError> {
    if InodeId(directory) == InodeId::ROOT {
        return Err(ShardError::IsRoot.into());
    }
    if !InodeId(owner).is_directory() || owner == directory {
        return Err(ShardError::Malformed.with(format_args!("owner {}", InodeId(owner))).into());
    }
    let (directory, mut row) = context.directory(directory)?;
    leave(context, &mut row);
    Ok((directory, pb::DirectoryRow { owner, ..row }))
}

/// Records the directory's current parent as a former parent. The history that the directory accumulated
/// under that parent is retained according to that parent's policies.
pub(crate) fn leave(context: &ApplyContext<'_, '_>, row: &mut pb::DirectoryRow) {
    if !context.has_past() {
        return;
    }
    let directory = row.owner;
    let until = context.time.0;
    row.was_in.retain(|was| was.directory != directory);
    if row.was_in.len() >= FORMER_PARENTS_MAX {
        // Drop the oldest former parent, but mark the list as truncated, so that the collector still keeps
        // what that parent may need.
        row.was_in.remove(0);
        if let Some(oldest) = row.was_in.first_mut() {
            oldest.directory = 0;
        }
    }
    row.was_in.push(pb::FormerParent { directory, until });
    row.changed_at = until;
}
