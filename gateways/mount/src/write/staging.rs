//! Buffers written bytes on this host until they are published.
//!
//! Data that programs have written and that is not in a published version yet is kept in a [`StagedData`]: in
//! memory while the budget allows, and then in a sparse file on the local disk. All stages of a mount share
//! one memory budget and one disk budget (MT-12). A write that exceeds them fails with ENOSPC.
//!
//! If the `disk` fails, all later writes to the stage go to its `overflow`, which overlays the earlier
//! writes.

pub(crate) mod disk;
mod memory;
pub(crate) mod overflow;

use std::fs::{self, DirBuilder, File};
use std::io;
use std::ops::Range;
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use eggs_client::ClientError;
use eggs_daemon::memory::{of_host, scaled};
use eggs_mount_core::Errno;
use eggs_mount_core::file::extents::ChunkExtent;
use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use parking_lot::Mutex;
use tokio::runtime::Handle;

use self::disk::{StagingDisk, has_lost_pages};
use self::memory::Memory;
use self::overflow::{Overflow, OverflowChunk};
use super::recent::RecentChunks;
use crate::backend::errors::MountCallError;

/// Staged data that is larger than this, or has a gap, is stored in a local file instead of in memory. A file
/// that is written sequentially is streamed to the cluster before it reaches this size.
const MEMORY_BYTES_MAX: u64 = 32 << 20;
/// Files with at most this much staged data can use a memory reserve that is not available to longer ones.
const SHORT_BYTES_MAX: u64 = 256 << 10;
const SHORT_BYTES_TOTAL: usize = 64 << 20;
/// Files with more staged data than `SHORT_BYTES_MAX` together get at most 1/N of the host's memory and of
/// the staging size, where N is this value. `LONG_BYTES_TOTAL` caps the result.
const LONG_SHARE: u64 = 32;
const LONG_BYTES_TOTAL: u64 = 1 << 30;
/// The unit of `st_blocks`.
const BLOCK_BYTES: u64 = 512;
/// Maximum number of extents that one read fetches concurrently from the overflow, which stores writes after
/// the staging disk has failed.
const FETCHES_MAX: usize = 16;

/// The staging area: where stages are stored, and how much space they may use.
#[derive(Debug)]
pub(crate) struct Staging {
    disk: StagingDisk,
    /// Maximum number of staged bytes for all files together, on the disk or in the overflows that replace a
    /// failed disk.
    limit: u64,
    /// Above this many bytes in memory, only files with little staged data may stage more in memory.
    memory_limit: u64,
    on_disk: AtomicU64,
    in_memory: AtomicU64,
    /// Bytes of memory used by overflows, which store writes after the staging disk has failed.
    in_chunks: AtomicU64,
    files: AtomicU64,
}

/// A sparse range of written bytes. Each byte is stored at its offset in the file that it was written to.
#[derive(Debug)]
pub(crate) struct StagedData {
    staging: Arc<Staging>,
    storage: Mutex<StageStorage>,
    /// The range from the first to the last byte in `storage`.
    stored: Mutex<Option<Range<u64>>>,
    /// Whether the kernel has failed to write back pages. This is remembered because the kernel reports it
    /// only once.
    has_lost_pages: Mutex<bool>,
    overflow: Mutex<Overflow>,
    /// This stage's share of [`Staging::on_disk`].
    on_disk: AtomicU64,
}

#[derive(Debug)]
enum StageStorage {
    Memory(Memory),
    File(Arc<File>),
}

fn staged(medium: &'static str) -> metrics::Gauge {
    metrics::gauge!("eggs_mount_staged_bytes", "medium" => medium)
}

/// Adds to a counter unless that would exceed the limit, and returns whether it did.
fn charge(counter: &AtomicU64, bytes: u64, limit: u64) -> bool {
    let add = |used: u64| used.checked_add(bytes).filter(|&used| used <= limit);
    counter.try_update(Ordering::Relaxed, Ordering::Relaxed, add).is_ok()
}

pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    tokio::task::spawn_blocking(work).await.map_err(io::Error::other)?
}

