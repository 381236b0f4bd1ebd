//! Reads the stream from one peer after its handshake (greeting) has been checked.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::BytesMut;
use eggs_proto::{StoreId, pb};
use eggs_wire::Socket;
use futures_util::StreamExt as _;
use prost::Message as _;
use tokio::sync::Semaphore;
use tokio_util::codec::FramedRead;
use tokio_util::sync::CancellationToken;

use super::farewell::{STOPPED, StreamCloseReason, refused};
use super::frames::Frames;
use super::{label, snapshot_bytes};
use crate::inbox::PeerMail;
use crate::peer_codec;
use crate::shared::SharedStoreState;

/// Size of the read buffer for a peer's stream.
const READ_BYTES: usize = 64 << 10;
/// Idle timeout for a stream. An idle peer still sends heartbeats, so if no frame arrives for this long,
/// either the peer's host has disappeared or the reader is waiting for bytes that a corrupt length announced.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for which streams stay open after the port is told to close, so that commands in flight can be
/// committed.
const SHUTDOWN_GRACE: Duration = Duration::from_millis(500);
const BUDGET_UNIT: usize = 1 << 10;
/// Maximum amount of data from one peer that may wait for the consensus thread, in units of [`BUDGET_UNIT`].
/// While the limit is reached, the stream is not read.
pub(super) const BUDGET_UNITS: usize = 16 << 10;

/// Forwards the batches from one stream to the consensus thread.
pub(super) struct Intake {
    shared: Arc<SharedStoreState>,
    from: StoreId,
    budget: Arc<Semaphore>,
    messages: metrics::Counter,
    bytes: metrics::Counter,
    snapshots: metrics::Counter,
    snapshot_bytes: metrics::Counter,
}

impl Intake {
    pub(super) fn new(shared: Arc<SharedStoreState>, from: StoreId, budget: Arc<Semaphore>) -> Self {
        let own = shared.labels.clone();
        let peer = shared.labels.with_peer(label(from));
        Intake {
            shared,
            from,
            budget,
            messages: metrics::counter!("eggs_peer_messages_received_total", peer.iter()),
            bytes: metrics::counter!("eggs_peer_bytes_received_total", peer.iter()),
            snapshots: metrics::counter!("eggs_consensus_snapshots_received_total", own.iter()),
            snapshot_bytes: metrics::counter!("eggs_consensus_snapshot_bytes_received_total", own.iter()),
        }
    }

    /// Reads the stream until it ends. `replaced` is cancelled when the same peer opens a newer stream, and
    /// `stop` is cancelled when the port should close.
    pub(super) async fn receive(
        &self,
        batches: &mut FramedRead<Socket, Frames<pb::PeerBatch>>,
        replaced: &CancellationToken,
        stop: &CancellationToken,
    ) -> Result<(), StreamCloseReason> {
        // Enlarge the buffer, which was kept small until the peer had been authenticated.
        let mut buffer = BytesMut::with_capacity(READ_BYTES);
        buffer.extend_from_slice(batches.read_buffer());
        *batches.read_buffer_mut() = buffer;
        let take_all = async {
            loop {
                let batch = tokio::time::timeout(IDLE_TIMEOUT, batches.next()).await;
                match batch.map_err(|_| refused("the peer was idle for too long"))? {
                    Some(Ok(_)) if replaced.is_cancelled() => {}
                    Some(Ok(batch)) => self.take(batch).await?,
                    Some(Err(error)) => return Err(self.damaged(error)),
                    None => return Ok(()),
                }
            }
        };
        tokio::select! {
            biased;
            // Poll this branch first, so that nothing from this stream is delivered after data from the newer
            // stream.
            () = replaced.cancelled() => Err(refused("another stream from the same store replaced this one")),
            () = self.shared.stopped.cancelled() => Err(refused(STOPPED)),
            () = shutdown_grace(stop, &self.shared) => Err(refused("this host is stopping")),
            result = take_all => result,
        }
    }

    /// Converts the error from an invalid frame or a broken connection. Logs a warning for an invalid frame.
    fn damaged(&self, error: io::Error) -> StreamCloseReason {
        if error.kind() == io::ErrorKind::InvalidData {
            tracing::warn!(host = self.shared.name, from = %self.from, %error, "closed a peer's stream");
        }
        error.into()
    }

    async fn take(&self, batch: pb::PeerBatch) -> Result<(), StreamCloseReason> {
        let bytes = batch.encoded_len();
        self.shared.record_message_from(self.from);
        self.messages.increment(batch.messages.len() as u64);
        self.bytes.increment(bytes as u64);
        let decoded = peer_codec::decode_batch(self.from, self.shared.store, batch);
        let batch = decoded.map_err(|error| {
            tracing::warn!(host = self.shared.name, from = %self.from, %error, "closed a peer's stream");
            refused(error.to_string())
        })?;
        for (_, message) in &batch.messages {
            if let Some((bytes, last)) = snapshot_bytes(message) {
                self.snapshot_bytes.increment(bytes);
                self.snapshots.increment(u64::from(last));
            }
        }
        let came = Instant::now();
        let wall = self.shared.clock.date().as_time();
        let units = (bytes / BUDGET_UNIT + 1).min(BUDGET_UNITS);
        let units = u32::try_from(units).unwrap_or(u32::MAX);
        let budget = Arc::clone(&self.budget).acquire_many_owned(units).await;
        let budget = budget.map_err(|_| refused("this host is stopping"))?;
        let mail = PeerMail { from: self.from, batch, bytes, received_at: came, wall, _permit: budget };
        if self.shared.inbox.post(mail) { Ok(()) } else { Err(refused(STOPPED)) }
    }
}

/// Waits until the port should close, starts handing over the groups that this store leads, and allows some
/// time for that.
async fn shutdown_grace(stop: &CancellationToken, shared: &SharedStoreState) {
    stop.cancelled().await;
    shared.inbox.notify(|notices| notices.hand_over = true);
    tokio::time::sleep(SHUTDOWN_GRACE).await;
}
