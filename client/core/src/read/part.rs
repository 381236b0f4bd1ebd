//! Reads a few bytes of a span without fetching the rest of their cells (CL-34).
//!
//! The block service sends the bytes together with the CRCs of the cell's bytes before and after them.
//! Combined, the three CRCs must equal the cell's CRC in the metadata. If the service is slow, the same range
//! of other cells is used instead ([`Substitutes`]). If anything is wrong, the driver reads whole cells with
//! [`super::ReadSpan`], which determines the cause.

use std::ops::Range;

use bytes::Bytes;
use eggs_proto::limits::{CELL_PART_BYTES_MAX, CLASS_CLOUD};
use eggs_proto::{BlockServiceId, pb};

use super::{Fetch, Standing};
use crate::code::Code;
use crate::crc::Crc;
use crate::layout::Layout;
use crate::span::{Body, StoredBlock, StoredSpan};

/// A range of one cell.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CellPart {
    pub fetch: Fetch,
    pub cell_size: u32,
    cell_crc: u32,
}

/// Parts of the other cells of a stripe, from which a missing part can be reconstructed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Substitutes {
    /// The parts to fetch: one copy for a mirror, or otherwise one cell more than the erasure code needs.
    pub parts: Vec<CellPart>,
    layout: Layout,
    /// Index of the block whose data is reconstructed from the fetched cell parts.
    index: usize,
}

impl CellPart {
    /// Returns the cell parts that cover `range` of the span, in order, preferring a healthy copy of a
    /// mirror. Returns `None` if reading whole cells is about as cheap.
    pub fn plan(
        span: &StoredSpan,
        range: Range<u32>,
        standing: impl Fn(BlockServiceId) -> Standing,
        turn: usize,
    ) -> Option<Vec<CellPart>> {
        let Body::Blocks { layout, blocks } = &span.body else { return None };
        let cell_size = layout.cell_size() as u32;
        // A cloud bucket has no per-page CRCs.
        if range.is_empty()
            || span.storage_class == CLASS_CLOUD
            || range.end > span.size
            || range.end - range.start > CELL_PART_BYTES_MAX.min(cell_size / 2)
        {
            return None;
        }
        let part = |cell: u32| {
            let stripe = cell as usize / layout.data();
            let column = cell as usize % layout.data();
            let copies = if layout.is_mirrored() { blocks.len() } else { 1 };
            let mut indexes = (0..copies).map(|copy| column + (copy + turn) % copies);
            let good = indexes.find(|&index| standing(blocks[index].service) == Standing::Good);
            let index = good.unwrap_or(column);
            let first = cell * cell_size;
            let block = &blocks[index];
            let within = range.start.max(first) - first..(range.end - first).min(cell_size);
            let offset = stripe as u32 * cell_size + within.start;
            let length = within.end - within.start;
            let fetch = Fetch { id: cell, index, service: block.service, block: block.block, offset, length };
            CellPart { fetch, cell_size, cell_crc: block.cell_crcs[stripe] }
        };
        Some((range.start / cell_size..range.end.div_ceil(cell_size)).map(part).collect())
    }

    /// Splits the cell of block `index` in `stripe` into parts of at most `length` bytes.
    pub(super) fn split_cell(
        layout: Layout,
        blocks: &[StoredBlock],
        index: usize,
        stripe: usize,
        length: usize,
    ) -> Vec<CellPart> {
        let StoredBlock { service, block, .. } = blocks[index];
        let cell_size = layout.cell_size();
        let part = |within: usize| {
            let offset = (stripe * cell_size + within) as u32;
            let fetch =
                Fetch { id: 0, index, service, block, offset, length: length.min(cell_size - within) as u32 };
            CellPart { fetch, cell_size: cell_size as u32, cell_crc: blocks[index].cell_crcs[stripe] }
        };
        (0..cell_size).step_by(length).map(part).collect()
    }

    /// Returns the ranges of other cells from which this part of `span` can be obtained instead, or `None` if
    /// too few other block services are healthy.
    pub fn substitutes(
        &self,
        span: &StoredSpan,
        standing: impl Fn(BlockServiceId) -> Standing,
    ) -> Option<Substitutes> {
        let Body::Blocks { layout, blocks } = &span.body else { return None };
        let needed = if layout.is_mirrored() { 1 } else { layout.data() + 1 };
        let others = blocks.iter().enumerate().filter(|&(index, _)| index != self.fetch.index);
        let good = others.filter(|(_, block)| standing(block.service) == Standing::Good);
        let parts = good.take(needed).map(|(index, block)| self.in_block(index, block)).collect::<Vec<_>>();
        (parts.len() == needed).then_some(Substitutes { parts, layout: *layout, index: self.fetch.index })
    }

    /// Returns the cell part at the same offset and length in another block of the span.
    fn in_block(&self, index: usize, block: &StoredBlock) -> CellPart {
        let stripe = (self.fetch.offset / self.cell_size) as usize;
        let fetch = Fetch { index, service: block.service, block: block.block, ..self.fetch };
        CellPart { fetch, cell_size: self.cell_size, cell_crc: block.cell_crcs[stripe] }
    }

    /// Returns whether `bytes` match what was written, according to the cell's CRC.
    pub fn is_right(&self, bytes: &[u8], rest: pb::RestOfCell) -> bool {
        let before = self.fetch.offset % self.cell_size;
        let after = Crc::new(rest.after, (self.cell_size - before - self.fetch.length).into());
        let cell = Crc::new(rest.before, before.into()).then(Crc::of(bytes)).then(after);
        bytes.len() == self.fetch.length as usize && cell.value == self.cell_crc
    }
}

impl Substitutes {
    /// Returns whether the result is reconstructed, rather than read from another copy.
    pub fn rebuilds(&self) -> bool {
        !self.layout.is_mirrored()
    }

    /// Reconstructs the part from the verified bytes of [`Substitutes::parts`], given in the same order.
    ///
    /// The metadata has no CRC for a part, so the spare cell is reconstructed too and must match what was
    /// fetched. This check fails if any single cell of the stripe is inconsistent with the others (CL-34).
    pub fn combine(&self, fetched: &[Bytes]) -> Option<Bytes> {
        let (spare, needed) = fetched.split_last().filter(|_| fetched.len() == self.parts.len())?;
        if !self.rebuilds() {
            return Some(spare.clone());
        }
        let indexes = self.parts.iter().map(|part| part.fetch.index);
        let there = indexes.zip(needed.iter().map(|bytes| &bytes[..])).collect::<Vec<_>>();
        let code = Code::new(self.layout.data(), self.layout.parity()).ok()?;
        let rebuilt = code.rebuild(&there, &[self.index, self.parts.last()?.fetch.index]).ok()?;
        let [wanted, check] = <[Vec<u8>; 2]>::try_from(rebuilt).ok()?;
        (*spare == check).then(|| wanted.into())
    }
}
