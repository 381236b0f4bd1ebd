//! Dead edges after their death: undeleted and locked. With [`crate::edges`], [`crate::removal`] and
//! [`crate::versions`] the only code that changes the X table.

use eggs_machine::TableError;
use eggs_proto::{InodeId, ServiceError, ShardError, Time, TransactionId, pb};

use crate::context::{Context, Stop, check_name};
use crate::edges::quoted;
use crate::schema;
use crate::tally::Owner;

/// One death of one name.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Death<'a> {
    pub directory: InodeId,
    pub name: &'a [u8],
    pub died_at: Time,
}

impl Death<'_> {
    pub fn key(&self) -> Vec<u8> {
        schema::dead_key(self.directory, self.name, self.died_at)
    }

    fn words(&self) -> String {
        format!("{} that died at {}", quoted(self.name), self.died_at.0)
    }
}

impl Context<'_, '_> {
    /// The dead edge, which must lead to `target` and be free for `transaction` (0: for anybody).
    pub fn dead_edge(
        &self,
        death: Death<'_>,
        target: u64,
        transaction: TransactionId,
    ) -> Result<pb::DeadEdgeRow, Stop> {
        check_name(death.name)?;
        let row: Option<pb::DeadEdgeRow> = schema::get(&*self.tx, &death.key())?;
        let row = row.ok_or_else(|| ShardError::NotFound.with(death.words()))?;
        if row.transaction != 0 && row.transaction != transaction.0 {
            return Err(ShardError::Locked.with(death.words()).into());
        }
        if row.target != target {
            return Err(ShardError::Changed.with(death.words()).into());
        }
        Ok(row)
    }

    /// As [`Context::dead_edge`], and it must own its target (SH-16).
    pub fn owning_edge(
        &self,
        death: Death<'_>,
        target: u64,
        transaction: TransactionId,
    ) -> Result<pb::DeadEdgeRow, Stop> {
        let row = self.dead_edge(death, target, transaction)?;
        if !row.owned {
            return Err(ShardError::NotOwned.with(death.words()).into());
        }
        Ok(row)
    }

    /// The past keeps it; its target lives elsewhere now.
    pub fn disown(&mut self, death: Death<'_>, row: &pb::DeadEdgeRow) -> Result<(), TableError> {
        self.uncount_entry(Owner::dead(death.directory, death.name, row))?;
        if death.directory.is_anchor() {
            // It is a stub, which no instant shows.
            self.tx.delete(death.key())?;
            return self.tidy_anchor(death.directory);
        }
        let mut row = pb::DeadEdgeRow { owned: false, transaction: 0, size: None, ..row.clone() };
        self.note_departure(death.directory, &mut row);
        self.put(death.key(), &row)
    }

    /// Locked by `transaction`; 0: by nobody.
    pub fn lock_dead_edge(
        &mut self,
        death: Death<'_>,
        row: &pb::DeadEdgeRow,
        transaction: TransactionId,
    ) -> Result<(), TableError> {
        self.put(death.key(), &pb::DeadEdgeRow { transaction: transaction.0, ..row.clone() })
    }
}
