//! Stores the staged bytes that the local disk did not accept. Writes are appended to a chunk in memory, and
//! full chunks are stored in the cluster as versions without a name (parked).

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use eggs_mount_core::Errno;
use eggs_mount_core::file::extents::{ChunkExtent, Extents};
use parking_lot::Mutex;

use super::{Staging, charge, local, staged};
use crate::backend::errors::MountCallError;
use crate::write::recent::RecentChunks;
use crate::write::sources::StoredVersion;

/// Pairs of (total bytes of all chunks in memory, maximum size of one chunk up to that total) (MT-12). A few
/// files can thus stay in memory until they are closed or streamed, while idle files leave memory for others.
const CHUNK_BYTES_MAX: [(u64, u64); 3] = [(32 << 20, 20 << 20), (48 << 20, 2 << 20), (64 << 20, 128 << 10)];
/// A chunk that was moved to the cluster (parked) is charged at least this much of the staging size, which
/// bounds the number of such chunks.
const PARKED_BYTES_MIN: u64 = 128 << 10;
/// Maximum number of extents, equal to the maximum number of separate written ranges in a file's unpublished
/// changes.
const EXTENTS_MAX: usize = 1 << 20;

#[derive(Debug, Default)]
pub(super) struct Overflow {
    pub extents: Extents<Arc<OverflowChunk>>,
    newest: Option<Arc<OverflowChunk>>,
}

/// A chunk of overflow data. The chunk is freed with its stage, or once all its bytes have been overwritten.
#[derive(Debug)]
pub(crate) struct OverflowChunk {
    staging: Arc<Staging>,
    place: Mutex<ChunkLocation>,
    /// Bytes charged against the staging size.
    charged: AtomicU64,
}

#[derive(Debug)]
enum ChunkLocation {
    Memory(Vec<u8>),
    Parked(Arc<StoredVersion>),
}

impl Overflow {
    pub fn is_used(&self) -> bool {
        self.newest.is_some()
    }

    /// Starts using the overflow. Later writes then avoid the disk, where a timed-out write could still
    /// overwrite them.
    pub fn begin(&mut self, staging: &Arc<Staging>) {
        self.newest.get_or_insert_with(|| OverflowChunk::new(staging));
    }

    pub fn write(&mut self, staging: &Arc<Staging>, offset: u64, data: &[u8]) -> Result<(), Errno> {
        let length = data.len() as u64;
        if self.extents.count() >= EXTENTS_MAX || !charge(&staging.on_disk, length, staging.limit) {
            return Err(Errno::NOSPC);
        }
        loop {
            let chunk = self.newest.get_or_insert_with(|| OverflowChunk::new(staging));
            if let Some(at) = chunk.append(data) {
                self.extents.insert(ChunkExtent {
                    range: offset..offset + length,
                    chunk: Arc::clone(chunk),
                    at,
                });
                return Ok(());
            }
            self.newest = None;
        }
    }

    pub fn full_chunk(&self) -> Option<Arc<OverflowChunk>> {
        self.newest.clone().filter(|chunk| chunk.is_full())
    }
}

impl OverflowChunk {
    fn new(staging: &Arc<Staging>) -> Arc<OverflowChunk> {
        let place = Mutex::new(ChunkLocation::Memory(Vec::new()));
        Arc::new(OverflowChunk { staging: Arc::clone(staging), place, charged: AtomicU64::new(0) })
    }

    /// Appends bytes and returns their offset in the chunk, or `None` if the chunk has already been moved to
    /// the cluster (parked).
    fn append(&self, data: &[u8]) -> Option<u64> {
        let ChunkLocation::Memory(bytes) = &mut *self.place.lock() else { return None };
        bytes.extend_from_slice(data);
        self.staging.in_chunks.fetch_add(data.len() as u64, Ordering::Relaxed);
        staged("memory").increment(data.len() as f64);
        Some(self.charged.fetch_add(data.len() as u64, Ordering::Relaxed))
    }

    pub fn bytes_in_memory(&self) -> u64 {
        match &*self.place.lock() {
            ChunkLocation::Memory(bytes) => bytes.len() as u64,
            ChunkLocation::Parked(_) => 0,
        }
    }

    fn is_full(&self) -> bool {
        let total = self.staging.in_chunks.load(Ordering::Relaxed);
        let step = CHUNK_BYTES_MAX.into_iter().find(|&(total_max, _)| total <= total_max);
        self.bytes_in_memory() > step.map_or(0, |(_, bytes_max)| bytes_max)
    }

    /// Frees the chunk's memory, now that `version` holds all its bytes.
    pub fn set_parked(&self, version: StoredVersion) {
        let padding = PARKED_BYTES_MIN.saturating_sub(self.bytes_in_memory());
        self.charged.fetch_add(padding, Ordering::Relaxed);
        self.staging.on_disk.fetch_add(padding, Ordering::Relaxed);
        self.uncount_memory();
        *self.place.lock() = ChunkLocation::Parked(Arc::new(version));
    }

    fn uncount_memory(&self) {
        let bytes = self.bytes_in_memory();
        self.staging.in_chunks.fetch_sub(bytes, Ordering::Relaxed);
        staged("memory").decrement(bytes as f64);
    }

    pub async fn read(&self, range: Range<u64>, recent: &RecentChunks) -> Result<Bytes, MountCallError> {
        let version = match &*self.place.lock() {
            ChunkLocation::Memory(bytes) => return part(bytes, &range).map_err(local),
            ChunkLocation::Parked(version) => Arc::clone(version),
        };
        let bytes = recent.read(version.reader().await?, &range).await?;
        if bytes.len() as u64 == range.end - range.start { Ok(bytes) } else { Err(Errno::IO.into()) }
    }
}

impl PartialEq for OverflowChunk {
    fn eq(&self, other: &OverflowChunk) -> bool {
        std::ptr::eq(self, other)
    }
}

impl Drop for OverflowChunk {
    fn drop(&mut self) {
        self.uncount_memory();
        self.staging.on_disk.fetch_sub(*self.charged.get_mut(), Ordering::Relaxed);
    }
}

fn part(bytes: &[u8], range: &Range<u64>) -> io::Result<Bytes> {
    let part = bytes.get(range.start as usize..range.end as usize);
    part.map(Bytes::copy_from_slice).ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
}
