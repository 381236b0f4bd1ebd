//! The messages that metadata daemons (stores) send to each other to replicate their groups.

use bytes::Bytes;
use eggs_machine::hash::StateHash;
use eggs_proto::{GroupId, Time, pb};
use raft::eraftpb;
use std::time::Duration;

/// A message from one store to another about one group.
#[derive(Debug, Clone, PartialEq)]
pub enum PeerMessage {
    /// A raft message. A snapshot message carries no rows; the follower fetches them in pieces.
    Raft(eraftpb::Message),
    /// Sent by a leader to its followers when every live member has all entries up to `index`. The leader
    /// then sends nothing for the group until there is work.
    Sleep { term: u64, index: u64, hash: StateHash },
    /// Requests the snapshot file for (`index`, `term`), starting at `offset`.
    Want { index: u64, term: u64, offset: u64 },
    /// A piece of a requested snapshot file. `total` is the length of the file, or 0 if the sender does not
    /// have it (any more).
    Piece { index: u64, term: u64, offset: u64, total: u64, bytes: Bytes },
}

/// Everything that is sent to a store in one batch: a single heartbeat for all groups, and the messages for
/// individual groups.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct PeerBatch {
    pub heartbeat: pb::PeerHeartbeat,
    pub messages: Vec<(GroupId, PeerMessage)>,
}

/// A reading of this host's clocks, supplied by the I/O layer.
#[derive(Debug, Clone, Copy, Default)]
pub struct Now {
    /// The monotonic time, with an arbitrary origin. It must advance while the host is suspended, because
    /// lease expiry is based on it.
    pub monotonic: Duration,
    pub wall: Time,
}
