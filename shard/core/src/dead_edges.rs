//! Undeletes and locks deleted directory entries (dead edges). Only this module, [`crate::edges`],
//! [`crate::removal`] and [`crate::versions`] modify their table (X).

use eggs_machine::TableError;
use eggs_proto::{InodeId, ServiceError, ShardError, Time, TransactionId, pb};

use crate::context::{ApplyContext, OpError, check_name};
use crate::edges::quoted;
use crate::schema;
use crate::tally::OwningEntry;

/// Identifies a deleted directory entry by its directory, name and deletion time.
#[derive(Debug, Clone, Copy)]
pub(crate) struct DeadEdgeRef<'a> {
    pub directory: InodeId,
    pub name: &'a [u8],
    pub died_at: Time,
}

impl DeadEdgeRef<'_> {
    pub fn key(&self) -> Vec<u8> {
        schema::dead_key(self.directory, self.name, self.died_at)
    }

    fn describe(&self) -> String {
        format!("{} that died at {}", quoted(self.name), self.died_at.0)
    }
}

impl ApplyContext<'_, '_> {
    /// Loads a deleted directory entry. The entry must point to `target`, and be unlocked or locked by
    /// `transaction` (0 requires it to be unlocked).
    pub fn dead_edge(
        &self,
        death: DeadEdgeRef<'_>,
        target: u64,
        transaction: TransactionId,
    ) -> Result<pb::DeadEdgeRow, OpError> {
        check_name(death.name)?;
        let row: Option<pb::DeadEdgeRow> = schema::get(&*self.tx, &death.key())?;
        let row = row.ok_or_else(|| ShardError::NotFound.with(death.describe()))?;
        if row.transaction != 0 && row.transaction != transaction.0 {
            return Err(ShardError::Locked.with(death.describe()).into());
        }
        if row.target != target {
            return Err(ShardError::Changed.with(death.describe()).into());
        }
        Ok(row)
    }

    /// Loads a deleted directory entry like [`ApplyContext::dead_edge`], but also requires the entry to own
    /// its target inode (SH-16).
    pub fn owning_edge(
        &self,
        death: DeadEdgeRef<'_>,
        target: u64,
        transaction: TransactionId,
    ) -> Result<pb::DeadEdgeRow, OpError> {
        let row = self.dead_edge(death, target, transaction)?;
        if !row.owned {
            return Err(ShardError::NotOwned.with(death.describe()).into());
        }
        Ok(row)
    }

    /// Removes a deleted entry's ownership of its target inode, which now has a name elsewhere. The entry
    /// stays in history.
    pub fn disown(&mut self, death: DeadEdgeRef<'_>, row: &pb::DeadEdgeRow) -> Result<(), TableError> {
        self.uncount_entry(OwningEntry::dead(death.directory, death.name, row))?;
        if death.directory.is_anchor() {
            // The entry only owned a new hard link temporarily (a stub), and is not visible at any instant.
            self.tx.delete(death.key())?;
            return self.tidy_anchor(death.directory);
        }
        let mut row = pb::DeadEdgeRow { owned: false, transaction: 0, size: None, ..row.clone() };
        self.note_departure(death.directory, &mut row);
        self.put(death.key(), &row)
    }

    /// Locks a deleted directory entry for `transaction`, or unlocks it if `transaction` is 0.
    pub fn lock_dead_edge(
        &mut self,
        death: DeadEdgeRef<'_>,
        row: &pb::DeadEdgeRow,
        transaction: TransactionId,
    ) -> Result<(), TableError> {
        self.put(death.key(), &pb::DeadEdgeRow { transaction: transaction.0, ..row.clone() })
    }
}
