//! `DIR/log.written`, the mark beside the log: how far the log was when it was last written.
//!
//! raft-engine cuts its newest file at the first byte it cannot read. So a log that has lost its end looks
//! like one whose last write was cut by a crash, and the mark distinguishes them. It is written after the log
//! was synced, and seldom synced itself. So it is never ahead of the log, and a killed process leaves it
//! intact.
//!
//! Layout, integers little-endian:
//!
//! ```text
//! magic "EGGSLOG2"  u64 number of the last write  u64 newest file of moved entries  u64 its length
//! u32 crc32 of all before
//! ```
//!
//! With the magic "EGGSLOGW", the same fields belong to a log that may have gaps between its files
//! ([`check`](crate::log_files::check)).

use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use eggs_consensus_core::log_loss::End;

const MAGIC: &[u8; 8] = b"EGGSLOG2";
const MAGIC_WITH_GAPS: &[u8; 8] = b"EGGSLOGW";
const WRITTEN_BYTES: usize = 36;

/// The contents of the mark.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Mark {
    /// The end of what was synced.
    pub(crate) end: End,
    /// Whether files may be missing between others without a loss.
    pub(crate) may_have_gaps: bool,
}

/// The file beside the log that says how far the log is.
pub(crate) struct Written {
    file: Arc<File>,
    path: PathBuf,
    mark: Mark,
}

impl Written {
    fn path(directory: &Path) -> PathBuf {
        directory.join("log.written")
    }

    /// `None` if there is no mark, or if it cannot be read: it is not synced, so a power cut may take it.
    pub(crate) fn load(directory: &Path) -> io::Result<Option<Mark>> {
        match fs::read(Written::path(directory)) {
            Ok(bytes) => Ok(decode(&bytes)),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Replaces the mark durably, so that from here on there is always one. What `mark` says must be durable
    /// in the log.
    pub(crate) fn create(directory: &Path, mark: Mark) -> io::Result<Self> {
        let path = Written::path(directory);
        let file = OpenOptions::new().write(true).create(true).truncate(false).open(&path)?;
        let mut written = Written { file: Arc::new(file), path, mark };
        written.save(mark)?.sync_all()?;
        File::open(directory)?.sync_all()?;
        Ok(written)
    }

    pub(crate) fn mark(&self) -> Mark {
        self.mark
    }

    /// Returns the file, for callers that need the mark to be durable.
    pub(crate) fn save(&mut self, mark: Mark) -> io::Result<Arc<File>> {
        self.mark = mark;
        let write = self.file.write_all_at(&encode(&mark), 0);
        write.map_err(|error| io::Error::other(format!("{}: {error}", self.path.display())))?;
        Ok(Arc::clone(&self.file))
    }
}

fn encode(mark: &Mark) -> [u8; WRITTEN_BYTES] {
    let mut bytes = [0; WRITTEN_BYTES];
    bytes[..8].copy_from_slice(if mark.may_have_gaps { MAGIC_WITH_GAPS } else { MAGIC });
    bytes[8..16].copy_from_slice(&mark.end.sequence.to_le_bytes());
    bytes[16..24].copy_from_slice(&mark.end.moved.0.to_le_bytes());
    bytes[24..32].copy_from_slice(&mark.end.moved.1.to_le_bytes());
    let crc = crc32fast::hash(&bytes[..32]);
    bytes[32..].copy_from_slice(&crc.to_le_bytes());
    bytes
}

fn decode(bytes: &[u8]) -> Option<Mark> {
    let bytes: &[u8; WRITTEN_BYTES] = bytes.try_into().ok()?;
    let number = |at: usize| bytes[at..at + 8].iter().rev().fold(0, |n, &byte| n << 8 | u64::from(byte));
    let may_have_gaps = bytes.starts_with(MAGIC_WITH_GAPS);
    let end = End { sequence: number(8), moved: (number(16), number(24)) };
    let mark = Mark { end, may_have_gaps };
    (encode(&mark) == *bytes).then_some(mark)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_mark() {
        for (may_have_gaps, magic) in [(false, b"EGGSLOG2\x02\x01"), (true, b"EGGSLOGW\x02\x01")] {
            let mark = Mark { end: End { sequence: 0x0102, moved: (3, 4) }, may_have_gaps };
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
