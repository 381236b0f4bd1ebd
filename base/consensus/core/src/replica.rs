//! One group's replica on this store: its raft node, its applied position, and its pending proposals and
//! reads.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use eggs_machine::hash::StateHash;
use eggs_machine::{Batch, Machine};
use eggs_proto::StoreId;
use protobuf::Message as _;
use raft::eraftpb::{self, ConfChangeType, ConfChangeV2, Entry, EntryType};
use raft::{ProgressState, RawNode, StateRole, Storage as _};

use crate::group_log::GroupLog;
use crate::jobs::{CommandRun, changes_members};
use crate::membership::Membership;
use crate::peers::PeerTracker;
use crate::replicas::{
    Answer, ELECTION_TICKS, LEASE, Progress, ProposalId, ReadTicket, Role, SLEEP_AFTER_TICKS,
    SNAPSHOT_LOG_BYTES_MIN, SNAPSHOT_LOG_FACTOR,
};
use crate::storage::{AppliedRow, GroupCommit, GroupId, LogChange, LogStore, SnapshotMeta, StorageError};
use crate::unsynced::Unsynced;
use crate::wanted::MembershipChange;

/// A follower that lacks at most this many entries counts as caught up, because those entries are in flight.
const CAUGHT_UP_ENTRIES: u64 = 256;
/// If no leader has been elected for this many ticks, even a replica that should not lead starts an election.
const LAST_RESORT_TICKS: usize = 10 * ELECTION_TICKS;
/// Number of consecutive checks without a reply after which a learner counts as lost.
const LEARNER_LOST_CHECKS: u32 = 30;
/// Bytes of the log that are scanned in one batch.
const SCANNED_BYTES: u64 = 1 << 20;
/// Maximum number of leadership confirmations for reads (ReadIndex rounds) in flight per group. Further reads
/// wait for the next round.
const READ_ROUNDS_MAX: usize = 16;
/// When the disk is almost full, a new snapshot is worth taking if the log has more bytes than this, and more
/// than `1 / REMOVING_SHARE` of the last snapshot.
const REMOVING_LOG_BYTES: u64 = 4 << 10;
const REMOVING_SHARE: u64 = 256;

pub(crate) struct GroupReplica<M, L: LogStore> {
    pub(crate) id: GroupId,
    pub(crate) me: StoreId,
    pub(crate) machine: M,
    pub(crate) node: RawNode<GroupLog<L>>,
    pub(crate) applied: AppliedRow,
    /// The last entry that raft has handed out to be applied.
    pub(crate) committed: u64,
    /// The id of the background job that is applying the next log entries, if any.
    pub(crate) job: Option<u64>,
    pub(crate) snapshot: Option<SnapshotMeta>,
    pub(crate) log_bytes: u64,
    /// Whether `log_bytes` was estimated by sampling at startup, which may have missed large entries.
    pub(crate) is_log_estimated: bool,
    /// The log size in bytes when the last snapshot failed. The next attempt waits until the log has grown.
    pub(crate) failed_at: Option<u64>,
    /// The time at which a backup reader last made this replica begin a snapshot.
    pub(crate) snapshot_wanted_at: Option<Duration>,
    /// Whether a backup reader found the snapshot damaged. If so, a new one is taken even if nothing was
    /// applied since.
    pub(crate) is_snapshot_damaged: bool,
    /// Pending proposals as (index, term, proposal), in ascending order.
    pub(crate) waiting: VecDeque<(u64, u64, ProposalId)>,
    /// Proposals whose place in the log was taken by another entry.
    lost: Vec<ProposalId>,
    /// A change to the log as a whole, to be made by the next write.
    pub(crate) change: Option<LogChange>,
    pub(crate) unsynced: Unsynced,
    /// Term and index that the log must reach before this replica may take part in elections (CO-8).
    pub(crate) floor: (u64, u64),
    /// The role (leader or follower) that was last reported to the host.
    pub(crate) role: Role,
    pub(crate) reads: PendingReadRounds,
    /// The leader's read lease as (term, expiry). Until it expires, reads need not confirm the leadership
    /// with a quorum.
    lease: (u64, Duration),
    /// The term in which a leadership transfer began. The new leader does not wait for a lease to expire, so
    /// leases are invalid in this term.
    lease_barred: u64,
    /// The state is being built from a snapshot; raft gets no messages meanwhile.
    pub(crate) restoring: bool,
    /// The learners that do not reply to this leader, each with its number of consecutive failed checks.
    unresponsive_learners: BTreeMap<StoreId, u32>,
    /// Set while the state comes from a snapshot that raft has not yet accepted.
    pub(crate) restored: Option<AppliedRow>,
    pub(crate) asleep: bool,
    idle_ticks: u64,
    /// The (term, index, hash) at which the leader went to sleep. This replica also sleeps once it reaches
    /// that point.
    pub(crate) sleep_offer: Option<(u64, u64, StateHash)>,
}

