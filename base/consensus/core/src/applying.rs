//! Applies committed log entries to the state, group by group. Short sequences of entries (runs) are applied
//! within the current event loop iteration (turn), and long ones as background jobs (CO-17).
//!
//! A group with a running job is *behind*. For entries that raft commits meanwhile, only the commit index is
//! recorded, and the entries are read from the log when it is time to apply them.

use std::collections::{BTreeMap, BTreeSet};

use eggs_machine::Machine;
use eggs_proto::StoreId;
use raft::eraftpb::Entry;

use crate::jobs::{self, ApplyJob, ApplyPool, FinishedJob, changes_members};
use crate::replica::GroupReplica;
use crate::replicas::{Answer, GroupError, Replicas};
use crate::storage::{GroupCommit, GroupId, LogStore, SnapshotStore, StateStore, StorageError};

/// Number of changed rows after which no more log entries are added to a batch of state changes. The
/// remaining entries go into the next batch.
pub(crate) const ROWS_PER_CHANGE: usize = 256;
/// Maximum bytes of entries that a group reads from its log in one step, while it is catching up on committed
/// but unapplied entries.
pub(crate) const BACKLOG_BYTES: u64 = 128 << 10;
/// Limits the log entries that one event loop iteration (turn) applies itself, as a multiple of the size
/// limit for one short sequence of entries (run). Beyond that, all further entries in the turn are applied by
/// background jobs.
const SHORT_RUNS_PER_TURN: u64 = 4;
/// A store *lags* while the groups that it follows have more than this many committed but unapplied entries
/// (CO-19).
const LAG_ENTRIES: u64 = 1024;
/// Bulk writes that are delayed because followers lag are still admitted during `OPEN_TICKS` out of every
/// `HOLD_TICKS` ticks. An idle host wakes at least once within `OPEN_TICKS`.
const HOLD_TICKS: u64 = 50;
const OPEN_TICKS: u64 = 3;

/// Tracks the background jobs that apply committed log entries for this store's groups.
pub(crate) struct Jobs<M: Machine, T> {
    /// Maximum size of a sequence of log entries that is applied in the event loop instead of by a background
    /// job. If `None`, all entries are applied in the event loop.
    short_bytes: Option<u64>,
    pool: Option<ApplyPool<M, T>>,
    /// The short sequences of log entries that the current event loop iteration has collected for the thread
    /// pool. `None` if the iteration applies them itself.
    parallel_runs: Option<Vec<ApplyJob<M, T>>>,
    /// Bytes of log entries that the current event loop iteration has applied, per thread.
    turn_bytes: u64,
    last_number: u64,
    new: Vec<ApplyJob<M, T>>,
    finished: Vec<FinishedJob<M::Effect>>,
    /// Groups that have committed entries to apply.
    behind: BTreeSet<GroupId>,
}

impl<M: Machine, T> Default for Jobs<M, T> {
    fn default() -> Self {
        Jobs {
            short_bytes: None,
            pool: None,
            parallel_runs: None,
            turn_bytes: 0,
            last_number: 0,
            new: Vec::new(),
            finished: Vec::new(),
            behind: BTreeSet::new(),
        }
    }
}

impl<M: Machine, T> Jobs<M, T> {
    pub(crate) fn is_empty(&self) -> bool {
        self.behind.is_empty()
    }

    pub(crate) fn is_behind(&self, id: GroupId) -> bool {
        self.behind.contains(&id)
    }

    pub(crate) fn forget(&mut self, id: GroupId) {
        self.behind.remove(&id);
    }

    fn is_long(&self, bytes: u64) -> bool {
        let is_long = |short: u64| bytes > short || self.turn_bytes > short * SHORT_RUNS_PER_TURN;
        self.short_bytes.is_some_and(is_long)
    }

