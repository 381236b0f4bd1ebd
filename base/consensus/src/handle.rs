//! How async code writes to and reads from the consensus thread.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use eggs_consensus_core::{GroupId, GroupStatus};
use eggs_daemon::Secret;
use eggs_machine::Table;
use eggs_proto::clock::GuardedClock;
use eggs_proto::{ClusterId, SessionId, StoreId, Time, pb};
use tokio::sync::{oneshot, watch};

use crate::error::ConsensusError;
use crate::event_loop::IdleState;
use crate::message::{Applied, Call, LocalRead, Message, Prepare, Write};
use crate::reads;
use crate::shared::{Joined, Shared};
use crate::space::Space;
use crate::transport::PeerHandler;
use crate::views::Views;

/// Sends requests to the consensus thread; cheap to clone.
#[derive(Clone)]
pub struct Handle {
    pub(crate) shared: Arc<Shared>,
    pub(crate) idle_state: Arc<IdleState>,
    pub(crate) space: Arc<Space>,
    pub(crate) stopped: watch::Receiver<Option<String>>,
}

impl fmt::Debug for Handle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Handle").field("store", &self.shared.store).finish_non_exhaustive()
    }
}

impl Handle {
    /// Replicates a command and returns the machine's reply.
    ///
    /// `prepare` runs in a turn of the leader, on the state just before the proposal, and makes the choices. Writes to other groups
    /// may be prepared at the same time. If it returns `Err(bytes)`, the answer is `Refused` with these bytes, and nothing is
    /// logged. A repeated (session, sequence) gets its first reply without being prepared again. While the first
    /// attempt is on its way, a refusal becomes `Busy`.
    pub async fn write(
        &self,
        group: GroupId,
        session: SessionId,
        sequence: u64,
        prepare: impl FnOnce(&dyn Table, Time) -> Result<Bytes, Bytes> + Send + 'static,
    ) -> Result<Applied, ConsensusError> {
        self.propose(group, Call { session, sequence, is_remembered: true }, Box::new(prepare), false).await
    }

    /// As [`Handle::write`], for a command with many operations. It waits until the store has room for it, so that it does not delay
    /// others. After 2 s of that the error is `Overloaded`.
    pub async fn write_bulk(
        &self,
        group: GroupId,
        session: SessionId,
        sequence: u64,
        prepare: impl FnOnce(&dyn Table, Time) -> Result<Bytes, Bytes> + Send + 'static,
    ) -> Result<Applied, ConsensusError> {
        self.propose(group, Call { session, sequence, is_remembered: true }, Box::new(prepare), true).await
    }

    /// As [`Handle::write`], for a machine that keeps the sessions itself. A repetition is prepared and logged again.
    pub async fn write_each_time(
        &self,
        group: GroupId,
        session: SessionId,
        sequence: u64,
        prepare: impl FnOnce(&dyn Table, Time) -> Result<Bytes, Bytes> + Send + 'static,
    ) -> Result<Applied, ConsensusError> {
        self.propose(group, Call { session, sequence, is_remembered: false }, Box::new(prepare), false).await
    }

    async fn propose(
        &self,
        group: GroupId,
        call: Call,
        prepare: Prepare,
        is_bulk: bool,
    ) -> Result<Applied, ConsensusError> {
        let (answer, answered) = oneshot::channel();
        self.ask(Message::Write(Write { group, call, prepare, answer, is_bulk }))?;
        answered.await.unwrap_or(Err(ConsensusError::Stopped))
    }

    /// Runs `read` in a turn, perhaps beside other reads, and before writes that are not answered yet. What it sees with [`Views::get`] is
    /// linearizable, for all groups that it asks for.
    ///
    /// `groups` are confirmed first: this store leads them (otherwise the error is `NotLeader`), and their
    /// state is at least as recent as this call. If `read` asks for other groups that are led here, those are
    /// confirmed too and it runs again. So it must be repeatable, and only the last run counts. In groups
    /// without other voters, and under a lease, nothing has to be confirmed and it runs once.
    pub async fn read<R: Send + 'static>(
        &self,
        groups: Vec<GroupId>,
        read: impl FnMut(&Views<'_>, Time) -> R + Send + 'static,
    ) -> Result<R, ConsensusError> {
        let (answer, answered) = oneshot::channel();
        self.ask(Message::Read { groups, reading: reads::reading(read, answer), is_urgent: false })?;
        answered.await.unwrap_or(Err(ConsensusError::Stopped))
    }

