//! The index, which tracks the location of each block and the usage of each segment.
//!
//! The index is kept only in memory. It takes about 40 bytes per block (24 for the key and the location, in
//! nodes that are two thirds full), and 56 at worst. It can always be rebuilt from the segments
//! ([`crate::recovery`]), and quickly from the journal.

use std::collections::BTreeMap;

use eggs_proto::BlockId;

use crate::holes::HoleGranularity;
use crate::record::Extent;

/// Maximum number of blocks on one disk, regardless of memory, because compaction scans the whole index for
/// each segment.
pub const BLOCKS_PER_DISK_MAX: usize = 1 << 28;
/// Lower bound on the default limit for the number of blocks on a disk. Up to 0.3.0, this was the fixed
/// limit.
pub const BLOCKS_PER_DISK_DEFAULT: usize = 1 << 24;
/// Lower bound on the limit for the number of blocks on a disk, however little index memory is configured.
const BLOCKS_PER_DISK_MIN: usize = 1 << 10;
/// Peak memory use for one block: its index entry, plus two journal entries while the journal is read.
const PEAK_BYTES_PER_BLOCK: u64 = 128;
/// Divisor for the default memory budget: at their peak, the indexes may use half of the host's memory.
const MEMORY_PARTS: u64 = 2;
/// Divisor for the compaction threshold: a segment is compacted when erased blocks occupy at least half of
/// it.
const DEAD_SHARE: u64 = 2;
/// Divisor for the compaction threshold on a full or idle disk: a segment is compacted when erased blocks
/// occupy an eighth of it.
const DEAD_SHARE_EAGER: u64 = 8;
/// Minimum space that erased blocks must occupy in a segment for it to be worth compacting.
const DEAD_BYTES_MIN: u64 = 1 << 20;

/// Returns the maximum number of blocks on each of `disks` disks, whose indexes share `budget` bytes of
/// memory. Without a `budget`, they share a fraction of the host's memory.
pub fn blocks_max(budget: Option<u64>, host_bytes: u64, disks: usize) -> usize {
    let bytes = budget.unwrap_or(host_bytes / MEMORY_PARTS) / disks.max(1) as u64;
    let least = if budget.is_some() { BLOCKS_PER_DISK_MIN } else { BLOCKS_PER_DISK_DEFAULT };
    usize::try_from(bytes / PEAK_BYTES_PER_BLOCK).unwrap_or(usize::MAX).clamp(least, BLOCKS_PER_DISK_MAX)
}

/// Returns the free bytes that a disk reports. The value falls gradually to zero as the disk uses up the last
/// tenth of its limit on the number of blocks, so placement avoids the disk like a full one. A sudden drop
/// would make the janitor move blocks away and back forever.
pub fn offered_bytes(available_bytes: u64, blocks: u64, blocks_max: u64) -> u64 {
    let tenth = (blocks_max / 10).max(1);
    let left = blocks_max.saturating_sub(blocks).min(tenth);
    (u128::from(available_bytes) * u128::from(left) / u128::from(tenth)) as u64
}

/// The location of a block on a disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Location {
    pub segment: u32,
    pub offset: u32,
    pub size: u32,
    pub crc: u32,
}

impl Location {
    pub fn extent(&self) -> Extent {
        Extent::new(self.offset, self.size)
    }
}

/// Space usage of one segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct SegmentUse {
    pub live_blocks: u32,
    /// Total size of the records of the live blocks.
    pub live_bytes: u64,
    /// The disk space that the segment occupies, in bytes. Punched holes are excluded.
    pub disk_bytes: u64,
    /// Whether the segment is sealed, so that no more records are appended to it.
    pub sealed: bool,
    /// The space that erased blocks occupied in the segment (its dead bytes) when compaction last failed to
    /// empty it.
    stuck_at: Option<u64>,
    /// The bytes of holes that the file system may not have freed ([`Index::punched`]).
    doubtful_bytes: u64,
}

impl SegmentUse {
    /// Returns the bytes of erased blocks, which compaction would free.
    pub fn dead_bytes(&self) -> u64 {
        self.disk_bytes.saturating_sub(self.live_bytes)
    }

