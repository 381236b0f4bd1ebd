//! Verifies all stored data of a span against its metadata: cells, blocks, parity, and the span as a whole.
//!
//! A read only needs enough cells to produce the bytes. Verification checks every cell, stripe by stripe, and
//! continues after errors. The only memory needed is the one stripe that the driver holds.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;

use crate::code::Code;
use crate::crc::{Crc, join};
use crate::layout::Layout;
use crate::span::{Body, StoredBlock, StoredSpan};

/// A difference between the stored data and what was written.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Wrong {
    /// One or more cells of the block fail their CRC check. `stripe` is the stripe of the first bad cell.
    Cell { block: usize, stripe: usize },
    /// The block fails its CRC check, although all its cells pass theirs.
    Block { block: usize },
    /// Every cell of the stripe passes its CRC check, but the parity (or the other copy) does not match the
    /// data.
    Parity { stripe: usize, block: usize },
    /// Too few cells of the stripe are intact, so its bytes are lost.
    Lost { stripe: usize },
    /// The bytes do not match the CRC of the span.
    Span { found: u32 },
}

/// Verifies a span that is stored in blocks.
#[derive(Debug)]
pub struct VerifySpan {
    span: Arc<StoredSpan>,
    layout: Layout,
    code: Option<Code>,
    next: usize,
    /// Running CRC of each block, or `None` once one of its cells was unavailable.
    blocks: Vec<Option<Crc>>,
    bad_cells: BTreeSet<usize>,
    /// Running CRC of the span's bytes, or `None` once any are lost.
    bytes: Option<Crc>,
    wrong: Vec<Wrong>,
}

impl VerifySpan {
    /// Creates a verifier. Returns `None` for a span without blocks.
    pub fn new(span: Arc<StoredSpan>) -> Option<VerifySpan> {
        let Body::Blocks { layout, blocks } = &span.body else { return None };
        let layout = *layout;
        let coded = !layout.is_mirrored() && layout.parity() > 0;
        let code = if coded { Code::new(layout.data(), layout.parity()).ok() } else { None };
        let blocks = vec![Some(Crc::default()); blocks.len()];
        let bad_cells = BTreeSet::new();
        let bytes = Some(Crc::default());
        let wrong = Vec::new();
        Some(VerifySpan { span, layout, code, next: 0, blocks, bad_cells, bytes, wrong })
    }

    pub fn layout(&self) -> Layout {
        self.layout
    }

    fn stored(&self) -> &[StoredBlock] {
        match &self.span.body {
            Body::Blocks { blocks, .. } => blocks,
            _ => &[],
        }
    }

    /// Checks the next stripe. `cells` has one element per block, which is `None` if the cell could not be
    /// fetched.
    pub fn stripe(&mut self, cells: &[Option<Bytes>]) {
        let stripe = self.next;
        self.next += 1;
        if cells.len() != self.layout.blocks() || stripe >= self.layout.stripes() {
            self.bytes = None;
            return self.wrong.push(Wrong::Lost { stripe });
        }
        let mut right: Vec<Option<&Bytes>> = Vec::with_capacity(cells.len());
        for (block, cell) in cells.iter().enumerate() {
            let sum = cell.as_ref().map(|cell| Crc::of(cell));
            self.blocks[block] = self.blocks[block].zip(sum).map(|(before, sum)| before.then(sum));
            let is_right = sum.is_some_and(|sum| {
                sum.value == self.stored()[block].cell_crcs[stripe]
                    && sum.length == self.layout.cell_size() as u64
            });
            if cell.is_some() && !is_right && self.bad_cells.insert(block) {
                self.wrong.push(Wrong::Cell { block, stripe });
            }
            right.push(cell.as_ref().filter(|_| is_right));
        }
        let Some(data) = self.data_of(&right) else {
            self.bytes = None;
            return self.wrong.push(Wrong::Lost { stripe });
        };
        self.check_parity(stripe, &data, &right);
        let mut left = (self.span.size as usize).saturating_sub(stripe * self.layout.stripe_size());
        for cell in &data {
            let step = left.min(cell.len());
            left -= step;
            self.bytes = self.bytes.map(|bytes| bytes.then(Crc::of(&cell[..step])));
        }
    }

