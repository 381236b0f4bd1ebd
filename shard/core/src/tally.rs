//! Updates directory totals as entries change (TO-1), and marks the inodes whose totals must be propagated
//! (TO-2).
//!
//! A plain file on this shard is counted by the size in its entry. Directories, hard links and files on other
//! shards can change without their entry changing, so each has a child (C) row with the totals that it last
//! reported ([`crate::totals`]).
//!
//! Operations work on copies of directory (D) rows and write them back. A directory's counters (its tally)
//! are therefore updated separately, and stored in its row when the command ends.

use bytes::Bytes;
use eggs_machine::table::{after, prefix_end};
use eggs_machine::{Table, TableError};
use eggs_proto::limits::LEVEL_TOTALS;
use eggs_proto::pb::{ChildRow, Tally, Totals};
use eggs_proto::{InodeId, pb};

use crate::context::ApplyContext;
use crate::schema::{self, Key, ShardTable};

/// Maximum number of hard links that one operation marks for propagation of their totals when their file
/// changes. `CountEntries` marks the rest.
const LINKS_PER_OP_MAX: usize = 128;

/// The fields of a directory entry that the totals need. The entry is either living, or deleted and still the
/// owner of its target.
#[derive(Debug, Clone, Copy)]
pub(crate) struct OwningEntry<'a> {
    pub directory: InodeId,
    pub name: &'a [u8],
    pub target: InodeId,
    pub since: u64,
    pub is_dead: bool,
    /// The size as stored in the entry's row.
    pub size: Option<u64>,
}

