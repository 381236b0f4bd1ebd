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
    APPLY_BYTES_PER_TURN, Answer, GroupError, PendingTurnResults, Replicas, Role, SNAPSHOT_LOG_BYTES_MIN,
    Turn,
};
use crate::storage::{GroupId, LogChange, LogStore, LogWrite, SnapshotStore, StateStore};
use crate::transfers::SnapshotTransfers;

/// Bytes of an entry in the log besides its data.
const ENTRY_OVERHEAD_BYTES: u64 = 48;

/// An event loop iteration (turn) whose first half has run. Holds the pending log writes.
#[must_use = "a turn that was begun has to be ended"]
pub struct BegunTurn {
    dirty: BTreeSet<GroupId>,
    writes: Vec<LogWrite>,
    /// The result of the log write, once it is done.
    written: Option<Result<(), GroupError>>,
    /// Whether a group of the turn changes its term, vote, members or snapshot, or replaces entries. No
    /// interim turns run during such a turn (CO-20).
    is_exclusive: bool,
}

impl BegunTurn {
    pub fn has_writes(&self) -> bool {
        !self.writes.is_empty()
    }

    pub fn has_failed(&self) -> bool {
        matches!(self.written, Some(Err(_)))
    }

    /// Performs the log write ahead of [`Replicas::end_turn`], which reports any failure. The replicas can be
    /// read in the meantime.
    pub fn write(&mut self, log: &impl LogStore) {
        self.written.get_or_insert_with(|| write_log(log, std::mem::take(&mut self.writes)));
    }
}

