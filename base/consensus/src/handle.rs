//! The handle through which async code sends writes and reads to the consensus thread.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use eggs_consensus_core::{GroupId, GroupStatus};
use eggs_daemon::Secret;
use eggs_machine::Table;
use eggs_proto::{ClusterId, Date, SessionId, StoreId, Time, pb};
use eggs_rules::clock::GuardedClock;
use tokio::sync::{oneshot, watch};

use crate::error::ConsensusError;
use crate::event_loop::IdleState;
use crate::message::{Applied, ClientCall, InboxRequest, LocalRead, PendingWrite, Prepare};
use crate::reads;
use crate::shared::{ClusterCredentials, SharedStoreState};
use crate::space::StoreSpace;
use crate::transport::PeerHandler;
use crate::views::Views;

/// Sends requests to the consensus thread; cheap to clone.
#[derive(Clone)]
pub struct Handle {
    pub(crate) shared: Arc<SharedStoreState>,
    pub(crate) idle_state: Arc<IdleState>,
    pub(crate) space: Arc<StoreSpace>,
    pub(crate) stopped: watch::Receiver<Option<String>>,
}

impl fmt::Debug for Handle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Handle").field("store", &self.shared.store).finish_non_exhaustive()
    }
}

impl Handle {
    /// Replicates a command and returns the state machine's reply.
    ///
    /// `prepare` builds the command and makes any choices that the command needs. `prepare` runs in the
    /// leader's event loop, on the state just before the proposal. Writes to other groups may be prepared
    /// concurrently. If `prepare` returns `Err(bytes)`, the result is `Refused` with these bytes, and nothing
    /// is logged. A retry with the same (session, sequence) gets the first attempt's reply without being
    /// prepared again. While the first attempt is still in flight, a retry that would be `Refused` gets
    /// `Busy` instead.
    pub async fn write(
        &self,
        group: GroupId,
        session: SessionId,
        sequence: u64,
        prepare: impl FnOnce(&dyn Table, Time) -> Result<Bytes, Bytes> + Send + 'static,
    ) -> Result<Applied, ConsensusError> {
        self.propose(group, ClientCall { session, sequence, is_remembered: true }, Box::new(prepare), false)
            .await
    }

    /// Like [`Handle::write`], for a command with many operations. The write waits until the store has
    /// capacity for it, so that it does not delay other writes. After waiting for 2 s, it fails with
    /// `Overloaded`.
    pub async fn write_bulk(
        &self,
        group: GroupId,
        session: SessionId,
        sequence: u64,
        prepare: impl FnOnce(&dyn Table, Time) -> Result<Bytes, Bytes> + Send + 'static,
    ) -> Result<Applied, ConsensusError> {
        self.propose(group, ClientCall { session, sequence, is_remembered: true }, Box::new(prepare), true)
            .await
    }

    /// Like [`Handle::write`], for a state machine that tracks sessions itself. A retry is prepared and
    /// logged again.
    pub async fn write_each_time(
        &self,
        group: GroupId,
        session: SessionId,
        sequence: u64,
        prepare: impl FnOnce(&dyn Table, Time) -> Result<Bytes, Bytes> + Send + 'static,
    ) -> Result<Applied, ConsensusError> {
        self.propose(group, ClientCall { session, sequence, is_remembered: false }, Box::new(prepare), false)
            .await
    }

    async fn propose(
        &self,
        group: GroupId,
        call: ClientCall,
        prepare: Prepare,
        is_bulk: bool,
    ) -> Result<Applied, ConsensusError> {
        let (answer, answered) = oneshot::channel();
        self.send_request(InboxRequest::Write(PendingWrite { group, call, prepare, answer, is_bulk }))?;
        answered.await.unwrap_or(Err(ConsensusError::Stopped))
    }

    /// Runs `read` in the event loop, possibly concurrently with other reads, and ordered before any writes
    /// that have not been answered yet. Everything that it reads through [`Views::get`] is linearizable,
    /// across all groups that it accesses.
    ///
    /// First, `groups` are confirmed: this store leads them (otherwise the error is `NotLeader`), and their
    /// state is at least as recent as this call. If `read` accesses other groups that this store leads, those
    /// are confirmed too and `read` runs again. `read` must therefore be repeatable, and only its last run
    /// counts. Groups without other voters, and groups under a read lease, need no confirmation, so `read`
    /// runs only once.
    pub async fn read<R: Send + 'static>(
        &self,
        groups: Vec<GroupId>,
        read: impl FnMut(&Views<'_>, Time) -> R + Send + 'static,
    ) -> Result<R, ConsensusError> {
        let (answer, answered) = oneshot::channel();
        self.send_request(InboxRequest::Read {
            groups,
            reading: reads::reading(read, answer),
            is_urgent: false,
        })?;
        answered.await.unwrap_or(Err(ConsensusError::Stopped))
    }