    /// Returns whether compaction would free enough space to justify the bytes that it must copy. If
    /// `is_eager` is set, a smaller gain is enough.
    ///
    /// Most holes that the file system may not have freed (`doubtful_bytes`) are in fact free, so they
    /// justify a compaction only if it copies no more than their size.
    pub fn is_wasteful(&self, is_eager: bool) -> bool {
        let dead = self.dead_bytes();
        let is_enough =
            |waste: u64, total: u64, share: u64| waste >= DEAD_BYTES_MIN && waste >= total / share;
        let doubtful = self.doubtful_bytes;
        is_enough(dead + doubtful, self.disk_bytes + doubtful, DEAD_SHARE)
            || (is_eager && is_enough(dead, self.disk_bytes, DEAD_SHARE_EAGER))
    }
}

/// Block counts and space usage of a disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Totals {
    pub blocks: u64,
    /// Total size of the records of all blocks.
    pub used_bytes: u64,
    pub dead_bytes: u64,
    pub segments: u64,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Index {
    blocks: BTreeMap<BlockId, Location>,
    segments: BTreeMap<u32, SegmentUse>,
    live_bytes: u64,
    disk_bytes: u64,
}

impl Index {
    pub fn get(&self, block: BlockId) -> Option<Location> {
        self.blocks.get(&block).copied()
    }

    /// Sets the location of a block, and returns its previous location.
    pub fn put(&mut self, block: BlockId, place: Location) -> Option<Location> {
        let before = self.blocks.insert(block, place);
        if let Some(before) = before {
            self.release(before);
        }
        let used = self.segments.entry(place.segment).or_default();
        used.live_blocks += 1;
        used.live_bytes += place.extent().bytes();
        self.live_bytes += place.extent().bytes();
        before
    }

    /// Removes a block, and returns its location.
    pub fn remove(&mut self, block: BlockId) -> Option<Location> {
        let place = self.blocks.remove(&block)?;
        self.release(place);
        Some(place)
    }

    fn release(&mut self, place: Location) {
        let bytes = place.extent().bytes();
        self.live_bytes = self.live_bytes.saturating_sub(bytes);
        if let Some(used) = self.segments.get_mut(&place.segment) {
            used.live_blocks = used.live_blocks.saturating_sub(1);
            used.live_bytes = used.live_bytes.saturating_sub(bytes);
        }
    }

    /// Adds `bytes`, which may be negative, to the recorded disk usage of a segment.
    pub fn grow(&mut self, segment: u32, bytes: i64) {
        let used = self.segments.entry(segment).or_default();
        let before = used.disk_bytes;
        used.disk_bytes = before.saturating_add_signed(bytes);
        self.disk_bytes = (self.disk_bytes - before).saturating_add(used.disk_bytes);
    }

    /// Records a new hole in a segment.
    ///
    /// A file system that frees only whole extents does not free the hole if its record shares an extent with
    /// other records. That happens to records from earlier releases, and in segments that were copied or
    /// defragmented. No unprivileged call reveals whether the space was freed, so the hole is counted as
    /// possibly still allocated (doubtful).
    pub fn punched(&mut self, segment: u32, bytes: u32, freeing: HoleGranularity) {
        self.grow(segment, -i64::from(bytes));
        if freeing == HoleGranularity::Extents {
            self.segments.entry(segment).or_default().doubtful_bytes += u64::from(bytes);
        }
    }

    /// Sets the disk usage of a segment from its file's length and allocated bytes. Space beyond the end of
    /// the file does not count, because XFS preallocates it and reclaims it automatically.
    pub fn measured_file(
        &mut self,
        segment: u32,
        length: u64,
        allocated_bytes: u64,
        freeing: HoleGranularity,
    ) {
        self.measured(segment, allocated_bytes.min(length));
        if freeing == HoleGranularity::Extents {
            self.segments.entry(segment).or_default().doubtful_bytes = length.saturating_sub(allocated_bytes);
        }
    }

    /// Sets the disk usage of a segment to a measured value.
    pub fn measured(&mut self, segment: u32, disk_bytes: u64) {
        let used = self.segments.entry(segment).or_default();
        self.disk_bytes = (self.disk_bytes - used.disk_bytes).saturating_add(disk_bytes);
        used.disk_bytes = disk_bytes;
    }