impl Staging {
    /// Creates a staging area of `limit` bytes on disk, in a directory that is created on demand. The
    /// directory must not be inside an EggsFS mount (MT-11).
    pub fn new(directory: PathBuf, limit: u64, grace: Duration) -> Arc<Staging> {
        let [on_disk, in_memory, in_chunks, files] = [const { AtomicU64::new(0) }; 4];
        let memory_limit = LONG_BYTES_TOTAL.min(limit.min(of_host()) / LONG_SHARE);
        Arc::new(Staging {
            disk: StagingDisk::new(directory, grace),
            limit,
            memory_limit,
            on_disk,
            in_memory,
            in_chunks,
            files,
        })
    }

    pub fn stage(self: &Arc<Self>) -> Arc<StagedData> {
        Arc::new(StagedData {
            staging: Arc::clone(self),
            storage: Mutex::new(StageStorage::Memory(Memory::default())),
            stored: Mutex::default(),
            has_lost_pages: Mutex::default(),
            overflow: Mutex::default(),
            on_disk: AtomicU64::new(0),
        })
    }

    pub fn is_half_full(&self) -> bool {
        self.on_disk.load(Ordering::Relaxed) > self.limit / 2
    }

    fn free_memory(&self, memory: &Memory) {
        self.in_memory.fetch_sub(memory.bytes(), Ordering::Relaxed);
        staged("memory").decrement(memory.bytes() as f64);
    }

    /// Creates an unlinked file, so that nothing is left behind when the process exits.
    fn file(&self) -> io::Result<File> {
        // Recreate the directory, because users may clear their caches at any time.
        DirBuilder::new().recursive(true).mode(0o700).create(&self.disk.directory)?;
        loop {
            let number = self.files.fetch_add(1, Ordering::Relaxed);
            let path = self.disk.directory.join(format!("{}-{number}", std::process::id()));
            match File::options().read(true).write(true).create_new(true).mode(0o600).open(&path) {
                // The file was left by a process that was killed between creating and unlinking it.
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                file => {
                    let file = file?;
                    fs::remove_file(&path)?;
                    return Ok(file);
                }
            }
        }
    }
}

impl StagedData {
    /// Writes bytes to the stage. Calls must not overlap. Fails only if the staging size is exhausted.
    pub async fn write(self: &Arc<Self>, at: u64, data: Bytes) -> Result<(), Errno> {
        let overflows = self.overflow.lock().is_used();
        if overflows || !(self.keep(at, &data) || self.write_to_disk(at, data.clone()).await?) {
            return self.overflow.lock().write(&self.staging, at, &data);
        }
        let mut stored = self.stored.lock();
        let before = stored.take().unwrap_or(at..at);
        *stored = Some(before.start.min(at)..before.end.max(at + data.len() as u64));
        Ok(())
    }

    /// Returns the full overflow chunk, if any, that must be moved to the cluster (parked) before more is
    /// written.
    pub fn full_chunk(&self) -> Option<Arc<OverflowChunk>> {
        self.overflow.lock().full_chunk()
    }

    /// Writes bytes to the disk, and returns whether the disk accepted them.
    async fn write_to_disk(self: &Arc<Self>, at: u64, data: Bytes) -> Result<bool, Errno> {
        let disk = &self.staging.disk;
        if !disk.is_usable() {
            return Ok(false);
        }
        let stage = Arc::clone(self);
        let write = move || {
            stage.staging.disk.check_recovery(|| stage.staging.file())?;
            stage.write_to(&*stage.file()?, at, &data)
        };
        match disk.write(write).await {
            Ok(()) => Ok(true),
            // The staging limit was reached. The disk itself is not full.
            Err(error) if error.kind() == io::ErrorKind::StorageFull && error.raw_os_error().is_none() => {
                Err(Errno::NOSPC)
            }
            Err(error) => {
                disk.note_failure(&error);
                self.overflow.lock().begin(&self.staging);
                Ok(false)
            }
        }
    }

    /// Stores bytes in memory if they are contiguous with the existing bytes and the budget allows it.
    fn keep(&self, at: u64, data: &Bytes) -> bool {
        let mut storage = self.storage.lock();
        let StageStorage::Memory(memory) = &mut *storage else { return false };
        let Some(more) = memory.growth(at, data.len()) else { return false };
        let bytes = memory.bytes() + more;
        let reserve = if bytes <= SHORT_BYTES_MAX { scaled(SHORT_BYTES_TOTAL) as u64 } else { 0 };
        let limit = self.staging.memory_limit + reserve;
        if bytes > MEMORY_BYTES_MAX || more > 0 && !charge(&self.staging.in_memory, more, limit) {
            return false;
        }
        staged("memory").increment(more as f64);
        memory.write(at, data.clone());
        true
    }

