//! Handles messages from other stores and ticks, and decides which groups sleep or wake.

use std::collections::BTreeSet;

use eggs_machine::Machine;
use eggs_proto::StoreId;
use raft::eraftpb::{self, MessageType};
use raft::{SnapshotStatus, StateRole};

use crate::peer::{Now, PeerBatch, PeerMessage};
use crate::peers::HeartbeatEvent;
use crate::replica::GroupReplica;
use crate::replicas::{ELECTION_TICKS, GroupError, Replicas};
use crate::storage::{GroupId, LogStore, SnapshotStore, StateStore, StorageError};
use crate::wanted::{LeaderAction, MemberHealth, next_step};

/// Number of ticks without a message after which a store counts as unresponsive. By then it has missed more
/// than two heartbeats, and every lease has expired.
const SILENT_TICKS: u64 = ELECTION_TICKS as u64 + 1;
/// Ticks between attempts to change the membership, and between attempts to transfer leadership.
const RECONCILE_TICKS: u64 = 2;
const TRANSFER_TICKS: u64 = 20;
/// Ticks between checks that idle groups have the preferred leader.
const PREFERENCE_TICKS: u64 = 100;

impl<M: Machine, L: LogStore, S: StateStore, P: SnapshotStore> Replicas<M, L, S, P> {
    /// Returns whether the host needs ticks, which is the case if any group has other members.
    pub fn needs_ticks(&self) -> bool {
        !self.peers.is_empty() || !self.awake.is_empty() || !self.unsettled.is_empty()
    }

    /// Returns the number of ticks, at least one, until the host next has work to do without any input. For
    /// an idle host, that work is the next heartbeat (CO-5). If no input arrives, these ticks may be
    /// processed together, using [`Replicas::pass`] for all but the last.
    pub fn rest_ticks(&self) -> u64 {
        let rests = self.awake.is_empty()
            && self.unsettled.is_empty()
            && self.transfers.is_idle()
            && self.clock_is_good
            && !self.peers.is_leaving();
        let looks = PREFERENCE_TICKS - self.ticks % PREFERENCE_TICKS;
        if rests { self.peers.heartbeat_in(self.ticks).clamp(1, looks) } else { 1 }
    }

    /// Advances the tick counter over ticks in which the host had nothing to do. Call this before processing
    /// the input that arrived meanwhile.
    pub fn pass(&mut self, ticks: u64) {
        self.ticks += ticks;
    }

    /// Call this in place of a [tick](Replicas::tick) that is skipped. No timeouts advance, but the other
    /// stores still receive this store's heartbeats in time.
    ///
    /// All ticks during a log write must be skipped, because slow syncs delay votes for longer than an
    /// election timeout. The leaders then send their groups' heartbeats too, so that they are not deposed.
    pub fn skip_tick(&mut self) {
        self.peers.hasten_heartbeats();
        if !self.is_appending {
            return;
        }
        for &id in &self.awake {
            if let Some(replica) = self.replicas.get_mut(&id)
                && replica.is_raft_leader()
                && replica.only_appends()
            {
                replica.node.ping();
                self.dirty.insert(id);
            }
        }
    }

    /// Notifies the local leaders that a message could not be sent to `store`.
    pub fn unreachable(&mut self, store: StoreId) {
        for &id in &self.awake {
            if let Some(replica) = self.replicas.get_mut(&id)
                && replica.is_raft_leader()
                && replica.membership().contains(store)
            {
                replica.node.report_unreachable(store.0);
            }
        }
    }

    /// Processes a batch of messages from another store, which the caller has authenticated.
    pub fn receive(&mut self, from: StoreId, batch: PeerBatch, now: Now) -> Result<(), GroupError> {
        match self.peers.heard(from, &batch.heartbeat, self.ticks, now) {
            HeartbeatEvent::Unchanged => {}
            HeartbeatEvent::Reconnected => self.on_peer_returned(from, false),
            HeartbeatEvent::Restarted => self.on_peer_returned(from, true),
        }
        for (group, message) in batch.messages {
            self.receive_one(from, group, message).map_err(|error| GroupError { group, error })?;
        }
        Ok(())
    }

