//! LinkEden: publishes an unfinished (eden) file under a name, and certifies the span in progress in the same
//! step.
//!
//! A file can be *parked* instead. It then gets no name, and a new eden file of the same writer holds a
//! reference to its contents. The writer can read the parked file and share its data regardless of what
//! happens to directories, and the file becomes garbage when the writer is gone.

use bytes::Bytes;
use eggs_proto::{InodeId, InodeType, ServiceError, ShardError, TransactionId, pb};

use crate::context::{Answer, ApplyContext, OpError, local_directory};
use crate::eden::sums;
use crate::publish::expect;
use crate::{areas, reserved, schema, versions, xattrs};

pub(crate) fn apply(context: &mut ApplyContext<'_, '_>, op: &pb::LinkEden, choices: &pb::ChosenOp) -> Answer {
    context.check_fence(op.not_after)?;
    let (file, row) = match &op.contents {
        None => context.writing(op.file, op.cookie)?,
        Some(contents) => {
            let (file, row) = context.eden(op.file, op.cookie)?;
            (file, reserved::filled((file, row), contents, context.time)?)
        }
    };
    if op.parks {
        return park(context, (file, row), op, choices);
    }
    let (directory, directory_row, name) =
        context.destination((op.directory, &op.name), op.expected, row.more.as_ref())?;
    let old = context.replaceable(directory, &name, file, op.replace, TransactionId(0))?;
    expect(op.expected, old.as_ref(), &name)?;
    let placeholder = context.is_scratch(row.more.as_ref(), old.as_ref());
    let edge = versions::new_edge(op.new_version, directory, file.is_file() && !placeholder)?;
    let place = PublishTarget { directory, name: &name, areas: &directory_row.areas, replaced: old.as_ref() };
    let mut published = finish(context, (file, row), op, choices, &place)?;
    published.lock = edge.version;
    if op.appends {
        context.grow(InodeId(op.expected), &mut published)?;
    }
    context.put(schema::file_key(file), &published)?;
    let edge = pb::EdgeRow { target: file.0, placeholder, size: Some(published.size), ..edge };
    let reply = context.link_as(directory, &name, edge, old.as_ref())?;
    context.touch_for((directory, directory_row), &published, old.as_ref())?;
    Ok(reply)
}

fn park(
    context: &mut ApplyContext<'_, '_>,
    (file, row): (InodeId, pb::EdenRow),
    op: &pb::LinkEden,
    choices: &pb::ChosenOp,
) -> Answer {
    if op.size == 0 {
        return Err(ShardError::Malformed.with("parking an empty file").into());
    }
    let mut keeper_row = pb::EdenRow {
        cookie: row.cookie,
        note: row.note.clone(),
        attributes: row.attributes,
        created_at: context.time.0,
        ..Default::default()
    };
    let directory = local_directory(context.shard, op.directory)?;
    let areas = areas::of(&*context.tx, directory)?.unwrap_or_else(|| row.areas.clone());
    let place = PublishTarget { directory, name: &Bytes::new(), areas: &areas, replaced: None };
    let parked = finish(context, (file, row), op, choices, &place)?;
    context.put(schema::file_key(file), &pb::FileRow { nameless: true, xattrs: Vec::new(), ..parked })?;

    let keeper = context.new_inode(InodeType::File)?;
    let whole = pb::Piece { lender: file.0, size: op.size, crc: op.crc, ..Default::default() };
    let pieces = pb::NewPieces { pieces: vec![whole], ..Default::default() };
    let accepted = context.accept_pieces(keeper, &mut keeper_row, 0, Some(&pieces))?;
    context.add_pieces(keeper, &accepted)?;
    Ok(context.keep_eden(keeper, &mut keeper_row, Vec::new(), choices)?)
}

/// Where a file is published.
struct PublishTarget<'a> {
    directory: InodeId,
    name: &'a Bytes,
    areas: &'a [u64],
    replaced: Option<&'a pb::EdgeRow>,
}

/// Completes an unfinished file, and returns the row of the published file for the caller to store. Any
/// refusal happens before the first change.
fn finish(
    context: &mut ApplyContext<'_, '_>,
    (file, mut row): (InodeId, pb::EdenRow),
    op: &pb::LinkEden,
    choices: &pb::ChosenOp,
    &PublishTarget { directory, name, areas, replaced }: &PublishTarget<'_>,
) -> Result<pb::FileRow, OpError> {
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
    let place = (file, directory, areas);
    let mut published = context.published(place, row.created_at, own, attributes, more, replaced)?;
    context.note_queued(&mut published);
    context.add_pieces(file, &pieces)?;
    context.publish_pieces(file, &mut published, row, (directory, name))?;
    context.tx.delete(schema::eden_key(file))?;
    Ok(published)
}

/// Moves the blocks that were replaced during writing to the garbage list of a separate, already expired
/// unfinished file, because they may contain data. References to source files that no shared range uses are
/// moved there too.
fn keep_garbage(
    context: &mut ApplyContext<'_, '_>,
    file: InodeId,
    row: &mut pb::EdenRow,
) -> Result<(), OpError> {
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
        garbage: std::mem::take(&mut row.garbage),
        borrower: if row.unused_lenders.is_empty() { 0 } else { file.0 },
        lenders: std::mem::take(&mut row.unused_lenders),
        ..Default::default()
    };
    Ok(context.put_expired(id, left)?)
}
