//! What the cache on a host's disk decides: which bytes are a hit, which spans get in, and which files go (ADR 0049).

use std::ops::Range;
use std::time::Duration;

use eggs_proto::BlockId;

use crate::crc::Crc;
use crate::span::{Body, StoredSpan};

/// A full cache of which all was used within this time is being scanned: plain LRU would never hit.
pub const SCAN_WITHIN: Duration = Duration::from_secs(3600);
/// Then one new span in this many gets in.
const ADMITTED_OF: u32 = 8;
/// Ages are told apart if they differ by about a tenth.
const STEPS_PER_DOUBLING: u32 = 8;

/// Whole data cells of a span, without their padding. They are what the cache stores and checks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Cells {
    /// The span's first block, which names its file.
    pub block: BlockId,
    /// Counted from the beginning of the span.
    pub range: Range<u32>,
    cell_size: u32,
    crcs: Vec<u32>,
}

impl Cells {
    /// Those that a range touches. `None`: the range is empty, or the span has no blocks.
    pub fn of(span: &StoredSpan, range: Range<u32>) -> Option<Cells> {
        let Body::Blocks { layout, blocks } = &span.body else { return None };
        let (cell_size, end) = (layout.cell_size() as u32, range.end.min(span.size));
        let cells = range.start / cell_size..end.div_ceil(cell_size);
        let crc = |cell: u32| blocks[cell as usize % layout.data()].cell_crcs[cell as usize / layout.data()];
        (range.start < end).then(|| Cells {
            block: blocks[0].block,
            range: cells.start * cell_size..(cells.end * cell_size).min(span.size),
            cell_size,
            crcs: cells.map(crc).collect(),
        })
    }

    /// Where the range for which they were chosen is in their bytes.
    pub fn within(&self, range: &Range<u32>) -> Range<usize> {
        (range.start - self.range.start) as usize..(range.end.min(self.range.end) - self.range.start) as usize
    }

    /// Whether these are the bytes that were written (CA-1). A hole, a torn write and a flipped bit all fail this.
    pub fn are(&self, bytes: &[u8]) -> bool {
        let padded = |cell: &[u8]| match u64::from(self.cell_size) - cell.len() as u64 {
            0 => crc32fast::hash(cell),
            padding => Crc::of(cell).then(Crc::of_zeros(padding)).value,
        };
        bytes.len() == self.range.len()
            && bytes.chunks(self.cell_size as usize).map(padded).eq(self.crcs.iter().copied())
    }
}

/// Whether a new span gets into a cache that is being scanned. The answer is the same in every pass, so that what got in is hit.
pub fn gets_in_during_scan(block: BlockId) -> bool {
    crc32fast::hash(&block.0.to_le_bytes()).is_multiple_of(ADMITTED_OF)
}

/// Bytes by the time since their last use. Its size does not grow with the cache.
#[derive(Debug, Clone, Default)]
pub struct Ages(Vec<u64>);

/// Which files go: all that are older than a step of [`Ages`], and some bytes of that step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Eviction {
    step: usize,
    bytes_of_step: u64,
}

fn step_of(age: Duration) -> usize {
    let age = age.as_millis() + u128::from(STEPS_PER_DOUBLING);
    let shift = age.ilog2() - STEPS_PER_DOUBLING.ilog2();
    (shift * STEPS_PER_DOUBLING) as usize + (age >> shift) as usize
}

impl Ages {
    pub fn add(&mut self, age: Duration, bytes: u64) {
        let step = step_of(age);
        self.0.resize(self.0.len().max(step + 1), 0);
        self.0[step] += bytes;
    }

    pub fn total(&self) -> u64 {
        self.0.iter().sum()
    }

    /// Frees a tenth of `limit` if less than a twentieth is free, so that a walk of the cache is rare. `None`: there is room.
    pub fn eviction(&self, limit: u64) -> Option<Eviction> {
        if self.total() <= limit - limit / 20 {
            return None;
        }
        let mut excess = self.total() - (limit - limit / 10);
        for (step, &bytes) in self.0.iter().enumerate().rev() {
            if excess <= bytes {
                return Some(Eviction { step, bytes_of_step: excess });
            }
            excess -= bytes;
        }
        None
    }
}

