//! Runs the replicas of all raft groups of a metadata daemon (store) together, in the iterations (turns) of
//! one event loop.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use eggs_machine::Machine;
use eggs_machine::group::Applied;
use eggs_machine::hash::StateHash;
use eggs_proto::{Message, SessionId, StoreId, Time, pb};
use raft::eraftpb::Entry;

use crate::applying::Jobs;
use crate::held_logs::HeldLogs;
use crate::log_reads::LogReads;
use crate::membership::Membership;
use crate::peer::Now;
use crate::peers::PeerTracker;
use crate::queue::GroupQueue;
use crate::replica::GroupReplica;
use crate::restoring::{PendingRestore, Restoring};
use crate::space::Needs;
use crate::starting::Starting;
use crate::storage::{GroupId, LogStore, SnapshotStore, StateStore, StorageError};
use crate::transfers::SnapshotTransfers;
use crate::wanted::Wanted;

/// The length of one tick, the unit of all replica timers.
pub const TICK: Duration = Duration::from_millis(100);
/// Minimum election timeout. A follower campaigns if its leader is silent for between one and two times this
/// long.
pub(crate) const ELECTION_TICKS: usize = 6;
const HEARTBEAT_TICKS: usize = 2;
/// Duration of the leader's read lease. For this long after the start of a successful leadership
/// confirmation, a leader may serve reads without another confirmation. Followers elect no other leader
/// before the lease ends. The lease is one tick shorter than the election timeout, because ticks are counted
/// rather than measured, and a further tenth shorter to allow for fast clocks.
pub(crate) const LEASE: Duration =
    TICK.saturating_mul(ELECTION_TICKS as u32 - 1).saturating_mul(9).checked_div(10).unwrap();
/// A leader that was idle for this long puts its group to sleep.
pub(crate) const SLEEP_AFTER_TICKS: u64 = 10;
/// Maximum bytes of committed entries that are applied in one event loop iteration, shared evenly among the
/// groups. Bounds the iteration's memory use and duration.
pub(crate) const APPLY_BYTES_PER_TURN: u64 = 16 << 20;
/// Maximum bytes of log entries in one append message, and maximum number of such messages in flight to one
/// follower of one group.
const APPEND_BYTES_MAX: u64 = 1 << 20;
const APPENDS_IN_FLIGHT: usize = 64;
/// Maximum bytes of uncommitted entries in one group. Further proposals are refused as busy.
const UNCOMMITTED_BYTES_MAX: u64 = 64 << 20;
/// Maximum number of unapplied proposals in one group. Further proposals are refused as busy.
const PROPOSALS_PER_GROUP_MAX: usize = 4096;
/// Minimum size of a group's log before a snapshot truncates it.
pub(crate) const SNAPSHOT_LOG_BYTES_MIN: u64 = 4 << 20;
/// Reduced minimum size of a group's log before a snapshot truncates it. Applies when the logs of all groups
/// together are too long.
const SHORT_LOG_BYTES: u64 = 64 << 10;
/// A log is not truncated before it is this many times as large as the last snapshot, so that snapshots cost
/// only a fraction of what the log costs.
pub(crate) const SNAPSHOT_LOG_FACTOR: u64 = 2;

/// Options for opening the replicas of a store.
#[derive(Debug, Clone, Copy)]
pub struct ReplicasOptions {
    pub store: StoreId,
    /// A value that differs at each start, so that other stores can detect a restart.
    pub seed: u64,
    /// Whether a leader may serve reads without contacting the followers while it holds a lease. All stores
    /// of a group must agree on this.
    pub lease: bool,
    /// Rate limit for sending snapshots, in bytes per second, to all other stores together.
    pub snapshot_bytes_per_second: u64,
}

/// Identifies a proposal of this store.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ProposalId(pub u64);

/// Identifies one leadership confirmation (ReadIndex round), which a batch of reads waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ReadTicket(pub u64);