    /// As [`Handle::read`], for a `read` that takes microseconds. While the consensus thread is idle or writes its log, it runs on the
    /// caller's thread, and blocks that.
    pub async fn read_briefly<R: Send + 'static>(
        &self,
        groups: Vec<GroupId>,
        read: impl FnMut(&Views<'_>, Time) -> R + Send + 'static,
    ) -> Result<R, ConsensusError> {
        let (answer, answered) = oneshot::channel();
        self.ask_if_awake(Message::Read { groups, reading: reads::reading(read, answer), is_urgent: true })?;
        answered.await.unwrap_or(Err(ConsensusError::Stopped))
    }

    /// As [`Handle::read_briefly`], for a `read` that only [keeps](Views::keep) a group. It does not make that group start before others.
    pub async fn read_to_keep<R: Send + 'static>(
        &self,
        group: GroupId,
        read: impl FnMut(&Views<'_>, Time) -> R + Send + 'static,
    ) -> Result<R, ConsensusError> {
        let (answer, answered) = oneshot::channel();
        let reading = reads::reading(read, answer);
        self.ask_if_awake(Message::Read { groups: vec![group], reading, is_urgent: false })?;
        answered.await.unwrap_or(Err(ConsensusError::Stopped))
    }

    /// Reads the logs of the groups that this store leads, or a snapshot. `group` is the first one of `op`. The caller has
    /// [observed](Handle::observe) `op.cut`.
    pub async fn read_log(
        &self,
        group: GroupId,
        op: pb::ReadLog,
    ) -> Result<pb::ReadLogReply, ConsensusError> {
        let (answer, answered) = oneshot::channel();
        self.ask(Message::ReadLog { group, op: Box::new(op), answer })?;
        answered.await.unwrap_or(Err(ConsensusError::Stopped))
    }

    /// Runs `read` once on the consensus thread without confirming anything: [`Views::get`] shows only what
    /// this store leads as far as it knows.
    pub async fn local<R: Send + 'static>(
        &self,
        read: impl FnOnce(&Views<'_>, Time) -> R + Send + 'static,
    ) -> Result<R, ConsensusError> {
        let (answer, answered) = oneshot::channel();
        let read: LocalRead = Box::new(move |views, now| {
            // The caller may have stopped waiting.
            let _ = answer.send(read(views, now));
        });
        self.ask(Message::Local(read))?;
        answered.await.map_err(|_| ConsensusError::Stopped)
    }

    /// The status of every group of this store; empty once it has stopped.
    pub async fn status(&self) -> Vec<GroupStatus> {
        let (answer, answered) = oneshot::channel();
        match self.ask(Message::Status(answer)) {
            Ok(()) => answered.await.unwrap_or_default(),
            Err(_) => Vec::new(),
        }
    }

    /// How many groups do not serve yet, because they are being checked or rebuilt after a start.
    pub fn unchecked(&self) -> usize {
        self.shared.unchecked()
    }

    /// Whether the store's disk is so full that requests that add data must be refused.
    pub fn is_almost_full(&self) -> bool {
        self.space.is_full()
    }

    /// Begins a snapshot of a group, whether or not its log has outgrown the last one.
    pub fn snapshot(&self, group: GroupId) -> Result<(), ConsensusError> {
        self.ask(Message::Snapshot(group))
    }

