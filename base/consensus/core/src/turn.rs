//! One iteration (turn) of a host's event loop: sends raft messages, answers the commands that were committed
//! earlier, persists new log entries with one fsync, and then applies and answers the remaining commands.

use std::collections::BTreeSet;
use std::fmt;

use eggs_machine::Machine;
use eggs_proto::StoreId;
use raft::Ready;
use raft::eraftpb::{self, Entry, MessageType};

use crate::applying::BACKLOG_BYTES;
use crate::jobs::changes_members;
use crate::peer::{Now, PeerBatch, PeerMessage};
use crate::peers::PeerTracker;
use crate::replica::GroupReplica;
use crate::replicas::{
    APPLY_BYTES_PER_TURN, GroupError, PendingTurnResults, Replicas, Role, SNAPSHOT_LOG_BYTES_MIN, Turn,
};
use crate::storage::{GroupId, LogChange, LogStore, LogWrite, SnapshotStore, StateStore};
use crate::transfers::SnapshotTransfers;

/// Bytes of an entry in the log besides its data.
const ENTRY_OVERHEAD_BYTES: u64 = 48;

type Appended = Vec<(GroupId, Vec<Entry>)>;

/// An event loop iteration (turn) whose first half has run. Holds the pending log writes, and the messages
/// and entries that wait for those writes.
#[must_use = "a turn that was begun has to be ended"]
pub struct BegunTurn {
    dirty: BTreeSet<GroupId>,
    writes: Vec<LogWrite>,
    /// The result of the log write, once it is done: the entries appended for each group.
    written: Option<Result<Appended, GroupError>>,
    /// Each group's `Ready`, with the messages that must wait for the write.
    readies: Vec<(GroupId, Ready, Vec<eraftpb::Message>)>,
    committed: Vec<(GroupId, Vec<Entry>)>,
    members_change: bool,
}

impl BegunTurn {
    pub fn has_writes(&self) -> bool {
        !self.writes.is_empty()
    }

    /// Performs the log write ahead of [`Replicas::end_turn`], which reports any failure. The replicas can be
    /// read in the meantime.
    pub fn write(&mut self, log: &impl LogStore) {
        self.written.get_or_insert_with(|| write_log(log, std::mem::take(&mut self.writes)));
    }
}

impl fmt::Debug for BegunTurn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BegunTurn").field("groups", &self.readies.len()).finish_non_exhaustive()
    }
}

impl<M: Machine, L: LogStore, S: StateStore, P: SnapshotStore> Replicas<M, L, S, P> {
    /// Runs a whole event loop iteration, [`Replicas::begin_turn`] followed by [`Replicas::end_turn`], for
    /// callers that send no answers in between.
    pub fn turn(
        &mut self,
        now: Now,
        send: &mut dyn FnMut(StoreId, PeerBatch),
    ) -> Result<Turn<M::Effect>, GroupError> {
        let (mut turn, begun) = self.begin_turn(now, send)?;
        let rest = self.end_turn(begun, now, send)?;
        turn.answers.extend(rest.answers);
        turn.dropped.extend(rest.dropped);
        turn.confirmed.extend(rest.confirmed);
        turn.lost.extend(rest.lost);
        turn.roles.extend(rest.roles);
        Ok(turn)
    }

    /// Runs the first half of an event loop iteration (turn). Sends the messages that need not wait for the
    /// local log write. Then applies the entries that are already committed in the groups this store leads,
    /// so that their callers do not wait for the write of newer entries. Until [`Replicas::end_turn`], the
    /// host accepts only reads.
    pub fn begin_turn(
        &mut self,
        now: Now,
        send: &mut dyn FnMut(StoreId, PeerBatch),
    ) -> Result<(Turn<M::Effect>, BegunTurn), GroupError> {
        let mut dirty = std::mem::take(&mut self.dirty);
        dirty.extend(self.unblocked());
        for id in &dirty {
            if let Some(replica) = self.replicas.get_mut(id) {
                replica.begin_reads(now.monotonic);
            }
        }
        let mut begun = self.take_readies(dirty)?;
        if !begun.members_change {
            self.peers.flush(self.ticks, now, send);
        }
        let answers = self.apply_led(&mut begun.committed)?;
        let confirmed = std::mem::take(&mut self.unreported.confirmed);
        self.log_reads.settle(&confirmed, &[]);
        Ok((Turn { answers, confirmed, ..Turn::default() }, begun))
    }

