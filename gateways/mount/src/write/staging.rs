//! Keeps written bytes on this host until they are published.
//!
//! What programs have written and no published version has is in a [`Stage`]: in memory while it is little, then in a sparse file of
//! this host's disk. All stages of a mount share one budget for each (MT-12). A write beyond it is refused with ENOSPC.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::ops::Range;
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::{Bytes, BytesMut};
use eggs_client::ClientError;
use eggs_mount_core::Errno;
use parking_lot::Mutex;
use tokio::runtime::Handle;

use crate::backend::errors::Failure;

/// A stage with more bytes, or with a gap, is a file.
const MEMORY_BYTES_MAX: usize = 256 << 10;
/// Of all stages together.
const MEMORY_BYTES_TOTAL: u64 = 64 << 20;
/// What `st_blocks` counts.
const BLOCK_BYTES: u64 = 512;

/// Where stages are, and how much room they have.
#[derive(Debug)]
pub(crate) struct Staging {
    directory: PathBuf,
    /// Bytes on disk, of all stages together.
    limit: u64,
    on_disk: AtomicU64,
    in_memory: AtomicU64,
    files: AtomicU64,
}

/// A sparse range of bytes. Each is at the offset that it has in the file it was written to.
#[derive(Debug)]
pub(crate) struct Stage {
    staging: Arc<Staging>,
    storage: Mutex<Storage>,
    /// What this stage has of [`Staging::on_disk`].
    on_disk: AtomicU64,
}

#[derive(Debug)]
enum Storage {
    Memory { start: u64, bytes: Vec<u8> },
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
    /// Stages with `limit` bytes on disk, in a directory that is made when it is needed. It must not be in a mount of ours (MT-11).
    pub fn new(directory: PathBuf, limit: u64) -> Arc<Staging> {
        let [on_disk, in_memory, files] = [const { AtomicU64::new(0) }; 3];
        Arc::new(Staging { directory, limit, on_disk, in_memory, files })
    }

    pub fn stage(self: &Arc<Self>) -> Arc<Stage> {
        let storage = Mutex::new(Storage::Memory { start: 0, bytes: Vec::new() });
        Arc::new(Stage { staging: Arc::clone(self), storage, on_disk: AtomicU64::new(0) })
    }

    pub fn is_half_full(&self) -> bool {
        self.on_disk.load(Ordering::Relaxed) > self.limit / 2
    }

    fn free_memory(&self, bytes: &[u8]) {
        self.in_memory.fetch_sub(bytes.len() as u64, Ordering::Relaxed);
        staged("memory").decrement(bytes.len() as f64);
    }

