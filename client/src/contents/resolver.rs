//! Locates and reads the bytes of files, in their own spans or through their shared ranges (pieces). Fetches
//! the metadata that a [`Catalog`] needs, and retries if blocks have moved or a source file was deleted.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::{Bytes, BytesMut};
use eggs_client_core::crc::Crc;
use eggs_client_core::pieces::{Catalog, Extent, Lack, Need, PieceError, SpanRange, reads};
use eggs_client_core::span::StoredSpan;
use eggs_proto::limits::PAGE_ENTRIES_MAX;
use eggs_proto::{InodeId, ShardError, ShardId, pb};
use futures_util::future::BoxFuture;
use futures_util::{FutureExt, StreamExt, TryStreamExt, stream};
use parking_lot::Mutex;

use crate::contents::span_reader::SpanReader;
use crate::error::{ClientError, Result};

/// Maximum number of times that a read restarts because its bytes have moved.
const MOVES_MAX: u32 = 8;
/// Maximum number of concurrent shard requests, or span reads, in one call.
const IN_FLIGHT: usize = 8;
/// Maximum number of extents in one lookup.
pub(crate) const EXTENTS_MAX: usize = 256;
/// Batch size for callers that do not keep the bytes that they read.
pub(crate) const BATCH_BYTES: u64 = 8 << 20;

/// Ranges of files that are still to be read.
pub(crate) type Ranges = VecDeque<(InodeId, Range<u64>)>;

/// A part of the result of a read.
#[derive(Debug)]
pub(crate) enum ContentChunk {
    /// Bytes, with their CRC if they are a whole cell that has been verified against that CRC.
    Bytes(Bytes, Option<u32>),
    Hole(u64),
}

impl ContentChunk {
    pub fn length(&self) -> u64 {
        match self {
            ContentChunk::Bytes(bytes, _) => bytes.len() as u64,
            ContentChunk::Hole(length) => *length,
        }
    }

    pub fn sum(&self) -> Crc {
        match self {
            ContentChunk::Bytes(bytes, Some(crc)) => Crc::new(*crc, bytes.len() as u64),
            ContentChunk::Bytes(bytes, None) => Crc::of(bytes),
            ContentChunk::Hole(length) => Crc::of_zeros(*length),
        }
    }

    pub fn into_bytes(self) -> Bytes {
        match self {
            ContentChunk::Bytes(bytes, _) => bytes,
            ContentChunk::Hole(length) => BytesMut::zeroed(length as usize).freeze(),
        }
    }
}

/// Performs the reads of one open file. Later versions of that file may share its cache of spans and shared
/// ranges (the catalog).
#[derive(Debug, Clone)]
pub(crate) struct Resolver {
    pub reading: SpanReader,
    pub catalog: Arc<Mutex<Catalog>>,
}

enum AttemptError {
    /// The cached metadata (the catalog) is out of date. The error is returned if the retries run out.
    Stale(ClientError),
    Failed(ClientError),
}

type Attempt<T = ()> = Result<T, AttemptError>;

impl Resolver {
    /// Runs a query on the cache of spans and shared ranges (the catalog), fetching missing metadata until
    /// the query succeeds.
    pub async fn ask<T>(&self, mut question: impl FnMut(&mut Catalog) -> Result<T, Lack>) -> Result<T> {
        if self.reading.moved.swap(false, Ordering::Relaxed) {
            self.catalog.lock().forget();
        }
        self.catalog.lock().trim();
        let mut moves = 0;
        loop {
            let needs = match question(&mut self.catalog.lock()) {
                Ok(answer) => return Ok(answer),
                Err(Lack::Corrupt(error)) => return Err(self.reading.corrupt(error.to_string())),
                Err(Lack::Needs(needs)) => needs,
            };
            if let Err(setback) = self.supply(needs).await {
                self.recover(setback, &mut moves)?;
            }
        }
    }

    /// The first extents of a range of the open file.
    pub async fn extents(&self, range: Range<u64>, limit: usize) -> Result<Vec<Extent>> {
        let ranges = [(self.reading.file, range)];
        self.ask(|catalog| catalog.extents(&ranges, limit)).await
    }

    /// Returns the first extents of ranges that are about to be read. Unlike [`Resolver::extents`], this uses
    /// the spans that were prefetched under a read delegation, whose blocks may have moved.
    pub async fn extents_to_read(
        &self,
        ranges: &[(InodeId, Range<u64>)],
        limit: usize,
    ) -> Result<Vec<Extent>> {
        self.ask(|catalog| {
            let extents = catalog.extents(ranges, limit);
            if let Err(Lack::Needs(needs)) = &extents
                && let [Need::Spans { file, .. }] = needs[..]
                && self.reading.uses_cache
                && let Some(spans) = self.reading.client.shared.cached_spans(file)
            {
                // If the catalog rejects the spans, the second query reports what must be requested.
                let _rejected =
                    catalog.add_spans(file, 0, pb::GetSpansReply { spans, more: false, own_size: None });
                return catalog.extents(ranges, limit);
            }
            extents
        })
        .await
    }