/// Tells a linearizable read when it may access the group's state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Grant {
    /// The read may access the current state immediately.
    Now,
    /// The read must wait until the leadership check with this ticket succeeds, and then uses the state at
    /// that time.
    Later(ReadTicket),
}

/// A command to replicate.
#[derive(Debug, Clone)]
pub struct Proposal {
    pub time: Time,
    /// The client session, or 0 if the command does not need exactly-once execution.
    pub session: SessionId,
    pub sequence: u64,
    pub command: Bytes,
}

/// The reason why a proposal was refused. A refused proposal is never applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    #[error("no such group on this host")]
    UnknownGroup,
    #[error("this host is not the group's leader")]
    NotLeader,
    #[error("too many proposals are waiting")]
    Busy,
}

/// The result of an applied entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Answer<E> {
    pub group: GroupId,
    /// Set if this host proposed the entry and still waits for it.
    pub proposal: Option<ProposalId>,
    pub applied: Applied<E>,
}

/// The role of this store's replica in its group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// The replica is the leader and has applied all entries of earlier terms.
    Leader {
        term: u64,
    },
    Follower {
        leader: Option<StoreId>,
    },
    /// This host has no replica of the group (any more).
    Removed,
}

/// The results of one event loop iteration (turn), or of one half of it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Turn<E> {
    pub answers: Vec<Answer<E>>,
    /// Proposals that were pending when leadership was lost. This store cannot tell whether they will be
    /// applied.
    pub dropped: Vec<ProposalId>,
    /// Reads that may run now, because the state is recent enough.
    pub confirmed: Vec<ReadTicket>,
    /// Reads that were still unconfirmed when leadership was lost.
    pub lost: Vec<ReadTicket>,
    /// The groups in which this store's role has changed since the last event loop iteration, each with the
    /// new role.
    pub roles: Vec<(GroupId, Role)>,
}

impl<E> Default for Turn<E> {
    fn default() -> Self {
        Turn {
            answers: Vec::new(),
            dropped: Vec::new(),
            confirmed: Vec::new(),
            lost: Vec::new(),
            roles: Vec::new(),
        }
    }
}

/// Storage failed: the replicas must be dropped and opened again.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{group}: {error}")]
pub struct GroupError {
    pub group: GroupId,
    pub error: StorageError,
}

/// A follower's replication progress, as known to its leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Progress {
    pub store: StoreId,
    pub matched_index: u64,
    /// Bytes sent so far of the snapshot in transfer. Both this and `snapshot_total` are 0 if no snapshot is
    /// being sent.
    pub snapshot_sent: u64,
    pub snapshot_total: u64,
}

/// The state of a group on this host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GroupStatus {
    pub group: GroupId,
    /// Whether this replica leads.
    pub leader: bool,
    pub leader_store: Option<StoreId>,
    pub term: u64,
    pub applied_index: u64,
    pub committed_index: u64,
    pub snapshot_index: u64,
    /// Approximate size in bytes of the log since the last snapshot.
    pub log_bytes: u64,
    pub state_hash: StateHash,
    pub membership: Membership,
    /// Replication progress of the other members. Empty unless this replica leads.
    pub progress: Vec<Progress>,
    pub asleep: bool,
}

pub(crate) type MachineOf<M> = Box<dyn Fn(GroupId) -> Option<M> + Send>;