    fn choose_parallel_or_inline(&mut self, committed: &BTreeMap<GroupId, Vec<Entry>>) {
        let entries: usize = committed.values().map(Vec::len).sum();
        let is_worth_parallel = |pool: &ApplyPool<M, T>| committed.len() > 1 && entries >= pool.entries_min;
        self.parallel_runs = self.pool.as_ref().is_some_and(is_worth_parallel).then(Vec::new);
    }

    fn add(&mut self, job: ApplyJob<M, T>) {
        let bytes = bytes(&job.entries);
        let is_long = self.is_long(bytes);
        match self.parallel_runs.as_mut().zip(self.pool.as_ref()).filter(|_| !is_long) {
            Some((parallel_runs, pool)) => {
                self.turn_bytes += bytes / pool.threads;
                parallel_runs.push(job);
            }
            None => self.new.push(job),
        }
    }

    fn run_parallel(&mut self) -> Vec<FinishedJob<M::Effect>> {
        self.parallel_runs
            .take()
            .zip(self.pool.as_ref())
            .map_or_else(Vec::new, |(parallel_runs, pool)| (pool.run)(parallel_runs))
    }
}

impl<M: Machine, L: LogStore, S: StateStore, P: SnapshotStore> Replicas<M, L, S, P> {
    /// Enables background jobs: from now on, a sequence of log entries larger than `short_bytes` is applied
    /// by a job. The host must [take](Replicas::take_jobs) the jobs after each half of an event loop
    /// iteration (turn).
    pub fn use_jobs(&mut self, short_bytes: u64) {
        self.jobs.short_bytes = Some(short_bytes);
    }

    /// Enables parallel application of log entries: from now on, an event loop iteration with many entries
    /// applies each group's short sequence of entries on the given thread pool.
    pub fn use_thread_pool(&mut self, pool: ApplyPool<M, S::Table>) {
        self.jobs.pool = Some(pool);
    }

    /// Returns the jobs created since the last call. They may run on any thread, and in any order.
    pub fn take_jobs(&mut self) -> Vec<ApplyJob<M, S::Table>> {
        std::mem::take(&mut self.jobs.new)
    }

    /// Submits the result of a background job that applied log entries. The next event loop iteration (turn)
    /// stores the result and replies to the commands' callers. Between the two halves of a turn, this may be
    /// called only directly before an [interim turn](Replicas::interim_turn).
    pub fn finish_job(&mut self, finished: FinishedJob<M::Effect>) {
        self.dirty.insert(finished.group);
        self.jobs.finished.push(finished);
    }

