//! Parses raft-engine's file format, to determine which records are intact.
//!
//! ```text
//! file     magic text  u64 version; from version 2 on: u64 alignment, 0
//! record   u56 length  u8 compression  u64 where the items begin
//!          entries, u32 crc32 of them; nothing when there are none
//!          items, u32 crc32 of them, from version 2 on XOR the number of the file
//! ```
//!
//! Checksums are little-endian, and everything else is big-endian. A file whose header was truncated by a
//! crash becomes a version 1 file. All other files are version 2. The items in the last record of each write
//! include the write's sequence number.

const MAGIC: &[u8] = b"RAFT-LOG-FILE-HEADER-9986AB3E47F320B394C8E84916EB0ED5";
const RECORD_HEADER_BYTES: usize = 16;
/// Highest valid compression type: 0 means uncompressed, and 1 means LZ4.
const COMPRESSION_MAX: u8 = 1;
const CRC_BYTES: usize = 4;
/// The bytes that precede a write's sequence number: the key's length, the key, and the value's length.
const BEFORE_SEQUENCE: &[u8] = b"\x08sequence\x08";

/// The parsed header of a log file. Its signature distinguishes the file's records from the records of other
/// files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Header {
    /// Length of the file header.
    pub(crate) bytes: usize,
    signature: u32,
}

impl Header {
    pub(crate) const BYTES_MAX: u64 = MAGIC.len() as u64 + 16;

    /// Returns the version 2 header of file `number`. This is also assumed for a file whose header cannot be
    /// read.
    pub(crate) const fn usual(number: u64) -> Header {
        Header { bytes: Header::BYTES_MAX as usize, signature: number as u32 }
    }

    /// Parses the header of a file. Returns `None` if the file does not begin with a valid header.
    pub(crate) fn of(file: &[u8], number: u64) -> Option<Header> {
        let (version, rest) = file.strip_prefix(MAGIC)?.split_first_chunk::<8>()?;
        let bytes = MAGIC.len() + 8;
        match u64::from_be_bytes(*version) {
            1 => Some(Header { bytes, signature: 0 }),
            2 if rest.len() >= 8 => Some(Header::usual(number)),
            _ => None,
        }
    }
}

/// A sequence of consecutive intact records.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Records {
    /// The offset at which the last record ends.
    pub(crate) end: usize,
    /// The sequence number of the last write in these records, if any.
    pub(crate) sequence: Option<u64>,
}

/// Parses the intact records at the beginning of `bytes`.
pub(crate) fn whole(bytes: &[u8], header: Header) -> Records {
    let mut records = Records::default();
    while let Some((length, sequence)) = record(&bytes[records.end..], header) {
        records = Records { end: records.end + length, sequence: sequence.or(records.sequence) };
    }
    records
}

/// Searches `bytes` for the first run of intact records that has a write sequence number, and returns the
/// last such number in that run.
pub(crate) fn later_write(bytes: &[u8], header: Header) -> Option<u64> {
    // Trailing zeros are preallocated space.
    let zeros_from = bytes.iter().rposition(|&byte| byte != 0)?;
    (0..zeros_from).find_map(|at| whole(&bytes[at..], header).sequence)
}

/// Parses the record at the beginning of `bytes`, and returns its length and its write sequence number, if
/// any. Returns `None` if the record is not intact.
fn record(bytes: &[u8], header: Header) -> Option<(usize, Option<u64>)> {
    let (length, rest) = bytes.split_first_chunk::<8>()?;
    let (items_at, _) = rest.split_first_chunk::<8>()?;
    if length[7] > COMPRESSION_MAX {
        return None;
    }
    let length = usize::try_from(u64::from_be_bytes(*length) >> 8).ok()?;
    let items_at = usize::try_from(u64::from_be_bytes(*items_at)).ok()?;
    if items_at < RECORD_HEADER_BYTES || items_at > length || length > bytes.len() {
        return None;
    }
    let entries = &bytes[RECORD_HEADER_BYTES..items_at];
    let items = &bytes[items_at..length];
    if !entries.is_empty() {
        checked(entries, 0)?;
    }
    let items = checked(items, header.signature)?;
    let at = items.windows(BEFORE_SEQUENCE.len()).rposition(|bytes| bytes == BEFORE_SEQUENCE);
    let sequence = at.and_then(|at| items[at + BEFORE_SEQUENCE.len()..].first_chunk::<8>());
    Some((length, sequence.map(|bytes| u64::from_le_bytes(*bytes))))
}

/// Verifies the trailing checksum, and returns the bytes without it. Returns `None` if the checksum does not
/// match.
fn checked(bytes: &[u8], signature: u32) -> Option<&[u8]> {
    let (data, crc) = bytes.split_last_chunk::<CRC_BYTES>().filter(|(data, _)| !data.is_empty())?;
    (crc32fast::hash(data) == u32::from_le_bytes(*crc) ^ signature).then_some(data)
}