impl Eviction {
    pub fn takes(&mut self, age: Duration, bytes: u64) -> bool {
        let step = step_of(age);
        if step == self.step && self.bytes_of_step > 0 {
            self.bytes_of_step = self.bytes_of_step.saturating_sub(bytes);
            return true;
        }
        step > self.step
    }
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;
    use eggs_proto::pb;
    use proptest::prelude::*;

    use super::*;
    use crate::encode::encode;
    use crate::layout::Layout;

    fn stored(bytes: &[u8], data: u32) -> StoredSpan {
        let size = bytes.len() as u32;
        let layout = Layout::new(data, 2, size.div_ceil(data * 4096), 4096, size).unwrap();
        let new = encode(BytesMut::from(bytes), layout, &mut Vec::new()).unwrap().new_blocks(2, Vec::new());
        let block = |new: pb::NewBlock| pb::Block { cell_crcs: new.cell_crcs, ..pb::Block::default() };
        let blocks = new.blocks.into_iter().map(block).collect();
        let blocks =
            Some(pb::Blocks { data, parity: 2, stripes: new.stripes, cell_size: 4096, blocks, copy: None });
        StoredSpan::from_wire(pb::Span { size, storage_class: 2, blocks, ..pb::Span::default() }).unwrap()
    }

    proptest! {
        /// CA-1
        #[test]
        fn only_what_was_written_is_a_hit(
            size in 1..60_000_u32, data in 1..5_u32, start: u32, length in 1..20_000_u32, flipped: usize,
        ) {
            let all: Vec<u8> = (0..size).map(|n| (n.wrapping_mul(2_654_435_761) >> 13) as u8 | 1).collect();
            let start = start % size;
            let cells = Cells::of(&stored(&all, data), start..start + length).unwrap();
            prop_assert!(cells.range.start <= start && cells.range.end >= size.min(start + length));
            let mut bytes = all[cells.range.start as usize..cells.range.end as usize].to_vec();
            prop_assert!(cells.are(&bytes));
            prop_assert!(!cells.are(&bytes[..bytes.len() - 1]) && !cells.are(&vec![0; bytes.len()]));
            bytes[flipped % cells.range.len()] ^= 4;
            prop_assert!(!cells.are(&bytes));
        }

        #[test]
        fn the_oldest_go_and_no_more_than_needed(
            files in prop::collection::vec((0..10_000_000_u64, 1..1000_u64), 1..300), limit in 0..100_000_u64,
        ) {
            let mut ages = Ages::default();
            files.iter().for_each(|&(age, bytes)| ages.add(Duration::from_millis(age), bytes));
            let Some(mut eviction) = ages.eviction(limit) else {
                prop_assert!(ages.total() <= limit);
                return Ok(());
            };
            let (gone, kept): (Vec<_>, Vec<_>) =
                files.into_iter().partition(|&(age, bytes)| eviction.takes(Duration::from_millis(age), bytes));
            let left: u64 = kept.iter().map(|(_, bytes)| bytes).sum();
            prop_assert!(left <= limit - limit / 10 && left + 1000 > limit - limit / 10);
            let youngest_gone = gone.iter().map(|(age, _)| *age).min().unwrap();
            prop_assert!(kept.iter().all(|&(age, _)| age <= youngest_gone + youngest_gone / 8 + 1));
        }
    }

    #[test]
    fn a_scan_admits_an_eighth_of_blocks_with_regular_ids() {
        for stride in [1, 6, 256, 6 << 8] {
            let admitted = (0..8000).filter(|n| gets_in_during_scan(BlockId(n * stride))).count();
            assert!((800..1200).contains(&admitted), "{admitted} with stride {stride}");
        }
    }
}