    /// Returns the data cells of a stripe, reconstructing any that are missing.
    fn data_of(&self, right: &[Option<&Bytes>]) -> Option<Vec<Bytes>> {
        if self.layout.is_mirrored() {
            return right.iter().flatten().next().map(|cell| vec![(*cell).clone()]);
        }
        let data = self.layout.data();
        let missing: Vec<usize> = (0..data).filter(|&n| right[n].is_none()).collect();
        let mut cells: Vec<Bytes> =
            right[..data].iter().map(|cell| cell.cloned().unwrap_or_default()).collect();
        if missing.is_empty() {
            return Some(cells);
        }
        let there = right.iter().enumerate().filter_map(|(n, cell)| Some((n, &cell.as_ref()?[..])));
        let there: Vec<(usize, &[u8])> = there.take(data).collect();
        let rebuilt = self.code.as_ref()?.rebuild(&there, &missing).ok()?;
        for (n, cell) in missing.into_iter().zip(rebuilt) {
            cells[n] = Bytes::from(cell);
        }
        Some(cells)
    }

    fn check_parity(&mut self, stripe: usize, data: &[Bytes], right: &[Option<&Bytes>]) {
        let first = if self.layout.is_mirrored() { 1 } else { self.layout.data() };
        let expected: Vec<Bytes> = match &self.code {
            None => right[first..].iter().map(|_| data[0].clone()).collect(),
            Some(code) => {
                let mut parity = vec![vec![0; self.layout.cell_size()]; self.layout.parity()];
                let cells: Vec<&[u8]> = data.iter().map(|cell| &cell[..]).collect();
                let mut slices: Vec<&mut [u8]> = parity.iter_mut().map(Vec::as_mut_slice).collect();
                if code.encode(&cells, &mut slices).is_err() {
                    return;
                }
                parity.into_iter().map(Bytes::from).collect()
            }
        };
        for (n, expected) in expected.iter().enumerate() {
            if right[first + n].is_some_and(|cell| cell != expected) {
                self.wrong.push(Wrong::Parity { stripe, block: first + n });
            }
        }
    }

