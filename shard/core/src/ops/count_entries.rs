//! CountEntries: one step in adding to a directory's totals the entries that it gained below feature level 3,
//! first the living and then the deleted ones. Each entry records whether it has been counted, so other
//! operations need not know how far counting has progressed.
//!
//! In an anchor (the hidden directory of a hard-linked file), the step instead marks the next batch of links
//! as having totals to propagate.

use bytes::Bytes;
use eggs_machine::table::{after, prefix_end};
use eggs_machine::{Row, Table, TableError};
use eggs_proto::{InodeId, pb};

use super::propagate_totals::answer;
use crate::context::{Answer, ApplyContext, done, local_directory};
use crate::schema::{self, Key};
use crate::tally::OwningEntry;

/// Maximum number of rows per step. A step blocks all shards of the host.
const ROWS: usize = 256;

pub(crate) fn apply(context: &mut ApplyContext<'_, '_>, op: &pb::CountEntries) -> Answer {
    let directory = local_directory(context.shard, op.directory)?;
    if context.tx.get(&schema::directory_key(directory))?.is_none() {
        return done();
    }
    if directory.is_anchor() {
        context.mark_links(directory)?;
    } else if let Some(cursor) = context.tally(directory)?.counting.clone() {
        let next = count_after(context, directory, &cursor)?;
        context.changing(directory)?.counting = next;
        // There is no record of when these entries last changed, so treat them as changed now.
        context.note_change(directory, false)?;
    }
    answer(context, directory)
}

/// Counts a batch of entries after `cursor`. Returns the cursor for the next step, or `None` if no entries
/// are left.
fn count_after(
    context: &mut ApplyContext<'_, '_>,
    directory: InodeId,
    cursor: &[u8],
) -> Result<Option<Bytes>, TableError> {
    for tag in [schema::LIVING, schema::DEAD] {
        let first = schema::id_key(tag, directory.0);
        let to = prefix_end(&first);
        let from = after(cursor).max(first);
        let rows = context.tx.page(&from, &to, ROWS)?;
        rows.iter().try_for_each(|row| count(context, row))?;
        if let Some((last, _)) = rows.get(ROWS - 1) {
            return Ok(Some(last.clone()));
        }
    }
    Ok(None)
}

fn count(context: &mut ApplyContext<'_, '_>, (key, value): &Row) -> Result<(), TableError> {
    match Key::parse(key) {
        Some(Key::Living(directory, name)) => {
            let row: pb::EdgeRow = schema::decode(value.clone())?;
            if row.size.is_none() && row.transaction == 0 {
                let size = context.count_entry(OwningEntry::living(directory, name, &row))?;
                context.put(key.to_vec(), &pb::EdgeRow { size, ..row })?;
            }
        }
        Some(Key::Dead(directory, name, died_at)) => {
            let row: pb::DeadEdgeRow = schema::decode(value.clone())?;
            if row.size.is_none() && row.owned {
                let size = context.count_entry(OwningEntry::dead(directory, name, &row))?;
                let own = context.tally(directory)?.own.get_or_insert_default();
                own.deleted_at = own.deleted_at.max(died_at.0);
                context.put(key.to_vec(), &pb::DeadEdgeRow { size, ..row })?;
            }
        }
        _ => return Err(TableError("a key of the living or dead map is invalid".to_owned())),
    }
    Ok(())
}