    fn receive_one(&mut self, from: StoreId, id: GroupId, message: PeerMessage) -> Result<(), StorageError> {
        match message {
            PeerMessage::Raft(message) => self.receive_raft(from, id, message)?,
            PeerMessage::Sleep { term, index, hash } => {
                if let Some(replica) = self.replicas.get_mut(&id)
                    && replica.leader() == Some(from)
                {
                    replica.sleep_offer = Some((term, index, hash));
                    self.dirty.insert(id);
                }
            }
            PeerMessage::Want { index, term, offset } => {
                self.transfers.wanted(from, id, (index, term), offset, self.ticks);
                self.serve()?;
            }
            PeerMessage::Piece { index, term, offset, total, bytes } => {
                let snapshots = &mut self.snapshots;
                let peers = (&mut self.peers, self.ticks);
                let piece = (offset, total, &bytes);
                let taken = self.transfers.piece(id, from, (index, term), piece, snapshots, peers);
                if let Err(error) = taken {
                    self.snapshot_failed = Some(GroupError { group: id, error });
                }
            }
        }
        Ok(())
    }

    fn receive_raft(
        &mut self,
        from: StoreId,
        id: GroupId,
        message: eraftpb::Message,
    ) -> Result<(), StorageError> {
        let kind = message.get_msg_type();
        if message.from != from.0 || message.to != self.options.store.0 || !is_peer_message(kind) {
            return Ok(());
        }
        let of_leader =
            matches!(kind, MessageType::MsgAppend | MessageType::MsgHeartbeat | MessageType::MsgSnapshot);
        // A leader sends a commit index only to a replica that has entries. So if there is no local replica,
        // such a heartbeat was sent before the replica was removed.
        let late = kind == MessageType::MsgHeartbeat && message.commit > 0;
        let vote = matches!(kind, MessageType::MsgRequestVote | MessageType::MsgRequestPreVote);
        if !self.replicas.contains_key(&id) && self.is_starting(id) {
            // The group has no leader, and may need this replica to elect one.
            if vote {
                self.start_first(id);
            }
            return Ok(());
        }
        let known = self.replicas.contains_key(&id) || (of_leader && !late && self.open_waiting(id)?);
        if !known {
            return Ok(());
        }
        let may_have_promised = self.may_have_promised();
        let Some(replica) = self.replicas.get_mut(&id).filter(|replica| !replica.restoring) else {
            return Ok(());
        };
        if vote && !replica.may_vote() {
            // Do not vote yet: a log that this replica had earlier, and has since discarded, may have
            // acknowledged entries that the candidate lacks.
            return Ok(());
        }
        if vote && may_have_promised && replica.last_index() > 1 {
            return Ok(());
        }
        if kind == MessageType::MsgHeartbeat && message.commit > replica.last_index() {
            // The heartbeat was sent before this replica was removed and added again.
            return Ok(());
        }
        let may_lead = self.peers.clock_is_good() && !self.peers.is_leaving();
        if kind == MessageType::MsgTimeoutNow && !(may_lead && replica.may_vote()) {
            return Ok(());
        }
        if vote && replica.leader() == Some(from) && message.term > replica.node.raft.term {
            // The leader itself is standing for election, so it must have stepped down.
            replica.leader_is_gone();
        }
        if kind == MessageType::MsgSnapshot {
            let index = message.get_snapshot().get_metadata().index;
            if index > replica.node.raft.raft_log.committed && message.term >= replica.node.raft.term {
                self.transfers.fetch(id, from, message, self.ticks);
                self.transfers.ask(&self.snapshots, &mut self.peers, self.ticks)?;
                return Ok(());
            }
        }
        // A late acknowledgement does not wake a sleeping group.
        let is_no_news = match kind {
            MessageType::MsgHeartbeatResponse => true,
            MessageType::MsgAppendResponse => !message.reject,
            MessageType::MsgRequestPreVote => replica.is_cut_off_candidate(&message),
            _ => false,
        };
        replica.step(message);
        self.dirty.insert(id);
        if !is_no_news {
            match kind {
                // A heartbeat only shows that the leader is awake, not that there is work.
                MessageType::MsgHeartbeat => self.resume_ticks(id),
                _ => self.wake(id),
            }
        }
        Ok(())
    }

