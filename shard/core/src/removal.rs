//! Permanently removes deleted entries, and records the resulting gaps in history.
//!
//! A removal leaves instants at which a directory's history is incomplete. Usually these are the oldest
//! instants, and the directory's `whole_since` is raised past them. If only one name loses an old version,
//! its next version is marked instead (`thinned`), and the rest of the directory stays complete. The K table
//! lists the snapshot instants at which nothing is missing despite the removals.

use eggs_machine::table::after;
use eggs_machine::{Table, TableError};
use eggs_proto::limits::{LEVEL_0_4_0, PINS_MAX};
use eggs_proto::{InodeId, ServiceError, ShardError, Time, pb};

use crate::context::{ApplyContext, OpError};
use crate::dead_edges::DeadEdgeRef;
use crate::ops::hold_files::is_held;
use crate::schema;
use crate::tally::OwningEntry;

/// Validates the removal parameters of a command, and returns them with the snapshot instants sorted.
pub(crate) fn order(removal: Option<&pb::Removal>) -> Result<pb::Removal, pb::Error> {
    let mut order = removal.cloned().unwrap_or_default();
    if order.pinned.len() > PINS_MAX {
        return Err(ShardError::Malformed.with(format_args!("{} snapshots", order.pinned.len())));
    }
    order.pinned.sort_unstable();
    Ok(order)
}

/// Builds the error that refuses a purge. It uses `Malformed` because clients of every version show the
/// message for that code.
pub(crate) fn still_needed(message: &str) -> pb::Error {
    pb::Error { message: message.to_owned(), ..ShardError::Malformed.bare() }
}

impl ApplyContext<'_, '_> {
    /// Returns whether the collector may remove an entry (GC-2, GC-4, GC-5, SH-31), as far as this shard can
    /// tell. These rules do not apply to a purge.
    pub fn may_collect(
        &self,
        row: &pb::DeadEdgeRow,
        died_at: Time,
        removal: &pb::Removal,
    ) -> Result<bool, OpError> {
        if removal.pins_read_at == 0 {
            return Ok(true);
        }
        if row.version.is_some_and(|state| state.is_locked(self.lock_date())) {
            return Ok(false);
        }
        // A 0.3.0 janitor would remove versions. The versioning policy is inherited, so this shard cannot
        // tell versions from other files.
        let may_be_version = row.owned && InodeId(row.target).is_file() && self.meta().level >= LEVEL_0_4_0;
        if may_be_version && !removal.knows_versions {
            return Ok(false);
        }
        // A 0.4.0 janitor would remove versions whose files have moved.
        if !row.owned && crate::versions::has_left(row) && !removal.knows_moved_versions {
            return Ok(false);
        }
        // The entry must have been deleted at least a grace period before the list of snapshots was read.
        // Then no newer snapshot can contain it, because snapshots are only taken of instants within the
        // grace period.
        let read_at = removal.pins_read_at.min(self.time.0);
        if died_at.0.saturating_add(removal.grace_ns) > read_at {
            return Ok(false);
        }
        if let Some(older) = &row.came_from
            && self.has_older_name(row, older)?
        {
            return Ok(false);
        }
        let file = InodeId(row.target);
        if !row.owned || file.is_directory() || file.shard() != self.shard {
            return Ok(true);
        }
        let file: Option<pb::FileRow> = schema::get(&*self.tx, &schema::file_key(file))?;
        Ok(file.is_none_or(|file| !is_held(&file, self.time)))
    }

    /// Returns whether the inode's previous name is still in history. GC-2: an inode stays readable under its
    /// former names. The collector checks names on other shards.
    fn has_older_name(&self, row: &pb::DeadEdgeRow, older: &pb::OtherName) -> Result<bool, TableError> {
        let directory = InodeId(older.directory);
        if directory.shard() != self.shard {
            return Ok(false);
        }
        let died_at = if older.died_at == 0 { row.created_at } else { older.died_at };
        let key = schema::dead_key(directory, &older.name, Time(died_at));
        let older: Option<pb::DeadEdgeRow> = schema::get(&*self.tx, &key)?;
        Ok(older.is_some_and(|older| older.target == row.target))
    }

    /// Removes an entry from history, and records that it is missing (GC-3).
    pub fn purge_edge(
        &mut self,
        death: DeadEdgeRef<'_>,
        row: &pb::DeadEdgeRow,
        removal: &pb::Removal,
    ) -> Result<(), TableError> {
        self.tx.delete(death.key())?;
        self.unindex(death)?;
        self.uncount_entry(OwningEntry::dead(death.directory, death.name, row))?;
        if !self.has_past() {
            return Ok(());
        }
        // The entry was not visible at any instant, so removing it leaves no gap in history. If it is flagged
        // as having lost older versions (`thinned`), pass that flag on to the next version.
        if row.created_at == death.died_at.0 && (!row.thinned || self.thin(death)?) {
            return Ok(());
        }
        let is_version = removal.pins_read_at != 0 && death.died_at.0 > removal.kept_since;
        let ends_past = !is_version || !self.thin(death)?;
        self.note_missing(death, row.created_at, removal, ends_past)
    }

