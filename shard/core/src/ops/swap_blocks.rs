//! SwapBlocks: replaces blocks of a span with copies that are proven to be stored where they were placed. In
//! one atomic step, the span gets the new blocks and the old ones are listed as garbage.
//!
//! The operation is refused if the copied blocks no longer belong to the span (SH-18). In that case another
//! swap came first or the contents were swapped, and the copies are garbage themselves.

use eggs_proto::{ServiceError, ShardError, pb};

use crate::context::{Answer, ApplyContext, done};
use crate::eden::{check_proven, garbage};
use crate::ops::place_replacements::{BlocksToReplace, blocks_of};
use crate::{block_index, schema};

pub(crate) fn apply(
    context: &mut ApplyContext<'_, '_>,
    op: &pb::SwapBlocks,
    choices: &pb::ChosenOp,
) -> Answer {
    let (eden, mut row) = context.eden(op.eden, op.cookie)?;
    let (Some(replacement), Some(pending)) = (row.replacement.take(), row.pending.take()) else {
        return Err(ShardError::BadSpan.with(format_args!("{eden} holds no copies of blocks")).into());
    };
    let copies = block_index::blocks(&pending);
    check_proven(copies, &choices.proven_blocks, &[])?;
    let file = context.local(replacement.file)?;
    let pb::Replacement { offset, indexes, blocks, .. } = &replacement;
    let meant = blocks_of(&*context.tx, file, *offset, indexes, blocks)?;
    let kept = meant.kept();
    if copies.iter().any(|copy| kept.contains(&copy.block_service)) {
        // Another swap has put one of the span's other blocks on that service (SH-19).
        return Err(ShardError::Changed
            .with(format_args!("places of the span at {offset} of {file}"))
            .into());
    }
    let BlocksToReplace { span, mut blocks, indexes, writing, .. } = meant;
    let before = pb::Span { blocks: Some(blocks.clone()), ..span.clone() };
    let mut old = Vec::with_capacity(indexes.len());
    for (&index, copy) in indexes.iter().zip(copies) {
        old.push(std::mem::replace(&mut blocks.blocks[index], copy.clone()));
    }
    let span = pb::Span { blocks: Some(blocks), ..span };
    if let Some(mut writing) = writing {
        // The writer has or will have write proofs only for the old blocks. Record these indexes as moved,
        // because this operation has already verified the proofs of the copies.
        writing.moved.extend(indexes.into_iter().map(|index| index as u32));
        writing.moved.sort_unstable();
        writing.moved.dedup();
        writing.pending = Some(span);
        context.put(schema::eden_key(file), &writing)?;
    } else {
        context.recount(file, &old, copies)?;
        context.count_span(file, Some(&before), &span)?;
        let last = span.offset + u64::from(span.size).saturating_sub(1);
        context.put(schema::span_key(file, last), &span)?;
    }
    row.garbage = old.iter().map(garbage).collect();
    context.expire(eden, row)?;
    done()
}
