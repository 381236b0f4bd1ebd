//! LocalMkdir: creates a chain of nested directories on their parent's shard, in one step.

use eggs_proto::limits::{MKDIR_NAMES_MAX, PATH_BYTES_MAX};
use eggs_proto::{ServiceError, ShardError, TransactionId, balance, pb};

use super::create_directories::{LastDirectoryAttributes, make_all};
use crate::context::{Answer, ApplyContext};
use crate::{trees, xattrs};

pub(crate) fn apply(context: &mut ApplyContext<'_, '_>, op: &pb::LocalMkdir) -> Answer {
    let (parent, row) = context.directory(op.parent)?;
    let Some((name, below)) = op.names.split_first().filter(|_| op.names.len() <= MKDIR_NAMES_MAX) else {
        return Err(ShardError::Malformed.with(format_args!("{} directories", op.names.len())).into());
    };
    if op.names.iter().map(|name| name.len() + 1).sum::<usize>() > PATH_BYTES_MAX {
        return Err(ShardError::NameTooLong.into());
    }
    let more = xattrs::of_new(op.more.clone().unwrap_or_default())?;
    context.replaceable(parent, name, parent, pb::Replace::Refuse.into(), TransactionId(0))?;
    let spreads = trees::spreads(parent, &row);
    let last = LastDirectoryAttributes { attributes: op.attributes, more };
    let first = make_all(context, (parent.0, &row.areas), below, op.on_the_way, last)?;
    context.link(parent, name, first, None, None)?;
    context.touch(parent, row)?;
    let placing = if spreads { pb::Placing::Spreads } else { pb::Placing::Unknown };
    Ok(pb::write_result::Result::LocalMkdir(pb::LocalMkdirReply {
        inode: first.0,
        placing: placing.into(),
        weight: balance::weight(context.meta()),
    }))
}