    /// Like [`Handle::read`], for a `read` that takes only microseconds. If the consensus thread is idle or
    /// is writing its log, `read` runs on the caller's thread and blocks it.
    pub async fn read_briefly<R: Send + 'static>(
        &self,
        groups: Vec<GroupId>,
        read: impl FnMut(&Views<'_>, Time) -> R + Send + 'static,
    ) -> Result<R, ConsensusError> {
        let (answer, answered) = oneshot::channel();
        self.read_inline_or_send(InboxRequest::Read {
            groups,
            reading: reads::reading(read, answer),
            is_urgent: true,
        })?;
        answered.await.unwrap_or(Err(ConsensusError::Stopped))
    }

    /// Like [`Handle::read_briefly`], for a `read` that only [takes](Views::keep) a snapshot of a group's
    /// state for later use. Unlike other reads, this one does not make the group start sooner while the store
    /// is starting.
    pub async fn read_to_keep<R: Send + 'static>(
        &self,
        group: GroupId,
        read: impl FnMut(&Views<'_>, Time) -> R + Send + 'static,
    ) -> Result<R, ConsensusError> {
        let (answer, answered) = oneshot::channel();
        let reading = reads::reading(read, answer);
        self.read_inline_or_send(InboxRequest::Read { groups: vec![group], reading, is_urgent: false })?;
        answered.await.unwrap_or(Err(ConsensusError::Stopped))
    }

    /// Reads the logs of the groups that this store leads, or a snapshot. `group` must be the first group in
    /// `op`. The caller must have [advanced the clock](Handle::observe) to the backup's instant, `op.cut`.
    pub async fn read_log(
        &self,
        group: GroupId,
        op: pb::ReadLog,
    ) -> Result<pb::ReadLogReply, ConsensusError> {
        let (answer, answered) = oneshot::channel();
        self.send_request(InboxRequest::ReadLog { group, op: Box::new(op), answer })?;
        answered.await.unwrap_or(Err(ConsensusError::Stopped))
    }

    /// Runs `read` once on the consensus thread without confirming leadership. [`Views::get`] returns only
    /// the groups that this store believes it leads.
    pub async fn local<R: Send + 'static>(
        &self,
        read: impl FnOnce(&Views<'_>, Time) -> R + Send + 'static,
    ) -> Result<R, ConsensusError> {
        let (answer, answered) = oneshot::channel();
        let read: LocalRead = Box::new(move |views, now| {
            // The caller may have stopped waiting.
            let _ = answer.send(read(views, now));
        });
        self.send_request(InboxRequest::Local(read))?;
        answered.await.map_err(|_| ConsensusError::Stopped)
    }

    /// Returns the status of every group of this store, or an empty list if the store has stopped.
    pub async fn status(&self) -> Vec<GroupStatus> {
        let (answer, answered) = oneshot::channel();
        match self.send_request(InboxRequest::Status(answer)) {
            Ok(()) => answered.await.unwrap_or_default(),
            Err(_) => Vec::new(),
        }
    }

    /// Returns the number of groups that cannot serve requests yet, because they are being checked or rebuilt
    /// after startup.
    pub fn unchecked(&self) -> usize {
        self.shared.unchecked()
    }

    /// Returns whether the store's disk is so full that requests that add data must be rejected.
    pub fn is_almost_full(&self) -> bool {
        self.space.is_full()
    }

    /// Returns the free space on the store's disk at the last check, or 0 before the first check.
    pub fn free_bytes(&self) -> u64 {
        self.space.free_bytes()
    }

    /// Begins a snapshot of a group, even if its log is still short compared with the last snapshot.
    pub fn snapshot(&self, group: GroupId) -> Result<(), ConsensusError> {
        self.send_request(InboxRequest::Snapshot(group))
    }

