//! A group's rows: those in sled, and on top of them the changes that sled does not have yet.
//!
//! Rows that change with every command (a directory, a session, the clock) reach sled once for many commands,
//! and those that come and go (locks, transactions) never do. A crash loses the changes that sled does not
//! have yet. They are in the log, and are applied again.

use std::collections::BTreeMap;
use std::mem::take;
use std::ops::Bound;
use std::time::Instant;

use bytes::Bytes;
use eggs_consensus_core::{AppliedRow, GroupCommit};
use eggs_machine::on_sled::SledTable;
use eggs_machine::table::page_under;
use eggs_machine::{Batch, Row, Table, TableError};

/// What a row costs in memory besides its bytes.
const ROW_OVERHEAD_BYTES: usize = 96;

#[derive(Debug)]
pub(crate) struct RecentRows {
    below: SledTable,
    changes: BTreeMap<Bytes, Option<Bytes>>,
    /// Bytes of the changes.
    bytes: usize,
    /// How many of the changes delete a row.
    deletions: usize,
    /// Includes the changes.
    applied: Option<AppliedRow>,
    /// When the first of the changes came.
    since: Option<Instant>,
}

impl RecentRows {
    pub(crate) fn new(below: SledTable, applied: Option<AppliedRow>) -> Self {
        RecentRows { below, changes: BTreeMap::new(), bytes: 0, deletions: 0, applied, since: None }
    }

    pub(crate) fn applied(&self) -> Option<&AppliedRow> {
        self.applied.as_ref()
    }

    /// Bytes of memory that wait for sled.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// How many rows wait for sled.
    pub(crate) fn rows(&self) -> usize {
        self.changes.len()
    }

    /// How many rows wait to be deleted from sled.
    pub(crate) fn deletions(&self) -> usize {
        self.deletions
    }

    /// When the first change came that sled does not have yet.
    pub(crate) fn since(&self) -> Option<Instant> {
        self.since
    }

    /// Adds changes. Returns whether none waited before.
    pub(crate) fn commit(&mut self, commit: GroupCommit, now: Instant) -> bool {
        for (key, value) in commit.batch.changes {
            if value.is_none() && self.came_and_went(&key) {
                continue;
            }
            let new = key.len() + ROW_OVERHEAD_BYTES;
            self.bytes += value.as_ref().map_or(0, Bytes::len);
            self.deletions += usize::from(value.is_none());
            match self.changes.insert(key, value) {
                Some(old) => self.leaves(old.as_ref()),
                None => self.bytes += new,
            }
        }
        self.applied = Some(commit.applied);
        let first = self.since.is_none();
        self.since.get_or_insert(now);
        first
    }

    /// Drops a change of a row that is deleted before sled ever had it. Returns whether that is so.
    fn came_and_went(&mut self, key: &Bytes) -> bool {
        let is_new = self.changes.contains_key(key) && matches!(self.below.get(key), Ok(None));
        if is_new && let Some(old) = self.changes.remove(key) {
            self.bytes -= key.len() + ROW_OVERHEAD_BYTES;
            self.leaves(old.as_ref());
        }
        is_new
    }

    /// Subtracts the value of a change that no longer waits.
    fn leaves(&mut self, value: Option<&Bytes>) {
        self.bytes -= value.map_or(0, Bytes::len);
        self.deletions -= usize::from(value.is_none());
    }

    /// Removes and returns the changes that sled must get, and what is applied with them.
    pub(crate) fn take(&mut self) -> Option<(Batch, &AppliedRow)> {
        self.since.take()?;
        (self.bytes, self.deletions) = (0, 0);
        let batch = Batch { changes: take(&mut self.changes).into_iter().collect() };
        Some((batch, self.applied.as_ref()?))
    }

    pub(crate) fn below(&self) -> &SledTable {
        &self.below
    }

    pub(crate) fn below_mut(&mut self) -> &mut SledTable {
        &mut self.below
    }
}

impl Table for RecentRows {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, TableError> {
        match self.changes.get(key) {
            Some(value) => Ok(value.clone()),
            None => self.below.get(key),
        }
    }

    fn page(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<Row>, TableError> {
        if !to.is_empty() && from >= to {
            return Ok(Vec::new());
        }
        // Seeking the end would take as long as seeking the first row.
        let changes = self.changes.range::<[u8], _>((Bound::Included(from), Bound::Unbounded));
        let changes = changes.take_while(|(key, _)| to.is_empty() || key[..] < *to);
        page_under(&self.below, changes.map(|(key, value)| (key, value.as_ref())), from, to, limit)
    }
}

#[cfg(test)]
mod tests {
    use eggs_consensus_core::{GroupId, Membership};
    use eggs_machine::hash::StateHash;
    use eggs_machine::on_sled::to_sled;

    use super::*;

    #[test]
    fn sled_is_told_of_what_stays_and_of_what_it_has_that_goes() {
        let db = sled::Config::new().temporary(true).open().unwrap();
        let below = SledTable::new((*db).clone(), 1);
        let old = Batch { changes: vec![(Bytes::from("old"), Some(Bytes::from("1")))] };
        db.apply_batch(to_sled(&below.stage(old).collect::<Vec<_>>())).unwrap();
        let mut rows = RecentRows::new(below, None);
        let commit = |rows: &mut RecentRows, changes: &[(&'static str, Option<&'static str>)]| {
            let changes = changes.iter().map(|&(key, value)| (Bytes::from(key), value.map(Bytes::from)));
            let membership = Membership::default();
            let applied = AppliedRow { index: 1, term: 1, hash: StateHash::default(), membership };
            let batch = Batch { changes: changes.collect() };
            rows.commit(GroupCommit { group: GroupId(1), batch, applied }, Instant::now())
        };
        assert!(commit(&mut rows, &[("new", Some("22")), ("lock", Some("333"))]));
        assert!(!commit(&mut rows, &[("old", Some("4444")), ("lock", Some("5"))]));
        let full = rows.bytes();
        commit(&mut rows, &[("lock", None), ("old", None), ("never", None)]);
        assert!(rows.bytes() < full);
        assert_eq!(rows.deletions(), 2);
        commit(&mut rows, &[("old", Some("7"))]);
        assert_eq!(rows.deletions(), 1);
        commit(&mut rows, &[("old", None)]);
        let keys = |rows: &RecentRows| -> Vec<Bytes> {
            rows.page(&[], &[], 9).unwrap().into_iter().map(|(key, _)| key).collect()
        };
        assert_eq!(keys(&rows), ["new"]);
        assert_eq!((rows.get(b"lock").unwrap(), rows.get(b"old").unwrap()), (None, None));
        // The row comes again.
        commit(&mut rows, &[("lock", Some("6"))]);
        assert_eq!(keys(&rows), ["lock", "new"]);
        commit(&mut rows, &[("lock", None)]);
        let (batch, _) = rows.take().unwrap();
        let told: Vec<_> = batch.changes.iter().map(|(key, value)| (&key[..], value.is_some())).collect();
        assert_eq!(told, [(&b"never"[..], false), (b"new", true), (b"old", false)]);
        assert_eq!((rows.bytes(), rows.deletions()), (0, 0));
    }
}
