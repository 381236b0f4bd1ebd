//! Generates the contents of the benchmark's files. They are incompressible, no two pages are alike, and
//! generating them takes almost no time.

use std::fmt::Display;

use crate::{Error, Result};

/// Files are written and read in chunks of this size. Each job holds one chunk in memory.
pub(super) const CHUNK_BYTES: usize = 1 << 20;
const PAGE_BYTES: usize = 4096;

/// One chunk of random bytes.
#[derive(Clone)]
pub(super) struct BenchContents(Vec<u8>);

impl BenchContents {
    pub(super) fn new() -> BenchContents {
        let mut chunk = vec![0; CHUNK_BYTES];
        blake3::Hasher::new().finalize_xof().fill(&mut chunk);
        BenchContents(chunk)
    }

    /// Returns a chunk of a file. Each page begins with its offset and the number of the file.
    pub(super) fn of(&mut self, file: u64, offset: u64, length: usize) -> &[u8] {
        let pages = self.0.chunks_mut(PAGE_BYTES).take(length.div_ceil(PAGE_BYTES));
        for (page, offset) in pages.zip((offset..).step_by(PAGE_BYTES)) {
            page[..8].copy_from_slice(&offset.to_le_bytes());
            page[8..16].copy_from_slice(&file.to_le_bytes());
        }
        &self.0[..length]
    }
}

/// Fails unless the value read from the file at `path` equals the value that was written.
pub(super) fn compare<T: PartialEq>(read: T, written: T, path: impl Display) -> Result {
    if read == written {
        Ok(())
    } else {
        Err(Error::refused(path, "the data read back differs from the data written"))
    }
}
