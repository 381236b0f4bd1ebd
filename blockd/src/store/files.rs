//! A file on a disk, with positional reads and writes that either complete or fail, and with fault injection
//! for tests.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd as _, BorrowedFd, OwnedFd};
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use eggs_blockd_core::latency::WriteLatency;
use parking_lot::{Condvar, Mutex};
use rustix::buffer::spare_capacity;
use rustix::fs::{self as rfs, FallocateFlags};
use rustix::io::{Errno, retry_on_intr};

/// A file operation into which a fault can be injected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Doing {
    Read,
    Write,
    Sync,
    Allocate,
}

/// A disk fault that a test injects.
#[derive(Debug, Clone)]
pub struct Fault {
    pub on: Doing,
    /// The injected fault applies to files whose names contain this string.
    pub file: &'static str,
    /// How long the operation is delayed, unless [`Faults::clear`] ends the wait.
    pub delay: Duration,
    /// The error, if any, with which the operation fails after the delay.
    pub error: Option<Errno>,
    /// Number of times that the fault occurs.
    pub times: u32,
}

/// The faults that a test has set for one disk. Only tests set any.
#[derive(Debug, Default)]
pub struct Faults {
    set: Mutex<Vec<Fault>>,
    cleared: Condvar,
}

impl Faults {
    pub fn set(&self, faults: Vec<Fault>) {
        *self.set.lock() = faults;
    }

    /// Removes all faults, and resumes the operations that they are delaying.
    pub fn clear(&self) {
        self.set(Vec::new());
        self.cleared.notify_all();
    }

    /// Returns whether any injected fault has yet to occur.
    pub fn are_left(&self) -> bool {
        self.set.lock().iter().any(|fault| fault.times > 0)
    }

    pub(super) fn inject(&self, doing: Doing, file: &str) -> Result<(), Errno> {
        let fault = {
            let mut faults = self.set.lock();
            let fits = |fault: &&mut Fault| fault.on == doing && fault.times > 0 && file.contains(fault.file);
            let Some(fault) = faults.iter_mut().find(fits) else { return Ok(()) };
            fault.times -= 1;
            fault.clone()
        };
        if !fault.delay.is_zero() {
            self.cleared.wait_while_for(&mut self.set.lock(), |set| !set.is_empty(), fault.delay);
        }
        fault.error.map_or(Ok(()), Err)
    }
}

/// Tracks the writes and syncs that are in progress on a disk.
#[derive(Debug, Default)]
pub struct Underway {
    begun: Mutex<BTreeSet<(Instant, u64)>>,
    next: AtomicU64,
    /// The time at which the last write or sync ended. The disk's busy time up to that moment has already
    /// been added to `latency`.
    ended_at: Mutex<Option<Instant>>,
    pub latency: Mutex<WriteLatency>,
}

impl Underway {
    /// Returns how long the oldest write or sync has been running, or zero if none is in progress.
    pub fn oldest(&self) -> Duration {
        self.begun.lock().first().map_or(Duration::ZERO, |(since, _)| since.elapsed())
    }

    fn during<R>(&self, work: impl FnOnce() -> R) -> R {
        let key = (Instant::now(), self.next.fetch_add(1, Ordering::Relaxed));
        self.begun.lock().insert(key);
        let result = work();
        let mut begun = self.begun.lock();
        let now = Instant::now();
        let busy_since = self.ended_at.lock().replace(now).max(begun.first().map(|&(since, _)| since));
        self.latency.lock().was_busy(now - busy_since.unwrap_or(now));
        begun.remove(&key);
        result
    }
}

/// An open file on a disk.
#[derive(Debug)]
pub struct DiskFile {
    file: File,
    name: String,
    underway: Arc<Underway>,
    faults: Option<Arc<Faults>>,
}

impl AsFd for DiskFile {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }
}

