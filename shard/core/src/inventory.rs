//! Enumerates the contents of a shard's files, for programs that have the whole table available: restores and
//! backup drills.

use eggs_machine::table::{prefix_end, scan};
use eggs_machine::{Table, TableError};
use eggs_proto::{InodeId, Message, pb};

use crate::schema::{self, Key};

/// Calls `each` for every span with blocks in a published file, deleted or not, in file order.
///
/// # Errors
/// Fails if `each` fails or a row cannot be read.
pub fn spans<E: From<TableError>>(
    view: &dyn Table,
    mut each: impl FnMut(InodeId, &pb::FileRow, pb::Span) -> Result<(), E>,
) -> Result<(), E> {
    let mut last: (InodeId, Option<pb::FileRow>) = (InodeId::NULL, None);
    rows(view, schema::SPAN, |key, span: pb::Span| {
        let (Key::Span(file, _), Some(_)) = (key, &span.blocks) else { return Ok(()) };
        if last.0 != file {
            last = (file, schema::get(view, &schema::file_key(file))?);
        }
        last.1.as_ref().map_or(Ok(()), |row| each(file, row, span))
    })
}

/// Calls `each` with every published file that shares data from another file, and with that source file
/// (lender).
///
/// # Errors
/// See [`spans`].
pub fn borrowers<E: From<TableError>>(
    view: &dyn Table,
    mut each: impl FnMut(InodeId, InodeId) -> Result<(), E>,
) -> Result<(), E> {
    rows(view, schema::FILE, |key, row: pb::FileRow| {
        let Key::File(file) = key else { return Ok(()) };
        row.lenders.iter().try_for_each(|&lender| each(file, InodeId(lender)))
    })
}

/// Calls `each` for every file that has a current name on this shard, whichever shard the file is on. A file
/// with hard links is visited once, through its hidden directory (anchor).
///
/// # Errors
/// See [`spans`].
pub fn living_files<E: From<TableError>>(
    view: &dyn Table,
    mut each: impl FnMut(InodeId) -> Result<(), E>,
) -> Result<(), E> {
    rows(view, schema::LIVING, |key, edge: pb::EdgeRow| {
        let Key::Living(directory, _) = key else { return Ok(()) };
        let file = InodeId(edge.target);
        if file.is_directory() || file.is_link() || is_anchor_without_names(view, directory)? {
            return Ok(());
        }
        each(file)
    })
}

fn is_anchor_without_names(view: &dyn Table, directory: InodeId) -> Result<bool, TableError> {
    if !directory.is_anchor() {
        return Ok(false);
    }
    let row: Option<pb::DirectoryRow> = schema::get(view, &schema::directory_key(directory))?;
    Ok(row.is_none_or(|row| row.named_links == 0))
}

/// Calls `each` for the rows whose keys begin with `tag`.
fn rows<R: Message, E: From<TableError>>(
    view: &dyn Table,
    tag: u8,
    mut each: impl FnMut(Key<'_>, R) -> Result<(), E>,
) -> Result<(), E> {
    let mut outcome = Ok(());
    scan(view, &[tag], &prefix_end(&[tag]), |key, value| {
        if let Some(key) = Key::parse(key) {
            outcome = each(key, schema::decode(value.clone())?);
        }
        Ok(outcome.is_ok())
    })?;
    outcome
}