/// Runs the replicas of many groups over one log, one state store and one snapshot store.
pub struct Replicas<M: Machine, L: LogStore, S: StateStore, P> {
    pub(crate) options: ReplicasOptions,
    pub(crate) machine_of: MachineOf<M>,
    pub(crate) replicas: BTreeMap<GroupId, GroupReplica<M, L>>,
    pub(crate) log: Arc<L>,
    pub(crate) state: S,
    pub(crate) snapshots: P,
    /// Groups with work for the next event loop iteration (CO-5).
    pub(crate) dirty: BTreeSet<GroupId>,
    /// Whether a log write has begun during which interim turns may run (CO-20).
    pub(crate) is_appending: bool,
    /// Groups with changes that wait for the running log write to end.
    pub(crate) queued: BTreeSet<GroupId>,
    /// Committed entries that raft has handed out, and that the rest of the turn applies.
    pub(crate) committed: Vec<(GroupId, Vec<Entry>)>,
    /// Groups that are not idle, and whose raft timers therefore advance with each tick (CO-5).
    pub(crate) awake: BTreeSet<GroupId>,
    /// Groups whose membership or leader may differ from the desired one.
    pub(crate) unsettled: BTreeSet<GroupId>,
    pub(crate) wanted: BTreeMap<GroupId, Wanted>,
    pub(crate) peers: PeerTracker,
    pub(crate) transfers: SnapshotTransfers,
    /// Groups that need a new snapshot, usually because their log has outgrown the last one. They are served
    /// in FIFO order, because the log that all groups share is freed from its beginning.
    pub(crate) outgrown: GroupQueue,
    /// Groups whose state is being restored from a snapshot.
    pub(crate) restoring: BTreeMap<GroupId, PendingRestore>,
    /// Groups whose rows are being deleted.
    pub(crate) discarding: BTreeMap<GroupId, Restoring>,
    /// For each group whose snapshot is being written and is not durable yet, the log index of that snapshot.
    pub(crate) taking: BTreeMap<GroupId, u64>,
    pub(crate) jobs: Jobs<M, S::Table>,
    pub(crate) starting: Starting,
    pub(crate) rebuilt: Vec<GroupId>,
    /// Index at which a group's state last differed from its leader's and was rebuilt.
    pub(crate) healed: BTreeMap<GroupId, u64>,
    pub(crate) truncations: u64,
    pub(crate) log_reads: LogReads,
    pub(crate) held: HeldLogs,
    pub(crate) snapshot_failed: Option<GroupError>,
    pub(crate) next_proposal: u64,
    pub(crate) next_ticket: u64,
    pub(crate) ticks: u64,
    /// Whether this host's clock was accurate enough to lead at the last tick.
    pub(crate) clock_is_good: bool,
    pub(crate) unreported: PendingTurnResults,
}

/// Events that the next [`Turn`] will report.
#[derive(Default)]
pub(crate) struct PendingTurnResults {
    pub(crate) dropped: Vec<ProposalId>,
    pub(crate) confirmed: Vec<ReadTicket>,
    pub(crate) lost: Vec<ReadTicket>,
    pub(crate) roles: Vec<(GroupId, Role)>,
}

impl<M: Machine, L: LogStore, S: StateStore, P> fmt::Debug for Replicas<M, L, S, P> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Replicas").field("groups", &self.replicas.len()).finish_non_exhaustive()
    }
}

impl<M: Machine, L: LogStore, S: StateStore, P: SnapshotStore> Replicas<M, L, S, P> {
    /// Opens the groups in the log whose rows have been checked, using the stored state or a rebuilt one
    /// (CO-4). The first event loop iterations start the remaining groups and apply any missing entries.
    ///
    /// `machine_of` returns the state machine of a group, or `None` if this host takes no part in such
    /// groups.
    pub fn open(
        options: ReplicasOptions,
        machine_of: impl Fn(GroupId) -> Option<M> + Send + 'static,
        log: L,
        state: S,
        snapshots: P,
    ) -> Result<Self, GroupError> {
        let ticks_per_second = 1000 / TICK.as_millis() as u64;
        let mut all = Replicas {
            options,
            machine_of: Box::new(machine_of),
            replicas: BTreeMap::new(),
            log: Arc::new(log),
            state,
            snapshots,
            dirty: BTreeSet::new(),
            is_appending: false,
            queued: BTreeSet::new(),
            committed: Vec::new(),
            awake: BTreeSet::new(),
            unsettled: BTreeSet::new(),
            wanted: BTreeMap::new(),
            peers: PeerTracker::new(options.seed),
            transfers: SnapshotTransfers::new(options.snapshot_bytes_per_second / ticks_per_second),
            outgrown: GroupQueue::default(),
            restoring: BTreeMap::new(),
            discarding: BTreeMap::new(),
            taking: BTreeMap::new(),
            jobs: Jobs::default(),
            starting: Starting::default(),
            rebuilt: Vec::new(),
            healed: BTreeMap::new(),
            truncations: 0,
            log_reads: LogReads::default(),
            held: HeldLogs::default(),
            snapshot_failed: None,
            next_proposal: 1,
            next_ticket: 1,
            ticks: 1,
            clock_is_good: true,
            unreported: PendingTurnResults::default(),
        };
        let groups = all.log.groups().map_err(|error| GroupError { group: GroupId(0), error })?;
        for id in groups {
            all.start(id).map_err(|error| GroupError { group: id, error })?;
        }
        all.members_changed();
        Ok(all)
    }

