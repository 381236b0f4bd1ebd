//! The file `DIR/log.written` (the mark), which records where the log ended after its last write.
//!
//! raft-engine truncates its newest file at the first byte that it cannot read. A log that has lost its end
//! therefore looks like a log whose last write was torn by a crash, and `log.written` distinguishes the two.
//! The file is written after the log has been synced, and is rarely synced itself. So it is never ahead of
//! the log, and killing the process leaves it intact.
//!
//! Layout, with little-endian integers:
//!
//! ```text
//! magic "EGGSLOG2"  u64 number of the last write  u64 newest file of moved entries  u64 its length
//! u32 crc32 of all before
//! ```
//!
//! The magic "EGGSLOGW" is followed by the same fields, and denotes a log that may have gaps between its
//! files ([`check`](crate::log_files::check)).

use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use eggs_consensus_core::log_loss::End;

const MAGIC: &[u8; 8] = b"EGGSLOG2";
const MAGIC_WITH_GAPS: &[u8; 8] = b"EGGSLOGW";
const WRITTEN_BYTES: usize = 36;

/// The contents of `log.written`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct LogMark {
    /// The end of the synced part of the log.
    pub(crate) end: End,
    /// Whether the sequence of log files may have gaps that do not mean data loss.
    pub(crate) may_have_gaps: bool,
}

/// The open file `log.written`, which records where the log ends.
pub(crate) struct LogMarkFile {
    file: Arc<File>,
    path: PathBuf,
    mark: LogMark,
}

impl LogMarkFile {
    fn path(directory: &Path) -> PathBuf {
        directory.join("log.written")
    }

    /// Reads the recorded end of the log from `log.written`. Returns `None` if the file is missing or cannot
    /// be decoded: it is not synced, so a power loss may destroy it.
    pub(crate) fn load(directory: &Path) -> io::Result<Option<LogMark>> {
        match fs::read(LogMarkFile::path(directory)) {
            Ok(bytes) => Ok(decode(&bytes)),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Durably writes `log.written`, so that a record of the log's end always exists from now on. The log
    /// must already be durable up to the position in `mark`.
    pub(crate) fn create(directory: &Path, mark: LogMark) -> io::Result<Self> {
        let path = LogMarkFile::path(directory);
        let file = OpenOptions::new().write(true).create(true).truncate(false).open(&path)?;
        let mut written = LogMarkFile { file: Arc::new(file), path, mark };
        written.save(mark)?.sync_all()?;
        File::open(directory)?.sync_all()?;
        Ok(written)
    }

    pub(crate) fn mark(&self) -> LogMark {
        self.mark
    }

    /// Records the end of the log in `log.written`, without syncing the file. Returns the file, so that the
    /// caller can sync it if needed.
    pub(crate) fn save(&mut self, mark: LogMark) -> io::Result<Arc<File>> {
        self.mark = mark;
        let write = self.file.write_all_at(&encode(&mark), 0);
        write.map_err(|error| io::Error::other(format!("{}: {error}", self.path.display())))?;
        Ok(Arc::clone(&self.file))
    }
}

fn encode(mark: &LogMark) -> [u8; WRITTEN_BYTES] {
    let mut bytes = [0; WRITTEN_BYTES];
    bytes[..8].copy_from_slice(if mark.may_have_gaps { MAGIC_WITH_GAPS } else { MAGIC });
    bytes[8..16].copy_from_slice(&mark.end.sequence.to_le_bytes());
    bytes[16..24].copy_from_slice(&mark.end.moved.0.to_le_bytes());
    bytes[24..32].copy_from_slice(&mark.end.moved.1.to_le_bytes());
    let crc = crc32fast::hash(&bytes[..32]);
    bytes[32..].copy_from_slice(&crc.to_le_bytes());
    bytes
}

fn decode(bytes: &[u8]) -> Option<LogMark> {
    let bytes: &[u8; WRITTEN_BYTES] = bytes.try_into().ok()?;
    let number = |at: usize| bytes[at..at + 8].iter().rev().fold(0, |n, &byte| n << 8 | u64::from(byte));
    let may_have_gaps = bytes.starts_with(MAGIC_WITH_GAPS);
    let end = End { sequence: number(8), moved: (number(16), number(24)) };
    let mark = LogMark { end, may_have_gaps };
    (encode(&mark) == *bytes).then_some(mark)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn end_of_log_marker_format_is_stable() {
        for (may_have_gaps, magic) in [(false, b"EGGSLOG2\x02\x01"), (true, b"EGGSLOGW\x02\x01")] {
            let mark = LogMark { end: End { sequence: 0x0102, moved: (3, 4) }, may_have_gaps };
            let bytes = encode(&mark);
            assert_eq!(bytes[..10], magic[..]);
            assert_eq!(bytes[16..32], [3, 0, 0, 0, 0, 0, 0, 0, 4, 0, 0, 0, 0, 0, 0, 0]);
            assert_eq!(decode(&bytes), Some(mark));
            for at in 0..bytes.len() {
                let mut wrong = bytes;
                wrong[at] ^= 4;
                assert_eq!(decode(&wrong), None, "byte {at}");
            }
            assert_eq!(decode(&bytes[1..]), None);
        }
    }
}