    /// Runs the second half of an event loop iteration (turn). Persists the changes of all groups with one
    /// fsync (a second one if members change), sends the messages that had to wait for the fsync, applies the
    /// remaining committed entries, and continues the work on snapshots.
    pub fn end_turn(
        &mut self,
        begun: BegunTurn,
        now: Now,
        send: &mut dyn FnMut(StoreId, PeerBatch),
    ) -> Result<Turn<M::Effect>, GroupError> {
        let BegunTurn { dirty, writes, written, readies, mut committed, members_change: _ } = begun;
        let written = written.unwrap_or_else(|| write_log(&*self.log, writes))?;
        self.continue_after_write(written, readies, &mut committed)?;
        // Send now, so that the other stores do not wait for the entries to be applied here.
        self.peers.flush(self.ticks, now, send);
        let answers = self.apply_rest(&dirty, committed)?;
        self.after_turn(dirty)?;
        // Install received snapshots first, because that may begin to restore a group's state. Starting
        // groups then restore no snapshot page in this iteration (CO-14).
        self.step_install()?;
        self.step_starting()?;
        if let Some(&group) = self.restoring.keys().next() {
            self.step_restore(group).map_err(|error| GroupError { group, error })?;
        }
        if let Some(&group) = self.discarding.keys().next() {
            self.step_discard(group).map_err(|error| GroupError { group, error })?;
        }
        self.step_snapshots()?;
        self.release_logs(now.monotonic);
        self.peers.flush(self.ticks, now, send);
        let PendingTurnResults { dropped, confirmed, lost, roles } = std::mem::take(&mut self.unreported);
        self.log_reads.settle(&confirmed, &lost);
        Ok(Turn { answers, dropped, confirmed, lost, roles })
    }

    /// Collects what raft wants to send, write and apply.
    fn take_readies(&mut self, dirty: BTreeSet<GroupId>) -> Result<BegunTurn, GroupError> {
        let mut writes = Vec::new();
        let mut readies = Vec::new();
        let mut committed = Vec::new();
        let mut members_change = false;
        let share = APPLY_BYTES_PER_TURN / dirty.len().max(1) as u64;
        for &id in &dirty {
            // A starting group reads its committed entries from disk, so limit the bytes that it applies in
            // one iteration.
            let share = if self.is_starting(id) { share.min(BACKLOG_BYTES) } else { share };
            let Some(replica) = self.replicas.get_mut(&id).filter(|replica| replica.node.has_ready()) else {
                continue;
            };
            replica.node.raft.set_max_committed_size_per_ready(share);
            let mut ready = replica.node.ready();
            reading_failed(id, replica)?;
            for state in ready.take_read_states() {
                replica.read_confirmed(state.index, &state.request_ctx, self.options.lease);
            }
            // A leader sends its entries in parallel with its own disk write.
            for message in ready.take_messages() {
                post(&mut self.peers, &mut self.transfers, self.ticks, id, message);
            }
            let late = ready.take_persisted_messages();
            let entries = ready.take_entries();
            let hard = ready.hs().cloned();
            if let Some(hard) = &hard {
                replica.node.mut_store().set_hard(hard.clone());
            }
            if !ready.snapshot().is_empty() {
                replica.change = Some(LogChange::Restart { floor: replica.floor });
            }
            let change = replica.change.take();
            // Skip the log write if only the commit index has changed, because raft finds out again after a
            // restart which entries are committed.
            if ready.must_sync() || !entries.is_empty() || change.is_some() {
                // A write that resets the log must include the hard state (term, vote and commit index)
                // again.
                let hard = hard.or_else(|| change.as_ref().map(|_| replica.node.store().hard().clone()));
                writes.push(LogWrite { group: id, hard, entries, change });
            }
            let decided = ready.take_committed_entries();
            if decided.iter().any(changes_members) {
                members_change = true;
                // A store that this membership change removes will discard its log, so record durably on this
                // store that the change was committed.
                let hard = replica.node.raft.hard_state();
                replica.node.mut_store().set_hard(hard.clone());
                match writes.last_mut().filter(|write: &&mut LogWrite| write.group == id) {
                    Some(write) => write.hard = Some(hard),
                    None => writes.push(LogWrite {
                        group: id,
                        hard: Some(hard),
                        entries: Vec::new(),
                        change: None,
                    }),
                }
            }
            committed.push((id, decided));
            readies.push((id, ready, late));
        }
        Ok(BegunTurn { dirty, writes, written: None, readies, committed, members_change })
    }