/// Reads that wait for a quorum to confirm this replica's leadership. The reads are batched into ReadIndex
/// rounds.
#[derive(Debug, Default)]
pub(crate) struct PendingReadRounds {
    /// The leadership confirmation (ReadIndex round) that has not been passed to raft yet.
    asked: Option<ReadTicket>,
    /// Leadership confirmations (ReadIndex rounds) in flight, as (ticket, start time).
    issued: VecDeque<(ReadTicket, Duration)>,
    /// Completed leadership confirmations, each with the log index that must be applied before its reads can
    /// run.
    confirmed: Vec<(u64, ReadTicket)>,
}

impl PendingReadRounds {
    pub(crate) fn is_empty(&self) -> bool {
        self.asked.is_none() && self.issued.is_empty() && self.confirmed.is_empty()
    }

    fn take_all(&mut self) -> Vec<ReadTicket> {
        let PendingReadRounds { asked, issued, confirmed } = std::mem::take(self);
        let issued = issued.into_iter().map(|(ticket, _)| ticket);
        asked.into_iter().chain(issued).chain(confirmed.into_iter().map(|(_, ticket)| ticket)).collect()
    }
}

impl<M: Machine, L: LogStore> GroupReplica<M, L> {
    pub(crate) fn new(
        id: GroupId,
        me: StoreId,
        machine: M,
        node: RawNode<GroupLog<L>>,
        applied: AppliedRow,
    ) -> Self {
        let mut replica = GroupReplica {
            id,
            me,
            machine,
            node,
            applied,
            committed: 0,
            job: None,
            snapshot: None,
            log_bytes: 0,
            is_log_estimated: false,
            failed_at: None,
            snapshot_wanted_at: None,
            is_snapshot_damaged: false,
            waiting: VecDeque::new(),
            lost: Vec::new(),
            change: None,
            unsynced: Unsynced::default(),
            floor: (0, 0),
            role: Role::Follower { leader: None },
            reads: PendingReadRounds::default(),
            lease: (0, Duration::ZERO),
            lease_barred: 0,
            restoring: false,
            unresponsive_learners: BTreeMap::new(),
            restored: None,
            asleep: false,
            idle_ticks: 0,
            sleep_offer: None,
        };
        replica.set_timeout();
        replica
    }

    pub(crate) fn membership(&self) -> &Membership {
        &self.applied.membership
    }

    /// Returns whether this replica is the only voter, and so forms a quorum by itself.
    pub(crate) fn is_alone(&self) -> bool {
        self.membership().voters == [self.me]
    }

    /// Returns whether this replica may vote and campaign: it has state, and its log contains everything that
    /// an earlier log on this store acknowledged (CO-8).
    pub(crate) fn may_vote(&self) -> bool {
        let log = &self.node.raft.raft_log;
        self.applied.index > 0 && (log.last_term(), log.last_index()) >= self.floor
    }

    /// Returns whether the group has no other members.
    pub(crate) fn is_single(&self) -> bool {
        self.is_alone() && self.membership().learners.is_empty()
    }

    pub(crate) fn is_raft_leader(&self) -> bool {
        self.node.raft.state == StateRole::Leader
    }

    /// Returns whether this replica is the leader and has applied all entries of earlier terms, so that its
    /// state includes everything that was committed.
    pub(crate) fn leads(&self) -> bool {
        self.is_raft_leader() && self.applied.term == self.node.raft.term && self.is_member()
    }

