//! Keeps written bytes on this host until they are published.
//!
//! What programs have written and no published version has is in a [`Stage`]: in memory while there is room,
//! then in a sparse file of this host's disk. All stages of a mount share one budget for each (MT-12). A
//! write beyond it is refused with ENOSPC.
//!
//! If the `disk` fails, all later writes of the stage go to its `overflow`, which covers the earlier ones.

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
use eggs_mount_core::file::extents::Extent;
use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use parking_lot::Mutex;
use tokio::runtime::Handle;

use self::disk::{Disk, has_lost_pages};
use self::memory::Memory;
use self::overflow::{Chunk, Overflow};
use super::recent::RecentChunks;
use crate::backend::errors::Failure;

/// A stage with more bytes, or with a gap, is a file. One that is written in order becomes a stream before.
const MEMORY_BYTES_MAX: u64 = 32 << 20;
/// Stages up to this length have some memory that longer ones cannot take.
const SHORT_BYTES_MAX: u64 = 256 << 10;
const SHORT_BYTES_TOTAL: usize = 64 << 20;
/// Longer stages get at most this part of the host's memory and of the staging size, and at most this much.
const LONG_SHARE: u64 = 32;
const LONG_BYTES_TOTAL: u64 = 1 << 30;
/// What `st_blocks` counts.
const BLOCK_BYTES: u64 = 512;
/// Extents of an overflow that one read fetches at a time.
const FETCHES_MAX: usize = 16;

/// Where stages are, and how much room they have.
#[derive(Debug)]
pub(crate) struct Staging {
    disk: Disk,
    /// Bytes on disk or in overflows, of all stages together.
    limit: u64,
    /// Bytes in memory from which only short stages may grow there.
    memory_limit: u64,
    on_disk: AtomicU64,
    in_memory: AtomicU64,
    /// The memory of overflows.
    in_chunks: AtomicU64,
    files: AtomicU64,
}

/// A sparse range of bytes. Each is at the offset that it has in the file it was written to.
#[derive(Debug)]
pub(crate) struct Stage {
    staging: Arc<Staging>,
    storage: Mutex<Storage>,
    /// From the first to the last byte that `storage` has taken.
    stored: Mutex<Option<Range<u64>>>,
    /// The kernel reports that only once.
    has_lost_pages: Mutex<bool>,
    overflow: Mutex<Overflow>,
    /// What this stage has of [`Staging::on_disk`].
    on_disk: AtomicU64,
}

#[derive(Debug)]
enum Storage {
    Memory(Memory),
    File(Arc<File>),
}

fn staged(medium: &'static str) -> metrics::Gauge {
    metrics::gauge!("eggs_mount_staged_bytes", "medium" => medium)
}

/// Adds to a counter, unless that goes beyond its limit.
fn charge(counter: &AtomicU64, bytes: u64, limit: u64) -> bool {
    let add = |used: u64| used.checked_add(bytes).filter(|&used| used <= limit);
    counter.fetch_update(Ordering::Relaxed, Ordering::Relaxed, add).is_ok()
}

pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    tokio::task::spawn_blocking(work).await.map_err(io::Error::other)?
}

impl Staging {
    /// Stages with `limit` bytes on disk, in a directory that is made when it is needed. It must not be in a
    /// mount of ours (MT-11).
    pub fn new(directory: PathBuf, limit: u64, grace: Duration) -> Arc<Staging> {
        let [on_disk, in_memory, in_chunks, files] = [const { AtomicU64::new(0) }; 4];
        let memory_limit = LONG_BYTES_TOTAL.min(limit.min(of_host()) / LONG_SHARE);
        Arc::new(Staging {
            disk: Disk::new(directory, grace),
            limit,
            memory_limit,
            on_disk,
            in_memory,
            in_chunks,
            files,
        })
    }

