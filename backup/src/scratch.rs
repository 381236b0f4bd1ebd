//! The table into which one group is replayed. Rows stay in memory while they fit, and spill to a dedicated
//! sled database beyond that.
//!
//! All threads share one memory budget, so a single large group can use all of it. A table spills all its
//! rows together and in key order, which is fastest for sled. The rows are inserted individually, because a
//! sled batch would keep every former version of its pages.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::path::PathBuf;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use bytes::Bytes;
use eggs_backup_core::replay::ReplayTable;
use eggs_machine::on_sled::SledTable;
use eggs_machine::table::page_under;
use eggs_machine::{Batch, MemoryTable, Row, Table, TableError};

/// Memory overhead of a row in addition to its key and value: the map entry and two allocations.
const ROW_BYTES: usize = 128;
/// Size of each sled database's page cache.
const CACHE_BYTES: u64 = 32 << 20;

/// The memory budget shared by the rows of all scratch tables. Together, the tables hold less than twice
/// `bytes_max`.
#[derive(Debug)]
pub(crate) struct ScratchBudget {
    bytes_max: usize,
    /// Maximum number of tables that exist at the same time.
    tables: usize,
    held: AtomicUsize,
    /// The first error from any scratch database. Such an error does not mean that the backup is damaged.
    failure: OnceLock<String>,
}

impl ScratchBudget {
    pub fn new(bytes_max: usize, tables: usize) -> ScratchBudget {
        ScratchBudget { bytes_max, tables, held: AtomicUsize::new(0), failure: OnceLock::new() }
    }

    pub fn failure(&self) -> Option<&str> {
        self.failure.get().map(String::as_str)
    }

    fn fail(&self, error: impl ToString) -> TableError {
        TableError(self.failure.get_or_init(|| error.to_string()).clone())
    }
}

#[derive(Debug)]
pub(crate) struct ScratchTable<'a> {
    budget: &'a ScratchBudget,
    /// Path of the sled database, which is created when rows first spill to disk.
    path: PathBuf,
    /// Changes that have not been spilled to the database yet. A `None` value marks the deletion of a row in
    /// the database.
    recent: BTreeMap<Bytes, Option<Bytes>>,
    /// Number of bytes that this table has charged to the budget.
    held: usize,
    stored: Option<SpilledRows>,
}

#[derive(Debug)]
struct SpilledRows {
    table: SledTable,
    /// The temporary database. Dropping it removes its files.
    db: sled::Db,
}

impl<'a> ScratchTable<'a> {
    pub fn new(budget: &'a ScratchBudget, path: PathBuf) -> ScratchTable<'a> {
        ScratchTable { budget, path, recent: BTreeMap::new(), held: 0, stored: None }
    }

    fn get_stored(&self, key: &[u8]) -> Result<Option<Bytes>, TableError> {
        let Some(stored) = &self.stored else { return Ok(None) };
        stored.table.get(key).map_err(|error| self.budget.fail(error.0))
    }

    fn hold(&mut self, bytes: usize) {
        self.budget.held.fetch_add(bytes, Relaxed);
        self.budget.held.fetch_sub(self.held, Relaxed);
        self.held = bytes;
    }

    /// Returns whether this table should spill to disk. A table that uses less than its share of the budget
    /// does not spill, because a larger table will free memory instead.
    fn is_too_large(&self) -> bool {
        let ScratchBudget { bytes_max, tables, held, .. } = self.budget;
        held.load(Relaxed) > *bytes_max && self.held >= bytes_max / tables
    }

    /// Moves all in-memory rows to the sled database.
    fn store(&mut self) -> sled::Result<()> {
        if self.stored.is_none() {
            let db =
                sled::Config::new().path(&self.path).temporary(true).cache_capacity(CACHE_BYTES).open()?;
            self.stored = Some(SpilledRows { table: SledTable::new((*db).clone(), 0), db });
        }
        let Some(SpilledRows { table, db }) = &self.stored else { return Ok(()) };
        for change in std::mem::take(&mut self.recent) {
            for (key, value) in table.stage(Batch { changes: vec![change] }) {
                match value {
                    Some(value) => db.insert(key, &value[..])?,
                    None => db.remove(key)?,
                };
            }
        }
        self.hold(0);
        Ok(())
    }
}

impl Table for ScratchTable<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, TableError> {
        match self.recent.get(key) {
            Some(value) => Ok(value.clone()),
            None => self.get_stored(key),
        }
    }

