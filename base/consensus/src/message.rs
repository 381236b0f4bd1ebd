//! The requests that wait in the inbox of the consensus thread.

use bytes::Bytes;
use eggs_consensus_core::{GroupId, GroupStatus};
use eggs_machine::Table;
use eggs_proto::{SessionId, Time, pb};
use tokio::sync::oneshot;

use crate::error::ConsensusError;
use crate::reads::Reading;
use crate::views::Views;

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
