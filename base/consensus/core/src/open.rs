//! Opens groups: builds a running replica from the contents of the log, state and snapshot stores.

use std::sync::Arc;

use eggs_machine::hash::StateHash;
use eggs_machine::table::scan;
use eggs_machine::{Machine, Tx};
use eggs_proto::StoreId;
use raft::RawNode;
use raft::eraftpb::HardState;

use crate::group_log::GroupLog;
use crate::held_logs::ReadableLogStart;
use crate::membership::Membership;
use crate::replica::{GroupReplica, raft_failed};
use crate::replicas::Replicas;
use crate::restoring::Restoring;
use crate::storage::{
    AppliedRow, GroupCommit, GroupId, LogChange, LogState, LogStore, LogWrite, SnapshotMeta, SnapshotStore,
    StateStore, StorageError,
};

/// Number of entries that are sampled at startup to estimate the size of a log.
const SAMPLES: u64 = 4;
/// Approximate size of an entry, excluding its data.
const ENTRY_BYTES: u64 = 64;
/// The index and term at which a newly created group's log begins, as if its initial state were a snapshot. A
/// replica that joins later lacks this log position, and so receives a snapshot, which includes the
/// membership.
pub(crate) const FOUNDED: (u64, u64) = (1, 1);

/// The durable data of a group: its log and its snapshot.
struct DurableGroupData {
    log_state: LogState,
    snapshot: Option<SnapshotMeta>,
    /// The index and term after which the log begins.
    before: (u64, u64),
}

/// Returns whether the log diverges from the history that led to the snapshot with this index and term.
pub(crate) fn is_diverged(
    log: &impl LogStore,
    id: GroupId,
    state: &LogState,
    (index, term): (u64, u64),
) -> Result<bool, StorageError> {
    if state.last < state.first || state.first > index {
        return Ok(false);
    }
    if state.last < index {
        return Ok(true);
    }
    let entries = log.entries(id, index, index + 1, u64::MAX)?;
    Ok(entries.first().is_none_or(|entry| entry.term != term))
}

impl<M: Machine, L: LogStore, S: StateStore, P: SnapshotStore> Replicas<M, L, S, P> {
    /// Opens a group that exists in the log. A replica that was removed stays closed. If `is_restored` is
    /// true, the group's rows were just restored or verified, and are not verified again.
    pub(crate) fn open_group(&mut self, id: GroupId, is_restored: bool) -> Result<(), StorageError> {
        let Some(machine) = (self.machine_of)(id) else {
            return Err(StorageError::new(format!("{id} does not belong in this kind of store")));
        };
        let Some(log_state) = self.log.load(id)? else { return Ok(()) };
        if log_state.removed {
            self.discard(id);
            return self.snapshots.remove(id);
        }
        let replica = self.open_replica(id, machine, log_state, is_restored)?;
        self.insert(replica)
    }

    /// Returns the approximate total size of a group's snapshot and log. Fails if the two are inconsistent.
    pub(crate) fn stored_bytes(&mut self, id: GroupId) -> Result<u64, StorageError> {
        let Some(log_state) = self.log.load(id)?.filter(|log| !log.removed) else { return Ok(0) };
        let DurableGroupData { log_state, snapshot, before } = self.load_durable(id, log_state)?;
        Ok(snapshot.map_or(0, |meta| meta.bytes) + self.estimate(id, before.0 + 1, log_state.last)?)
    }

    /// Returns the steps that rebuild a group's state so that the group's log can be applied on top of it.
    /// Returns `None` if the state is already usable, or if opening the group involves no stored rows.
    pub(crate) fn needed_rebuild(&mut self, id: GroupId) -> Result<Option<Restoring>, StorageError> {
        let Some(log_state) = self.log.load(id)?.filter(|log| !log.removed) else { return Ok(None) };
        let DurableGroupData { log_state, snapshot, before } = self.load_durable(id, log_state)?;
        let has_rows = snapshot.is_some() || self.state.applied(id)?.is_some();
        if log_state.last == 0 || !has_rows || self.usable_state(id, before.0, &log_state, false)?.is_some() {
            return Ok(None);
        }
        self.rebuilt.push(id);
        Ok(Some(Restoring::new(snapshot)))
    }