    /// Returns this stage's file, first moving any data in memory to it.
    fn file(&self) -> io::Result<Arc<File>> {
        let memory = match &*self.storage.lock() {
            StageStorage::File(file) => return Ok(Arc::clone(file)),
            StageStorage::Memory(memory) => memory.clone(),
        };
        let file = Arc::new(self.staging.file()?);
        for (at, piece) in &memory.pieces {
            self.write_to(&file, *at, piece).inspect_err(|_| self.free_disk())?;
        }
        *self.storage.lock() = StageStorage::File(Arc::clone(&file));
        self.staging.free_memory(&memory);
        Ok(file)
    }

    fn free_disk(&self) {
        let on_disk = self.on_disk.swap(0, Ordering::Relaxed);
        self.staging.on_disk.fetch_sub(on_disk, Ordering::Relaxed);
        staged("disk").decrement(on_disk as f64);
    }

    fn write_to(&self, file: &File, at: u64, data: &[u8]) -> io::Result<()> {
        let total = &self.staging.on_disk;
        let max_growth = data.len() as u64;
        if !charge(total, max_growth, self.staging.limit) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let written = file.write_all_at(data, at);
        // Measure the actual usage, because overwrites take no extra space and new data takes whole blocks.
        let before = self.on_disk.load(Ordering::Relaxed);
        let now = file.metadata().map_or(before + max_growth, |metadata| metadata.blocks() * BLOCK_BYTES);
        self.on_disk.store(now, Ordering::Relaxed);
        total.fetch_add(now, Ordering::Relaxed);
        total.fetch_sub(before + max_growth, Ordering::Relaxed);
        staged("disk").increment(now as f64 - before as f64);
        written
    }

    /// Returns a range without copying it, if it is in memory.
    pub fn pieces(&self, range: &Range<u64>) -> Option<Vec<Bytes>> {
        let overflows = self.overflow.lock().is_used();
        match &*self.storage.lock() {
            StageStorage::Memory(memory) if !overflows => memory.read(range),
            _ => None,
        }
    }

    /// Reads written bytes. The contents of gaps between writes are undefined.
    pub async fn read(
        self: &Arc<Self>,
        range: Range<u64>,
        recent: &RecentChunks,
    ) -> Result<Bytes, MountCallError> {
        let extents = self.overflow.lock().extents.within(&range);
        if extents.is_empty() {
            return self.read_stored(range).await.map_err(local);
        }
        let mut whole = BytesMut::zeroed((range.end - range.start) as usize);
        let mut fill = |offset: u64, bytes: Bytes| {
            whole[(offset - range.start) as usize..][..bytes.len()].copy_from_slice(&bytes);
        };
        let stored = self.stored.lock().clone().unwrap_or_default();
        let below = stored.start.max(range.start)..stored.end.min(range.end);
        let covered: u64 = extents.iter().map(|extent| extent.range.end - extent.range.start).sum();
        if !below.is_empty() && covered < range.end - range.start {
            fill(below.start, self.read_stored(below).await.map_err(local)?);
        }
        let fetches = extents
            .into_iter()
            .map(|ChunkExtent { range, chunk, at }| async move {
                let read = chunk.read(at..at + (range.end - range.start), recent).await;
                read.map(|bytes| (range.start, bytes))
            })
            .collect::<Vec<_>>();
        let mut fetched = stream::iter(fetches).buffer_unordered(FETCHES_MAX);
        while let Some((offset, bytes)) = fetched.try_next().await? {
            fill(offset, bytes);
        }
        Ok(whole.freeze())
    }

    async fn read_stored(self: &Arc<Self>, range: Range<u64>) -> io::Result<Bytes> {
        let file = match &*self.storage.lock() {
            StageStorage::File(file) => Arc::clone(file),
            StageStorage::Memory(memory) => {
                return Ok(memory.read(&range).ok_or(io::ErrorKind::UnexpectedEof)?.concat().into());
            }
        };
        let stage = Arc::clone(self);
        let read = self.staging.disk.read(move || stage.read_from(&file, range)).await;
        read.inspect_err(|error| self.staging.disk.note_failure(error))
    }

