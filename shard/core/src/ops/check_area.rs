//! MarkArea with `checks`: finds references that reach outside a tree that is being marked as an access area
//! (ADR 0077).
//!
//! The shard decides what it can from its own rows, and reports the rest to the janitor.

use bytes::Bytes;
use eggs_machine::{Row, TableError};
use eggs_proto::{InodeId, pb};

use super::unmark;
use crate::context::ApplyContext;
use crate::departed;
use crate::schema::{self, Key};

/// Makes a file accessible in the access area if all the source files whose data it shares are in that area,
/// and reports the file otherwise. `place` is the file's directory and name, if known.
pub(super) fn file(
    context: &mut ApplyContext<'_, '_>,
    (file, row): (InodeId, &pb::FileRow),
    place: Option<(InodeId, &[u8])>,
    op: &pb::MarkArea,
    reply: &mut pb::MarkAreaReply,
) -> Result<(), TableError> {
    let is_unchecked = row.unchecked_areas.contains(&op.area);
    if !is_unchecked && !op.checks_all {
        return Ok(());
    }
    if !context.has_lenders_in(row, op.area)? {
        let (directory, name) = place.unwrap_or((InodeId(row.counted_in), &[]));
        let name = Bytes::copy_from_slice(name);
        reply.borrowers.push(pb::Borrower { file: file.0, directory: directory.0, name });
    } else if is_unchecked {
        reply.changed += 1;
        unmark::open(context, file, op.area)?;
    }
    Ok(())
}

/// For a deleted entry whose target is on another shard, records the target's access areas in the entry, or
/// asks the janitor to look them up.
pub(super) fn entry(
    context: &mut ApplyContext<'_, '_>,
    directory: &pb::DirectoryRow,
    (key, value): &Row,
    op: &pb::MarkArea,
    reply: &mut pb::MarkAreaReply,
) -> Result<(), TableError> {
    let Some(Key::Dead(_, _, died_at)) = Key::parse(key) else { return Ok(()) };
    let edge: pb::DeadEdgeRow = schema::decode(value.clone())?;
    let is_elsewhere = InodeId(edge.target).shard() != context.shard;
    if !is_elsewhere || !departed::is_doubtful(&edge, died_at, directory) {
        return Ok(());
    }
    match op.found.iter().find(|found| found.inode == edge.target) {
        Some(found) if found.areas != edge.target_areas => {
            reply.changed += 1;
            context.put(key.to_vec(), &pb::DeadEdgeRow { target_areas: found.areas.clone(), ..edge })?;
        }
        None if !edge.target_areas.contains(&op.area) => reply.departed.push(edge.target),
        _ => {}
    }
    Ok(())
}
