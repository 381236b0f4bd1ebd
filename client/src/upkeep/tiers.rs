//! Moves single spans between disks, buckets and layouts, and finds objects that belong to no file.
//!
//! Memory use is one span while it is copied, or the ids of one shard's objects while they are compared.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::BytesMut;
use eggs_client_core::layout::Storage;
use eggs_client_core::read::{BadBlock, Damage};
use eggs_client_core::span::StoredSpan;
use eggs_proto::limits::PAGE_ENTRIES_MAX;
use eggs_proto::pb::swap_span::Change;
use eggs_proto::pb::{change_export, write_op};
use eggs_proto::{BlockId, BlockServiceId, InodeId, ShardError, ShardId, flags, pb};

use crate::contents::blocks;
use crate::contents::eden::{EdenFile, PreparedSpan, SpareBuffers};
use crate::contents::span_reader::{SpanReadTarget, SpanReader};
use crate::error::{ClientError, Result, block_error_message, if_found};
use crate::names::by_path;
use crate::types::Span;
use crate::upkeep::{BlockVerdict, Upkeep};
use crate::{Client, Directory, FsckFinding};

/// Number of bytes of a span that are read in one request.
const READ_BYTES: u32 = 8 << 20;
/// Maximum number of unknown objects that are reported.
const SUSPECTS_MAX: usize = 100_000;

/// # Administration: buckets
impl Client {
    /// Lists all buckets, and reports block objects that belong to no file, up to a limit. Requires the
    /// cluster secret.
    pub async fn unknown_objects(&self) -> Result<Vec<FsckFinding>> {
        let mut findings = Vec::new();
        for bucket in
            self.cluster_map().await?.block_services.iter().filter(|info| flags::is_bucket(info.flags))
        {
            let found = |object: pb::ListedObject| {
                let place = format!("{}/blocks/{}", bucket.path, object.name.escape_debug());
                let message = format!("this object of {} bytes belongs to no file", object.size);
                findings.extend((findings.len() < SUSPECTS_MAX).then(|| FsckFinding {
                    invariant: "TI-2".to_owned(),
                    place,
                    message,
                }));
            };
            Upkeep::new(self).unknown_objects(BlockServiceId(bucket.id), found).await?;
        }
        Ok(findings)
    }
}

impl Upkeep {
    /// Copies a span that is on disks to a bucket. `beside` can be any directory.
    pub async fn copy_to_bucket(&self, file: InodeId, span: &Span, beside: &Directory) -> Result<()> {
        let storage = Storage::object(span.size).map_err(ClientError::protocol)?;
        let eden = self.store_again(file, span, storage, beside).await?;
        eden.give_blocks(file, span.offset, Change::Add).await
    }

    /// Replaces the bucket object of a span with blocks on disks.
    pub async fn return_to_disks(&self, file: InodeId, span: &Span, storage: Storage) -> Result<()> {
        // Use the default policies, which do not spill to a bucket.
        let beside = self.client.directory_with(InodeId::ROOT, pb::Policies::default(), "/")?;
        let eden = self.store_again(file, span, storage, &beside).await?;
        eden.give_blocks(file, span.offset, Change::ToDisks).await
    }

    /// Re-encodes a span whose layout is chosen automatically (a fitted span). The shard may choose a wider
    /// or stronger layout than `to`, but no other layout.
    pub async fn refit(&self, file: InodeId, span: &Span, to: pb::SpanLayout) -> Result<()> {
        let stored = StoredSpan::from_wire(span.clone()).map_err(ClientError::protocol)?;
        let (storage, first_block) = stored.refitted(to).map_err(ClientError::protocol)?;
        let beside = self.client.directory_with(InodeId::ROOT, pb::Policies::default(), "/")?;
        let eden = self.store_again(file, span, storage, &beside).await?;
        let change = |blocks| Change::Refit(pb::Refit { blocks: Some(blocks), first_block: first_block.0 });
        eden.give_blocks(file, span.offset, change).await
    }

    /// Reads a span, and starts writing it to an eden file (unpublished file).
    async fn store_again(
        &self,
        file: InodeId,
        span: &Span,
        storage: Storage,
        beside: &Directory,
    ) -> Result<EdenFile> {
        let bytes = self.read_span(file, span).await?;
        let coding = tokio::task::spawn_blocking(move || {
            PreparedSpan::blocks(bytes, storage, &mut SpareBuffers::default())
        });
        let prepared = coding.await.map_err(ClientError::protocol)??;
        // The temporary (eden) file must be on the same shard as the original file.
        let beside = Directory { inode: file, ..beside.clone() };
        let mut eden =
            EdenFile::new(&beside, format!("inode {file}, stored again").into(), Default::default());
        eden.push(prepared, &mut SpareBuffers::default()).await?;
        Ok(eden)
    }

