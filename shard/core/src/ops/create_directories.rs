//! CreateDirectories, a transaction step: creates an unlinked directory, and inside it a chain of nested
//! directories with the given names. All of them are on this shard, so this takes one write regardless of
//! their number.
//!
//! DiscardDirectories undoes the step and deletes the directories without a trace.

use bytes::Bytes;
use eggs_proto::limits::MKDIR_NAMES_MAX;
use eggs_proto::{InodeId, InodeType, ServiceError, ShardError, pb};

use super::create_directory::make;
use crate::context::{Answer, ApplyContext, OpError, check_name, done, linked, local_directory};
use crate::schema::{self, ShardTable, Step};

pub(crate) fn apply(context: &mut ApplyContext<'_, '_>, op: &pb::CreateDirectories) -> Answer {
    if !InodeId(op.owner).is_directory() {
        return Err(ShardError::Malformed.with(format_args!("owner {}", InodeId(op.owner))).into());
    }
    if op.names.len() >= MKDIR_NAMES_MAX {
        return Err(ShardError::Malformed.with(format_args!("{} names", op.names.len())).into());
    }
    let last = LastDirectoryAttributes { attributes: op.attributes, more: pb::MoreAttributes::default() };
    let first = make_all(context, (op.owner, &op.areas), &op.names, op.on_the_way, last)?;
    linked(first.0, 0, context.time.0)
}

/// The attributes of the innermost directory in a chain of new nested directories.
pub(crate) struct LastDirectoryAttributes {
    pub attributes: Option<pb::NewAttributes>,
    pub more: pb::MoreAttributes,
}

/// Creates a directory, and inside it a chain of nested directories called `names`. Returns the outermost
/// directory, which has no name yet.
pub(crate) fn make_all(
    context: &mut ApplyContext<'_, '_>,
    (owner, areas): (u64, &[u64]),
    names: &[Bytes],
    on_the_way: Option<pb::NewAttributes>,
    last: LastDirectoryAttributes,
) -> Result<InodeId, OpError> {
    for name in names {
        check_name(name)?;
    }
    let count = names.len() as u64 + 1;
    if context.meta().next_directory > InodeId::COUNTER_MAX - count {
        return Err(ShardError::Internal.with("no inode numbers are left").into());
    }
    let first = context.new_inode(InodeType::Directory)?;
    let (mut directory, mut owner) = (first, owner);
    for name in names {
        make(context, directory, (owner, areas), on_the_way, pb::MoreAttributes::default())?;
        let next = context.new_inode(InodeType::Directory)?;
        context.link(directory, name, next, None, None)?;
        (directory, owner) = (next, directory.0);
    }
    make(context, directory, (owner, areas), last.attributes, last.more)?;
    Ok(first)
}

pub(crate) fn undo(context: &mut ApplyContext<'_, '_>, op: &pb::DiscardDirectories) -> Answer {
    let first = local_directory(context.shard, op.directory)?;
    let made = context.made_by(op.transaction, Step::CreateDirectories)?;
    if made != first.0 || op.names.len() >= MKDIR_NAMES_MAX {
        return Err(ShardError::Changed.with("this transaction did not make the directories").into());
    }
    // The directories have consecutive ids.
    let directories: Vec<InodeId> = (0..=op.names.len() as u64).map(|n| InodeId(first.0 + n)).collect();
    for (n, &directory) in directories.iter().enumerate() {
        let below = op.names.get(n).zip(directories.get(n + 1));
        only_holds(context, directory, below.map(|(name, &next)| (&name[..], next)))?;
    }
    for (n, &directory) in directories.iter().enumerate() {
        if let Some(name) = op.names.get(n) {
            context.tx.delete(schema::living_key(directory, name))?;
        }
        context.delete_directory(directory)?;
    }
    done()
}

/// Checks that the directory has never contained anything except the entry it was created with.
fn only_holds(
    context: &ApplyContext<'_, '_>,
    directory: InodeId,
    entry: Option<(&[u8], InodeId)>,
) -> Result<(), OpError> {
    let not_empty = || ShardError::NotEmpty.with(format_args!("directory {directory}"));
    let page = |tag: u8| context.tx.first_rows(tag, directory.0, 2);
    if !page(schema::DEAD)?.is_empty() || page(schema::LIVING)?.len() != usize::from(entry.is_some()) {
        return Err(not_empty().into());
    }
    if let Some((name, next)) = entry
        && context.edge(directory, name)?.is_none_or(|edge| edge.target != next.0)
    {
        return Err(not_empty().into());
    }
    Ok(())
}
