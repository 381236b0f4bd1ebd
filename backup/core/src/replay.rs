//! Restores one group: loads the rows of its base snapshot, and then applies its log entries up to the
//! instant that the backup captures (the cut), using the production state machine.

use bytes::Bytes;
use eggs_machine::group::{self, Applied};
use eggs_machine::hash::StateHash;
use eggs_machine::{Batch, Machine, MemoryTable, Table, TableError, Tx};
use eggs_proto::pb::{crossdir_command, write_op};
use eggs_proto::{GroupId, Message as _, Time, pb};

/// Number of changed rows at which a batch is committed. Batches are limited because sled needs memory for
/// each row in them.
const COMMIT_ROWS: usize = 256;

/// A table that a replay writes to. The table must be empty at the start.
pub trait ReplayTable: Table {
    /// Applies `batch` to the table.
    ///
    /// # Errors
    /// Fails if the table cannot be written.
    fn commit(&mut self, batch: Batch) -> Result<(), TableError>;
}

impl ReplayTable for MemoryTable {
    fn commit(&mut self, batch: Batch) -> Result<(), TableError> {
        self.apply(batch);
        Ok(())
    }
}

#[derive(Debug, Clone, thiserror::Error)]
pub enum ReplayError {
    #[error("the backup is damaged: entry {missing} of {group} is missing")]
    Gap { group: GroupId, missing: u64 },
    #[error("the backup is damaged: replaying the entries of {group} does not reproduce the cluster's state")]
    OtherState { group: GroupId },
    #[error(transparent)]
    Table(#[from] TableError),
}

/// Replays one group's log up to the instant that the backup captures (the cut). Pass in the records of the
/// group's base snapshot, and then the records of the manifest's log, in order.
#[derive(Debug)]
pub struct GroupReplay<M, S> {
    machine: M,
    state: S,
    hash: StateHash,
    stored: pb::BackupGroup,
    cut: Time,
    /// Index of the last log entry received.
    index: u64,
    /// The log entries that are later than the instant that the backup captures. They are used only to verify
    /// the state hash.
    late: Vec<Bytes>,
}

/// The state of a group at the instant that the backup captures.
#[derive(Debug)]
pub struct ReplayedGroup<M, S> {
    machine: M,
    pub group: GroupId,
    pub state: S,
    pub hash: StateHash,
}

impl<M: Machine, S: ReplayTable> GroupReplay<M, S> {
    /// Starts a replay of the group that `stored` describes.
    ///
    /// # Errors
    /// Fails if the state cannot be written.
    pub fn new(machine: M, state: S, stored: &pb::BackupGroup, cut: Time) -> Result<Self, ReplayError> {
        let mut replay = GroupReplay {
            machine,
            state,
            hash: StateHash::default(),
            stored: stored.clone(),
            cut,
            index: stored.base_index,
            late: Vec::new(),
        };
        if stored.base.is_none() {
            let mut tx = Tx::new(&replay.state, replay.hash);
            replay.machine.genesis(&mut tx)?;
            let (batch, hash) = tx.finish();
            replay.commit(batch, hash)?;
        }
        Ok(replay)
    }

    /// Processes one record. Skips records of other groups, and entries that the base snapshot already
    /// covers.
    ///
    /// # Errors
    /// Fails if entries are missing, or if the state cannot be written.
    pub fn take(&mut self, record: &pb::BackupRecord) -> Result<(), ReplayError> {
        if record.group != self.stored.group {
            return Ok(());
        }
        self.insert(&record.rows)?;
        if record.entries.is_empty() || record.generation != self.stored.generation {
            return Ok(());
        }
        let Some(known) = self.index.checked_sub(record.after) else {
            return Err(ReplayError::Gap { group: self.group(), missing: self.index + 1 });
        };
        let mut rest = record.entries.get(known as usize..).unwrap_or_default();
        self.index += rest.len() as u64;
        while !rest.is_empty() && self.late.is_empty() {
            rest = self.apply_some(rest)?;
        }
        // Copy the entries, because they are slices that would keep a whole file in memory.
        self.late.extend(rest.iter().map(|entry| Bytes::copy_from_slice(entry)));
        Ok(())
    }

