//! The decisions of the cache on a host's disk: which bytes are a hit, which spans are admitted, and which
//! files are evicted (ADR 0049).

use std::ops::Range;
use std::time::Duration;

use eggs_proto::BlockId;

use crate::crc::{Crc, join};
use crate::span::{Body, StoredSpan};

/// A full cache is assumed to be under a sequential scan if all its contents were used within this time. With
/// plain LRU eviction, such a scan would never get a hit.
pub const SCAN_WITHIN: Duration = Duration::from_secs(3600);
/// While the cache is under a sequential scan, only one in `ADMITTED_OF` new spans is admitted to it.
const ADMITTED_OF: u32 = 8;
/// Number of age buckets for each doubling of age. Ages are distinguished if they differ by about a tenth.
const STEPS_PER_DOUBLING: u32 = 8;

/// Number of bytes covered by each of the checksums that follow a span in its cache file.
const PAGE_BYTES: u32 = 4096;
const SUM_BYTES: u32 = 4;
/// Minimum size of a span that is cached with page checksums. A shorter span has short cells, which are cheap
/// to verify whole, and its checksums could take up an additional page.
const SUMMED_SPAN_BYTES_MIN: u32 = 256 << 10;

/// The file of a span in the cache: the span's bytes, and then a CRC-32 for each page of them, little-endian.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SpanFile {
    /// The span's first block, whose id is the file's name.
    pub block: BlockId,
    pub span_bytes: u32,
}

impl SpanFile {
    /// Returns the file offset and the page checksums for whole cells that begin at `offset`, or `None` if
    /// these cells get no checksums.
    pub fn sums(self, offset: u32, bytes: &[u8]) -> Option<(u32, Vec<u8>)> {
        let end = offset + bytes.len() as u32;
        if !self.has_sums() || !offset.is_multiple_of(PAGE_BYTES) || end > self.span_bytes {
            return None;
        }
        let sums = bytes.chunks(PAGE_BYTES as usize).flat_map(|page| crc32fast::hash(page).to_le_bytes());
        Some((self.sums_of(offset..end).start, sums.collect()))
    }

    fn has_sums(self) -> bool {
        self.span_bytes >= SUMMED_SPAN_BYTES_MIN
    }

    /// Returns the file range that holds the checksums of the pages which `range` touches.
    fn sums_of(self, range: Range<u32>) -> Range<u32> {
        let at = |page: u32| self.span_bytes + page * SUM_BYTES;
        at(range.start / PAGE_BYTES)..at(range.end.div_ceil(PAGE_BYTES))
    }
}

/// The ranges of a [`SpanFile`] that a small read needs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PageRanges {
    pub bytes: Range<u32>,
    /// The range of the cache file that holds the checksums of all pages in the cells being read.
    pub sums: Range<u32>,
}

/// Whole data cells of a span, without their padding. This is the unit that the cache stores and checks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Cells {
    /// The span's first block, whose id is the name of the span's cache file.
    pub block: BlockId,
    /// The byte range of the cells, relative to the start of the span.
    pub range: Range<u32>,
    span_bytes: u32,
    cell_size: u32,
    crcs: Vec<u32>,
}

impl Cells {
    /// Returns the cells that `range` touches, or `None` if the range is empty or the span has no blocks.
    pub fn of(span: &StoredSpan, range: Range<u32>) -> Option<Cells> {
        let Body::Blocks { layout, blocks } = &span.body else { return None };
        let cell_size = layout.cell_size() as u32;
        let end = range.end.min(span.size);
        let cells = range.start / cell_size..end.div_ceil(cell_size);
        let crc = |cell: u32| blocks[cell as usize % layout.data()].cell_crcs[cell as usize / layout.data()];
        (range.start < end).then(|| Cells {
            block: blocks[0].block,
            range: cells.start * cell_size..(cells.end * cell_size).min(span.size),
            span_bytes: span.size,
            cell_size,
            crcs: cells.map(crc).collect(),
        })
    }