    pub fn seal(&mut self, segment: u32) {
        self.segments.entry(segment).or_default().sealed = true;
    }

    /// Removes a segment and its blocks, and returns how many blocks the index still had in it.
    pub fn drop_segment(&mut self, segment: u32) -> usize {
        let before = self.blocks.len();
        if self.segments.get(&segment).is_some_and(|used| used.live_blocks > 0) {
            self.blocks.retain(|_, place| place.segment != segment);
        }
        if let Some(used) = self.segments.remove(&segment) {
            self.live_bytes = self.live_bytes.saturating_sub(used.live_bytes);
            self.disk_bytes = self.disk_bytes.saturating_sub(used.disk_bytes);
        }
        before - self.blocks.len()
    }

    /// Records that compaction could not empty a segment. The segment is not compacted again until more of
    /// its blocks have been erased.
    pub fn stuck(&mut self, segment: u32) {
        if let Some(used) = self.segments.get_mut(&segment) {
            used.stuck_at = Some(used.dead_bytes());
        }
    }

    pub fn segment(&self, segment: u32) -> Option<SegmentUse> {
        self.segments.get(&segment).copied()
    }

    pub fn segments(&self) -> impl Iterator<Item = (u32, SegmentUse)> + '_ {
        self.segments.iter().map(|(&number, &used)| (number, used))
    }

    pub fn blocks(&self) -> impl Iterator<Item = (BlockId, Location)> + '_ {
        self.blocks.iter().map(|(&block, &place)| (block, place))
    }

    /// Returns the blocks from `first` onwards, in order of id.
    pub fn blocks_from(&self, first: BlockId) -> impl Iterator<Item = (BlockId, Location)> + '_ {
        self.blocks.range(first..).map(|(&block, &place)| (block, place))
    }

    pub fn len(&self) -> usize {
        self.blocks.len()
    }

    pub fn is_empty(&self) -> bool {
        self.blocks.is_empty()
    }

    pub fn totals(&self) -> Totals {
        Totals {
            blocks: self.blocks.len() as u64,
            used_bytes: self.live_bytes,
            dead_bytes: self.disk_bytes.saturating_sub(self.live_bytes),
            segments: self.segments.len() as u64,
        }
    }

    /// Returns the sealed segment whose compaction frees the most space per byte copied, if any is worth
    /// compacting. An empty segment comes first, then the segment with the largest fraction of erased data.
    /// `is_eager` means that the disk is full or idle.
    pub fn victim(&self, is_eager: bool) -> Option<u32> {
        let worth = |used: &SegmentUse| {
            let dead = used.dead_bytes();
            let more_than_when_stuck = used.stuck_at.is_none_or(|then| dead > then + DEAD_BYTES_MIN);
            used.live_blocks == 0 || (more_than_when_stuck && used.is_wasteful(is_eager))
        };
        // The fraction is in per mille, so that it can be compared as an integer.
        let dead_share = |used: &SegmentUse| {
            if used.live_blocks == 0 { 1001 } else { used.dead_bytes() * 1000 / used.disk_bytes.max(1) }
        };
        let candidates = self.segments.iter().filter(|(_, used)| used.sealed && worth(used));
        // Ties go to the lowest segment number.
        candidates.rev().max_by_key(|(_, used)| dead_share(used)).map(|(&number, _)| number)
    }
}

