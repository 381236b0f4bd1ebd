//! Reads the rows of a snapshot from a copy of a group's table, page by page, while the group continues.

use std::fmt;

use eggs_machine::hash::StateHash;
use eggs_machine::table::after;
use eggs_machine::{Row, Table};

use crate::storage::{AppliedRow, GroupId, SnapshotMeta, StorageError};

/// Rows in a page of a snapshot.
pub const PAGE_ROWS: usize = 512;

/// A snapshot that is being taken. Any thread may read it.
pub struct Taking {
    group: GroupId,
    meta: SnapshotMeta,
    table: Box<dyn Table + Send>,
    /// The key at which reading continues, or `None` once all rows have been read.
    cursor: Option<Vec<u8>>,
    hash: StateHash,
}

impl fmt::Debug for Taking {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Taking").field("group", &self.group).finish_non_exhaustive()
    }
}

impl Taking {
    /// Begins a snapshot. `table` must hold the rows as of `applied`, and must not change.
    pub fn new(group: GroupId, applied: AppliedRow, table: Box<dyn Table + Send>) -> Self {
        let AppliedRow { index, term, hash, membership } = applied;
        let meta = SnapshotMeta { index, term, hash, bytes: 0, membership };
        Taking { group, meta, table, cursor: Some(Vec::new()), hash: StateHash::default() }
    }

    pub fn group(&self) -> GroupId {
        self.group
    }

    /// Returns the snapshot's metadata once all its rows have been read.
    pub fn whole(&self) -> Option<&SnapshotMeta> {
        self.cursor.is_none().then_some(&self.meta)
    }

    /// Returns the next page of rows. The last page may be empty.
    ///
    /// # Errors
    /// Returns a state error if the state cannot be read, or does not match what was applied to it (CO-3).
    pub fn next_page(&mut self) -> Result<Vec<Row>, StorageError> {
        let Some(cursor) = &self.cursor else { return Ok(Vec::new()) };
        let rows = self.table.page(cursor, &[], PAGE_ROWS)?;
        for (key, value) in &rows {
            self.hash.insert(key, value);
            self.meta.bytes += (key.len() + value.len()) as u64;
        }
        let next = rows.get(PAGE_ROWS - 1).map(|(last, _)| after(last));
        if next.is_none() && self.hash != self.meta.hash {
            return Err(StorageError::of_state(format!(
                "state of {} at index {} has hash {}, not {}: the state store is damaged",
                self.group, self.meta.index, self.hash, self.meta.hash
            )));
        }
        self.cursor = next;
        Ok(rows)
    }
}
