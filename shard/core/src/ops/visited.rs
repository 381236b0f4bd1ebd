//! Visited: the garbage collector reports that it has examined the deleted entries of a directory, and
//! schedules its next visit. It can also report former parents whose policies no longer retain any of the
//! directory's history, so that they can be forgotten.

use eggs_proto::{Time, pb};

use crate::context::{Answer, ApplyContext, done, local_directory};
use crate::schema::{self, ShardTable};

pub(crate) fn apply(context: &mut ApplyContext<'_, '_>, op: &pb::Visited) -> Answer {
    let directory = local_directory(context.shard, op.directory)?;
    let key = schema::directory_key(directory);
    // A purged directory needs no more visits by the garbage collector.
    let Some(mut row) = schema::get::<pb::DirectoryRow, _>(&*context.tx, &key)? else { return done() };
    // A removed directory uses the policies of its last parent, even while a transaction is trying to revive
    // it, so keep its former parents.
    if row.owner != 0 && row.transaction == 0 {
        row.was_in.retain(|was| !op.over.contains(was));
    }
    let has_dead = context.tx.has_rows(schema::DEAD, directory.0)?;
    if let Some(pinned) = op.pinned_bytes.filter(|_| context.has_totals()) {
        let pinned = if has_dead { pinned } else { 0 };
        if context.tally(directory)?.own.unwrap_or_default().pinned_bytes != pinned {
            context.changing(directory)?.own.get_or_insert_default().pinned_bytes = pinned;
        }
    }
    let next = match (has_dead, op.next) {
        (false, _) => Time::ZERO,
        (true, 0) if row.visit != 0 => Time(row.visit),
        // Schedule a visit now. None was ever scheduled for entries that were deleted before the shard's
        // feature level supported visits.
        (true, 0) => context.time,
        (true, next) => Time(next),
    };
    context.plan_visit(directory, &mut row, next)?;
    context.put(key, &row)?;
    if directory.is_anchor() {
        context.visit_anchor(directory)?;
    }
    done()
}
