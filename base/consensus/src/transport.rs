//! The streams between stores: TCP connections with frames, one in each direction, opened when there is
//! something to send (docs/internals/adr/0017).
//!
//! - [`frames`]: the layout of messages on a stream.
//! - [`outgoing`]: keeps the stream to another store open, with the messages that wait for it ([`link`]).
//!   While one batch is being sent, the next ones are merged. What does not fit is dropped, which raft
//!   tolerates, but the newest heartbeat stays.
//! - [`incoming`]: accepts the streams to a store here. Nothing of a stream is looked at before its greeting
//!   was checked.
//! - [`stream`]: reads one stream of a peer. While the consensus thread has too much of it to take in, the
//!   stream is not read.
//! - [`farewell`]: how a stream ends.

mod farewell;
mod frames;
mod incoming;
mod link;
mod outgoing;
mod stream;

pub use incoming::{PeerHandler, peer_streams};
pub(crate) use outgoing::Outbox;

use eggs_consensus_core::PeerMessage;

/// Bytes of messages that are merged into one batch. A longer message goes alone.
const BATCH_BYTES_MAX: usize = 8 << 20;
/// Bytes of one command: an entry and its message must fit one batch.
pub(crate) const COMMAND_BYTES_MAX: usize = 16 << 20;
/// Bytes of one batch as it is taken in: the longest entry with the entries that raft sends with it.
const DECODED_BYTES_MAX: usize = BATCH_BYTES_MAX + COMMAND_BYTES_MAX;

/// For the metrics: the bytes of a piece of a snapshot, and whether it is the last piece.
fn snapshot_bytes(message: &PeerMessage) -> Option<(u64, bool)> {
    match message {
        PeerMessage::Piece { offset, total, bytes, .. } => {
            let length = bytes.len() as u64;
            Some((length, *total > 0 && offset.saturating_add(length) >= *total))
        }
        _ => None,
    }
}

fn label(store: eggs_proto::StoreId) -> String {
    format!("{:016x}", store.0)
}
