//! A view of a group's rows at one instant: the stored rows, overlaid with the changes that are still in
//! memory.
//!
//! Cloning a view is cheap, and the clone's rows never change. Clones share the in-memory changes. Stored
//! rows are overwritten only with changes that every view already has in memory, so no view is affected
//! (CS-10).

use std::ops::Bound;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use eggs_machine::table::page_under;
use eggs_machine::{Row, Table, TableError};

use super::stored::StoredGroup;
use crate::workers::Wake;

/// In-memory changes by key, where `None` deletes a row. Modifying a clone copies only one chunk, of up to 32
/// rows.
pub(super) type Changes = immutable_chunkmap::map::Map<Bytes, Option<Bytes>, 32>;

/// A token shared by all read views of a group that were created between the start of one write to disk and
/// the start of the next.
#[derive(Default)]
pub(super) struct Generation {
    /// The callback to invoke when the last read view that shares this token is dropped. Set if a write is
    /// waiting for that.
    pub(super) awaited_by: OnceLock<Wake>,
}

impl Drop for Generation {
    fn drop(&mut self) {
        if let Some(wake) = self.awaited_by.get() {
            wake();
        }
    }
}

#[derive(Clone, Default)]
pub(crate) struct GroupView {
    pub(super) recent: Changes,
    /// The changes that precede `recent` and are being written.
    pub(super) writing: Changes,
    /// The stored rows, or `None` for a group that the store does not have.
    pub(super) stored: Option<Arc<StoredGroup>>,
    pub(super) generation: Arc<Generation>,
}

impl GroupView {
    /// Returns the rows without the recent changes.
    pub(super) fn earlier(&self) -> impl Table + '_ {
        TableWithChanges { changes: &self.writing, below: self.stored.as_deref() }
    }
}

impl Table for GroupView {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, TableError> {
        TableWithChanges { changes: &self.recent, below: Some(&self.earlier()) }.get(key)
    }

    fn page(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<Row>, TableError> {
        TableWithChanges { changes: &self.recent, below: Some(&self.earlier()) }.page(from, to, limit)
    }
}

struct TableWithChanges<'a, T> {
    changes: &'a Changes,
    below: Option<&'a T>,
}

impl<T: Table> Table for TableWithChanges<'_, T> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, TableError> {
        match self.changes.get(key) {
            Some(value) => Ok(value.clone()),
            None => self.below.map_or(Ok(None), |below| below.get(key)),
        }
    }

    fn page(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<Row>, TableError> {
        let Some(below) = self.below.filter(|_| to.is_empty() || from < to) else { return Ok(Vec::new()) };
        if self.changes.len() == 0 {
            return below.page(from, to, limit);
        }
        let changes = self.changes.range::<[u8], _>((Bound::Included(from), Bound::Unbounded));
        let changes = changes.take_while(|(key, _)| to.is_empty() || key[..] < *to);
        page_under(below, changes.map(|(key, value)| (key, value.as_ref())), from, to, limit)
    }
}