    /// Returns the cache file that stores these cells.
    pub fn file(&self) -> SpanFile {
        SpanFile { block: self.block, span_bytes: self.span_bytes }
    }

    /// Returns the position of the originally requested `range` within the bytes of these cells.
    pub fn within(&self, range: &Range<u32>) -> Range<usize> {
        (range.start - self.range.start) as usize..(range.end.min(self.range.end) - self.range.start) as usize
    }

    /// Returns whether `bytes` are the bytes that were written (CA-1). A hole, a torn write and a flipped bit
    /// all fail this check.
    pub fn are(&self, bytes: &[u8]) -> bool {
        let padded = |cell: &[u8]| match u64::from(self.cell_size) - cell.len() as u64 {
            0 => crc32fast::hash(cell),
            padding => Crc::of(cell).then(Crc::of_zeros(padding)).value,
        };
        bytes.len() == self.range.len()
            && bytes.chunks(self.cell_size as usize).map(padded).eq(self.crcs.iter().copied())
    }

    /// Returns the pages to read for a range inside these cells, or `None` if the cells should be read whole.
    pub fn pages(&self, range: &Range<u32>) -> Option<PageRanges> {
        let end = range.end.min(self.range.end).next_multiple_of(PAGE_BYTES).min(self.range.end);
        let bytes = range.start / PAGE_BYTES * PAGE_BYTES..end;
        let has_sums = self.file().has_sums() && self.cell_size.is_multiple_of(PAGE_BYTES);
        let is_small = bytes.len() <= self.range.len() / 2;
        (has_sums && is_small).then(|| PageRanges { bytes, sums: self.file().sums_of(self.range.clone()) })
    }

    /// Returns whether `bytes` are the pages that were written (CA-1). The cached page checksums (`sums`) are
    /// not trusted by themselves. They only substitute for the pages that were not read, and the combined
    /// result must match the cell CRCs in the metadata.
    pub fn have_pages(&self, pages: &PageRanges, bytes: &[u8], sums: &[u8]) -> bool {
        if bytes.len() != pages.bytes.len() || sums.len() != pages.sums.len() {
            return false;
        }
        let starts = self.range.clone().step_by(PAGE_BYTES as usize);
        let crcs = starts
            .zip(sums.as_chunks::<4>().0)
            .map(|(at, sum)| {
                let length = PAGE_BYTES.min(self.range.end - at);
                if pages.bytes.contains(&at) {
                    Crc::of(&bytes[(at - pages.bytes.start) as usize..][..length as usize])
                } else {
                    Crc::new(u32::from_le_bytes(*sum), length.into())
                }
            })
            .collect::<Vec<_>>();
        let padded = |pages: &[Crc]| {
            let cell = join(pages.iter().copied());
            cell.then(Crc::of_zeros(u64::from(self.cell_size) - cell.length)).value
        };
        crcs.chunks((self.cell_size / PAGE_BYTES) as usize).map(padded).eq(self.crcs.iter().copied())
    }
}

/// Returns whether a new span is admitted to a cache that is under a sequential scan. The result is the same
/// each time the scan repeats, so that admitted spans produce hits.
pub fn gets_in_during_scan(block: BlockId) -> bool {
    crc32fast::hash(&block.0.to_le_bytes()).is_multiple_of(ADMITTED_OF)
}

/// A histogram of cached bytes by the time since their last use. Its size does not grow with the cache.
#[derive(Debug, Clone, Default)]
pub struct Ages(Vec<u64>);

