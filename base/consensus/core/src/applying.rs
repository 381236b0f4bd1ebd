//! Applies committed entries to the state, group by group: short runs within the turn, and long ones as jobs (CO-17).
//!
//! A group with a job is *behind*: what raft commits meanwhile is only counted, and is read from the log when its turn comes.

use std::collections::{BTreeMap, BTreeSet};

use eggs_machine::Machine;
use eggs_proto::StoreId;
use raft::eraftpb::Entry;

use crate::jobs::{self, Crew, FinishedJob, Job, changes_members};
use crate::replica::Replica;
use crate::replicas::{Answer, GroupError, Replicas};
use crate::storage::{GroupCommit, GroupId, LogStore, SnapshotStore, StateStore, StorageError};

/// Once a commit has this many rows, the entries that follow go into the next one.
pub(crate) const ROWS_PER_CHANGE: usize = 256;
/// Bytes of entries that a group which is behind reads from its log at once.
pub(crate) const BACKLOG_BYTES: u64 = 128 << 10;
/// After a turn has applied this many times the bytes of a short run, all further runs are jobs.
const SHORT_RUNS_PER_TURN: u64 = 4;
/// A store *lags* while the groups that it follows have more committed entries than this to apply (CO-19).
const LAG_ENTRIES: u64 = 1024;
/// Bulk writes that wait for followers pass in `OPEN_TICKS` of every `HOLD_TICKS`. An idle host wakes at least once in the former.
const HOLD_TICKS: u64 = 50;
const OPEN_TICKS: u64 = 3;

/// The jobs of a store.
pub(crate) struct Jobs<M: Machine, T> {
    /// The longest run that is applied within a turn. `None`: all are.
    short_bytes: Option<u64>,
    crew: Option<Crew<M, T>>,
    /// The short runs that a crowded turn has collected for the crew. `None`: it applies them itself.
    crowd: Option<Vec<Job<M, T>>>,
    /// Bytes that this turn has applied, for each thread.
    turn_bytes: u64,
    last_number: u64,
    new: Vec<Job<M, T>>,
    finished: Vec<FinishedJob<M::Effect>>,
    /// Groups that have committed entries to apply.
    behind: BTreeSet<GroupId>,
}

