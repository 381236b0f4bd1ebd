//! Recovers the intact pages of a stripe that has fewer intact cells than the D needed for reconstruction.
//!
//! Disks keep a checksum for each page, and a [`CellPart`] proves that a page belongs to a cell whose CRC is
//! in the metadata (CL-34). One flipped bit therefore loses only one page. The erasure code works on each
//! byte position separately, so a page can also be rebuilt from the same page of any D other cells.

use std::ops::Range;

use bytes::{Bytes, BytesMut};

use super::{CellPart, Fetch};
use crate::code::Code;
use crate::layout::{CELL_STEP, Layout};
use crate::span::{Body, StoredBlock, StoredSpan};

const PAGE_BYTES: usize = CELL_STEP as usize;

/// The pages of a cell. A page is `None` if it is unreadable.
type Pages = Vec<Option<Bytes>>;

/// Selects how a reader treats a damaged range.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SalvageGoal {
    /// Return only the bytes before the first unreadable page. A rebuilt page counts only if the CRC of its
    /// whole cell confirms it (CL-1).
    Prefix,
    /// Return all readable bytes, including pages that were rebuilt from verified pages in a cell that stays
    /// incomplete.
    Everything,
}

/// Collects the intact pages of all cells of one stripe.
#[derive(Debug)]
pub struct DamagedStripe<'a> {
    layout: Layout,
    blocks: &'a [StoredBlock],
    stripe: usize,
    cells: Vec<Pages>,
}

impl<'a> DamagedStripe<'a> {
    /// Returns the stripes that a range of the span touches. A span without blocks has none.
    pub fn all(
        span: &'a StoredSpan,
        range: &Range<u32>,
    ) -> impl Iterator<Item = DamagedStripe<'a>> + use<'a> {
        let stripes = match &span.body {
            Body::Blocks { layout, blocks } => {
                let size = layout.stripe_size();
                let stripes =
                    range.start as usize / size..(range.end as usize).div_ceil(size).min(layout.stripes());
                Some(stripes.map(|stripe| DamagedStripe::new(*layout, blocks, stripe, span.size)))
            }
            Body::Zeros | Body::Inline(_) => None,
        };
        stripes.into_iter().flatten()
    }

    fn new(layout: Layout, blocks: &'a [StoredBlock], stripe: usize, span_size: u32) -> DamagedStripe<'a> {
        let cell_size = layout.cell_size();
        let mut cells = vec![vec![None; cell_size.div_ceil(PAGE_BYTES)]; layout.blocks()];
        // The padding after the end of the span is known to be zeros (CL-8).
        for (column, pages) in cells.iter_mut().enumerate().take(layout.data()) {
            let cell_start = stripe * layout.stripe_size() + column * cell_size;
            for (page, within) in pages.iter_mut().zip((0..cell_size).step_by(PAGE_BYTES)) {
                if cell_start + within >= span_size as usize {
                    *page = Some(BytesMut::zeroed(PAGE_BYTES.min(cell_size - within)).freeze());
                }
            }
        }
        DamagedStripe { layout, blocks, stripe, cells }
    }

    /// Returns a fetch of each whole cell.
    pub fn cell_fetches(&self) -> Vec<Fetch> {
        let whole = |index| {
            CellPart::split_cell(self.layout, self.blocks, index, self.stripe, self.layout.cell_size())
        };
        (0..self.blocks.len()).flat_map(whole).map(|part| part.fetch).collect()
    }

    /// Returns a fetch of each page of the cell of block `index`.
    pub fn page_fetches(&self, index: usize) -> Vec<CellPart> {
        CellPart::split_cell(self.layout, self.blocks, index, self.stripe, PAGE_BYTES)
    }

    /// Adds the whole cell of block `index`, unless it has the wrong CRC.
    pub fn add_cell(&mut self, index: usize, cell: &Bytes) {
        if cell.len() == self.layout.cell_size() && crc32fast::hash(cell) == self.cell_crc(index) {
            self.cells[index] = cell.chunks(PAGE_BYTES).map(|page| Some(cell.slice_ref(page))).collect();
        }
    }

    /// Adds the result of one of the [`DamagedStripe::page_fetches`]. The caller must have verified it with
    /// [`CellPart::is_right`].
    pub fn add_page(&mut self, part: &CellPart, page: Bytes) {
        let within = part.fetch.offset as usize % self.layout.cell_size();
        self.cells[part.fetch.index][within / PAGE_BYTES] = Some(page);
    }

    /// Returns the pages of the stripe in order, clipped to `wanted`. Each page has its range in the span
    /// and, if it is readable, its bytes.
    pub fn pages(&self, wanted: &Range<u32>, goal: SalvageGoal) -> Vec<(Range<u32>, Option<Bytes>)> {
        let mut pages = Vec::new();
        let cell_size = self.layout.cell_size();
        for column in 0..self.layout.data() {
            let cell_start = self.stripe * self.layout.stripe_size() + column * cell_size;
            for (page, start) in
                self.recover(column, goal).into_iter().zip((cell_start..).step_by(PAGE_BYTES))
            {
                let end = (start + PAGE_BYTES).min(cell_start + cell_size);
                let from = start.max(wanted.start as usize);
                let to = end.min(wanted.end as usize);
                if from < to {
                    pages.push((
                        from as u32..to as u32,
                        page.map(|page| page.slice(from - start..to - start)),
                    ));
                }
            }
        }
        pages
    }

    fn cell_crc(&self, index: usize) -> u32 {
        self.blocks[index].cell_crcs[self.stripe]
    }

    /// Returns the pages of a data cell, and fills its gaps from the other cells.
    fn recover(&self, column: usize, goal: SalvageGoal) -> Pages {
        let own = &self.cells[column];
        let filled = |page: usize| own[page].clone().or_else(|| self.rebuild(column, page));
        let pages: Pages = (0..own.len()).map(filled).collect();
        let is_trusted = if pages.iter().all(Option::is_some) {
            let mut crc = crc32fast::Hasher::new();
            pages.iter().flatten().for_each(|page| crc.update(page));
            crc.finalize() == self.cell_crc(column)
        } else {
            // The pages of a mirrored span are copied rather than reconstructed, and each was verified when
            // it was fetched.
            goal == SalvageGoal::Everything || self.layout.is_mirrored()
        };
        if is_trusted { pages } else { own.clone() }
    }

    fn rebuild(&self, column: usize, page: usize) -> Option<Bytes> {
        let mut intact =
            self.cells.iter().enumerate().filter_map(|(index, pages)| Some((index, pages[page].as_ref()?)));
        if self.layout.is_mirrored() {
            return intact.next().map(|(_, copy)| copy.clone());
        }
        let sources =
            intact.take(self.layout.data()).map(|(index, bytes)| (index, &bytes[..])).collect::<Vec<_>>();
        if sources.len() < self.layout.data() {
            return None;
        }
        let code = Code::new(self.layout.data(), self.layout.parity()).ok()?;
        code.rebuild(&sources, &[column]).ok()?.pop().map(Bytes::from)
    }
}