    /// Applies a cluster map: learns addresses and leaders, creates the groups of which this store is an
    /// initial voter, and sets the desired members of the groups that it leads. Cheap if the map has not
    /// changed.
    #[expect(
        clippy::needless_pass_by_value,
        reason = "maps are handed on; nobody needs to know whether it is kept"
    )]
    pub fn follow(&self, map: Arc<pb::ClusterMapReply>) {
        self.shared.follow(&map);
    }

    /// Creates groups with the given initial voters, which include this store. A group for which the store
    /// already has any data is left unchanged.
    pub fn found(&self, groups: Vec<(GroupId, Vec<StoreId>)>) {
        self.shared.inbox.notify(|notices| notices.found.extend(groups));
    }

    /// Sets the addresses of other stores, for use before a cluster map is available.
    pub fn addresses(&self, addresses: Vec<(StoreId, String)>) {
        self.shared.add_addresses(addresses);
    }

    /// Records the addresses at which other stores were discovered by querying them.
    pub fn found_at(&self, found: Vec<(StoreId, String)>) {
        self.shared.found_at(found);
    }

    /// Returns the store that leads a group, if this store knows it.
    pub fn leader(&self, group: GroupId) -> Option<StoreId> {
        self.shared.leader(group)
    }

    /// Returns whether the local replica leads the group or follows a leader, regardless of what the cluster
    /// map reports.
    pub fn hears_leader(&self, group: GroupId) -> bool {
        self.shared.hears_leader(group)
    }

    /// Returns the HOST:PORT of a group's leader, if it is known and is another store. Used for hints to
    /// clients.
    pub fn leader_address(&self, group: GroupId) -> Option<String> {
        self.shared.leader_address(group)
    }

    /// Returns the id and HOST:PORT of a group's leader, if that is another store. Returns `None` if the
    /// local replica is not in contact with the leader.
    pub fn followed(&self, group: GroupId) -> Option<(StoreId, String)> {
        self.shared.followed(group)
    }

    /// Returns the stores that share a group with this store but from which no messages are arriving.
    pub fn unheard(&self) -> Vec<StoreId> {
        self.shared.unheard().clone()
    }

    pub fn store(&self) -> StoreId {
        self.shared.store
    }

    /// Returns how far this host's wall clock is ahead of the other stores' clocks, in nanoseconds.
    pub fn clock_offset(&self) -> i64 {
        self.shared.clock_offset()
    }

    /// Returns the handler that serves other stores on behalf of this store; see
    /// [`peer_streams`](crate::peer_streams).
    pub fn peers(&self) -> PeerHandler {
        PeerHandler::new(Arc::clone(&self.shared))
    }

    /// Sets the cluster that this store belongs to. Until then, no stream to or from another store is opened.
    pub fn join(&self, cluster: ClusterId, secret: Secret) {
        let joined = Some(ClusterCredentials { cluster, secret });
        self.shared.joined.send_if_modified(|known| {
            let changed = *known != joined;
            *known = joined;
            changed
        });
    }

    /// Transfers leadership of the groups that this store leads to other stores that have caught up. Call
    /// this before a graceful shutdown.
    pub fn hand_over(&self) {
        self.shared.inbox.notify(|notices| notices.hand_over = true);
    }

    /// Returns a time that is later than every time previously returned or observed.
    pub fn now(&self) -> Time {
        self.shared.clock.now()
    }

    /// Returns how far the time of [`Handle::now`] is ahead of this host's clock.
    pub fn clock_lead(&self) -> Duration {
        self.shared.clock.read().lead()
    }

    /// Locks the store's clock and calls `with` on it.
    pub fn with_clock<T>(&self, with: impl FnOnce(&mut GuardedClock) -> T) -> T {
        with(&mut self.shared.clock.read())
    }

    /// Returns the calendar date against which deadlines are currently checked, or `None` if that date equals
    /// the hybrid clock's current timestamp.
    pub fn deadline_date(&self) -> Option<Date> {
        let mut clock = self.shared.clock.read();
        let now = clock.now();
        clock.deadline_date(now)
    }

    /// Returns the calendar date against which lock expiry is currently checked, or `None` if that date
    /// equals the hybrid clock's current timestamp.
    pub fn lock_date(&self) -> Option<Date> {
        let mut clock = self.shared.clock.read();
        let now = clock.now();
        clock.lock_date(now)
    }

    /// Saves the current time to disk for the next startup. Blocks the thread.
    pub fn save_clock(&self) {
        self.shared.clock.save();
    }

    /// Advances the clock to a time received in a message. Returns false if that time is too far ahead to be
    /// plausible.
    pub fn observe(&self, seen: Time) -> bool {
        self.shared.clock.read().observe(seen)
    }

    /// Waits until the consensus thread has exited. Returns the reason if it failed.
    pub async fn stopped(&self) -> Option<String> {
        let mut stopped = self.stopped.clone();
        match stopped.wait_for(Option::is_some).await {
            Ok(why) => why.clone().filter(|why| !why.is_empty()),
            Err(_) => Some("the consensus thread panicked".to_owned()),
        }
    }

    /// Runs a read on the calling thread if the consensus thread is idle or is writing its log. Otherwise
    /// sends the read to the consensus thread.
    fn read_inline_or_send(&self, read: InboxRequest) -> Result<(), ConsensusError> {
        // Do not borrow the event loop's state if the consensus thread has been woken, because that thread is
        // about to need the state.
        if !self.shared.inbox.is_state_free() {
            return self.send_request(read);
        }
        match self.idle_state.read(read) {
            Ok(false) => {}
            // If the consensus thread has exited in the meantime, it has already answered the read.
            Ok(true) => self.shared.wake(),
            Err(read) => return self.send_request(read),
        }
        Ok(())
    }

    fn send_request(&self, message: InboxRequest) -> Result<(), ConsensusError> {
        let asked = self.shared.inbox.push_request(message);
        if asked == Err(ConsensusError::Busy) {
            metrics::counter!("eggs_consensus_busy_total", self.shared.labels.iter()).increment(1);
        }
        asked
    }
}