    fn page(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<Row>, TableError> {
        if !to.is_empty() && from >= to {
            return Ok(Vec::new());
        }
        let end = if to.is_empty() { Bound::Unbounded } else { Bound::Excluded(to) };
        let recent = self.recent.range::<[u8], _>((Bound::Included(from), end));
        let recent = recent.map(|(key, value)| (key, value.as_ref()));
        let page = match &self.stored {
            Some(stored) => page_under(&stored.table, recent, from, to, limit),
            None => page_under(&MemoryTable::default(), recent, from, to, limit),
        };
        page.map_err(|error| self.budget.fail(error.0))
    }
}

impl ReplayTable for ScratchTable<'_> {
    fn commit(&mut self, batch: Batch) -> Result<(), TableError> {
        let mut held = self.held;
        for (key, value) in batch.changes {
            // Do not record the deletion of a row that is not in the database, because range scans would have
            // to skip over it.
            let former = if value.is_none() && self.get_stored(&key)?.is_none() {
                self.recent.remove(&key)
            } else {
                held += row_bytes(&key, value.as_ref());
                // Copy the key and value, because they may be slices that would keep a whole record in
                // memory.
                let value = value.map(|value| Bytes::copy_from_slice(&value));
                self.recent.insert(Bytes::copy_from_slice(&key), value)
            };
            held -= former.map_or(0, |former| row_bytes(&key, former.as_ref()));
        }
        self.hold(held);
        if self.is_too_large() {
            self.store().map_err(|error| self.budget.fail(error))?;
        }
        Ok(())
    }
}

impl Drop for ScratchTable<'_> {
    fn drop(&mut self) {
        self.hold(0);
        if self.budget.failure().is_some() {
            #[expect(clippy::mem_forget, reason = "after a failed write, sled's drop may never return")]
            std::mem::forget(self.stored.take());
        }
    }
}

fn row_bytes(key: &Bytes, value: Option<&Bytes>) -> usize {
    ROW_BYTES + key.len() + value.map_or(0, Bytes::len)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_keeps_its_rows_after_spilling_to_disk() {
        const BYTES_MAX: usize = 40 * ROW_BYTES;
        let folder = tempfile::tempdir().unwrap();
        let budget = ScratchBudget::new(BYTES_MAX, 1);
        let mut table = ScratchTable::new(&budget, folder.path().join("rows"));
        let mut model = MemoryTable::default();
        let key_of = |number: u32| Bytes::from(format!("{:03}", number % 211));
        for step in 0..2000 {
            // Every third step is a deletion, and the keys are in no particular order.
            let value = (step % 3 != 0).then(|| Bytes::from(format!("value {step}")));
            let batch = Batch { changes: vec![(key_of(step * step), value)] };
            model.apply(batch.clone());
            table.commit(batch).unwrap();
            let from = key_of(step);
            let to = key_of(step * 7);
            assert_eq!(table.get(&from).unwrap(), model.get(&from).unwrap(), "{step}");
            assert_eq!(table.page(&from, &to, 5).unwrap(), model.page(&from, &to, 5).unwrap(), "{step}");
            assert!(budget.held.load(Relaxed) <= BYTES_MAX, "{step}");
        }
        assert!(table.stored.is_some());
        assert_eq!(table.page(b"", b"", 1000).unwrap(), model.page(b"", b"", 1000).unwrap());
        drop(table);
        assert_eq!(budget.held.load(Relaxed), 0);
    }
}