    /// Adds a replica that was just opened.
    pub(crate) fn insert(&mut self, mut replica: GroupReplica<M, L>) -> Result<(), StorageError> {
        let id = replica.id;
        if replica.is_alone() && replica.may_vote() {
            replica.campaign()?;
        }
        self.unreported.roles.push((id, replica.role));
        self.replicas.insert(id, replica);
        self.dirty.insert(id);
        self.wake(id);
        Ok(())
    }

    /// Returns the groups whose state was rebuilt, either on opening or because it differed from the
    /// leader's.
    pub fn rebuilt(&self) -> &[GroupId] {
        &self.rebuilt
    }

    /// Bootstraps the groups that list this store as an initial voter and that do not exist on this store
    /// yet, in a single log write.
    pub fn found(&mut self, groups: &[(GroupId, Vec<StoreId>)]) -> Result<(), GroupError> {
        let me = self.options.store;
        let mut founded = Vec::new();
        for (id, voters) in groups {
            if voters.contains(&me) && !self.replicas.contains_key(id) && (self.machine_of)(*id).is_some() {
                let failed = |error| GroupError { group: *id, error };
                if self.log.load(*id).map_err(failed)?.is_some() {
                    continue;
                }
                if self.snapshots.latest(*id).map_err(failed)?.is_some() {
                    return Err(failed(StorageError::damaged(
                        "a snapshot exists, but the log has no record of it",
                    )));
                }
                founded.push((*id, voters.clone()));
            }
        }
        let Some(&(group, _)) = founded.first() else { return Ok(()) };
        self.write_founding(&founded).map_err(|error| GroupError { group, error })?;
        for (id, _) in founded {
            let started = self.state.check(id).and_then(|()| self.start(id));
            started.map_err(|error| GroupError { group: id, error })?;
        }
        self.members_changed();
        Ok(())
    }

    /// Sets a group's desired membership, and the latest actual membership that the caller knows of. The
    /// group's leader makes the changes. If the local replica was removed from the group without noticing,
    /// this call deletes the replica.
    pub fn want(&mut self, id: GroupId, wanted: Wanted) -> Result<(), GroupError> {
        let me = self.options.store;
        let removed = self.replicas.get(&id).is_some_and(|replica| {
            // The group removed this replica if the membership that the caller knows of excludes it and is
            // newer than the replica's own, or if the replica has seen its removal itself.
            let known_later = wanted.known.index > replica.membership().index;
            (known_later || (!replica.is_member() && wanted.known.index == replica.membership().index))
                && !wanted.known.contains(me)
                && !wanted.voters.contains(&me)
                && !replica.leads()
                && !replica.may_be_added_after(wanted.known.index)
        });
        if removed {
            self.remove(id).map_err(|error| GroupError { group: id, error })?;
            self.members_changed();
        }
        if self.wanted.get(&id) != Some(&wanted) {
            self.wanted.insert(id, wanted);
            self.unsettled.insert(id);
            self.wake(id);
        }
        Ok(())
    }

    // ---- queries ----

    /// Returns the state of a group that this host leads, at least as recent as its last confirmed read.
    /// Returns `None` if this host does not lead it, or has not yet applied what earlier leaders committed.
    pub fn view(&self, id: GroupId) -> Option<&S::Table> {
        self.replicas.get(&id)?.leads().then(|| self.state.table(id))
    }