    /// Returns whether this store may have granted a lease before it restarted. Grants are not persisted, so
    /// for a while after startup a leader may still hold such a lease.
    fn may_have_promised(&self) -> bool {
        self.options.lease && self.ticks <= ELECTION_TICKS as u64 + 1
    }

    /// Advances time by one tick. Call this once per [`TICK`](crate::TICK).
    pub fn tick(&mut self) -> Result<(), GroupError> {
        assert!(!self.is_appending, "a tick is delivered during a log write (CO-20)");
        self.ticks += 1;
        let fallen = self.peers.newly_silent(self.ticks, SILENT_TICKS);
        for store in fallen {
            self.on_peer_unresponsive(store);
        }
        self.peers.set_lagging(self.lags());
        // A host whose clock is off must not lead (CO-12).
        let was_good = std::mem::replace(&mut self.clock_is_good, self.peers.clock_is_good());
        let may_lead = self.clock_is_good && !self.peers.is_leaving();
        for id in self.awake.clone() {
            self.tick_one(id, may_lead).map_err(|error| GroupError { group: id, error })?;
        }
        if self.ticks.is_multiple_of(PREFERENCE_TICKS) {
            let led = self.replicas.iter().filter(|(_, replica)| replica.is_raft_leader());
            self.unsettled.extend(led.map(|(&id, _)| id));
        }
        if self.ticks.is_multiple_of(RECONCILE_TICKS) {
            self.reconcile();
        }
        if !may_lead && (was_good && !self.clock_is_good || self.ticks.is_multiple_of(TRANSFER_TICKS)) {
            self.hand_over_all();
        }
        let failed = |error| GroupError { group: GroupId(0), error };
        self.transfers.refill();
        self.transfers.ask(&self.snapshots, &mut self.peers, self.ticks).map_err(failed)?;
        self.serve().map_err(failed)?;
        let replicas = &self.replicas;
        self.transfers.settled(|group, to| {
            let progress = replicas.get(&group).and_then(|replica| replica.node.raft.prs().get(to.0));
            progress.is_some_and(|progress| progress.state == raft::ProgressState::Snapshot)
        });
        for (group, to) in self.transfers.take_timed_out(self.ticks) {
            self.snapshot_not_sent(group, to);
        }
        Ok(())
    }

