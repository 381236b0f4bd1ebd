//! Writes several blocks of a span with one call per host. For a short span, a call costs more than transferring
//! its small blocks. For a span of any length, a host that takes enough of its blocks computes them itself
//! ([`blocks_fanout`](super::blocks_fanout)).
//!
//! The combined call is only an optimization. Any block without a definite result is then written on its own.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use eggs_client_core::encode::Encoded;
use eggs_client_core::slow_hosts::{CallEnd, CompletedCall, is_long};
use eggs_client_core::write::WriteBlock;
use eggs_proto::pb::proven_block::Result as Proven;
use eggs_proto::{BlockError, BlockServiceId, ServiceError, pb};
use futures_util::future::{join_all, try_join_all};
use tokio::time::{Instant, timeout};
use tracing::debug_span;

use crate::SMALL_FILE_BYTES_MAX;
use crate::connection::shared::ClientShared;
use crate::contents::blocks::no_answer_message;
use crate::contents::blocks_fanout::{CallFailure, CallOutcome, FanoutSplit};
use crate::contents::blocks_many::{Parcel, REQUEST_BYTES_MAX, fits_message};
use crate::error::block_error_message;
use crate::metrics::MeasuredRequestKind;

/// Blocks that are sent to one host in a single call.
pub(crate) enum BlockBatch {
    Alone(WriteBlock),
    /// Blocks of a short span, in one message.
    Together(Vec<WriteBlock>),
    /// Blocks that the host computes from a stream of the span's bytes.
    Streamed(Vec<WriteBlock>),
}

impl BlockBatch {
    fn first_disk(&self) -> BlockServiceId {
        match self {
            BlockBatch::Alone(block) => block.service,
            BlockBatch::Together(blocks) | BlockBatch::Streamed(blocks) => blocks[0].service,
        }
    }
}

/// A block with its write proof, or the reason why the write failed.
pub(crate) type BlockWriteResult = (WriteBlock, Result<Bytes, String>);

impl ClientShared {
    /// Groups a span's blocks into calls. Blocks that had to be placed again are sent on their own, because
    /// that indicates trouble with the disks.
    pub fn parcels(&self, blocks: impl IntoIterator<Item = WriteBlock>, span: &Encoded) -> Vec<BlockBatch> {
        let map = self.cached_map();
        let is_short = u64::from(span.size) <= SMALL_FILE_BYTES_MAX;
        let FanoutSplit { computed, sent } = self.split_for_fanout(blocks, span);
        let batch = if is_short && fits_message(span) { BlockBatch::Together } else { BlockBatch::Streamed };
        let mut parcels: Vec<BlockBatch> = computed.into_iter().map(batch).collect();
        let mut hosts = BTreeMap::<&str, Vec<WriteBlock>>::new();
        for block in sent {
            let may_share = is_short && block.attempt == 1 && !map.is_bucket(block.service);
            let host = map.service(block.service).filter(|_| may_share);
            let together = host.map(|peer| hosts.entry(&peer.address).or_default());
            match together.filter(|together| (together.len() + 1) * block.size as usize <= REQUEST_BYTES_MAX)
            {
                Some(together) => together.push(block),
                None => parcels.push(BlockBatch::Alone(block)),
            }
        }
        parcels.extend(hosts.into_values().filter(|blocks| !blocks.is_empty()).map(BlockBatch::Together));
        parcels
    }