    /// Drops a span from the disks if its copy in the bucket is intact, and otherwise drops the copy. Returns
    /// whether the span has left the disks. `is_doubted` means that damage was reported in the bucket, so the
    /// copy is read first.
    pub async fn drop_from_disks(&self, file: InodeId, span: &Span, is_doubted: bool) -> Result<bool> {
        let Some(object) = span.sized_blocks().last().filter(|_| span.copy_block().is_some()).map(expected)
        else {
            return Ok(false);
        };
        let verdict = match self.check_blocks(vec![object]).await.pop() {
            Some(BlockVerdict::Right) if is_doubted => Some(self.read_object(file, span).await),
            verdict => verdict,
        };
        match verdict {
            Some(BlockVerdict::Right) => {
                self.swap_span(file, span, Change::DropDisks(object.block)).await.map(|()| true)
            }
            Some(BlockVerdict::Missing | BlockVerdict::Corrupt) => {
                self.drop_copy(file, span, 0).await.map(|()| false)
            }
            Some(BlockVerdict::Refused(why) | BlockVerdict::Unknown(why)) => Err(unreachable(why)),
            None => Err(ClientError::other_reply("check")),
        }
    }

    /// Recovers a span that was lost on the disks, by reading its whole bucket copy and keeping only that
    /// copy. Returns false if the span has no copy.
    pub async fn fall_back_on_copy(&self, file: InodeId, span: &Span) -> Result<bool> {
        let Some((copy, object)) = span.copy().zip(span.copy_block()) else { return Ok(false) };
        self.read_span(file, &copy).await?;
        self.swap_span(file, span, Change::DropDisks(object.block)).await.map(|()| true)
    }

    /// Verifies the bucket object of a span by reading it, since a block check sees only its size. A span
    /// without an object counts as intact.
    pub async fn read_object(&self, file: InodeId, span: &Span) -> BlockVerdict {
        let Some(object) = span.copy().or_else(|| span.is_object().then(|| span.clone())) else {
            return BlockVerdict::Right;
        };
        match self.read_span(file, &object).await {
            Ok(_) => BlockVerdict::Right,
            Err(ClientError::DataLost { .. }) => BlockVerdict::Corrupt,
            Err(error) => BlockVerdict::Unknown(error.to_string()),
        }
    }

    /// Drops the bucket copy of a span if at most `missing` of its blocks on disks are unreadable. Reports
    /// the damaged blocks.
    pub async fn drop_copy(&self, file: InodeId, span: &Span, missing: usize) -> Result<()> {
        let Some(object) = span.copy_block() else { return Ok(()) };
        let blocks =
            span.sized_blocks().filter(|(block, _)| *block != object).map(expected).collect::<Vec<_>>();
        let mut unread = 0;
        for (index, verdict) in self.check_blocks(blocks.clone()).await.into_iter().enumerate() {
            unread += usize::from(!matches!(verdict, BlockVerdict::Right));
            let damage = match verdict {
                BlockVerdict::Missing => Damage::Missing,
                BlockVerdict::Corrupt => Damage::Corrupt,
                _ => continue,
            };
            let service = BlockServiceId(blocks[index].block_service);
            let block = BlockId(blocks[index].block);
            self.client.shared.report(file, &BadBlock { index, service, block, damage });
        }
        if unread > missing {
            return Err(unreachable(format!("the disks of inode {file}, so its copy in the bucket is kept")));
        }
        self.swap_span(file, span, Change::DropCopy(object.block)).await
    }

    pub(super) async fn swap_span(&self, file: InodeId, span: &Span, change: Change) -> Result<()> {
        let op =
            write_op::Op::SwapSpan(pb::SwapSpan { file: file.0, offset: span.offset, change: Some(change) });
        by_path::done(self.client.shared.write_one(file, op).await?, &format_args!("inode {file}"))
    }

    async fn read_span(&self, file: InodeId, span: &Span) -> Result<BytesMut> {
        let reading = SpanReader::new(&self.client, file, &format!("inode {file}"));
        let span = Arc::new(
            StoredSpan::from_wire(span.clone()).map_err(|error| reading.corrupt(error.to_string()))?,
        );
        // Reserve extra capacity for the padding.
        let mut bytes = BytesMut::with_capacity(span.size as usize + (span.size as usize / 32).max(8 << 10));
        for from in (0..span.size).step_by(READ_BYTES as usize) {
            let read =
                reading.read(&span, SpanReadTarget::Bytes(from..span.size.min(from + READ_BYTES))).await?;
            let changed = || ClientError::of(ShardError::Changed, format!("inode {file}"));
            read.ok_or_else(changed)?.iter().for_each(|piece| bytes.extend_from_slice(piece));
        }
        Ok(bytes)
    }

    pub async fn exports(&self) -> Result<Vec<pb::Export>> {
        self.client.list_exports().await
    }

    /// Records the state of an export to a bucket after one of its runs (rounds).
    pub async fn report_export(&self, export: pb::Export) -> Result<()> {
        self.client.change_export(change_export::Change::Report(export)).await.map(drop)
    }

