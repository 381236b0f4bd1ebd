//! Computes the CRC of a file up to any offset from the CRCs of its shared ranges (pieces), spans and cells.
//! Data is only read if the offset is inside a cell, and then only that cell.

use std::collections::BTreeSet;
use std::sync::Arc;

use eggs_proto::InodeId;

use super::catalog::{CUTS_MAX, KnownFile, SPANS_MAX};
use super::{Catalog, HOPS_MAX, Lack, Need, PieceError, Source, SpanRange, touched};
use crate::crc::{Crc, join};
use crate::span::{Body, StoredSpan};

/// Size of a page. When a cell is read, the CRC up to each of its pages is cached, because databases are
/// likely to split the file there next.
const PAGE_BYTES: u64 = 4096;

/// A cell that must be read because the CRC of a part of it is needed.
#[derive(Debug, Clone)]
pub struct CutCell {
    pub bytes: SpanRange,
    /// Length and CRC of the file's spans before the cell.
    pub(super) before: Crc,
    pub(super) cuts: BTreeSet<u64>,
    /// Whether the file had shared ranges (pieces) when the cell was requested. Offsets in its spans change
    /// their meaning once a file is rewritten without shared ranges.
    has_pieces: bool,
}

impl Catalog {
    /// Returns the CRC of the first `length` bytes of a file.
    pub fn sum(&mut self, file: InodeId, length: u64) -> Result<Crc, Lack> {
        self.sum_after(0, file, length)
    }

    fn sum_after(&mut self, hops: u32, file: InodeId, length: u64) -> Result<Crc, Lack> {
        let known = self.file(file, length)?;
        if length == known.sum.length {
            return Ok(known.sum);
        }
        let Some(&piece) = touched(&known.pieces, &(length..length + 1)).first() else {
            return known.sum_of_spans(file, length);
        };
        let inside = length - piece.start.length;
        let in_source = piece.before.length + inside;
        Ok(piece.start.then(match piece.source {
            _ if inside == 0 => Crc::default(),
            Source::Zeros => Crc::of_zeros(inside),
            Source::Own => known.sum_of_spans(file, in_source)?.after(piece.before),
            Source::Lender(_) if hops == HOPS_MAX => return Err(PieceError::TooDeep.into()),
            Source::Lender(lender) => self.sum_after(hops + 1, lender, in_source)?.after(piece.before),
        }))
    }

    /// Adds the data for a [`Need::Cell`]. `bytes` must cover all of [`CutCell::bytes`].
    pub fn add_cell(&mut self, cell: CutCell, bytes: &[u8]) {
        let known = self.files.get_mut(&cell.bytes.file);
        let Some(known) = known.filter(|known| known.composition.is_some() == cell.has_pieces) else {
            return;
        };
        let start = cell.before.length;
        let end = cell.before.length + bytes.len() as u64;
        let pages = (start.div_ceil(PAGE_BYTES)..end.div_ceil(PAGE_BYTES)).map(|page| page * PAGE_BYTES);
        let offsets = pages.chain(cell.cuts.iter().copied()).collect::<BTreeSet<_>>();
        self.added += offsets.len() * size_of::<Crc>();
        known.is_used = true;
        if known.pages.len() > CUTS_MAX {
            known.pages.clear();
        }
        let mut crc = crc32fast::Hasher::new_with_initial(cell.before.value);
        let mut from = 0;
        for &cut in offsets.range(..end) {
            let to = (cut - start) as usize;
            crc.update(&bytes[from..to]);
            let sums = if cell.cuts.contains(&cut) { &mut known.cuts } else { &mut known.pages };
            sums.insert(cut, crc.clone().finalize());
            from = to;
        }
    }
}

impl KnownFile {
    /// Returns the CRC of the first `length` bytes of the file's spans, which must be longer than that.
    fn sum_of_spans(&mut self, file: InodeId, length: u64) -> Result<Crc, Lack> {
        if let Some(&crc) = self.cuts.get(&length).or(self.pages.get(&length)) {
            return Ok(Crc::new(crc, length));
        }
        loop {
            let passed = self.span_ends.partition_point(|end| end.length <= length);
            let before = self.span_ends[..passed].last().copied().unwrap_or_default();
            if before.length == length {
                return Ok(before);
            }
            let span = self.span(file, before.length)?;
            if span.offset != before.length {
                // The file was restriped, and its span boundaries have changed.
                self.span_ends.clear();
                self.spans.clear();
            } else if length < span.end() {
                return self.sum_in_span(file, span, before, length);
            } else {
                self.span_ends.truncate(passed);
                self.span_ends.push(before.then(Crc::new(span.crc, span.size.into())));
                if self.spans.len() > SPANS_MAX {
                    self.spans.remove(&span.offset);
                }
            }
        }
    }

    fn sum_in_span(
        &self,
        file: InodeId,
        span: Arc<StoredSpan>,
        before: Crc,
        length: u64,
    ) -> Result<Crc, Lack> {
        let inside = (length - span.offset) as usize;
        let (layout, blocks) = match &span.body {
            Body::Zeros => return Ok(before.then(Crc::of_zeros(inside as u64))),
            Body::Inline(bytes) => return Ok(before.then(Crc::of(&bytes[..inside]))),
            Body::Blocks { layout, blocks } => (layout, blocks),
        };
        let size = layout.cell_size();
        let data = layout.data();
        let cells =
            join((0..inside / size).map(|n| Crc::new(blocks[n % data].cell_crcs[n / data], size as u64)));
        let before = before.then(cells);
        if before.length == length {
            return Ok(before);
        }
        let start = cells.length as u32;
        let bytes = SpanRange { file, range: start..span.size.min(start + size as u32), span };
        Err(Need::Cell(CutCell {
            bytes,
            before,
            cuts: [length].into(),
            has_pieces: self.composition.is_some(),
        })
        .into())
    }
}