    /// A file without a name, so that nothing is left of it when the process ends.
    fn file(&self) -> io::Result<File> {
        // People clear their caches.
        DirBuilder::new().recursive(true).mode(0o700).create(&self.directory)?;
        loop {
            let number = self.files.fetch_add(1, Ordering::Relaxed);
            let path = self.directory.join(format!("{}-{number}", std::process::id()));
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
    /// Only one write at a time.
    pub async fn write(self: &Arc<Self>, at: u64, data: Bytes) -> io::Result<()> {
        if self.keep(at, &data) {
            return Ok(());
        }
        let stage = Arc::clone(self);
        blocking(move || {
            let file = stage.file()?;
            stage.write_to(&file, at, &data)
        })
        .await
    }

    /// Keeps bytes in memory, if they are next to those that are there, and there is room.
    fn keep(&self, at: u64, data: &[u8]) -> bool {
        let mut storage = self.storage.lock();
        let Storage::Memory { start, bytes } = &mut *storage else { return false };
        if bytes.is_empty() {
            *start = at;
        }
        let Some(from) = at.checked_sub(*start).and_then(|from| usize::try_from(from).ok()) else {
            return false;
        };
        let end = from.saturating_add(data.len());
        if from > bytes.len() || end > MEMORY_BYTES_MAX {
            return false;
        }
        if end > bytes.len() {
            let more = (end - bytes.len()) as u64;
            if !charge(&self.staging.in_memory, more, MEMORY_BYTES_TOTAL) {
                return false;
            }
            bytes.resize(end, 0);
            staged("memory").increment(more as f64);
        }
        bytes[from..end].copy_from_slice(data);
        true
    }

    /// The file of this stage. What was in memory goes there first.
    fn file(&self) -> io::Result<Arc<File>> {
        let (start, bytes) = match &*self.storage.lock() {
            Storage::File(file) => return Ok(Arc::clone(file)),
            Storage::Memory { start, bytes } => (*start, bytes.clone()),
        };
        let file = Arc::new(self.staging.file()?);
        self.write_to(&file, start, &bytes)?;
        *self.storage.lock() = Storage::File(Arc::clone(&file));
        self.staging.free_memory(&bytes);
        Ok(file)
    }

    fn write_to(&self, file: &File, at: u64, data: &[u8]) -> io::Result<()> {
        let (total, most) = (&self.staging.on_disk, data.len() as u64);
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

    /// Bytes that were written. What lies between them may be anything.
    pub async fn read(&self, range: Range<u64>) -> io::Result<Bytes> {
        let file = match &*self.storage.lock() {
            Storage::File(file) => Arc::clone(file),
            Storage::Memory { start, bytes } => return part(bytes, *start, &range),
        };
        blocking(move || {
            let length = usize::try_from(range.end - range.start).map_err(io::Error::other)?;
            let mut bytes = BytesMut::zeroed(length);
            file.read_exact_at(&mut bytes, range.start)?;
            Ok(bytes.freeze())
        })
        .await
    }
}

fn part(bytes: &[u8], start: u64, range: &Range<u64>) -> io::Result<Bytes> {
    let within = |at: u64| at.checked_sub(start).and_then(|at| usize::try_from(at).ok());
    let part = within(range.start).zip(within(range.end)).and_then(|(from, to)| bytes.get(from..to));
    part.map(Bytes::copy_from_slice).ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
}

impl Drop for Stage {
    fn drop(&mut self) {
        let on_disk = *self.on_disk.get_mut();
        self.staging.on_disk.fetch_sub(on_disk, Ordering::Relaxed);
        staged("disk").decrement(on_disk as f64);
        let nothing = Storage::Memory { start: 0, bytes: Vec::new() };
        match std::mem::replace(&mut *self.storage.lock(), nothing) {
            Storage::Memory { bytes, .. } => self.staging.free_memory(&bytes),
            Storage::File(file) => {
                // To free the blocks of a long file takes long.
                if let Ok(runtime) = Handle::try_current() {
                    runtime.spawn_blocking(move || drop(file));
                }
            }
        }
    }
}

/// What went wrong with a file of this host.
pub(crate) fn local(error: io::Error) -> Failure {
    match error.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => Failure::Refused(Errno::NOSPC),
        io::ErrorKind::FileTooLarge => Failure::Refused(Errno::FBIG),
        _ => Failure::Cluster(ClientError::Local { what: "staging".to_owned(), error: Arc::new(error) }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn bytes_come_back_from_memory_and_from_disk() {
        let directory = tempfile::tempdir().unwrap();
        let staging = Staging::new(directory.path().join("staging"), 8 << 20);
        let stage = staging.stage();
        let far = 1 << 40;
        stage.write(far, Bytes::from_static(b"hello")).await.unwrap();
        stage.write(far + 5, Bytes::from_static(b" world")).await.unwrap();
        stage.write(far + 4, Bytes::from_static(b"O")).await.unwrap();
        assert_eq!(stage.read(far..far + 11).await.unwrap(), "hellO world");
        assert!(stage.read(far..far + 12).await.is_err());
        assert_eq!(staging.in_memory.load(Ordering::Relaxed), 11);
        // Before the others: it becomes a file.
        stage.write(3, Bytes::from_static(b"first")).await.unwrap();
        assert_eq!(stage.read(3..8).await.unwrap(), "first");
        assert_eq!(stage.read(far + 1..far + 11).await.unwrap(), "ellO world");
        assert_eq!(staging.in_memory.load(Ordering::Relaxed), 0);
        assert_eq!(fs::read_dir(&staging.directory).unwrap().count(), 0, "it has a name");
        assert!(staging.on_disk.load(Ordering::Relaxed) > 0);
        drop(stage);
        assert_eq!(staging.on_disk.load(Ordering::Relaxed), 0);
    }

    #[tokio::test]
    async fn all_stages_share_a_limit() {
        let directory = tempfile::tempdir().unwrap();
        let staging = Staging::new(directory.path().to_owned(), 1 << 20);
        let (one, other) = (staging.stage(), staging.stage());
        let data = Bytes::from(vec![7; 700 << 10]);
        one.write(0, data.clone()).await.unwrap();
        let full = other.write(0, data.clone()).await.unwrap_err();
        assert_eq!(full.kind(), io::ErrorKind::StorageFull);
        drop(one);
        other.write(0, data).await.unwrap();
        assert_eq!(other.read(0..3).await.unwrap(), "\x07\x07\x07");
    }
}
