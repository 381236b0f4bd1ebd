//! Reads the totals that [`crate::tally`] keeps.

use eggs_machine::table::{after, prefix_end, scan};
use eggs_machine::{ByRef, Table, TableError, group};
use eggs_proto::limits::{LEVEL_TOTALS, PAGE_ENTRIES_MAX};
use eggs_proto::pb::{Totals, TotalsReport};
use eggs_proto::{InodeId, ServiceError, ShardError, ShardId, Time, pb};

use crate::context::{OpError, local, local_directory, read_meta};
use crate::schema::{self, Key, ShardTable};
use crate::{read, tally};

/// Maximum number of rows per page. A page takes a few milliseconds.
const ROWS: usize = 1024;

/// Returns the totals report of an inode on the view's shard, or `None` if the inode does not exist.
///
/// # Errors
/// Fails if the state cannot be read.
pub fn report<T: Table + ?Sized>(view: &T, inode: InodeId) -> Result<Option<TotalsReport>, TableError> {
    let view: &dyn Table = &ByRef(view);
    if inode.is_directory() {
        let row = schema::get(view, &schema::directory_key(inode))?;
        return Ok(row.map(|row| of_directory(inode, &row, &tally::of(&row))));
    }
    let Some(row) = schema::get::<pb::FileRow, _>(view, &schema::file_key(inode))? else { return Ok(None) };
    let mark: pb::ChangedRow = schema::get(view, &schema::unpropagated_key(inode))?.unwrap_or_default();
    let totals = if inode.is_link() {
        of_link(view, inode, InodeId(row.anchor))?
    } else {
        Totals::of(inode, row.size)
    };
    Ok(Some(TotalsReport {
        inode: inode.0,
        totals: Some(Totals { changed_at: mark.changed_at, ..totals }),
        version: mark.changed_at,
        counted_in: row.counted_in,
        counted_since: row.counted_since,
        ..TotalsReport::default()
    }))
}

pub(crate) fn of_directory(inode: InodeId, row: &pb::DirectoryRow, tally: &pb::Tally) -> TotalsReport {
    TotalsReport {
        inode: inode.0,
        totals: Some(tally::sum(tally)),
        version: tally.version,
        counted_in: tally.counted_in,
        counted_since: tally.counted_since,
        own: tally.own,
        is_counting: tally.counting.is_some(),
        quota: tally::quota(row),
    }
}

/// Returns the totals of a hard link. Every link has the size of the file's current version. The file's old
/// versions are counted only once, with its first link.
fn of_link(view: &dyn Table, link: InodeId, anchor: InodeId) -> Result<Totals, TableError> {
    let size = read::attributes(view, link, Time::ZERO)?.map_or(0, |version| version.size);
    let living = Totals::of(link, size);
    let first = view.first_rows(schema::CHILD, anchor.0, 1)?;
    if first.first().is_none_or(|(key, _)| key[..] != schema::child_key(anchor, link)) {
        return Ok(living);
    }
    let row: pb::DirectoryRow = schema::get(view, &schema::directory_key(anchor))?.unwrap_or_default();
    let Totals { past_files, past_bytes, pinned_bytes, deleted_at, .. } = tally::sum(&tally::of(&row));
    let past_bytes = past_bytes.wrapping_add(if row.named_links == 0 { living.bytes } else { 0 });
    Ok(Totals { past_files, past_bytes, pinned_bytes, deleted_at, ..living })
}

pub(crate) fn get(
    shard: ShardId,
    view: &dyn Table,
    op: &pb::GetTotals,
) -> Result<pb::GetTotalsReply, OpError> {
    if op.inodes.len() > PAGE_ENTRIES_MAX as usize {
        return Err(ShardError::Malformed.with(format_args!("{} inodes", op.inodes.len())).into());
    }
    let mut reply = pb::GetTotalsReply::default();
    for &inode in &op.inodes {
        reply.reports.extend(report(view, local(shard, inode)?)?);
    }
    Ok(reply)
}

