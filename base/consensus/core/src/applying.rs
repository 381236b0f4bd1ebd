//! Applies committed entries to the state: group by group, in commits with a bounded number of rows.

use std::collections::BTreeMap;

use eggs_machine::Machine;
use raft::eraftpb::Entry;

use crate::replicas::{Answer, GroupError, Replicas};
use crate::storage::{GroupId, LogStore, SnapshotStore, StateStore};

/// Once a commit has this many rows, the entries that follow go into the next one. Until a commit is
/// complete, the state store keeps every earlier version of the pages it touches: a few KiB of memory for
/// each row.
pub(crate) const ROWS_PER_CHANGE: usize = 256;

impl<M: Machine, L: LogStore, S: StateStore, P: SnapshotStore> Replicas<M, L, S, P> {
    pub(crate) fn apply(
        &mut self,
        committed: Vec<(GroupId, Vec<Entry>)>,
    ) -> Result<Vec<Answer<M::Effect>>, GroupError> {
        let mut answers = Vec::new();
        let mut by_group: BTreeMap<GroupId, Vec<Entry>> = BTreeMap::new();
        for (id, entries) in committed {
            if !entries.is_empty() {
                by_group.entry(id).or_default().extend(entries);
            }
        }
        let mut changed = Vec::new();
        for (id, entries) in by_group {
            let before = self.replicas.get(&id).map(|replica| replica.membership().index);
            self.apply_to(id, &entries, &mut answers)?;
            let Some(replica) = self.replicas.get_mut(&id) else { continue };
            replica.node.advance_apply();
            replica.node.mut_store().applied(replica.applied.index);
            if before != Some(replica.membership().index) {
                changed.push(id);
            }
        }
        self.changed(&changed)?;
        Ok(answers)
    }

    fn apply_to(
        &mut self,
        id: GroupId,
        entries: &[Entry],
        answers: &mut Vec<Answer<M::Effect>>,
    ) -> Result<(), GroupError> {
        let failed = |error| GroupError { group: id, error };
        let Some(replica) = self.replicas.get_mut(&id) else { return Ok(()) };
        let mut rest = entries;
        while !rest.is_empty() {
            let table = self.state.table(id);
            let (commit, applied) = replica.apply(table, rest, answers).map_err(failed)?;
            if let Some(taking) = self.taking.as_mut().filter(|taking| taking.group == id) {
                taking.before_commit(table, &commit.batch).map_err(failed)?;
            }
            self.state.commit(vec![commit]).map_err(failed)?;
            rest = &rest[applied..];
        }
        Ok(())
    }

    /// Reacts to new members of these groups.
    fn changed(&mut self, groups: &[GroupId]) -> Result<(), GroupError> {
        if groups.is_empty() {
            return Ok(());
        }
        for &id in groups {
            let gone = self
                .replicas
                .get(&id)
                .is_some_and(|replica| !replica.is_member() && replica.is_known_to_be_gone());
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