/// Selects the cache files to evict: all files that are older than one bucket (`step`) of the [`Ages`]
/// histogram, and a given number of bytes from that bucket.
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

    /// Plans an eviction that leaves a tenth of `limit` free, if less than a twentieth is free. The
    /// difference between the two thresholds keeps walks of the cache directory rare. Returns `None` if there
    /// is enough free space.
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

    fn stored(bytes: &[u8], data: u32, cell_size: u32) -> StoredSpan {
        let size = bytes.len() as u32;
        let layout = Layout::new(data, 2, size.div_ceil(data * cell_size), cell_size, size).unwrap();
        let new = encode(BytesMut::from(bytes), layout, &mut Vec::new()).unwrap().new_blocks(2, Vec::new());
        let block = |new: pb::NewBlock| pb::Block { cell_crcs: new.cell_crcs, ..pb::Block::default() };
        let blocks = new.blocks.into_iter().map(block).collect();
        let blocks =
            Some(pb::Blocks { data, parity: 2, stripes: new.stripes, cell_size, blocks, copy: None, fit: 0 });
        StoredSpan::from_wire(pb::Span { size, storage_class: 2, blocks, ..pb::Span::default() }).unwrap()
    }

    proptest! {
        /// Checks CA-1.
        #[test]
        fn only_intact_bytes_are_a_hit(
            size in 1..60_000_u32, data in 1..5_u32, start: u32, length in 1..20_000_u32, flipped: usize,
        ) {
            let all: Vec<u8> = (0..size).map(|n| (n.wrapping_mul(2_654_435_761) >> 13) as u8 | 1).collect();
            let start = start % size;
            let cells = Cells::of(&stored(&all, data, 4096), start..start + length).unwrap();
            prop_assert!(cells.range.start <= start && cells.range.end >= size.min(start + length));
            let mut bytes = all[cells.range.start as usize..cells.range.end as usize].to_vec();
            prop_assert!(cells.are(&bytes));
            prop_assert!(!cells.are(&bytes[..bytes.len() - 1]) && !cells.are(&vec![0; bytes.len()]));
            bytes[flipped % cells.range.len()] ^= 4;
            prop_assert!(!cells.are(&bytes));
        }

        #[test]
        fn eviction_takes_oldest_files_and_no_more_than_needed(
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

    /// Checks CA-1.
    #[test]
    fn small_read_needs_only_its_pages_and_verifies_checksums() {
        const SIZE: u32 = 600_001;
        const CELL: u32 = 64 << 10;
        let mut file: Vec<u8> = (0..SIZE).map(|n| (n.wrapping_mul(2_654_435_761) >> 13) as u8).collect();
        let span = stored(&file, 4, CELL);
        let (at, sums) = Cells::of(&span, 0..1).unwrap().file().sums(0, &file).unwrap();
        assert_eq!(at, SIZE);
        file.extend(sums);
        let read = |range: &Range<u32>| file[range.start as usize..range.end as usize].to_vec();
        for (range, length) in
            [(0..1, 4096), (8192..12_288, 4096), (CELL - 1..CELL + 1, 8192), (SIZE - 1..SIZE + 9, 1985)]
        {
            let cells = Cells::of(&span, range.clone()).unwrap();
            let pages = cells.pages(&range).unwrap();
            let mut bytes = read(&pages.bytes);
            let sums = read(&pages.sums);
            assert!(bytes.len() == length && sums.len() <= 128, "{range:?}");
            assert!(cells.have_pages(&pages, &bytes, &sums));
            assert!(!cells.have_pages(&pages, &bytes, &vec![0; sums.len()]));
            assert!(!cells.have_pages(&pages, &bytes[1..], &sums));
            bytes[7] ^= 1;
            assert!(!cells.have_pages(&pages, &bytes, &sums));
        }
        assert_eq!(Cells::of(&span, 0..CELL).unwrap().pages(&(0..CELL)), None);
    }

    #[test]
    fn scan_caches_an_eighth_of_blocks_even_with_evenly_spaced_ids() {
        for stride in [1, 6, 256, 6 << 8] {
            let admitted = (0..8000).filter(|n| gets_in_during_scan(BlockId(n * stride))).count();
            assert!((800..1200).contains(&admitted), "{admitted} with stride {stride}");
        }
    }
}
