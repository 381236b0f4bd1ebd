//! Hard links (ADR 0044). They give a file several names even though every inode is owned by exactly one
//! directory entry (SH-16).
//!
//! The versions of such a file are published under one name in a hidden directory, its *anchor*. Each
//! user-visible name owns a *link*, an inode without contents that points to the anchor. Links are stored on
//! the anchor's shard, wherever their names are, so that shard knows by itself when the last one is purged
//! (LN-4).

use bytes::Bytes;
use eggs_machine::table::{prefix_end, scan};
use eggs_machine::{Row, Table, TableError};
use eggs_proto::names::{ANCHORED, STUB};
use eggs_proto::{InodeId, ServiceError, ShardError, Time, pb};

use crate::context::{ApplyContext, OpError};
use crate::edges::{Lookup, resolve};
use crate::ops::{hold_files, purge_file};
use crate::read;
use crate::rights::Rights;
use crate::schema::{self, ShardTable};
use crate::tally::OwningEntry;

/// Maximum number of entries that one operation removes from a hard-linked file's hidden directory (anchor).
/// The collector removes the rest.
const ENTRIES_PER_OP_MAX: usize = 128;
/// A link that still has no name after this time was abandoned by a client that has exited.
const STUB_LIFETIME_NS: u64 = 600 * 1_000_000_000;
/// Maximum number of hard links that a publication examines to find the access areas of a new version. If
/// there are more, the version gets all areas of the file's hidden directory (anchor).
const LINKS_LOOKED_AT_MAX: usize = 1024;

/// Completes the attributes of a hard-linked file. A link gets the attributes of the version it leads to, and
/// a version also gets attributes from the file's hidden directory (anchor). Returns `None` if the version at
/// instant `at` (0 means now) was collected.
pub(crate) fn attributes(
    view: &dyn Table,
    own: pb::Attributes,
    at: Time,
) -> Result<Option<pb::Attributes>, TableError> {
    let Some(linked) = own.linked else { return Ok(Some(own)) };
    let anchor = InodeId(linked.anchor);
    if InodeId(own.inode).is_link() {
        let version = match resolve(view, anchor, ANCHORED, at)? {
            Lookup::Edge(seen) if !seen.target.is_link() => read::attributes(view, seen.target, at)?,
            _ => None,
        };
        return Ok(version.map(|version| pb::Attributes { inode: own.inode, ..version }));
    }
    let row: Option<pb::DirectoryRow> = schema::get(view, &schema::directory_key(anchor))?;
    let (names, changed_at) = match row {
        Some(row) if at.is_unset() => (row.named_links, own.changed_at.max(row.changed_at)),
        // The historical number of names is not recorded. Use the total number of links, because programs
        // that copy links need a count that is not too low.
        Some(row) if row.created_at <= at.0 => (row.links, own.changed_at),
        _ => return Ok(Some(pb::Attributes { linked: None, ..own })),
    };
    Ok(Some(pb::Attributes { linked: Some(pb::Linked { names, ..linked }), changed_at, ..own }))
}

/// Refuses to read or change contents through a link. A program that does not know about links would cache
/// them as the contents of an immutable inode.
pub(crate) fn check_no_link(inode: InodeId) -> Result<InodeId, pb::Error> {
    if !inode.is_link() {
        return Ok(inode);
    }
    // Use `Malformed`, because clients treat `UnsupportedVersion` as a failure of the whole cluster.
    let message =
        format!("inode {inode} is a hard link, which this version cannot follow: upgrade this program");
    Err(pb::Error { message, ..ShardError::Malformed.bare() })
}

impl ApplyContext<'_, '_> {
    /// Returns the row of a link or version on this shard, if it belongs to a hard-linked file's hidden
    /// directory (anchor).
    pub fn anchored(&self, inode: InodeId) -> Result<Option<pb::FileRow>, TableError> {
        let row: Option<pb::FileRow> = schema::get(&*self.tx, &schema::file_key(inode))?;
        Ok(row.filter(|row| row.anchor != 0))
    }

    fn anchor_row(&self, anchor: InodeId) -> Result<Option<pb::DirectoryRow>, TableError> {
        if anchor.is_anchor() { schema::get(&*self.tx, &schema::directory_key(anchor)) } else { Ok(None) }
    }

    /// Loads a directory like [`ApplyContext::directory`], but also accepts the hidden directories of
    /// hard-linked files (anchors). Used by the operations that write files.
    pub fn directory_or_anchor(&self, id: u64) -> Result<(InodeId, pb::DirectoryRow), OpError> {
        match self.anchor_row(InodeId(id))? {
            Some(row) if row.links > 0 => Ok((InodeId(id), row)),
            _ => self.directory(id),
        }
    }

