//! The janitor's requests to the shards about files and blocks: listing them, placing copies and swapping
//! them in, and recording what was checked and erased. Nearly all of them require the cluster secret.

use eggs_proto::limits::BATCH_OPS_MAX;
use eggs_proto::pb::{write_op, write_result};
use eggs_proto::{InodeId, ShardId, Time, pb};
use futures_util::future::BoxFuture;

use crate::error::{ClientError, Refusal, Result, if_found};
use crate::types::Span;
use crate::upkeep::Upkeep;

/// An unfinished (eden) file that contains new copies of blocks, which will become blocks of a span.
pub use pb::EdenReply as Placement;

impl Upkeep {
    /// Lists the published files of a shard after `after`, living or dead, sorted by id.
    pub async fn files_of_shard(
        &self,
        shard: ShardId,
        after: InodeId,
        limit: u32,
    ) -> Result<pb::ListFilesReply> {
        let op = pb::ListFiles { after_file: after.0, limit, uncopied_since: None };
        let page = self.client.shared.ask_shard(shard, op).await?;
        follows(after, page.files.iter().map(|file| file.file), page.more)?;
        Ok(page)
    }

    /// Lists the published files of a shard that have a span with no copy in a bucket, and whose spans date
    /// from `since` or later. Continue after the page's `looked_at`.
    pub async fn uncopied_of_shard(
        &self,
        shard: ShardId,
        since: Time,
        after: InodeId,
        limit: u32,
    ) -> Result<pb::ListFilesReply> {
        let op = pb::ListFiles { after_file: after.0, limit, uncopied_since: Some(since.0) };
        let page = self.client.shared.ask_shard(shard, op).await?;
        follows(after, page.more.then_some(page.looked_at).into_iter(), page.more)?;
        Ok(page)
    }

    /// Lists the published files of a shard that have under-spread spans (with blocks that share a failure
    /// domain) of the given shape, sorted by id.
    pub async fn files_of_shape(
        &self,
        shard: ShardId,
        shape: pb::Shape,
        after: InodeId,
        limit: u32,
    ) -> Result<pb::ListUnderSpreadReply> {
        let op = pb::ListUnderSpread { shape: Some(shape), after_file: after.0, limit };
        let page = self.client.shared.ask_shard(shard, op).await?;
        follows(after, page.files.iter().copied(), page.more)?;
        Ok(page)
    }

    /// Lists a page of the files of a shard whose contents wait in the metadata, sorted by id.
    pub async fn waiting_files(&self, shard: ShardId, after: InodeId) -> Result<pb::ListWaitingReply> {
        let page = self.client.shared.ask_shard(shard, pb::ListWaiting { after_file: after.0 }).await?;
        follows(after, page.files.iter().map(|waiting| waiting.file), page.more)?;
        Ok(page)
    }

