//! Sends a span's bytes once to a host that computes several of its blocks (ADR 0095).
//!
//! This module decides which blocks a host computes, and streams long spans. Short spans travel in batched writes
//! ([`blocks_many`](super::blocks_many)).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use eggs_client_core::encode::Encoded;
use eggs_client_core::fanout::{describe, saves_bytes, streamed_pieces};
use eggs_client_core::write::WriteBlock;
use eggs_proto::limits::SPAN_LAG_MAX;
use eggs_proto::pb;
use eggs_proto::pb::write_span_request::Part;
use eggs_wire::{bulk, reason};
use futures_util::{TryStreamExt as _, stream};
use tonic::{Code, Status};
use tracing::debug_span;

use crate::connection::peer::DaemonConnections;
use crate::connection::shared::ClientShared;
use crate::contents::blocks::no_answer_message;
use crate::error::block_error_message;
use crate::metrics::MeasuredRequestKind;

/// Time after which a daemon that could not compute blocks is tried again, in case it has been upgraded.
const OLD_DAEMON_PAUSE: Duration = Duration::from_secs(600);

/// The blocks of a span, divided by how they reach their hosts.
pub(super) struct FanoutSplit {
    /// For each host that receives the span's bytes, the blocks that it computes.
    pub computed: Vec<Vec<WriteBlock>>,
    /// The blocks that the client sends itself.
    pub sent: Vec<WriteBlock>,
}

/// The outcome of a call that writes several blocks.
pub(super) struct CallOutcome {
    pub blocks: Vec<WriteBlock>,
    /// One answer for each block. The answer is empty if the call failed before the host replied for that block.
    pub answers: Vec<pb::ProvenBlock>,
    pub failure: Option<CallFailure>,
}

pub(super) struct CallFailure {
    pub why: String,
    /// Whether the call timed out.
    pub is_late: bool,
}

impl CallFailure {
    fn new(why: impl Into<String>) -> CallFailure {
        CallFailure { why: why.into(), is_late: false }
    }
}

impl DaemonConnections {
    /// Records that the daemon cannot compute blocks, and returns the reason for the failure of the call.
    pub(super) fn note_lacks_fanout(&self) -> String {
        *self.lacked_fanout_at.lock() = Some(Instant::now());
        "the block service is too old to compute blocks".to_owned()
    }

    fn failure_of(&self, status: &Status) -> CallFailure {
        CallFailure::new(if status.code() == Code::Unimplemented {
            self.note_lacks_fanout()
        } else {
            reason(status)
        })
    }
}

impl ClientShared {
    /// Returns whether a host that stores `blocks` of the span's blocks should compute them.
    pub(super) fn fans_out(&self, peer: &DaemonConnections, span: &Encoded, blocks: usize) -> bool {
        // The feature level does not cover block services, so an upgraded cluster may still have an old one.
        let is_old = || peer.lacked_fanout_at.lock().is_some_and(|at| at.elapsed() < OLD_DAEMON_PAUSE);
        saves_bytes(span.layout, blocks)
            && self.cached_map().has_level_0_6_0
            && !peer.bulk.is_in_process()
            && !is_old()
    }

    /// Finds the blocks that their hosts should compute. Blocks that had to be placed again are always sent,
    /// because that indicates trouble with the disks.
    pub(super) fn split_for_fanout(
        &self,
        blocks: impl IntoIterator<Item = WriteBlock>,
        span: &Encoded,
    ) -> FanoutSplit {
        let map = self.cached_map();
        let mut split = FanoutSplit { computed: Vec::new(), sent: Vec::new() };
        let mut hosts = BTreeMap::<&str, (&DaemonConnections, Vec<WriteBlock>)>::new();
        for block in blocks {
            match map.service(block.service).filter(|_| block.attempt == 1 && !map.is_bucket(block.service)) {
                Some(peer) => hosts.entry(&peer.address).or_insert((peer, Vec::new())).1.push(block),
                None => split.sent.push(block),
            }
        }
        for (peer, blocks) in hosts.into_values() {
            if self.fans_out(peer, span, blocks.len()) {
                split.computed.push(blocks);
            } else {
                split.sent.extend(blocks);
            }
        }
        split
    }