    /// Returns whether this replica is the leader and has already reported that role to the host.
    pub(crate) fn is_reported_leader(&self) -> bool {
        self.leads() && self.role == Role::Leader { term: self.node.raft.term }
    }

    pub(crate) fn is_member(&self) -> bool {
        self.membership().contains(self.me)
    }

    /// Returns whether the group no longer needs this removed replica: another replica leads, or a quorum
    /// knows of the removal. Until then, the others might be unable to elect a leader without its vote.
    pub(crate) fn is_removal_known(&self) -> bool {
        let members = self.membership();
        let raft = &self.node.raft;
        let knows = |voter: &&StoreId| {
            raft.prs().get(voter.0).is_some_and(|progress| progress.committed_index >= members.index)
        };
        match self.leader() {
            Some(leader) if leader == self.me => {
                members.voters.iter().filter(knows).count() >= members.quorum()
            }
            leader => leader.is_some(),
        }
    }

    pub(crate) fn leader(&self) -> Option<StoreId> {
        let leader = self.node.raft.leader_id;
        (leader != 0).then_some(StoreId(leader))
    }

    /// Returns whether raft needs a snapshot for a follower and none exists. Returns true once per request.
    pub(crate) fn store_wants_snapshot(&self) -> bool {
        self.node.store().take_snapshot_asked()
    }

    pub(crate) fn last_index(&self) -> u64 {
        self.node.raft.raft_log.last_index()
    }

    /// Returns whether the log is due for truncation: it has at least `bytes_min` bytes and is large compared
    /// with the last snapshot. The required ratio of log size to snapshot size is divided by `times`.
    /// `sending` is true while that snapshot is being sent to a follower.
    pub(crate) fn outgrown(&self, bytes_min: u64, times: u64, sending: bool) -> bool {
        let snapshot_bytes = self.snapshot.as_ref().map_or(0, |meta| meta.bytes);
        let enough = bytes_min.max(snapshot_bytes.saturating_mul(SNAPSHOT_LOG_FACTOR) / times.max(1));
        // A snapshot that is being sent to a follower is replaced only when the log gets far too long.
        let enough = if sending { enough.saturating_mul(4) } else { enough };
        self.log_bytes > enough.max(self.failed_at.map_or(0, |at| at + SNAPSHOT_LOG_BYTES_MIN))
    }

    /// Returns whether most committed entries are unapplied, so that a snapshot would free little of the log.
    pub(crate) fn is_mostly_unapplied(&self) -> bool {
        let applied = self.applied.index;
        let unapplied = self.node.raft.raft_log.committed.saturating_sub(applied);
        unapplied > applied.saturating_sub(self.node.store().before())
    }

    /// Returns whether the log since the last snapshot may have deleted much of that snapshot's data.
    /// Deleting a file takes a few dozen bytes of log, while the file takes up to a few thousand bytes of the
    /// snapshot. After a snapshot failed for lack of space, only the log written since then counts, because
    /// the remaining data may fit now.
    pub(crate) fn may_have_shrunk(&self) -> bool {
        let snapshot_bytes = self.snapshot.as_ref().map_or(0, |meta| meta.bytes);
        let since = self.log_bytes.saturating_sub(self.failed_at.unwrap_or(0));
        let is_unknown = self.is_log_estimated && self.failed_at.is_none();
        (is_unknown || since > REMOVING_LOG_BYTES.max(snapshot_bytes / REMOVING_SHARE))
            && self.snapshot.as_ref().is_none_or(|meta| meta.index < self.applied.index)
    }

    /// Returns the largest size at which a new snapshot still frees more space than it takes. A new snapshot
    /// frees the previous snapshot and the log.
    pub(crate) fn freeing_bytes(&self) -> u64 {
        self.snapshot.as_ref().map_or(0, |meta| meta.bytes) + self.log_bytes / 2
    }

    // ---- time ----

