//! Leaves, and their format in memory and in a page. A leaf holds the rows of one key range.
//!
//! ```text
//! rows   for each, in order: u32 length of the key, u32 length of the value, key, value
//! page   u32 length of the rows, the rows as an LZ4 block
//! ```
//!
//! Integers are little-endian.

use bytes::Bytes;
use eggs_machine::Row;

use super::page_files::PageLocation;

/// Memory overhead of a leaf, in addition to its rows and bounds.
const OVERHEAD_BYTES: usize = 256;
const LOOSE_OVERHEAD_BYTES: usize = 128;
const ROW_HEADER_BYTES: usize = 8;

/// Rows packed consecutively into one buffer.
#[derive(Debug, Default)]
pub(super) struct PackedRows {
    bytes: Vec<u8>,
    /// The offset of each row in `bytes`.
    starts: Vec<u32>,
}

impl PackedRows {
    pub(super) fn push(&mut self, key: &[u8], value: &[u8]) {
        // These lengths are far below 4 GiB, because messages are at most 8 MiB, and a group's write is split
        // into pages.
        self.starts.push(self.bytes.len() as u32);
        self.bytes.extend_from_slice(&(key.len() as u32).to_le_bytes());
        self.bytes.extend_from_slice(&(value.len() as u32).to_le_bytes());
        self.bytes.extend_from_slice(key);
        self.bytes.extend_from_slice(value);
    }

    /// Returns an empty `PackedRows` with capacity for the current rows plus `rows` more rows and `bytes`
    /// more bytes.
    pub(super) fn empty_with_extra_capacity(&self, rows: usize, bytes: usize) -> PackedRows {
        PackedRows {
            bytes: Vec::with_capacity(self.bytes.len() + bytes),
            starts: Vec::with_capacity(self.starts.len() + rows),
        }
    }

    /// Parses packed rows. Returns `None` if `bytes` is not a sequence of complete rows.
    pub(super) fn parse(bytes: Vec<u8>) -> Option<PackedRows> {
        let mut starts = Vec::new();
        let mut at = 0;
        while at < bytes.len() {
            let (key, value) = row_at(&bytes, at)?;
            starts.push(u32::try_from(at).ok()?);
            at += stored_bytes(key, value);
        }
        Some(PackedRows { bytes, starts })
    }

    pub(super) fn from_page(page: &[u8]) -> Option<PackedRows> {
        let length = u32::from_le_bytes(*page.first_chunk()?);
        let bytes = lz4_flex::block::decompress_size_prepended(page).ok()?;
        // Check the length, because LZ4 treats the stated length only as an upper limit.
        PackedRows::parse(bytes).filter(|rows| rows.bytes.len() == length as usize)
    }

    pub(super) fn to_page(&self) -> Vec<u8> {
        lz4_flex::block::compress_prepend_size(&self.bytes)
    }

    pub(super) fn count(&self) -> u32 {
        self.starts.len() as u32
    }

    pub(super) fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        self.after(0)
    }

    /// Returns the rows whose keys are greater than or equal to `key`.
    pub(super) fn from(&self, key: &[u8]) -> impl Iterator<Item = (&[u8], &[u8])> + use<'_> {
        let is_before = |&at: &u32| row_at(&self.bytes, at as usize).is_some_and(|(found, _)| found < key);
        self.after(self.starts.partition_point(is_before))
    }

    fn after(&self, rows: usize) -> impl Iterator<Item = (&[u8], &[u8])> {
        self.starts[rows..].iter().filter_map(|&at| row_at(&self.bytes, at as usize))
    }
}

pub(super) fn stored_bytes(key: &[u8], value: &[u8]) -> usize {
    ROW_HEADER_BYTES + key.len() + value.len()
}

fn row_at(bytes: &[u8], at: usize) -> Option<(&[u8], &[u8])> {
    let (key_length, rest) = bytes.get(at..)?.split_first_chunk::<4>()?;
    let (value_length, rest) = rest.split_first_chunk::<4>()?;
    let (key, rest) = rest.split_at_checked(u32::from_le_bytes(*key_length) as usize)?;
    Some((key, rest.get(..u32::from_le_bytes(*value_length) as usize)?))
}

/// A key range from `lower` (inclusive) to `upper` (exclusive).
#[derive(Debug, Clone, Default)]
pub(super) struct Bounds {
    pub(super) lower: Bytes,
    /// The exclusive upper bound, or `None` for the last leaf of a group.
    pub(super) upper: Option<Bytes>,
}

impl Bounds {
    pub(super) fn ends_after(&self, key: &[u8]) -> bool {
        self.upper.as_ref().is_none_or(|upper| key < &upper[..])
    }
}

