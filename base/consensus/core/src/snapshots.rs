//! The host's side of snapshot handling: taking snapshots of its own groups and installing snapshots from
//! other stores. The snapshot store does the actual work in the background.

use eggs_machine::Machine;
use raft::Storage;

use crate::replicas::{GroupError, Replicas};
use crate::storage::{GroupId, LogStore, SnapshotMeta, SnapshotStore, StateStore, StorageError};
use crate::taking::Taking;

impl<M: Machine, L: LogStore, S: StateStore, P: SnapshotStore> Replicas<M, L, S, P> {
    /// Runs one step of installing a fetched snapshot as the group's own.
    pub(crate) fn step_install(&mut self) -> Result<(), GroupError> {
        let replicas = &self.replicas;
        let unfit = |group, (index, _): (u64, u64)| {
            replicas.get(&group).is_none_or(|replica| index <= replica.node.raft.raft_log.committed)
        };
        let (id, meta, message) = match self.transfers.install(&mut self.snapshots, unfit) {
            Ok(Some(installed)) => installed,
            Ok(None) => return Ok(()),
            Err(error) => {
                self.snapshot_failed = Some(error);
                return Ok(());
            }
        };
        let me = self.options.store;
        let Some(replica) = self.replicas.get_mut(&id) else { return Ok(()) };
        // Cancel any snapshot that is being taken locally, because the received snapshot supersedes it.
        self.snapshots.give_up(id);
        replica.node.mut_store().set_snapshot(meta.clone());
        replica.snapshot = Some(meta.clone());
        if !meta.membership.contains(me) || message.term < replica.node.raft.term {
            return Ok(());
        }
        if replica.node.raft.raft_log.match_term(meta.index, meta.term) {
            // The local log already contains the snapshot's last entry, so raft continues from the log and
            // the state need not be restored.
            replica.step(message);
        } else {
            self.restore(id, Some(message));
        }
        self.dirty.insert(id);
        self.wake(id);
        Ok(())
    }

    /// Truncates the logs up to the snapshots that have become durable, and begins the next snapshot.
    pub(crate) fn step_snapshots(&mut self) -> Result<(), GroupError> {
        for (id, taken) in self.snapshots.taken() {
            // Ignore the snapshot if the replica was removed or reopened in the meantime.
            let awaited = match (&taken, self.taking.get(&id)) {
                (Ok(meta), Some(&index)) => meta.index == index,
                (Err(_), index) => index.is_some(),
                (Ok(_), None) => false,
            };
            if !awaited {
                continue;
            }
            self.taking.remove(&id);
            let cut = taken.and_then(|meta| self.cut_log(id, meta));
            self.tolerate(id, cut)?;
        }
        let transfers = &self.transfers;
        let restoring = &self.restoring;
        self.outgrown.retain(|id| !transfers.is_fetching(id) && !restoring.contains_key(&id));
        while let Some(id) = self.next_to_take() {
            let begun = self.begin_snapshot(id);
            let is_needless = matches!(begun, Ok(false));
            self.tolerate(id, begun.map(drop))?;
            if !is_needless {
                break;
            }
        }
        Ok(())
    }

    /// Whether a snapshot of the group is being taken.
    pub(crate) fn is_taking(&self, id: GroupId) -> bool {
        self.taking.contains_key(&id)
    }

    pub(crate) fn next_to_take(&self) -> Option<GroupId> {
        let next = self.outgrown.iter().find(|&id| !self.is_taking(id));
        next.filter(|_| self.snapshots.takes_more())
    }

    /// Handles the result of a snapshot step. If a snapshot cannot be written, the log stays as it is and the
    /// snapshot is retried later. Only an error in the state stops the host.
    fn tolerate(&mut self, id: GroupId, result: Result<(), StorageError>) -> Result<(), GroupError> {
        match result {
            Err(error) if !error.is_of_state() => {
                self.outgrown.remove(id);
                if let Some(replica) = self.replicas.get_mut(&id) {
                    replica.failed_at = Some(replica.log_bytes);
                }
                self.snapshot_failed = Some(GroupError { group: id, error });
                Ok(())
            }
            result => result.map_err(|error| GroupError { group: id, error }),
        }
    }

    /// Begins a snapshot. Returns false if the last snapshot is already as new as the state.
    fn begin_snapshot(&mut self, id: GroupId) -> Result<bool, StorageError> {
        self.outgrown.remove(id);
        let Some(replica) = self.replicas.get_mut(&id) else { return Ok(false) };
        let index = replica.applied.index;
        let is_damaged = std::mem::take(&mut replica.is_snapshot_damaged);
        if replica.snapshot.as_ref().is_some_and(|meta| meta.index >= index + u64::from(is_damaged)) {
            return Ok(false);
        }
        let table = Box::new(self.state.table(id).clone());
        self.snapshots.take(Taking::new(id, replica.applied.clone(), table), replica.freeing_bytes())?;
        self.taking.insert(id, index);
        Ok(true)
    }

    /// Truncates the log up to a durable snapshot. The log store keeps the entries that backup readers still
    /// need (CO-15).
    fn cut_log(&mut self, id: GroupId, meta: SnapshotMeta) -> Result<(), StorageError> {
        let (Some(start), Some(replica)) = (self.log_start(id), self.replicas.get_mut(&id)) else {
            return Ok(());
        };
        if replica.snapshot.as_ref().is_some_and(|newer| newer.index >= meta.index) {
            // A snapshot from another store was installed in the meantime.
            return Ok(());
        }
        self.truncations += 1;
        let is_held = self.held.first_cursor(id, start).is_some_and(|cursor| cursor < meta.index);
        if !is_held {
            self.log.truncate(id, meta.index + 1)?;
            self.held.forget(id);
        }
        let last = replica.node.store().last_index().unwrap_or(meta.index);
        // Entries that came in while the snapshot was taken stay in the log.
        let share = last.saturating_sub(meta.index);
        let whole = last.saturating_sub(replica.node.store().before()).max(1);
        let left = replica.log_bytes / whole * share;
        if is_held {
            self.held.hold(id, start, replica.log_bytes.saturating_sub(left));
        }
        replica.log_bytes = left;
        (replica.failed_at, replica.is_log_estimated) = (None, false);
        replica.node.mut_store().truncated(meta.index, meta.term);
        replica.node.mut_store().set_snapshot(meta.clone());
        replica.snapshot = Some(meta);
        if replica.is_raft_leader() && !replica.is_single() {
            // Ping the followers. A follower that is waiting for the snapshot replies, and is then sent it.
            replica.node.ping();
            self.dirty.insert(id);
        }
        Ok(())
    }
}
