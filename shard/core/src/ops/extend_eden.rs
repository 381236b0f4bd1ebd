//! ExtendEden: completes the span in progress of an unfinished (eden) file, adds shared ranges and their
//! source files, and places the next span. If none of these is requested, it only extends the deadline.
//! CertifyEarly only completes the span.
//!
//! An eden file has one span in progress. To write several spans at once, a writer stages each extra span
//! (*aside*) in an eden file of its own, and then appends (*joins*) the staged spans to the file in order
//! (SH-34).

use eggs_proto::{InodeType, ServiceError, ShardError, pb};

use crate::context::{Answer, ApplyContext};
use crate::eden::{GARBAGE_BLOCKS_MAX, check_place, garbage, sums};

pub(crate) fn apply(
    context: &mut ApplyContext<'_, '_>,
    op: pb::ExtendEden,
    choices: &pb::ChosenOp,
) -> Answer {
    if op.is_aside {
        return place_staged(context, op, choices);
    }
    if let Some(joined) = op.joins {
        return join(context, &op, joined, choices);
    }
    let (file, mut row) = context.writing(op.file, op.cookie)?;
    let certified = context.certified(file, &mut row, op.certify.as_ref(), &choices.proven_blocks)?;
    let size = row.size + certified.as_ref().map_or(0, |span| u64::from(span.size));
    if let Some(abandoned) = row.pending.take_if(|_| op.instead && op.span.is_some()) {
        row.garbage.extend(abandoned.all_blocks().map(garbage));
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

fn place_staged(context: &mut ApplyContext<'_, '_>, op: pb::ExtendEden, choices: &pb::ChosenOp) -> Answer {
    if op.certify.is_some() || op.joins.is_some() || op.instead || borrows(&op) {
        return Err(ShardError::Malformed.with("a span is placed aside in an operation of its own").into());
    }
    let (_, pb::EdenRow { cookie, note, attributes, .. }) = context.writing(op.file, op.cookie)?;
    if let Some(span) = &op.span {
        check_place(span, 0, &choices.block_services)?;
    }
    let mut row = pb::EdenRow { cookie, note, attributes, created_at: context.time.0, ..Default::default() };
    let aside = context.new_inode(InodeType::File)?;
    let blocks = context.place(aside, &mut row, op.span, &choices.block_services)?;
    Ok(context.keep_eden(aside, &mut row, blocks, choices)?)
}

fn join(
    context: &mut ApplyContext<'_, '_>,
    op: &pb::ExtendEden,
    joined: pb::JoinedFile,
    choices: &pb::ChosenOp,
) -> Answer {
    if op.span.is_some() || op.instead || borrows(op) {
        return Err(ShardError::Malformed.with("a span joins a file in an operation of its own").into());
    }
    let (aside, mut aside_row) = context.writing(op.file, op.cookie)?;
    let span = context.certified(aside, &mut aside_row, op.certify.as_ref(), &choices.proven_blocks)?;
    let Some(span) = span.filter(|_| aside_row.size == 0) else {
        return Err(ShardError::BadSpan.with(format_args!("{aside} is not one span in progress")).into());
    };
    let (file, mut row) = context.writing(joined.file, op.cookie)?;
    // The offset check also refuses a staged span that would be appended to its own file.
    let (size, _) = sums(&row, None)?;
    if joined.offset != size {
        let what = format_args!("span at {} of a file of {size} bytes", joined.offset);
        return Err(ShardError::BadSpan.with(what).into());
    }
    context.append(file, &mut row, pb::Span { offset: size, ..span })?;
    context.expire(aside, aside_row)?;
    Ok(context.keep_eden(file, &mut row, Vec::new(), choices)?)
}

fn borrows(op: &pb::ExtendEden) -> bool {
    op.pieces.is_some() || !op.lenders.is_empty()
}

pub(crate) fn certify_early(
    context: &mut ApplyContext<'_, '_>,
    pb::CertifyEarly { file, cookie, certify }: pb::CertifyEarly,
    choices: &pb::ChosenOp,
) -> Answer {
    apply(context, pb::ExtendEden { file, cookie, certify, span: None, ..Default::default() }, choices)
}