impl fmt::Debug for BegunTurn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BegunTurn").field("groups", &self.dirty.len()).finish_non_exhaustive()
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
    /// host accepts only reads, unless it [allows interim turns](Replicas::allows_interim_turns).
    pub fn begin_turn(
        &mut self,
        now: Now,
        send: &mut dyn FnMut(StoreId, PeerBatch),
    ) -> Result<(Turn<M::Effect>, BegunTurn), GroupError> {
        let mut dirty = std::mem::take(&mut self.dirty);
        dirty.extend(self.unblocked());
        let is_exclusive = !dirty.iter().all(|&id| self.only_appends(id));
        self.begin_reads(&dirty, now);
        let members_change = self.take_readies(&dirty)?;
        if !members_change {
            self.peers.flush(self.ticks, now, send);
        }
        let writes = self.begin_writes(&dirty);
        self.is_appending = !writes.is_empty() && !is_exclusive;
        let answers = self.apply_led()?;
        let confirmed = std::mem::take(&mut self.unreported.confirmed);
        self.log_reads.settle(&confirmed, &[]);
        let begun = BegunTurn { dirty, writes, written: None, is_exclusive };
        Ok((Turn { answers, confirmed, ..Turn::default() }, begun))
    }

    /// Returns whether a turn has begun whose log write only appends entries. Until that turn ends, the host
    /// may pass on messages, proposals and finished jobs, and run [interim turns](Replicas::interim_turn). It
    /// must [skip its ticks](Replicas::skip_tick), and postpone calls that may write the log:
    /// [`Replicas::found`], [`Replicas::want`], [`Replicas::hold_at_most`] and [`Replicas::answer_log_read`].
    pub fn allows_interim_turns(&self) -> bool {
        self.is_appending
    }

    /// Returns whether an [interim turn](Replicas::interim_turn) has work to do.
    pub fn has_interim_work(&self) -> bool {
        let mut groups = self.dirty.iter().copied().chain(self.unblocked());
        groups.any(|id| self.only_appends(id)) || self.peers.has_outgoing()
    }

    /// Runs a turn while the log write of another turn is in progress. Answers heartbeats, confirms reads,
    /// sends new entries to the followers, and applies the committed entries that are durable here. New
    /// entries and their acknowledgements wait for the next log write (CO-20).
    ///
    /// # Panics
    /// Panics unless the host [allows interim turns](Replicas::allows_interim_turns).
    pub fn interim_turn(
        &mut self,
        now: Now,
        send: &mut dyn FnMut(StoreId, PeerBatch),
    ) -> Result<Turn<M::Effect>, GroupError> {
        assert!(self.is_appending, "no log write allows an interim turn");
        let mut dirty = std::mem::take(&mut self.dirty);
        dirty.extend(self.unblocked());
        let appending = self.appending(&dirty);
        self.dirty.extend(dirty.difference(&appending));
        self.begin_reads(&appending, now);
        self.take_readies(&appending)?;
        self.peers.flush(self.ticks, now, send);
        // Applying the entries that the first half of the turn has left may change their groups' roles.
        dirty.extend(self.committed.iter().map(|&(id, _)| id));
        let mut answers = self.apply_led()?;
        answers.extend(self.apply_rest(&appending)?);
        self.after_turn(dirty)?;
        Ok(self.report(answers))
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
        let BegunTurn { dirty, writes, written, is_exclusive } = begun;
        self.is_appending = false;
        written.unwrap_or_else(|| write_log(&*self.log, writes))?;
        self.end_writes(&dirty);
        // The write may have completed the quorum for some entries.
        if is_exclusive {
            self.take_readies(&dirty)?;
            let decided = self.begin_writes(&dirty);
            write_log(&*self.log, decided)?;
            self.end_writes(&dirty);
        } else {
            self.take_readies(&self.appending(&dirty))?;
        }
        // Send now, so that the other stores do not wait for the entries to be applied here.
        self.peers.flush(self.ticks, now, send);
        let answers = self.apply_rest(&dirty)?;
        self.after_turn(dirty)?;
        self.dirty.append(&mut self.queued);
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
        Ok(self.report(answers))
    }

    fn report(&mut self, answers: Vec<Answer<M::Effect>>) -> Turn<M::Effect> {
        let PendingTurnResults { dropped, confirmed, lost, roles } = std::mem::take(&mut self.unreported);
        self.log_reads.settle(&confirmed, &lost);
        Turn { answers, dropped, confirmed, lost, roles }
    }

    fn only_appends(&self, id: GroupId) -> bool {
        self.replicas.get(&id).is_none_or(GroupReplica::only_appends)
    }

    /// Returns those of `groups` that [only append](GroupReplica::only_appends) to their logs.
    fn appending(&self, groups: &BTreeSet<GroupId>) -> BTreeSet<GroupId> {
        groups.iter().copied().filter(|&id| self.only_appends(id)).collect()
    }

    fn begin_reads(&mut self, groups: &BTreeSet<GroupId>, now: Now) {
        for id in groups {
            if let Some(replica) = self.replicas.get_mut(id) {
                replica.begin_reads(now.monotonic);
            }
        }
    }

    /// Collects what raft wants to send, write and apply. Returns whether a membership change was committed.
    fn take_readies(&mut self, groups: &BTreeSet<GroupId>) -> Result<bool, GroupError> {
        let mut members_change = false;
        let share = APPLY_BYTES_PER_TURN / groups.len().max(1) as u64;
        for &id in groups {
            // A starting group reads its committed entries from disk, so limit the bytes that it applies in
            // one iteration.
            let share = if self.is_starting(id) { share.min(BACKLOG_BYTES) } else { share };
            let Some(replica) = self.replicas.get_mut(&id).filter(|replica| replica.node.has_ready()) else {
                continue;
            };
            let only_appends = replica.only_appends();
            replica.node.raft.set_max_committed_size_per_ready(share);
            let mut ready = replica.node.ready();
            reading_failed(id, replica)?;
            for state in ready.take_read_states() {
                replica.read_confirmed(state.index, &state.request_ctx, self.options.lease);
            }
            if replica.is_reported_leader() {
                replica.take_readable(&mut self.unreported.confirmed);
            }
            let metadata = ready.snapshot().get_metadata();
            if metadata.index > 0 {
                replica.change = Some(LogChange::Restart { floor: replica.floor });
                let restored = self.restored(id, (metadata.index, metadata.term));
                restored.map_err(|error| GroupError { group: id, error })?;
            }
            members_change |= ready.committed_entries().iter().any(changes_members);
            self.take_ready(id, ready, only_appends);
        }
        Ok(members_change)
    }

    /// Queues a group's log changes, and sends the messages that need not wait for them (CO-1).
    fn take_ready(&mut self, id: GroupId, mut ready: Ready, only_appends: bool) {
        let Some(replica) = self.replicas.get_mut(&id) else { return };
        if let Some(write) = take_write(replica, &mut ready) {
            replica.unsynced.queue(write);
        }
        // A leader sends its entries in parallel with its own disk write.
        let mut messages = ready.take_messages();
        let mut late = ready.take_persisted_messages();
        if only_appends {
            // A heartbeat's response promises nothing about new entries. It reports only the term and the
            // known membership changes, and those are durable.
            let is_response =
                |message: &mut eraftpb::Message| message.get_msg_type() == MessageType::MsgHeartbeatResponse;
            messages.extend(late.extract_if(.., is_response));
        }
        self.committed.push((id, ready.take_committed_entries()));
        let number = ready.number();
        let restored = Some(ready.snapshot().get_metadata().index).filter(|&index| index > 0);
        replica.node.advance_append_async(ready);
        if let Some(after) = replica.unsynced.newest() {
            after.ready = number;
            after.restored = restored.or(after.restored);
            after.messages.append(&mut late);
        } else {
            replica.node.on_persist_ready(number);
            messages.append(&mut late);
        }
        for message in messages {
            post(&mut self.peers, &mut self.transfers, self.ticks, id, message);
        }
    }

    /// Returns the queued log changes of `groups`, which the caller must now write.
    fn begin_writes(&mut self, groups: &BTreeSet<GroupId>) -> Vec<LogWrite> {
        groups.iter().filter_map(|id| self.replicas.get_mut(id)?.unsynced.begin_write()).collect()
    }

    /// Does the work that had to wait until the log write was durable (CO-1).
    fn end_writes(&mut self, groups: &BTreeSet<GroupId>) {
        for &id in groups {
            let Some(replica) = self.replicas.get_mut(&id) else { continue };
            let Some(after) = replica.unsynced.end_write() else { continue };
            replica.node.on_persist_ready(after.ready);
            if let Some(index) = after.restored {
                replica.node.advance_apply_to(index);
            }
            let persisted = replica.node.raft.raft_log.persisted;
            replica.node.mut_store().synced(persisted);
            for message in after.messages {
                post(&mut self.peers, &mut self.transfers, self.ticks, id, message);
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
            if replica.unsynced.is_queued() {
                self.queued.insert(id);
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

/// Moves the changes of `ready` into the replica's in-memory log. Returns the write that makes them durable,
/// if they need one.
fn take_write<M: Machine, L: LogStore>(
    replica: &mut GroupReplica<M, L>,
    ready: &mut Ready,
) -> Option<LogWrite> {
    let entries = ready.take_entries();
    replica.log_bytes += entries.iter().map(entry_bytes).sum::<u64>();
    let log = replica.node.mut_store();
    log.append(&entries);
    if let Some(hard) = ready.hs() {
        log.set_hard(hard.clone());
    }
    let change = replica.change.take();
    // A write that resets the log must include the hard state (term, vote and commit index) again. A store
    // that a membership change removes will discard its log, so record durably on this store that the change
    // was committed.
    let needs_hard = change.is_some() || ready.committed_entries().iter().any(changes_members);
    let hard = (needs_hard || ready.hs().is_some()).then(|| log.hard().clone());
    // Skip the log write if only the commit index has changed, because raft finds out again after a restart
    // which entries are committed.
    (ready.must_sync() || needs_hard).then_some(LogWrite { group: replica.id, hard, entries, change })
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

fn write_log(log: &impl LogStore, writes: Vec<LogWrite>) -> Result<(), GroupError> {
    let Some(first) = writes.first().map(|write| write.group) else { return Ok(()) };
    log.write(writes).map_err(|error| GroupError { group: first, error })
}

fn entry_bytes(entry: &Entry) -> u64 {
    entry.data.len() as u64 + ENTRY_OVERHEAD_BYTES
}