    /// Returns the locally applied state of a group, whether or not this host leads it. Returns `None` if
    /// there is no replica, or if it is waiting for its first snapshot.
    pub fn local_view(&self, id: GroupId) -> Option<&S::Table> {
        let replica = self.replicas.get(&id)?;
        (replica.applied.index > 0).then(|| self.state.table(id))
    }

    /// Whether the replica of a group has applied every entry of its log.
    pub fn has_applied_all(&self, id: GroupId) -> bool {
        self.replicas.get(&id).is_some_and(|replica| replica.applied.index == replica.last_index())
    }

    pub fn role(&self, id: GroupId) -> Role {
        self.replicas.get(&id).map_or(Role::Removed, GroupReplica::role_now)
    }

    /// Returns whether the next event loop iteration has work to do, or needs to poll the snapshot store.
    pub fn has_work(&self) -> bool {
        self.has_own_work()
            || !self.taking.is_empty()
            || !self.outgrown.is_empty()
            || self.transfers.has_work()
    }

    /// Returns whether the only outstanding work is in the snapshot store.
    pub fn awaits_snapshots(&self) -> bool {
        !self.has_own_work()
            && self.next_to_take().is_none()
            && (!self.taking.is_empty() || self.transfers.is_installing())
    }

    fn has_own_work(&self) -> bool {
        let can_store = |&id: &GroupId| !self.state.is_congested(id);
        !self.dirty.is_empty()
            || self.restoring.keys().next().is_some_and(can_store)
            || self.discarding.keys().next().is_some_and(can_store)
            || self.peers.has_outgoing()
            || !self.unreported.roles.is_empty()
            || self.log_reads.has_work()
            || self.unblocked().next().is_some()
            || self.has_starting_work()
    }

    /// Returns whether any log entries are waiting to be persisted or applied, in the event loop or by a
    /// background job. Work on snapshots does not count.
    pub fn has_entries(&self) -> bool {
        !self.dirty.is_empty() || !self.jobs.is_empty() || self.is_appending
    }

    /// The state of a group; `None` if it has no replica here.
    pub fn status(&self, id: GroupId) -> Option<GroupStatus> {
        let replica = self.replicas.get(&id)?;
        let mut progress = replica.progress();
        for progress in &mut progress {
            let (sent, total) = self.transfers.sent(id, progress.store);
            (progress.snapshot_sent, progress.snapshot_total) = (sent, total);
        }
        Some(GroupStatus {
            group: id,
            leader: replica.leads(),
            leader_store: replica.leader(),
            term: replica.node.raft.term,
            applied_index: replica.applied.index,
            committed_index: replica.node.raft.raft_log.committed,
            snapshot_index: replica.snapshot.as_ref().map_or(0, |meta| meta.index),
            log_bytes: replica.log_bytes,
            state_hash: replica.applied.hash,
            membership: replica.membership().clone(),
            progress,
            asleep: replica.asleep,
        })
    }

