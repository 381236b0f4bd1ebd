//! The archive of attributes that are too old for the A table but may be needed by a snapshot: the `a`, `x`
//! and `g` tables (SH-20).
//!
//! A snapshot can be created for a past instant, so every change is kept for the grace period, like a dead
//! entry (GC-5). After that, the collector removes it unless a snapshot needs it. Each `a` row is
//! self-contained, so a read needs only one row however many there are, and removing a row affects no other.
//!
//! Extended attributes are large and rarely change, so only a change to them gets an `x` row, which also
//! serves the `a` rows before it. The collector visits the rows of an inode oldest first, and gives each row
//! that it keeps its own `x` row.

use eggs_machine::table::prefix_end;
use eggs_machine::{Row, Table, TableError};
use eggs_proto::limits::PAST_ATTRIBUTES_MAX;
use eggs_proto::{InodeId, Time, pb};

use super::before_changes;
use crate::context::ApplyContext;
use crate::schema::{self, Key, ShardTable};

/// A row that a snapshot needs is revisited after this many grace periods, which is about once a day.
const GRACES_BETWEEN_VISITS: u64 = 24;

impl ApplyContext<'_, '_> {
    /// Archives the attributes that an inode had until `change`.
    pub(super) fn archive_attributes(
        &mut self,
        before: pb::Attributes,
        until: Time,
        change: pb::PastAttributesRow,
    ) -> Result<(), TableError> {
        let inode = InodeId(before.inode);
        if !change.xattrs.is_empty() {
            let row = pb::ArchivedXattrsRow { xattrs: before.xattrs };
            self.put(schema::archived_xattrs_key(inode, until), &row)?;
        }
        let row = pb::PastAttributesRow {
            mtime: (!inode.is_directory()).then_some(before.mtime),
            mode: Some(before.mode),
            uid: Some(before.uid),
            gid: Some(before.gid),
            xattrs: Vec::new(),
            ..change
        };
        self.put(schema::archived_key(inode, until), &row)?;
        self.put(schema::archive_visit_key(until, inode, until), &pb::Done {})
    }

    /// Removes the archived attribute row for a visit key that [`due`] has returned, or schedules the garbage
    /// collector's next visit to that row.
    pub fn visit_archived(&mut self, visit: &[u8], order: &pb::Removal) -> Result<(), TableError> {
        let Some(Key::ArchiveVisit(_, inode, until)) = Key::parse(visit) else {
            return Err(TableError("a key of the archive's visits is invalid".to_owned()));
        };
        self.tx.delete(visit.to_vec())?;
        let xattrs_key = schema::archived_xattrs_key(inode, until);
        let Some(xattrs) = self.pinned_xattrs(inode, until, &order.pinned)? else {
            self.tx.delete(xattrs_key)?;
            return self.tx.delete(schema::archived_key(inode, until));
        };
        if self.tx.get(&xattrs_key)?.is_none() {
            self.put(xattrs_key, &pb::ArchivedXattrsRow { xattrs })?;
        }
        let next = self.time.0.saturating_add(order.grace_ns.saturating_mul(GRACES_BETWEEN_VISITS));
        self.put(schema::archive_visit_key(Time(next), inode, until), &pb::Done {})
    }

    /// Returns the extended attributes of an archived row, or `None` if no snapshot needs the row or the
    /// inode was purged.
    fn pinned_xattrs(
        &self,
        inode: InodeId,
        until: Time,
        pinned: &[u64],
    ) -> Result<Option<Vec<pb::ExtendedAttribute>>, TableError> {
        let view = &*self.tx;
        let row: Option<pb::PastAttributesRow> = schema::get(view, &schema::archived_key(inode, until))?;
        let Some(row) = row else { return Ok(None) };
        let next_pin = pinned.get(pinned.partition_point(|&instant| instant < row.since.unwrap_or(0)));
        if next_pin.is_none_or(|&instant| instant >= until.0) {
            return Ok(None);
        }
        let changes = view.first_rows(schema::PAST_ATTRIBUTES, inode.0, PAST_ATTRIBUTES_MAX)?;
        let Some(newer) = before_changes(view, inode, &changes)? else { return Ok(None) };
        Ok(Some(xattrs(view, inode, until)?.unwrap_or(newer.xattrs)))
    }
}

/// Returns the garbage collector's first `limit` visits to archived attributes that are scheduled for `until`
/// or earlier.
pub(crate) fn due(view: &dyn Table, until: Time, limit: usize) -> Result<Vec<Row>, TableError> {
    let end = prefix_end(&schema::id_key(schema::ARCHIVE_VISIT, until.0));
    view.page(&[schema::ARCHIVE_VISIT], &end, limit)
}

/// Returns the archived row that applied to an inode at instant `at`, or the next one if that row was
/// collected.
pub(super) fn first_after(view: &dyn Table, inode: InodeId, at: Time) -> Result<Option<Row>, TableError> {
    let end = prefix_end(&schema::id_key(schema::ARCHIVED, inode.0));
    Ok(view.page(&schema::archived_key(inode, at.next()), &end, 1)?.pop())
}

/// Returns the extended attributes of an archived row, or `None` if they did not change between that row and
/// the oldest row of recent attribute history (the A table).
pub(super) fn xattrs(
    view: &dyn Table,
    inode: InodeId,
    until: Time,
) -> Result<Option<Vec<pb::ExtendedAttribute>>, TableError> {
    let end = prefix_end(&schema::id_key(schema::ARCHIVED_XATTRS, inode.0));
    let found = view.page(&schema::archived_xattrs_key(inode, until), &end, 1)?.pop();
    found.map(|(_, value)| Ok(schema::decode::<pb::ArchivedXattrsRow>(value)?.xattrs)).transpose()
}