impl DiskFile {
    /// Wraps a file of the disk. Its writes and syncs are tracked in `underway`.
    pub fn new(fd: OwnedFd, name: String, underway: Arc<Underway>, faults: Option<Arc<Faults>>) -> DiskFile {
        DiskFile { file: fd.into(), name, underway, faults }
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    fn inject(&self, doing: Doing) -> Result<(), Errno> {
        self.faults.as_ref().map_or(Ok(()), |faults| faults.inject(doing, &self.name))
    }

    /// Fills `bytes` from offset `at`.
    ///
    /// # Errors
    /// `UnexpectedEof` if the file is too short, or an I/O error of the disk.
    pub fn read_exact(&self, bytes: &mut [u8], at: u64) -> io::Result<()> {
        self.inject(Doing::Read)?;
        self.file.read_exact_at(bytes, at)
    }

    /// Reads exactly `length` bytes from offset `at`, without zeroing the buffer first.
    ///
    /// # Errors
    /// Same as [`DiskFile::read_exact`].
    pub fn read(&self, at: u64, length: usize) -> io::Result<Vec<u8>> {
        self.inject(Doing::Read)?;
        let mut bytes = Vec::with_capacity(length);
        while bytes.len() < length {
            let from = at + bytes.len() as u64;
            let read = retry_on_intr(|| rustix::io::pread(&self.file, spare_capacity(&mut bytes), from))?;
            if read == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        // The allocator may have provided more capacity than was requested.
        bytes.truncate(length);
        Ok(bytes)
    }

    /// Writes all of `bytes` at offset `at`.
    ///
    /// # Errors
    /// I/O errors of the disk. Some of the bytes may have been written.
    pub fn write_all(&self, bytes: &[u8], at: u64) -> io::Result<()> {
        self.underway.latency.lock().wrote(bytes.len() as u64);
        self.underway.during(|| {
            self.inject(Doing::Write)?;
            self.file.write_all_at(bytes, at)
        })
    }

    /// Asks the kernel to start writing a range to the disk. This guarantees nothing, and leaves errors to be
    /// reported by [`DiskFile::sync`]. It must not wait for the write: a `WAIT` flag would consume the error,
    /// and the sync would then succeed.
    pub fn start_writeback(&self, at: u32, length: u32) {
        let file = self.file.as_raw_fd();
        let flags = libc::SYNC_FILE_RANGE_WRITE;
        // SAFETY: the call takes no pointers. rustix does not provide it.
        self.underway.during(|| unsafe { libc::sync_file_range(file, at.into(), length.into(), flags) });
    }

    /// Makes the written data and the corresponding file length durable.
    ///
    /// # Errors
    /// I/O errors of the disk. After an error, data that was not yet durable may be lost, even if a later
    /// call succeeds.
    pub fn sync(&self) -> io::Result<()> {
        let synced = self.underway.during(|| {
            self.inject(Doing::Sync)?;
            Ok(retry_on_intr(|| rfs::fdatasync(&self.file))?)
        });
        self.underway.latency.lock().flushed();
        synced
    }

    /// Allocates space for a range. With `keep_length`, space beyond the end of the file is allocated without
    /// changing the file's length.
    ///
    /// # Errors
    /// Fails only if there is no space. A file system that does not support allocation causes no error.
    pub fn allocate(&self, at: u64, length: u64, keep_length: bool) -> io::Result<()> {
        self.inject(Doing::Allocate)?;
        let flags = if keep_length { FallocateFlags::KEEP_SIZE } else { FallocateFlags::empty() };
        match rfs::fallocate(&self.file, flags, at, length) {
            Err(error @ (Errno::NOSPC | Errno::DQUOT)) => Err(error.into()),
            // Ignore other errors. If the disk is failing, the next write will report that.
            _ => Ok(()),
        }
    }

    /// Frees a range of the file by punching a hole. Returns whether the file system could do so.
    pub fn punch(&self, at: u64, length: u64) -> bool {
        let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        rfs::fallocate(&self.file, flags, at, length).is_ok()
    }

    /// Sets the length of the file.
    ///
    /// # Errors
    /// I/O errors of the disk.
    pub fn truncate(&self, length: u64) -> io::Result<()> {
        Ok(rfs::ftruncate(&self.file, length)?)
    }

    /// Frees the space beyond the end of the file, whose length is `length`. XFS speculatively allocates up
    /// to twice the size of a growing file.
    pub fn trim(&self, length: u64) {
        // Ignore errors, because a failure only delays freeing the space.
        let _ = self.truncate(length);
    }

    /// Returns the length of the file, and the space that it occupies on the disk.
    ///
    /// # Errors
    /// I/O errors of the disk.
    pub fn lengths(&self) -> io::Result<(u64, u64)> {
        let stat = rfs::fstat(&self.file)?;
        Ok((stat.st_size as u64, stat.st_blocks as u64 * 512))
    }

    /// Returns whether the whole range is in the page cache. Unlike a read with `RWF_NOWAIT`, this does not
    /// make the disk seek.
    pub fn is_cached(&self, range: std::ops::Range<u64>) -> bool {
        use rustix::mm::{MapFlags, ProtFlags, mmap, munmap};
        let page = rustix::param::page_size();
        let start = range.start - range.start % page as u64;
        let length = (range.end - start) as usize;
        let mut pages = vec![0_u8; length.div_ceil(page)];
        // SAFETY: the mapping is new, is never accessed, and is unmapped within this block. `pages` has one
        // byte for each page of the mapping. rustix lacks `mincore`.
        unsafe {
            let mapped =
                mmap(std::ptr::null_mut(), length, ProtFlags::empty(), MapFlags::SHARED, &self.file, start);
            let Ok(mapped) = mapped else { return false };
            libc::mincore(mapped, length, pages.as_mut_ptr());
            let _ = munmap(mapped, length);
        }
        pages.iter().all(|page| page & 1 == 1)
    }

    /// Tells the kernel how a range will be used.
    pub fn advise(&self, at: u64, length: u64, advice: rfs::Advice) {
        // The kernel may reject the advice, which is harmless.
        let _ = rfs::fadvise(&self.file, at, std::num::NonZeroU64::new(length), advice);
    }
}
