//! The bytes of raft-engine's files, and which of their records are whole.
//!
//! ```text
//! file     magic text  u64 version; from version 2 on: u64 alignment, 0
//! record   u56 length  u8 compression  u64 where the items begin
//!          entries, u32 crc32 of them; nothing when there are none
//!          items, u32 crc32 of them, from version 2 on XOR the number of the file
//! ```
//!
//! Checksums are little-endian, everything else is big-endian. A file whose header was cut by a crash becomes
//! one of version 1; the others are of version 2. The items of the last record of each write include its number.

const MAGIC: &[u8] = b"RAFT-LOG-FILE-HEADER-9986AB3E47F320B394C8E84916EB0ED5";
const RECORD_HEADER_BYTES: usize = 16;
/// Known values: 0 for none, 1 for LZ4.
const COMPRESSION_MAX: u8 = 1;
const CRC_BYTES: usize = 4;
/// What precedes the number of the write: lengths and the key.
const BEFORE_SEQUENCE: &[u8] = b"\x08sequence\x08";

/// What distinguishes the records of a file from those of another one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Header {
    /// Length of the file header.
    pub(crate) bytes: usize,
    signature: u32,
}

impl Header {
    pub(crate) const BYTES_MAX: u64 = MAGIC.len() as u64 + 16;

    /// Also assumed for files whose own header cannot be read.
    pub(crate) const fn usual(number: u64) -> Header {
        Header { bytes: Header::BYTES_MAX as usize, signature: number as u32 }
    }

    /// `None` if the file begins with something else.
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

/// A run of records.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Records {
    /// Where the last of them ends.
    pub(crate) end: usize,
    /// The number of the last write, if there is one.
    pub(crate) sequence: Option<u64>,
}

/// The whole records at the beginning of `bytes`.
pub(crate) fn whole(bytes: &[u8], header: Header) -> Records {
    let mut records = Records::default();
    while let Some((length, sequence)) = record(&bytes[records.end..], header) {
        records = Records { end: records.end + length, sequence: sequence.or(records.sequence) };
    }
    records
}

/// The number of the last write in the first run of whole records that is anywhere in `bytes`.
pub(crate) fn later_write(bytes: &[u8], header: Header) -> Option<u64> {
    // Zeros at the end are space that was allocated ahead.
    let zeros_from = bytes.iter().rposition(|&byte| byte != 0)?;
    (0..zeros_from).find_map(|at| whole(&bytes[at..], header).sequence)
}

/// The length of the record at the beginning of `bytes`, and the number of the write. `None` if the record is
/// not whole.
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

/// The bytes without their checksum, if that is right.
fn checked(bytes: &[u8], signature: u32) -> Option<&[u8]> {
    let (data, crc) = bytes.split_last_chunk::<CRC_BYTES>().filter(|(data, _)| !data.is_empty())?;
    (crc32fast::hash(data) == u32::from_le_bytes(*crc) ^ signature).then_some(data)
}
