//! MoveToBlocks: replaces the contents of a file that wait in the metadata with a span of proven blocks
//! (SH-35).
//!
//! Unlike SwapContents, this operation changes no attribute, so it recalls no read delegations.

use eggs_proto::{ServiceError, ShardError, pb};

use crate::context::{Answer, ApplyContext, done};
use crate::read::file_row;
use crate::{block_index, schema};

pub(crate) fn apply(
    context: &mut ApplyContext<'_, '_>,
    op: &pb::MoveToBlocks,
    choices: &pb::ChosenOp,
) -> Answer {
    let file = context.local(op.file)?;
    if context.waiting_row(file)?.is_none() {
        return Err(ShardError::Changed.with(format_args!("the contents of {file} are not waiting")).into());
    }
    let published = file_row(&*context.tx, file)?;
    let (eden, mut row) = context.writing(op.eden, op.cookie)?;
    let span = context.certified(eden, &mut row, op.certify.as_ref(), &choices.proven_blocks)?;
    let has_contents =
        |span: &pb::Span| (span.offset, span.size.into(), span.crc) == (0, published.size, published.crc);
    let Some(span) = span.filter(has_contents) else {
        return Err(ShardError::BadSpan.with(format_args!("{eden} lacks the contents of {file}")).into());
    };
    context.drop_waiting(file)?;
    context.recount(file, &[], block_index::blocks(&span))?;
    context.count_span(file, None, &span)?;
    context.put(schema::span_key(file, published.size - 1), &span)?;
    context.note_file(file)?;
    context.note_uncopied(file)?;
    context.expire(eden, row)?;
    done()
}