    /// Sets the election timeout. Raft would pick it at random, and two voters that pick the same value split
    /// the vote. Instead, each voter gets a distinct timeout, in an order that varies by group and by term.
    pub(crate) fn set_timeout(&mut self) {
        let voters = &self.applied.membership.voters;
        let count = voters.len().max(1);
        let place = voters.iter().position(|&store| store == self.me).unwrap_or(0);
        let mixed = (u64::from(self.id.0) << 32 | (self.node.raft.term & 0xffff_ffff))
            .wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let turn = (place + (mixed >> 40) as usize) % count;
        let drawn = ELECTION_TICKS + (turn * ELECTION_TICKS / count).min(ELECTION_TICKS - 1);
        self.node.raft.set_randomized_election_timeout(drawn);
    }

    /// Advances an awake replica by one tick. `may_lead` means that this store's clock is accurate and that
    /// the store is not about to stop.
    pub(crate) fn tick(&mut self, may_lead: bool) {
        self.idle_ticks += 1;
        // If no other replica is elected for a long time, this one may have the only complete log. In that
        // case it campaigns, so that it can then transfer leadership.
        let raft = &self.node.raft;
        let needed = raft.election_elapsed >= LAST_RESORT_TICKS + raft.randomized_election_timeout();
        let stands = (may_lead || needed) && self.may_vote();
        if !stands && !self.is_raft_leader() {
            // This replica does not campaign, but its election timer still runs, so that it does not keep
            // following a dead leader.
            self.node.raft.election_elapsed += 1;
            return;
        }
        self.node.tick();
        self.set_timeout();
    }

    /// Passes a message from another store to raft.
    pub(crate) fn step(&mut self, message: eraftpb::Message) {
        let led = self.is_raft_leader();
        // `step` fails only if the sender is not a known member. Such a message can be ignored.
        let _ = self.node.step(message);
        if !led && self.is_raft_leader() {
            // Raft makes a leader step down if no quorum replies within an election timeout. If replies take
            // longer than that, no store could lead, so count the votes as the first replies.
            for (_, progress) in self.node.raft.mut_prs().iter_mut() {
                progress.recent_active = true;
            }
        }
        self.set_timeout();
    }

    /// Returns whether a pre-vote request only shows that its sender is cut off from the current leader: the
    /// sender knows of no later term or entry. If such a request woke this follower while its leader sleeps,
    /// the follower would get no heartbeats and depose the leader. A dead leader is detected differently: its
    /// store stops sending the heartbeat that covers all groups.
    pub(crate) fn is_cut_off_candidate(&self, request: &eraftpb::Message) -> bool {
        let raft = &self.node.raft;
        self.leader().is_some_and(|leader| leader != self.me && leader.0 != request.from)
            && request.term <= raft.term + 1
            && (request.log_term, request.index) <= (raft.raft_log.last_term(), self.last_index())
    }

    /// Starts an election immediately, because there is no leader and this store should lead.
    pub(crate) fn campaign(&mut self) -> Result<(), StorageError> {
        self.node.campaign().map_err(raft_failed)?;
        self.set_timeout();
        Ok(())
    }

    /// Steps down, because this leader has lost contact with a quorum. The other members may still receive
    /// its messages, so it starts an election to let them know that it no longer leads.
    pub(crate) fn step_down(&mut self) {
        let term = self.node.raft.term;
        self.node.raft.become_follower(term, 0);
        if self.membership().voters.contains(&self.me) {
            // Ignore the result, because a voter that has a log can always stand for election.
            let _ = self.node.campaign();
        }
        self.set_timeout();
    }

    /// Records that the leader has gone silent or is known to be gone. The silence so far counts towards the
    /// election timeout.
    pub(crate) fn leader_is_gone(&mut self) {
        let elapsed = &mut self.node.raft.election_elapsed;
        *elapsed = (*elapsed).max(ELECTION_TICKS);
    }

    pub(crate) fn busy(&mut self) {
        self.asleep = false;
        self.idle_ticks = 0;
        self.sleep_offer = None;
    }

    // ---- sleep ----

