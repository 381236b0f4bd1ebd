//! The calls of [`Upkeep`] that 0.1.0 had on [`Client`]. They are hidden from the documentation, and stay so that
//! programs written for 0.1.0 compile.

use std::time::Duration;

use bytes::Bytes;
use eggs_proto::{InodeId, ShardId, pb};

use crate::error::Result;
use crate::types::Span;
use crate::upkeep::{BlockVerdict, Placement, Rewrite, Upkeep};
use crate::{Client, Directory};

#[doc(hidden)]
impl Client {
    pub async fn files_of_shard(
        &self,
        shard: ShardId,
        after: InodeId,
        limit: u32,
    ) -> Result<pb::ListFilesReply> {
        Upkeep::new(self).files_of_shard(shard, after, limit).await
    }

    pub async fn files_of_service(
        &self,
        shard: ShardId,
        service: u64,
        after: InodeId,
        limit: u32,
    ) -> Result<pb::ListServiceFilesReply> {
        Upkeep::new(self).files_of_service(shard, service, after, limit).await
    }

    pub async fn garbage_of_shard(
        &self,
        shard: ShardId,
        after: InodeId,
        limit: u32,
    ) -> Result<pb::ListGarbageReply> {
        Upkeep::new(self).garbage_of_shard(shard, after, limit).await
    }

    pub async fn span_of(&self, file: InodeId, offset: u64) -> Result<Option<Span>> {
        Upkeep::new(self).span_of(file, offset).await
    }

    pub async fn place_replacements(
        &self,
        shard: ShardId,
        places: Vec<pb::PlaceReplacements>,
    ) -> Result<Vec<Result<Placement>>> {
        Upkeep::new(self).place_replacements(shard, places).await
    }

    pub async fn swap_blocks(&self, shard: ShardId, swaps: Vec<pb::SwapBlocks>) -> Result<Vec<Result<()>>> {
        Upkeep::new(self).swap_blocks(shard, swaps).await
    }

    pub async fn abandon_placements(&self, shard: ShardId, placements: &[(u64, u64)]) -> Result<()> {
        Upkeep::new(self).abandon_placements(shard, placements).await
    }

    pub async fn record_scrub(&self, shard: ShardId, files: Vec<u64>) -> Result<()> {
        Upkeep::new(self).record_scrub(shard, files).await
    }

    pub async fn forget_garbage(&self, shard: ShardId, blocks: Vec<pb::ErasedBlock>) -> Result<()> {
        Upkeep::new(self).forget_garbage(shard, blocks).await
    }

    pub async fn rewrite(&self, file: InodeId, directory: &Directory) -> Result<Rewrite> {
        Upkeep::new(self).rewrite(file, directory).await
    }

    pub async fn read_block(
        &self,
        file: InodeId,
        span: &Span,
        index: usize,
        patience: Duration,
    ) -> Result<Vec<Bytes>> {
        Upkeep::new(self).read_block(file, span, index, patience).await
    }

    pub async fn write_placed(&self, placed: &pb::PlacedBlock, pieces: Vec<Bytes>) -> Result<Bytes, String> {
        Upkeep::new(self).write_placed(placed, pieces).await
    }

    pub async fn check_blocks(&self, blocks: Vec<pb::ExpectedBlock>) -> Vec<BlockVerdict> {
        Upkeep::new(self).check_blocks(blocks).await
    }

    pub async fn erase_blocks(&self, blocks: Vec<pb::EraseBlock>) -> Vec<Result<Bytes, String>> {
        Upkeep::new(self).erase_blocks(blocks).await
    }
}
