//! Runs committed commands on a table, either on the replicas' thread or as a [`ApplyJob`] on any other
//! thread (CO-17).
//!
//! Running commands does not modify the group. The result becomes the group's state only when the replica
//! accepts it.

use std::fmt;

use eggs_machine::group::{self, Applied};
use eggs_machine::hash::StateHash;
use eggs_machine::{Batch, Machine, Table, Tx};
use raft::eraftpb::{Entry, EntryType};

use crate::storage::{GroupId, StorageError};

/// Number of changed rows after which a job stops and leaves the remaining entries to the next job. The limit
/// exists because the replicas' thread must store the rows.
const JOB_ROWS: usize = 2048;

/// The result of running a sequence of commands.
pub(crate) struct CommandRun<E> {
    pub(crate) batch: Batch,
    pub(crate) hash: StateHash,
    pub(crate) entries: Vec<RunEntry<E>>,
}

pub(crate) struct RunEntry<E> {
    pub(crate) index: u64,
    pub(crate) term: u64,
    /// The command's result, or `None` for raft's own entries.
    pub(crate) applied: Option<Applied<E>>,
}

pub(crate) fn changes_members(entry: &Entry) -> bool {
    entry.get_entry_type() != EntryType::EntryNormal
}

/// Runs entries as one transaction. Stops before a membership change, or once `rows_max` rows have been
/// changed.
pub(crate) fn run<M: Machine>(
    machine: &M,
    table: &impl Table,
    hash: StateHash,
    entries: &[Entry],
    rows_max: usize,
) -> Result<CommandRun<M::Effect>, StorageError> {
    let mut tx = Tx::new(table, hash);
    let mut ran = Vec::new();
    for entry in entries {
        if tx.changed() >= rows_max || changes_members(entry) {
            break;
        }
        let is_command = !entry.data.is_empty();
        let applied = is_command.then(|| group::apply(machine, &mut tx, &entry.data)).transpose()?;
        ran.push(RunEntry { index: entry.index, term: entry.term, applied });
    }
    let (batch, hash) = tx.finish();
    Ok(CommandRun { batch, hash, entries: ran })
}

/// A background job that applies commands of one group, starting from the state that precedes them. The group
/// applies nothing else until the job's result is returned.
#[must_use = "its group waits for the result"]
pub struct ApplyJob<M, T> {
    pub(crate) group: GroupId,
    pub(crate) number: u64,
    pub(crate) machine: M,
    pub(crate) table: T,
    pub(crate) hash: StateHash,
    pub(crate) entries: Vec<Entry>,
}

/// The result of a [`ApplyJob`], for [`Replicas::finish_job`](crate::Replicas::finish_job).
pub struct FinishedJob<E> {
    pub(crate) group: GroupId,
    pub(crate) number: u64,
    pub(crate) run: Result<CommandRun<E>, StorageError>,
}

impl<M: Machine, T: Table> ApplyJob<M, T> {
    pub fn run(self) -> FinishedJob<M::Effect> {
        let run = run(&self.machine, &self.table, self.hash, &self.entries, JOB_ROWS);
        FinishedJob { group: self.group, number: self.number, run }
    }
}

/// A thread pool that applies the log entries of several groups in parallel, when an event loop iteration has
/// many short sequences of entries.
pub struct ApplyPool<M: Machine, T> {
    pub threads: u64,
    /// The pool is used only if an event loop iteration has at least this many log entries to apply, in more
    /// than one group.
    pub entries_min: usize,
    pub run: RunAll<M, T>,
}

/// Runs jobs in parallel, and returns their results when all have finished.
type RunAll<M, T> = fn(Vec<ApplyJob<M, T>>) -> Vec<FinishedJob<<M as Machine>::Effect>>;

impl<M: Machine, T> fmt::Debug for ApplyPool<M, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ApplyPool").field("threads", &self.threads).finish_non_exhaustive()
    }
}

impl<M, T> fmt::Debug for ApplyJob<M, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ApplyJob").field("group", &self.group).finish_non_exhaustive()
    }
}

impl<E> fmt::Debug for FinishedJob<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FinishedJob").field("group", &self.group).finish_non_exhaustive()
    }
}
