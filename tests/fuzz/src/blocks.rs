//! Fuzz targets for a disk's contents: the records of a segment, and the journal.

use std::collections::{BTreeMap, BTreeSet};

use eggs_blockd_core::journal::{self, ENTRY_BYTES, End, Entry};
use eggs_blockd_core::record::{Kind, PAGE_BYTES, PageSums, RECORD_HEADER_BYTES, Seal, looks_like_a_header};
use eggs_blockd_core::recovery::{self, Recovery, Walk};
use eggs_blockd_core::{Location, Record};
use eggs_proto::{BlockId, BlockServiceId, ClusterId};

use crate::Target;

/// The input is a segment. The hash of each header is corrected, unless it is zeros.
pub const SEGMENT: Target = Target { name: "segment", check: check_segment, seeds: segments };
/// The input is the entries of a journal. The CRC of each is corrected, unless it is zeros.
pub const JOURNAL: Target = Target { name: "journal", check: check_journal, seeds: journals };

const SEAL: Seal<'static> = Seal { key: &[9; 32], cluster: ClusterId([1; 16]), service: BlockServiceId(7) };
const NUMBER: u32 = 3;
const MAC_AT: usize = 56;
const CRC_AT: usize = 28;

fn check_segment(input: &[u8]) -> bool {
    let segment = with_hashes(input);
    let read = |at: u32, into: &mut [u8]| {
        let bytes = segment.get(at as usize..at as usize + into.len());
        bytes.map(|bytes| into.copy_from_slice(bytes)).ok_or(())
    };
    let walk = recovery::walk(SEAL, NUMBER, segment.len() as u32, |at, into| {
        read(at, into).expect("the walk stays within the segment");
        true
    });
    assert_eq!(Walk { gaps: 0, ..walk.clone() }, simple_walk(&segment));

    let is_whole = |block, place| recovery::is_whole(SEAL, block, place, read) == Ok(true);
    let mut are_whole = true;
    for &(offset, record) in &walk.records {
        let header = record.encode(SEAL, NUMBER, offset.into());
        assert_eq!(Record::decode(&header, SEAL, NUMBER, offset.into()), Ok(record));
        let place = Location { segment: NUMBER, offset, size: record.size, crc: record.crc };
        assert_eq!(is_whole(record.block, place), has_its_bytes(&segment, offset, record), "BL-2");
        are_whole &= record.kind == Kind::Erased || is_whole(record.block, place);
    }
    let mut recovery = Recovery::default();
    let to_erase = recovery.adopt(NUMBER, &walk, |block, place| Some(is_whole(block, place)));
    for (block, place) in recovery.index.blocks() {
        assert!(walk.sealed || is_whole(block, place), "BL-2: an incomplete block is adopted");
        assert!(to_erase.iter().all(|erased| erased.place != place), "BL-11: an adopted block is erased");
    }
    are_whole && !walk.records.is_empty()
}

fn with_hashes(input: &[u8]) -> Vec<u8> {
    let mut segment = input.to_vec();
    for (offset, header) in
        (0u64..).step_by(RECORD_HEADER_BYTES).zip(segment.as_chunks_mut::<RECORD_HEADER_BYTES>().0)
    {
        if looks_like_a_header(header) && header[MAC_AT..] != [0; 8] {
            let message = [&header[..MAC_AT], &NUMBER.to_le_bytes(), &offset.to_le_bytes()].concat();
            header[MAC_AT..].copy_from_slice(&blake3::keyed_hash(SEAL.key, &message).as_bytes()[..8]);
        }
    }
    segment
}

/// A naive reference walk that tries every offset that is not inside a record.
fn simple_walk(segment: &[u8]) -> Walk {
    let mut walk = Walk::default();
    for (offset, header) in (0u32..).step_by(RECORD_HEADER_BYTES).zip(segment.as_chunks().0) {
        if offset >= walk.end
            && let Ok(record) = Record::decode(header, SEAL, NUMBER, offset.into())
        {
            walk.end = record.extent(offset).end;
            walk.sealed = record.kind == Kind::Seal;
            if !walk.sealed {
                walk.records.push((offset, record));
            }
        }
    }
    walk
}

