//! CountIn, TellTotals and Told: the operations with which the janitor propagates totals from inodes to their
//! directories, up to the root.
//!
//! Totals are absolute and versioned, so each of these operations may be repeated or arrive late (TO-3). A
//! directory that receives totals is not marked as unpropagated. Instead, the inode that changed stays marked
//! until the root's totals include the change (TO-2). The exception is a directory that receives a child's
//! first report, because a reader may have listed that child's shard before the child was marked.

use eggs_machine::Table;
use eggs_proto::pb::write_result::Result as Reply;
use eggs_proto::{InodeId, ServiceError, ShardError, pb};

use crate::context::{Answer, ApplyContext, done, local_directory};
use crate::{schema, totals};

pub(crate) fn count_in(context: &mut ApplyContext<'_, '_>, op: &pb::CountIn) -> Answer {
    let inode = context.local(op.inode)?;
    let counted_in = op.directory;
    let counted_since = op.since;
    let directory = InodeId(counted_in);
    if !directory.is_directory() || directory == inode || inode == InodeId::ROOT || inode.is_anchor() {
        return Err(ShardError::Malformed.with(format_args!("{inode} in {directory}")).into());
    }
    if inode.is_directory() && context.tx.get(&schema::directory_key(inode))?.is_some() {
        let tally = context.changing(inode)?;
        if tally.counted_since <= counted_since {
            (tally.counted_in, tally.counted_since) = (counted_in, counted_since);
        }
        if tally.counting.is_some() {
            context.note_change(inode, false)?;
        }
        return answer(context, inode);
    }
    let key = schema::file_key(inode);
    let Some(row) = schema::get::<pb::FileRow, _>(&*context.tx, &key)? else {
        // The inode was purged, or its shard has lost it. Report empty totals so that its directory does not
        // wait forever.
        let totals = Some(pb::Totals::of(inode, 0));
        let version = context.time.0;
        let report = pb::TotalsReport { inode: inode.0, totals, version, ..Default::default() };
        return Ok(Reply::Totals(pb::TotalsReport { counted_in, counted_since, ..report }));
    };
    if row.counted_since <= counted_since {
        context.put(key, &pb::FileRow { counted_in, counted_since, ..row })?;
    }
    context.mark_file(inode)?;
    answer(context, inode)
}

pub(crate) fn apply(context: &mut ApplyContext<'_, '_>, op: pb::TellTotals) -> Answer {
    let report = op.report.unwrap_or_default();
    let directory = local_directory(context.shard, report.counted_in)?;
    let child = InodeId(report.inode);
    if context.tx.get(&schema::directory_key(directory))?.is_none() {
        return done();
    }

    let row = context.child(directory, child)?.filter(|_| !directory.is_anchor());
    // A locked entry has no child row. Count its change as a change to the directory's own names, so that
    // readers find it.
    let is_own = !child.is_directory() || row.is_none();
    let now = context.time.0;
    let totals = report.totals.unwrap_or_default();
    let is_new = |row: &pb::ChildRow| row.since <= report.counted_since && row.version < report.version;
    if let Some(row) = row.filter(is_new) {
        if row.version == 0 {
            context.changing(directory)?;
        }
        let row = pb::ChildRow { totals: Some(totals), version: report.version, ..row };
        context.put_child(directory, child, Some(row))?;
    }
    let tally = context.tally(directory)?;
    let sum = if is_own { &mut tally.own } else { &mut tally.children };
    sum.get_or_insert_default().add(&pb::Totals { changed_at: totals.changed_at, ..Default::default() });
    tally.version = now.max(tally.version.saturating_add(1));
    answer(context, directory)
}

pub(crate) fn propagated(context: &mut ApplyContext<'_, '_>, op: &pb::Told) -> Answer {
    let inode = context.local(op.inode)?;
    let key = schema::unpropagated_key(inode);
    let Some(mark) = schema::get::<pb::ChangedRow, _>(&*context.tx, &key)? else { return done() };
    if inode.is_directory() {
        let tally = context.tally(inode)?;
        tally.untold = tally.version != op.version || tally.counting.is_some();
    } else if mark.changed_at == op.version {
        context.tx.delete(key)?;
    }
    done()
}

/// Replies with the current totals report of an inode.
pub(super) fn answer(context: &mut ApplyContext<'_, '_>, inode: InodeId) -> Answer {
    context.store_tallies()?;
    totals::read::report(&*context.tx, inode)?.map_or_else(done, |report| Ok(Reply::Totals(report)))
}