    /// Puts the group to sleep if this leader is idle and its followers are up to date. Silent followers are
    /// ignored, unless the quorum needs them. Returns the (term, index, hash) to send to the followers.
    pub(crate) fn sleep(&mut self, peers: &PeerTracker) -> Option<(u64, u64, StateHash)> {
        let last = self.last_index();
        let quiet = self.idle_ticks >= SLEEP_AFTER_TICKS
            && self.leads()
            && self.waiting.is_empty()
            && self.reads.is_empty()
            // Do not sleep while raft has unsent messages, because they would wake the followers again.
            && !self.node.has_ready()
            && self.node.raft.lead_transferee.is_none()
            && self.applied.index == last
            && self.node.raft.raft_log.committed == last;
        if !quiet {
            return None;
        }
        let mut voters = 1;
        for (&id, progress) in self.node.raft.prs().iter().filter(|&(&id, _)| id != self.me.0) {
            if peers.is_silent(StoreId(id)) {
                continue;
            }
            if progress.matched != last || progress.committed_index != last {
                return None;
            }
            voters += usize::from(self.membership().voters.contains(&StoreId(id)));
        }
        if voters < self.membership().quorum() {
            return None;
        }
        self.asleep = true;
        Some((self.node.raft.term, last, self.applied.hash))
    }

    /// Returns whether this follower will sleep once it has applied all committed entries. The leader sends
    /// no heartbeats in the meantime.
    pub(crate) fn is_falling_asleep(&self) -> bool {
        let raft = &self.node.raft;
        let last = self.last_index();
        self.sleep_offer.is_some_and(|(term, index, _)| (term, index) == (raft.term, last))
            && raft.state == StateRole::Follower
            && raft.raft_log.committed == last
    }

    /// Puts this follower to sleep if its leader is asleep and the follower has caught up. Returns `Err` if
    /// the follower has the same entries as the leader but a different state hash.
    pub(crate) fn follow_to_sleep(&mut self) -> Result<(), ()> {
        let Some((term, index, hash)) = self.sleep_offer else { return Ok(()) };
        let raft = &self.node.raft;
        let there = raft.state == StateRole::Follower
            && raft.term == term
            && self.applied.index == index
            && raft.raft_log.last_index() == index;
        if !there {
            return Ok(());
        }
        self.sleep_offer = None;
        if self.applied.hash != hash {
            return Err(());
        }
        self.asleep = true;
        Ok(())
    }

    // ---- reads ----

    pub(crate) fn lease_holds(&self, now: Duration) -> bool {
        let (term, until) = self.lease;
        self.leads() && term == self.node.raft.term && self.lease_barred != term && now < until
    }

    pub(crate) fn ask(&mut self, next: &mut u64) -> ReadTicket {
        if let Some(ticket) = self.reads.asked {
            return ticket;
        }
        let ticket = ReadTicket(*next);
        *next += 1;
        self.reads.asked = Some(ticket);
        ticket
    }

    pub(crate) fn begin_reads(&mut self, now: Duration) {
        if self.reads.issued.len() < READ_ROUNDS_MAX
            && self.leads()
            && let Some(ticket) = self.reads.asked.take()
        {
            self.reads.issued.push_back((ticket, now));
            self.node.read_index(ticket.0.to_be_bytes().to_vec());
        }
    }

    /// Handles raft's confirmation that this store was leader when a batch of reads (a ReadIndex round)
    /// began.
    pub(crate) fn read_confirmed(&mut self, index: u64, context: &[u8], lease: bool) {
        let Ok(ticket) = context.try_into().map(u64::from_be_bytes) else { return };
        let Some(at) = self.reads.issued.iter().position(|(issued, _)| issued.0 == ticket) else { return };
        if let Some((ticket, began)) = self.reads.issued.remove(at) {
            if lease {
                self.lease = (self.node.raft.term, began + LEASE);
            }
            self.reads.confirmed.push((index, ticket));
        }
    }

    pub(crate) fn take_readable(&mut self, into: &mut Vec<ReadTicket>) {
        let applied = self.applied.index;
        self.reads.confirmed.retain(|&(index, ticket)| {
            if index <= applied {
                into.push(ticket);
            }
            index > applied
        });
    }

    // ---- role ----

    /// Returns the current role (leader or follower), which may differ from the one that was last reported to
    /// the host.
    pub(crate) fn role_now(&self) -> Role {
        if self.leads() {
            Role::Leader { term: self.node.raft.term }
        } else {
            Role::Follower { leader: self.leader() }
        }
    }

