//! Reads the intact parts of a damaged file.
//!
//! Each range is first read in the usual way. Only a range that fails is fetched again cell by cell, and a
//! corrupt cell page by page.
//!
//! Memory: [`BATCHES_IN_FLIGHT`] batches, each with one stripe and its parity.

use std::collections::BTreeSet;
use std::fs::File;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use eggs_client_core::crc::Crc;
use eggs_client_core::pieces::{Extent, SpanRange};
use eggs_client_core::read::{BadBlock, CellPart, Damage, DamagedStripe, Fetch, FetchFailure, SalvageGoal};
use eggs_client_core::span::StoredSpan;
use eggs_proto::InodeId;
use eggs_proto::limits::CLASS_CLOUD;
use futures_util::future::{BoxFuture, join_all};
use futures_util::{StreamExt as _, stream};

use super::{FileReader, join};
use crate::contents::local_file::{self, blocking};
use crate::contents::resolver::{BATCH_BYTES, ContentChunk, Resolver};
use crate::error::{ClientError, Result};

const BATCHES_IN_FLIGHT: usize = 3;
const PAGES_IN_FLIGHT: usize = 8;
/// Number of attempts per fetch. One retry keeps a broken connection or a busy disk from counting as damage.
const FETCH_TRIES: u32 = 2;

/// A range of a span, with its bytes if they are readable.
type SpanPart = (Range<u32>, Option<Bytes>);

/// The next bytes of a damaged file.
#[derive(Debug)]
enum Salvaged {
    Read(ContentChunk),
    /// The length of an unreadable range.
    Missing(u64),
}

impl FileReader {
    /// Writes every readable byte of the file to `output`, and zeros in place of unreadable bytes. Returns
    /// the ranges of those zeros, in order. `progress` gets the bytes written so far.
    ///
    /// A corrupt byte on a disk makes the 4 KiB around it unreadable. Bytes that exist only on offline disks
    /// count as unreadable.
    ///
    /// # Errors
    /// Fails if the metadata cannot be read, or `output` cannot be written.
    pub fn salvage_to_file<'a>(
        &'a self,
        output: File,
        progress: &'a mut (dyn FnMut(u64) + Send),
    ) -> BoxFuture<'a, Result<Vec<Range<u64>>>> {
        Box::pin(async move {
            let output = Arc::new(output);
            let size = self.size();
            let mut batches = stream::iter((0..size).step_by(BATCH_BYTES as usize))
                .map(|start| self.resolver().salvage(start..size.min(start.saturating_add(BATCH_BYTES))))
                .buffered(BATCHES_IN_FLIGHT);
            let mut sum = Crc::default();
            let mut missing: Vec<Range<u64>> = Vec::new();
            while let Some(batch) = batches.next().await {
                let mut pieces = Vec::new();
                let mut offset = sum.length;
                for part in batch? {
                    let chunk = match part {
                        Salvaged::Read(chunk) => chunk,
                        Salvaged::Missing(length) => {
                            match missing.last_mut() {
                                Some(last) if last.end == offset => last.end += length,
                                _ => missing.push(offset..offset + length),
                            }
                            ContentChunk::Hole(length)
                        }
                    };
                    let bytes = chunk.into_bytes();
                    offset += bytes.len() as u64;
                    pieces.push(bytes);
                }
                let output = output.clone();
                let wrote = blocking(move || local_file::write_all(&output, &pieces, sum)).await?;
                sum = wrote.map_err(|error| self.on_output(error))?;
                progress(sum.length);
            }
            if missing.is_empty() {
                self.open.check_crc(sum.value)?;
            }
            Ok(missing)
        })
    }
}

impl Resolver {
    /// Returns the bytes of a range that come before its first unreadable page.
    pub(super) async fn read_prefix(&self, range: Range<u64>) -> Result<Vec<ContentChunk>> {
        let parts = self.salvage_extents(range, SalvageGoal::Prefix).await?;
        let read = |part| match part {
            Salvaged::Read(chunk) => Some(chunk),
            Salvaged::Missing(_) => None,
        };
        Ok(parts.into_iter().map_while(read).collect())
    }

