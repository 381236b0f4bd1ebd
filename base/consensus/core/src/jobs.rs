//! Runs committed commands on a table: on the thread of the replicas, or as a [`Job`] on any other (CO-17).
//!
//! A run changes nothing. Its result becomes the group's state when the replica takes it in.

use std::fmt;

use eggs_machine::group::{self, Applied};
use eggs_machine::hash::StateHash;
use eggs_machine::{Batch, Machine, Table, Tx};
use raft::eraftpb::{Entry, EntryType};

use crate::storage::{GroupId, StorageError};

/// Once a job has changed this many rows, it leaves the other entries to the next one. The thread of the replicas stores them.
const JOB_ROWS: usize = 2048;

/// What a run of commands has done.
pub(crate) struct Run<E> {
    pub(crate) batch: Batch,
    pub(crate) hash: StateHash,
    pub(crate) entries: Vec<RunEntry<E>>,
}

pub(crate) struct RunEntry<E> {
    pub(crate) index: u64,
    pub(crate) term: u64,
    /// `None` for the entries of raft itself.
    pub(crate) applied: Option<Applied<E>>,
}

pub(crate) fn changes_members(entry: &Entry) -> bool {
    entry.get_entry_type() != EntryType::EntryNormal
}

/// Runs entries as one transaction, up to a change of the members, or to the one that changes the `rows_max`th row.
pub(crate) fn run<M: Machine>(
    machine: &M,
    table: &impl Table,
    hash: StateHash,
    entries: &[Entry],
    rows_max: usize,
) -> Result<Run<M::Effect>, StorageError> {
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
    Ok(Run { batch, hash, entries: ran })
}

/// Commands of one group, with the state that they follow. The group applies nothing else until the result is back.
#[must_use = "its group waits for the result"]
pub struct Job<M, T> {
    pub(crate) group: GroupId,
    pub(crate) number: u64,
    pub(crate) machine: M,
    pub(crate) table: T,
    pub(crate) hash: StateHash,
    pub(crate) entries: Vec<Entry>,
}

/// The result of a [`Job`], for [`Replicas::finish_job`](crate::Replicas::finish_job).
pub struct FinishedJob<E> {
    pub(crate) group: GroupId,
    pub(crate) number: u64,
    pub(crate) run: Result<Run<E>, StorageError>,
}

impl<M: Machine, T: Table> Job<M, T> {
    pub fn run(self) -> FinishedJob<M::Effect> {
        let run = run(&self.machine, &self.table, self.hash, &self.entries, JOB_ROWS);
        FinishedJob { group: self.group, number: self.number, run }
    }
}

/// Threads that apply the short runs of a crowded turn at the same time.
pub struct Crew<M: Machine, T> {
    pub threads: u64,
    /// A turn is crowded if it has this many entries to apply, in several groups.
    pub entries_min: usize,
    pub run: RunAll<M, T>,
}

/// Returns when all jobs have run.
type RunAll<M, T> = fn(Vec<Job<M, T>>) -> Vec<FinishedJob<<M as Machine>::Effect>>;

impl<M: Machine, T> fmt::Debug for Crew<M, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Crew").field("threads", &self.threads).finish_non_exhaustive()
    }
}

impl<M, T> fmt::Debug for Job<M, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Job").field("group", &self.group).finish_non_exhaustive()
    }
}

impl<E> fmt::Debug for FinishedJob<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FinishedJob").field("group", &self.group).finish_non_exhaustive()
    }
}