    /// Returns all problems that were found. Call this after the last stripe.
    pub fn end(mut self) -> Vec<Wrong> {
        for stripe in self.next..self.layout.stripes() {
            self.bytes = None;
            self.wrong.push(Wrong::Lost { stripe });
        }
        for block in 0..self.blocks.len() {
            let stored = &self.stored()[block];
            let cells =
                join(stored.cell_crcs.iter().map(|&crc| Crc::new(crc, self.layout.cell_size() as u64)));
            let seen = self.blocks[block].is_none_or(|sum| sum.value == stored.crc);
            if cells.value != stored.crc || (!seen && !self.bad_cells.contains(&block)) {
                self.wrong.push(Wrong::Block { block });
            }
        }
        if let Some(found) = self.bytes.filter(|found| found.value != self.span.crc) {
            self.wrong.push(Wrong::Span { found: found.value });
        }
        self.wrong
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::encode::encode;
    use bytes::BytesMut;
    use eggs_proto::{BlockId, BlockServiceId};

    /// Returns a span with `data` data blocks and `parity` parity blocks, and its cells by stripe.
    fn span(size: u32, data: u32, parity: u32) -> (StoredSpan, Vec<Vec<Option<Bytes>>>) {
        let plain: Vec<u8> = (0..size).map(|n| (n.wrapping_mul(2_654_435_761) >> 11) as u8).collect();
        let layout = Layout::choose(size, data, parity, 4096).unwrap();
        let encoded = encode(BytesMut::from(&plain[..]), layout, &mut Vec::new()).unwrap();
        let stored = encoded.new_blocks(3, vec![]).blocks.into_iter().enumerate();
        let stored = stored.map(|(n, block)| StoredBlock {
            service: BlockServiceId(n as u64 + 1),
            block: BlockId(n as u64),
            crc: block.crc,
            cell_crcs: block.cell_crcs,
        });
        let body = Body::Blocks { layout, blocks: stored.collect() };
        let blocks: Vec<Bytes> = (0..layout.blocks()).map(|n| encoded.slices(n).concat().into()).collect();
        let cell = layout.cell_size();
        let stripe =
            |n: usize| blocks.iter().map(|block| Some(block.slice(n * cell..(n + 1) * cell))).collect();
        let cells = (0..layout.stripes()).map(stripe).collect();
        (StoredSpan { offset: 0, size, crc: encoded.crc, storage_class: 3, body, copy: None }, cells)
    }

    fn verify(span: &StoredSpan, stripes: &[Vec<Option<Bytes>>]) -> Vec<Wrong> {
        let mut verify = VerifySpan::new(Arc::new(span.clone())).unwrap();
        stripes.iter().for_each(|cells| verify.stripe(cells));
        verify.end()
    }

    fn flipped(cell: &Option<Bytes>) -> Bytes {
        let mut bytes = cell.as_ref().unwrap().to_vec();
        bytes[7] ^= 1;
        bytes.into()
    }

    #[test]
    fn intact_span_has_no_findings() {
        for (size, data, parity) in [(100_000, 4, 2), (5000, 1, 2), (70_000, 3, 0), (4096, 1, 0)] {
            let (span, stripes) = span(size, data, parity);
            assert_eq!(verify(&span, &stripes), [], "({data},{parity})");
        }
    }

    #[test]
    fn each_kind_of_damage_is_detected() {
        let (span, good) = span(100_000, 4, 2);
        let mut stripes = good.clone();
        stripes[1][4] = Some(flipped(&good[1][4]));
        assert_eq!(verify(&span, &stripes), [Wrong::Cell { block: 4, stripe: 1 }], "a bit of parity");
        let mut stripes = good.clone();
        stripes.iter_mut().for_each(|cells| cells[0..2].fill(None));
        assert_eq!(verify(&span, &stripes), [], "what is missing is the driver's to tell");
        stripes[2][5] = None;
        assert_eq!(verify(&span, &stripes), [Wrong::Lost { stripe: 2 }]);
        let wrong_span = StoredSpan { crc: 1, ..span.clone() };
        assert_eq!(verify(&wrong_span, &good), [Wrong::Span { found: span.crc }]);
        assert!(verify(&span, &good[1..]).contains(&Wrong::Lost { stripe: good.len() - 1 }));
    }

    #[test]
    fn wrong_parity_is_detected_despite_matching_crc() {
        for (data, parity, block) in [(4, 2, 5), (1, 2, 2)] {
            let (mut span, mut stripes) = span(8000, data, parity);
            let bad = flipped(&stripes[0][block]);
            let Body::Blocks { blocks, .. } = &mut span.body else { panic!() };
            blocks[block].cell_crcs[0] = crc32fast::hash(&bad);
            blocks[block].crc =
                join(blocks[block].cell_crcs.iter().map(|&crc| Crc::new(crc, bad.len() as u64))).value;
            stripes[0][block] = Some(bad);
            assert_eq!(verify(&span, &stripes), [Wrong::Parity { stripe: 0, block }]);
        }
    }

    #[test]
    fn block_crc_that_mismatches_its_cells_is_detected() {
        let (mut span, stripes) = span(100_000, 4, 2);
        let Body::Blocks { blocks, .. } = &mut span.body else { panic!() };
        blocks[3].crc ^= 1;
        assert_eq!(verify(&span, &stripes), [Wrong::Block { block: 3 }]);
    }
}
