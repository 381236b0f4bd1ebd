//! Recovers the contents of a disk when it is opened, from its journal and from the segments that the journal
//! does not record as sealed. Without an intact journal, all segments are scanned.
//!
//! Journal entries are trusted, because a block is recorded only after it is durable, and an erasure is
//! recorded before it is acknowledged. A record that is missing from the journal lies in a segment that was
//! being written. If the record is complete (its bytes match its CRC, and its pages match their checksums),
//! it becomes a block, whether or not it was acknowledged. Otherwise it is erased permanently. If there are
//! two complete copies, the one in the journal is kept, because it was acknowledged. Records that cannot be
//! read now are left unchanged. Without a journal the headers are trusted: in a sealed segment all records
//! are complete, and in other segments each record is verified.

use std::collections::BTreeSet;

use eggs_proto::BlockId;

use crate::index::{Index, Location};
use crate::journal::Entry;
use crate::record::{
    Extent, Kind, PAGE_BYTES, RECORD_ALIGN, RECORD_HEADER_BYTES, Record, Seal, looks_like_a_header, pages,
    pages_match, pages_of,
};

/// Number of bytes that are read at a time while a block is verified. This is a multiple of the page size.
pub const VERIFY_BYTES: u32 = 256 << 10;

/// The state of a disk, as recovered from its journal and segments.
#[derive(Debug, Clone, Default)]
pub struct Recovery {
    pub index: Index,
    sealed: BTreeSet<u32>,
    /// Locations in unsealed segments that held a block that has since been erased or moved.
    dead: BTreeSet<(u32, u32)>,
    /// The highest segment number that was ever used.
    highest: u32,
    /// Whether the segments contain changes that the journal does not record.
    pub changed: bool,
}

/// A record that must be erased.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ToErase {
    pub block: BlockId,
    pub place: Location,
}

impl Recovery {
    /// Applies the next entry of the journal.
    pub fn apply(&mut self, entry: Entry) {
        match entry {
            Entry::Put { block, place } => {
                self.dead.remove(&(place.segment, place.offset));
                if let Some(before) = self.index.put(block, place).filter(|before| *before != place) {
                    self.dead(before);
                }
                self.highest = self.highest.max(place.segment);
            }
            Entry::Erased { block, place } => {
                if self.index.get(block) == Some(place) {
                    self.index.remove(block);
                }
                self.dead(place);
            }
            Entry::Sealed { segment } => {
                self.highest = self.highest.max(segment);
                self.sealed.insert(segment);
                self.index.seal(segment);
                self.dead.retain(|(of, _)| *of != segment);
            }
            Entry::Removed { segment } => {
                self.highest = self.highest.max(segment);
                self.forget(segment);
            }
        }
    }

    fn dead(&mut self, place: Location) {
        self.highest = self.highest.max(place.segment);
        if !self.sealed.contains(&place.segment) {
            self.dead.insert((place.segment, place.offset));
        }
    }

    fn forget(&mut self, segment: u32) -> usize {
        self.sealed.remove(&segment);
        self.dead.retain(|(of, _)| *of != segment);
        self.index.drop_segment(segment)
    }

    /// Drops the blocks whose segments are not in `segments`, and returns how many were dropped.
    pub fn found(&mut self, segments: &BTreeSet<u32>) -> usize {
        let gone: Vec<u32> =
            self.index.segments().map(|(number, _)| number).filter(|n| !segments.contains(n)).collect();
        self.highest = self.highest.max(segments.last().copied().unwrap_or(0));
        self.changed |= !gone.is_empty();
        gone.into_iter().map(|segment| self.forget(segment)).sum()
    }

    /// Returns the offset at which a segment's records end, including records with a damaged header that are
    /// known only from the journal.
    pub fn end(&self, segment: u32, walk: &Walk) -> u32 {
        let known = self.index.blocks().filter(|(_, place)| place.segment == segment);
        known.map(|(_, place)| place.extent().end).fold(walk.end, u32::max)
    }

    pub fn is_sealed(&self, segment: u32) -> bool {
        self.sealed.contains(&segment)
    }

    /// Returns a segment number that was never used.
    pub fn next_segment(&self) -> u32 {
        self.highest.saturating_add(1)
    }

