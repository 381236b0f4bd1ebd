//! PurgeFile, a step: a file or symlink that no edge owns any more goes for good.
//!
//! It becomes what a writer who died leaves behind: an expired eden file, which lists its blocks until they
//! are erased. One without blocks is gone at once. One with loans stays, nameless, until the last of them
//! ends (LN-1).

use bytes::Bytes;
use eggs_machine::{Table, TableError};
use eggs_proto::{InodeId, ServiceError, ShardError, pb};

use crate::context::{Answer, Context, done};
use crate::schema::{self, ShardTable};
use crate::{garbage, pieces};

/// Spans without blocks that go at once; with more of them a file is left for the eraser.
const SPANS_AT_ONCE: usize = 64;
/// A cookie nobody was given: nobody writes it.
pub(crate) const NO_WRITER: u64 = 1;

pub(crate) fn apply(context: &mut Context<'_, '_>, op: &pb::PurgeFile) -> Answer {
    let file = context.local(op.file)?;
    if file.is_directory() {
        return Err(ShardError::IsDirectory.with(format_args!("inode {file}")).into());
    }
    purge(context, file)?;
    done()
}

/// Of what is not there nothing is left to purge.
pub(crate) fn purge(context: &mut Context<'_, '_>, file: InodeId) -> Result<(), TableError> {
    if file.is_link() {
        return context.purge_link(file);
    }
    let key = schema::file_key(file);
    let Some(row) = schema::get::<pb::FileRow, _>(&*context.tx, &key)? else {
        context.purged.files += 1;
        return Ok(());
    };
    if !context.may_be_lent(file, &row)? {
        let lenders = remove(context, file, row)?;
        return purge_unlent(context, lenders);
    }
    context.purged.lent_files += 1;
    context.purged.lent_bytes = context.purged.lent_bytes.saturating_add(pieces::own_sums(&row).0);
    context.forget_attributes(file)?;
    // The check of an area may not meet it any more, and its borrowers need it open.
    if !row.unchecked_areas.is_empty() && context.tx.get(&schema::mark_key(file))?.is_none() {
        context
            .put(schema::mark_key(file), &pb::MarkRow { directory: row.counted_in, name: Bytes::new() })?;
    }
    context.put(key, &pb::FileRow { nameless: true, xattrs: Vec::new(), ..row })
}

/// Purges those of the files that are nameless and have no loans, and then their lenders in the same way.
pub(crate) fn purge_unlent(context: &mut Context<'_, '_>, mut files: Vec<InodeId>) -> Result<(), TableError> {
    while let Some(file) = files.pop() {
        if let Some(row) = schema::get::<pb::FileRow, _>(&*context.tx, &schema::file_key(file))?
            && row.nameless
            && !context.may_be_lent(file, &row)?
        {
            files.extend(remove(context, file, row)?);
        }
    }
    Ok(())
}

/// Makes garbage of a published file. Returns the lenders that have lost a loan by that.
fn remove(
    context: &mut Context<'_, '_>,
    file: InodeId,
    row: pb::FileRow,
) -> Result<Vec<InodeId>, TableError> {
    let spans = context.tx.first_rows(schema::SPAN, file.0, SPANS_AT_ONCE + 1)?;
    let mut left = spans.len() > SPANS_AT_ONCE;
    for (_, span) in &spans {
        left |= schema::decode::<pb::Span>(span.clone())?.blocks.is_some();
    }
    context.tx.delete(schema::file_key(file))?;
    if row.counted_since != 0 {
        context.tx.delete(schema::unpropagated_key(file))?;
    }
    context.forget_attributes(file)?;
    if left {
        context.count_file(file, -1)?;
    } else {
        spans.into_iter().try_for_each(|(key, _)| context.tx.delete(key))?;
    }
    let (size, crc) = pieces::own_sums(&row);
    context.purged.files += 1;
    context.purged.bytes = context.purged.bytes.saturating_add(size);
    let mut eden = pb::EdenRow {
        cookie: NO_WRITER,
        deadline: context.time.0,
        note: "purged".to_owned(),
        created_at: row.created_at,
        size,
        crc,
        composition: row.composition,
        lenders: row.lenders,
        ..Default::default()
    };
    let lenders = context.stop_borrowing(file, &mut eden)?;
    if left || garbage::is_listed_in(&eden) {
        context.put_expired(file, eden)?;
    } else {
        context.count_gone(file);
    }
    Ok(lenders)
}