/// Whether the record is a block, and a writer would have stored the same checksums for its bytes.
fn has_its_bytes(segment: &[u8], offset: u32, record: Record) -> bool {
    let extent = record.extent(offset);
    let Some(bytes) = segment.get(extent.data_at as usize..(extent.data_at + record.size) as usize) else {
        return false;
    };
    let mut sums = PageSums::new(record.block, record.size);
    bytes.chunks(1 + usize::from(bytes[0])).for_each(|piece| sums.push(piece));
    assert_eq!(sums.crc(), crc32fast::hash(bytes));
    record.kind == Kind::Block
        && sums.crc() == record.crc
        && segment[extent.sums_at() as usize..].starts_with(&sums.finish())
}

fn append(segment: &mut Vec<u8>, kind: Kind, block: u64, bytes: &[u8]) {
    let record =
        Record { kind, block: BlockId(block), size: bytes.len() as u32, crc: crc32fast::hash(bytes) };
    let extent = record.extent(segment.len() as u32);
    let mut sums = PageSums::new(record.block, record.size);
    sums.push(bytes);
    segment.extend(record.encode(SEAL, NUMBER, extent.offset.into()));
    segment.extend(sums.finish());
    segment.resize(extent.data_at as usize, 0);
    segment.extend(bytes);
    segment.resize(extent.end as usize, 0);
}

fn segments() -> Vec<Vec<u8>> {
    let mut open = Vec::new();
    append(&mut open, Kind::Block, 1, b"first");
    append(&mut open, Kind::Erased, 2, b"erased");
    append(&mut open, Kind::Block, 1, b"first");
    let mut sealed = open.clone();
    append(&mut sealed, Kind::Block, 3, &[0xff; PAGE_BYTES as usize + 1]);
    append(&mut sealed, Kind::Seal, 0, b"");
    vec![open, sealed]
}

fn check_journal(input: &[u8]) -> bool {
    let mut bytes = [&journal::head(SEAL.service), input].concat();
    for (number, entry) in (0u32..).zip(bytes.as_chunks_mut::<ENTRY_BYTES>().0).skip(1) {
        if entry[CRC_AT..] != [0; 4] {
            let mut hasher = crc32fast::Hasher::new_with_initial(!number);
            hasher.update(&entry[..CRC_AT]);
            entry[CRC_AT..].copy_from_slice(&hasher.finalize().to_le_bytes());
        }
    }
    let mut entries = Vec::new();
    let end = journal::read(&bytes, SEAL.service, |entry| entries.push(entry)).unwrap();
    let valid_bytes = (1 + entries.len()) * ENTRY_BYTES;
    assert!(
        end == End::At(valid_bytes as u64) || end == End::Damaged && valid_bytes < bytes.len(),
        "{end:?}"
    );
    for (number, entry) in (1..).zip(&entries) {
        assert_eq!(Entry::decode(&entry.encode(number), number), Some(*entry));
    }
    check_recovery(&entries);
    valid_bytes == bytes.len()
}

/// Checks that the index agrees with a plain map, and that each location refers only to bytes of its own
/// record.
fn check_recovery(entries: &[Entry]) {
    let mut recovery = Recovery::default();
    let mut model = BTreeMap::new();
    for &entry in entries {
        recovery.apply(entry);
        match entry {
            Entry::Put { block, place } => _ = model.insert(block, place),
            Entry::Erased { block, place } => model.retain(|&other, at| (other, *at) != (block, place)),
            Entry::Sealed { .. } => {}
            Entry::Removed { segment } => model.retain(|_, place| place.segment != segment),
        }
    }
    assert!(recovery.index.blocks().eq(model.clone()));
    let used_bytes: u64 = model.values().map(|place| place.extent().bytes()).sum();
    assert_eq!(recovery.index.totals().used_bytes, used_bytes);
    for place in model.values() {
        assert!(place.segment < recovery.next_segment() || place.segment == u32::MAX);
        let extent = place.extent();
        assert!(extent.hole().is_none_or(|(start, end)| extent.offset < start && end <= extent.end));
    }
    assert_eq!(recovery.found(&BTreeSet::new()), model.len());
}

fn journals() -> Vec<Vec<u8>> {
    let place = |segment, offset| Location { segment, offset, size: 70_000, crc: 5 };
    let entries = [
        Entry::Put { block: BlockId(1), place: place(1, 0) },
        Entry::Put { block: BlockId(2), place: place(1, 1 << 20) },
        Entry::Sealed { segment: 1 },
        Entry::Erased { block: BlockId(1), place: place(1, 0) },
        Entry::Put { block: BlockId(2), place: place(2, 0) },
        Entry::Removed { segment: 1 },
    ];
    vec![(1..).zip(entries).flat_map(|(number, entry)| entry.encode(number)).collect()]
}