    /// Writes each block of a batch (parcel), with the same retries as [`ClientShared::write_block`]. A slow
    /// disk delays the other blocks for its host, but does not make them fail.
    pub async fn write_parcel(self: &Arc<Self>, parcel: BlockBatch, span: &Encoded) -> Vec<BlockWriteResult> {
        let outcome = match parcel {
            BlockBatch::Alone(block) => {
                let began = self.elapsed();
                let written = self.write_block(&block, &span.slices(block.index)).await;
                if written.is_ok() && !is_long(span.layout) {
                    let call = CompletedCall {
                        bytes: block.size,
                        began,
                        ended: self.elapsed(),
                        end: CallEnd::Answered,
                    };
                    self.short_write_ended(&[block.service], call);
                }
                return vec![(block, written)];
            }
            BlockBatch::Together(blocks) => self.write_together(blocks, span).await,
            BlockBatch::Streamed(blocks) => Box::pin(self.stream_span(blocks, span)).await,
        };
        let is_late = outcome.failure.is_some_and(|failure| failure.is_late);
        let ends = outcome.blocks.into_iter().zip(outcome.answers).map(|(block, answer)| {
            async move {
                let written = match answer.result {
                    Some(Proven::Proof(proof)) => Ok(proof),
                    Some(Proven::Error(error)) if !is_transient(&error) => Err(block_error_message(&error)),
                    // The batched call timed out, so the healthy disks have their blocks by now. Resend this
                    // block without retrying busy errors, because a hung disk reports that it is still busy
                    // with the block. If only the network is slow, the single block may take any time as long
                    // as it makes progress.
                    _ if is_late => {
                        self.write_block_unless_busy(&block, &span.slices(block.index), Duration::ZERO).await
                    }
                    _ => self.write_block(&block, &span.slices(block.index)).await,
                };
                (block, written)
            }
        });
        join_all(ends.collect::<Vec<_>>()).await
    }

    /// Tries once to write all blocks of a span, and gives up at the first failure. Returns the proofs in
    /// order.
    pub async fn write_without_retry(
        self: &Arc<Self>,
        blocks: Vec<WriteBlock>,
        span: &Encoded,
        patience: Duration,
    ) -> Result<Vec<Bytes>, String> {
        let _turn = self.write_limit.acquire().await;
        let mut proofs = vec![Bytes::new(); blocks.len()];
        let calls = self.parcels(blocks, span).into_iter().map(|parcel| async move {
            let disk = parcel.first_disk();
            let writing = async {
                let outcome = match parcel {
                    BlockBatch::Alone(block) => self.write_together(vec![block], span).await,
                    BlockBatch::Together(blocks) => self.write_together(blocks, span).await,
                    BlockBatch::Streamed(blocks) => Box::pin(self.stream_span(blocks, span)).await,
                };
                match outcome.failure {
                    Some(failure) => Err(failure.why),
                    None => Ok(outcome.blocks.into_iter().zip(outcome.answers)),
                }
            };
            self.unless_silent(disk, writing).await
        });
        let calls = try_join_all(calls.collect::<Vec<_>>());
        for answers in timeout(patience, calls).await.map_err(|_| no_answer_message(patience))?? {
            for (block, answer) in answers {
                proofs[block.index] = match answer.result {
                    Some(Proven::Proof(proof)) => proof,
                    Some(Proven::Error(error)) => return Err(block_error_message(&error)),
                    None => return Err("empty reply".to_owned()),
                };
            }
        }
        Ok(proofs)
    }

    /// Writes blocks to one host in a single message.
    async fn write_together(self: &Arc<Self>, blocks: Vec<WriteBlock>, span: &Encoded) -> CallOutcome {
        let began = Instant::now();
        let parcel = Parcel { span, blocks };
        let answered = async {
            let map = self.map();
            let peer = map.service(parcel.first_disk()).ok_or_else(|| "not in the cluster map".to_owned())?;
            let writing = self.write_to_once(peer, std::slice::from_ref(&parcel));
            let traced = debug_span!("block_batch", address = %peer.address, blocks = parcel.blocks.len());
            self.counters.measure(MeasuredRequestKind::BlockWrite, traced, writing).await
        };
        match answered.await {
            Ok(answers) => CallOutcome { blocks: parcel.blocks, answers, failure: None },
            Err(why) => {
                let is_late = began.elapsed() >= self.options.block_timeout;
                let answers = vec![pb::ProvenBlock::default(); parcel.blocks.len()];
                CallOutcome { blocks: parcel.blocks, answers, failure: Some(CallFailure { why, is_late }) }
            }
        }
    }
}

/// Returns whether the error is transient: the disk may accept the block a little later, or on another host.
fn is_transient(error: &pb::Error) -> bool {
    matches!(BlockError::from_code(error.code), Some(BlockError::Busy | BlockError::UnknownBlockService))
}
