//! Resolves a file's shared ranges (pieces) to the spans that store their bytes, and coalesces the reads of
//! those spans.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use eggs_proto::InodeId;

use super::catalog::PendingFetches;
use super::{Catalog, HOPS_MAX, Lack, PieceError, Source, touched};
use crate::span::{Body, StoredSpan};

/// Maximum length of a coalesced read, including the bytes between its extents.
const JOINED_BYTES_MAX: u32 = 8 << 20;

/// A byte range of one span, relative to the start of the span.
#[derive(Debug, Clone)]
pub struct SpanRange {
    /// The file that the span belongs to.
    pub file: InodeId,
    pub span: Arc<StoredSpan>,
    pub range: Range<u32>,
}

/// A range of a file that is either stored contiguously or is a hole.
#[derive(Debug, Clone)]
pub enum Extent {
    Hole(u64),
    Stored(SpanRange),
}

impl Extent {
    pub fn length(&self) -> u64 {
        match self {
            Extent::Hole(length) => *length,
            Extent::Stored(stored) => stored.range.len() as u64,
        }
    }

    pub fn stored(&self) -> Option<&SpanRange> {
        match self {
            Extent::Hole(_) => None,
            Extent::Stored(stored) => Some(stored),
        }
    }
}

struct ExtentSearch<'a> {
    catalog: &'a mut Catalog,
    extents: Vec<Extent>,
    needs: PendingFetches,
    /// Number of further extents that the search may return. A range with missing metadata counts as one
    /// extent.
    remaining: usize,
}

impl Catalog {
    /// Returns the first extents of the given file ranges, in order, up to `limit` extents.
    pub fn extents(&mut self, ranges: &[(InodeId, Range<u64>)], limit: usize) -> Result<Vec<Extent>, Lack> {
        let mut search = ExtentSearch {
            catalog: self,
            extents: Vec::new(),
            needs: PendingFetches::default(),
            remaining: limit,
        };
        for (file, range) in ranges {
            search.contents(*file, range.clone(), 0)?;
        }
        search.needs.none().map(|()| search.extents)
    }
}

impl ExtentSearch<'_> {
    fn contents(&mut self, file: InodeId, range: Range<u64>, hops: u32) -> Result<(), Lack> {
        if hops > HOPS_MAX {
            return Err(PieceError::TooDeep.into());
        }
        if self.remaining == 0 || range.is_empty() {
            return Ok(());
        }
        let Some(known) = self.needs.note(self.catalog.file(file, range.end))? else {
            self.remaining -= 1;
            return Ok(());
        };
        if known.composition.is_none() {
            return self.spans(file, range);
        }
        for piece in touched(&known.pieces.clone(), &range) {
            let in_source = |offset: u64| piece.before.length + (offset - piece.start.length);
            let part = in_source(range.start.max(piece.start.length))..in_source(range.end.min(piece.end()));
            match piece.source {
                _ if self.remaining == 0 => break,
                Source::Zeros => {
                    self.remaining -= 1;
                    self.extents.push(Extent::Hole(part.end - part.start));
                }
                Source::Own => self.spans(file, part)?,
                Source::Lender(lender) => self.contents(lender, part, hops + 1)?,
            }
        }
        Ok(())
    }

    fn spans(&mut self, file: InodeId, Range { mut start, end }: Range<u64>) -> Result<(), Lack> {
        let known = self.catalog.file(file, 0)?;
        while start < end && self.remaining > 0 {
            self.remaining -= 1;
            let Some(span) = self.needs.note(known.span(file, start))? else { break };
            let range = (start - span.offset) as u32..(end.min(span.end()) - span.offset) as u32;
            start = span.end();
            self.extents.push(match span.body {
                Body::Zeros => Extent::Hole(range.len() as u64),
                _ => Extent::Stored(SpanRange { file, span, range }),
            });
        }
        Ok(())
    }
}

/// A single read of a span that serves several extents.
#[derive(Debug)]
pub struct SpanRead {
    pub bytes: SpanRange,
    /// The index of each extent, and its range in the span.
    extents: Vec<(usize, Range<u32>)>,
}

/// Returns the reads that fetch the stored extents. Extents that may share a cell are read together, so that
/// the cell is fetched only once.
pub fn reads(extents: &[Extent]) -> Vec<SpanRead> {
    let mut stored =
        extents.iter().enumerate().filter_map(|(n, extent)| Some((n, extent.stored()?))).collect::<Vec<_>>();
    stored.sort_by_key(|(_, next)| (next.file, next.span.offset, next.range.start));
    let mut reads: Vec<SpanRead> = Vec::new();
    for (index, next) in stored {
        let extent = (index, next.range.clone());
        match reads.last_mut() {
            Some(SpanRead { bytes, extents })
                if Arc::ptr_eq(&bytes.span, &next.span)
                    && next.range.start < bytes.range.end + cell_bytes(&next.span)
                    && next.range.end - bytes.range.start <= JOINED_BYTES_MAX =>
            {
                bytes.range.end = bytes.range.end.max(next.range.end);
                extents.push(extent);
            }
            _ => reads.push(SpanRead { bytes: next.clone(), extents: vec![extent] }),
        }
    }
    reads
}

fn cell_bytes(span: &StoredSpan) -> u32 {
    match &span.body {
        Body::Blocks { layout, .. } => layout.cell_size() as u32,
        Body::Zeros | Body::Inline(_) => span.size,
    }
}

impl SpanRead {
    /// Distributes the bytes that were read to the extents. `contents` has one element per extent.
    pub fn distribute(&self, read: &[Bytes], contents: &mut [Vec<Bytes>]) {
        let used: usize = self.extents.iter().map(|(_, range)| range.len()).sum();
        // A slice keeps its whole buffer alive, so copy the bytes if only a small part is used.
        let is_sparse = used * 2 < self.bytes.range.len().max(cell_bytes(&self.bytes.span) as usize);
        let mut start = self.bytes.range.start as usize;
        for bytes in read {
            for (index, range) in &self.extents {
                let inside = |offset: u32| (offset as usize).saturating_sub(start).min(bytes.len());
                match inside(range.start)..inside(range.end) {
                    part if part.is_empty() => {}
                    part if is_sparse => contents[*index].push(Bytes::copy_from_slice(&bytes[part])),
                    part => contents[*index].push(bytes.slice(part)),
                }
            }
            start += bytes.len();
        }
    }
}
