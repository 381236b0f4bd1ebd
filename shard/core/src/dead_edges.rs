//! Undeletes and locks dead edges. Only this module, [`crate::edges`], [`crate::removal`] and
//! [`crate::versions`] modify the X table.

use eggs_machine::TableError;
use eggs_proto::{InodeId, ServiceError, ShardError, Time, TransactionId, pb};

use crate::context::{ApplyContext, OpError, check_name};
use crate::edges::quoted;
use crate::schema;
use crate::tally::OwningEntry;

/// Identifies a dead edge by its directory, name and time of death.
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
    /// Loads a dead edge. The edge must point to `target`, and be unlocked or locked by `transaction` (0
    /// requires it to be unlocked).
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

    /// Like [`ApplyContext::dead_edge`], but also requires the edge to own its target (SH-16).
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

    /// Removes a dead edge's ownership of its target, which now lives elsewhere. The edge stays in history.
    pub fn disown(&mut self, death: DeadEdgeRef<'_>, row: &pb::DeadEdgeRow) -> Result<(), TableError> {
        self.uncount_entry(OwningEntry::dead(death.directory, death.name, row))?;
        if death.directory.is_anchor() {
            // The edge is a stub, which is not visible at any instant.
            self.tx.delete(death.key())?;
            return self.tidy_anchor(death.directory);
        }
        let mut row = pb::DeadEdgeRow { owned: false, transaction: 0, size: None, ..row.clone() };
        self.note_departure(death.directory, &mut row);
        self.put(death.key(), &row)
    }

    /// Locks a dead edge for `transaction`, or unlocks it if `transaction` is 0.
    pub fn lock_dead_edge(
        &mut self,
        death: DeadEdgeRef<'_>,
        row: &pb::DeadEdgeRow,
        transaction: TransactionId,
    ) -> Result<(), TableError> {
        self.put(death.key(), &pb::DeadEdgeRow { transaction: transaction.0, ..row.clone() })
    }
}
