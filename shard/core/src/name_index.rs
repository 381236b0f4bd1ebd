//! The name index, which orders the names of a large directory by time: the `b` and `d` tables (SH-28).
//!
//! A living entry has a row keyed by its creation time, and a dead entry has one keyed by its time of death.
//! The row is created and deleted together with its entry, so the index needs no trimming and retains no
//! purged names. Entries from before the directory became large have no rows.
//!
//! A file does not know its name, so attribute changes have no rows. The index only records when the last
//! such change happened.

pub(crate) mod read;

use eggs_machine::TableError;
use eggs_proto::limits::{INDEXED_ENTRIES_MIN, LEVEL_0_4_0};
use eggs_proto::{InodeId, Time, pb};

use crate::context::ApplyContext;
use crate::dead_edges::DeadEdgeRef;
use crate::schema::{self, ShardTable};

/// An attribute change within this time of a file's creation is covered by the index row for that creation.
/// `cp -p` and `rsync` set attributes just after creating a file.
const AMENDED_WITHIN_NS: u64 = 10_000_000_000;

pub(crate) fn of(row: &pb::DirectoryRow) -> Option<pb::NameIndex> {
    row.tally.as_ref()?.index
}

impl ApplyContext<'_, '_> {
    /// Indexes the creation of an entry. Must be called before the living entry is written.
    pub fn index_birth(&mut self, directory: InodeId, name: &[u8], at: Time) -> Result<(), TableError> {
        if !self.index_if_large(directory)? {
            return Ok(());
        }
        self.put(schema::birth_key(directory, at, name), &pb::Done {})
    }

    /// Indexes the deletion of an entry. Must be called before the deleted entry is written. Deleting a
    /// placeholder adds no index row.
    pub fn index_death(&mut self, death: DeadEdgeRef<'_>, old: &pb::EdgeRow) -> Result<(), TableError> {
        let DeadEdgeRef { directory, name, died_at } = death;
        if !self.index_if_large(directory)? {
            return Ok(());
        }
        self.tx.delete(schema::birth_key(directory, Time(old.created_at), name))?;
        if old.placeholder {
            return Ok(());
        }
        self.put(schema::death_key(directory, died_at, name), &pb::Done {})
    }

    /// Removes the index row of a deleted entry that is being purged.
    pub fn unindex(&mut self, death: DeadEdgeRef<'_>) -> Result<(), TableError> {
        if self.index(death.directory)?.is_none() {
            return Ok(());
        }
        self.tx.delete(schema::death_key(death.directory, death.died_at, death.name))
    }

    /// Records in the directory's name index that a file's attributes are changing. Hard links and files on
    /// other shards are skipped, because readers find them through their child (C) rows.
    pub fn index_attributes(&mut self, file: &pb::FileRow) -> Result<(), TableError> {
        let directory = InodeId(file.counted_in);
        if directory.is_null() || directory.shard() != self.shard {
            return Ok(());
        }
        let Some(mut index) = self.index(directory)? else { return Ok(()) };
        let named_at = file.created_at.max(file.counted_since);
        let now = self.time.0;
        if named_at > index.since && named_at.saturating_add(AMENDED_WITHIN_NS) > now {
            index.amended_at = now;
        } else {
            index.missed_at = now;
        }
        self.tally(directory)?.index = Some(index);
        Ok(())
    }

    /// Records in the directory's name index that a name was unlocked. The name had no child (C) row while it
    /// was locked, so a reader may have missed a change to its target.
    pub fn index_unlock(&mut self, directory: InodeId) -> Result<(), TableError> {
        if let Some(index) = self.index(directory)? {
            self.tally(directory)?.index = Some(pb::NameIndex { missed_at: self.time.0, ..index });
        }
        Ok(())
    }

    /// Returns the state of a directory's name index. Unlike [`ApplyContext::tally`], this does not make the
    /// command write the directory's row.
    fn index(&self, directory: InodeId) -> Result<Option<pb::NameIndex>, TableError> {
        if self.meta().level < LEVEL_0_4_0 {
            return Ok(None);
        }
        if let Some(tally) = self.tallies.get(&directory) {
            return Ok(tally.index);
        }
        let row: Option<pb::DirectoryRow> = schema::get(&*self.tx, &schema::directory_key(directory))?;
        Ok(row.as_ref().and_then(of))
    }

    /// Creates the name index if the directory is large, and returns whether the directory has one. The index
    /// is not created until all entries have been counted, because only then does each file's row record its
    /// directory.
    fn index_if_large(&mut self, directory: InodeId) -> Result<bool, TableError> {
        if self.meta().level < LEVEL_0_4_0 || directory.is_anchor() {
            return Ok(false);
        }
        let tally = self.tally(directory)?;
        if tally.index.is_some() {
            return Ok(true);
        }
        let own = tally.own.unwrap_or_default();
        if tally.counting.is_some() || own.entries().saturating_add(own.past_files) < INDEXED_ENTRIES_MIN {
            return Ok(false);
        }
        let has_all_deaths = !self.tx.has_rows(schema::DEAD, directory.0)?;
        let index = pb::NameIndex { since: self.time.0, has_all_deaths, missed_at: 0, amended_at: 0 };
        self.tally(directory)?.index = Some(index);
        Ok(true)
    }
}