// The name that this type had in 0.2.0.
#[doc(hidden)]
pub use self::Location as Place;

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn place(segment: u32, offset: u32, size: u32) -> Location {
        Location { segment, offset, size, crc: 1 }
    }

    #[test]
    fn the_limit_of_blocks_follows_memory() {
        assert_eq!(blocks_max(None, 256 << 30, 8), 128 << 20);
        assert_eq!(blocks_max(None, 4 << 30, 8), BLOCKS_PER_DISK_DEFAULT);
        assert_eq!(blocks_max(None, u64::MAX, 0), BLOCKS_PER_DISK_MAX);
        assert_eq!(blocks_max(Some(1 << 30), 256 << 30, 8), 1 << 20);
        assert_eq!(blocks_max(Some(0), 256 << 30, 8), BLOCKS_PER_DISK_MIN);
    }

    #[test]
    fn offered_space_shrinks_in_last_tenth_of_block_limit() {
        let offered = [0, 900, 950, 1000, 5000].map(|blocks| offered_bytes(600, blocks, 1000));
        assert_eq!(offered, [600, 600, 300, 0, 0]);
        assert_eq!(offered_bytes(u64::MAX, 0, u64::MAX), u64::MAX);
    }

    #[test]
    fn sealed_segment_with_most_dead_space_is_compacted() {
        let mut index = Index::default();
        for segment in 1..=4 {
            index.put(BlockId(u64::from(segment)), place(segment, 0, 1 << 20));
        }
        for (segment, bytes) in [(1, 3 << 20), (2, 10 << 20), (3, 4 << 20), (4, (1 << 20) + 8192)] {
            index.measured(segment, bytes);
        }
        assert_eq!(index.victim(false), None);
        (1..=4).for_each(|segment| index.seal(segment));
        assert_eq!(index.victim(false), Some(2));
        index.remove(BlockId(4));
        assert_eq!(index.victim(false), Some(4));
        assert_eq!(index.drop_segment(4), 0);
        index.drop_segment(2);
        assert_eq!(index.victim(false), Some(3));
        index.measured(3, (1 << 20) + (1 << 19));
        index.measured(1, 2 << 20);
        assert_eq!(index.victim(false), None);
        assert_eq!(index.victim(true), None);
        index.measured(1, (9 << 20) / 4);
        assert_eq!(index.victim(true), Some(1));
    }

    #[test]
    fn segment_that_is_half_holes_is_compacted_if_file_system_frees_only_whole_extents() {
        for (freeing, hole_mib, victim) in [
            (HoleGranularity::Pages, 9, None),
            (HoleGranularity::Extents, 7, None),
            (HoleGranularity::Extents, 9, Some(1)),
        ] {
            let mut index = Index::default();
            index.put(BlockId(1), place(1, 0, 8 << 20));
            index.seal(1);
            let live = index.totals().used_bytes;
            let hole = hole_mib << 20;
            let mut reopened = index.clone();
            index.measured(1, live + u64::from(hole));
            index.punched(1, hole, freeing);
            reopened.measured_file(1, live + u64::from(hole), live, freeing);
            assert_eq!(index, reopened);
            assert_eq!(index.totals().dead_bytes, 0);
            assert_eq!([index.victim(false), index.victim(true)], [victim; 2]);
        }
    }

    #[test]
    fn space_after_the_end_of_a_segment_is_not_dead() {
        let mut index = Index::default();
        index.put(BlockId(1), place(1, 0, 8 << 20));
        index.measured_file(1, index.totals().used_bytes, 16 << 20, HoleGranularity::Pages);
        assert_eq!(index.totals().dead_bytes, 0);
    }

    proptest! {
        #[test]
        fn totals_match_the_blocks(
            steps in proptest::collection::vec((0u8..4, 0u64..8, 0u32..3, 1u32..100_000), 0..60)
        ) {
            let mut index = Index::default();
            for (n, (what, block, segment, size)) in (0u32..).zip(steps) {
                match what {
                    0 | 1 => { index.put(BlockId(block), place(segment, n * 64, size)); }
                    2 => { index.remove(BlockId(block)); }
                    _ => { index.drop_segment(segment); }
                }
                index.grow(segment, 100);
            }
            let bytes = |of: &dyn Fn(&Location) -> bool| -> u64 {
                index.blocks().filter(|(_, place)| of(place)).map(|(_, place)| place.extent().bytes()).sum()
            };
            prop_assert_eq!(index.totals().used_bytes, bytes(&|_| true));
            prop_assert_eq!(index.totals().blocks, index.blocks().count() as u64);
            for (segment, used) in index.segments() {
                prop_assert_eq!(used.live_bytes, bytes(&|place| place.segment == segment));
            }
            let disk: u64 = index.segments().map(|(_, used)| used.disk_bytes).sum();
            prop_assert_eq!(index.disk_bytes, disk);
        }
    }
}