    /// Removes and returns the proposals that this replica can no longer complete, because another entry
    /// replaced them or because it is no longer the leader of their term.
    pub(crate) fn take_dropped(&mut self) -> Vec<ProposalId> {
        let term = if self.is_raft_leader() { self.node.raft.term } else { 0 };
        let mut dropped = std::mem::take(&mut self.lost);
        self.waiting.retain(|&(_, of, proposal)| {
            if of != term {
                dropped.push(proposal);
            }
            of == term
        });
        dropped
    }

    pub(crate) fn take_lost_reads(&mut self) -> Vec<ReadTicket> {
        self.reads.take_all()
    }

    pub(crate) fn transfer(&mut self, to: StoreId) {
        self.busy();
        self.lease_barred = self.node.raft.term;
        self.node.transfer_leader(to.0);
    }

    /// Returns whether a store has nearly all of the log, including the latest membership change.
    pub(crate) fn is_caught_up(&self, store: StoreId) -> bool {
        let last = self.last_index();
        let member_since = self.membership().index;
        self.node.raft.prs().get(store.0).is_some_and(|progress| {
            progress.matched > 0
                && progress.matched + CAUGHT_UP_ENTRIES >= last
                && progress.matched >= member_since
        })
    }

    /// Checks which learners are replying. Called periodically.
    pub(crate) fn check_learners(&mut self, peers: &PeerTracker) {
        let progress = self.node.raft.prs();
        let unresponsive_learners = |&&store: &&StoreId| {
            !peers.is_silent(store)
                && progress.get(store.0).is_some_and(|progress| {
                    !progress.recent_active
                        && progress.matched > 0
                        && progress.state != ProgressState::Snapshot
                })
        };
        let learners = self.applied.membership.learners.iter().filter(unresponsive_learners);
        self.unresponsive_learners = learners
            .map(|&store| {
                (store, self.unresponsive_learners.get(&store).map_or(1, |checks| checks.saturating_add(1)))
            })
            .collect();
    }

    pub(crate) fn is_lost(&self, store: StoreId) -> bool {
        self.unresponsive_learners.get(&store).is_some_and(|&checks| checks >= LEARNER_LOST_CHECKS)
    }

    /// Returns whether entries after `known` may make this replica a member. `known` is the index of a
    /// membership that excludes this replica.
    pub(crate) fn may_be_added_after(&self, known: u64) -> bool {
        let log = &self.node.raft.raft_log;
        let mut from = (self.applied.index.max(known) + 1).max(log.first_index());
        let end = log.last_index() + 1;
        while from < end {
            let context = raft::GetEntriesContext::empty(false);
            match log.slice(from, end, SCANNED_BYTES, context) {
                Ok(entries) if entries.iter().any(|entry| adds(entry, self.me)) => return true,
                Ok(entries) if !entries.is_empty() => from += entries.len() as u64,
                // The entries cannot be read, so assume that they add this replica.
                _ => return true,
            }
        }
        false
    }

    pub(crate) fn progress(&self) -> Vec<Progress> {
        if !self.is_raft_leader() {
            return Vec::new();
        }
        let mut all: Vec<Progress> = self
            .node
            .raft
            .prs()
            .iter()
            .filter(|&(&id, _)| id != self.me.0)
            .map(|(&id, progress)| Progress {
                store: StoreId(id),
                matched_index: progress.matched,
                snapshot_sent: 0,
                snapshot_total: 0,
            })
            .collect();
        all.sort_unstable_by_key(|progress| progress.store);
        all
    }

    // ---- log ----

    /// Returns whether this replica has nothing to persist but new commands at the end of its log, and has no
    /// membership change to apply. Only such a replica takes part in turns during a log write (CO-20).
    pub(crate) fn only_appends(&self) -> bool {
        let raft = &self.node.raft;
        let unstable = &raft.raft_log.unstable;
        let log = self.node.store();
        let keeps_vote = (raft.term, raft.vote) == (log.hard().term, log.hard().vote);
        let keeps_log = self.change.is_none() && unstable.snapshot.is_none() && unstable.offset > log.last();
        let keeps_members = !log.may_change_members_after(self.applied.index)
            && !unstable.entries.iter().any(changes_members);
        keeps_vote && keeps_log && keeps_members && !self.restoring
    }

