//! Attributes as they were: the A table.
//!
//! A change of attributes saves what it replaces, under its instant. To read an earlier instant, the changes after it are taken
//! back, the latest first. Access times change without a trace, and so do modification times of directories: each entry changes
//! them, and so does each run of `sync`, which would soon use up the rows that are kept.

use eggs_machine::table::prefix_end;
use eggs_machine::{Table, TableError};
use eggs_proto::limits::PAST_ATTRIBUTES_MAX;
use eggs_proto::{InodeId, Time, pb};

use crate::context::Context;
use crate::schema::{self, ShardTable};
use crate::xattrs;

impl<T: Table + ?Sized> Context<'_, '_, T> {
    /// Keeps what a change of attributes has replaced, in the place of the oldest when there are many.
    pub fn keep_attributes(
        &mut self,
        inode: InodeId,
        replaced: &pb::PastAttributesRow,
    ) -> Result<(), TableError> {
        let kept = self.tx.first_rows(schema::PAST_ATTRIBUTES, inode.0, PAST_ATTRIBUTES_MAX)?;
        if kept.len() == PAST_ATTRIBUTES_MAX {
            self.tx.delete(kept[0].0.clone())?;
        }
        self.put(schema::past_attributes_key(inode, self.time), replaced)
    }

    /// The inode goes for good.
    pub fn forget_attributes(&mut self, inode: InodeId) -> Result<(), TableError> {
        for (key, _) in self.tx.first_rows(schema::PAST_ATTRIBUTES, inode.0, PAST_ATTRIBUTES_MAX)? {
            self.tx.delete(key)?;
        }
        Ok(())
    }
}

/// The attributes of now as they were at an instant (0: now).
pub(crate) fn at<T: Table + ?Sized>(
    view: &T,
    mut attributes: pb::Attributes,
    at: Time,
) -> Result<pb::Attributes, TableError> {
    if at.is_unset() {
        return Ok(attributes);
    }
    let inode = InodeId(attributes.inode);
    let end = prefix_end(&schema::id_key(schema::PAST_ATTRIBUTES, inode.0));
    let changes = view.page(&schema::past_attributes_key(inode, at.next()), &end, PAST_ATTRIBUTES_MAX)?;
    // Then earlier ones may have been forgotten.
    let is_full = changes.len() == PAST_ATTRIBUTES_MAX;
    for (_, value) in changes.into_iter().rev() {
        let replaced: pb::PastAttributesRow = schema::decode(value)?;
        attributes.mode = replaced.mode.unwrap_or(attributes.mode);
        attributes.uid = replaced.uid.unwrap_or(attributes.uid);
        attributes.gid = replaced.gid.unwrap_or(attributes.gid);
        attributes.mtime = replaced.mtime.unwrap_or(attributes.mtime);
        attributes.changed_at = replaced.changed_at;
        xattrs::take_back(&mut attributes.xattrs, replaced.xattrs);
    }
    // Moves, and entries of a directory, change it without a row of their own.
    if attributes.changed_at > at.0 {
        attributes.later = is_full;
        attributes.changed_at = 0;
    }
    Ok(attributes)
}

/// The modification time that a directory had at an instant (0: now); 0 when it has changed since.
pub(crate) fn mtime_at(row: &pb::DirectoryRow, at: Time) -> u64 {
    let changed_at = if row.mtime_set_at == 0 { row.mtime } else { row.mtime_set_at };
    let is_known = at.is_unset() || changed_at.cast_signed() <= at.0.cast_signed();
    if is_known { row.mtime } else { 0 }
}