pub(crate) fn list_children(
    shard: ShardId,
    view: &dyn Table,
    op: &pb::ListChildren,
) -> Result<pb::ListChildrenReply, OpError> {
    let directory = local_directory(shard, op.directory)?;
    let report = report(view, directory)?;
    let report = report.ok_or_else(|| ShardError::NotFound.with(format_args!("directory {directory}")))?;
    let mut reply = pb::ListChildrenReply { report: Some(report), ..Default::default() };
    let from = after(&schema::child_key(directory, InodeId(op.after_inode)));
    scan(view, &from, &prefix_end(&schema::id_key(schema::CHILD, directory.0)), |key, value| {
        let Some(Key::Child(_, inode)) = Key::parse(key) else { return Err(not_a_key()) };
        // Directories have the lowest ids.
        if op.directories_only && !inode.is_directory() {
            let end = prefix_end(&schema::unpropagated_key(directory));
            reply.more = !view.page(&schema::awaited_key(directory, inode), &end, 1)?.is_empty();
            return Ok(false);
        }
        reply.more = reply.children.len() == ROWS;
        if !reply.more {
            let pb::ChildRow { name, since, dead, totals, version } = schema::decode(value.clone())?;
            let is_awaited = version == 0;
            reply.children.push(pb::Child { inode: inode.0, name, since, dead, totals, is_awaited });
        }
        Ok(!reply.more)
    })?;
    Ok(reply)
}

/// Lists the inodes whose totals may not have reached the root (the H rows), for the requested shards that
/// `views` provides. `is_idle` returns whether a shard has applied everything that was proposed.
///
/// # Errors
/// Fails if the state cannot be read.
pub fn list_unpropagated<'a, T: Table + ?Sized + 'a>(
    views: impl Fn(ShardId) -> Option<&'a T>,
    is_idle: impl Fn(ShardId) -> bool,
    op: &pb::ListUntold,
    now: Time,
) -> Result<pb::ListUntoldReply, TableError> {
    let mut reply = pb::ListUntoldReply::default();
    for (index, &number) in op.shards.iter().enumerate().take(ShardId::all().count()) {
        let Ok(shard) = ShardId::try_from(number) else { continue };
        let Some(view) = views(shard) else { continue };
        // Anything proposed from now on gets an instant later than `now`.
        if op.at > group::clock(view)?.0 && !(op.at < now.0 && is_idle(shard)) {
            continue;
        }
        let cursor = if index == 0 { &op.cursor[..] } else { &[] };
        if cursor.is_empty() && shard == InodeId::ROOT.shard() {
            reply.untold.extend(uncounted_root(&ByRef(view))?);
        }
        let rows =
            view.page(&after(cursor).max(vec![schema::UNPROPAGATED]), &[schema::UNPROPAGATED + 1], ROWS)?;
        for (key, value) in &rows {
            match Key::parse(key).ok_or_else(not_a_key)? {
                Key::Awaited(directory, inode) => {
                    let since = schema::decode::<pb::ChangedRow>(value.clone())?.changed_at;
                    reply.awaited.push(pb::CountIn { inode: inode.0, directory: directory.0, since });
                }
                Key::Untold(inode) => reply.untold.extend(report(view, inode)?),
                _ => return Err(not_a_key()),
            }
        }
        if let Some((last, _)) = rows.get(ROWS - 1) {
            (reply.cursor, reply.cursor_shard) = (last.clone(), number);
            break;
        }
        reply.shards.push(number);
        if reply.untold.len() + reply.awaited.len() >= ROWS {
            break;
        }
    }
    Ok(reply)
}

/// Returns the root directory's totals report if its entries have not been counted yet. Counting begins at
/// the root, which is created before the shard reaches any feature level.
fn uncounted_root(view: &dyn Table) -> Result<Option<TotalsReport>, TableError> {
    let row: Option<pb::DirectoryRow> = schema::get(view, &schema::directory_key(InodeId::ROOT))?;
    let is_due = read_meta(view)?.level >= LEVEL_TOTALS && row.is_some_and(|row| row.tally.is_none());
    if is_due { report(view, InodeId::ROOT) } else { Ok(None) }
}

fn not_a_key() -> TableError {
    TableError("a key of the totals is invalid".to_owned())
}

// Alias under the name used in 0.3.0.
#[doc(hidden)]
pub use self::list_unpropagated as list_untold;
