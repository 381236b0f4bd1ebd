//! ExtendEden: completes the span in progress, adds pieces and lenders, places the next span; with none of these, only pushes the
//! deadline out. CertifyEarly: only completes the span.

use eggs_proto::{ServiceError, ShardError, pb};

use crate::context::{Answer, Context};
use crate::eden::{GARBAGE_BLOCKS_MAX, check_place, garbage};

pub(crate) fn apply(context: &mut Context<'_, '_>, op: pb::ExtendEden, choices: &pb::ChosenOp) -> Answer {
    let (file, mut row) = context.writing(op.file, op.cookie)?;
    let certified = context.certified(file, &mut row, op.certify.as_ref(), &choices.proven_blocks)?;
    let size = row.size + certified.as_ref().map_or(0, |span| u64::from(span.size));
    if let Some(given_up) = row.pending.take_if(|_| op.instead && op.span.is_some()) {
        row.garbage.extend(given_up.all_blocks().map(garbage));
        row.moved.clear();
        if row.garbage.len() > GARBAGE_BLOCKS_MAX {
            return Err(ShardError::NoBlockServices.with("too many blocks were replaced").into());
        }
    }
    if let Some(new) = &op.span {
        if row.pending.is_some() {
            return Err(ShardError::BadSpan.with("a span is still in progress").into());
        }
        check_place(new, size, &choices.block_services)?;
    }
    let pieces = context.accept_pieces(file, &mut row, size, op.pieces.as_ref())?;
    context.list_lenders(&mut row, &op.lenders)?;
    context.add_pieces(file, &pieces)?;
    if let Some(span) = certified {
        context.append(file, &mut row, span)?;
    }
    let blocks = context.place(file, &mut row, op.span, &choices.block_services)?;
    Ok(context.keep_eden(file, &mut row, blocks, choices)?)
}

pub(crate) fn certify_early(
    context: &mut Context<'_, '_>,
    pb::CertifyEarly { file, cookie, certify }: pb::CertifyEarly,
    choices: &pb::ChosenOp,
) -> Answer {
    apply(context, pb::ExtendEden { file, cookie, certify, span: None, ..Default::default() }, choices)
}
