//! The G table, which records which directories the collector must visit and when.
//!
//! A directory with deleted entries has one row in this table, keyed by the instant in `DirectoryRow.visit`.
//! The first deletion writes the row, and later deletions write nothing. Due directories can therefore be
//! found without reading any entries.

use eggs_machine::table::{after, scan};
use eggs_machine::{ByRef, Table, TableError};
use eggs_proto::{InodeId, ShardId, Time, pb};

use crate::context::ApplyContext;
use crate::past::archive;
use crate::read::page_limit;
use crate::schema::{self, Key};

impl ApplyContext<'_, '_> {
    /// Schedules a collector visit for when the grace period has passed since `at`. An `at` of 0 cancels the
    /// visit. The caller must write `row`.
    pub fn plan_visit(
        &mut self,
        directory: InodeId,
        row: &mut pb::DirectoryRow,
        at: Time,
    ) -> Result<(), TableError> {
        if row.visit == at.0 {
            return Ok(());
        }
        if row.visit != 0 {
            self.tx.delete(schema::visit_key(Time(row.visit), directory))?;
        }
        row.visit = at.0;
        if at.is_unset() {
            return Ok(());
        }
        self.put(schema::visit_key(at, directory), &pb::Done {})
    }

    /// Deletes the collector's rows for a directory that is being permanently deleted.
    pub fn forget_collection(&mut self, directory: InodeId) -> Result<(), TableError> {
        let row: Option<pb::DirectoryRow> = schema::get(&*self.tx, &schema::directory_key(directory))?;
        let Some(row) = row else { return Ok(()) };
        if row.visit != 0 {
            self.tx.delete(schema::visit_key(Time(row.visit), directory))?;
        }
        if row.policies.is_some() {
            self.tx.delete(schema::policy_key(directory))?;
        }
        if row.removed_until != 0 {
            self.tx.delete(schema::kept_key(directory))?;
        }
        Ok(())
    }
}

/// Lists the directories that are due for a visit, longest waiting first. Covers all shards in `views` that
/// belong to the janitor's share.
///
/// # Errors
/// Fails if the state cannot be read.
pub fn list_due<'a, T: Table + ?Sized + 'a>(
    views: impl Fn(ShardId) -> Option<&'a T>,
    op: &pb::ListDue,
) -> Result<pb::ListDueReply, TableError> {
    let is_in_share = |shard: ShardId| {
        u32::from(shard.0).checked_rem(op.share_count).is_none_or(|rest| rest == op.share_index)
    };
    let views = |shard: ShardId| if is_in_share(shard) { views(shard) } else { None };
    let limit = page_limit(op.limit);
    let until = Time(op.until);
    let from = after(&schema::visit_key(Time(op.after_visit), InodeId(op.after_directory)));
    let to = after(&schema::visit_key(until, InodeId(u64::MAX)));
    let mut due = Vec::new();
    if from >= to {
        return Ok(pb::ListDueReply::default());
    }
    for view in ShardId::all().filter_map(&views) {
        let mut found = 0;
        scan(view, &from, &to, |key, _| {
            let Some(Key::Visit(at, directory)) = Key::parse(key) else {
                return Err(TableError("a key of the visits is invalid".to_owned()));
            };
            due.push((at, directory));
            found += 1;
            Ok(found <= limit)
        })?;
        // Keep only the oldest visits while merging many shards.
        if due.len() > 2 * limit {
            due.sort_unstable();
            due.truncate(limit + 1);
        }
    }
    due.sort_unstable();
    let more = due.len() > limit;
    due.truncate(limit);
    let [first_visit, last_visit] = [due.first(), due.last()].map(|due| due.map_or(0, |(at, _)| at.0));
    let directories = due.into_iter().map(|(_, directory)| directory.0).collect();
    let mut attribute_shards = Vec::new();
    for (shard, view) in ShardId::all().filter_map(|shard| Some((shard, views(shard)?))) {
        if !archive::due(&ByRef(view), until, 1)?.is_empty() {
            attribute_shards.push(shard.0.into());
        }
    }
    Ok(pb::ListDueReply { directories, more, last_visit, first_visit, attribute_shards })
}
