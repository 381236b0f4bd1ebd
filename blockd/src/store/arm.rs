//! Schedules reads from hard disks, where a seek takes as long as reading a megabyte and a half (ADR 0100).
//!
//! The kernel's read-ahead starts with short requests and alternates between all readers. To avoid those
//! seeks, a range is first loaded into the page cache as a whole. At most two long ranges are in the disk's
//! queue at a time, so a short read does not wait behind a whole scan.

use std::ops::Range;

use eggs_blockd_core::Location;
use eggs_proto::limits::CLASS_HDD;
use parking_lot::{Condvar, Mutex};
use rustix::fs::Advice;

use super::read::StoredBlock;
use super::segment::WHOLE_BYTES_MAX;
use super::{DiskFile, Store};

/// Number of bytes that are read after each seek. Reading this much takes about 20 ms.
pub(super) const STEP_BYTES: u32 = 4 << 20;
/// Minimum length, in bytes, at which a read counts as long. Long reads wait in a queue for each disk.
const LONG_BYTES: u32 = 512 << 10;
/// Maximum gap between two records for which reading through the gap is quicker than seeking past it.
const GAP_BYTES_MAX: u32 = 512 << 10;
/// Maximum number of long reads in the disk's queue: one in progress, and the next.
const LONG_READS_MAX: u64 = 2;
/// Size of one `fadvise` call. The kernel truncates the advice to the disk's maximum request size or its
/// read-ahead, which is rarely less than this.
const ADVICE_BYTES: u64 = 1 << 20;

/// A first-in, first-out queue for the long reads of one disk.
#[derive(Debug, Default)]
pub(super) struct LongReadQueue {
    counts: Mutex<LongReadCounts>,
    has_moved: Condvar,
}

#[derive(Debug, Default)]
struct LongReadCounts {
    arrived: u64,
    ended: u64,
}

impl LongReadQueue {
    fn in_turn(&self, read: impl FnOnce()) {
        let mut counts = self.counts.lock();
        counts.arrived += 1;
        let number = counts.arrived;
        self.has_moved.wait_while(&mut counts, |counts| number > counts.ended + LONG_READS_MAX);
        drop(counts);
        read();
        self.counts.lock().ended += 1;
        self.has_moved.notify_all();
    }
}

impl Store {
    /// Returns the segment number of a block, and the block's offset in that segment.
    pub fn position(&self, block: eggs_proto::BlockId) -> Option<(u32, u32)> {
        self.books.lock().index.get(block).map(|place| (place.segment, place.offset))
    }

    pub fn is_hard_disk(&self) -> bool {
        self.identity().storage_class == CLASS_HDD
    }

    /// On a hard disk, prefetches short records that are close together with one request.
    pub(super) fn load_neighbours(&self, places: impl Iterator<Item = Location>) {
        if !self.is_hard_disk() {
            return;
        }
        for (number, range) in runs(places.filter(|place| place.size <= WHOLE_BYTES_MAX).collect()) {
            if let Ok(Some(segment)) = self.segment_if_there(number) {
                self.load(&segment.file, range);
            }
        }
    }

    /// Evicts the blocks from the page cache, so that the next reads return the data on the disk.
    pub fn reload(&self, blocks: impl Iterator<Item = eggs_proto::BlockId>) {
        let stored = blocks.filter_map(|block| self.read(block).ok());
        let places =
            stored.inspect(StoredBlock::forget_cached).map(|block| block.place()).collect::<Vec<_>>();
        self.load_neighbours(places.into_iter());
    }

    /// Loads a range of a segment into the page cache. Errors are ignored, because the following read reports
    /// them.
    pub(super) fn load(&self, file: &DiskFile, range: Range<u32>) {
        let is_long = range.len() >= LONG_BYTES as usize;
        let Range { start, end } = u64::from(range.start)..u64::from(range.end);
        let ask = || {
            for at in (start..end).step_by(ADVICE_BYTES as usize) {
                file.advise(at, ADVICE_BYTES.min(end - at), Advice::WillNeed);
            }
        };
        if !is_long {
            ask();
        } else if !file.is_cached(start..end) {
            self.arm.in_turn(|| {
                ask();
                let _ = rustix::io::pread(file, &mut [0], end - 1);
            });
        }
    }
}

/// Merges nearby records into segment ranges of at most `STEP_BYTES` each.
fn runs(mut places: Vec<Location>) -> Vec<(u32, Range<u32>)> {
    places.sort_unstable_by_key(|place| (place.segment, place.offset));
    let mut runs = Vec::<(u32, Range<u32>)>::new();
    for place in places {
        let end = place.extent().end;
        let reaches = |run: &Range<u32>| {
            place.offset.saturating_sub(run.end) <= GAP_BYTES_MAX && end - run.start <= STEP_BYTES
        };
        match runs.last_mut() {
            Some((segment, run)) if *segment == place.segment && reaches(run) => run.end = end,
            _ => runs.push((place.segment, place.offset..end)),
        }
    }
    runs
}

/// Returns the range of the segment to prefetch for the `wanted` bytes of a block. Blocks are prefetched in
/// steps of `STEP_BYTES`, and a block's checksums are stored just before its first step. A long read is
/// extended to the end of its step, because the reader will request those bytes next. A read at the start of
/// a photo-sized block is extended in the same way.
pub(super) fn prefetch_range(place: Location, wanted: Range<u32>) -> Range<u32> {
    let extent = place.extent();
    let goes_on = wanted.len() >= LONG_BYTES as usize || wanted.start == 0 && place.size <= STEP_BYTES / 2;
    let end = if goes_on { wanted.end.next_multiple_of(STEP_BYTES) } else { wanted.end };
    let start = if wanted.start < LONG_BYTES { extent.offset } else { extent.data_at + wanted.start };
    start..extent.data_at + end.min(place.size)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nearby_blocks_are_read_together() {
        let place = |(segment, kib): (u32, u32)| Location { segment, offset: kib << 10, size: 100, crc: 0 };
        let starts = |places| {
            runs(places).into_iter().map(|(segment, run)| (segment, run.start >> 10)).collect::<Vec<_>>()
        };
        assert_eq!(
            starts([(1, 400), (2, 0), (1, 0), (1, 1000)].map(place).to_vec()),
            [(1, 0), (1, 1000), (2, 0)]
        );
        assert_eq!(starts((0..6000).map(|kib| place((1, kib))).collect()), [(1, 0), (1, 4096)]);
    }

    #[test]
    fn long_reads_and_short_blocks_are_read_further_than_asked() {
        // Values are in KiB within the block. A `start` of `None` means the record's header.
        for (size, wanted, start, end) in [
            (768, 0..256, None, 768),
            (16384, 0..4, None, 4),
            (16384, 0..512, None, 4096),
            (16384, 5000..5256, Some(5000), 5256),
            (6000, 4096..4608, Some(4096), 6000),
        ] {
            let place = Location { segment: 0, offset: 640, size: size << 10, crc: 0 };
            let at = |kib: u32| place.extent().data_at + (kib << 10);
            assert_eq!(
                prefetch_range(place, wanted.start << 10..wanted.end << 10),
                start.map_or(640, at)..at(end)
            );
        }
    }
}
