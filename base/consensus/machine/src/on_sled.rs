//! The table of one group within a sled tree: every key begins with the group's two-byte prefix.
//!
//! sled holds state that can be rebuilt, never the only copy, because its `flush` does not fsync. The I/O
//! layer of consensus decides when to trust that state.

use bytes::Bytes;

use crate::table::{Batch, Row, Table, TableError};

/// A key in the shared sled tree, including the group's prefix, and its new value. `None` deletes the key.
pub type Change = (Vec<u8>, Option<Bytes>);

/// Converts changes to a sled batch.
pub fn to_sled<'a>(changes: impl IntoIterator<Item = &'a Change>) -> sled::Batch {
    let mut batch = sled::Batch::default();
    for (key, value) in changes {
        match value {
            Some(value) => batch.insert(&key[..], &value[..]),
            None => batch.remove(&key[..]),
        }
    }
    batch
}

/// The rows of one group within a shared sled tree.
#[derive(Debug, Clone)]
pub struct SledTable {
    tree: sled::Tree,
    prefix: [u8; 2],
}

impl SledTable {
    pub fn new(tree: sled::Tree, group: u16) -> Self {
        SledTable { tree, prefix: group.to_be_bytes() }
    }

    /// Switches to another tree that holds the same group's rows.
    pub fn move_to(&mut self, tree: sled::Tree) {
        self.tree = tree;
    }

    /// Converts this group's changes to changes of the shared sled tree, by adding the group's prefix to each
    /// key.
    pub fn stage(&self, batch: Batch) -> impl Iterator<Item = Change> + '_ {
        batch.changes.into_iter().map(|(key, value)| (self.key(&key), value))
    }

    fn key(&self, key: &[u8]) -> Vec<u8> {
        [&self.prefix, key].concat()
    }
}

impl Table for SledTable {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, TableError> {
        let value = self.tree.get(self.key(key)).map_err(failed)?;
        Ok(value.map(|value| Bytes::copy_from_slice(&value)))
    }

    fn page(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<Row>, TableError> {
        if !to.is_empty() && from >= to {
            return Ok(Vec::new());
        }
        let mut rows = Vec::new();
        // Do not pass an end bound to sled, which would copy the bound and compare it with every row.
        for row in self.tree.range(self.key(from)..).take(limit) {
            let (key, value) = row.map_err(failed)?;
            match key.strip_prefix(&self.prefix) {
                Some(key) if to.is_empty() || key < to => {
                    rows.push((Bytes::copy_from_slice(key), Bytes::copy_from_slice(&value)));
                }
                _ => break,
            }
        }
        Ok(rows)
    }
}

fn failed(error: sled::Error) -> TableError {
    TableError(error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn groups_do_not_see_each_other() {
        let directory = tempfile::tempdir().unwrap();
        let db = sled::open(directory.path()).unwrap();
        let tables: Vec<SledTable> =
            [0, 1, 255, 256, u16::MAX].map(|group| SledTable::new((*db).clone(), group)).to_vec();
        let mut changes = Vec::new();
        for (n, table) in tables.iter().enumerate() {
            let value = Bytes::from(vec![n as u8]);
            changes.extend(table.stage(Batch { changes: vec![(Bytes::from_static(b"k"), Some(value))] }));
        }
        db.apply_batch(to_sled(&changes)).unwrap();
        for (n, table) in tables.iter().enumerate() {
            assert_eq!(table.get(b"k").unwrap().unwrap(), vec![n as u8]);
            assert_eq!(table.page(b"", b"", 10).unwrap().len(), 1);
            assert_eq!(table.page(b"a", b"k", 10).unwrap().len(), 0);
        }
    }
}
