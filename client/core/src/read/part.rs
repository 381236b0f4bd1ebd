//! Reads a few bytes of a span without the rest of their cells (CL-34).
//!
//! The block service sends the bytes with the CRCs of what the cell has before and after them. CRCs combine, so the three must give the
//! cell's CRC in the metadata. If anything is wrong or late, the driver reads whole cells with [`super::ReadSpan`], which finds out why.

use std::ops::Range;

use eggs_proto::limits::{CELL_PART_BYTES_MAX, CLASS_CLOUD};
use eggs_proto::{BlockServiceId, pb};

use super::{Fetch, Standing};
use crate::crc::Crc;
use crate::span::{Body, StoredSpan};

/// A range of one cell.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CellPart {
    pub fetch: Fetch,
    pub cell_size: u32,
    cell_crc: u32,
}

impl CellPart {
    /// The parts of a range inside the span, in order. `None`: whole cells are about as cheap, or a block service is in doubt.
    pub fn plan(
        span: &StoredSpan,
        range: Range<u32>,
        standing: impl Fn(BlockServiceId) -> Standing,
        turn: usize,
    ) -> Option<Vec<CellPart>> {
        let Body::Blocks { layout, blocks } = &span.body else { return None };
        let cell_size = layout.cell_size() as u32;
        // A bucket has no CRCs of pages.
        if range.is_empty()
            || span.storage_class == CLASS_CLOUD
            || range.end > span.size
            || range.end - range.start > CELL_PART_BYTES_MAX.min(cell_size / 2)
        {
            return None;
        }
        let part = |cell: u32| {
            let (stripe, column) = (cell as usize / layout.data(), cell as usize % layout.data());
            let copies = if layout.is_mirrored() { blocks.len() } else { 1 };
            let mut indexes = (0..copies).map(|copy| column + (copy + turn) % copies);
            let index = indexes.find(|&index| standing(blocks[index].service) == Standing::Good)?;
            let (first, block) = (cell * cell_size, &blocks[index]);
            let within = range.start.max(first) - first..(range.end - first).min(cell_size);
            let (offset, length) = (stripe as u32 * cell_size + within.start, within.end - within.start);
            let fetch = Fetch { id: cell, index, service: block.service, block: block.block, offset, length };
            Some(CellPart { fetch, cell_size, cell_crc: block.cell_crcs[stripe] })
        };
        (range.start / cell_size..range.end.div_ceil(cell_size)).map(part).collect()
    }

    /// Whether these are the bytes that were written.
    pub fn is_right(&self, bytes: &[u8], rest: pb::RestOfCell) -> bool {
        let before = self.fetch.offset % self.cell_size;
        let after = Crc::new(rest.after, (self.cell_size - before - self.fetch.length).into());
        let cell = Crc::new(rest.before, before.into()).then(Crc::of(bytes)).then(after);
        bytes.len() == self.fetch.length as usize && cell.value == self.cell_crc
    }
}
