//! LinkEden: publishes a file under a name; the span in progress is certified in the same step.

use eggs_machine::Table;
use eggs_proto::{InodeId, InodeType, ServiceError, ShardError, TransactionId, pb};

use crate::context::{Answer, Context, Stop};
use crate::eden::sums;
use crate::publish::expect;
use crate::{schema, xattrs};

pub(crate) fn apply<T: Table + ?Sized>(
    context: &mut Context<'_, '_, T>,
    op: &pb::LinkEden,
    choices: &pb::ChosenOp,
) -> Answer {
    context.check_fence(op.not_after)?;
    let (file, mut row) = context.writing(op.file, op.cookie)?;
    let (directory, directory_row, name) =
        context.destination((op.directory, &op.name), op.expected, row.more.as_ref())?;
    let old = context.replaceable(directory, &name, file, op.replace, TransactionId(0))?;
    expect(op.expected, old.as_ref(), &name)?;
    let certified = context.certified(file, &mut row, op.certify.as_ref(), &choices.proven_blocks)?;
    let own = sums(&row, certified.as_ref())?;
    let pieces = context.accept_pieces(file, &mut row, own.0, op.pieces.as_ref())?;
    let (size, crc) = row.composition.map_or(own, |sums| (sums.size, sums.crc));
    if (size, crc) != (op.size, op.crc) {
        let what = format_args!(
            "{size} bytes with CRC {crc:#010x} were written, not {} with {:#010x}",
            op.size, op.crc
        );
        return Err(ShardError::BadSpan.with(what).into());
    }
    let mut more = row.more.take().unwrap_or_default();
    more.xattrs.extend_from_slice(&op.xattrs);
    let more = xattrs::of_new(more)?;

    keep_garbage(context, file, &mut row)?;
    if let Some(span) = certified {
        context.append(file, &mut row, span)?;
    }
    let attributes = row.attributes.unwrap_or_default();
    let place = (file, directory, &directory_row.areas[..]);
    let mut published = context.published(place, row.created_at, own, attributes, more, old.as_ref())?;
    context.add_pieces(file, &pieces)?;
    context.publish_pieces(file, &mut published, row, (directory, &name))?;
    if op.appends {
        context.grow(InodeId(op.expected), &mut published)?;
    }
    context.put(schema::file_key(file), &published)?;
    context.tx.delete(schema::eden_key(file))?;
    let edge = pb::EdgeRow { target: file.0, size: Some(published.size), ..Default::default() };
    let reply = context.link_as(directory, &name, edge, old.as_ref())?;
    context.touch_for((directory, directory_row), &published, old.as_ref())?;
    Ok(reply)
}

/// Blocks that were replaced while the file was written may hold bytes: they stay listed under an
/// eden file of their own that has already expired. So do the loans that no piece has used.
fn keep_garbage<T: Table + ?Sized>(
    context: &mut Context<'_, '_, T>,
    file: InodeId,
    row: &mut pb::EdenRow,
) -> Result<(), Stop> {
    if row.garbage.is_empty() && row.unused_lenders.is_empty() {
        return Ok(());
    }
    let id = context.new_inode(InodeType::File)?;
    row.lenders.retain(|lender| row.unused_lenders.binary_search(lender).is_err());
    let left = pb::EdenRow {
        cookie: row.cookie,
        deadline: context.time.0,
        note: format!("replaced blocks of {file}"),
        created_at: context.time.0,
        expired: true,
        garbage: std::mem::take(&mut row.garbage),
        borrower: if row.unused_lenders.is_empty() { 0 } else { file.0 },
        lenders: std::mem::take(&mut row.unused_lenders),
        ..Default::default()
    };
    Ok(context.put(schema::eden_key(id), &left)?)
}
