//! Which directories the collector is to look at, and when: the G table.
//!
//! A directory with dead entries has one row there, under the instant in `DirectoryRow.visit`. The first
//! death writes it, further deaths write nothing. So what is due is found without a look at any entry.

use eggs_machine::table::{after, scan};
use eggs_machine::{ByRef, Table, TableError};
use eggs_proto::{InodeId, ShardId, Time, pb};

use crate::context::Context;
use crate::past::archive;
use crate::read::page_limit;
use crate::schema::{self, Key};

impl Context<'_, '_> {
    /// The collector looks at the directory once the grace has passed since `at` (0: not at all). The caller
    /// writes the row.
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

    /// The directory goes for good.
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

/// The directories to look at of all shards that `views` has in the janitor's share, those that wait longest
/// first.
///
/// # Errors
/// The state cannot be read.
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
        // Of many shards only the oldest are kept.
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