    /// Returns the groups that have unapplied committed entries and can apply them now, because they have no
    /// running job and writes to their state are not congested.
    pub(crate) fn unblocked(&self) -> impl Iterator<Item = GroupId> + '_ {
        let is_free = |id: &GroupId| self.replicas.get(id).is_none_or(|replica| replica.job.is_none());
        self.jobs.behind.iter().copied().filter(is_free).filter(|&id| !self.state.is_congested(id))
    }

    pub(crate) fn lags(&self) -> bool {
        let behind = self.jobs.behind.iter().filter_map(|id| self.replicas.get(id));
        let followed = behind.filter(|replica| !replica.is_raft_leader());
        let unapplied = followed.map(|replica| replica.committed.saturating_sub(replica.applied.index));
        unapplied.sum::<u64>() > LAG_ENTRIES
    }

    /// Returns whether this store leads the group while all of its other voters lag or are otherwise unfit to
    /// take over. Bulk writes should then wait, because the loss of this store would stop the group until a
    /// long log has been applied (CO-19).
    pub fn is_ahead_of_all(&self, id: GroupId) -> bool {
        let Some(replica) = self.replicas.get(&id) else { return false };
        let is_fit = |&store: &StoreId| store != replica.me && self.peers.is_available(store);
        replica.is_raft_leader() && !replica.is_alone() && !replica.membership().voters.iter().any(is_fit)
    }

    /// Returns whether the group's bulk writes must currently wait for its followers to catch up. A few
    /// writes are always admitted, because a follower may lag forever: it may be overloaded by other groups,
    /// which are not throttled because their other followers keep up.
    pub fn holds_bulk_writes(&self, id: GroupId) -> bool {
        self.ticks % HOLD_TICKS >= OPEN_TICKS && self.is_ahead_of_all(id)
    }

    /// Stores job results and applies committed entries for the groups that this store leads, unless the
    /// entries include a membership change. Runs in the first half of an event loop iteration (turn).
    pub(crate) fn apply_led(&mut self) -> Result<Vec<Answer<M::Effect>>, GroupError> {
        self.jobs.turn_bytes = 0;
        let replicas = &self.replicas;
        let is_led = |id: GroupId| replicas.get(&id).is_some_and(GroupReplica::is_reported_leader);
        let finished = self.jobs.finished.extract_if(.., |job| is_led(job.group)).collect();
        let is_awaited = |(id, entries): &mut (GroupId, Vec<Entry>)| {
            is_led(*id) && !entries.is_empty() && !entries.iter().any(changes_members)
        };
        let decided: Vec<_> = self.committed.extract_if(.., is_awaited).collect();
        self.apply(finished, decided.into_iter().collect())
    }

    /// Applies all remaining job results and committed entries of `groups`. Runs in the second half of an
    /// event loop iteration (turn), when the commit index that covers any membership change is already
    /// durable.
    pub(crate) fn apply_rest(
        &mut self,
        groups: &BTreeSet<GroupId>,
    ) -> Result<Vec<Answer<M::Effect>>, GroupError> {
        let finished = std::mem::take(&mut self.jobs.finished);
        let committed = std::mem::take(&mut self.committed);
        let mut by_group: BTreeMap<GroupId, Vec<Entry>> = BTreeMap::new();
        for (id, entries) in committed.into_iter().filter(|(_, entries)| !entries.is_empty()) {
            by_group.entry(id).or_default().extend(entries);
        }
        let mut answers = self.apply(finished, by_group)?;
        let mut backlog = BTreeMap::new();
        for id in self.unblocked().filter(|id| groups.contains(id)) {
            let Some(replica) = self.replicas.get(&id) else { continue };
            let entries =
                replica.unapplied(BACKLOG_BYTES).map_err(|error| GroupError { group: id, error })?;
            backlog.insert(id, entries);
        }
        answers.extend(self.apply(Vec::new(), backlog)?);
        Ok(answers)
    }

    fn apply(
        &mut self,
        finished: Vec<FinishedJob<M::Effect>>,
        committed: BTreeMap<GroupId, Vec<Entry>>,
    ) -> Result<Vec<Answer<M::Effect>>, GroupError> {
        let mut answers = Vec::new();
        self.take_results(finished, &mut answers)?;
        self.jobs.choose_parallel_or_inline(&committed);
        let mut changed = Vec::new();
        for (id, entries) in committed {
            let members = |all: &Self| all.replicas.get(&id).map(|replica| replica.membership().index);
            let before = members(self);
            self.apply_to(id, &entries, &mut answers).map_err(|error| GroupError { group: id, error })?;
            self.note_applied(id);
            if before != members(self) {
                changed.push(id);
            }
        }
        let finished = self.jobs.run_parallel();
        self.take_results(finished, &mut answers)?;
        self.changed(&changed)?;
        Ok(answers)
    }

    /// Stores the results of finished jobs. A result is discarded if its replica's state has been replaced in
    /// the meantime.
    fn take_results(
        &mut self,
        finished: Vec<FinishedJob<M::Effect>>,
        answers: &mut Vec<Answer<M::Effect>>,
    ) -> Result<(), GroupError> {
        let groups = finished.iter().map(|job| job.group).collect::<Vec<_>>();
        let mut commits = Vec::new();
        for FinishedJob { group, number, run } in finished {
            let Some(replica) = self.replicas.get_mut(&group) else { continue };
            if replica.job.take_if(|awaited| *awaited == number).is_some() {
                let commit = run.and_then(|run| replica.take_run(run, answers));
                commits.push(commit.map_err(|error| GroupError { group, error })?);
            }
        }
        if let Some(group) = commits.first().map(|commit| commit.group) {
            self.state.commit(commits).map_err(|error| GroupError { group, error })?;
        }
        for group in groups {
            self.note_applied(group);
        }
        Ok(())
    }

    /// Applies `entries`, or creates a job for them, if they directly follow the group's applied index.
    fn apply_to(
        &mut self,
        id: GroupId,
        entries: &[Entry],
        answers: &mut Vec<Answer<M::Effect>>,
    ) -> Result<(), StorageError> {
        let (Some(replica), Some(last)) = (self.replicas.get_mut(&id), entries.last()) else { return Ok(()) };
        replica.committed = replica.committed.max(last.index);
        let is_next = replica.job.is_none() && entries[0].index <= replica.applied.index + 1;
        if !is_next || self.state.is_congested(id) {
            return Ok(());
        }
        let mut rest = entries;
        while let Some(first) = rest.first() {
            let applied = &replica.applied;
            let commit: GroupCommit = if changes_members(first) {
                replica.change_members(first)?
            } else if (self.jobs.parallel_runs.is_some() || self.jobs.is_long(bytes(rest)))
                && let Some(machine) = (self.machine_of)(id)
            {
                self.jobs.last_number += 1;
                let number = self.jobs.last_number;
                let table = self.state.table(id).clone();
                let entries = rest.to_vec();
                self.jobs.add(ApplyJob { group: id, number, machine, table, hash: applied.hash, entries });
                replica.job = Some(number);
                return Ok(());
            } else {
                let table = self.state.table(id);
                let run = jobs::run(&replica.machine, table, applied.hash, rest, ROWS_PER_CHANGE)?;
                replica.take_run(run, answers)?
            };
            let (done, later) =
                rest.split_at(rest.partition_point(|entry| entry.index <= commit.applied.index));
            self.jobs.turn_bytes += bytes(done);
            self.state.commit(vec![commit])?;
            rest = later;
        }
        Ok(())
    }

    /// Reports a group's applied index to raft, and releases the reads that were waiting for it.
    fn note_applied(&mut self, id: GroupId) {
        let Some(replica) = self.replicas.get_mut(&id) else { return };
        let index = replica.applied.index;
        if index > replica.node.raft.raft_log.applied {
            replica.node.advance_apply_to(index);
            replica.node.mut_store().applied(index);
        }
        if replica.is_reported_leader() {
            replica.take_readable(&mut self.unreported.confirmed);
        }
        if replica.committed > index {
            self.jobs.behind.insert(id)
        } else {
            self.jobs.behind.remove(&id)
        };
    }

    /// Handles a membership change in each of `groups`.
    fn changed(&mut self, groups: &[GroupId]) -> Result<(), GroupError> {
        if groups.is_empty() {
            return Ok(());
        }
        for &id in groups {
            // A removed replica that has not applied all entries yet may have been added back by a later
            // entry, in which case the other members rely on its log.
            let gone = self.replicas.get(&id).is_some_and(|replica| {
                !replica.is_member()
                    && replica.is_removal_known()
                    && !replica.may_be_added_after(replica.membership().index)
            });
            if let Some(replica) = self.replicas.get_mut(&id)
                && replica.is_alone()
                && !replica.is_raft_leader()
                && replica.may_vote()
            {
                replica.campaign().map_err(|error| GroupError { group: id, error })?;
                self.dirty.insert(id);
            }
            if gone {
                self.remove(id).map_err(|error| GroupError { group: id, error })?;
            } else {
                self.unsettled.insert(id);
                self.wake(id);
            }
        }
        self.members_changed();
        Ok(())
    }
}

fn bytes(entries: &[Entry]) -> u64 {
    entries.iter().map(|entry| entry.data.len() as u64).sum()
}
