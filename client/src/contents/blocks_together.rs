//! Writes the blocks of a short span with one call per host, because a call costs more than transferring such
//! small blocks.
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
use eggs_proto::{BlockError, ServiceError, pb};
use futures_util::future::{join_all, try_join_all};
use tokio::time::{Instant, timeout};
use tracing::debug_span;

use crate::SMALL_FILE_BYTES_MAX;
use crate::connection::shared::ClientShared;
use crate::contents::blocks::no_answer_message;
use crate::contents::blocks_many::REQUEST_BYTES_MAX;
use crate::contents::reader::join;
use crate::error::block_error_message;
use crate::metrics::MeasuredRequestKind;

/// Blocks that are sent to one host in a single call.
pub(crate) enum BlockBatch {
    Alone(WriteBlock),
    Together(Vec<WriteBlock>),
}

/// A block with its write proof, or the reason why the write failed.
pub(crate) type BlockWriteResult = (WriteBlock, Result<Bytes, String>);

impl ClientShared {
    /// Groups a span's blocks into calls. Blocks that had to be placed again are sent on their own, because
    /// that indicates trouble with the disks.
    pub fn parcels(&self, blocks: impl IntoIterator<Item = WriteBlock>, span: &Encoded) -> Vec<BlockBatch> {
        let map = self.cached_map();
        let is_short = u64::from(span.size) <= SMALL_FILE_BYTES_MAX;
        let mut parcels = Vec::new();
        let mut hosts = BTreeMap::<&str, Vec<WriteBlock>>::new();
        for block in blocks {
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
        let blocks = match parcel {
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
            BlockBatch::Together(blocks) => blocks,
        };
        let began = Instant::now();
        let answered = self.write_together(&blocks, span).await;
        let is_late = answered.is_err() && began.elapsed() >= self.options.block_timeout;
        let mut answers = answered.unwrap_or_default().into_iter();
        let ends = blocks.into_iter().map(|block| {
            let answer = answers.next().and_then(|answer| answer.result);
            async move {
                let written = match answer {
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
            let blocks = match parcel {
                BlockBatch::Alone(block) => vec![block],
                BlockBatch::Together(blocks) => blocks,
            };
            let answers = self.unless_silent(blocks[0].service, self.write_together(&blocks, span)).await?;
            Ok::<_, String>((blocks, answers))
        });
        let calls = try_join_all(calls.collect::<Vec<_>>());
        for (blocks, answers) in timeout(patience, calls).await.map_err(|_| no_answer_message(patience))?? {
            for (block, answer) in blocks.iter().zip(answers) {
                proofs[block.index] = match answer.result {
                    Some(Proven::Proof(proof)) => proof,
                    Some(Proven::Error(error)) => return Err(block_error_message(&error)),
                    None => return Err("empty reply".to_owned()),
                };
            }
        }
        Ok(proofs)
    }

    /// Writes blocks to one host in a single call, and returns a result for each block.
    async fn write_together(
        self: &Arc<Self>,
        blocks: &[WriteBlock],
        span: &Encoded,
    ) -> Result<Vec<pb::ProvenBlock>, String> {
        let map = self.map();
        let peer = blocks.first().and_then(|block| map.service(block.service));
        let peer = peer.ok_or_else(|| "not in the cluster map".to_owned())?;
        let whole = |block: &WriteBlock| pb::WholeBlock {
            block_service: block.service.0,
            block: block.block.0,
            crc: block.crc,
            certificate: block.certificate.clone(),
            data: join(span.slices(block.index)),
        };
        let writing = self.write_to_once(peer, blocks.iter().map(whole).collect());
        let traced = debug_span!("block_batch", address = %peer.address, blocks = blocks.len());
        let answers = self.counters.measure(MeasuredRequestKind::BlockWrite, traced, writing).await?;
        for (block, answer) in blocks.iter().zip(&answers) {
            if matches!(answer.result, Some(Proven::Proof(_))) {
                self.counters.block_bytes_written.add(block.size.into());
            }
        }
        Ok(answers)
    }
}

/// Returns whether the error is transient: the disk may accept the block a little later, or on another host.
fn is_transient(error: &pb::Error) -> bool {
    matches!(BlockError::from_code(error.code), Some(BlockError::Busy | BlockError::UnknownBlockService))
}
