//! SetAttributes: changes the attributes of a directory, file or symlink. Contents never change. The previous
//! attributes are kept in history ([`crate::past`]).

use eggs_machine::TableError;
use eggs_proto::limits::{LEVEL_0_4_0, LEVEL_0_6_0};
use eggs_proto::properties::{NOTED, RECORD};
use eggs_proto::{InodeId, ServiceError, ShardError, Time, pb, xattr_alias};

use crate::context::{Answer, ApplyContext, done, permissions};
use crate::inherit::{pairs, stored};
use crate::{holds, schema, xattrs};

pub(crate) fn apply(context: &mut ApplyContext<'_, '_>, op: pb::SetAttributes) -> Answer {
    let inode = context.behind_link(context.local(op.inode)?)?;
    if inode.is_directory() {
        let (_, mut row) = context.directory(op.inode)?;
        let fields = AttributeFields {
            mode: &mut row.mode,
            uid: &mut row.uid,
            gid: &mut row.gid,
            mtime: &mut row.mtime,
            atime: &mut row.atime,
            xattrs: &mut row.xattrs,
        };
        let mut replaced = fields.change(&op)?;
        let has_new_mtime = replaced.mtime.take().is_some();
        if has_new_mtime && context.has_past() {
            row.mtime_set_at = context.time.0;
        }
        // Record the change in the totals, because exports and followers scan only the directories whose
        // totals show a change.
        let level = context.meta().level;
        if level >= LEVEL_0_4_0 && replaced != pb::PastAttributesRow::default()
            || level >= LEVEL_0_6_0 && has_new_mtime
        {
            context.note_change(inode, false)?;
        }
        keep(context, inode, replaced, row.changed_at)?;
        row.changed_at = context.changed_at();
        context.put(schema::directory_key(inode), &row)?;
    } else {
        let key = schema::file_key(inode);
        let row: Option<pb::FileRow> = schema::get(&*context.tx, &key)?;
        let mut row = row.ok_or_else(|| ShardError::NotFound.with(format_args!("inode {inode}")))?;
        if context.meta().level >= LEVEL_0_4_0 {
            holds::check_file(context, &row)?;
            context.check_locked_metadata(&row, &op)?;
            settle_record(&mut row, &op);
        }
        let fields = AttributeFields {
            mode: &mut row.mode,
            uid: &mut row.uid,
            gid: &mut row.gid,
            mtime: &mut row.mtime,
            atime: &mut row.atime,
            xattrs: &mut row.xattrs,
        };
        let replaced = fields.change(&op)?;
        if replaced != pb::PastAttributesRow::default() {
            context.note_file(inode)?;
            context.index_attributes(&row)?;
        }
        keep(context, inode, replaced, row.changed_at)?;
        row.changed_at = context.changed_at();
        context.put(key, &row)?;
    }
    done()
}

/// Stores whether a file's [stamped record](xattr_alias) of S3 metadata is valid, as readers have seen it,
/// before the modification time or the record changes. Otherwise `touch` would invalidate valid metadata
/// attributes (notes), and a new record would revive invalid ones.
fn settle_record(row: &mut pb::FileRow, op: &pb::SetAttributes) {
    let mtime = Time(row.mtime);
    let mut all = pairs(&row.xattrs);
    if op.set_xattrs.iter().any(|xattr| xattr.name == RECORD) {
        xattr_alias::drop_waiting(&mut all, mtime);
    }
    if let Some((_, record)) = all.iter_mut().find(|(name, _)| name == RECORD) {
        xattr_alias::confirm(record, Some(mtime));
    } else if op.mtime.is_some() && all.iter().any(|(name, _)| name == NOTED) {
        // Invalidate S3 metadata attributes (notes) that have no record only when the modification time is
        // set. `cp -a` may set the record after the notes, but it sets no time in between.
        xattr_alias::outdate(&mut all, mtime);
    }
    row.xattrs = stored(all);
}

/// The attribute fields that directory rows and file rows have in common.
struct AttributeFields<'a> {
    mode: &'a mut u32,
    uid: &'a mut u32,
    gid: &'a mut u32,
    mtime: &'a mut u64,
    atime: &'a mut u64,
    xattrs: &'a mut Vec<pb::ExtendedAttribute>,
}

impl AttributeFields<'_> {
    /// Applies `op`, and returns the previous values of the fields that changed.
    fn change(self, op: &pb::SetAttributes) -> Result<pb::PastAttributesRow, pb::Error> {
        xattrs::check(self.xattrs, &op.with_xattrs, &op.without_xattrs)?;
        let had = self.xattrs.clone();
        xattrs::change(self.xattrs, &op.remove_xattrs, &op.set_xattrs)?;
        set(self.atime, op.atime);
        Ok(pb::PastAttributesRow {
            mtime: set(self.mtime, op.mtime),
            mode: set(self.mode, op.mode.map(permissions)),
            uid: set(self.uid, op.uid),
            gid: set(self.gid, op.gid),
            xattrs: xattrs::replaced(&had, self.xattrs),
            changed_at: 0,
            since: None,
        })
    }
}

/// Sets a field, and returns its previous value if that was different.
fn set<V: Copy + PartialEq>(field: &mut V, value: Option<V>) -> Option<V> {
    let value = value.filter(|value| *value != *field)?;
    Some(std::mem::replace(field, value))
}

fn keep(
    context: &mut ApplyContext<'_, '_>,
    inode: InodeId,
    replaced: pb::PastAttributesRow,
    changed_at: u64,
) -> Result<(), TableError> {
    if !context.has_past() || replaced == pb::PastAttributesRow::default() {
        return Ok(());
    }
    context.keep_attributes(inode, pb::PastAttributesRow { changed_at, ..replaced })
}