    /// Acts on a cluster map: learns addresses and leaders, founds the groups that this store should found,
    /// and gives the groups it leads the wanted members. Cheap if the map has nothing new.
    #[expect(
        clippy::needless_pass_by_value,
        reason = "maps are handed on; nobody needs to know whether it is kept"
    )]
    pub fn follow(&self, map: Arc<pb::ClusterMapReply>) {
        self.shared.follow(&map);
    }

    /// Founds groups with these voters, which include this store. Groups that it already has any trace of
    /// stay as they are.
    pub fn found(&self, groups: Vec<(GroupId, Vec<StoreId>)>) {
        self.shared.inbox.tell(|notices| notices.found.extend(groups));
    }

    /// Sets where stores are, before there is a map.
    pub fn addresses(&self, addresses: Vec<(StoreId, String)>) {
        self.shared.add_addresses(addresses);
    }

    /// Reports where other stores were found by asking at these addresses.
    pub fn found_at(&self, found: Vec<(StoreId, String)>) {
        self.shared.found_at(found);
    }

    /// The store that leads a group, as far as it is known here.
    pub fn leader(&self, group: GroupId) -> Option<StoreId> {
        self.shared.leader(group)
    }

    /// Whether the replica here leads the group or follows a leader, whatever the map says.
    pub fn hears_leader(&self, group: GroupId) -> bool {
        self.shared.hears_leader(group)
    }

    /// HOST:PORT of another store that leads a group, as far as it is known here. For hints to clients.
    pub fn leader_address(&self, group: GroupId) -> Option<String> {
        self.shared.leader_address(group)
    }

    /// The other store that leads a group, and its HOST:PORT. `None` also if the replica here does not hear it.
    pub fn followed(&self, group: GroupId) -> Option<(StoreId, String)> {
        self.shared.followed(group)
    }

    /// The stores that share a group with this one, and from which nothing arrives.
    pub fn unheard(&self) -> Vec<StoreId> {
        self.shared.unheard().clone()
    }

    pub fn store(&self) -> StoreId {
        self.shared.store
    }

    /// How far the wall clock here is ahead of the others', in nanoseconds.
    pub fn clock_offset(&self) -> i64 {
        self.shared.clock_offset()
    }

    /// Answers the other stores on behalf of this one; see [`peer_streams`](crate::peer_streams).
    pub fn peers(&self) -> PeerHandler {
        PeerHandler::new(Arc::clone(&self.shared))
    }

    /// Sets the cluster that this store belongs to. Until then, no stream to or from another store is opened.
    pub fn join(&self, cluster: ClusterId, secret: Secret) {
        let joined = Some(Joined { cluster, secret });
        self.shared.joined.send_if_modified(|known| {
            let changed = *known != joined;
            *known = joined;
            changed
        });
    }

    /// Hands the groups led here to other stores that have caught up. Call it before an orderly stop.
    pub fn hand_over(&self) {
        self.shared.inbox.tell(|notices| notices.hand_over = true);
    }

    /// A time later than every one returned or observed before.
    pub fn now(&self) -> Time {
        self.shared.clock.now()
    }

    /// How far the time of [`Handle::now`] is ahead of this host's clock.
    pub fn clock_lead(&self) -> Duration {
        self.shared.clock.read().lead()
    }

    /// Calls `with` on the store's clock, which is locked meanwhile.
    pub fn with_clock<T>(&self, with: impl FnOnce(&mut GuardedClock) -> T) -> T {
        with(&mut self.shared.clock.read())
    }

    /// The date by which deadlines end now. `None`: that is the present instant.
    pub fn deadline_date(&self) -> Option<Time> {
        let mut clock = self.shared.clock.read();
        let now = clock.now();
        clock.deadline_date(now)
    }

    /// The date by which locks end now. `None`: that is the present instant.
    pub fn lock_date(&self) -> Option<Time> {
        let mut clock = self.shared.clock.read();
        let now = clock.now();
        clock.lock_date(now)
    }

    /// Notes the time for the next start. Blocks.
    pub fn save_clock(&self) {
        self.shared.clock.save();
    }

    /// Takes in a time from a message. Returns false if it is too far ahead to be believed.
    pub fn observe(&self, seen: Time) -> bool {
        self.shared.clock.read().observe(seen)
    }

    /// Waits until the thread has ended. Returns the reason if it failed.
    pub async fn stopped(&self) -> Option<String> {
        let mut stopped = self.stopped.clone();
        match stopped.wait_for(Option::is_some).await {
            Ok(why) => why.clone().filter(|why| !why.is_empty()),
            Err(_) => Some("the consensus thread panicked".to_owned()),
        }
    }

    /// Runs a read here if the consensus thread is idle or writes its log, and otherwise asks that thread.
    fn ask_if_awake(&self, read: Message) -> Result<(), ConsensusError> {
        // A thread that was woken needs its state.
        if !self.shared.inbox.is_state_free() {
            return self.ask(read);
        }
        match self.idle_state.read(read) {
            Ok(false) => {}
            // A thread that has ended has answered the read.
            Ok(true) => self.shared.wake(),
            Err(read) => return self.ask(read),
        }
        Ok(())
    }

    fn ask(&self, message: Message) -> Result<(), ConsensusError> {
        let asked = self.shared.inbox.ask(message);
        if asked == Err(ConsensusError::Busy) {
            metrics::counter!("eggs_consensus_busy_total", self.shared.labels.iter()).increment(1);
        }
        asked
    }
}