    /// The CRC of the first `length` bytes of the open file.
    pub async fn sum(&self, length: u64) -> Result<Crc> {
        self.ask(|catalog| catalog.sum(self.reading.file, length)).await
    }

    /// Returns the spans, in any file, that store a range of the open file. Each span appears once, in order
    /// of first use.
    pub async fn spans(&self, mut range: Range<u64>) -> Result<Vec<(InodeId, Arc<StoredSpan>)>> {
        let mut spans = Vec::new();
        let mut seen = BTreeSet::new();
        while !range.is_empty() {
            for extent in self.extents(range.clone(), EXTENTS_MAX).await? {
                range.start += extent.length();
                if let Extent::Stored(SpanRange { file, span, .. }) = extent
                    && seen.insert((file, span.offset))
                {
                    spans.push((file, span));
                }
            }
        }
        Ok(spans)
    }

    /// Reads a range of the open file, and adds its bytes to `sum` as they come.
    pub async fn read_sum(&self, range: Range<u64>, sum: &mut Crc) -> Result<()> {
        let mut ranges = Ranges::from([(self.reading.file, range)]);
        while !ranges.is_empty() {
            for chunk in self.read_some(&mut ranges, BATCH_BYTES).await? {
                *sum = sum.then(chunk.sum());
            }
        }
        Ok(())
    }

    pub async fn has_pieces(&self) -> Result<bool> {
        Ok(!self.ask(|catalog| catalog.pieces(self.reading.file)).await?.is_empty())
    }

    /// Reads a range that lies inside the open file.
    pub async fn read(&self, range: Range<u64>) -> Result<Vec<ContentChunk>> {
        let mut ranges = Ranges::from([(self.reading.file, range)]);
        let mut read = Vec::new();
        while !ranges.is_empty() {
            read.extend(self.read_some(&mut ranges, u64::MAX).await?);
        }
        Ok(read)
    }