impl<'a> OwningEntry<'a> {
    pub fn living(directory: InodeId, name: &'a [u8], row: &pb::EdgeRow) -> OwningEntry<'a> {
        let target = InodeId(row.target);
        let since = row.created_at;
        OwningEntry { directory, name, target, since, is_dead: false, size: row.size }
    }

    pub fn dead(directory: InodeId, name: &'a [u8], row: &pb::DeadEdgeRow) -> OwningEntry<'a> {
        let target = InodeId(row.target);
        let since = row.created_at;
        OwningEntry { directory, name, target, since, is_dead: true, size: row.size }
    }

    /// Returns whether the entry is counted through a child (C) row that stores its target's totals.
    pub fn has_child(&self) -> bool {
        self.target.is_directory() || self.target.is_link() || self.target.shard() != self.directory.shard()
    }
}

/// Returns a directory's entry counters (its tally). If none are stored, the directory's entries have yet to
/// be counted.
pub(crate) fn of(row: &pb::DirectoryRow) -> Tally {
    row.tally.clone().unwrap_or_else(|| {
        let own = Totals { quotas: quota(row).is_some().into(), ..Totals::default() };
        Tally { own: Some(own), counting: Some(Bytes::new()), ..Tally::default() }
    })
}

pub(crate) fn quota(row: &pb::DirectoryRow) -> Option<pb::Quota> {
    eggs_proto::totals::quotas(row.policies.as_ref()?).first().copied()
}

pub(crate) fn sum(tally: &Tally) -> Totals {
    let mut sum = tally.own.unwrap_or_default();
    sum.add(&tally.children.unwrap_or_default());
    sum
}

/// Returns a child's contribution to the totals of its directory.
pub(crate) fn weight(child: InodeId, row: &ChildRow) -> Totals {
    row.totals.unwrap_or_default().as_entry(child, row.dead)
}

/// Returns the size of the plain file that a dead entry owns, on any shard, or 0 if the size is unknown.
pub(crate) fn size_of_dead(
    view: &dyn Table,
    directory: InodeId,
    edge: &pb::DeadEdgeRow,
) -> Result<u64, TableError> {
    let target = InodeId(edge.target);
    if edge.size.is_none() || target.is_directory() || target.is_link() || target.shard() == directory.shard()
    {
        return Ok(edge.size.unwrap_or(0));
    }
    let row: Option<ChildRow> = schema::get(view, &schema::child_key(directory, target))?;
    Ok(row.and_then(|row| row.totals).map_or(0, |totals| totals.bytes))
}

impl ApplyContext<'_, '_> {
    pub fn has_totals(&self) -> bool {
        self.meta().level >= LEVEL_TOTALS
    }

    /// Returns the tally for the row of a new directory.
    pub fn new_tally(&self) -> Option<Tally> {
        self.has_totals().then(Tally::default)
    }

    /// Returns the cached tally of a directory. A directory without a row, which is being created or is gone,
    /// gets an empty tally.
    pub fn tally(&mut self, directory: InodeId) -> Result<&mut Tally, TableError> {
        if !self.tallies.contains_key(&directory) {
            let row = schema::get(&*self.tx, &schema::directory_key(directory))?;
            self.tallies.insert(directory, row.as_ref().map(of).unwrap_or_default());
        }
        Ok(self.tallies.entry(directory).or_default())
    }

    /// Returns the tally of a directory whose totals are about to change, and marks those totals as not yet
    /// propagated to the root.
    pub fn changing(&mut self, directory: InodeId) -> Result<&mut Tally, TableError> {
        let now = self.time.0;
        let tally = self.tally(directory)?;
        tally.version = now.max(tally.version.saturating_add(1));
        tally.untold = true;
        if directory.is_anchor() {
            tally.counting = Some(Bytes::new());
        }
        Ok(tally)
    }

    /// Records a change to one of the directory's names, to its attributes, or to the attributes of one of
    /// its files.
    pub fn note_change(&mut self, directory: InodeId, is_deletion: bool) -> Result<(), TableError> {
        if self.has_totals() {
            let changed_at = self.time.0;
            let deleted_at = if is_deletion { self.time.0 } else { 0 };
            let own = self.changing(directory)?.own.get_or_insert_default();
            own.add(&Totals { changed_at, deleted_at, ..Totals::default() });
        }
        Ok(())
    }

    /// Records that a file has new attributes, or spans that tiering must look at again.
    pub fn note_file(&mut self, file: InodeId) -> Result<(), TableError> {
        let row: pb::FileRow = schema::get(&*self.tx, &schema::file_key(file))?.unwrap_or_default();
        match InodeId(row.counted_in) {
            directory if directory.is_null() => Ok(()),
            directory if directory.shard() == self.shard => self.note_change(directory, false),
            _ => self.mark_file(file),
        }
    }

    pub fn mark_file(&mut self, file: InodeId) -> Result<(), TableError> {
        self.put(schema::unpropagated_key(file), &pb::ChangedRow { changed_at: self.time.0 })
    }

    /// Adds an entry to the totals of its directory. Returns the `size` for its row.
    pub fn count_entry(&mut self, owner: OwningEntry<'_>) -> Result<Option<u64>, TableError> {
        if !self.has_totals() {
            return Ok(None);
        }
        if owner.has_child() {
            return self.add_child(owner).map(|()| Some(0));
        }
        let size = owner.size.map_or_else(|| self.take_in_file(owner), Ok)?;
        let own = self.changing(owner.directory)?.own.get_or_insert_default();
        own.add(&Totals::of(owner.target, size).as_entry(owner.target, owner.is_dead));
        Ok(Some(size))
    }

    /// Takes an entry out of the totals of its directory.
    pub fn uncount_entry(&mut self, owner: OwningEntry<'_>) -> Result<(), TableError> {
        let Some(size) = owner.size else { return Ok(()) };
        if owner.has_child() {
            // A transaction creates the new name before it removes the old one, and both may be in this
            // directory.
            if self.child(owner.directory, owner.target)?.is_some_and(|row| row.since <= owner.since) {
                self.changing(owner.directory)?;
                self.put_child(owner.directory, owner.target, None)?;
            }
            return Ok(());
        }
        let own = self.changing(owner.directory)?.own.get_or_insert_default();
        own.subtract(&Totals::of(owner.target, size).as_entry(owner.target, owner.is_dead));
        Ok(())
    }

    /// Updates the totals for a living entry that is being deleted and still owns its target afterwards.
    /// Returns the `size` for its row.
    pub fn count_death(&mut self, living: OwningEntry<'_>) -> Result<Option<u64>, TableError> {
        let child = if living.has_child() { self.child(living.directory, living.target)? } else { None };
        if let Some(row) = child {
            self.put_child(living.directory, living.target, Some(ChildRow { dead: true, ..row }))?;
            return Ok(Some(0));
        }
        self.uncount_entry(living)?;
        self.count_entry(OwningEntry { is_dead: true, ..living })
    }

    /// Records in a local file's row which directory's totals include it, and returns the file's size.
    fn take_in_file(&mut self, owner: OwningEntry<'_>) -> Result<u64, TableError> {
        let key = schema::file_key(owner.target);
        let Some(row) = schema::get::<pb::FileRow, _>(&*self.tx, &key)? else { return Ok(0) };
        let size = row.size;
        let counted_in = owner.directory.0;
        let counted_since = owner.since.max(row.counted_since);
        self.put(key, &pb::FileRow { counted_in, counted_since, ..row })?;
        Ok(size)
    }

    fn add_child(&mut self, owner: OwningEntry<'_>) -> Result<(), TableError> {
        let OwningEntry { directory, target, since, is_dead: dead, .. } = owner;
        if self.child(directory, target)?.is_some_and(|row| row.since > since) {
            return Ok(());
        }
        let name = Bytes::copy_from_slice(owner.name);
        let totals = Some(Totals::of(target, 0));
        let mut row = ChildRow { name, since, dead, totals, version: 0 };
        // The totals of a directory on this shard can be read directly, without the janitor.
        if target.is_directory() && target.shard() == self.shard {
            let tally = self.tally(target)?;
            if tally.counting.is_none() && tally.counted_since <= since {
                (tally.counted_in, tally.counted_since) = (directory.0, since);
                (row.totals, row.version) = (Some(sum(tally)), tally.version.max(1));
            }
        }
        self.changing(directory)?;
        self.put_child(directory, target, Some(row))
    }

    pub fn child(&self, directory: InodeId, child: InodeId) -> Result<Option<ChildRow>, TableError> {
        schema::get(&*self.tx, &schema::child_key(directory, child))
    }

    /// Writes or deletes a child (C) row. Also updates the directory's sum of its children, and the H row
    /// that marks the child's totals as not yet received.
    pub fn put_child(
        &mut self,
        directory: InodeId,
        child: InodeId,
        row: Option<ChildRow>,
    ) -> Result<(), TableError> {
        let old = self.child(directory, child)?;
        let children = self.tally(directory)?.children.get_or_insert_default();
        old.iter().for_each(|old| children.subtract(&weight(child, old)));
        row.iter().for_each(|row| children.add(&weight(child, row)));
        let awaited = |row: &Option<ChildRow>| {
            row.as_ref().filter(|row| row.version == 0).map(|row| pb::ChangedRow { changed_at: row.since })
        };
        if awaited(&old) != awaited(&row) {
            self.put_or_delete(schema::awaited_key(directory, child), awaited(&row).as_ref())?;
        }
        self.put_or_delete(schema::child_key(directory, child), row.as_ref())
    }

    /// Deletes the totals of a directory or anchor that is being permanently deleted. It can still have a
    /// child row only if it was never linked into the tree.
    pub fn forget_totals(&mut self, directory: InodeId) -> Result<(), TableError> {
        if !self.has_totals() {
            return Ok(());
        }
        self.tallies.remove(&directory);
        for tag in [schema::CHILD, schema::UNPROPAGATED] {
            for (key, _) in self.tx.first_rows(tag, directory.0, LINKS_PER_OP_MAX)? {
                self.tx.delete(key)?;
            }
        }
        Ok(())
    }

    /// Marks the next batch of a changed file's hard links for propagation of their totals. `anchor` is the
    /// file's hidden directory.
    pub fn mark_links(&mut self, anchor: InodeId) -> Result<(), TableError> {
        let Some(cursor) = self.tally(anchor)?.counting.clone() else { return Ok(()) };
        let first = schema::id_key(schema::CHILD, anchor.0);
        let rows = self.tx.page(&after(&cursor).max(first.clone()), &prefix_end(&first), LINKS_PER_OP_MAX)?;
        for (key, _) in &rows {
            if let Some(Key::Child(_, link)) = Key::parse(key) {
                self.mark_file(link)?;
            }
        }
        let tally = self.tally(anchor)?;
        tally.counting = rows.get(LINKS_PER_OP_MAX - 1).map(|(key, _)| key.clone());
        tally.untold = tally.counting.is_some();
        Ok(())
    }

    /// Writes the cached tallies to their directories' rows.
    pub fn store_tallies(&mut self) -> Result<(), TableError> {
        let has_changed = |tally: &Tally| tally.counting.as_ref().is_some_and(Bytes::is_empty);
        let anchors = self.tallies.iter().filter(|(id, tally)| id.is_anchor() && has_changed(tally));
        for anchor in anchors.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.mark_links(anchor)?;
        }
        for (directory, tally) in std::mem::take(&mut self.tallies) {
            let key = schema::directory_key(directory);
            let Some(row) = schema::get::<pb::DirectoryRow, _>(&*self.tx, &key)? else { continue };
            if tally.untold != row.tally.as_ref().is_some_and(|old| old.untold) {
                let mark = tally.untold.then(pb::ChangedRow::default);
                self.put_or_delete(schema::unpropagated_key(directory), mark.as_ref())?;
            }
            self.put(key, &pb::DirectoryRow { tally: Some(tally), ..row })?;
        }
        Ok(())
    }
}
