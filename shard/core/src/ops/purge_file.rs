//! PurgeFile, a transaction step: permanently deletes a file or symlink that no directory entry owns any
//! more.
//!
//! The file becomes an expired unfinished (eden) file, like one left by a crashed writer, which lists its
//! blocks until they are erased. A file without blocks is deleted immediately. A file whose data other files
//! share is kept without a name until the last of their references (loans) is released (LN-1).

use bytes::Bytes;
use eggs_machine::{Table, TableError};
use eggs_proto::{InodeId, ServiceError, ShardError, pb};

use crate::context::{Answer, ApplyContext, done};
use crate::schema::{self, ShardTable};
use crate::{garbage, pieces};

/// Maximum number of spans without blocks that are deleted immediately. A file with more is left for the
/// eraser.
const IMMEDIATE_DELETE_SPANS_MAX: usize = 64;
/// A cookie that is never issued, for unfinished files that have no writer.
pub(crate) const NO_WRITER: u64 = 1;

pub(crate) fn apply(context: &mut ApplyContext<'_, '_>, op: &pb::PurgeFile) -> Answer {
    let file = context.local(op.file)?;
    if file.is_directory() {
        return Err(ShardError::IsDirectory.with(format_args!("inode {file}")).into());
    }
    purge(context, file)?;
    done()
}

/// Purges a file. A file that does not exist counts as already purged.
pub(crate) fn purge(context: &mut ApplyContext<'_, '_>, file: InodeId) -> Result<(), TableError> {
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
    // Queue the file for the janitor. The check of an access area may no longer find the file by name, and
    // the files that share its data need access to it.
    if !row.unchecked_areas.is_empty() && context.tx.get(&schema::mark_key(file))?.is_none() {
        context
            .put(schema::mark_key(file), &pb::MarkRow { directory: row.counted_in, name: Bytes::new() })?;
    }
    context.put(key, &pb::FileRow { nameless: true, xattrs: Vec::new(), ..row })
}

/// Purges all `files` that have no name and whose data no other file shares, and then does the same for their
/// own source files.
pub(crate) fn purge_unlent(
    context: &mut ApplyContext<'_, '_>,
    mut files: Vec<InodeId>,
) -> Result<(), TableError> {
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

/// Turns a published file into garbage. Returns the source files of shared data that it no longer references
/// as a result.
fn remove(
    context: &mut ApplyContext<'_, '_>,
    file: InodeId,
    row: pb::FileRow,
) -> Result<Vec<InodeId>, TableError> {
    context.drop_waiting(file)?;
    let spans = context.tx.first_rows(schema::SPAN, file.0, IMMEDIATE_DELETE_SPANS_MAX + 1)?;
    let mut left = spans.len() > IMMEDIATE_DELETE_SPANS_MAX;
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
