//! Unlink: moves the entry of a file or symlink to the table of deleted entries.

use eggs_proto::names::ANCHORED;
use eggs_proto::{InodeId, ServiceError, ShardError, TransactionId, pb};

use crate::context::{Answer, ApplyContext, done, linked};
use crate::edges::quoted;
use crate::publish::expect;

pub(crate) fn apply(context: &mut ApplyContext<'_, '_>, op: &pb::Unlink) -> Answer {
    // In the hidden directory of a hard-linked file (anchor), any name except `ANCHORED` may be unlinked.
    // Writers store unfinished contents under those names.
    let (directory, row) = if op.name == ANCHORED {
        context.directory(op.directory)?
    } else {
        context.directory_or_anchor(op.directory)?
    };
    let mut edge = context.free_edge(directory, &op.name, TransactionId(0))?;
    expect(op.expected, Some(&edge), &op.name)?;
    if op.spares_placeholder && (edge.placeholder || !context.behind_link(InodeId(edge.target))?.is_file()) {
        return Err(ShardError::NotFound.with(quoted(&op.name)).into());
    }
    if InodeId(edge.target).is_directory() {
        return Err(ShardError::IsDirectory.with(quoted(&op.name)).into());
    }
    // Exclude queued operations, because programs have seen a file even if the queue creates and removes it
    // within one command.
    if context.is_unseen(&edge) && context.queued.is_none() {
        // Make the entry's lifetime an empty interval, so that purging it leaves no gap in history (SH-5).
        edge.created_at = context.time.0;
    }
    context.unlink(directory, &op.name, &edge, true, context.time, None)?;
    context.touch(directory, row)?;
    if InodeId(edge.target).is_link() { linked(0, edge.target, 0) } else { done() }
}