    /// Returns whether the followers may know of committed entries that this leader has not applied.
    pub(crate) fn is_behind_followers(&self) -> bool {
        self.node.store().hard().commit > self.applied.index
    }

    /// Proposes a membership change. Returns false if raft cannot accept one now.
    pub(crate) fn propose_change(&mut self, change: MembershipChange) -> bool {
        self.node.propose_conf_change(Vec::new(), change.to_conf()).is_ok()
    }

    /// Returns the next committed but unapplied entries: as many as fit in `bytes_max`, and at least one.
    pub(crate) fn unapplied(&self, bytes_max: u64) -> Result<Vec<Entry>, StorageError> {
        let log = self.node.store();
        let context = raft::GetEntriesContext::empty(false);
        let entries = log.entries(self.applied.index + 1, self.committed + 1, bytes_max, context);
        log.take_failure().map_or_else(|| entries.map_err(raft_failed), Err)
    }

    /// Records a sequence of executed log entries as applied. Returns the changes to write to the state
    /// store.
    pub(crate) fn take_run(
        &mut self,
        run: CommandRun<M::Effect>,
        answers: &mut Vec<Answer<M::Effect>>,
    ) -> Result<GroupCommit, StorageError> {
        for entry in run.entries {
            let proposal = self.advance(entry.index, entry.term)?;
            answers.extend(entry.applied.map(|applied| Answer { group: self.id, proposal, applied }));
        }
        self.applied.hash = run.hash;
        Ok(GroupCommit { group: self.id, batch: run.batch, applied: self.applied.clone() })
    }

    /// Applies the next entry, which must be a membership change.
    pub(crate) fn change_members(&mut self, entry: &Entry) -> Result<GroupCommit, StorageError> {
        if entry.get_entry_type() != EntryType::EntryConfChangeV2 {
            return Err(StorageError::new(format!("entry {} has an unexpected type", entry.index)));
        }
        self.advance(entry.index, entry.term)?;
        let change = ConfChangeV2::parse_from_bytes(&entry.data)
            .map_err(|error| StorageError::new(format!("entry {}: {error}", entry.index)))?;
        let conf = self.node.apply_conf_change(&change).map_err(raft_failed)?;
        self.applied.membership = Membership::from_conf(&conf, entry.index);
        self.node.mut_store().set_members(entry.index);
        Ok(GroupCommit { group: self.id, batch: Batch::default(), applied: self.applied.clone() })
    }

    /// Counts the next entry as applied (CO-6). Returns its proposal, if this replica made it.
    fn advance(&mut self, index: u64, term: u64) -> Result<Option<ProposalId>, StorageError> {
        if index != self.applied.index + 1 {
            return Err(StorageError::new(format!("entry {index} follows {}", self.applied.index)));
        }
        (self.applied.index, self.applied.term) = (index, term);
        Ok(self.proposal_of_applied())
    }

    fn proposal_of_applied(&mut self) -> Option<ProposalId> {
        let entry = &self.applied;
        while let Some(&(index, term, proposal)) = self.waiting.front() {
            if index > entry.index {
                return None;
            }
            if index < entry.index || term != entry.term {
                // Another entry replaced this proposal in the log.
                self.waiting.pop_front();
                self.lost.push(proposal);
                continue;
            }
            self.waiting.pop_front();
            return Some(proposal);
        }
        None
    }
}

pub(crate) fn raft_failed(error: raft::Error) -> StorageError {
    StorageError::new(format!("raft: {error}"))
}

/// Returns whether an entry makes a store a member.
fn adds(entry: &Entry, store: StoreId) -> bool {
    entry.get_entry_type() == EntryType::EntryConfChangeV2
        && ConfChangeV2::parse_from_bytes(&entry.data).is_ok_and(|change| {
            change.changes.iter().any(|change| {
                change.node_id == store.0 && change.get_change_type() != ConfChangeType::RemoveNode
            })
        })
}
