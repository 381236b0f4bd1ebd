//! SwapSpan: changes where a span is stored. A span on disks can get a copy in a bucket, a span that is in
//! both can drop either one, a span in a bucket can return to the disks, and a span with an automatically
//! chosen (fitted) layout can get another layout.
//!
//! Dropped blocks become the garbage of an unfinished (eden) file. A span never loses its last set of blocks,
//! and gains blocks only with their write proofs (TI-1).

use eggs_machine::TableError;
use eggs_proto::limits::CLASS_CLOUD;
use eggs_proto::pb::swap_span::Change;
use eggs_proto::{InodeId, InodeType, ServiceError, ShardError, pb};

use crate::context::{Answer, ApplyContext, OpError, done};
use crate::eden::garbage;
use crate::{block_index, read, schema};

pub(crate) fn apply(context: &mut ApplyContext<'_, '_>, op: &pb::SwapSpan, choices: &pb::ChosenOp) -> Answer {
    let file = context.local(op.file)?;
    read::file_row(&*context.tx, file)?;
    let changed = || ShardError::Changed.with(format_args!("span at {} of {file}", op.offset));
    let old = read::span_at(&*context.tx, file, op.offset)?.ok_or_else(changed)?;
    if let Some(Change::ToDisks(add)) = &op.change
        && old.is_object()
    {
        let (eden, row, new) = proven_span(context, add, choices, is_on_disks, "span on disks")?;
        if (new.size, new.crc) != (old.size, old.crc) {
            return Err(changed().into());
        }
        discard(context, block_index::blocks(&old))?;
        replace(context, file, &old, &pb::Span { offset: old.offset, ..new })?;
        context.note_file(file)?;
        context.note_uncopied(file)?;
        context.expire(eden, row)?;
        return done();
    }
    let on_disks = old.blocks.clone().filter(|_| !old.is_object()).ok_or_else(changed)?;
    let with_blocks = |blocks| pb::Span { blocks: Some(blocks), ..old.clone() };
    let with_copy = |copy| with_blocks(pb::Blocks { copy, ..on_disks.clone() });
    let object = old.copy_block();
    match (&op.change, old.copy()) {
        (Some(Change::Add(add)), None) => {
            let (eden, row, copy) = proven_span(context, add, choices, pb::Span::is_object, "object")?;
            if (copy.size, copy.crc) != (old.size, old.crc) {
                return Err(changed().into());
            }
            replace(context, file, &old, &with_copy(copy.blocks.map(Box::new)))?;
            context.expire(eden, row)?;
        }
        (&Some(Change::DropDisks(id)), Some(copy)) if object.is_some_and(|object| object.block == id) => {
            discard(context, block_index::blocks(&old))?;
            replace(context, file, &old, &copy)?;
        }
        (&Some(Change::DropCopy(id)), Some(copy)) if object.is_some_and(|object| object.block == id) => {
            discard(context, block_index::blocks(&copy))?;
            replace(context, file, &old, &with_copy(None))?;
            context.note_uncopied(file)?;
            context.note_file(file)?;
        }
        (Some(Change::Refit(pb::Refit { blocks: Some(add), first_block })), _) => {
            let (eden, row, mut new) = proven_span(context, add, choices, is_on_disks, "span on disks")?;
            let is_meant = on_disks.blocks.first().is_some_and(|first| first.block == *first_block);
            if !is_meant || on_disks.fit() == pb::Fit::Exact || (new.size, new.crc) != (old.size, old.crc) {
                return Err(changed().into());
            }
            new.blocks.iter_mut().for_each(|blocks| blocks.copy.clone_from(&on_disks.copy));
            discard(context, &on_disks.blocks)?;
            replace(context, file, &old, &pb::Span { offset: old.offset, ..new })?;
            context.note_file(file)?;
            context.expire(eden, row)?;
        }
        (&Some(Change::SetFit(fit)), _) if pb::Fit::try_from(fit).is_ok() && is_on_disks(&old) => {
            replace(context, file, &old, &with_blocks(pb::Blocks { fit, ..on_disks.clone() }))?;
        }
        (None, _) => return Err(ShardError::Malformed.with("no change of the span").into()),
        _ => return Err(changed().into()),
    }
    done()
}

fn is_on_disks(span: &pb::Span) -> bool {
    span.storage_class != u32::from(CLASS_CLOUD)
}

/// Extracts the only span of an unfinished file. `what` describes the spans that `fits` accepts, for the
/// error message.
fn proven_span(
    context: &ApplyContext<'_, '_>,
    add: &pb::AddCopy,
    choices: &pb::ChosenOp,
    fits: fn(&pb::Span) -> bool,
    what: &str,
) -> Result<(InodeId, pb::EdenRow, pb::Span), OpError> {
    let (eden, mut row) = context.writing(add.eden, add.cookie)?;
    let copy = context.certified(eden, &mut row, add.certify.as_ref(), &choices.proven_blocks)?;
    match copy.filter(|copy| fits(copy) && row.size == 0) {
        Some(copy) => Ok((eden, row, copy)),
        None => Err(ShardError::BadSpan.with(format_args!("{eden} is not one {what} in progress")).into()),
    }
}

fn replace(
    context: &mut ApplyContext<'_, '_>,
    file: InodeId,
    old: &pb::Span,
    new: &pb::Span,
) -> Result<(), TableError> {
    context.recount(file, old.all_blocks(), new.all_blocks())?;
    context.count_span(file, Some(old), new)?;
    context.put(schema::span_key(file, new.offset + u64::from(new.size).saturating_sub(1)), new)
}

fn discard(context: &mut ApplyContext<'_, '_>, blocks: &[pb::Block]) -> Result<(), OpError> {
    let eden = context.new_inode(InodeType::File)?;
    let garbage = blocks.iter().map(garbage).collect();
    let row = pb::EdenRow {
        cookie: super::purge_file::NO_WRITER,
        created_at: context.time.0,
        garbage,
        ..Default::default()
    };
    Ok(context.expire(eden, row)?)
}