    /// Flags the next version of the name as having lost older versions (`thinned`). Returns false if there
    /// is no next version.
    fn thin(&mut self, death: DeadEdgeRef<'_>) -> Result<bool, TableError> {
        let end = schema::dead_name_end(death.directory, death.name);
        if let Some((key, value)) = self.tx.page(&after(&death.key()), &end, 1)?.into_iter().next() {
            let next: pb::DeadEdgeRow = schema::decode(value)?;
            if !next.thinned {
                self.put(key.to_vec(), &pb::DeadEdgeRow { thinned: true, ..next })?;
            }
            return Ok(true);
        }
        let key = schema::living_key(death.directory, death.name);
        // Do not flag a placeholder. It is not a version, and the `thinned` flag would be lost when it is
        // deleted.
        let next: Option<pb::EdgeRow> = schema::get(&*self.tx, &key)?;
        let Some(next) = next.filter(|next| !next.placeholder) else { return Ok(false) };
        if !next.thinned {
            self.put(key, &pb::EdgeRow { thinned: true, ..next })?;
        }
        Ok(true)
    }

    /// Records that an entry is missing from history. Snapshots at whose instants nothing is missing stay
    /// readable, but other instants before the entry's deletion may be incomplete. If `ends_past` is set, the
    /// directory's history is complete only from that deletion on.
    fn note_missing(
        &mut self,
        death: DeadEdgeRef<'_>,
        created_at: u64,
        removal: &pb::Removal,
        ends_past: bool,
    ) -> Result<(), TableError> {
        let key = schema::directory_key(death.directory);
        let died_at = death.died_at.0;
        let Some(row) = schema::get::<pb::DirectoryRow, _>(&*self.tx, &key)? else { return Ok(()) };
        let before = match row.removed_until {
            0 => pb::KeptRow::default(),
            _ => schema::get(&*self.tx, &schema::kept_key(death.directory))?.unwrap_or_default(),
        };
        let mut instants = before.instants.clone();
        if removal.pins_read_at != 0 {
            // Forget the instants of deleted snapshots. Keep recent instants, because a delayed request does
            // not know the newest snapshots (GC-5).
            let is_new = |instant: u64| instant.saturating_add(removal.grace_ns) > removal.pins_read_at;
            instants.retain(|instant| is_new(*instant) || removal.pinned.binary_search(instant).is_ok());
        }
        let was_whole = |instant: &&u64| (row.removed_until..died_at).contains(*instant);
        instants.extend(removal.pinned.iter().filter(was_whole));
        instants.retain(|instant| !(created_at..died_at).contains(instant));
        instants.sort_unstable();
        instants.dedup();
        // Bound the list, because user purges do not say which snapshots were deleted. In addition to the
        // snapshots in the request, there can be as many newer ones.
        if instants.len() > 2 * PINS_MAX {
            instants.retain(|instant| removal.pinned.binary_search(instant).is_ok());
        }
        if instants != before.instants {
            let key = schema::kept_key(death.directory);
            if instants.is_empty() { self.tx.delete(key)? } else { self.put(key, &pb::KeptRow { instants })? }
        }
        let whole_since = if ends_past { row.whole_since.max(died_at) } else { row.whole_since };
        let removed_until = row.removed_until.max(died_at);
        if (whole_since, removed_until) == (row.whole_since, row.removed_until) {
            return Ok(());
        }
        self.put(key, &pb::DirectoryRow { whole_since, removed_until, ..row })
    }
}

/// Returns whether the directory's history is complete at instant `at` (0 means now), apart from names that
/// have lost old versions.
pub(crate) fn is_whole(
    view: &dyn Table,
    directory: InodeId,
    row: &pb::DirectoryRow,
    at: Time,
) -> Result<bool, TableError> {
    Ok(at.is_unset() || at.0 >= row.whole_since || is_kept(view, directory, at)?)
}

/// Returns whether a name that has lost old versions is known to have been absent at `at`, an instant before
/// its next version was created.
pub(crate) fn is_known(
    view: &dyn Table,
    directory: InodeId,
    row: &pb::DirectoryRow,
    at: Time,
) -> Result<bool, TableError> {
    Ok(at.0 >= row.removed_until || is_kept(view, directory, at)?)
}

/// Returns whether `at` is the instant of a snapshot for which the directory's history is still complete.
fn is_kept(view: &dyn Table, directory: InodeId, at: Time) -> Result<bool, TableError> {
    let kept: Option<pb::KeptRow> = schema::get(view, &schema::kept_key(directory))?;
    Ok(kept.is_some_and(|kept| kept.instants.binary_search(&at.0).is_ok()))
}