    /// Calls `found` with each block object in a bucket that belongs to no file and is not garbage.
    async fn unknown_objects(
        &self,
        bucket: BlockServiceId,
        mut found: impl FnMut(pb::ListedObject) + Send,
    ) -> Result<()> {
        let mut page = String::new();
        let mut shard = None;
        let mut known = BTreeSet::new();
        let mut suspects = Vec::new();
        loop {
            let listed = self.list_blocks(bucket, &[], page).await?;
            for object in listed.objects {
                let Some(block) = u64::from_str_radix(&object.name, 16)
                    .ok()
                    .filter(|id| format!("{id:016x}") == object.name)
                else {
                    found(object);
                    continue;
                };
                let of_block = ShardId(block.to_be_bytes()[0]);
                if shard != Some(of_block) {
                    self.confirm(bucket, shard.replace(of_block), &mut suspects, &mut found).await?;
                    known = self.blocks_of_shard(of_block, bucket).await?.0;
                }
                if !known.contains(&block) && suspects.len() < SUSPECTS_MAX {
                    suspects.push((BlockId(block), object));
                }
            }
            page = listed.next_page;
            if page.is_empty() {
                return self.confirm(bucket, shard, &mut suspects, &mut found).await;
            }
        }
    }

    /// Rechecks objects that appear to belong to no file, with both the shard and the bucket, because objects
    /// may have been written after their shard was queried, or erased after they were listed.
    async fn confirm(
        &self,
        bucket: BlockServiceId,
        shard: Option<ShardId>,
        suspects: &mut Vec<(BlockId, pb::ListedObject)>,
        found: &mut (impl FnMut(pb::ListedObject) + Send),
    ) -> Result<()> {
        let Some(shard) = shard.filter(|_| !suspects.is_empty()) else { return Ok(()) };
        let known = self.blocks_of_shard(shard, bucket).await?.0;
        suspects.retain(|(block, _)| !known.contains(&block.0));
        let expected = |(block, _): &(BlockId, _)| pb::ExpectedBlock {
            block_service: bucket.0,
            block: block.0,
            size: 0,
            crc: 0,
        };
        let verdicts = self.check_blocks(suspects.iter().map(expected).collect()).await;
        let there = suspects.drain(..).zip(verdicts).filter(|(_, verdict)| *verdict != BlockVerdict::Missing);
        there.for_each(|((_, object), _)| found(object));
        Ok(())
    }

    /// Lists one page of the objects in a bucket, or of the blocks within `ranges` on a disk.
    #[doc(hidden)]
    pub async fn list_blocks(
        &self,
        service: BlockServiceId,
        ranges: &[pb::BlockIdRange],
        page: String,
    ) -> Result<pb::ListObjectsReply> {
        let shared = &self.client.shared;
        let peer = shared
            .map()
            .service(service)
            .cloned()
            .ok_or_else(|| unreachable(format!("{service} is not in the cluster map")))?;
        let request = pb::ListObjectsRequest {
            header: Some(shared.header()),
            block_service: service.0,
            page,
            ranges: ranges.to_vec(),
        };
        let reply = blocks::client(peer.bulk)
            .list(request)
            .await
            .map_err(|status| unreachable(eggs_wire::reason(&status)))?;
        let mut reply = reply.into_inner();
        reply.error.take().map_or(Ok(reply), |error| Err(unreachable(block_error_message(&error))))
    }

    /// Returns the blocks that a shard has on a disk or bucket, and whether the set is complete: the garbage
    /// of a large file is listed only in part. Garbage is listed last, because blocks of files can become
    /// garbage, but never the reverse.
    pub async fn blocks_of_shard(
        &self,
        shard: ShardId,
        service: BlockServiceId,
    ) -> Result<(BTreeSet<u64>, bool)> {
        let mut unlisted = BTreeMap::new();
        let mut after = Some(InodeId::NULL);
        let mut known = BTreeSet::new();
        while let Some(from) = after {
            let page = self.files_of_service(shard, service.0, from, PAGE_ENTRIES_MAX).await?;
            after = page.files.last().filter(|_| page.more).map(|last| InodeId(last.file));
            for file in page.files {
                let spans = if_found(self.spans_in_writing(InodeId(file.file)).await)?.unwrap_or_default();
                if spans.is_empty() && (file.published || file.expired) {
                    unlisted.insert(file.file, file.blocks);
                }
                let blocks = spans.iter().flat_map(Span::all_blocks);
                known
                    .extend(blocks.filter(|block| block.block_service == service.0).map(|block| block.block));
            }
        }
        let mut list = pb::ListGarbage::default();
        loop {
            let page = self.garbage_of_shard(shard, list).await?;
            let there = page.blocks.iter().filter(|garbage| garbage.block_service == service.0);
            for garbage in there {
                known.insert(garbage.block);
                unlisted.entry(garbage.file).and_modify(|blocks| *blocks = blocks.saturating_sub(1));
            }
            let Some(last) = page.blocks.last().filter(|_| page.more) else {
                return Ok((known, unlisted.values().all(|&blocks| blocks == 0)));
            };
            list.after_file = last.file;
        }
    }
}

fn expected((block, size): (&pb::Block, u32)) -> pb::ExpectedBlock {
    pb::ExpectedBlock { block_service: block.block_service, block: block.block, size, crc: block.crc }
}

fn unreachable(tried: String) -> ClientError {
    ClientError::Unreachable { tried, after: std::time::Duration::ZERO }
}
