//! Code shared by LinkEden and PutSmall, which give a file its first name and its row.

use eggs_machine::TableError;
use eggs_proto::limits::LEVEL_0_4_0;
use eggs_proto::{InodeId, ServiceError, ShardError, pb};

use crate::context::{ApplyContext, OpError, permissions};
use crate::edges::quoted;
use crate::schema;

/// The lineage of a file. Users see a file that is saved repeatedly as one file, so all of its versions share
/// one identity and one birth time.
struct FileLineage {
    identity: u64,
    /// The birth time, or 0 to use the time at which the inode was created.
    born_at: u64,
    anchor: u64,
}

impl ApplyContext<'_, '_> {
    /// Builds the row of a file that is being published, taking over the name of `replaced` if given.
    pub fn published(
        &self,
        (file, directory, areas): (InodeId, InodeId, &[u64]),
        created_at: u64,
        (size, crc): (u64, u32),
        mut attributes: pb::NewAttributes,
        mut more: pb::MoreAttributes,
        replaced: Option<&pb::EdgeRow>,
    ) -> Result<pb::FileRow, TableError> {
        if let Some(replaced) = replaced.filter(|_| file.is_file()) {
            self.inherit(InodeId(replaced.target), &mut attributes, &mut more)?;
        }
        let line = self.line(file, replaced)?;
        let identity = if more.identity == 0 { line.identity } else { more.identity };
        let continued = Some(line.born_at).filter(|&born_at| identity == line.identity && born_at != 0);
        let shown_at = self.shown_at();
        Ok(pb::FileRow {
            size,
            created_at,
            mtime: attributes.mtime.unwrap_or(shown_at),
            atime: more.atime.unwrap_or(shown_at),
            mode: permissions(attributes.mode),
            uid: attributes.uid,
            gid: attributes.gid,
            crc,
            xattrs: more.xattrs,
            identity: if identity == file.0 { 0 } else { identity },
            changed_at: self.changed_at(),
            born_at: more.born_at.or(continued).or(self.queued.map(|_| shown_at)).unwrap_or(0),
            anchor: line.anchor,
            areas: self.areas_of_version(directory, areas)?,
            counted_in: if self.has_totals() { directory.0 } else { 0 },
            ..Default::default()
        })
    }

    /// Returns whether a new file is a scratch file, that is, a placeholder with contents (SH-23). A scratch
    /// file that replaces an ordinary file is a normal version instead.
    pub fn is_scratch(&self, more: Option<&pb::MoreAttributes>, replaced: Option<&pb::EdgeRow>) -> bool {
        more.is_some_and(|more| more.scratch)
            && self.meta().level >= LEVEL_0_4_0
            && replaced.is_none_or(|replaced| replaced.placeholder)
    }

    /// Records that the file of `row` is `before` with data appended, so it inherits that file's
    /// `grows_from`. Only one file can inherit it from `before`, even after an undelete. If two files have
    /// the same `grows_from`, the shorter one is therefore a prefix of the other.
    pub fn grow(&mut self, before: InodeId, row: &mut pb::FileRow) -> Result<(), TableError> {
        let key = schema::file_key(before);
        let old: Option<pb::FileRow> = schema::get(&*self.tx, &key)?;
        let Some(old) = old.filter(|old| before.is_file() && !old.continued && old.size <= row.size) else {
            return Ok(());
        };
        row.grows_from = if old.grows_from == 0 { before.0 } else { old.grows_from };
        self.put(key, &pb::FileRow { continued: true, ..old })
    }

    /// Returns the identity, birth time and anchor of `file`. It inherits them from the regular file that it
    /// replaces, if there is one.
    fn line(&self, file: InodeId, replaced: Option<&pb::EdgeRow>) -> Result<FileLineage, TableError> {
        let before =
            replaced.map(|edge| InodeId(edge.target)).filter(|before| before.is_file() && !before.is_link());
        let Some(before) = before.filter(|_| self.has_past() && file.is_file()) else {
            return Ok(FileLineage { identity: file.0, born_at: 0, anchor: 0 });
        };
        let row: Option<pb::FileRow> = if before.shard() == self.shard {
            schema::get(&*self.tx, &schema::file_key(before))?
        } else {
            None
        };
        let row = row.unwrap_or_default();
        let identity = if row.identity == 0 { before.0 } else { row.identity };
        let born_at = if row.born_at == 0 { row.created_at } else { row.born_at };
        Ok(FileLineage { identity, born_at, anchor: row.anchor })
    }
}

/// Fails if the name being replaced does not point to `expected` (0 accepts any target).
pub(crate) fn expect(expected: u64, old: Option<&pb::EdgeRow>, name: &[u8]) -> Result<(), OpError> {
    if expected != 0 && old.is_none_or(|old| old.target != expected) {
        return Err(ShardError::Changed.with(quoted(name)).into());
    }
    Ok(())
}