    fn tick_one(&mut self, id: GroupId, may_lead: bool) -> Result<(), StorageError> {
        let me = self.options.store;
        let may_have_promised = self.may_have_promised();
        // A replica that has not applied its log could not serve as the leader yet, and another replica may
        // be further ahead.
        let may_lead = may_lead && !self.jobs.is_behind(id) && !self.is_starting(id);
        let Some(replica) = self.replicas.get_mut(&id) else {
            self.awake.remove(&id);
            return Ok(());
        };
        let may_lead = may_lead && !(may_have_promised && replica.last_index() > 1);
        if replica.restoring || replica.is_falling_asleep() {
            return Ok(());
        }
        if replica.is_raft_leader() && !replica.is_member() && replica.is_removal_known() {
            self.remove(id)?;
            self.members_changed();
            return Ok(());
        }
        replica.tick(may_lead);
        let preferred = self.wanted.get(&id).and_then(|wanted| wanted.preferred) == Some(me);
        // Do not start a new election while this replica is already a candidate, because that would
        // invalidate the votes that are in flight to it.
        let leaderless = replica.leader().is_none() && replica.node.raft.state != StateRole::Candidate;
        let votes = replica.membership().voters.contains(&me) && replica.may_vote();
        if leaderless && preferred && votes && may_lead && self.ticks.is_multiple_of(3) {
            replica.campaign()?;
        }
        if replica.node.has_ready() {
            self.dirty.insert(id);
        }
        if replica.store_wants_snapshot() {
            self.outgrown.insert(id);
        }
        let busy = self.unsettled.contains(&id) || self.transfers.is_sending(id);
        if !busy && let Some((term, index, hash)) = replica.sleep(&self.peers) {
            let members: Vec<StoreId> = replica.membership().members().filter(|&store| store != me).collect();
            for store in members {
                self.peers.post(store, id, PeerMessage::Sleep { term, index, hash });
            }
            self.awake.remove(&id);
        }
        Ok(())
    }

    /// For each group that this store leads, takes the next step towards the desired membership and the
    /// preferred leader.
    fn reconcile(&mut self) {
        for id in self.unsettled.clone() {
            let Some(replica) = self.replicas.get_mut(&id).filter(|replica| replica.is_raft_leader()) else {
                self.unsettled.remove(&id);
                continue;
            };
            if !replica.leads() || replica.node.raft.has_pending_conf() {
                continue;
            }
            let Some(wanted) = self.wanted.get(&id) else {
                self.unsettled.remove(&id);
                continue;
            };
            let peers = &self.peers;
            replica.check_learners(peers);
            let member = |store| MemberHealth {
                caught_up: replica.is_caught_up(store),
                alive: peers.is_available(store),
                on_time: peers.may_lead(store),
                lost: replica.is_lost(store),
            };
            match next_step(self.options.store, replica.membership(), wanted, member) {
                LeaderAction::Done => {
                    self.unsettled.remove(&id);
                }
                LeaderAction::Wait => {}
                LeaderAction::Transfer(store) => {
                    if replica.node.raft.lead_transferee.is_none()
                        && self.ticks.is_multiple_of(TRANSFER_TICKS / 2)
                    {
                        replica.transfer(store);
                        // Keep the group awake, because it needs ticks to notice if the leadership transfer
                        // fails.
                        self.awake.insert(id);
                        self.dirty.insert(id);
                    }
                }
                LeaderAction::Change(change) => {
                    replica.propose_change(change);
                    self.dirty.insert(id);
                }
            }
        }
    }

    /// Prepares this store for shutdown. The store transfers the leadership of the groups that other stores
    /// can lead, accepts no new leaderships, and notifies the other stores.
    pub fn leave(&mut self) {
        self.peers.leave();
        self.hand_over_all();
    }

    /// Transfers the leadership of every group that another store can lead.
    fn hand_over_all(&mut self) {
        let led = self.replicas.iter().filter(|(_, replica)| replica.is_raft_leader());
        let heirs: Vec<_> = led.filter_map(|(&id, replica)| Some((id, self.successor(replica)?))).collect();
        for (id, store) in heirs {
            if let Some(replica) = self.replicas.get_mut(&id) {
                replica.transfer(store);
                self.dirty.insert(id);
                self.awake.insert(id);
            }
        }
    }

    /// Returns a voter that could take over the group's leadership from this store.
    pub(crate) fn successor(&self, replica: &GroupReplica<M, L>) -> Option<StoreId> {
        let fit = |&&store: &&StoreId| {
            store != self.options.store
                && replica.is_caught_up(store)
                && self.peers.is_available(store)
                && self.peers.may_lead(store)
        };
        replica.membership().voters.iter().find(fit).copied()
    }