    /// Returns where to publish a file that replaces `expected`. If `expected` was hard-linked while the file
    /// was being written, and the writer declares the file a version of it, the file goes to the hidden
    /// directory (anchor) of `expected`.
    pub fn destination(
        &self,
        (directory, name): (u64, &Bytes),
        expected: u64,
        more: Option<&pb::MoreAttributes>,
    ) -> Result<(InodeId, pb::DirectoryRow, Bytes), OpError> {
        let is_version = expected != 0 && more.is_some_and(|more| more.identity != 0);
        let before = if is_version { self.anchored(InodeId(expected))? } else { None };
        let (directory, name) = match before {
            Some(before) => {
                check_no_link(InodeId(expected))?;
                (before.anchor, Bytes::from_static(ANCHORED))
            }
            None => (directory, name.clone()),
        };
        self.directory_or_anchor(directory).map(|(directory, row)| (directory, row, name))
    }

    /// Returns the access areas of a file that is published in a directory with `areas`. In a hard-linked
    /// file's hidden directory (anchor), these are only the areas in which the file still has a name (AR-1).
    /// A file without any name keeps all areas, so that it can be undeleted.
    pub fn areas_of_version(&self, directory: InodeId, areas: &[u64]) -> Result<Vec<u64>, TableError> {
        if !directory.is_anchor() || areas.is_empty() || !self.checks_areas() {
            return Ok(areas.to_vec());
        }
        let mut left = areas.to_vec();
        let mut looked_at = 0;
        let mut has_name = false;
        let first = schema::id_key(schema::CHILD, directory.0);
        scan(&*self.tx, &first, &prefix_end(&first), |key, _| {
            looked_at += 1;
            if let Some(schema::Key::Child(_, link)) = schema::Key::parse(key)
                && let Some(row) = self.anchored(link)?.filter(|row| row.named)
            {
                has_name = true;
                left.retain(|area| !row.areas.contains(area));
            }
            Ok(!left.is_empty() && looked_at <= LINKS_LOOKED_AT_MAX)
        })?;
        let is_known = has_name && looked_at <= LINKS_LOOKED_AT_MAX;
        Ok(areas.iter().copied().filter(|area| !(is_known && left.contains(area))).collect())
    }

    /// Refuses a new version or link of a hard-linked file whose names in the caller's access areas are all
    /// deleted.
    pub fn check_named(&self, rights: Rights<'_>, anchor: u64) -> Result<(), OpError> {
        let Some(row) = self.anchor_row(InodeId(anchor))?.filter(|_| self.checks_areas()) else {
            return Ok(());
        };
        let areas = self.areas_of_version(InodeId(anchor), &row.areas)?;
        if rights.covers(&areas) { Ok(()) } else { Err(rights.refusal().into()) }
    }

    /// Returns the current version if `inode` is a link, and `inode` itself otherwise.
    pub fn behind_link(&self, inode: InodeId) -> Result<InodeId, TableError> {
        let found = if inode.is_link() { read::attributes(&*self.tx, inode, Time::ZERO)? } else { None };
        Ok(found.and_then(|found| found.linked).map_or(inode, |linked| InodeId(linked.version)))
    }

    /// Records that a hard link gained or lost its current name at instant `at`. If there are several
    /// reports, the one with the latest instant wins.
    pub fn mark_link(&mut self, link: InodeId, named: bool, at: Time) -> Result<(), TableError> {
        let row = if link.is_link() { self.anchored(link)? } else { None };
        let Some(row) = row.filter(|row| row.changed_at < at.0) else { return Ok(()) };
        self.count_links(InodeId(row.anchor), 0, i32::from(named) - i32::from(row.named))?;
        self.put(schema::file_key(link), &pb::FileRow { named, changed_at: at.0, ..row })
    }

    fn count_links(&mut self, anchor: InodeId, links: i32, named: i32) -> Result<(), TableError> {
        let Some(mut row) = self.anchor_row(anchor)? else { return Ok(()) };
        row.links = row.links.saturating_add_signed(links);
        let had_names = row.named_links > 0;
        row.named_links = row.named_links.saturating_add_signed(named);
        if had_names != (row.named_links > 0) {
            self.changing(anchor)?;
        }
        // Purging an already deleted name is invisible to programs, so it does not update the change time.
        if links == 0 || named != 0 {
            row.changed_at = self.time.0;
        }
        self.put(schema::directory_key(anchor), &row)
    }

    /// Permanently deletes a hard link inode that no directory entry owns.
    pub fn purge_link(&mut self, link: InodeId) -> Result<(), TableError> {
        let Some(row) = self.anchored(link)? else { return Ok(()) };
        self.tx.delete(schema::file_key(link))?;
        self.tx.delete(schema::unpropagated_key(link))?;
        self.tx.delete(schema::child_key(InodeId(row.anchor), link))?;
        // The first link reports the totals of the file's history, and the deleted link may have been the
        // first.
        if let Some((key, _)) = self.tx.first_rows(schema::CHILD, row.anchor, 1)?.first()
            && let Some(schema::Key::Child(_, first)) = schema::Key::parse(key)
        {
            self.mark_file(first)?;
        }
        self.count_gone(link);
        self.count_links(InodeId(row.anchor), -1, -i32::from(row.named))?;
        self.tidy_anchor(InodeId(row.anchor))
    }