    fn read_from(&self, file: &File, range: Range<u64>) -> io::Result<Bytes> {
        let length = usize::try_from(range.end - range.start).map_err(io::Error::other)?;
        let mut bytes = BytesMut::zeroed(length);
        file.read_exact_at(&mut bytes, range.start)?;
        let mut is_damaged = self.has_lost_pages.lock();
        *is_damaged |= has_lost_pages(file);
        if *is_damaged { Err(io::Error::from_raw_os_error(libc::EIO)) } else { Ok(bytes.freeze()) }
    }
}

impl Drop for StagedData {
    fn drop(&mut self) {
        self.free_disk();
        let nothing = StageStorage::Memory(Memory::default());
        match std::mem::replace(&mut *self.storage.lock(), nothing) {
            StageStorage::Memory(memory) => self.staging.free_memory(&memory),
            StageStorage::File(file) => {
                // Freeing the blocks of a large file is slow.
                if let Ok(runtime) = Handle::try_current() {
                    runtime.spawn_blocking(move || drop(file));
                }
            }
        }
    }
}

/// Converts a failure to read staged bytes into a client error.
fn local(error: io::Error) -> MountCallError {
    let what = "written data was lost on the --cache-dir disk".to_owned();
    MountCallError::Cluster(ClientError::Local { what, error: Arc::new(error) })
}

#[cfg(test)]
mod tests {
    use super::*;

    const GRACE: Duration = Duration::from_secs(3600);

    #[tokio::test]
    async fn written_bytes_are_read_back_from_memory_and_disk() {
        let directory = tempfile::tempdir().unwrap();
        let staging = Staging::new(directory.path().join("staging"), 8 << 20, GRACE);
        let stage = staging.stage();
        let far = 1 << 40;
        stage.write(far, Bytes::from_static(b"hello")).await.unwrap();
        stage.write(far + 5, Bytes::from_static(b" world")).await.unwrap();
        stage.write(far + 4, Bytes::from_static(b"O")).await.unwrap();
        assert_eq!(stage.read_stored(far..far + 11).await.unwrap(), "hellO world");
        assert!(stage.read_stored(far..far + 12).await.is_err());
        assert_eq!(staging.in_memory.load(Ordering::Relaxed), 11);
        // A write before the existing bytes moves the stage to a file.
        stage.write(3, Bytes::from_static(b"first")).await.unwrap();
        assert_eq!(stage.read_stored(3..8).await.unwrap(), "first");
        assert_eq!(stage.read_stored(far + 1..far + 11).await.unwrap(), "ellO world");
        assert_eq!(staging.in_memory.load(Ordering::Relaxed), 0);
        assert_eq!(fs::read_dir(&staging.disk.directory).unwrap().count(), 0, "it has a name");
        assert!(staging.on_disk.load(Ordering::Relaxed) > 0);
        drop(stage);
        assert_eq!(staging.on_disk.load(Ordering::Relaxed), 0);
    }

    #[tokio::test]
    async fn all_staged_files_share_one_space_limit() {
        let directory = tempfile::tempdir().unwrap();
        let staging = Staging::new(directory.path().to_owned(), 1 << 20, GRACE);
        let one = staging.stage();
        let other = staging.stage();
        let data = Bytes::from(vec![7; 700 << 10]);
        one.write(0, data.clone()).await.unwrap();
        let full = other.write(0, data.clone()).await.unwrap_err();
        assert_eq!(full, Errno::NOSPC);
        drop(one);
        other.write(0, data).await.unwrap();
        assert_eq!(other.read_stored(0..3).await.unwrap(), "\x07\x07\x07");
    }

    #[tokio::test]
    async fn writes_kept_in_memory_after_a_disk_failure_are_readable_and_count_against_the_limit() {
        let not_a_directory = tempfile::NamedTempFile::new().unwrap();
        let staging = Staging::new(not_a_directory.path().to_owned(), 10, GRACE);
        let stage = staging.stage();
        for (at, text) in [(2, "memory"), (0, "012"), (5, "5"), (8, "89")] {
            stage.write(at, text.into()).await.unwrap();
        }
        assert_eq!(stage.write(10, "above".into()).await, Err(Errno::NOSPC));
        assert_eq!(stage.read(0..10, &RecentChunks::default()).await.unwrap(), "012em5ry89");
        drop(stage);
        for counter in [&staging.on_disk, &staging.in_memory, &staging.in_chunks] {
            assert_eq!(counter.load(Ordering::Relaxed), 0);
        }
    }
}
