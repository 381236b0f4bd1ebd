//! Writes blocks that this host computes from the bytes of a span (ADR 0095).
//!
//! A computed block takes the same path as a block that a client has sent: it needs its own certificate and
//! slot, and is compared with its CRC before it is stored (BL-17). A short span arrives whole in a batch
//! request, and a long span is streamed.

use std::time::Instant;

use bytes::{Bytes, BytesMut};
use eggs_client_core::fanout::{Fanout, FanoutError, expanded_bytes};
use eggs_proto::limits::{BLOCKS_PER_SPAN_MAX, CELL_BYTES_MIN, DATA_MESSAGE_BYTES, SPAN_LAG_MAX};
use eggs_proto::pb::write_span_request::Part;
use eggs_proto::{BlockError, mac, pb};
use futures_util::Stream;
use futures_util::future::{join_all, try_join};
use tokio::sync::mpsc;
use tokio::time::timeout;

use crate::batch::proven;
use crate::disk::Refusal;
use crate::limits::{BATCH_BYTES_MAX, TRANSFER_MAX};
use crate::service::{Service, reply_header};
use crate::telemetry;
use crate::transfer::{BlockWrite, WriterThread, next_message};

/// Capacity for a reply for each block and a final error, so that sending a reply never waits.
const REPLIES_MAX: usize = BLOCKS_PER_SPAN_MAX as usize + 1;

/// The name of a streamed write in the metrics.
const OPERATION: &str = "write_span";

fn malformed(what: impl Into<String>) -> Refusal {
    Refusal::new(BlockError::Malformed, what)
}

fn invalid_span(error: FanoutError) -> Refusal {
    malformed(error.to_string())
}

/// The spans of a batch request, with valid descriptions.
pub(crate) struct WholeSpans {
    spans: Vec<CheckedSpan>,
    /// The memory that must be reserved before the blocks are computed.
    pub bytes: usize,
}

struct CheckedSpan {
    fanout: Fanout,
    blocks: Vec<pb::FanoutBlock>,
    data: Bytes,
}

impl WholeSpans {
    pub fn check(spans: Vec<pb::WholeSpan>) -> Result<WholeSpans, Refusal> {
        let mut checked = WholeSpans { spans: Vec::new(), bytes: 0 };
        for span in spans {
            let described = span.fanout.unwrap_or_default();
            let fanout = Fanout::new(&described).map_err(invalid_span)?;
            // Even a tiny span needs its own coding matrix, so each block counts as at least one usual cell.
            let bytes_min = fanout.layout().blocks() * CELL_BYTES_MIN as usize;
            checked.bytes = checked.bytes.saturating_add(expanded_bytes(fanout.layout()).max(bytes_min));
            if checked.bytes > BATCH_BYTES_MAX {
                return Err(malformed(format!(
                    "spans with more than {BATCH_BYTES_MAX} bytes of blocks in one request"
                )));
            }
            checked.spans.push(CheckedSpan { fanout, blocks: described.blocks, data: span.data });
        }
        Ok(checked)
    }

    /// Returns the number of blocks to write.
    pub fn blocks(&self) -> usize {
        self.spans.iter().map(|span| span.blocks.len()).sum()
    }

    /// Computes the blocks of all spans, in order.
    pub fn into_blocks(self) -> Result<Vec<pb::WholeBlock>, Refusal> {
        let mut whole = Vec::with_capacity(self.blocks());
        for span in self.spans {
            let indexes: Vec<usize> = span.blocks.iter().map(|block| block.index as usize).collect();
            let contents = span.fanout.blocks(&span.data, &indexes).map_err(invalid_span)?;
            for (block, data) in span.blocks.into_iter().zip(contents) {
                let pb::FanoutBlock { block_service, block, crc, certificate, .. } = block;
                whole.push(pb::WholeBlock { block_service, block, crc, certificate, data });
            }
        }
        Ok(whole)
    }
}

impl Service {
    /// Writes blocks of a span from a start message followed by the span's rows. Replies for each block as soon
    /// as it is durable (BL-1) or has failed.
    pub(crate) fn write_span<S, E>(&self, messages: S) -> mpsc::Receiver<pb::WriteSpanReply>
    where
        S: Stream<Item = Result<pb::WriteSpanRequest, E>> + Unpin + Send + 'static,
    {
        let (sender, receiver) = mpsc::channel(REPLIES_MAX);
        let service = self.clone();
        // The task ends when all blocks have their results, or a deadline passes.
        tokio::spawn(async move {
            let begun = Instant::now();
            let replies = SpanReplies(sender);
            let result = service.try_write_span(messages, &replies, begun + TRANSFER_MAX).await;
            service.meter().blocks.record(begun.elapsed());
            telemetry::done(OPERATION, begun, result.as_ref().err());
            if let Err(refusal) = result {
                replies.reply(pb::WriteSpanReply { error: Some(refusal.into()), ..Default::default() });
            }
        });
        receiver
    }

