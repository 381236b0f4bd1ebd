//! Operations on single blocks, for repair programs: reading a whole block or reconstructing it from the
//! others, writing a block elsewhere, and checking or erasing blocks in batches.
//!
//! Memory use is one block (at most 128 MiB; 16 MiB with the default policies) and two rounds of
//! [`ROUND_BYTES`].

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use eggs_client_core::crc::{Crc, join};
use eggs_client_core::layout::Layout;
use eggs_client_core::read::FetchFailure;
use eggs_client_core::span::{Body, StoredSpan};
use eggs_client_core::write::WriteBlock;
use eggs_proto::{InodeId, ShardError, pb};
use futures_util::stream::{self, StreamExt};

use crate::contents::span_reader::{SpanReadTarget, SpanReader};
use crate::error::{ClientError, Result};
use crate::types::Span;
use crate::upkeep::Upkeep;

/// Total number of bytes, across all source blocks, that are fetched in one round to reconstruct part of a
/// block.
const ROUND_BYTES: usize = 8 << 20;
const ROUNDS_IN_FLIGHT: usize = 2;

fn layout_of(span: &Span) -> Option<Layout> {
    match StoredSpan::from_wire(span.clone()).ok()?.body {
        Body::Blocks { layout, .. } => Some(layout),
        Body::Zeros | Body::Inline(_) => None,
    }
}

/// The result of checking a block.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BlockVerdict {
    /// The block is present and intact.
    Right,
    /// The block service no longer has the block.
    Missing,
    /// The stored data differs from what was written.
    Corrupt,
    /// The block service cannot return the block, for example because the disk is lost.
    Refused(String),
    /// The block service did not respond.
    Unknown(String),
}

impl From<Result<(), FetchFailure>> for BlockVerdict {
    fn from(checked: Result<(), FetchFailure>) -> BlockVerdict {
        use eggs_client_core::read::Damage;
        match checked {
            Ok(()) => BlockVerdict::Right,
            Err(FetchFailure::Damaged(Damage::Missing)) => BlockVerdict::Missing,
            Err(FetchFailure::Damaged(Damage::Corrupt)) => BlockVerdict::Corrupt,
            Err(FetchFailure::Refused(why)) => BlockVerdict::Refused(why),
            Err(FetchFailure::Unreachable(why)) => BlockVerdict::Unknown(why),
        }
    }
}

impl Upkeep {
    /// Reads one whole block of a span, in pieces, either from its block service or by reconstructing it from
    /// the other blocks. Every cell is checked against the span's CRCs. Unresponsive block services are
    /// retried for `patience`.
    ///
    /// # Errors
    /// - [`ClientError::DataLost`] if too few of the other blocks exist.
    /// - [`ClientError::Unreachable`] if more blocks may be on block services that do not respond.
    pub async fn read_block(
        &self,
        file: InodeId,
        span: &Span,
        index: usize,
        patience: Duration,
    ) -> Result<Vec<Bytes>> {
        let corrupt = |what: String| ClientError::Corrupt { file, path: format!("inode {file}"), what };
        let span = Arc::new(StoredSpan::from_wire(span.clone()).map_err(|error| corrupt(error.to_string()))?);
        let Body::Blocks { layout, blocks } = &span.body else {
            return Err(ClientError::Invalid("the span has no blocks".to_owned()));
        };
        let block = blocks.get(index).ok_or_else(|| ClientError::Invalid(format!("no block {index}")))?;
        let cell = layout.cell_size() as u64;
        if join(block.cell_crcs.iter().map(|&crc| Crc::new(crc, cell))).value != block.crc {
            return Err(corrupt(format!("block {index}: its CRC does not match its cells")));
        }
        let stripes = layout.stripes();
        let step = (ROUND_BYTES / layout.stripe_size()).max(1);
        let rounds = (0..stripes)
            .step_by(step)
            .map(|from| SpanReadTarget::Block(index, from..stripes.min(from + step)));
        let reading =
            SpanReader { patience, ..SpanReader::new(&self.client, file, &format!("inode {file}")) };
        let mut rounds = stream::iter(rounds.collect::<Vec<_>>())
            .map(|wanted| reading.read(&span, wanted))
            .buffered(ROUNDS_IN_FLIGHT);
        let mut pieces = Vec::new();
        while let Some(round) = rounds.next().await {
            let changed = || ClientError::of(ShardError::Changed, format!("inode {file}"));
            pieces.extend(round?.ok_or_else(changed)?);
        }
        Ok(pieces)
    }

    /// Writes a block where the shard has placed it. Returns the proof once the block is durable. Fails
    /// immediately if the host is unresponsive.
    pub async fn write_placed(&self, placed: &pb::PlacedBlock, pieces: Vec<Bytes>) -> Result<Bytes, String> {
        let block = WriteBlock::placed(placed, 1);
        let shared = &self.client.shared;
        shared.unless_silent(block.service, shared.write_block(&block, &pieces)).await
    }

    /// Returns the disks of a slow host, if the span can do without that host.
    pub fn slow_disks(&self, span: &Span) -> Vec<u64> {
        layout_of(span).map(|layout| self.client.shared.slow_disks(layout)).unwrap_or_default()
    }

    /// Records that writing a block of the span to `disk` is taking far too long. Returns whether the disk's
    /// host is now among the [`Upkeep::slow_disks`].
    pub fn note_slow(&self, span: &Span, disk: eggs_proto::BlockServiceId) -> bool {
        layout_of(span).is_some_and(|layout| self.client.shared.note_slow(disk, layout))
    }

    /// Marks this client as a background client. Block services no longer count its requests as user traffic,
    /// and it pings less often.
    pub fn work_in_background(&self) {
        self.client.shared.is_upkeep.store(true, std::sync::atomic::Ordering::Relaxed);
        self.client.shared.connect_again();
    }

    /// Returns the load counters of the daemon that serves a disk, or `None` if it does not respond.
    pub async fn load_of(&self, disk: eggs_proto::BlockServiceId) -> Option<pb::BlockStatsReply> {
        let shared = &self.client.shared;
        let mut service = crate::contents::blocks::client(shared.map().service(disk)?.bulk.clone());
        let asking = service.stats(pb::BlockStatsRequest { header: Some(shared.header()) });
        let reply = tokio::time::timeout(shared.options.block_timeout, asking).await.ok()?;
        reply.ok().map(tonic::Response::into_inner)
    }

    /// Asks the block services to check blocks in place. The results are in the order of `blocks`.
    pub async fn check_blocks(&self, blocks: Vec<pb::ExpectedBlock>) -> Vec<BlockVerdict> {
        self.client.shared.check_many(blocks).await.into_iter().map(BlockVerdict::from).collect()
    }

    /// Erases blocks. Returns a proof of erasure or an error for each block, in the order of `blocks`.
    pub async fn erase_blocks(&self, blocks: Vec<pb::EraseBlock>) -> Vec<Result<Bytes, String>> {
        self.client.shared.erase_many(blocks).await
    }
}