    fn serve(&mut self) -> Result<(), StorageError> {
        for (group, to) in self.transfers.serve(&self.snapshots, &mut self.peers)? {
            self.snapshot_not_sent(group, to);
        }
        Ok(())
    }

    fn snapshot_not_sent(&mut self, group: GroupId, to: StoreId) {
        if let Some(replica) = self.replicas.get_mut(&group) {
            replica.node.report_snapshot(to.0, SnapshotStatus::Failure);
            self.dirty.insert(group);
        }
    }

    // ---- sleeping and waking ----

    /// Wakes a group because it has work.
    pub(crate) fn wake(&mut self, id: GroupId) {
        if let Some(replica) = self.replicas.get_mut(&id) {
            replica.busy();
            if !replica.is_single() {
                self.awake.insert(id);
            }
        }
    }

    /// Resumes ticks for a group, without marking it as having work.
    fn resume_ticks(&mut self, id: GroupId) {
        if let Some(replica) = self.replicas.get_mut(&id) {
            replica.asleep = false;
            replica.sleep_offer = None;
            if !replica.is_single() {
                self.awake.insert(id);
            }
        }
    }

    /// Wakes the groups that are affected by `store` becoming reachable again. Groups that went to sleep
    /// while `store` was unreachable may have entries to send to it. If `store` has restarted, it no longer
    /// leads any group.
    fn on_peer_returned(&mut self, store: StoreId, restarted: bool) {
        for (&id, replica) in &mut self.replicas {
            let led_there = replica.leader() == Some(store);
            if led_there && restarted {
                replica.leader_is_gone();
            }
            if replica.membership().contains(store) && (replica.is_raft_leader() || led_there) {
                replica.busy();
                self.awake.insert(id);
                self.unsettled.insert(id);
            }
        }
    }

    /// Wakes the groups that are affected by `store` becoming unresponsive. The groups that it led need a new
    /// leader, and this store must step down in groups that have lost their quorum.
    fn on_peer_unresponsive(&mut self, store: StoreId) {
        for (&id, replica) in &mut self.replicas {
            let members = replica.membership();
            let heard = |&&voter: &&StoreId| voter == self.options.store || !self.peers.is_silent(voter);
            let quorum = members.voters.iter().filter(heard).count() >= members.quorum();
            if replica.is_raft_leader() && members.contains(store) && !quorum {
                replica.step_down();
                replica.busy();
                self.dirty.insert(id);
                self.awake.insert(id);
            }
        }
        for (&id, replica) in &mut self.replicas {
            if replica.leader() == Some(store) {
                // Forget the leader even if the group is awake, because another store may already have
                // requested this replica's vote and been rejected.
                replica.leader_is_gone();
            } else if !(replica.asleep && replica.is_raft_leader() && replica.membership().contains(store)) {
                continue;
            }
            replica.busy();
            self.awake.insert(id);
        }
    }

    /// Recomputes the set of peers, which consists of the other members of all groups.
    pub(crate) fn members_changed(&mut self) {
        let me = self.options.store;
        let members = self.replicas.values().flat_map(|replica| replica.membership().members());
        let stores: BTreeSet<StoreId> = members.filter(|&store| store != me).collect();
        self.peers.set(&stores, self.ticks);
        self.awake.retain(|id| self.replicas.get(id).is_some_and(|replica| !replica.is_single()));
    }
}

/// Returns whether raft sends this kind of message to other stores. The other kinds are for local use only.
fn is_peer_message(kind: MessageType) -> bool {
    matches!(
        kind,
        MessageType::MsgAppend
            | MessageType::MsgAppendResponse
            | MessageType::MsgRequestVote
            | MessageType::MsgRequestVoteResponse
            | MessageType::MsgRequestPreVote
            | MessageType::MsgRequestPreVoteResponse
            | MessageType::MsgHeartbeat
            | MessageType::MsgHeartbeatResponse
            | MessageType::MsgSnapshot
            | MessageType::MsgTimeoutNow
    )
}