    /// Loads a group's snapshot metadata, and checks that its log continues from the snapshot.
    fn load_durable(
        &mut self,
        id: GroupId,
        mut log_state: LogState,
    ) -> Result<DurableGroupData, StorageError> {
        let snapshot = self.snapshots.latest(id)?;
        let before = match &snapshot {
            Some(meta) => (meta.index, meta.term),
            None if log_state.founding.is_empty() => (0, 0),
            None => FOUNDED,
        };
        if log_state.last >= log_state.first && log_state.first > before.0 + 1 {
            return Err(StorageError::damaged(format!(
                "the log begins at {} but the snapshot ends at {}: the snapshot is missing or damaged",
                log_state.first, before.0
            )));
        }
        self.drop_diverged_log(id, &mut log_state, before)?;
        if snapshot.is_some() && log_state.first <= before.0.min(log_state.last) {
            // Entries that the snapshot covers may have been kept for backups before the restart. The first
            // event loop iteration removes them.
            self.held.hold(id, ReadableLogStart { index: before.0, term: Some(before.1) }, 0);
        }
        log_state.last = log_state.last.max(before.0);
        if log_state.hard.commit > log_state.last {
            return Err(StorageError::damaged(format!(
                "entries up to {} were committed but the log ends at {}: the log is missing or truncated",
                log_state.hard.commit, log_state.last
            )));
        }
        // The entries that a snapshot covers were committed, and the log after the snapshot may be empty.
        log_state.hard.commit = log_state.hard.commit.max(before.0);
        log_state.hard.term = log_state.hard.term.max(before.1);
        Ok(DurableGroupData { log_state, snapshot, before })
    }

    fn open_replica(
        &mut self,
        id: GroupId,
        machine: M,
        log_state: LogState,
        is_restored: bool,
    ) -> Result<GroupReplica<M, L>, StorageError> {
        let DurableGroupData { mut log_state, snapshot, before } = self.load_durable(id, log_state)?;
        let usable = if log_state.last == 0 {
            // The replica is waiting for its first snapshot. Any stored state is left over from an earlier
            // time when this store was a member of the group.
            self.discard(id);
            Some(AppliedRow::default())
        } else {
            self.usable_state(id, before.0, &log_state, is_restored)?
        };
        let applied = match usable {
            Some(applied) => applied,
            None => {
                // A group that crashed before any state was stored does not count as rebuilt.
                if !is_restored && (snapshot.is_some() || self.state.applied(id)?.is_some()) {
                    self.rebuilt.push(id);
                }
                self.rebuild(id, &machine, snapshot.clone(), &log_state.founding)?
            }
        };
        log_state.hard.commit = log_state.hard.commit.max(applied.index);
        let log_bytes = self.estimate(id, before.0 + 1, log_state.last)?;
        let floor = log_state.floor;
        let last_term = match log_state.last {
            last if last > before.0 => {
                self.log.entries(id, last, last + 1, u64::MAX)?.first().map(|e| e.term)
            }
            _ => Some(before.1),
        };
        let last_term =
            last_term.ok_or_else(|| StorageError::damaged("the last entry of the log is missing"))?;
        let log = GroupLog::new(
            id,
            Arc::clone(&self.log),
            log_state,
            before,
            last_term,
            &applied.membership,
            snapshot.clone(),
        );
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let node = RawNode::new(&self.raft_config(applied.index), log, &logger).map_err(raft_failed)?;
        let mut replica = GroupReplica::new(id, self.options.store, machine, node, applied);
        replica.snapshot = snapshot;
        replica.floor = floor;
        (replica.log_bytes, replica.is_log_estimated) = (log_bytes, log_bytes > 0);
        Ok(replica)
    }

    /// Estimates the total size of the entries from `first` to `last`.
    fn estimate(&self, id: GroupId, first: u64, last: u64) -> Result<u64, StorageError> {
        let count = (last + 1).saturating_sub(first);
        let stride = count.div_ceil(SAMPLES).max(1);
        let mut bytes = 0;
        let mut samples = 0;
        for n in 0..count / stride {
            // Vary the offset, so that when entries alternate in kind, the samples are not all of the same
            // kind.
            let at = first + n * stride + n % stride;
            for entry in self.log.entries(id, at, at + 1, u64::MAX)? {
                bytes += ENTRY_BYTES + entry.data.len() as u64;
                samples += 1;
            }
        }
        Ok(bytes / samples.max(1) * count)
    }

    /// Empties a log that diverges from the snapshot. This happens if the process crashed after installing
    /// another store's snapshot, but before resetting the log to continue from that snapshot.
    fn drop_diverged_log(
        &mut self,
        id: GroupId,
        log_state: &mut LogState,
        (index, term): (u64, u64),
    ) -> Result<(), StorageError> {
        let other = is_diverged(&*self.log, id, log_state, (index, term))?;
        if other {
            let mut hard = log_state.hard.clone();
            hard.commit = hard.commit.min(index);
            self.log.write(vec![LogWrite {
                group: id,
                hard: Some(hard.clone()),
                entries: Vec::new(),
                change: Some(LogChange::Restart { floor: log_state.floor }),
            }])?;
            let floor = log_state.floor;
            *log_state = LogState { hard, first: index + 1, last: index, floor, ..LogState::default() };
        }
        Ok(())
    }

