//! Brings the groups of a store into service, a few at a time, beginning with the groups that callers are
//! waiting for (CO-18).
//!
//! The state store checks the rows of a group. If they are wrong or too old, they are rebuilt from the
//! snapshot. Then the replica is opened and applies its log. A replica takes no part in its group until it is
//! opened.

use std::collections::{BTreeMap, VecDeque};

use eggs_machine::Machine;

use crate::replicas::{GroupError, Replicas};
use crate::restoring::Restoring;
use crate::storage::{GroupId, LogStore, SnapshotStore, StateStore, StorageError};

/// More groups are started while the snapshots and logs of the starting groups total less than this, so that
/// small groups do not wait for each other.
const SMALL_BYTES: u64 = 16 << 20;
/// For groups that callers are waiting for, the limit on concurrently starting groups is multiplied by this
/// factor.
const WANTED_FACTOR: usize = 2;

enum GroupStartStage {
    Checking,
    Rebuilding(Restoring),
    /// The replica is open, and applies its log up to this index.
    CatchingUp(u64),
}

#[derive(Clone, Copy)]
struct StartingGroup {
    id: GroupId,
    bytes: u64,
    is_wanted: bool,
}

/// The groups that are not in service yet.
pub(crate) struct Starting {
    /// Groups that have not begun to start. Groups that callers are waiting for come first.
    waiting: VecDeque<StartingGroup>,
    under_way: BTreeMap<GroupId, (StartingGroup, GroupStartStage)>,
    /// How many large groups may start concurrently.
    at_once: usize,
}

impl Default for Starting {
    fn default() -> Self {
        Starting { waiting: VecDeque::new(), under_way: BTreeMap::new(), at_once: 1 }
    }
}

impl Starting {
    pub(crate) fn len(&self) -> usize {
        self.waiting.len() + self.under_way.len()
    }

    fn may_begin(&self) -> bool {
        let Some(next) = self.waiting.front() else { return false };
        let bytes: u64 = self.under_way.values().map(|(group, _)| group.bytes).sum();
        let max = if next.is_wanted { WANTED_FACTOR * self.at_once } else { self.at_once };
        self.under_way.len() < max || bytes < SMALL_BYTES
    }
}

impl<M: Machine, L: LogStore, S: StateStore, P: SnapshotStore> Replicas<M, L, S, P> {
    /// Sets how many large groups may start concurrently.
    pub fn start_at_once(&mut self, groups: usize) {
        self.starting.at_once = groups.max(1);
    }

    /// Returns the number of groups that are not in service yet.
    pub fn starting(&self) -> usize {
        self.starting.len()
    }

    pub fn is_starting(&self, id: GroupId) -> bool {
        let Starting { waiting, under_way, .. } = &self.starting;
        under_way.contains_key(&id) || waiting.iter().any(|group| group.id == id)
    }

    /// Marks a group as awaited by a caller, so that it starts before the other groups.
    pub fn start_first(&mut self, id: GroupId) {
        if let Some((group, _)) = self.starting.under_way.get_mut(&id) {
            group.is_wanted = true;
        }
        let waiting = &mut self.starting.waiting;
        let wanted = waiting.iter().take_while(|group| group.is_wanted).count();
        let at = waiting.iter().position(|group| group.id == id && !group.is_wanted);
        if let Some(group) = at.and_then(|at| waiting.remove(at)) {
            waiting.insert(wanted, StartingGroup { is_wanted: true, ..group });
        }
    }

    /// Opens a group that exists in the log, or queues it if its rows are not checked yet.
    pub(crate) fn start(&mut self, id: GroupId) -> Result<(), StorageError> {
        if self.state.is_checked(id) {
            return self.open_group(id, false);
        }
        // Reading the group's size now also detects damage in its log, before any group can vote.
        let bytes = self.stored_bytes(id)?;
        self.starting.waiting.push_back(StartingGroup { id, bytes, is_wanted: false });
        self.peers.set_starting(true);
        Ok(())
    }

    pub(crate) fn has_starting_work(&self) -> bool {
        let can_proceed = |(&id, (_, stage)): (&GroupId, &(StartingGroup, GroupStartStage))| match stage {
            GroupStartStage::Checking => self.state.is_checked(id),
            GroupStartStage::Rebuilding(_) => !self.state.is_congested(id),
            GroupStartStage::CatchingUp(index) => self.has_caught_up(id, *index),
        };
        self.starting.may_begin() || self.starting.under_way.iter().any(can_proceed)
    }

    /// Advances each starting group that can make progress by one step, restoring at most one snapshot page
    /// in total (CO-14).
    pub(crate) fn step_starting(&mut self) -> Result<(), GroupError> {
        if self.starting.len() == 0 {
            return Ok(());
        }
        while self.starting.may_begin()
            && let Some(group) = self.starting.waiting.pop_front()
        {
            self.state.check(group.id).map_err(|error| GroupError { group: group.id, error })?;
            self.starting.under_way.insert(group.id, (group, GroupStartStage::Checking));
        }
        let mut groups: Vec<StartingGroup> =
            self.starting.under_way.values().map(|(group, _)| *group).collect();
        groups.sort_by_key(|group| !group.is_wanted);
        let mut may_rebuild = self.restoring.is_empty() && self.discarding.is_empty();
        let open_before = self.replicas.len();
        for StartingGroup { id, .. } in groups {
            let Some((group, stage)) = self.starting.under_way.remove(&id) else { continue };
            let next = self.next_stage(id, stage, &mut may_rebuild);
            let next = next.map_err(|error| GroupError { group: id, error })?;
            self.starting.under_way.extend(next.map(|stage| (id, (group, stage))));
        }
        if self.replicas.len() != open_before {
            self.members_changed();
        }
        self.peers.set_starting(self.starting.len() > 0);
        Ok(())
    }

    /// Advances a starting group. Returns its next stage, or `None` once it is in service.
    fn next_stage(
        &mut self,
        id: GroupId,
        stage: GroupStartStage,
        may_rebuild: &mut bool,
    ) -> Result<Option<GroupStartStage>, StorageError> {
        match stage {
            GroupStartStage::Checking if self.state.is_checked(id) => match self.needed_rebuild(id)? {
                Some(restoring) => Ok(Some(GroupStartStage::Rebuilding(restoring))),
                None => self.open_checked(id),
            },
            GroupStartStage::Rebuilding(mut restoring) if *may_rebuild && !self.state.is_congested(id) => {
                *may_rebuild = false;
                match restoring.step(id, &mut self.state, &self.snapshots)? {
                    Some(_) => self.open_checked(id),
                    None => Ok(Some(GroupStartStage::Rebuilding(restoring))),
                }
            }
            GroupStartStage::CatchingUp(index) if self.has_caught_up(id, index) => Ok(None),
            stage => Ok(Some(stage)),
        }
    }

    fn open_checked(&mut self, id: GroupId) -> Result<Option<GroupStartStage>, StorageError> {
        self.open_group(id, true)?;
        Ok(self
            .replicas
            .get(&id)
            .map(|replica| GroupStartStage::CatchingUp(replica.node.raft.raft_log.committed)))
    }

    /// Returns whether a replica has applied its log up to `index`. A sole voter must also have become
    /// leader, which requires applying its whole log.
    fn has_caught_up(&self, id: GroupId, index: u64) -> bool {
        self.replicas.get(&id).is_none_or(|replica| {
            let leads_soon = replica.is_alone() && replica.is_raft_leader() && !replica.is_reported_leader();
            replica.applied.index >= index && !leads_soon
        })
    }
}
