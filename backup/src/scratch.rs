//! The table in which one group is replayed. Its rows are in memory as far as they fit, and in a sled database of its own beyond that.
//!
//! All threads share one budget, so one large group can use all of it. Rows go to sled together and in key order, which is its fastest
//! way. They go one by one, because a batch would keep every former version of its pages.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::path::PathBuf;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use bytes::Bytes;
use eggs_backup_core::replay::State;
use eggs_machine::on_sled::SledTable;
use eggs_machine::table::page_under;
use eggs_machine::{Batch, MemoryTable, Row, Table, TableError};

/// What a row takes in memory besides its key and value: its place in the map, and two allocations.
const ROW_BYTES: usize = 128;
/// The pages that each database keeps in memory.
const CACHE_BYTES: u64 = 32 << 20;

/// The memory for the rows of all tables. Together they hold less than twice `bytes_max`.
#[derive(Debug)]
pub(crate) struct Budget {
    bytes_max: usize,
    /// The most tables at one time.
    tables: usize,
    held: AtomicUsize,
    /// The first error of a database. It says nothing about the backup.
    failure: OnceLock<String>,
}

impl Budget {
    pub fn new(bytes_max: usize, tables: usize) -> Budget {
        Budget { bytes_max, tables, held: AtomicUsize::new(0), failure: OnceLock::new() }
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
    budget: &'a Budget,
    /// Of the database, which is made when it is first needed.
    path: PathBuf,
    /// `None` deletes a row of the database.
    recent: BTreeMap<Bytes, Option<Bytes>>,
    /// Its part of the budget.
    held: usize,
    stored: Option<Stored>,
}

#[derive(Debug)]
struct Stored {
    table: SledTable,
    /// Removes its files when it is dropped.
    db: sled::Db,
}

impl<'a> ScratchTable<'a> {
    pub fn new(budget: &'a Budget, path: PathBuf) -> ScratchTable<'a> {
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

    /// A table with less than its share goes on, because a larger one will make room.
    fn is_too_large(&self) -> bool {
        let Budget { bytes_max, tables, held, .. } = self.budget;
        held.load(Relaxed) > *bytes_max && self.held >= bytes_max / tables
    }

    /// Moves all rows to the database.
    fn store(&mut self) -> sled::Result<()> {
        if self.stored.is_none() {
            let db =
                sled::Config::new().path(&self.path).temporary(true).cache_capacity(CACHE_BYTES).open()?;
            self.stored = Some(Stored { table: SledTable::new((*db).clone(), 0), db });
        }
        let Some(Stored { table, db }) = &self.stored else { return Ok(()) };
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

impl State for ScratchTable<'_> {
    fn commit(&mut self, batch: Batch) -> Result<(), TableError> {
        let mut held = self.held;
        for (key, value) in batch.changes {
            // Pages would have to step over needless deletions.
            let former = if value.is_none() && self.get_stored(&key)?.is_none() {
                self.recent.remove(&key)
            } else {
                held += row_bytes(&key, value.as_ref());
                // Copies, because the bytes may be a part of a whole record.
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
    fn a_table_that_outgrows_its_budget_has_the_same_rows() {
        const BYTES_MAX: usize = 40 * ROW_BYTES;
        let folder = tempfile::tempdir().unwrap();
        let budget = Budget::new(BYTES_MAX, 1);
        let mut table = ScratchTable::new(&budget, folder.path().join("rows"));
        let mut model = MemoryTable::default();
        let key_of = |number: u32| Bytes::from(format!("{:03}", number % 211));
        for step in 0..2000 {
            // Every third step deletes, and the keys come in no order.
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