    /// Verifies that applying all log entries, including those after the backup's point in time (the cut),
    /// results in the state that the cluster had. Returns the state as of the cut.
    ///
    /// # Errors
    /// Fails if entries are missing or the state hash differs.
    pub fn finish(self) -> Result<ReplayedGroup<M, S>, ReplayError> {
        let group = self.group();
        if self.index < self.stored.index {
            return Err(ReplayError::Gap { group, missing: self.index + 1 });
        }
        let mut tx = Tx::new(&self.state, self.hash);
        for entry in self.late.iter().filter(|entry| !entry.is_empty()) {
            group::apply(&self.machine, &mut tx, entry)?;
        }
        let (_, hash) = tx.finish();
        if hash.to_bytes()[..] != self.stored.hash[..] {
            return Err(ReplayError::OtherState { group });
        }
        Ok(ReplayedGroup { machine: self.machine, group, state: self.state, hash: self.hash })
    }

    fn group(&self) -> GroupId {
        GroupId(self.stored.group as u16)
    }

    fn insert(&mut self, rows: &[pb::StoredRow]) -> Result<(), TableError> {
        for rows in rows.chunks(COMMIT_ROWS) {
            let mut hash = self.hash;
            let mut batch = Batch::default();
            for pb::StoredRow { key, value } in rows {
                hash.insert(key, value);
                batch.changes.push((key.clone(), Some(value.clone())));
            }
            self.commit(batch, hash)?;
        }
        Ok(())
    }

    /// Applies log entries until one batch is full or an entry is later than the instant that the backup
    /// captures. Returns the remaining entries.
    fn apply_some<'a>(&mut self, entries: &'a [Bytes]) -> Result<&'a [Bytes], TableError> {
        let mut tx = Tx::new(&self.state, self.hash);
        let mut rest = entries;
        while let Some((entry, others)) = rest.split_first() {
            rest = others;
            if entry.is_empty() {
                continue;
            }
            if runs_after(&self.machine, &tx, entry, self.cut)? {
                self.late.push(Bytes::copy_from_slice(entry));
                break;
            }
            group::apply(&self.machine, &mut tx, entry)?;
            if tx.changed() >= COMMIT_ROWS {
                break;
            }
        }
        let (batch, hash) = tx.finish();
        self.commit(batch, hash)?;
        Ok(rest)
    }

    fn commit(&mut self, batch: Batch, hash: StateHash) -> Result<(), TableError> {
        self.hash = hash;
        self.state.commit(batch)
    }
}

impl<M: Machine, S: ReplayTable> ReplayedGroup<M, S> {
    /// Prepares the group for use in a new cluster. Skips the ids that may have been allocated by the old
    /// cluster, or by `restores` − 1 other restores since the backup (BK-4), and advances the group's clock
    /// past `now`.
    ///
    /// # Errors
    /// Fails if the state cannot be written.
    pub fn skip_numbers(&mut self, restores: u32, now: Time) -> Result<(), TableError> {
        let Some(command) = skip_command(self.group, restores) else { return Ok(()) };
        let entry = pb::LogEntry { time: now.0, command, ..pb::LogEntry::default() };
        let mut tx = Tx::new(&self.state, self.hash);
        group::apply(&self.machine, &mut tx, &entry.encode_to_vec())?;
        let (batch, hash) = tx.finish();
        self.hash = hash;
        self.state.commit(batch)
    }
}

/// Returns the command that makes a restored shard or coordinator skip the ids that may already have been
/// used, or `None` for any other group. `restores` has the same meaning as in [`pb::SkipNumbers`].
pub fn skip_command(group: GroupId, restores: u32) -> Option<Bytes> {
    let skip = pb::SkipNumbers { restores };
    if group == GroupId::CROSSDIR {
        let command = Some(crossdir_command::Command::SkipNumbers(skip));
        return Some(pb::CrossdirCommand { command }.encode_to_vec().into());
    }
    group.shard()?;
    let op = Some(pb::WriteOp { op: Some(write_op::Op::SkipNumbers(skip)) });
    let ops = vec![pb::ChosenOp { op, ..pb::ChosenOp::default() }];
    Some(pb::ShardCommand { ops, ..pb::ShardCommand::default() }.encode_to_vec().into())
}

/// Returns whether `entry` executes after `cut`, the instant that the backup captures. A duplicate entry does
/// not execute at all, so entries from before `cut` may still follow it in the log.
fn runs_after<M: Machine>(
    machine: &M,
    table: &dyn Table,
    entry: &Bytes,
    cut: Time,
) -> Result<bool, TableError> {
    let Ok(decoded) = pb::LogEntry::decode(entry.clone()) else { return Ok(false) };
    if group::instant(table, &decoded)? <= cut {
        return Ok(false);
    }
    let mut trial = Tx::new(table, StateHash::default());
    Ok(matches!(group::apply(machine, &mut trial, entry)?, Applied::Ran(_)))
}
