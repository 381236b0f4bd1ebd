//! The streams between stores: framed TCP connections, one in each direction, opened when there is something
//! to send (docs/internals/adr/0017).
//!
//! - [`frames`]: the layout of messages on a stream.
//! - [`outgoing`]: keeps the stream to another store open, and queues the messages for it ([`link`]). While
//!   one batch is being sent, the following batches are merged. Messages that do not fit in the queue are
//!   dropped, which raft tolerates, but the newest heartbeat is always kept.
//! - [`incoming`]: accepts streams to the stores in this process. No data from a stream is processed before
//!   its greeting (handshake) has been checked.
//! - [`stream`]: reads one stream from a peer. Reading pauses while the consensus thread has too much
//!   unprocessed data from that peer.
//! - [`farewell`]: how a stream ends.

mod farewell;
mod frames;
mod incoming;
mod link;
mod outgoing;
mod stream;

pub use incoming::{PeerHandler, peer_streams};
pub(crate) use outgoing::PeerOutbox;

use eggs_consensus_core::PeerMessage;

/// Maximum total size of the messages that are merged into one batch. A longer message is sent in its own
/// batch.
const BATCH_BYTES_MAX: usize = 8 << 20;
/// Maximum size of one command. An entry and its message must fit in one batch.
pub(crate) const COMMAND_BYTES_MAX: usize = 16 << 20;
/// Maximum size of a received batch: the longest entry, plus the entries that raft sends along with it.
const DECODED_BYTES_MAX: usize = BATCH_BYTES_MAX + COMMAND_BYTES_MAX;

/// Returns the size of a snapshot chunk and whether it is the last chunk, for the metrics. Returns `None` for
/// other messages.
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
