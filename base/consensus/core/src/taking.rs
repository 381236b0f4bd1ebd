//! Takes a snapshot of one group in small steps while the group continues.
//!
//! The snapshot shows one applied index. Rows are read in key order, a page per step. If a row changes before
//! it was read, its old value is kept for the snapshot first (copy on write).

use std::collections::BTreeMap;

use bytes::Bytes;
use eggs_machine::hash::StateHash;
use eggs_machine::table::after;
use eggs_machine::{Batch, Row, Table};

use crate::storage::{GroupId, SnapshotMeta, SnapshotStore, StorageError};

/// Rows read in one step, which takes about half a millisecond.
const STEP_ROWS: usize = 512;

pub(crate) struct Taking {
    pub(crate) group: GroupId,
    meta: SnapshotMeta,
    /// Rows before this key are in the snapshot.
    cursor: Vec<u8>,
    old: BTreeMap<Bytes, Option<Bytes>>,
    hash: StateHash,
}

impl Taking {
    pub(crate) fn new(group: GroupId, meta: SnapshotMeta) -> Self {
        Taking { group, meta, cursor: Vec::new(), old: BTreeMap::new(), hash: StateHash::default() }
    }

    /// Must get every batch of the group before it reaches the table.
    pub(crate) fn before_commit(&mut self, table: &impl Table, batch: &Batch) -> Result<(), StorageError> {
        for (key, _) in &batch.changes {
            if key[..] >= self.cursor[..] && !self.old.contains_key(key) {
                self.old.insert(key.clone(), table.get(key)?);
            }
        }
        Ok(())
    }

    /// Bytes of the rows that are in the snapshot.
    pub(crate) fn bytes(&self) -> u64 {
        self.meta.bytes
    }

    /// Takes one more page. Returns what the snapshot is once it is complete.
    pub(crate) fn step(
        &mut self,
        table: &impl Table,
        store: &mut impl SnapshotStore,
    ) -> Result<Option<SnapshotMeta>, StorageError> {
        let (rows, all) = self.next_rows(table)?;
        for (key, value) in &rows {
            self.hash.insert(key, value);
            self.meta.bytes += (key.len() + value.len()) as u64;
        }
        // Rows that were deleted meanwhile come with the page they were in, however many they are.
        for page in rows.chunks(STEP_ROWS) {
            store.add(page)?;
        }
        if !all {
            return Ok(None);
        }
        if self.hash != self.meta.hash {
            // CO-3: the table does not hold what was applied to it.
            return Err(StorageError::of_state(format!(
                "state of {} at index {} has hash {}, not {}: the state store is damaged",
                self.group, self.meta.index, self.hash, self.meta.hash
            )));
        }
        store.seal(self.meta.clone())?;
        Ok(Some(self.meta.clone()))
    }

    /// Also returns whether these are the last.
    fn next_rows(&mut self, table: &impl Table) -> Result<(Vec<Row>, bool), StorageError> {
        let rows = table.page(&self.cursor, &[], STEP_ROWS)?;
        let all = rows.len() < STEP_ROWS;
        let old = match rows.last() {
            Some((last, _)) if !all => {
                self.cursor = after(last);
                let later = self.old.split_off(&self.cursor[..]);
                std::mem::replace(&mut self.old, later)
            }
            _ => std::mem::take(&mut self.old),
        };
        if old.is_empty() {
            return Ok((rows, all));
        }
        let mut merged: BTreeMap<Bytes, Bytes> = rows.into_iter().collect();
        for (key, value) in old {
            match value {
                Some(value) => merged.insert(key, value),
                None => merged.remove(&key),
            };
        }
        Ok((merged.into_iter().collect(), all))
    }
}
