//! Replaces or deletes the state of a group, one step per event loop iteration, so that the store's other
//! groups keep running (CO-14).
//!
//! Every step records 0 as the applied log index, and only the last step records the snapshot's index. No log
//! can be applied on top of a state with index 0, so after a crash the work starts over.

use eggs_machine::hash::StateHash;
use eggs_machine::table::after;
use eggs_machine::{Batch, Machine, Table};
use raft::eraftpb;

use crate::applying::ROWS_PER_CHANGE;
use crate::replicas::Replicas;
use crate::storage::{
    AppliedRow, GroupCommit, GroupId, LogStore, SnapshotMeta, SnapshotStore, StateStore, StorageError,
};

/// An incremental job that deletes the rows of a group and then stores the rows of a snapshot, if there is
/// one.
pub(crate) struct Restoring {
    /// The key up to which the old rows have been deleted, or `None` once all are deleted.
    deleted: Option<Vec<u8>>,
    snapshot: Option<SnapshotMeta>,
    /// The offset of the next snapshot page.
    at: u64,
    hash: StateHash,
}

/// The restore in progress for one replica, which accepts no messages until it has its new state.
pub(crate) struct PendingRestore {
    /// The progress of replacing the replica's rows, or `None` before the first step.
    restoring: Option<Restoring>,
    /// The message that announced the leader's snapshot, to be passed to raft. If `None`, the replica is
    /// reopened from its own snapshot.
    announcement: Option<eraftpb::Message>,
}

impl Restoring {
    pub(crate) fn new(snapshot: Option<SnapshotMeta>) -> Self {
        Restoring { deleted: Some(Vec::new()), snapshot, at: 0, hash: StateHash::default() }
    }

    /// Deletes some old rows, or stores one page of the snapshot. Returns the state's applied log position
    /// once the state is complete.
    pub(crate) fn step(
        &mut self,
        group: GroupId,
        state: &mut impl StateStore,
        snapshots: &impl SnapshotStore,
    ) -> Result<Option<AppliedRow>, StorageError> {
        let partial =
            |changes| vec![GroupCommit { group, batch: Batch { changes }, applied: AppliedRow::default() }];
        if let Some(from) = self.deleted.take() {
            let rows = state.table(group).page(&from, &[], state.deletions_per_step())?;
            self.deleted = rows.last().map(|(last, _)| after(last));
            if !rows.is_empty() || state.applied(group)?.is_some_and(|applied| applied.index > 0) {
                state.commit(partial(rows.into_iter().map(|(key, _)| (key, None)).collect()))?;
                return Ok(None);
            }
        }
        let Some(SnapshotMeta { index, term, hash, membership, .. }) = self.snapshot.clone() else {
            return Ok(Some(AppliedRow::default()));
        };
        let (rows, next) = snapshots.page(group, self.at)?;
        for rows in rows.chunks(ROWS_PER_CHANGE) {
            rows.iter().for_each(|(key, value)| self.hash.insert(key, value));
            state.commit(partial(
                rows.iter().map(|(key, value)| (key.clone(), Some(value.clone()))).collect(),
            ))?;
        }
        if let Some(next) = next {
            self.at = next;
            return Ok(None);
        }
        if self.hash != hash {
            let found = self.hash;
            return Err(StorageError::damaged(format!(
                "the snapshot at index {index} has hash {found}, not {hash}"
            )));
        }
        let applied = AppliedRow { index, term, hash, membership };
        state.commit(vec![GroupCommit { group, batch: Batch::default(), applied: applied.clone() }])?;
        Ok(Some(applied))
    }
}

impl<M: Machine, L: LogStore, S: StateStore, P: SnapshotStore> Replicas<M, L, S, P> {
    /// Begins to restore the state of a replica from its newest snapshot.
    pub(crate) fn restore(&mut self, id: GroupId, announcement: Option<eraftpb::Message>) {
        let Some(replica) = self.replicas.get_mut(&id) else { return };
        replica.restoring = true;
        self.discarding.remove(&id);
        self.restoring.insert(id, PendingRestore { restoring: None, announcement });
    }

    /// Runs one step of a replica's restore.
    pub(crate) fn step_restore(&mut self, id: GroupId) -> Result<(), StorageError> {
        let (Some(replica), Some(restore)) = (self.replicas.get_mut(&id), self.restoring.get_mut(&id)) else {
            self.restoring.remove(&id);
            return Ok(());
        };
        if replica.node.has_ready() || replica.unsynced.is_queued() {
            // First write the entries that arrived earlier, and let raft hand out the committed ones.
            self.dirty.insert(id);
            return Ok(());
        }
        if self.state.is_congested(id) {
            return Ok(());
        }
        if restore.announcement.is_none() && (self.taking.contains_key(&id) || self.transfers.is_fetching(id))
        {
            // Wait, because the snapshot to restore from is about to be replaced by a newer one.
            return Ok(());
        }
        replica.applied.index = 0;
        (replica.committed, replica.job) = (0, None);
        self.jobs.forget(id);
        let restoring = restore.restoring.get_or_insert_with(|| Restoring::new(replica.snapshot.clone()));
        let Some(applied) = restoring.step(id, &mut self.state, &self.snapshots)? else { return Ok(()) };
        let Some(announcement) = self.restoring.remove(&id).and_then(|restore| restore.announcement) else {
            self.replicas.remove(&id);
            self.forget(id);
            return self.open_group(id, true);
        };
        replica.restoring = false;
        replica.restored = Some(applied);
        replica.step(announcement);
        self.dirty.insert(id);
        self.wake(id);
        Ok(())
    }

    /// Begins to delete the rows of a group that was removed here, or that waits for its first snapshot.
    /// Nothing reads them meanwhile.
    pub(crate) fn discard(&mut self, id: GroupId) {
        self.discarding.entry(id).or_insert_with(|| Restoring::new(None));
    }

    /// Runs one step of deleting a discarded group's rows.
    pub(crate) fn step_discard(&mut self, id: GroupId) -> Result<(), StorageError> {
        if let Some(discarding) = self.discarding.get_mut(&id)
            && !self.state.is_congested(id)
            && discarding.step(id, &mut self.state, &self.snapshots)?.is_some()
        {
            self.discarding.remove(&id);
        }
        Ok(())
    }

    /// Rebuilds a state that differs from the leader's, from snapshot and log. If the result still differs,
    /// this build and the leader's build disagree, and the host stops.
    pub(crate) fn heal(&mut self, id: GroupId) -> Result<(), StorageError> {
        let Some(replica) = self.replicas.get_mut(&id) else { return Ok(()) };
        let index = std::mem::take(&mut replica.applied.index);
        replica.committed = 0;
        if self.healed.insert(id, index) == Some(index) {
            return Err(StorageError::new(format!(
                "the state at index {index} differs from the leader's, even after a rebuild from snapshot and log"
            )));
        }
        self.rebuilt.push(id);
        self.snapshots.give_up(id);
        self.transfers.forget(id);
        self.restore(id, None);
        Ok(())
    }
}
