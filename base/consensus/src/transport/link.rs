//! The queue of outgoing messages for one store, and the code that sends them.

use std::collections::VecDeque;
use std::io;

use bytes::BytesMut;
use eggs_consensus_core::{GroupId, PeerBatch, PeerMessage};
use eggs_proto::{StoreId, pb};
use parking_lot::Mutex;
use tokio::io::{AsyncWrite, AsyncWriteExt as _};
use tokio::sync::Notify;

use super::{BATCH_BYTES_MAX, frames, label, snapshot_bytes};
use crate::labels::StoreLabels;
use crate::peer_codec;

/// Maximum size of the queue for one store. Further messages are dropped. A heartbeat waits behind the whole
/// queue, which takes well under an election timeout.
const QUEUE_BYTES_MAX: usize = 16 << 20;
const QUEUE_MESSAGES_MAX: usize = 65_536;

/// The queue between the consensus thread, which pushes messages, and the task that owns the stream.
pub(super) struct PeerLink {
    waiting: Mutex<PeerSendQueue>,
    ready: Notify,
    dropped: metrics::Counter,
    sent: metrics::Counter,
    sent_bytes: metrics::Counter,
    snapshots: metrics::Counter,
    snapshot_bytes: metrics::Counter,
}

#[derive(Default)]
struct PeerSendQueue {
    heartbeat: Option<pb::PeerHeartbeat>,
    messages: VecDeque<(GroupId, PeerMessage)>,
    bytes: usize,
}

impl PeerSendQueue {
    /// Removes and returns as many queued messages as fit in one batch.
    fn take(&mut self) -> Option<OutgoingPeerBatch> {
        let heartbeat = self.heartbeat?;
        let mut bytes = 0;
        let mut messages = Vec::new();
        while let Some((_, message)) = self.messages.front() {
            let cost = peer_codec::cost(message);
            if bytes > 0 && bytes + cost > BATCH_BYTES_MAX {
                break;
            }
            bytes += cost;
            messages.extend(self.messages.pop_front());
        }
        self.bytes = self.bytes.saturating_sub(bytes);
        if self.messages.is_empty() {
            self.heartbeat = None;
        }
        Some((heartbeat, messages))
    }
}

type OutgoingPeerBatch = (pb::PeerHeartbeat, Vec<(GroupId, PeerMessage)>);

impl PeerLink {
    pub(super) fn new(own: &StoreLabels, to: StoreId) -> Self {
        let peer = own.with_peer(label(to));
        PeerLink {
            waiting: Mutex::default(),
            ready: Notify::new(),
            dropped: metrics::counter!("eggs_peer_messages_dropped_total", peer.iter()),
            sent: metrics::counter!("eggs_peer_messages_sent_total", peer.iter()),
            sent_bytes: metrics::counter!("eggs_peer_bytes_sent_total", peer.iter()),
            snapshots: metrics::counter!("eggs_consensus_snapshots_sent_total", own.iter()),
            snapshot_bytes: metrics::counter!("eggs_consensus_snapshot_bytes_sent_total", own.iter()),
        }
    }

    /// Queues a batch. Returns false if its messages were dropped because the queue is full.
    pub(super) fn push(&self, batch: PeerBatch) -> bool {
        let bytes: usize = batch.messages.iter().map(|(_, message)| peer_codec::cost(message)).sum();
        let mut waiting = self.waiting.lock();
        waiting.heartbeat = Some(batch.heartbeat);
        let fits = waiting.messages.is_empty()
            || (waiting.bytes + bytes <= QUEUE_BYTES_MAX
                && waiting.messages.len() + batch.messages.len() <= QUEUE_MESSAGES_MAX);
        if fits {
            waiting.bytes += bytes;
            waiting.messages.extend(batch.messages);
        } else {
            self.dropped.increment(batch.messages.len() as u64);
        }
        drop(waiting);
        self.ready.notify_one();
        fits
    }

    /// Encodes a batch as a frame, and updates the metrics.
    fn frame(&self, (heartbeat, messages): OutgoingPeerBatch) -> BytesMut {
        for (_, message) in &messages {
            if let Some((bytes, last)) = snapshot_bytes(message) {
                self.snapshot_bytes.increment(bytes);
                self.snapshots.increment(u64::from(last));
            }
        }
        self.sent.increment(messages.len() as u64);
        let messages = messages.into_iter().filter_map(|(group, message)| peer_codec::encode(group, message));
        let batch = pb::PeerBatch { heartbeat: Some(heartbeat), messages: messages.collect() };
        let mut frame = BytesMut::new();
        frames::encode(&batch, &mut frame);
        self.sent_bytes.increment(frame.len() as u64);
        frame
    }

    /// Waits until there is something to send.
    pub(super) async fn wait(&self) {
        while self.waiting.lock().heartbeat.is_none() {
            self.ready.notified().await;
        }
    }

    /// Writes queued messages to the stream until a write fails, and returns the error.
    pub(super) async fn pump(&self, writer: &mut (impl AsyncWrite + Unpin)) -> io::Error {
        loop {
            let taken = self.waiting.lock().take();
            let Some(taken) = taken else {
                self.ready.notified().await;
                continue;
            };
            if let Err(error) = write(writer, &self.frame(taken)).await {
                return error;
            }
        }
    }