    async fn try_write_span<S, E>(
        &self,
        mut messages: S,
        replies: &SpanReplies,
        deadline: Instant,
    ) -> Result<(), Refusal>
    where
        S: Stream<Item = Result<pb::WriteSpanRequest, E>> + Unpin,
    {
        let first = next_message(&mut messages, deadline).await?;
        let Some(Part::Start(start)) = first.and_then(|message| message.part) else {
            return Err(malformed("a write must begin with the description of the span"));
        };
        self.check_request(start.header.as_ref())?;
        let described = start.fanout.unwrap_or_default();
        let fanout = Fanout::new(&described).map_err(invalid_span)?;
        let begin = async |block: &pb::FanoutBlock| {
            let start = pb::WriteStart {
                header: start.header.clone(),
                block_service: block.block_service,
                block: block.block,
                size: fanout.layout().block_size(),
                crc: block.crc,
                certificate: block.certificate.clone(),
            };
            self.begin_write(&start).await
        };
        // No data is read before the blocks have their slots, so a waiting request holds no memory (BL-9).
        let begun = join_all(described.blocks.iter().map(begin).collect::<Vec<_>>()).await;
        let mut queues = Vec::new();
        let mut results = Vec::new();
        for (block, begun) in described.blocks.iter().zip(begun) {
            match begun {
                Ok(BlockWrite { pieces, thread }) => {
                    queues.push(BlockQueue { index: block.index as usize, pieces });
                    results.push(replies.send_outcome(block.index, thread, deadline));
                }
                Err(refusal) => replies.send(block.index, Err(refusal)),
            }
        }
        let data = SpanData { messages, unread: Bytes::new(), deadline };
        let replying = async {
            join_all(results).await;
            Ok(())
        };
        try_join(distribute(&fanout, data, queues), replying).await.map(drop)
    }
}

/// The queue to the thread that writes the block with this index.
struct BlockQueue {
    index: usize,
    pieces: mpsc::Sender<Bytes>,
}

impl BlockQueue {
    /// Queues the block's next piece. Returns `None` if the disk's thread has ended or is too far behind. The
    /// block is then left out, so that it cannot hold up the span's other blocks (BL-17).
    async fn push(self, piece: Bytes) -> Option<BlockQueue> {
        timeout(SPAN_LAG_MAX, self.pieces.send(piece)).await.ok()?.ok()?;
        Some(self)
    }
}

/// Reads the span row by row, and passes each block's pieces to its disk. Returns after the last byte, or once no
/// disk takes pieces any more.
async fn distribute<S, E>(
    fanout: &Fanout,
    mut data: SpanData<S>,
    mut queues: Vec<BlockQueue>,
) -> Result<(), Refusal>
where
    S: Stream<Item = Result<pb::WriteSpanRequest, E>> + Unpin,
{
    for row in fanout.rows() {
        if queues.is_empty() {
            return Ok(());
        }
        let mut received = Vec::with_capacity(row.ranges.len());
        for range in &row.ranges {
            received.push(data.take(range.len()).await?);
        }
        let indexes: Vec<usize> = queues.iter().map(|queue| queue.index).collect();
        let pieces = fanout.pieces(&row, received, &indexes).map_err(invalid_span)?;
        let pushes: Vec<_> = queues.into_iter().zip(pieces).map(|(queue, piece)| queue.push(piece)).collect();
        queues = join_all(pushes).await.into_iter().flatten().collect();
    }
    if data.unread.is_empty() {
        Ok(())
    } else {
        Err(Refusal::new(BlockError::WrongSize, "more bytes than the span has"))
    }
}

/// The bytes of a streamed span, which may arrive in chunks of any size.
struct SpanData<S> {
    messages: S,
    unread: Bytes,
    deadline: Instant,
}

impl<S, E> SpanData<S>
where
    S: Stream<Item = Result<pb::WriteSpanRequest, E>> + Unpin,
{
    /// Returns the next `length` bytes. They are copied only if they arrive in several chunks.
    async fn take(&mut self, length: usize) -> Result<Bytes, Refusal> {
        if self.unread.is_empty() && length > 0 {
            self.unread = self.next_chunk().await?;
        }
        if self.unread.len() >= length {
            return Ok(self.unread.split_to(length));
        }
        let mut gathered = BytesMut::with_capacity(length);
        while gathered.len() + self.unread.len() < length {
            gathered.extend_from_slice(&self.unread);
            self.unread = self.next_chunk().await?;
        }
        gathered.extend_from_slice(&self.unread.split_to(length - gathered.len()));
        Ok(gathered.freeze())
    }

    async fn next_chunk(&mut self) -> Result<Bytes, Refusal> {
        let message = next_message(&mut self.messages, self.deadline).await?;
        let message =
            message.ok_or_else(|| Refusal::new(BlockError::WrongSize, "fewer bytes than the span has"))?;
        match message.part {
            // An endless stream of empty chunks would occupy the write slots.
            Some(Part::Data(chunk)) if (1..=DATA_MESSAGE_BYTES).contains(&chunk.len()) => Ok(chunk),
            Some(Part::Data(_)) | None => Err(malformed("a write message is empty or too long")),
            Some(Part::Start(_)) => Err(malformed("a write must have only one start message")),
        }
    }
}

/// Sends the replies of one request.
struct SpanReplies(mpsc::Sender<pb::WriteSpanReply>);

impl SpanReplies {
    /// Waits for a block's thread, and sends its result. A hung disk's thread does not end, so the client's
    /// timeout applies to its block as it does to a block that was sent alone.
    async fn send_outcome(&self, index: u32, thread: WriterThread, deadline: Instant) {
        let outcome = thread.outcome(deadline).await.map_err(|refusal| match refusal.code {
            // The block is incomplete because `BlockQueue::push` has left it out.
            BlockError::WrongSize => Refusal::new(BlockError::Busy, "the disk cannot keep up"),
            _ => refusal,
        });
        self.send(index, outcome);
    }

    fn send(&self, index: u32, outcome: Result<mac::Mac, Refusal>) {
        if let Err(refusal) = &outcome {
            telemetry::refused(OPERATION, refusal);
        }
        self.reply(pb::WriteSpanReply { index, result: Some(proven(outcome)), ..Default::default() });
    }

    fn reply(&self, reply: pb::WriteSpanReply) {
        // This fails only if the client has disconnected.
        let _ = self.0.try_send(pb::WriteSpanReply { header: Some(reply_header()), ..reply });
    }
}
