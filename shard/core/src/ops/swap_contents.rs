//! SwapContents: replaces the spans of a published file with the spans of an unfinished (eden) file that has
//! the same contents. The eden file takes over the old blocks and references to shared data, and expires,
//! which makes them garbage. A file with shared ranges becomes a plain file.

use eggs_machine::{Row, TableError};
use eggs_proto::limits::{LENDERS_MAX, LEVEL_LOANS, SWAP_SPANS_BEFORE_LOANS, SWAP_SPANS_MAX};
use eggs_proto::{InodeId, InodeType, ServiceError, ShardError, pb};

use crate::context::{Answer, ApplyContext, OpError, done};
use crate::eden::sums;
use crate::ops::purge_file::purge_unlent;
use crate::pieces;
use crate::read::file_row;
use crate::schema::{self, Key, ShardTable};

pub(crate) fn apply(
    context: &mut ApplyContext<'_, '_>,
    op: &pb::SwapContents,
    choices: &pb::ChosenOp,
) -> Answer {
    let file = context.local(op.file)?;
    // Compare the kind, because 0.1.0 replicas treat a pipe as a file too (SH-21).
    if file.kind() != Some(InodeType::File) {
        return Err(ShardError::Malformed.with(format_args!("{file} is no file")).into());
    }
    let mut published = file_row(&*context.tx, file)?;
    let (eden, mut row) = context.writing(op.eden, op.cookie)?;
    if row.composition.is_some() || !row.lenders.is_empty() {
        // Refuse shared ranges. Their source could be a file that itself shares this file's data, which would
        // create a cycle (LN-3).
        return Err(ShardError::BadSpan.with(format_args!("pieces for the contents of {file}")).into());
    }
    let certified = context.certified(eden, &mut row, op.certify.as_ref(), &choices.proven_blocks)?;
    let (size, crc) = sums(&row, certified.as_ref())?;
    if (size, crc) != (published.size, published.crc) {
        let what = format_args!(
            "{size} bytes with CRC {crc:#010x} for the contents of {file}, {} with {:#010x}",
            published.size, published.crc
        );
        return Err(ShardError::BadSpan.with(what).into());
    }
    let mut old = spans(context, file, 0)?;
    spans(context, eden, usize::from(certified.is_some()))?;
    let mut old_sums = pieces::own_sums(&published);
    if context.waiting_row(file)?.is_some() {
        context.drop_waiting(file)?;
        old.clear();
        old_sums = (0, 0);
    }
    if let Some(span) = certified {
        context.append(eden, &mut row, span)?;
    }
    let new = spans(context, eden, 0)?;
    [file, eden].into_iter().try_for_each(|file| context.count_file(file, -1))?;
    exchange(context, file, &old, eden, &new)?;
    context.note_file(file)?;
    [file, eden].into_iter().try_for_each(|file| context.count_file(file, 1))?;
    (row.size, row.crc) = old_sums;
    published.hole_bytes = std::mem::take(&mut row.hole_bytes);
    context.drop_pieces(file, &mut published.composition, pieces::ROWS_MAX)?;
    published.unchecked_areas.clear();
    let lenders = context.end_loans(file, &mut published.lenders, LENDERS_MAX)?;
    if !published.lenders.is_empty() {
        (row.borrower, row.lenders) = (file.0, std::mem::take(&mut published.lenders));
    }
    // The new blocks have not been scrubbed yet.
    context.put(schema::file_key(file), &pb::FileRow { scrubbed_at: 0, ..published })?;
    context.note_uncopied(file)?;
    context.expire(eden, row)?;
    purge_unlent(context, lenders)?;
    done()
}

/// Returns the rows of a file's spans. Fails if they and `more` further spans are too many to swap in one
/// step.
fn spans(context: &ApplyContext<'_, '_>, file: InodeId, more: usize) -> Result<Vec<Row>, OpError> {
    let limit = if context.meta().level < LEVEL_LOANS { SWAP_SPANS_BEFORE_LOANS } else { SWAP_SPANS_MAX };
    let rows = context.tx.first_rows(schema::SPAN, file.0, limit + 1)?;
    if rows.len() + more > limit {
        let what = format_args!("{file} has more than {limit} spans, which is what can be swapped at once");
        return Err(ShardError::TooLarge.with(what).into());
    }
    Ok(rows)
}

/// Swaps the spans of two files.
fn exchange(
    context: &mut ApplyContext<'_, '_>,
    one: InodeId,
    ones: &[Row],
    other: InodeId,
    others: &[Row],
) -> Result<(), TableError> {
    for (key, _) in ones.iter().chain(others) {
        context.tx.delete(key.clone())?;
    }
    let gone = put(context, other, ones)?;
    let come = put(context, one, others)?;
    context.recount(one, &gone, &come)?;
    context.recount(other, &come, &gone)
}

/// Stores the spans under another file, and returns their blocks.
fn put(
    context: &mut ApplyContext<'_, '_>,
    file: InodeId,
    rows: &[Row],
) -> Result<Vec<pb::Block>, TableError> {
    let mut blocks = Vec::new();
    for (key, value) in rows {
        let Some(Key::Span(_, last)) = Key::parse(key) else {
            return Err(TableError("a key of the table of spans is invalid".to_owned()));
        };
        blocks.extend(schema::decode::<pb::Span>(value.clone())?.all_blocks().cloned());
        context.tx.put(schema::span_key(file, last), value.clone())?;
    }
    Ok(blocks)
}