    /// Drops the queued messages. Called when the stream has ended.
    pub(super) fn clear(&self) {
        let dropped = std::mem::take(&mut *self.waiting.lock());
        self.dropped.increment(dropped.messages.len() as u64);
    }
}

/// Writes a frame and flushes it immediately.
pub(super) async fn write(writer: &mut (impl AsyncWrite + Unpin), frame: &[u8]) -> io::Result<()> {
    writer.write_all(frame).await?;
    writer.flush().await
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use bytes::Bytes;
    use eggs_wire::{Identity, Socket, Trust};
    use tokio::net::{TcpListener, TcpStream};
    use tokio_util::either::Either;

    use super::*;

    fn batch(sent_at: u64, pieces: usize, bytes: usize) -> PeerBatch {
        let piece = |n| PeerMessage::Piece {
            index: 1,
            term: 1,
            offset: n as u64,
            total: 1 << 40,
            bytes: Bytes::from(vec![0; bytes]),
        };
        PeerBatch {
            heartbeat: pb::PeerHeartbeat { sent_at, ..pb::PeerHeartbeat::default() },
            messages: (0..pieces).map(|n| (GroupId(1), piece(n))).collect(),
        }
    }

    fn link() -> PeerLink {
        PeerLink::new(&StoreLabels::new("test", StoreId(2)), StoreId(1))
    }

    fn taken(link: &PeerLink) -> Option<OutgoingPeerBatch> {
        link.waiting.lock().take()
    }

    #[test]
    fn batches_are_merged_and_split_and_keep_the_newest_heartbeat() {
        let link = link();
        assert!(taken(&link).is_none());
        assert!(link.push(batch(1, 0, 0)));
        assert!(link.push(batch(2, 3, 100)));
        let (heartbeat, messages) = taken(&link).unwrap();
        assert_eq!((heartbeat.sent_at, messages.len()), (2, 3));
        assert!(taken(&link).is_none());

        // A message that exceeds the batch size is sent alone, and the remaining messages are batched.
        assert!(link.push(batch(3, 1, BATCH_BYTES_MAX + 1)));
        assert!(link.push(batch(4, 4, BATCH_BYTES_MAX / 5)));
        assert!(!link.push(batch(5, 2, BATCH_BYTES_MAX)));
        let sizes: Vec<usize> = std::iter::from_fn(|| taken(&link))
            .map(|(heartbeat, messages)| {
                assert_eq!(heartbeat.sent_at, 5);
                messages.len()
            })
            .collect();
        assert_eq!(sizes, [1, 4]);
        assert_eq!(link.waiting.lock().bytes, 0);
        assert!(link.push(batch(6, 2, BATCH_BYTES_MAX)));
        link.clear();
        assert!(taken(&link).is_none());
    }

    /// Returns both ends of a stream with small socket buffers.
    async fn stream(encrypted: bool) -> (Socket, Socket) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        // Set the buffer size before the handshake. Shrinking it afterwards drops data within the advertised
        // window, and TCP then waits before retransmitting.
        rustix::net::sockopt::set_socket_recv_buffer_size(&listener, 4096).unwrap();
        let write = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        write.set_nodelay(true).unwrap();
        let (read, _) = listener.accept().await.unwrap();
        rustix::net::sockopt::set_socket_send_buffer_size(&write, 4096).unwrap();
        if !encrypted {
            return (Either::Left(write), Either::Left(read));
        }
        let identity = Identity::new(&[1; 32], None, "127.0.0.1:1", &[&frames::MAGIC]).unwrap();
        let trust = Trust::of_secret(&[1; 32]);
        let (write, read) = tokio::join!(trust.encrypt(write, &frames::MAGIC), identity.accept(read));
        (Either::Right(write.unwrap()), Either::Right(read.unwrap()))
    }

    /// No frame is torn, lost or reordered while one thread pushes and another one writes.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn frames_arrive_intact_and_in_order() {
        for (encrypted, batches) in [(false, 3000), (true, 600)] {
            send_frames(encrypted, batches).await;
        }
    }

    async fn send_frames(encrypted: bool, batches: u64) {
        let (write, read) = stream(encrypted).await;
        let link = Arc::new(link());
        let (_words, mut writer) = tokio::io::split(write);
        let writes = {
            let link = Arc::clone(&link);
            tokio::spawn(async move { link.pump(&mut writer).await })
        };
        let pushes = {
            let link = Arc::clone(&link);
            std::thread::spawn(move || {
                for n in 1..=batches {
                    // Occasionally send a message that is larger than the stream's buffers.
                    let bytes = if n % 500 == 0 { 128 << 10 } else { (n % 700) as usize };
                    assert!(link.push(batch(n, 1, bytes)));
                    if n % 16 == 0 {
                        std::thread::sleep(std::time::Duration::from_micros(200));
                    }
                }
            })
        };
        let frames = frames::Frames::<pb::PeerBatch>::new(1 << 30);
        let mut frames = tokio_util::codec::FramedRead::new(read, frames);
        let mut messages = 0;
        let mut last = 0;
        while messages < batches {
            let read = futures_util::StreamExt::next(&mut frames).await;
            let batch = read.expect("a frame").expect("a whole one");
            let sent_at = batch.heartbeat.unwrap().sent_at;
            assert!(sent_at > last, "{sent_at} after {last}");
            (messages, last) = (messages + batch.messages.len() as u64, sent_at);
        }
        assert_eq!((messages, last), (batches, batches));
        pushes.join().unwrap();
        writes.abort();
    }
}
