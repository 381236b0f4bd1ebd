//! MarkArea: one step in marking a tree as an access area, or in clearing the marks again (ADR 0055).
//!
//! A directory is marked before its entries are examined. From then on, nothing can move from it to a
//! directory without the mark, so its entries may be marked at any later time (AR-1). Only an entry that a
//! transaction has locked may already be moving out of the directory.
//!
//! A directory is cleared after everything below it, because once it is cleared, its entries can leave the
//! tree with whatever marks they still have.

use bytes::Bytes;
use eggs_machine::table::{after, prefix_end};
use eggs_machine::{Row, Table, TableError};
use eggs_proto::limits::MARK_ITSELF;
use eggs_proto::{InodeId, ServiceError, ShardError, pb};

use super::{check_area, unmark};
use crate::context::{Answer, ApplyContext, OpError};
use crate::holds;
use crate::schema::{self, Key};

/// Maximum number of entries per step. A step blocks all shards of the host.
const ROWS: usize = 256;

pub(crate) fn apply(context: &mut ApplyContext<'_, '_>, op: &pb::MarkArea) -> Answer {
    let inode = context.local(op.inode)?;
    let mut reply = pb::MarkAreaReply::default();
    if op.area == 0 {
        return Err(ShardError::Malformed.with("area 0").into());
    }
    if op.found.len() > ROWS {
        return Err(ShardError::Malformed.with("more inodes than a page has").into());
    }
    if inode.is_directory() {
        mark_directory(context, inode, op, &mut reply)?;
    } else {
        mark_file(context, inode, None, op, &mut reply)?;
    }
    Ok(pb::write_result::Result::MarkArea(reply))
}

/// Adds the operation's access area to `areas`, or removes it. Returns whether the list changed.
fn mark(areas: &mut Vec<u64>, op: &pb::MarkArea) -> bool {
    match (areas.binary_search(&op.area), op.clears) {
        (Err(at), false) => areas.insert(at, op.area),
        (Ok(at), true) => drop(areas.remove(at)),
        _ => return false,
    }
    true
}

/// Adds a file to the access area, or removes it. `place` is the file's directory and name, if the step found
/// the file through an entry.
fn mark_file(
    context: &mut ApplyContext<'_, '_>,
    file: InodeId,
    place: Option<(InodeId, &[u8])>,
    op: &pb::MarkArea,
    reply: &mut pb::MarkAreaReply,
) -> Result<(), TableError> {
    let key = schema::file_key(file);
    let Some(mut row) = schema::get::<pb::FileRow, _>(&*context.tx, &key)? else { return Ok(()) };
    if file.is_link() {
        // A deleted name must not give access to a file that lives on elsewhere.
        let anchor: Option<pb::DirectoryRow> =
            schema::get(&*context.tx, &schema::directory_key(InodeId(row.anchor)))?;
        let is_here = anchor.is_some_and(|anchor| op.clears || row.named || anchor.named_links == 0);
        if is_here {
            reply.below.push(row.anchor);
        }
    }
    if mark(&mut row.areas, op) {
        reply.changed += 1;
        if !op.clears && !row.lenders.is_empty() && context.checks_areas() {
            row.unchecked_areas.push(op.area);
        }
        context.put(key, &row)?;
    }
    if op.clears && row.unchecked_areas.contains(&op.area) {
        unmark::open(context, file, op.area)?;
    } else if op.checks && !op.clears {
        check_area::file(context, (file, &row), place, op, reply)?;
    }
    Ok(())
}

fn mark_directory(
    context: &mut ApplyContext<'_, '_>,
    directory: InodeId,
    op: &pb::MarkArea,
    reply: &mut pb::MarkAreaReply,
) -> Result<(), OpError> {
    let key = schema::directory_key(directory);
    let Some(mut row) = schema::get::<pb::DirectoryRow, _>(&*context.tx, &key)? else { return Ok(()) };
    let is_new = mark(&mut row.areas, op);
    if is_new {
        // Check for a write delegation, because its holder may already have acknowledged moves that the new
        // list of access areas would forbid.
        holds::check(&*context.tx, (directory, &row), context.token)?;
    }
    let (rows, cursor) = page(&*context.tx, directory, &op.cursor)?;
    let mut owned = Vec::new();
    for (key, value) in &rows {
        let value = value.clone();
        let (target, transaction, owns) = match key[0] {
            schema::LIVING => {
                schema::decode(value).map(|edge: pb::EdgeRow| (edge.target, edge.transaction, true))?
            }
            _ => schema::decode(value)
                .map(|edge: pb::DeadEdgeRow| (edge.target, edge.transaction, edge.owned))?,
        };
        if transaction != 0 && !op.clears {
            return Err(ShardError::Locked.with(format_args!("an entry of directory {directory}")).into());
        }
        if let Some(Key::Living(_, name) | Key::Dead(_, name, _)) = Key::parse(key).filter(|_| owns) {
            owned.push((InodeId(target), name));
        }
    }

    if op.checks {
        rows.iter().try_for_each(|entry| check_area::entry(context, &row, entry, op, reply))?;
    }
    for (target, name) in owned {
        if target.is_directory() || target.shard() != context.shard {
            reply.below.push(target.0);
        } else if !(directory.is_anchor() && target.is_link()) {
            // The condition excludes hard links that are still in their file's hidden directory (stubs),
            // because they are about to move to some other directory.
            mark_file(context, target, Some((directory, name)), op, reply)?;
        }
    }
    let is_last =
        op.cursor == MARK_ITSELF || (op.cursor.is_empty() && cursor.is_empty() && reply.below.is_empty());
    reply.cursor = cursor;
    if is_new && op.clears && !is_last {
        if reply.cursor.is_empty() {
            reply.cursor = MARK_ITSELF.into();
        }
    } else if is_new {
        reply.changed += 1;
        row.marked_at = if op.clears { row.marked_at } else { context.time.0 };
        context.put(key, &row)?;
    }
    Ok(())
}

/// Returns the next entries, living ones before dead ones, and the cursor after them.
fn page(view: &dyn Table, directory: InodeId, cursor: &[u8]) -> Result<(Vec<Row>, Bytes), TableError> {
    let mut rows = Vec::new();
    for tag in [schema::LIVING, schema::DEAD] {
        let first = schema::id_key(tag, directory.0);
        let to = prefix_end(&first);
        let from = after(cursor).max(first);
        if from < to && rows.len() < ROWS {
            rows.extend(view.page(&from, &to, ROWS - rows.len())?);
        }
    }
    let cursor = rows.get(ROWS - 1).map(|(key, _)| key.clone());
    Ok((rows, cursor.unwrap_or_default()))
}
