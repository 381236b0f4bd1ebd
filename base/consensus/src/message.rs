//! The requests that wait in the inbox of the consensus thread.

use bytes::Bytes;
use eggs_consensus_core::{GroupId, GroupStatus};
use eggs_machine::Table;
use eggs_proto::{SessionId, Time, pb};
use tokio::sync::oneshot;

use crate::error::ConsensusError;
use crate::reads::ReplicaRead;
use crate::views::Views;

/// The result of a write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Applied {
    /// The state machine's reply. A retried command gets the reply to its first attempt.
    Reply(Bytes),
    /// The error that `prepare` returned. Nothing was logged.
    Refused(Bytes),
    /// The session has already advanced to a later sequence number.
    Stale,
}

pub(crate) type Prepare = Box<dyn FnOnce(&dyn Table, Time) -> Result<Bytes, Bytes> + Send>;
pub(crate) type LocalRead = Box<dyn FnOnce(&Views<'_>, Time) + Send>;
pub(crate) type WriteAnswer = oneshot::Sender<Result<Applied, ConsensusError>>;
pub(crate) type LogReader = oneshot::Sender<Result<pb::ReadLogReply, ConsensusError>>;

/// Identifies the client request on whose behalf a write is made.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct ClientCall {
    pub session: SessionId,
    pub sequence: u64,
    /// Whether the log entry includes the session, so that the group remembers the reply.
    pub is_remembered: bool,
}

pub(crate) struct PendingWrite {
    pub group: GroupId,
    pub call: ClientCall,
    pub prepare: Prepare,
    pub answer: WriteAnswer,
    pub is_bulk: bool,
}

pub(crate) enum InboxRequest {
    Write(PendingWrite),
    Read { groups: Vec<GroupId>, reading: Box<dyn ReplicaRead>, is_urgent: bool },
    ReadLog { group: GroupId, op: Box<pb::ReadLog>, answer: LogReader },
    Local(LocalRead),
    Status(oneshot::Sender<Vec<GroupStatus>>),
    Snapshot(GroupId),
}

impl InboxRequest {
    /// Returns the group that must have started before the request can be answered.
    pub(crate) fn group(&self) -> Option<GroupId> {
        match self {
            InboxRequest::Write(write) => Some(write.group),
            InboxRequest::Read { groups, .. } => groups.first().copied(),
            InboxRequest::ReadLog { .. }
            | InboxRequest::Local(_)
            | InboxRequest::Status(_)
            | InboxRequest::Snapshot(_) => None,
        }
    }

    /// Returns whether the request's group should be started before other groups. Long reads are not urgent,
    /// because most come from janitors, which query all groups.
    pub(crate) fn is_urgent(&self) -> bool {
        !matches!(self, InboxRequest::Read { is_urgent: false, .. })
    }

    pub(crate) fn is_awaited(&self) -> bool {
        match self {
            InboxRequest::Write(write) => !write.answer.is_closed(),
            InboxRequest::Read { reading, .. } => reading.is_awaited(),
            _ => true,
        }
    }
}