    /// Moves the contents of a page of waiting files to blocks. Returns the size or the error of each file,
    /// in any order.
    pub fn move_to_blocks(&self, files: Vec<pb::WaitingFile>) -> BoxFuture<'_, Result<Vec<Result<u64>>>> {
        Box::pin(self.client.move_to_blocks(files))
    }

    /// Lists the files of a shard that have blocks on a block service.
    pub async fn files_of_service(
        &self,
        shard: ShardId,
        service: u64,
        after: InodeId,
        limit: u32,
    ) -> Result<pb::ListServiceFilesReply> {
        let list =
            pb::ListServiceFiles { block_service: service, after_file: after.0, limit, with_reserved: false };
        self.list_service_files(shard, list).await
    }

    /// Works like [`Upkeep::files_of_service`], but takes the whole request.
    pub async fn list_service_files(
        &self,
        shard: ShardId,
        list: pb::ListServiceFiles,
    ) -> Result<pb::ListServiceFilesReply> {
        let after = InodeId(list.after_file);
        let page = self.client.shared.ask_shard(shard, list).await?;
        follows(after, page.files.iter().map(|file| file.file), page.more)?;
        Ok(page)
    }

    /// Lists the blocks and the references to shared data (loans) of a shard that are no longer needed.
    pub async fn garbage_of_shard(
        &self,
        shard: ShardId,
        op: pb::ListGarbage,
    ) -> Result<pb::ListGarbageReply> {
        let page = self.client.shared.ask_shard(shard, op).await?;
        let last = page.blocks.last().map(|block| block.file).max(page.loans.last().map(|loan| loan.file));
        if page.more && last.unwrap_or(0).max(page.looked_at) <= op.after_file {
            return Err(ClientError::protocol("a page of files to garbage-collect is out of order"));
        }
        Ok(page)
    }

    /// Returns the spans of a file that is being written. The last span may be in progress, in which case
    /// some of its blocks do not exist yet.
    pub async fn spans_in_writing(&self, file: InodeId) -> Result<Vec<Span>> {
        self.client.spans_of(file, true).await
    }

    /// Returns the span that contains the byte at `offset`, or `None` if there is no such span or the file no
    /// longer exists. With the cluster secret, this also works for a file that is being written.
    pub async fn span_of(&self, file: InodeId, offset: u64) -> Result<Option<Span>> {
        let in_writing = self.client.shared.options.secret.is_some();
        let op = pb::GetSpans { file: file.0, offset, limit: 1, in_writing, knows_pieces: true };
        let page = if_found(self.client.shared.ask_about(file, op).await)?;
        Ok(page.and_then(|page| page.spans.into_iter().next()))
    }

    /// Asks the shard to choose disks for new copies of blocks, for spans of files on that shard. Returns a
    /// result for each request. Hosts that this client has found unresponsive get a copy only if no other
    /// host can accept it.
    pub async fn place_replacements(
        &self,
        shard: ShardId,
        places: Vec<pb::PlaceReplacements>,
    ) -> Result<Vec<Result<Placement>>> {
        let silent = self.client.shared.silent_disks();
        let mut avoiding = places.clone();
        avoiding.iter_mut().for_each(|place| place.avoid.extend(&silent));
        let mut results = self.place(shard, avoiding).await?;
        for (place, result) in places.into_iter().zip(&mut results) {
            if !silent.is_empty()
                && result.as_ref().is_err_and(|error| error.refusal() == Some(Refusal::NoSpace))
                && let Some(again) = self.place(shard, vec![place]).await?.pop()
            {
                *result = again;
            }
        }
        Ok(results)
    }

    async fn place(
        &self,
        shard: ShardId,
        places: Vec<pb::PlaceReplacements>,
    ) -> Result<Vec<Result<Placement>>> {
        let files: Vec<u64> = places.iter().map(|place| place.file).collect();
        let ops = places.into_iter().map(write_op::Op::PlaceReplacements).collect();
        let results = self.write_ops(shard, ops).await?;
        let placed = |(result, file): (pb::WriteResult, u64)| match result.result {
            Some(write_result::Result::Eden(placement)) => Ok(placement),
            other => Err(refusal(other, file)),
        };
        Ok(results.into_iter().zip(files).map(placed).collect())
    }

    /// Replaces blocks with their copies.
    pub async fn swap_blocks(&self, shard: ShardId, swaps: Vec<pb::SwapBlocks>) -> Result<Vec<Result<()>>> {
        let edens: Vec<u64> = swaps.iter().map(|swap| swap.eden).collect();
        let ops = swaps.into_iter().map(write_op::Op::SwapBlocks).collect();
        let results = self.write_ops(shard, ops).await?;
        Ok(results.into_iter().zip(edens).map(|(result, eden)| done(result, eden)).collect())
    }

    /// Abandons copies that will not be swapped in.
    pub async fn abandon_placements(&self, shard: ShardId, placements: &[(u64, u64)]) -> Result<()> {
        let abandon =
            |&(file, cookie): &(u64, u64)| write_op::Op::AbandonEden(pb::AbandonEden { file, cookie });
        self.write_ops(shard, placements.iter().map(abandon).collect()).await?;
        Ok(())
    }

    /// Records that every block of these files was checked and is intact. Files that were deleted in the
    /// meantime are ignored.
    pub async fn record_scrub(&self, shard: ShardId, files: Vec<u64>) -> Result<()> {
        let ops = files
            .chunks(BATCH_OPS_MAX)
            .map(|files| write_op::Op::RecordScrub(pb::RecordScrub { files: files.to_vec() }));
        for result in self.write_ops(shard, ops.collect()).await? {
            done(result, 0)?;
        }
        Ok(())
    }

    /// Notifies a shard that these blocks were erased, and supplies the proofs.
    pub async fn forget_garbage(&self, shard: ShardId, blocks: Vec<pb::ErasedBlock>) -> Result<()> {
        let ops = blocks.chunks(BATCH_OPS_MAX).map(|blocks| {
            write_op::Op::ForgetGarbage(pb::ForgetGarbage { blocks: blocks.to_vec(), loans: Vec::new() })
        });
        for result in self.write_ops(shard, ops.collect()).await? {
            done(result, 0)?;
        }
        Ok(())
    }

    async fn write_ops(&self, shard: ShardId, ops: Vec<write_op::Op>) -> Result<Vec<pb::WriteResult>> {
        if ops.is_empty() {
            return Ok(Vec::new());
        }
        self.client.shared.shard_write(shard, ops).await
    }
}

fn done(result: pb::WriteResult, file: u64) -> Result<()> {
    match result.result {
        Some(write_result::Result::Error(_)) | None => Err(refusal(result.result, file)),
        Some(_) => Ok(()),
    }
}

fn refusal(result: Option<write_result::Result>, file: u64) -> ClientError {
    match result {
        Some(write_result::Result::Error(error)) => {
            ClientError::from_shard(&error, format_args!("inode {}", InodeId(file)))
        }
        _ => ClientError::other_reply("write"),
    }
}

/// Checks that a page continues where the previous page ended.
pub(super) fn follows(after: InodeId, ids: impl Iterator<Item = u64>, more: bool) -> Result<()> {
    let mut last = after.0;
    for id in ids {
        if id <= last {
            return Err(ClientError::protocol("a page of files is out of order"));
        }
        last = id;
    }
    if more && last == after.0 {
        return Err(ClientError::protocol("a page of files is empty, but is not the last one"));
    }
    Ok(())
}