    /// Reads up to `bytes_max` bytes, not counting holes, from the start of `ranges`, and removes the part
    /// that was read from `ranges`.
    pub fn read_some<'a>(
        &'a self,
        ranges: &'a mut Ranges,
        bytes_max: u64,
    ) -> BoxFuture<'a, Result<Vec<ContentChunk>>> {
        Box::pin(async move {
            let mut moves = 0;
            loop {
                let mut extents = self.extents_to_read(ranges.make_contiguous(), EXTENTS_MAX).await?;
                shorten(&mut extents, bytes_max);
                match self.fetch(&extents).await {
                    Ok(chunks) => {
                        advance(ranges, extents.iter().map(Extent::length).sum());
                        return Ok(chunks);
                    }
                    Err(setback) => self.recover(setback, &mut moves)?,
                }
            }
        })
    }

    fn recover(&self, setback: AttemptError, moves: &mut u32) -> Result<()> {
        *moves += 1;
        match setback {
            AttemptError::Stale(_) if *moves <= MOVES_MAX => self.catalog.lock().forget(),
            AttemptError::Stale(error) | AttemptError::Failed(error) => return Err(error),
        }
        Ok(())
    }

    async fn fetch(&self, extents: &[Extent]) -> Attempt<Vec<ContentChunk>> {
        let mut contents = vec![Vec::new(); extents.len()];
        let fetches =
            stream::iter(reads(extents)).map(|read| async move { (self.read_span(&read.bytes).await, read) });
        let mut fetches = fetches.buffer_unordered(IN_FLIGHT);
        while let Some((bytes, read)) = fetches.next().await {
            read.distribute(&bytes?, &mut contents);
        }
        let mut chunks = Vec::new();
        for (extent, bytes) in extents.iter().zip(contents) {
            match extent {
                Extent::Hole(length) => chunks.push(ContentChunk::Hole(*length)),
                Extent::Stored(SpanRange { span, range, .. }) => {
                    let mut offset = range.start as usize;
                    for piece in bytes {
                        let crc = span.cell_crc(offset, piece.len());
                        offset += piece.len();
                        chunks.push(ContentChunk::Bytes(piece, crc));
                    }
                }
            }
        }
        Ok(chunks)
    }

    async fn read_span(&self, bytes: &SpanRange) -> Attempt<Vec<Bytes>> {
        let is_lender = bytes.file != self.reading.file;
        let reading = SpanReader { file: bytes.file, is_lender, ..self.reading.clone() };
        let read = reading.read_through_cache(&bytes.span, bytes.range.clone()).await;
        let moving =
            || reading.corrupt(format!("the blocks at offset {} keep being relocated", bytes.span.offset));
        read.map_err(AttemptError::Failed)?.ok_or_else(|| AttemptError::Stale(moving()))
    }

    fn supply(&self, needs: Vec<Need>) -> BoxFuture<'_, Attempt> {
        let (mut unopened, mut requests) = (BTreeMap::<ShardId, Vec<u64>>::new(), Vec::new());
        for need in needs {
            match need {
                Need::File(file) => unopened.entry(file.shard()).or_default().push(file.0),
                Need::Pieces { file, offset } => requests.push(self.get_pieces(file, offset).boxed()),
                Need::Spans { file, offset } => requests.push(self.get_spans(file, offset).boxed()),
                Need::Cell(cell) => requests.push(Box::pin(async move {
                    let bytes = self.read_span(&cell.bytes).await?.concat();
                    self.catalog.lock().add_cell(cell, &bytes);
                    Ok(())
                })),
            }
        }
        requests.extend(unopened.into_iter().map(|(shard, files)| self.open(shard, files).boxed()));
        stream::iter(requests).buffer_unordered(IN_FLIGHT).try_collect().boxed()
    }

    /// Opens as many of the files as fit in one reply.
    async fn open(&self, shard: ShardId, files: Vec<u64>) -> Attempt {
        let page = self.reading.client.open_page(shard, &files).await;
        let page = page.map_err(|error| AttemptError::Failed(error.on(&self.reading.what)))?;
        for (file, opened) in files.into_iter().map(InodeId).zip(page) {
            match (&opened.error, &opened.attributes) {
                (Some(error), _) => return Err(self.refused(file, ClientError::from_shard(error, file))),
                (None, None) => return Err(self.refused(file, ClientError::not_found(file))),
                (None, Some(_)) => {
                    self.catalog.lock().add_file(file, opened).map_err(|error| self.unusable(&error))?;
                }
            }
        }
        Ok(())
    }

    async fn get_pieces(&self, file: InodeId, offset: u64) -> Attempt {
        let request = pb::GetPieces { file: file.0, offset, limit: PAGE_ENTRIES_MAX };
        let page = self.reading.client.shared.ask_about(file, request).await;
        let page = page.map_err(|error| self.refused(file, error))?;
        self.catalog.lock().add_pieces(file, offset, &page).map_err(|error| self.unusable(&error))
    }

    async fn get_spans(&self, file: InodeId, offset: u64) -> Attempt {
        let page =
            self.reading.client.span_page(file, offset).await.map_err(|error| self.refused(file, error))?;
        self.catalog.lock().add_spans(file, offset, page).map_err(|error| self.unusable(&error))
    }

    /// Classifies an error from a shard. An error about a source file (lender) means that the catalog is
    /// stale: the source can be deleted once the file that shares its data is restriped, and the access
    /// ticket for the source can expire.
    fn refused(&self, file: InodeId, error: ClientError) -> AttemptError {
        if (error.is_not_found() || error.is_outside_grants()) && file != self.reading.file {
            AttemptError::Stale(ClientError::of(ShardError::NoLender, &self.reading.what))
        } else {
            AttemptError::Failed(error.on(&self.reading.what))
        }
    }

    fn unusable(&self, error: &PieceError) -> AttemptError {
        let corrupt = self.reading.corrupt(error.to_string());
        if matches!(error, PieceError::Restriped(_)) {
            AttemptError::Stale(corrupt)
        } else {
            AttemptError::Failed(corrupt)
        }
    }
}

/// Truncates the extents after `bytes` stored bytes, not counting holes.
fn shorten(extents: &mut Vec<Extent>, mut bytes: u64) {
    extents.retain_mut(|extent| {
        let has_room = bytes > 0;
        if let Extent::Stored(SpanRange { range, .. }) = extent {
            let length = bytes.min(range.len() as u64);
            (range.end, bytes) = (range.start + length as u32, bytes - length);
        }
        has_room
    });
}

fn advance(ranges: &mut Ranges, mut bytes: u64) {
    while let Some((_, first)) = ranges.front_mut() {
        let Some(rest) = bytes.checked_sub(first.end - first.start) else {
            first.start += bytes;
            return;
        };
        bytes = rest;
        ranges.pop_front();
    }
}