    /// Adds the records that a scan (walk) of a segment has found, and returns the records that must be
    /// erased.
    ///
    /// `is_whole` reads a record, in this segment or another one, and returns whether its header matches the
    /// block and all its bytes and checksums are correct. It returns `None` if the record cannot be read now,
    /// in which case the record and its segment are left unchanged.
    pub fn adopt(
        &mut self,
        segment: u32,
        walk: &Walk,
        mut is_whole: impl FnMut(BlockId, Location) -> Option<bool>,
    ) -> Vec<ToErase> {
        let mut to_erase = Vec::new();
        let mut doubtful = false;
        for &(offset, record) in &walk.records {
            let block = record.block;
            let place = Location { segment, offset, size: record.size, crc: record.crc };
            let known = self.index.get(block);
            match record.kind {
                Kind::Seal => {}
                Kind::Erased if known == Some(place) => {
                    self.changed = true;
                    self.index.remove(block);
                }
                Kind::Erased => {}
                Kind::Block if known == Some(place) => {}
                Kind::Block if self.dead.contains(&(segment, offset)) => {
                    to_erase.push(ToErase { block, place });
                }
                Kind::Block => {
                    // There may be two copies, if the block was being moved or replaced when the disk
                    // stopped. Keep an intact one.
                    let right = match known.map(|before| is_whole(block, before)) {
                        None if walk.sealed => Some(true),
                        None | Some(Some(false)) => is_whole(block, place),
                        Some(before) => before.map(|_| false),
                    };
                    match right {
                        None => doubtful = true,
                        Some(false) => to_erase.push(ToErase { block, place }),
                        Some(true) => {
                            self.changed = true;
                            let before = self.index.put(block, place);
                            to_erase.extend(before.map(|place| ToErase { block, place }));
                        }
                    }
                }
            }
        }
        // Do not record a segment with unreadable records as sealed, because it would never be scanned again.
        if walk.sealed && !doubtful {
            self.changed = true;
            self.sealed.insert(segment);
            self.index.seal(segment);
            self.dead.retain(|(of, _)| *of != segment);
        }
        to_erase
    }
}

/// The results of scanning a segment from record header to record header.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Walk {
    /// The offset and header of every record, except the final record that seals the segment.
    pub records: Vec<(u32, Record)>,
    /// Whether the segment ends with a seal record, which marks it as complete.
    pub sealed: bool,
    /// The offset at which the last record ends.
    pub end: u32,
    /// Number of times that no valid header was found where one was expected.
    pub gaps: u32,
}

/// Returns whether the record at `place` is an intact copy of the block: it is not erased, and has the right
/// CRC and the right page checksums (without which it could not be read). `read` fills a buffer from an
/// offset of the segment.
///
/// # Errors
/// The errors of `read`.
pub fn is_whole<E>(
    seal: Seal<'_>,
    block: BlockId,
    place: Location,
    mut read: impl FnMut(u32, &mut [u8]) -> Result<(), E>,
) -> Result<bool, E> {
    let extent = place.extent();
    let mut header = [0; RECORD_HEADER_BYTES];
    read(place.offset, &mut header)?;
    let found = Record::decode(&header, seal, place.segment, u64::from(place.offset));
    if found != Ok(Record::block(block, place.size, place.crc)) {
        return Ok(false);
    }
    let mut sums = vec![0; 4 * pages(place.size) as usize];
    read(extent.sums_at(), &mut sums)?;
    let mut bytes = vec![0; VERIFY_BYTES.min(place.size) as usize];
    let mut hasher = crc32fast::Hasher::new();
    let mut offset = 0;
    while offset < place.size {
        let length = VERIFY_BYTES.min(place.size - offset);
        let bytes = &mut bytes[..length as usize];
        read(extent.data_at + offset, bytes)?;
        let (first, last) = pages_of(offset, length);
        let sums = sums.get(4 * first as usize..4 * last as usize).unwrap_or_default();
        if !pages_match(block, first, bytes, sums) {
            return Ok(false);
        }
        hasher.update(bytes);
        offset += length;
    }
    Ok(hasher.finalize() == place.crc)
}

