//! Transfers one block between the network and the disk. A task handles the network and a blocking thread
//! handles the disk, with a short bounded queue of pieces between them. Every wait is bounded (BL-9).

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use eggs_blockd_core::WriteAdmission;
use eggs_blockd_core::admission::check_range;
use eggs_proto::pb::write_block_request::Part;
use eggs_proto::{BlockError, BlockId, mac, pb};
use futures_util::{Stream, StreamExt};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use crate::disk::Refusal;
use crate::limits::{READ_PIECE_BYTES, SILENCE_MAX};
use crate::store::{Begun, Store, StoreError};

/// A block whose write has begun.
pub struct BlockWrite {
    /// The queue for the block's bytes. Closing it early abandons the block.
    pub pieces: mpsc::Sender<Bytes>,
    pub thread: WriterThread,
}

/// The thread that writes one block to its disk.
pub struct WriterThread {
    pub task: JoinHandle<Result<mac::Mac, Refusal>>,
    /// Names the block and its disk in errors.
    pub what: String,
}

impl WriterThread {
    /// Waits for the proof of the write.
    pub async fn outcome(self, deadline: Instant) -> Result<mac::Mac, Refusal> {
        outcome(self.task, deadline, || self.what.clone()).await
    }
}

/// Returns the next message of a write, or `None` at the end of the stream.
pub async fn next_message<S, M, E>(messages: &mut S, deadline: Instant) -> Result<Option<M>, Refusal>
where
    S: Stream<Item = Result<M, E>> + Unpin,
{
    match timeout(wait(deadline), messages.next()).await {
        Err(_) => Err(Refusal::new(BlockError::Malformed, "the writer was idle for too long")),
        Ok(None) => Ok(None),
        Ok(Some(Err(_))) => Err(Refusal::new(BlockError::Malformed, "the writer aborted the transfer")),
        Ok(Some(Ok(message))) => Ok(Some(message)),
    }
}

/// Returns the contents of the next message of a block's write, or `None` at the end of the stream.
pub async fn next_part<S, E>(messages: &mut S, deadline: Instant) -> Result<Option<Part>, Refusal>
where
    S: Stream<Item = Result<pb::WriteBlockRequest, E>> + Unpin,
{
    let empty = || Refusal::new(BlockError::Malformed, "a write message is empty");
    next_message(messages, deadline).await?.map(|message| message.part.ok_or_else(empty)).transpose()
}

/// Passes data from the network to the disk's thread. Returns after the last byte rather than at the end of
/// the stream, because the writer may wait for the reply before closing the stream.
pub async fn forward<S, E>(
    messages: &mut S,
    pieces: &mpsc::Sender<Bytes>,
    size: u32,
    deadline: Instant,
) -> Result<(), Refusal>
where
    S: Stream<Item = Result<pb::WriteBlockRequest, E>> + Unpin,
{
    let mut missing = u64::from(size);
    while missing > 0 {
        let part = tokio::select! {
            // The disk's thread has ended, because it rejected the block or the block is already stored.
            () = pieces.closed() => return Ok(()),
            part = next_part(messages, deadline) => part?,
        };
        let piece = match part {
            Some(Part::Data(piece)) => piece,
            Some(Part::Start(_)) => {
                return Err(Refusal::new(BlockError::Malformed, "a write must have only one start message"));
            }
            None => return Ok(()),
        };
        missing = missing.saturating_sub(piece.len() as u64);
        match timeout(wait(deadline), pieces.send(piece)).await {
            Ok(Ok(())) => {}
            Ok(Err(_)) => return Ok(()),
            Err(_) => return Err(Refusal::new(BlockError::Busy, "the disk cannot keep up")),
        }
    }
    Ok(())
}

/// Writes the block data from the `pieces` queue to the disk. Runs on the disk's thread.
pub fn receive(
    store: &Arc<Store>,
    admission: WriteAdmission,
    mut pieces: mpsc::Receiver<Bytes>,
) -> Result<mac::Mac, StoreError> {
    let mut incoming = match store.begin(admission)? {
        Begun::Stored(proof) => return Ok(proof),
        Begun::Arriving(incoming) => incoming,
    };
    while incoming.missing() > 0 {
        match pieces.blocking_recv() {
            Some(piece) => incoming.append(&piece)?,
            None => break,
        }
    }
    incoming.finish()
}

/// Reads a range of a block and passes it in pieces to `give`, which returns whether the reader is still
/// listening. Returns the CRC of the range. Runs on the disk's thread.
pub fn send(
    store: &Store,
    block: BlockId,
    offset: u32,
    length: u32,
    mut give: impl FnMut(Bytes) -> bool,
) -> Result<u32, StoreError> {
    let block = store.read(block)?;
    check_range(block.size(), offset, length)?;
    if length > READ_PIECE_BYTES {
        block.will_read(offset, length);
    }
    let mut crc = 0;
    let mut at = offset;
    let end = offset + length;
    while at < end {
        let piece;
        (piece, crc) = block.read_summed(at, READ_PIECE_BYTES.min(end - at), crc)?;
        at += piece.len() as u32;
        if !give(piece) {
            return Err(BlockError::Busy.into());
        }
    }
    if (offset, length) == (0, block.size()) {
        block.check_crc(crc)?;
    }
    Ok(crc)
}

/// Passes a piece from the disk's thread to the network. Returns false if the reader has disconnected or does
/// not accept the piece in time.
pub fn give(
    runtime: &Handle,
    pieces: &mpsc::Sender<pb::FetchBlockReply>,
    piece: Bytes,
    deadline: Instant,
) -> bool {
    let message = pb::FetchBlockReply { part: Some(pb::fetch_block_reply::Part::Data(piece)) };
    match pieces.try_send(message) {
        Ok(()) => true,
        Err(mpsc::error::TrySendError::Closed(_)) => false,
        Err(mpsc::error::TrySendError::Full(message)) => {
            let sent = runtime.block_on(async { timeout(wait(deadline), pieces.send(message)).await });
            matches!(sent, Ok(Ok(())))
        }
    }
}

/// Waits for the result of the disk's thread. The thread cannot be cancelled, but this wait can.
pub async fn outcome<T>(
    task: JoinHandle<Result<T, Refusal>>,
    deadline: Instant,
    what: impl Fn() -> String,
) -> Result<T, Refusal> {
    // Wait for a minimum time even if the deadline has passed, which leaves time to make the last bytes
    // durable.
    let wait = deadline.saturating_duration_since(Instant::now()).max(SILENCE_MAX);
    match timeout(wait, task).await {
        Ok(Ok(result)) => result,
        Ok(Err(_)) => Err(Refusal::new(BlockError::Internal, what())),
        Err(_) => Err(Refusal::new(BlockError::Busy, format!("{}: the disk is not responding", what()))),
    }
}

/// Returns how long to wait for the next piece from the peer or the disk.
fn wait(deadline: Instant) -> Duration {
    SILENCE_MAX.min(deadline.saturating_duration_since(Instant::now()))
}
