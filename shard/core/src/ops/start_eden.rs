//! StartEden: starts a pending file on a directory's shard, and places its first span if one is given.
//!
//! New contents for a published file must be written on that file's shard, which may have no directory. In
//! that case the request names the file instead of a directory.

use eggs_machine::Table;
use eggs_proto::limits::LEVEL_0_4_0;
use eggs_proto::{InodeId, InodeType, ServiceError, ShardError, pb};

use crate::context::{Answer, ApplyContext, OpError};
use crate::eden::{check_place, truncate_note};
use crate::{areas, reserved, schema, xattrs};

pub(crate) fn apply(context: &mut ApplyContext<'_, '_>, op: pb::StartEden, choices: &pb::ChosenOp) -> Answer {
    if choices.cookie == 0 {
        return Err(ShardError::Internal.with("no cookie was chosen").into());
    }
    if let Some(layout) = op.reserve {
        return reserved::reserve(context, &op, layout, choices);
    }
    // A removed directory keeps its row until it is purged.
    let may_be_removed =
        op.may_move && context.tx.get(&schema::directory_key(InodeId(op.directory)))?.is_some();
    // Do not require the directory to exist for a queued operation. The holder of a write delegation uploads
    // contents before it sends the queued operations, which may include creating the directory.
    if context.queued.is_none() && !may_be_removed {
        beside(context, op.directory)?;
    }
    if let Some(span) = &op.span {
        check_place(span, 0, &choices.block_services)?;
    }
    let more = op.more.map(xattrs::of_new).transpose()?;
    let mut row = pb::EdenRow {
        cookie: choices.cookie,
        note: truncate_note(op.note),
        attributes: Some(op.attributes.unwrap_or_default()),
        created_at: context.time.0,
        more,
        ..Default::default()
    };
    if op.may_move && context.meta().level >= LEVEL_0_4_0 {
        row.areas = areas::of(&*context.tx, InodeId(op.directory))?.unwrap_or_default();
    }
    context.list_lenders(&mut row, &op.lenders)?;
    let file = context.new_inode(InodeType::File)?;
    let blocks = context.place(file, &mut row, op.span, &choices.block_services)?;
    Ok(context.keep_eden(file, &mut row, blocks, choices)?)
}

/// Checks that `id` is a directory or a published file on this shard.
fn beside(context: &ApplyContext<'_, '_>, id: u64) -> Result<(), OpError> {
    // Compare the kind, because 0.1.0 replicas treat a pipe as a file too (SH-21).
    if InodeId(id).kind() != Some(InodeType::File) {
        return context.directory_or_anchor(id).map(drop);
    }
    let file = context.local(id)?;
    match context.tx.get(&schema::file_key(file))? {
        Some(_) => Ok(()),
        None => Err(ShardError::NotFound.with(format_args!("inode {file}")).into()),
    }
}