    /// Returns the stored state's record of its applied index (the applied row), if the log can continue from
    /// that state.
    fn usable_state(
        &self,
        id: GroupId,
        from: u64,
        log_state: &LogState,
        is_restored: bool,
    ) -> Result<Option<AppliedRow>, StorageError> {
        let Some(applied) = self.state.applied(id)? else { return Ok(None) };
        if applied.index > log_state.last {
            // The state is left over from an earlier replica, because sled lost the record of its removal.
            // The new replica cannot vote until its log reaches `floor`, so nothing has been lost.
            if (applied.term, applied.index) <= log_state.floor {
                return Ok(None);
            }
            // Entries are applied only after they are durable, so the log must have lost entries.
            return Err(StorageError::damaged(format!(
                "the state is at index {} but the log ends at {}: the log is missing or truncated",
                applied.index, log_state.last
            )));
        }
        if applied.index < from.max(1) {
            return Ok(None);
        }
        if is_restored || self.state.is_verified(id) {
            return Ok(Some(applied));
        }
        let mut hash = StateHash::default();
        // Propagate a read error instead of rebuilding, because it does not mean that the rows are wrong. The
        // state store determines the cause.
        scan(self.state.table(id), &[], &[], |key, value| {
            hash.insert(key, value);
            Ok(true)
        })?;
        Ok((hash == applied.hash).then_some(applied))
    }

    /// Rebuilds the state from durable data: from the snapshot, from the initial state of a newly created
    /// group, or as an empty state. All steps run immediately, which is acceptable because either the host is
    /// not serving yet or the group has no rows.
    fn rebuild(
        &mut self,
        id: GroupId,
        machine: &M,
        snapshot: Option<SnapshotMeta>,
        founding: &[StoreId],
    ) -> Result<AppliedRow, StorageError> {
        let mut restoring = Restoring::new(snapshot);
        let applied = loop {
            if let Some(applied) = restoring.step(id, &mut self.state, &self.snapshots)? {
                break applied;
            }
        };
        if applied.index > 0 || founding.is_empty() {
            return Ok(applied);
        }
        let mut tx = Tx::new(self.state.table(id), StateHash::default());
        machine.genesis(&mut tx)?;
        let (batch, hash) = tx.finish();
        let (index, term) = FOUNDED;
        let applied = AppliedRow { index, term, hash, membership: Membership::founding(founding) };
        self.state.commit(vec![GroupCommit { group: id, batch, applied: applied.clone() }])?;
        Ok(applied)
    }

    /// Updates a replica after raft has replaced its log with a snapshot. The state must already have been
    /// restored from that snapshot.
    pub(crate) fn restored(&mut self, id: GroupId, (index, term): (u64, u64)) -> Result<(), StorageError> {
        let Some(replica) = self.replicas.get_mut(&id) else { return Ok(()) };
        let applied = replica.restored.take().filter(|row| (row.index, row.term) == (index, term));
        let Some(applied) = applied else {
            return Err(StorageError::new(format!(
                "raft advanced past index {index}, but the state did not"
            )));
        };
        replica.node.mut_store().restarted(index, term);
        replica.applied = applied;
        replica.log_bytes = 0;
        self.held.forget(id);
        self.members_changed();
        Ok(())
    }

    /// Records the creation and initial voters of several groups in one log write.
    pub(crate) fn write_founding(&mut self, groups: &[(GroupId, Vec<StoreId>)]) -> Result<(), StorageError> {
        let (commit, term) = FOUNDED;
        let hard = HardState { term, commit, ..HardState::default() };
        let write = |(group, voters): &(GroupId, Vec<StoreId>)| LogWrite {
            group: *group,
            hard: Some(hard.clone()),
            entries: Vec::new(),
            change: Some(LogChange::Found(voters.clone())),
        };
        self.log.write(groups.iter().map(write).collect())
    }

    /// Opens a replica that waits for its first snapshot, because the group's leader on another store treats
    /// this store as a member. Returns false if this kind of store does not host such groups. If this store
    /// had an earlier replica of the group, that replica's votes and acknowledgements remain binding.
    pub(crate) fn open_waiting(&mut self, id: GroupId) -> Result<bool, StorageError> {
        let Some(machine) = (self.machine_of)(id) else { return Ok(false) };
        self.state.check(id)?;
        if !self.state.is_checked(id) {
            // Ignore the message for now. The leader will resend it.
            return Ok(false);
        }
        let LogState { hard, floor, .. } = self.log.load(id)?.unwrap_or_default();
        let hard = HardState { commit: 0, ..hard };
        self.snapshots.remove(id)?;
        let log_state = LogState { hard, first: 1, floor, ..LogState::default() };
        let mut replica = self.open_replica(id, machine, log_state, false)?;
        replica.change = Some(LogChange::Restart { floor });
        self.insert(replica)?;
        Ok(true)
    }

    /// Removes a replica. The removal is recorded in the log before any other data of the replica is deleted.
    pub(crate) fn write_removal(
        &mut self,
        id: GroupId,
        hard: HardState,
        floor: (u64, u64),
    ) -> Result<(), StorageError> {
        let entries = Vec::new();
        let change = Some(LogChange::Remove { floor });
        self.log.write(vec![LogWrite { group: id, hard: Some(hard), entries, change }])?;
        self.discard(id);
        self.snapshots.remove(id)
    }
}