    /// Streams a span to the host of `blocks`, once. The call may take any time as long as it makes progress.
    pub(super) async fn stream_span(
        self: &Arc<Self>,
        blocks: Vec<WriteBlock>,
        span: &Encoded,
    ) -> CallOutcome {
        let mut answers = vec![pb::ProvenBlock::default(); blocks.len()];
        let traced = debug_span!("span_write", blocks = blocks.len(), bytes = span.size);
        let writing = self.try_stream_span(&blocks, span, &mut answers);
        let failure = self.counters.measure(MeasuredRequestKind::BlockWrite, traced, writing).await.err();
        CallOutcome { blocks, answers, failure }
    }

    async fn try_stream_span(
        self: &Arc<Self>,
        blocks: &[WriteBlock],
        span: &Encoded,
        answers: &mut [pb::ProvenBlock],
    ) -> Result<(), CallFailure> {
        let map = self.map();
        let peer = blocks.first().and_then(|block| map.service(block.service));
        let peer = peer.ok_or_else(|| CallFailure::new("not in the cluster map"))?;
        let channel = peer.transfers.for_bytes(span.size);
        // All blocks count as being sent, so that other spans prefer other disks. The first guard counts the bytes.
        let guards: Vec<_> = blocks.iter().map(|block| self.begin_sending(block)).collect();
        let sending = &guards[0];
        let taken = Arc::clone(&sending.bytes);
        let start = pb::WriteSpanStart { header: Some(self.header()), fanout: Some(describe(span, blocks)) };
        let pieces = streamed_pieces(span).into_iter().map(move |piece| {
            taken.fetch_add(piece.len(), Ordering::Relaxed);
            Part::Data(piece)
        });
        let parts = std::iter::once(Part::Start(start)).chain(pieces);
        let messages = stream::iter(parts.map(|part| pb::WriteSpanRequest { part: Some(part) }));
        let call = async {
            let replies = bulk::call(channel.clone(), bulk::WRITE_SPAN, messages).await;
            let mut replies = replies.map_err(|status| peer.failure_of(&status))?;
            for _ in blocks {
                let reply = replies.try_next().await.map_err(|status| peer.failure_of(&status))?;
                self.take_reply(reply, blocks, answers)?;
            }
            // Wait for the end of the reply, because dropping it earlier would reset the HTTP/2 stream.
            let _ = replies.try_next().await;
            Ok(())
        };
        // One hung disk may stall the stream for `SPAN_LAG_MAX`, which must not fail the other blocks.
        let patience = self.options.block_timeout + SPAN_LAG_MAX;
        let stalled = || Err(CallFailure { why: no_answer_message(patience), is_late: true });
        sending.while_moving(call, &channel, patience).await.unwrap_or_else(stalled)
    }

    /// Stores the next reply of a streamed span as the answer for its block.
    fn take_reply(
        &self,
        reply: Option<pb::WriteSpanReply>,
        blocks: &[WriteBlock],
        answers: &mut [pb::ProvenBlock],
    ) -> Result<(), CallFailure> {
        let reply = reply.ok_or_else(|| CallFailure::new("fewer results than blocks"))?;
        if let Some(error) = &reply.error {
            return Err(CallFailure::new(block_error_message(error)));
        }
        let position = blocks.iter().position(|block| block.index == reply.index as usize);
        let position = position.ok_or_else(|| CallFailure::new("a result for another block"))?;
        answers[position] = reply.result.unwrap_or_default();
        self.count_written(&blocks[position], &answers[position]);
        Ok(())
    }
}

#[cfg(test)]
mod tests;