impl<M: Machine, T> Default for Jobs<M, T> {
    fn default() -> Self {
        Jobs {
            short_bytes: None,
            crew: None,
            crowd: None,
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

    fn gather_if_crowded(&mut self, committed: &BTreeMap<GroupId, Vec<Entry>>) {
        let entries: usize = committed.values().map(Vec::len).sum();
        let is_crowd = |crew: &Crew<M, T>| committed.len() > 1 && entries >= crew.entries_min;
        self.crowd = self.crew.as_ref().is_some_and(is_crowd).then(Vec::new);
    }

    fn add(&mut self, job: Job<M, T>) {
        let bytes = bytes(&job.entries);
        let is_long = self.is_long(bytes);
        match self.crowd.as_mut().zip(self.crew.as_ref()).filter(|_| !is_long) {
            Some((crowd, crew)) => {
                self.turn_bytes += bytes / crew.threads;
                crowd.push(job);
            }
            None => self.new.push(job),
        }
    }

    fn run_crowd(&mut self) -> Vec<FinishedJob<M::Effect>> {
        self.crowd.take().zip(self.crew.as_ref()).map_or_else(Vec::new, |(crowd, crew)| (crew.run)(crowd))
    }
}

impl<M: Machine, L: LogStore, S: StateStore, P: SnapshotStore> Replicas<M, L, S, P> {
    /// From now on, runs of more than `short_bytes` become jobs. The host must [take](Replicas::take_jobs) them after each half of a turn.
    pub fn use_jobs(&mut self, short_bytes: u64) {
        self.jobs.short_bytes = Some(short_bytes);
    }

    /// From now on, a crowded turn gives its short runs to `crew`.
    pub fn use_crew(&mut self, crew: Crew<M, S::Table>) {
        self.jobs.crew = Some(crew);
    }

    /// The jobs that were made since the last call. They may run on any thread, and in any order.
    pub fn take_jobs(&mut self) -> Vec<Job<M, S::Table>> {
        std::mem::take(&mut self.jobs.new)
    }

    /// The next turn stores the result and answers its callers. Not between the halves of a turn.
    pub fn finish_job(&mut self, finished: FinishedJob<M::Effect>) {
        self.dirty.insert(finished.group);
        self.jobs.finished.push(finished);
    }

    /// The groups that are behind and can go on.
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

    /// Whether this store leads a group whose other voters all lag, or are unfit to take over for another reason. Bulk writes should
    /// wait then, or the loss of this store would stop the group until a long log is applied (CO-19).
    pub fn is_ahead_of_all(&self, id: GroupId) -> bool {
        let Some(replica) = self.replicas.get(&id) else { return false };
        let is_fit = |&store: &StoreId| store != replica.me && self.peers.is_staying(store);
        replica.is_raft_leader() && !replica.is_alone() && !replica.membership().voters.iter().any(is_fit)
    }

    /// Whether the bulk writes of a group wait for its followers now. A few always pass: a store may lag for ever because of groups
    /// that are not slowed, since their other followers keep up.
    pub fn holds_bulk_writes(&self, id: GroupId) -> bool {
        self.ticks % HOLD_TICKS >= OPEN_TICKS && self.is_ahead_of_all(id)
    }

    /// The first half of a turn: results of jobs, and entries that change no members, of the groups that are led here.
    pub(crate) fn apply_led(
        &mut self,
        committed: &mut Vec<(GroupId, Vec<Entry>)>,
    ) -> Result<Vec<Answer<M::Effect>>, GroupError> {
        self.jobs.turn_bytes = 0;
        let replicas = &self.replicas;
        let is_led = |id: GroupId| replicas.get(&id).is_some_and(Replica::leads_as_told);
        let finished = self.jobs.finished.extract_if(.., |job| is_led(job.group)).collect();
        let is_awaited = |(id, entries): &mut (GroupId, Vec<Entry>)| {
            is_led(*id) && !entries.is_empty() && !entries.iter().any(changes_members)
        };
        let decided: Vec<_> = committed.extract_if(.., is_awaited).collect();
        self.apply(finished, decided.into_iter().collect())
    }

    /// The second half of a turn: all that is left of `groups`. Changes of members are durable as committed by now.
    pub(crate) fn apply_rest(
        &mut self,
        groups: &BTreeSet<GroupId>,
        committed: Vec<(GroupId, Vec<Entry>)>,
    ) -> Result<Vec<Answer<M::Effect>>, GroupError> {
        let finished = std::mem::take(&mut self.jobs.finished);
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
        self.jobs.gather_if_crowded(&committed);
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
        let finished = self.jobs.run_crowd();
        self.take_results(finished, &mut answers)?;
        self.changed(&changed)?;
        Ok(answers)
    }

    /// A result is dropped if its replica has got another state meanwhile.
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

    /// Applies entries, or makes a job of them, if they are the next ones.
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
            } else if (self.jobs.crowd.is_some() || self.jobs.is_long(bytes(rest)))
                && let Some(machine) = (self.machine_of)(id)
            {
                self.jobs.last_number += 1;
                let number = self.jobs.last_number;
                let table = self.state.table(id).clone();
                let entries = rest.to_vec();
                self.jobs.add(Job { group: id, number, machine, table, hash: applied.hash, entries });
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

    /// Tells raft and the waiting reads how far a group is.
    fn note_applied(&mut self, id: GroupId) {
        let Some(replica) = self.replicas.get_mut(&id) else { return };
        let index = replica.applied.index;
        if index > replica.node.raft.raft_log.applied {
            replica.node.advance_apply_to(index);
            replica.node.mut_store().applied(index);
        }
        if replica.leads_as_told() {
            replica.take_readable(&mut self.told.confirmed);
        }
        if replica.committed > index {
            self.jobs.behind.insert(id)
        } else {
            self.jobs.behind.remove(&id)
        };
    }

    /// Reacts to new members of these groups.
    fn changed(&mut self, groups: &[GroupId]) -> Result<(), GroupError> {
        if groups.is_empty() {
            return Ok(());
        }
        for &id in groups {
            // A replica that is behind may have been added again, and then the others count on its log.
            let gone = self.replicas.get(&id).is_some_and(|replica| {
                !replica.is_member()
                    && replica.is_known_to_be_gone()
                    && !replica.may_be_added_after(replica.membership().index)
            });
            if let Some(replica) = self.replicas.get_mut(&id)
                && replica.is_alone()
                && !replica.is_raft_leader()
                && replica.has_a_say()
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
