//! The messages between stores.

use bytes::Bytes;
use eggs_machine::hash::StateHash;
use eggs_proto::{GroupId, Time, pb};
use raft::eraftpb;
use std::time::Duration;

/// A message from one store to another about one group.
#[derive(Debug, Clone, PartialEq)]
pub enum PeerMessage {
    /// A message of raft. A snapshot message carries no rows; the follower fetches them in pieces.
    Raft(eraftpb::Message),
    /// From leader to follower: every live member has everything up to `index`, and the leader is silent
    /// until there is work.
    Sleep { term: u64, index: u64, hash: StateHash },
    /// Asks for the snapshot file of (index, term), from `offset` on.
    Want { index: u64, term: u64, offset: u64 },
    /// A piece of that file. `total` is the length of the file, or 0 if the sender does not have it (any
    /// more).
    Piece { index: u64, term: u64, offset: u64, total: u64, bytes: Bytes },
}

/// Everything that is sent to a store at once: one heartbeat for all groups, and the messages about each.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct PeerBatch {
    pub heartbeat: pb::PeerHeartbeat,
    pub messages: Vec<(GroupId, PeerMessage)>,
}

/// The clocks of this host, as the shell reads them.
#[derive(Debug, Clone, Copy, Default)]
pub struct Now {
    /// Never goes back; its zero is arbitrary. It must advance while the host is suspended, because leases expire by it.
    pub monotonic: Duration,
    pub wall: Time,
}
