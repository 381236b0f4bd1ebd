//! Attribute history: the A table.
//!
//! An attribute change saves the values it replaces, keyed by its instant. To read an earlier instant, the
//! later changes are undone, newest first. Changes to access times are not recorded. Neither are changes to
//! directory modification times, because every entry change and every run of `sync` updates them, which would
//! quickly use up the retained rows.
//!
//! The table has the last [`PAST_ATTRIBUTES_MAX`] changes of an inode. Earlier ones move to the [`archive`],
//! for snapshots.

pub(crate) mod archive;

use eggs_machine::table::prefix_end;
use eggs_machine::{Row, Table, TableError};
use eggs_proto::limits::{LEVEL_0_4_0, PAST_ATTRIBUTES_MAX};
use eggs_proto::{InodeId, Time, pb};

use crate::context::ApplyContext;
use crate::schema::{self, Key, ShardTable};
use crate::{read, xattrs};

impl ApplyContext<'_, '_> {
    /// Saves the values that an attribute change replaces. The caller must write the inode's row afterwards.
    pub fn keep_attributes(
        &mut self,
        inode: InodeId,
        mut replaced: pb::PastAttributesRow,
    ) -> Result<(), TableError> {
        let has_archive = self.meta().level >= LEVEL_0_4_0;
        let kept = self.tx.first_rows(schema::PAST_ATTRIBUTES, inode.0, PAST_ATTRIBUTES_MAX)?;
        if has_archive {
            replaced.since = Some(kept.last().map_or(Ok(Time::ZERO), instant_of)?.0);
        }
        if kept.len() == PAST_ATTRIBUTES_MAX {
            let oldest = &kept[0];
            if has_archive && let Some(before) = before_changes(&*self.tx, inode, &kept)? {
                self.archive_attributes(before, instant_of(oldest)?, schema::decode(oldest.1.clone())?)?;
            }
            self.tx.delete(oldest.0.clone())?;
        }
        self.put(schema::past_attributes_key(inode, self.time), &replaced)
    }

    /// Deletes the attribute history of an inode that is being permanently deleted. Its archive may be large,
    /// and is left to the collector.
    pub fn forget_attributes(&mut self, inode: InodeId) -> Result<(), TableError> {
        for (key, _) in self.tx.first_rows(schema::PAST_ATTRIBUTES, inode.0, PAST_ATTRIBUTES_MAX)? {
            self.tx.delete(key)?;
        }
        Ok(())
    }
}

/// Rolls the current `attributes` back to instant `at` (0 means now).
pub(crate) fn at(
    view: &dyn Table,
    mut attributes: pb::Attributes,
    at: Time,
) -> Result<pb::Attributes, TableError> {
    if at.is_unset() {
        return Ok(attributes);
    }
    let inode = InodeId(attributes.inode);
    let end = prefix_end(&schema::id_key(schema::PAST_ATTRIBUTES, inode.0));
    let changes = view.page(&schema::past_attributes_key(inode, at.next()), &end, PAST_ATTRIBUTES_MAX)?;
    let mut since = take_back(&mut attributes, &changes)?;
    let may_be_older = changes.len() == PAST_ATTRIBUTES_MAX;
    if may_be_older && let Some(archived) = archive::first_after(view, inode, at)? {
        if let Some(xattrs) = archive::xattrs(view, inode, instant_of(&archived)?)? {
            attributes.xattrs = xattrs;
        }
        since = take_back(&mut attributes, &[archived])?;
    }
    attributes.later = may_be_older && since > at;
    // Moves and changes to a directory's entries update the change time without a history row, so its earlier
    // value is unknown.
    if attributes.changed_at > at.0 {
        attributes.changed_at = 0;
    }
    Ok(attributes)
}

/// Returns the attributes of an inode before `changes`, which must be all of its attribute history (A) rows.
/// Returns `None` if the inode was purged.
fn before_changes(
    view: &dyn Table,
    inode: InodeId,
    changes: &[Row],
) -> Result<Option<pb::Attributes>, TableError> {
    let Some(mut attributes) = read::stored(view, inode, Time::ZERO)? else { return Ok(None) };
    take_back(&mut attributes, changes)?;
    Ok(Some(attributes))
}

/// Undoes `changes`, which are passed oldest first. Returns the instant since which the inode is known to
/// have had the resulting attributes.
fn take_back(attributes: &mut pb::Attributes, changes: &[Row]) -> Result<Time, TableError> {
    let mut since = None;
    for (_, value) in changes.iter().rev() {
        let replaced: pb::PastAttributesRow = schema::decode(value.clone())?;
        attributes.mode = replaced.mode.unwrap_or(attributes.mode);
        attributes.uid = replaced.uid.unwrap_or(attributes.uid);
        attributes.gid = replaced.gid.unwrap_or(attributes.gid);
        attributes.mtime = replaced.mtime.unwrap_or(attributes.mtime);
        attributes.changed_at = replaced.changed_at;
        since = replaced.since;
        xattrs::take_back(&mut attributes.xattrs, replaced.xattrs);
    }
    Ok(Time(since.unwrap_or(attributes.changed_at)))
}

fn instant_of((key, _): &Row) -> Result<Time, TableError> {
    match Key::parse(key) {
        Some(Key::PastAttributes(_, until) | Key::Archived(_, until)) => Ok(until),
        _ => Err(TableError("a key of former attributes is invalid".to_owned())),
    }
}

/// Returns a directory's modification time at instant `at` (0 means now), or 0 if it has changed since.
pub(crate) fn mtime_at(row: &pb::DirectoryRow, at: Time) -> u64 {
    let changed_at = if row.mtime_set_at == 0 { row.mtime } else { row.mtime_set_at };
    let is_known = at.is_unset() || changed_at.cast_signed() <= at.0.cast_signed();
    if is_known { row.mtime } else { 0 }
}