    /// The groups of this host, in order.
    pub fn groups(&self) -> impl Iterator<Item = GroupId> + '_ {
        self.replicas.keys().copied()
    }

    /// Returns how far the local wall clock is ahead of the other stores' clocks, in nanoseconds.
    pub fn clock_offset(&self) -> i64 {
        self.peers.own_offset()
    }

    /// Returns the stores that share a group with this one and have stopped sending heartbeats.
    pub fn unheard(&self) -> Vec<StoreId> {
        self.peers.silent().collect()
    }

    /// Returns the log store, state store and snapshot store, so that the caller can close them or simulate a
    /// crash.
    pub fn into_stores(self) -> (Arc<L>, S, P) {
        (self.log, self.state, self.snapshots)
    }

    pub fn state(&self) -> &S {
        &self.state
    }

    pub fn state_mut(&mut self) -> &mut S {
        &mut self.state
    }

    pub fn snapshots_mut(&mut self) -> &mut P {
        &mut self.snapshots
    }

    pub fn log(&self) -> &Arc<L> {
        &self.log
    }

    // ---- requests ----

    /// Proposes a command. A later event loop iteration (turn) returns the command's result.
    pub fn propose(&mut self, id: GroupId, proposal: Proposal) -> Result<ProposalId, ProposeError> {
        let replica = self.replicas.get(&id).ok_or(ProposeError::UnknownGroup)?;
        // A wrong clock would skew the timestamps of the other stores. This host therefore transfers
        // leadership first, if another store can take it.
        let off = !self.clock_is_good && !self.peers.clock_is_good();
        if !replica.leads() || (off && self.successor(replica).is_some()) {
            return Err(ProposeError::NotLeader);
        }
        let replica = self.replicas.get_mut(&id).ok_or(ProposeError::UnknownGroup)?;
        if replica.waiting.len() >= PROPOSALS_PER_GROUP_MAX {
            return Err(ProposeError::Busy);
        }
        let entry = pb::LogEntry {
            time: proposal.time.0,
            session: proposal.session.0,
            sequence: proposal.sequence,
            command: proposal.command,
        };
        replica.node.propose(Vec::new(), entry.encode_to_vec()).map_err(|_| ProposeError::Busy)?;
        let proposal = ProposalId(self.next_proposal);
        self.next_proposal += 1;
        replica.waiting.push_back((replica.last_index(), replica.node.raft.term, proposal));
        self.dirty.insert(id);
        self.wake(id);
        Ok(proposal)
    }

    /// Requests a linearizable read of a group's state, which sees every write that was acknowledged before
    /// (ReadIndex and leases: Ongaro 2014, 6.4).
    pub fn read(&mut self, id: GroupId, now: Now) -> Result<Grant, ProposeError> {
        let replica = self.replicas.get_mut(&id).ok_or(ProposeError::UnknownGroup)?;
        if !replica.leads() {
            return Err(ProposeError::NotLeader);
        }
        // Followers may already expose entries that this store is still syncing, or that a job is applying.
        let is_behind = replica.is_behind_followers() || self.jobs.is_behind(id);
        let is_leased = self.options.lease && replica.lease_holds(now.monotonic) && !is_behind;
        if replica.is_alone() || is_leased {
            return Ok(Grant::Now);
        }
        let ticket = replica.ask(&mut self.next_ticket);
        self.dirty.insert(id);
        self.wake(id);
        Ok(Grant::Later(ticket))
    }

    /// Hands leadership of a group to another voter, if this host leads it.
    pub fn transfer_leader(&mut self, id: GroupId, to: StoreId) -> Result<(), ProposeError> {
        let replica = self.replicas.get_mut(&id).ok_or(ProposeError::UnknownGroup)?;
        if !replica.is_raft_leader() {
            return Err(ProposeError::NotLeader);
        }
        replica.transfer(to);
        self.dirty.insert(id);
        self.wake(id);
        Ok(())
    }

    /// Requests a snapshot of a group at the next event loop iteration, even if its log is still short
    /// compared with the last snapshot.
    pub fn request_snapshot(&mut self, id: GroupId) {
        if self.replicas.get(&id).is_some_and(|replica| replica.applied.index > 0) {
            self.outgrown.insert(id);
        }
    }

    /// Requests a snapshot for every group whose log is large compared with its last snapshot. Used when the
    /// logs of all groups together are too long, even if no single log is. `times` is the factor by which the
    /// logs exceed their limit: the higher it is, the smaller the logs that get a snapshot. Returns the
    /// number of groups.
    pub fn shorten_logs(&mut self, times: u64) -> u64 {
        self.request_snapshots(|replica, sending| replica.outgrown(SHORT_LOG_BYTES, times, sending))
    }

    /// Requests a snapshot for every group whose log may have deleted much of the data in its last snapshot.
    /// Used when the disk is almost full. Returns the number of groups.
    pub fn renew_snapshots(&mut self) -> u64 {
        self.request_snapshots(|replica, sending| !sending && replica.may_have_shrunk())
    }

    /// Retries the snapshots that failed for lack of space. Called when the disk may have free space again.
    pub fn retry_snapshots(&mut self) {
        self.request_snapshots(|replica, _| replica.failed_at.is_some());
    }

    /// Returns how much of the data in the store's files is still needed, for deciding how to free disk
    /// space.
    pub fn needs(&self) -> Needs {
        let all = || self.replicas.values();
        Needs {
            snapshot_bytes: all().filter_map(|replica| Some(replica.snapshot.as_ref()?.bytes)).sum(),
            log_bytes: all().map(|replica| replica.log_bytes).sum(),
            has_shrunk: all()
                .any(|replica| !self.transfers.is_sending(replica.id) && replica.may_have_shrunk()),
            is_taking_snapshots: !self.taking.is_empty() || !self.outgrown.is_empty(),
            truncations: self.truncations,
        }
    }

    /// Requests a snapshot for each replica that `of` selects. The second argument of `of` is whether the
    /// group's snapshot is being sent.
    fn request_snapshots(&mut self, of: impl Fn(&GroupReplica<M, L>, bool) -> bool) -> u64 {
        let replicas = self.replicas.values().filter(|replica| !self.is_taking(replica.id));
        let wanted = replicas.filter(|replica| of(replica, self.transfers.is_sending(replica.id)));
        let wanted: Vec<GroupId> = wanted.map(|replica| replica.id).collect();
        wanted.iter().for_each(|&id| self.outgrown.insert(id));
        wanted.len() as u64
    }

    /// Takes the error of the last failed snapshot. Each error is returned once.
    pub fn take_snapshot_failure(&mut self) -> Option<GroupError> {
        self.snapshot_failed.take()
    }

    /// Returns how many times a log was truncated after a snapshot. Each truncation leaves disk space to
    /// reclaim.
    pub fn truncations(&self) -> u64 {
        self.truncations
    }

    /// Removes a replica that is no longer a member of its group.
    pub(crate) fn remove(&mut self, id: GroupId) -> Result<(), StorageError> {
        assert!(!self.is_appending, "a replica is removed during a log write (CO-20)");
        let Some(mut replica) = self.replicas.remove(&id) else { return Ok(()) };
        self.unreported.dropped.extend(replica.waiting.drain(..).map(|(_, _, proposal)| proposal));
        self.unreported.lost.extend(replica.take_lost_reads());
        self.unreported.roles.push((id, Role::Removed));
        self.forget(id);
        let mut hard = replica.node.raft.hard_state();
        hard.commit = 0;
        let log = &replica.node.raft.raft_log;
        let floor = (log.last_term(), log.last_index()).max(replica.floor);
        self.write_removal(id, hard, floor)
    }

    /// Drops all pending work of a group that is being reopened or removed.
    pub(crate) fn forget(&mut self, id: GroupId) {
        self.dirty.remove(&id);
        self.awake.remove(&id);
        self.unsettled.remove(&id);
        self.outgrown.remove(id);
        self.restoring.remove(&id);
        self.transfers.forget(id);
        self.taking.remove(&id);
        self.held.forget(id);
        self.jobs.forget(id);
    }

    pub(crate) fn raft_config(&self, applied: u64) -> raft::Config {
        raft::Config {
            id: self.options.store.0,
            election_tick: ELECTION_TICKS,
            min_election_tick: ELECTION_TICKS,
            max_election_tick: 2 * ELECTION_TICKS,
            heartbeat_tick: HEARTBEAT_TICKS,
            applied,
            max_size_per_msg: APPEND_BYTES_MAX,
            max_inflight_msgs: APPENDS_IN_FLIGHT,
            max_uncommitted_size: UNCOMMITTED_BYTES_MAX,
            max_committed_size_per_ready: APPLY_BYTES_PER_TURN,
            // Followers learn the commit index from the next append or heartbeat.
            skip_bcast_commit: true,
            check_quorum: true,
            pre_vote: true,
            ..raft::Config::default()
        }
    }
}