    pub fn stage(self: &Arc<Self>) -> Arc<Stage> {
        Arc::new(Stage {
            staging: Arc::clone(self),
            storage: Mutex::new(Storage::Memory(Memory::default())),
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

    /// A file without a name, so that nothing is left of it when the process ends.
    fn file(&self) -> io::Result<File> {
        // People clear their caches.
        DirBuilder::new().recursive(true).mode(0o700).create(&self.disk.directory)?;
        loop {
            let number = self.files.fetch_add(1, Ordering::Relaxed);
            let path = self.disk.directory.join(format!("{}-{number}", std::process::id()));
            match File::options().read(true).write(true).create_new(true).mode(0o600).open(&path) {
                // Left by a process that was killed in this very moment.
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

impl Stage {
    /// Only one write at a time. It fails only if the staging size is used up.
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

    /// The chunk that must be parked before more is written.
    pub fn full_chunk(&self) -> Option<Arc<Chunk>> {
        self.overflow.lock().full_chunk()
    }

    /// Returns whether the disk has taken the bytes.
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
            // The limit of the stages, and not that of the disk.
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

    /// Keeps bytes in memory, if they are next to those that are there, and there is room.
    fn keep(&self, at: u64, data: &Bytes) -> bool {
        let mut storage = self.storage.lock();
        let Storage::Memory(memory) = &mut *storage else { return false };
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

    /// The file of this stage. What was in memory goes there first.
    fn file(&self) -> io::Result<Arc<File>> {
        let memory = match &*self.storage.lock() {
            Storage::File(file) => return Ok(Arc::clone(file)),
            Storage::Memory(memory) => memory.clone(),
        };
        let file = Arc::new(self.staging.file()?);
        for (at, piece) in &memory.pieces {
            self.write_to(&file, *at, piece).inspect_err(|_| self.free_disk())?;
        }
        *self.storage.lock() = Storage::File(Arc::clone(&file));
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
        let most = data.len() as u64;
        if !charge(total, most, self.staging.limit) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let written = file.write_all_at(data, at);
        // What was overwritten takes no more room, and what was written takes whole blocks.
        let before = self.on_disk.load(Ordering::Relaxed);
        let now = file.metadata().map_or(before + most, |metadata| metadata.blocks() * BLOCK_BYTES);
        self.on_disk.store(now, Ordering::Relaxed);
        total.fetch_add(now, Ordering::Relaxed);
        total.fetch_sub(before + most, Ordering::Relaxed);
        staged("disk").increment(now as f64 - before as f64);
        written
    }

    /// A range without a copy, if it is in memory.
    pub fn pieces(&self, range: &Range<u64>) -> Option<Vec<Bytes>> {
        let overflows = self.overflow.lock().is_used();
        match &*self.storage.lock() {
            Storage::Memory(memory) if !overflows => memory.read(range),
            _ => None,
        }
    }

    /// Bytes that were written. What lies between them may be anything.
    pub async fn read(self: &Arc<Self>, range: Range<u64>, recent: &RecentChunks) -> Result<Bytes, Failure> {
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
            .map(|Extent { range, chunk, at }| async move {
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
            Storage::File(file) => Arc::clone(file),
            Storage::Memory(memory) => {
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

impl Drop for Stage {
    fn drop(&mut self) {
        self.free_disk();
        let nothing = Storage::Memory(Memory::default());
        match std::mem::replace(&mut *self.storage.lock(), nothing) {
            Storage::Memory(memory) => self.staging.free_memory(&memory),
            Storage::File(file) => {
                // To free the blocks of a long file takes long.
                if let Ok(runtime) = Handle::try_current() {
                    runtime.spawn_blocking(move || drop(file));
                }
            }
        }
    }
}

/// Staged bytes cannot be read.
fn local(error: io::Error) -> Failure {
    let what = "the disk of --cache-dir has lost written data".to_owned();
    Failure::Cluster(ClientError::Local { what, error: Arc::new(error) })
}

#[cfg(test)]
mod tests {
    use super::*;

    const GRACE: Duration = Duration::from_secs(3600);

    #[tokio::test]
    async fn bytes_come_back_from_memory_and_from_disk() {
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
        // Before the others: it becomes a file.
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
    async fn all_stages_share_a_limit() {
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
    async fn an_overflow_covers_earlier_bytes_within_the_same_limit() {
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