/// The part of a leaf (the rows of one key range) that sled stores: the range's bounds, the location of its
/// page, and the changed rows that are not yet packed into the page (loose rows).
#[derive(Debug, Clone, Default)]
pub(super) struct LeafLayout {
    pub(super) bounds: Bounds,
    pub(super) page: Option<PageLocation>,
    /// The changed rows that are stored individually in sled and override the page (loose rows), sorted by
    /// key. A `None` value deletes that row from the page.
    pub(super) loose: Vec<(Bytes, Option<Bytes>)>,
}

impl LeafLayout {
    pub(super) fn loose(&self) -> impl Iterator<Item = (&[u8], Option<&[u8]>)> {
        self.loose.iter().map(|(key, value)| (&key[..], value.as_deref()))
    }
}

#[derive(Debug)]
pub(super) struct Leaf {
    pub(super) layout: LeafLayout,
    /// The rows of the page, merged with the later changes that are stored individually in sled (loose rows).
    pub(super) rows: PackedRows,
}

impl Leaf {
    pub(super) fn get(&self, key: &[u8]) -> Option<Bytes> {
        let (found, value) = self.rows.from(key).next()?;
        (found == key).then(|| Bytes::copy_from_slice(value))
    }

    pub(super) fn copy_rows(&self, from: &[u8], to: &[u8], limit: usize, into: &mut Vec<Row>) {
        let rows = self.rows.from(from).take_while(|(key, _)| to.is_empty() || *key < to).take(limit);
        into.extend(rows.map(|(key, value)| (Bytes::copy_from_slice(key), Bytes::copy_from_slice(value))));
    }

    /// Returns a copy of the leaf that includes a changed row that was just written individually to sled (a
    /// loose row).
    pub(super) fn with_loose(&self, key: &[u8], value: Option<&[u8]>) -> Leaf {
        let mut layout = self.layout.clone();
        layout.loose.retain(|(found, _)| found != key);
        let at = layout.loose.partition_point(|(found, _)| found[..] < *key);
        layout.loose.insert(at, (Bytes::copy_from_slice(key), value.map(Bytes::copy_from_slice)));
        let mut rows = self.rows.empty_with_extra_capacity(1, stored_bytes(key, value.unwrap_or_default()));
        merge(self.rows.iter(), std::iter::once((key, value))).for_each(|(key, value)| rows.push(key, value));
        Leaf { layout, rows }
    }

    pub(super) fn memory(&self) -> usize {
        let Bounds { lower, upper } = &self.layout.bounds;
        let bounds = lower.len() + upper.as_ref().map_or(0, Bytes::len);
        let loose = self.layout.loose().map(|(key, value)| key.len() + value.map_or(0, <[u8]>::len));
        let loose = loose.sum::<usize>() + LOOSE_OVERHEAD_BYTES * self.layout.loose.len();
        OVERHEAD_BYTES + bounds + loose + self.rows.bytes.capacity() + 4 * self.rows.starts.capacity()
    }
}

/// Returns the rows of `below` with `changes` applied. Both inputs must be sorted by key. A `None` value
/// deletes a row.
pub(super) fn merge<'a>(
    below: impl Iterator<Item = (&'a [u8], &'a [u8])>,
    changes: impl Iterator<Item = (&'a [u8], Option<&'a [u8]>)>,
) -> impl Iterator<Item = (&'a [u8], &'a [u8])> {
    let mut below = below.peekable();
    let mut changes = changes.peekable();
    std::iter::from_fn(move || {
        loop {
            let Some(&(key, value)) = changes.peek() else { return below.next() };
            if let Some(row) = below.next_if(|(found, _)| *found < key) {
                return Some(row);
            }
            below.next_if(|(found, _)| *found == key);
            changes.next();
            if let Some(value) = value {
                return Some((key, value));
            }
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_rows_and_page() {
        let mut rows = PackedRows::default();
        rows.push(b"k", b"vv");
        assert_eq!(rows.bytes(), b"\x01\0\0\0\x02\0\0\0kvv");
        assert_eq!(rows.to_page(), b"\x0b\0\0\0\xb0\x01\0\0\0\x02\0\0\0kvv");
        assert_eq!(PackedRows::from_page(&rows.to_page()).unwrap().bytes(), rows.bytes());
        assert!((1..11).all(|length| PackedRows::parse(rows.bytes()[..length].to_vec()).is_none()));
    }

    #[test]
    fn page_with_wrong_stated_length_is_rejected() {
        for length in [0, 10, 12, 22, u32::MAX] {
            let page = [&length.to_le_bytes()[..], b"\xb0\x01\0\0\0\x02\0\0\0kvv"].concat();
            assert!(PackedRows::from_page(&page).is_none(), "{length}");
        }
    }
}
