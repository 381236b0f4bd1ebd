//! Caches chunks of versions that programs read page by page while writing the file. Otherwise each read
//! would fetch a whole cell.

use std::collections::VecDeque;
use std::ops::Range;

use bytes::Bytes;
use eggs_client::{FileReader, Result};
use eggs_proto::InodeId;
use parking_lot::Mutex;

/// The default size of a cell.
const CHUNK_BYTES: u64 = 256 << 10;
/// Maximum number of cached chunks, for all files together (MT-12).
const CHUNKS_MAX: usize = 128;
/// A chunk is fetched in full on its Nth read, where N is this value. Earlier reads fetch only what they
/// need, which costs less if the file consists of many shared ranges (pieces).
const KEPT_FROM_READ: u32 = 3;

#[derive(Debug)]
struct CachedChunk {
    /// The version, and the chunk's offset in it.
    key: (InodeId, u64),
    reads: u32,
    bytes: Option<Bytes>,
}

/// The cached chunks, most recently read first.
#[derive(Debug, Default)]
pub(crate) struct RecentChunks(Mutex<VecDeque<CachedChunk>>);

impl RecentChunks {
    /// Reads `range`, which must lie within the version.
    pub async fn read(&self, version: &FileReader, range: &Range<u64>) -> Result<Bytes> {
        let start = range.start - range.start % CHUNK_BYTES;
        let key = (version.inode(), start);
        let within = (range.start - start) as usize..(range.end - start) as usize;
        let is_within = range.end <= version.size().min(start + CHUNK_BYTES);
        let (reads, mut whole) = if is_within { self.count_read(key) } else { (0, None) };
        if reads == KEPT_FROM_READ {
            // Damage in another part of the chunk must not fail this read.
            whole = version.read_part(start, CHUNK_BYTES as usize).await.ok();
            if let Some(chunk) = self.0.lock().iter_mut().find(|chunk| chunk.key == key) {
                // Copy the chunk, because a slice would keep a whole cell in memory, which may be larger.
                chunk.bytes = whole.as_deref().map(Bytes::copy_from_slice);
            }
        }
        match whole {
            Some(whole) => Ok(whole.slice(within)),
            None => version.read_part(range.start, within.len()).await,
        }
    }

    /// Returns how often the chunk was read, and its bytes if they are kept.
    fn count_read(&self, key: (InodeId, u64)) -> (u32, Option<Bytes>) {
        let mut chunks = self.0.lock();
        let known = chunks.iter().position(|chunk| chunk.key == key).and_then(|at| chunks.remove(at));
        let (reads, bytes) = known.map_or((1, None), |chunk| (chunk.reads.saturating_add(1), chunk.bytes));
        chunks.truncate(eggs_daemon::memory::scaled(CHUNKS_MAX) - 1);
        chunks.push_front(CachedChunk { key, reads, bytes: bytes.clone() });
        (reads, bytes)
    }
}
