//! How async code writes to and reads from the consensus thread.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use eggs_consensus_core::{GroupId, GroupStatus};
use eggs_daemon::Secret;
use eggs_machine::Table;
use eggs_proto::{ClusterId, SessionId, StoreId, Time, pb};
use tokio::sync::{oneshot, watch};

use crate::idle::ReadWhileIdle;
use crate::kept::Kept;
use crate::reads::{self, Reading};
use crate::shared::{Joined, Shared};
use crate::space::Space;
use crate::transport::PeerHandler;

/// Why a request got no answer. After `NotLeader` and `Stopped` it is unknown whether a write happened, since
/// it may have been proposed before the leader changed. If it is repeated with its session and sequence, it
/// happens only once.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ConsensusError {
    /// `leader` is the HOST:PORT of the store that leads, if that is known here.
    #[error("this host does not lead the group")]
    NotLeader { leader: Option<String> },
    #[error("too many requests are waiting")]
    Busy,
    /// A bulk write has waited too long for its turn, and was not proposed. The store makes progress.
    #[error("other bulk writes are ahead")]
    Overloaded,
    /// It is stopping, or was stopped by a storage error.
    #[error("consensus has stopped")]
    Stopped,
    #[error("{0}")]
    Storage(String),
    /// The files have lost or damaged what was acknowledged. This replica may have forgotten its votes and
    /// must not continue.
    #[error("{0}")]
    Damaged(String),
}

/// The answer to a write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Applied {
    /// The machine's reply; for a repeated command, the first one.
    Reply(Bytes),
    /// What `prepare` returned as an error; nothing was logged.
    Refused(Bytes),
    /// The session has moved on to a later sequence.
    Stale,
}

pub(crate) type Prepare = Box<dyn FnOnce(&dyn Table, Time) -> Result<Bytes, Bytes> + Send>;
pub(crate) type LocalRead = Box<dyn FnOnce(&Views<'_>, Time) + Send>;
pub(crate) type WriteAnswer = oneshot::Sender<Result<Applied, ConsensusError>>;
pub(crate) type LogReader = oneshot::Sender<Result<pb::ReadLogReply, ConsensusError>>;

/// The request of a client that a write is made for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Call {
    pub session: SessionId,
    pub sequence: u64,
    /// The entry has the session, so the group remembers the reply.
    pub is_remembered: bool,
}

pub(crate) struct Write {
    pub group: GroupId,
    pub call: Call,
    pub prepare: Prepare,
    pub answer: WriteAnswer,
    pub is_bulk: bool,
}

pub(crate) enum Message {
    Write(Write),
    Read { groups: Vec<GroupId>, reading: Box<dyn Reading>, is_urgent: bool },
    ReadLog { group: GroupId, op: Box<pb::ReadLog>, answer: LogReader },
    Local(LocalRead),
    Status(oneshot::Sender<Vec<GroupStatus>>),
    Snapshot(GroupId),
}

impl Message {
    /// The group that must serve before the request can be answered.
    pub(crate) fn group(&self) -> Option<GroupId> {
        match self {
            Message::Write(write) => Some(write.group),
            Message::Read { groups, .. } => groups.first().copied(),
            Message::ReadLog { .. } | Message::Local(_) | Message::Status(_) | Message::Snapshot(_) => None,
        }
    }

    /// Whether its group should start before others. Long reads are mostly those of janitors, who ask all groups.
    pub(crate) fn is_urgent(&self) -> bool {
        !matches!(self, Message::Read { is_urgent: false, .. })
    }

    pub(crate) fn is_awaited(&self) -> bool {
        match self {
            Message::Write(write) => !write.answer.is_closed(),
            Message::Read { reading, .. } => reading.is_awaited(),
            _ => true,
        }
    }
}

/// The tables behind [`Views`].
pub(crate) trait Look {
    fn led(&self, group: GroupId) -> Option<&dyn Table>;
    fn local(&self, group: GroupId) -> Option<&dyn Table>;
    fn is_idle(&self, group: GroupId) -> bool;
    fn keep(&self, group: GroupId) -> Option<Kept>;
}

/// The state of the groups here; valid within one read.
pub struct Views<'a> {
    look: &'a dyn Look,
    /// The groups led here that the read looked at.
    pub(crate) asked: RefCell<BTreeSet<GroupId>>,
}

impl<'a> Views<'a> {
    pub(crate) fn new(look: &'a dyn Look) -> Self {
        Views { look, asked: RefCell::default() }
    }

    /// `None` if this store does not lead the group.
    pub fn get(&self, group: GroupId) -> Option<&'a dyn Table> {
        let table = self.look.led(group)?;
        self.asked.borrow_mut().insert(group);
        Some(table)
    }

    /// The state of any replica here, as far as it is applied. `None` if there is no replica, or if it waits
    /// for its first snapshot.
    pub fn local(&self, group: GroupId) -> Option<&'a dyn Table> {
        self.look.local(group)
    }

    /// Whether the replica here has applied all entries that it has, also those that it has just proposed.
    pub fn is_idle(&self, group: GroupId) -> bool {
        self.look.is_idle(group)
    }

    /// The state of a replica as it is now, for a long read on another thread. It is as confirmed as the read that keeps it.
    pub fn keep(&self, group: GroupId) -> Option<Kept> {
        self.look.keep(group)
    }
}

impl fmt::Debug for Views<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Views")
    }
}

/// Sends requests to the consensus thread; cheap to clone.
#[derive(Clone)]
pub struct Handle {
    pub(crate) shared: Arc<Shared>,
    pub(crate) idle_state: Arc<dyn ReadWhileIdle>,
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
    /// `prepare` runs on the consensus thread of the leader, on the state just before the proposal, and makes
    /// the choices. If it returns `Err(bytes)`, the answer is `Refused` with these bytes, and nothing is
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

    /// Runs `read` on the consensus thread. What it sees with [`Views::get`] is linearizable, for all groups
    /// that it asks for.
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
        self.shared.clock.lead()
    }

    /// Takes in a time from a message. Returns false if it is too far ahead to be believed.
    pub fn observe(&self, seen: Time) -> bool {
        self.shared.clock.observe(seen)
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