    /// Purges a new hard link that only a temporary entry (stub) owns, unless a transaction is giving the
    /// link its name.
    pub fn purge_stub(&mut self, (key, value): Row) -> Result<(), TableError> {
        let stub: pb::DeadEdgeRow = schema::decode(value)?;
        if stub.transaction != 0 || !InodeId(stub.target).is_link() {
            return Ok(());
        }
        self.tx.delete(key)?;
        self.purge_link(InodeId(stub.target))
    }

    /// Handles a collector visit to the hidden directory of a hard-linked file (anchor).
    pub fn visit_anchor(&mut self, anchor: InodeId) -> Result<(), TableError> {
        for (key, value) in self.stubs(anchor)? {
            let stub: pb::DeadEdgeRow = schema::decode(value.clone())?;
            if stub.created_at.saturating_add(STUB_LIFETIME_NS) <= self.time.0 {
                self.purge_stub((key, value))?;
            }
        }
        self.tidy_anchor(anchor)
    }

    fn stubs(&self, anchor: InodeId) -> Result<Vec<Row>, TableError> {
        let prefix = [&schema::id_key(schema::DEAD, anchor.0), STUB.as_bytes()].concat();
        self.tx.page(&prefix, &prefix_end(&prefix), ENTRIES_PER_OP_MAX)
    }

    /// Removes as much as currently possible of a hard-linked file's hidden directory (anchor) once the file
    /// has no links, and schedules the next collector visit for the remainder.
    pub fn tidy_anchor(&mut self, anchor: InodeId) -> Result<(), TableError> {
        let Some(mut row) = self.anchor_row(anchor)? else { return Ok(()) };
        if row.links == 0 {
            self.empty_anchor(anchor)?;
        }
        let has_dead = self.tx.has_rows(schema::DEAD, anchor.0)?;
        if !has_dead && !self.tx.has_rows(schema::LIVING, anchor.0)? {
            self.forget_collection(anchor)?;
            self.forget_totals(anchor)?;
            return self.tx.delete(schema::directory_key(anchor));
        }
        if row.links == 0 || !self.stubs(anchor)?.is_empty() {
            self.plan_visit(anchor, &mut row, self.time)?;
        } else if !has_dead {
            self.plan_visit(anchor, &mut row, Time::ZERO)?;
        }
        self.put(schema::directory_key(anchor), &row)
    }

    fn empty_anchor(&mut self, anchor: InodeId) -> Result<(), TableError> {
        let has_buried = self.has_buried;
        for (key, value) in self.tx.first_rows(schema::LIVING, anchor.0, ENTRIES_PER_OP_MAX)? {
            if let Some(schema::Key::Living(_, name)) = schema::Key::parse(&key) {
                self.unlink(anchor, name, &schema::decode(value)?, true, self.time, None)?;
            }
        }
        self.has_buried = has_buried;
        for (key, value) in self.tx.first_rows(schema::DEAD, anchor.0, ENTRIES_PER_OP_MAX)? {
            let edge = schema::decode(value)?;
            if self.release_version(&edge)? {
                self.uncount_entry(OwningEntry::dead(anchor, &[], &edge))?;
                self.tx.delete(key)?;
            }
        }
        Ok(())
    }

    /// Releases the file version that a deleted entry owns, in the hidden directory (anchor) of a file with
    /// no links left. Returns false if the entry must be kept.
    fn release_version(&mut self, edge: &pb::DeadEdgeRow) -> Result<bool, TableError> {
        let version = InodeId(edge.target);
        let row: pb::FileRow = schema::get(&*self.tx, &schema::file_key(version))?.unwrap_or_default();
        if edge.transaction != 0 || hold_files::is_held(&row, self.time) {
            return Ok(false);
        }
        // GC-2: the name that the file had before its first link may still be retained. If so, that entry
        // becomes the owner again.
        if let Some(before) = &edge.came_from {
            let key = schema::dead_key(InodeId(before.directory), &before.name, Time(edge.created_at));
            if let Some(older) = schema::get::<pb::DeadEdgeRow, _>(&*self.tx, &key)? {
                self.put(schema::file_key(version), &pb::FileRow { anchor: 0, ..row })?;
                let size =
                    self.count_entry(OwningEntry::dead(InodeId(before.directory), &before.name, &older))?;
                self.put(key, &pb::DeadEdgeRow { owned: true, went_to: None, size, ..older })?;
                return Ok(true);
            }
        }
        purge_file::purge(self, version).map(|()| true)
    }
}