/// Walks through a segment of `length` bytes from header to header. Where a header is torn, damaged or
/// unreadable, tries every multiple of 64 bytes until it finds a valid one. `read` fills a buffer from an
/// offset, and returns false on failure.
pub fn walk(seal: Seal<'_>, segment: u32, length: u32, mut read: impl FnMut(u32, &mut [u8]) -> bool) -> Walk {
    let mut walk = Walk::default();
    let mut at = 0u32;
    let mut header = [0; RECORD_HEADER_BYTES];
    while at.saturating_add(RECORD_HEADER_BYTES as u32) <= length {
        let record = if read(at, &mut header) {
            Record::decode(&header, seal, segment, u64::from(at)).ok()
        } else {
            None
        };
        let record = match record {
            Some(record) => record,
            None => {
                let Some(found) = next_header(seal, segment, at, length, &mut read) else { break };
                walk.gaps += 1;
                at = found.0;
                found.1
            }
        };
        let end = Extent::new(at, record.size).end;
        walk.sealed = record.kind == Kind::Seal;
        if record.kind != Kind::Seal {
            walk.records.push((at, record));
        }
        walk.end = end;
        at = end;
    }
    walk
}

/// Returns the first valid header after `at`.
fn next_header(
    seal: Seal<'_>,
    segment: u32,
    at: u32,
    length: u32,
    read: &mut impl FnMut(u32, &mut [u8]) -> bool,
) -> Option<(u32, Record)> {
    let mut page = [0; PAGE_BYTES as usize];
    let mut from = at + RECORD_ALIGN;
    while from + RECORD_ALIGN <= length {
        // Read only to the end of the page, so that an unreadable page does not hide the next.
        let until = (from / PAGE_BYTES + 1).saturating_mul(PAGE_BYTES).min(length);
        let bytes = page.get_mut(..(until - from) as usize)?;
        if read(from, bytes) {
            let found =
                (from..).step_by(RECORD_ALIGN as usize).zip(bytes.as_chunks::<RECORD_HEADER_BYTES>().0);
            let records =
                found.filter(|(_, bytes)| looks_like_a_header(*bytes)).find_map(|(offset, bytes)| {
                    Some((offset, Record::decode(bytes, seal, segment, u64::from(offset)).ok()?))
                });
            if records.is_some() {
                return records;
            }
        }
        from = until;
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::PageSums;
    use eggs_proto::{BlockServiceId, ClusterId};
    use proptest::prelude::*;

    const SEAL: Seal<'static> =
        Seal { key: &[9; 32], cluster: ClusterId([1; 16]), service: BlockServiceId(7) };

    /// A segment in memory, written as the store writes it.
    #[derive(Default, Clone)]
    struct MemorySegment {
        bytes: Vec<u8>,
        places: Vec<(BlockId, Location)>,
    }

    impl MemorySegment {
        fn add(&mut self, segment: u32, block: u64, contents: &[u8]) {
            let record = Record::block(BlockId(block), contents.len() as u32, crc32fast::hash(contents));
            let offset = self.bytes.len() as u32;
            let extent = record.extent(offset);
            self.bytes.extend(record.encode(SEAL, segment, u64::from(offset)));
            let mut sums = PageSums::new(record.block, record.size);
            sums.push(contents);
            self.bytes.extend(sums.finish());
            self.bytes.resize(extent.data_at as usize, 0);
            self.bytes.extend(contents);
            self.bytes.resize(extent.end as usize, 0);
            let place = Location { segment, offset, size: record.size, crc: record.crc };
            self.places.push((record.block, place));
        }

        fn erase(&mut self, n: usize) {
            let (block, place) = self.places[n];
            let record = Record::block(block, place.size, place.crc).erased();
            let bytes = record.encode(SEAL, place.segment, u64::from(place.offset));
            self.bytes[place.offset as usize..][..64].copy_from_slice(&bytes);
        }

        fn seal(&mut self, segment: u32) {
            let offset = self.bytes.len() as u64;
            self.bytes.extend(Record::seal().encode(SEAL, segment, offset));
        }

        fn walk(&self, segment: u32) -> Walk {
            walk(SEAL, segment, self.bytes.len() as u32, |at, into| {
                let bytes = self.bytes.get(at as usize..at as usize + into.len());
                bytes.map(|bytes| into.copy_from_slice(bytes)).is_some()
            })
        }

        fn is_whole(&self, place: Location) -> bool {
            let at = place.extent().data_at as usize;
            let bytes = self.bytes.get(at..at + place.size as usize);
            bytes.is_some_and(|bytes| crc32fast::hash(bytes) == place.crc)
        }
    }

    fn contents(n: u64, length: usize) -> Vec<u8> {
        (0..length as u64).map(|i| (i.wrapping_mul(n + 3) >> 3) as u8 ^ n as u8).collect()
    }

    fn segment() -> MemorySegment {
        let mut written = MemorySegment::default();
        for (n, length) in [10, 5000, 70_000, 64, 1].into_iter().enumerate() {
            written.add(3, n as u64, &contents(n as u64, length));
        }
        written
    }

    fn blocks(recovery: &Recovery) -> Vec<u64> {
        recovery.index.blocks().map(|(block, _)| block.0).collect()
    }

    #[test]
    fn segment_is_recovered_without_journal() {
        let mut written = segment();
        written.erase(1);
        let mut recovery = Recovery::default();
        let walk = written.walk(3);
        assert_eq!((walk.records.len(), walk.sealed, walk.gaps), (5, false, 0));
        assert_eq!(walk.end as usize, written.bytes.len());
        assert_eq!(recovery.adopt(3, &walk, |_, place| Some(written.is_whole(place))), vec![]);
        assert_eq!(blocks(&recovery), [0, 2, 3, 4]);
        // The records of a sealed segment need no verification.
        written.seal(3);
        let mut recovery = Recovery::default();
        let walk = written.walk(3);
        assert!(walk.sealed);
        recovery.adopt(3, &walk, |_, _| panic!("read"));
        assert_eq!(blocks(&recovery), [0, 2, 3, 4]);
        assert!(recovery.is_sealed(3));
        // The headers are invalid under another segment number.
        assert_eq!(written.walk(4), Walk::default());
    }

    #[test]
    fn torn_record_does_not_hide_later_records() {
        for torn in 0..5 {
            let mut written = segment();
            let (block, place) = written.places[torn];
            // Neither the header nor the bytes reached the disk.
            let extent = place.extent();
            written.bytes[extent.offset as usize..extent.end as usize].fill(0);
            let walk = written.walk(3);
            let mut recovery = Recovery::default();
            assert_eq!(recovery.adopt(3, &walk, |_, place| Some(written.is_whole(place))), vec![]);
            assert_eq!(recovery.index.len(), 4, "{torn}");
            assert_eq!(recovery.index.get(block), None);
            // The header reached the disk, but the bytes did not.
            let mut written = segment();
            written.bytes[extent.data_at as usize..extent.end as usize].fill(0);
            let walk = written.walk(3);
            let mut recovery = Recovery::default();
            let erase = recovery.adopt(3, &walk, |_, place| Some(written.is_whole(place)));
            assert_eq!(erase, vec![ToErase { block, place }]);
            assert_eq!(recovery.index.len(), 4);
        }
    }

    #[test]
    fn journal_entries_are_trusted() {
        let written = segment();
        let [first, second] = [written.places[0], written.places[1]];
        let mut recovery = Recovery::default();
        recovery.apply(Entry::Put { block: first.0, place: first.1 });
        recovery.apply(Entry::Put { block: second.0, place: second.1 });
        recovery.apply(Entry::Erased { block: second.0, place: second.1 });
        // Blocks in the journal are not read. The erased block does not reappear, although its header is not
        // marked as erased.
        let known = |block: BlockId| block == first.0 || block == second.0;
        let erase = recovery.adopt(3, &written.walk(3), |block, place| {
            assert!(!known(block));
            Some(written.is_whole(place))
        });
        assert_eq!(erase, vec![ToErase { block: second.0, place: second.1 }]);
        assert_eq!(blocks(&recovery), [0, 2, 3, 4]);
        assert_eq!(recovery.next_segment(), 4);
    }

    #[test]
    fn a_damaged_header_at_the_end_does_not_cut_off_its_block() {
        let mut written = segment();
        let mut recovery = Recovery::default();
        for &(block, place) in &written.places {
            recovery.apply(Entry::Put { block, place });
        }
        for &(_, place) in &written.places {
            written.bytes[place.offset as usize] ^= 1;
        }
        let walk = written.walk(3);
        assert_eq!(walk.end, 0);
        assert_eq!(recovery.end(3, &walk) as usize, written.bytes.len());
        assert_eq!(recovery.adopt(3, &walk, |_, _| panic!("read")), vec![]);
        assert_eq!(recovery.index.len(), 5);
    }

    #[test]
    fn intact_copy_is_kept_when_there_are_two() {
        let mut copy = MemorySegment::default();
        copy.add(4, 1, &contents(1, 5000));
        let block = BlockId(1);
        let original = segment().places[1].1;
        let newcomer = copy.places[0].1;
        let cases = [
            // Each case lists whether the original is intact, whether the copy is intact, and which is kept.
            (Some(true), Some(true), Some(original)),
            (Some(true), Some(false), Some(original)),
            (Some(true), None, Some(original)),
            (Some(false), Some(true), Some(newcomer)),
            (Some(false), Some(false), Some(original)),
            // A copy that cannot be read is neither used nor removed.
            (Some(false), None, None),
            (None, Some(true), None),
        ];
        for sealed in [false, true] {
            if sealed {
                copy.seal(4);
            }
            for (of_original, of_copy, stays) in cases {
                let mut recovery = Recovery::default();
                recovery.apply(Entry::Put { block, place: original });
                recovery.apply(Entry::Sealed { segment: 3 });
                let whole = |_, place| if place == original { of_original } else { of_copy };
                let erase = recovery.adopt(4, &copy.walk(4), whole);
                assert_eq!(recovery.index.get(block), Some(stays.unwrap_or(original)));
                let goes = stays.map(|stays| if stays == original { newcomer } else { original });
                let expected: Vec<_> = goes.map(|place| ToErase { block, place }).into_iter().collect();
                assert_eq!(erase, expected);
                assert_eq!(recovery.is_sealed(4), sealed && stays.is_some());
            }
        }
    }

    #[test]
    fn blocks_of_missing_segments_are_dropped() {
        let mut recovery = Recovery::default();
        for (block, place) in segment().places {
            recovery.apply(Entry::Put { block, place });
        }
        recovery.apply(Entry::Sealed { segment: 9 });
        assert_eq!(recovery.found(&[9].into()), 5);
        assert_eq!((recovery.index.len(), recovery.next_segment()), (0, 10));
        recovery.apply(Entry::Removed { segment: 9 });
        assert!(!recovery.is_sealed(9));
    }

    #[test]
    fn forged_header_in_block_contents_is_ignored() {
        // The block's contents include a header that would be valid at its offset, except that it uses the
        // wrong key.
        let mut written = MemorySegment::default();
        let forged = Record::block(BlockId(66), 1, 0).encode(Seal { key: &[8; 32], ..SEAL }, 3, 192);
        let mut contents = vec![0; 192 - 68];
        contents.extend(forged);
        written.add(3, 1, &contents);
        written.add(3, 2, b"behind");
        assert_eq!(&written.bytes[192..256], &forged);
        written.bytes[3] ^= 1;
        let walk = written.walk(3);
        assert_eq!(walk.records.iter().map(|(_, record)| record.block.0).collect::<Vec<_>>(), [2]);
        assert_eq!(walk.gaps, 1);
    }

    proptest! {
        #[test]
        fn blocks_outside_a_damaged_range_are_recovered(
            lengths in proptest::collection::vec(1usize..9000, 1..12),
            at in any::<proptest::sample::Index>(),
            length in 1usize..6000,
            with in any::<u8>(),
            unreadable in any::<bool>(),
        ) {
            let mut written = MemorySegment::default();
            for (n, length) in lengths.iter().enumerate() {
                written.add(3, n as u64, &contents(n as u64, *length));
            }
            let from = at.index(written.bytes.len());
            let until = (from + length).min(written.bytes.len());
            written.bytes[from..until].fill(with);
            // Unreadable areas consist of whole 4 KiB sectors.
            let bad = if unreadable { from / 4096 * 4096..until.next_multiple_of(4096) } else { 0..0 };
            let walk = walk(SEAL, 3, written.bytes.len() as u32, |at, into| {
                let at = at as usize;
                if at < bad.end && at + into.len() > bad.start {
                    return false;
                }
                let bytes = written.bytes.get(at..at + into.len());
                bytes.map(|bytes| into.copy_from_slice(bytes)).is_some()
            });
            let mut recovery = Recovery::default();
            recovery.adopt(3, &walk, |_, place| Some(written.is_whole(place)));
            let hurt = if unreadable { bad.start..bad.end.max(until) } else { from..until };
            for (block, place) in &written.places {
                let extent = place.extent();
                let untouched = extent.end as usize <= hurt.start || extent.offset as usize >= hurt.end;
                if untouched {
                    prop_assert_eq!(recovery.index.get(*block), Some(*place));
                }
            }
        }
    }
}