    /// Does the work that had to wait until the log write was durable (CO-1).
    fn continue_after_write(
        &mut self,
        written: Appended,
        readies: Vec<(GroupId, Ready, Vec<eraftpb::Message>)>,
        committed: &mut Vec<(GroupId, Vec<Entry>)>,
    ) -> Result<(), GroupError> {
        for (id, ready, _) in &readies {
            let metadata = ready.snapshot().get_metadata();
            if metadata.index > 0 {
                let restored = self.restored(*id, (metadata.index, metadata.term));
                restored.map_err(|error| GroupError { group: *id, error })?;
            }
        }
        // Record the appended entries only after calling `restored`, because that call clears the log and
        // would discard them.
        self.appended(written);
        let mut decided_now = Vec::new();
        for (id, ready, late) in readies {
            for message in late {
                post(&mut self.peers, &mut self.transfers, self.ticks, id, message);
            }
            let restored = ready.snapshot().get_metadata().index;
            let Some(replica) = self.replicas.get_mut(&id) else { continue };
            let mut light = replica.node.advance_append(ready);
            if restored > 0 {
                replica.node.advance_apply_to(restored);
            }
            reading_failed(id, replica)?;
            for message in light.take_messages() {
                post(&mut self.peers, &mut self.transfers, self.ticks, id, message);
            }
            let decided = light.take_committed_entries();
            if decided.iter().any(changes_members) {
                let hard = replica.node.raft.hard_state();
                replica.node.mut_store().set_hard(hard.clone());
                decided_now.push(LogWrite { group: id, hard: Some(hard), entries: Vec::new(), change: None });
            }
            committed.push((id, decided));
        }
        write_log(&*self.log, decided_now).map(drop)
    }

    fn appended(&mut self, written: Appended) {
        for (id, entries) in written {
            if let Some(replica) = self.replicas.get_mut(&id) {
                replica.log_bytes += entries.iter().map(entry_bytes).sum::<u64>();
                replica.node.mut_store().appended(entries);
            }
        }
    }

    fn after_turn(&mut self, dirty: BTreeSet<GroupId>) -> Result<(), GroupError> {
        let mut diverged = Vec::new();
        for id in dirty {
            // Do not poll raft for a starting group that still has entries to apply. Otherwise raft would
            // return the group's whole log long before it can be applied.
            let awaits_job = self.jobs.is_behind(id) && self.is_starting(id);
            let Some(replica) = self.replicas.get_mut(&id) else { continue };
            reading_failed(id, replica)?;
            if replica.node.has_ready() && !awaits_job {
                self.dirty.insert(id);
            }
            let role = replica.role_now();
            self.unreported.dropped.extend(replica.take_dropped());
            if role != replica.role {
                if !matches!(role, Role::Leader { .. }) || matches!(replica.role, Role::Leader { .. }) {
                    self.unreported.lost.extend(replica.take_lost_reads());
                }
                replica.role = role;
                self.unreported.roles.push((id, role));
                if self.wanted.contains_key(&id) {
                    self.unsettled.insert(id);
                }
                if replica.leader().is_none() {
                    // A sleeping leader can learn from a late acknowledgement that it was deposed, so wake
                    // the replica.
                    replica.busy();
                }
                self.awake.insert(id);
                if replica.is_single() {
                    self.awake.remove(&id);
                }
            }
            replica.take_readable(&mut self.unreported.confirmed);
            if replica.follow_to_sleep().is_err() {
                diverged.push(id);
            } else if replica.asleep {
                self.awake.remove(&id);
            }
            let outgrown = replica.outgrown(SNAPSHOT_LOG_BYTES_MIN, 1, self.transfers.is_sending(id));
            let wants = (outgrown && !replica.is_mostly_unapplied()) || replica.store_wants_snapshot();
            if wants && !self.is_taking(id) {
                self.outgrown.insert(id);
            }
        }
        for id in diverged {
            self.heal(id).map_err(|error| GroupError { group: id, error })?;
        }
        Ok(())
    }
}

/// Fails if raft asked for entries that could not be read, because raft's output since then is invalid.
fn reading_failed<M: Machine, L: LogStore>(
    id: GroupId,
    replica: &GroupReplica<M, L>,
) -> Result<(), GroupError> {
    replica.node.store().take_failure().map_or(Ok(()), |error| Err(GroupError { group: id, error }))
}

/// Queues a raft message for sending to another store.
fn post(
    peers: &mut PeerTracker,
    transfers: &mut SnapshotTransfers,
    tick: u64,
    id: GroupId,
    message: eraftpb::Message,
) {
    let to = StoreId(message.to);
    if message.get_msg_type() == MessageType::MsgSnapshot {
        transfers.announced(id, to, tick);
    }
    peers.post(to, id, PeerMessage::Raft(message));
}

fn write_log(log: &impl LogStore, writes: Vec<LogWrite>) -> Result<Appended, GroupError> {
    let Some(first) = writes.first().map(|write| write.group) else { return Ok(Vec::new()) };
    let written = writes.iter().map(|write| (write.group, write.entries.clone())).collect();
    log.write(writes).map_err(|error| GroupError { group: first, error })?;
    Ok(written)
}

fn entry_bytes(entry: &Entry) -> u64 {
    entry.data.len() as u64 + ENTRY_OVERHEAD_BYTES
}
