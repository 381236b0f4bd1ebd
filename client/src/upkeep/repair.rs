//! Single blocks, for programs that repair: reads one whole or computes it from the others, writes one
//! elsewhere, checks many, and erases many.
//!
//! Memory: a block (at most 128 MiB; with the default policies 16 MiB) and two rounds of [`ROUND_BYTES`].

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

use crate::contents::span_reader::{SpanReader, Wanted};
use crate::error::{ClientError, Result};
use crate::types::Span;
use crate::upkeep::Upkeep;

/// Bytes fetched at once to compute a part of a block, from all blocks together.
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
    /// The block is there, and right.
    Right,
    /// The block service does not have the block any more.
    Missing,
    /// What is there is not what was written.
    Corrupt,
    /// The block service cannot give the block, for example because the disk is lost.
    Refused(String),
    /// There was no answer.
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
    /// Reads one whole block of a span, in pieces: from where it is, or computed from the others. Every cell
    /// is checked against the span's CRCs. Block services that do not answer are tried again for `patience`.
    ///
    /// # Errors
    /// [`ClientError::DataLost`] if too few of the other blocks are there, [`ClientError::Unreachable`] if
    /// more may be on block services that do not answer.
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
        let rounds =
            (0..stripes).step_by(step).map(|from| Wanted::Block(index, from..stripes.min(from + step)));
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

    /// Writes a block where the shard has placed it. Returns the proof once the block is durable. Fails at once if the host is silent.
    pub async fn write_placed(&self, placed: &pb::PlacedBlock, pieces: Vec<Bytes>) -> Result<Bytes, String> {
        let block = WriteBlock::placed(placed, 1);
        let shared = &self.client.shared;
        shared.unless_silent(block.service, shared.write_block(&block, &pieces)).await
    }

    /// The disks of a slow host, if the span can do without it.
    pub fn slow_disks(&self, span: &Span) -> Vec<u64> {
        layout_of(span).map(|layout| self.client.shared.slow_disks(layout)).unwrap_or_default()
    }

    /// A block of the span takes far too long to reach a disk. Returns whether its host is among the [`Upkeep::slow_disks`] now.
    pub fn note_slow(&self, span: &Span, disk: eggs_proto::BlockServiceId) -> bool {
        layout_of(span).is_some_and(|layout| self.client.shared.note_slow(disk, layout))
    }

    /// From now on, block services do not count the requests of this client as those of users, and it pings less often.
    pub fn work_in_background(&self) {
        self.client.shared.is_upkeep.store(true, std::sync::atomic::Ordering::Relaxed);
        self.client.shared.connect_again();
    }

    /// The counts of the daemon that has a disk. `None` if it does not answer.
    pub async fn load_of(&self, disk: eggs_proto::BlockServiceId) -> Option<pb::BlockStatsReply> {
        let shared = &self.client.shared;
        let mut service = crate::contents::blocks::client(shared.map().service(disk)?.bulk.clone());
        let asking = service.stats(pb::BlockStatsRequest { header: Some(shared.header()) });
        let reply = tokio::time::timeout(shared.options.block_timeout, asking).await.ok()?;
        reply.ok().map(tonic::Response::into_inner)
    }

    /// Has blocks checked where they are. The results are in the order of the blocks.
    pub async fn check_blocks(&self, blocks: Vec<pb::ExpectedBlock>) -> Vec<BlockVerdict> {
        self.client.shared.check_many(blocks).await.into_iter().map(BlockVerdict::from).collect()
    }

    /// Erases blocks. Returns the proof of each, or why there is none, in the order of the blocks.
    pub async fn erase_blocks(&self, blocks: Vec<pb::EraseBlock>) -> Vec<Result<Bytes, String>> {
        self.client.shared.erase_many(blocks).await
    }
}