    fn salvage(&self, range: Range<u64>) -> BoxFuture<'_, Result<Vec<Salvaged>>> {
        Box::pin(async move {
            match self.read_unless_damaged(range.clone()).await? {
                Some(chunks) => Ok(chunks.into_iter().map(Salvaged::Read).collect()),
                None => self.salvage_extents(range, SalvageGoal::Everything).await,
            }
        })
    }

    /// Reads a range. Returns `None` if the range is damaged, or on offline disks.
    async fn read_unless_damaged(&self, range: Range<u64>) -> Result<Option<Vec<ContentChunk>>> {
        match self.read(range).await {
            Ok(chunks) => Ok(Some(chunks)),
            Err(ClientError::DataLost { .. }) => Ok(None),
            Err(error) if error.is_lender_gone() => Ok(None),
            // If the whole cluster is offline, the salvage must fail instead of writing zeros.
            Err(ClientError::Unreachable { .. }) => {
                self.reading.client.stat_inode(self.reading.file).await.map(|_| None)
            }
            Err(error) => Err(error),
        }
    }

    /// Reads a range whose usual read has failed, one extent at a time.
    fn salvage_extents(&self, whole: Range<u64>, goal: SalvageGoal) -> BoxFuture<'_, Result<Vec<Salvaged>>> {
        Box::pin(async move {
            let mut parts = Vec::new();
            let mut start = whole.start;
            while start < whole.end {
                let known = parts.len();
                let extent = match self.extents(start..whole.end, 1).await {
                    Err(error) if error.is_lender_gone() => None,
                    extents => extents?.into_iter().next(),
                };
                let end = match &extent {
                    Some(extent) => start + extent.length(),
                    None => self.piece_end(start).await?.min(whole.end),
                };
                match extent {
                    None => parts.push(Salvaged::Missing(end - start)),
                    Some(Extent::Hole(length)) => parts.push(Salvaged::Read(ContentChunk::Hole(length))),
                    Some(Extent::Stored(stored)) => {
                        let chunks = if (start..end) == whole {
                            None
                        } else {
                            self.read_unless_damaged(start..end).await?
                        };
                        match chunks {
                            Some(chunks) => parts.extend(chunks.into_iter().map(Salvaged::Read)),
                            None => parts.extend(self.salvage_span(&stored, goal).await),
                        }
                    }
                }
                let has_gap = parts[known..].iter().any(|part| matches!(part, Salvaged::Missing(_)));
                if goal == SalvageGoal::Prefix && has_gap {
                    break;
                }
                start = end;
            }
            Ok(parts)
        })
    }

    /// Returns the end offset of the shared range (piece) that contains `offset`.
    async fn piece_end(&self, offset: u64) -> Result<u64> {
        let pieces = self.ask(|catalog| catalog.pieces(self.reading.file)).await?;
        let mut ends = pieces.iter().map(|piece| piece.start.length + piece.sum.length);
        Ok(ends.find(|&end| end > offset).unwrap_or(u64::MAX))
    }

    /// Salvages a range from the blocks of its span, and then the gaps from the span's copy in a bucket.
    async fn salvage_span(&self, stored: &SpanRange, goal: SalvageGoal) -> Vec<Salvaged> {
        let mut parts: Vec<SpanPart> = vec![(stored.range.clone(), None)];
        for span in std::iter::once(&stored.span).chain(&stored.span.copy) {
            for (range, bytes) in std::mem::take(&mut parts) {
                match bytes {
                    Some(bytes) => parts.push((range, Some(bytes))),
                    None => parts.extend(self.salvage_blocks(stored.file, span, range, goal).await),
                }
            }
        }
        let salvaged = |(range, bytes): SpanPart| match bytes {
            Some(bytes) => Salvaged::Read(ContentChunk::Bytes(bytes, None)),
            None => Salvaged::Missing(range.len() as u64),
        };
        parts.into_iter().map(salvaged).collect()
    }

    /// Salvages a range from the blocks of one span, and returns parts that cover the range. `file` is the
    /// span's owner.
    async fn salvage_blocks(
        &self,
        file: InodeId,
        span: &StoredSpan,
        range: Range<u32>,
        goal: SalvageGoal,
    ) -> Vec<SpanPart> {
        let mut parts: Vec<SpanPart> = Vec::new();
        let mut absent_blocks = BTreeSet::new();
        for mut stripe in DamagedStripe::all(span, &range) {
            let mut fetches = stripe.cell_fetches();
            fetches.retain(|fetch| !absent_blocks.contains(&fetch.index));
            let cells = join_all(fetches.iter().map(|fetch| self.fetch_cell(*fetch))).await;
            for (Fetch { index, service, block, .. }, cell) in fetches.into_iter().zip(cells) {
                match cell {
                    Ok(cell) => stripe.add_cell(index, &join(cell)),
                    Err(FetchFailure::Damaged(damage @ Damage::Corrupt)) => {
                        self.reading.client.shared.report(file, &BadBlock { index, service, block, damage });
                        // Buckets have no per-page checksums.
                        if span.storage_class != CLASS_CLOUD {
                            self.fetch_pages(&mut stripe, index).await;
                        }
                    }
                    Err(_) => drop(absent_blocks.insert(index)),
                }
            }
            stripe.pages(&range, goal).into_iter().for_each(|page| push_joining_gaps(&mut parts, page));
            if goal == SalvageGoal::Prefix && parts.iter().any(|(_, bytes)| bytes.is_none()) {
                break;
            }
        }
        let covered = parts.last().map_or(range.start, |(last, _)| last.end);
        if covered < range.end {
            push_joining_gaps(&mut parts, (covered..range.end, None));
        }
        parts
    }

    async fn fetch_cell(&self, fetch: Fetch) -> Result<Vec<Bytes>, FetchFailure> {
        let shared = &self.reading.client.shared;
        for _ in 1..FETCH_TRIES {
            match shared.fetch_block(fetch).await {
                Err(FetchFailure::Unreachable(_)) => {}
                answer => return answer,
            }
        }
        shared.fetch_block(fetch).await
    }

    async fn fetch_pages(&self, stripe: &mut DamagedStripe<'_>, index: usize) {
        let mut pages = stream::iter(stripe.page_fetches(index))
            .map(|part| async move { (part, self.fetch_page(&part).await) })
            .buffer_unordered(PAGES_IN_FLIGHT);
        while let Some((part, page)) = pages.next().await {
            if let Some(page) = page {
                stripe.add_page(&part, page);
            }
        }
    }

    async fn fetch_page(&self, part: &CellPart) -> Option<Bytes> {
        let shared = &self.reading.client.shared;
        for _ in 0..FETCH_TRIES {
            if let Ok(Some(page)) =
                tokio::time::timeout(shared.options.block_timeout, shared.fetch_part(part)).await
            {
                return Some(page);
            }
        }
        None
    }
}

fn push_joining_gaps(parts: &mut Vec<SpanPart>, part: SpanPart) {
    match (parts.last_mut(), part) {
        (Some((gap, None)), (range, None)) => gap.end = range.end,
        (_, part) => parts.push(part),
    }
}
