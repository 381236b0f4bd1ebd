//! The storage of one disk. This is the only module that knows how blocks are laid out in files.
//!
//! Blocks are stored in append-only segments ([`eggs_blockd_core::record`]). [`books`] tracks their
//! locations, [`segment`] writes them, [`incoming`] and [`read`] handle single blocks, [`open`] recovers the
//! disk's contents, and [`compact`] frees space. All files are opened relative to open directories, not by
//! path. So if the disk's directory is removed, or another file system is mounted over it, nothing can be
//! created in its place. All functions here block, and callers run them on their own threads.
//!
//! ```text
//! PATH/identity               marks the directory as a disk ([`eggs_blockd_core::identity`]), mode 0600
//! PATH/segments/NNNNNNNN.seg  the blocks; numbers are hexadecimal and never used twice
//! PATH/journal                the blocks' locations, for opening quickly ([`eggs_blockd_core::journal`])
//! PATH/counter                rises with changes, to reveal an older copy ([`eggs_blockd_core::counter`])
//! PATH/backup/NAME            backup files, if the disk stores backups ([`backups`])
//! PATH                        is itself locked (flock) while a process uses the disk
//! ```

mod arm;
mod backups;
mod books;
mod compact;
mod direct;
mod evidence;
mod files;
mod format;
mod incoming;
mod open;
mod progress;
mod read;
mod segment;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::io;
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use eggs_blockd_core::admission::Space;
use eggs_blockd_core::holes::HoleGranularity;
use eggs_blockd_core::record::{Record, Seal};
use eggs_blockd_core::{Identity, Location};
use eggs_proto::{BlockError, BlockId};
use parking_lot::{Condvar, Mutex};
use rustix::fs::{self as rfs, AtFlags, Mode, OFlags};
use rustix::io::Errno;

use crate::limits::OPEN_SEGMENTS_MAX;
use backups::BackupFolderState;
use books::Books;
use files::Underway;
use segment::{Lane, Segment};

pub(crate) use backups::BackupFolder;
pub use books::JOURNAL;
pub use eggs_blockd_core::Totals;
pub use files::{DiskFile, Doing, Fault, Faults};
pub use format::{Contents, OpenError, OpenProblem, format, inspect};
pub(crate) use format::{check_owner, identity, lock, open_root, owned_identity, replace_identity};
pub use incoming::{Begun, Incoming, Wanted};
pub use open::{JOURNAL_BYTES_MAX, Options, numbers};
pub use progress::Progress;
pub use read::StoredBlock;
pub use segment::WHOLE_BYTES_MAX;

/// Upper limit on the space that a disk reports. Tests set it, because health and placement depend on the
/// fraction that is free, and other programs may have filled most of a developer's disk.
static CAPACITY_BYTES_MAX: LazyLock<u64> = LazyLock::new(|| {
    let bytes = std::env::var("EGGS_TEST_DISK_BYTES").ok().and_then(|bytes| bytes.parse::<u64>().ok());
    let Some(bytes) = bytes else { return u64::MAX };
    tracing::warn!(bytes, "EGGS_TEST_DISK_BYTES is set, which is only for tests: disks report less space");
    bytes
});

pub const SEGMENTS: &str = "segments";
/// Maximum time that an erase request waits for threads that are moving or writing its blocks.
const CLAIM_WAIT_MAX: Duration = Duration::from_millis(500);

/// An error from a disk's store.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// The request was rejected for a reason unrelated to the disk's health.
    #[error("{0}")]
    Refused(BlockError),
    /// The data on the disk differs from the data that was written.
    #[error("{0}")]
    Corrupt(String),
    /// An I/O error, caused by the disk or by a resource shortage in this process.
    #[error("cannot {what}: {source}")]
    Io { what: &'static str, source: io::Error },
}

impl From<BlockError> for StoreError {
    fn from(error: BlockError) -> StoreError {
        StoreError::Refused(error)
    }
}

impl StoreError {
    /// Returns the error code to send to the caller.
    pub fn code(&self) -> BlockError {
        match self {
            StoreError::Refused(error) => *error,
            StoreError::Corrupt(_) => BlockError::Corrupt,
            StoreError::Io { source, .. } => match Errno::from_io_error(source) {
                Some(Errno::NOSPC | Errno::DQUOT) => BlockError::NoSpace,
                Some(Errno::ROFS) => BlockError::ReadOnly,
                Some(error) if is_shortage(error) => BlockError::Busy,
                _ => BlockError::Io,
            },
        }
    }
}

/// Returns whether the process or the machine has run out of file descriptors or memory, which is not a
/// failure of the disk (BL-12).
fn is_shortage(error: Errno) -> bool {
    matches!(error, Errno::MFILE | Errno::NFILE | Errno::NOMEM)
}

/// Why a check of the disk failed.
#[derive(Debug, thiserror::Error)]
pub enum CheckError {
    /// The disk is missing or has been replaced. Holds a human-readable explanation.
    #[error("{0}")]
    Lost(String),
    /// This process could not perform the check, so the disk's state is unknown.
    #[error("the disk cannot be checked: {0}")]
    Blind(Errno),
}

/// Returns a function for `map_err` that builds the error for a part of the disk that could not be checked.
fn check_error(what: &'static str) -> impl FnOnce(Errno) -> CheckError {
    move |error| match error {
        error if is_shortage(error) => CheckError::Blind(error),
        error => CheckError::Lost(format!("{what}: {error}")),
    }
}

/// Returns a function for `map_err` that wraps an I/O error with a description of the attempted operation.
fn io_error<E: Into<io::Error>>(what: &'static str) -> impl FnOnce(E) -> StoreError {
    move |source| StoreError::Io { what, source: source.into() }
}

/// Counters of a disk's activity.
#[derive(Debug, Default)]
pub struct Counters {
    pub syncs: AtomicU64,
    /// Number of writes that waited for a sync. This exceeds `syncs` when writes share syncs.
    pub sync_waiters: AtomicU64,
    /// Number of blocks that were written from memory in one piece, rather than streamed. `whole_writes`
    /// counts the writes that stored them.
    pub whole_blocks: AtomicU64,
    pub whole_writes: AtomicU64,
    pub compacted_bytes: AtomicU64,
    pub compacted_segments: AtomicU64,
}

impl Counters {
    fn synced(&self, together: u64) {
        self.syncs.fetch_add(1, Ordering::Relaxed);
        self.sync_waiters.fetch_add(together, Ordering::Relaxed);
    }

    fn batched(&self, blocks: usize) {
        self.whole_blocks.fetch_add(blocks as u64, Ordering::Relaxed);
        self.whole_writes.fetch_add(1, Ordering::Relaxed);
    }

    fn compacted(&self, bytes: u64) {
        self.compacted_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    fn compacted_segment(&self) {
        self.compacted_segments.fetch_add(1, Ordering::Relaxed);
    }
}

/// An open, locked disk.
#[derive(Debug)]
pub struct Store {
    identity: Identity,
    /// The expected contents of the identity file. Every health check compares them with the file on the
    /// disk.
    identity_bytes: Vec<u8>,
    path: PathBuf,
    root: OwnedFd,
    segments: OwnedFd,
    /// Device and inode number of the disk's directory.
    place: (u64, u64),
    options: Options,
    underway: Arc<Underway>,
    /// Whether the disk was mounted read-only when it was opened, in which case nothing is written to it.
    read_only: bool,
    segment_bytes: u32,
    freeing: HoleGranularity,
    /// The number of blocks on the disk after the last maintenance run. The disk counts as idle while that
    /// number has not changed.
    maintained_blocks: Mutex<Option<usize>>,
    books: Mutex<Books>,
    /// The disk's last known block counts and space usage.
    totals: Mutex<Totals>,
    small: Lane,
    large: Lane,
    arm: arm::LongReadQueue,
    open: Mutex<OpenSegments>,
    next_segment: AtomicU64,
    /// Blocks that are being written, moved or erased. Only one thread at a time may do so for each block.
    claims: Mutex<HashSet<BlockId>>,
    unclaimed: Condvar,
    /// Bytes that are reserved for blocks that are still being written.
    promised: AtomicU64,
    /// On btrfs, the total size of the writes that were admitted since this store last forced a file system
    /// commit.
    uncommitted: Mutex<u64>,
    backups: BackupFolderState,
    counter: evidence::DiskChangeCounter,
    pub counters: Counters,
}

#[derive(Debug, Default)]
struct OpenSegments {
    by_number: BTreeMap<u32, (Arc<Segment>, u64)>,
    /// A logical clock that is incremented on each use, to find the least recently used segment.
    used: u64,
}

fn segment_name(number: u32) -> String {
    format!("{number:08x}.seg")
}

/// Returns the path of a segment file of the disk at `path`.
pub fn segment_path(path: &Path, number: u32) -> PathBuf {
    path.join(SEGMENTS).join(segment_name(number))
}

/// Parses a segment's number from its file name. Returns `None` if the name is not a valid segment name.
fn segment_number(name: &[u8]) -> Option<u32> {
    let digits = std::str::from_utf8(name.strip_suffix(b".seg")?).ok()?;
    let number = u32::from_str_radix(digits, 16).ok()?;
    (segment_name(number).as_bytes() == name).then_some(number)
}

impl Store {
    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the device number of the disk's directory.
    pub fn device(&self) -> u64 {
        self.place.0
    }

    /// Returns whether the store rejects writes because its file system was mounted read-only when it was
    /// opened.
    pub fn is_read_only(&self) -> bool {
        self.read_only
    }

    /// Returns how long the oldest unfinished write or sync has been running.
    pub fn underway(&self) -> Duration {
        self.underway.oldest()
    }

    /// Returns the disk's write latency in microseconds. See [`eggs_blockd_core::latency`].
    pub fn write_micros(&self) -> u32 {
        self.underway.latency.lock().micros()
    }

    /// Checks that the same disk is still at its path.
    ///
    /// # Errors
    /// Describes what has happened to the disk, or reports that the disk cannot be checked now.
    pub fn check(&self) -> Result<(), CheckError> {
        let lost = |what: &str| Err(CheckError::Lost(what.to_owned()));
        let root = match rfs::open(&self.path, format::DIRECTORY, Mode::empty()) {
            Ok(root) => root,
            Err(Errno::NOENT | Errno::NOTDIR) => return lost("its directory is gone"),
            Err(error) => return Err(check_error("its directory cannot be opened")(error)),
        };
        let stat = rfs::fstat(&root).map_err(check_error("its directory cannot be read"))?;
        if (stat.st_dev, stat.st_ino) != self.place {
            return lost("its directory was replaced by a different one");
        }
        match format::read_identity(&root) {
            Ok(bytes) if bytes == self.identity_bytes => {}
            Ok(_) => return lost("its identity file was changed"),
            Err(Errno::NOENT) => return lost("its identity file is gone"),
            Err(error) => return Err(check_error("its identity file cannot be read")(error)),
        }
        let found = rfs::statat(&root, SEGMENTS, AtFlags::SYMLINK_NOFOLLOW);
        match (found, rfs::fstat(&self.segments)) {
            (Ok(found), Ok(open)) if (found.st_dev, found.st_ino) == (open.st_dev, open.st_ino) => {}
            (Err(error), _) | (_, Err(error)) if is_shortage(error) => return Err(CheckError::Blind(error)),
            _ => return lost("its segment directory is missing"),
        }
        if self.read_only && !self.options.is_borrowed && !self.mounted_read_only() {
            return lost("it is no longer read-only: it will be reopened");
        }
        Ok(())
    }

    /// Returns whether this disk belongs to another cluster (is borrowed), and the owning cluster has moved
    /// blocks since this store was opened.
    pub(crate) fn is_outdated(&self) -> bool {
        let lacks_one = |there: BTreeSet<u32>| {
            self.books.lock().index.segments().any(|(number, _)| !there.contains(&number))
        };
        self.options.is_borrowed && numbers(&self.segments).is_ok_and(lacks_one)
    }

    /// Returns the number of blocks whose exclusive lock is taken.
    pub(crate) fn claimed(&self) -> usize {
        self.claims.lock().len()
    }

    /// Returns whether the disk's file system currently rejects writes.
    pub fn mounted_read_only(&self) -> bool {
        self.options.is_borrowed
            || evidence::rejects_writes(&self.root)
            || self.read_only && evidence::rejects_new_file(&self.segments)
    }

    /// Returns the capacity and free space of the disk's file system. No space counts as free while the file
    /// system is mounted read-only or has no free inodes.
    ///
    /// # Errors
    /// Fails if the file system does not report its space.
    pub fn space(&self) -> Result<Space, StoreError> {
        let stat = rfs::fstatvfs(&self.root).map_err(io_error("query free space"))?;
        let read_only = self.read_only || stat.f_flag.contains(rfs::StatVfsMountFlags::RDONLY);
        // File systems without a fixed number of inodes report a total of 0.
        let lacks_inodes = stat.f_files > 0 && stat.f_favail == 0;
        let free = if read_only || lacks_inodes { 0 } else { stat.f_bavail };
        let bytes = |blocks: u64| blocks.saturating_mul(stat.f_frsize).min(*CAPACITY_BYTES_MAX);
        Ok(Space { capacity_bytes: bytes(stat.f_blocks), free_bytes: bytes(free) })
    }

    /// Checks that a write fits on btrfs. Btrfs counts written bytes as used only after its next commit, up
    /// to 30 s later, so writers could use up the reserve meanwhile. This forces a commit if the bytes since
    /// the last commit could have filled the disk.
    fn admit_on_btrfs(&self, bytes: u64, promised: u64) -> Result<(), StoreError> {
        let mut uncommitted = self.uncommitted.lock();
        let mut space = self.space()?;
        if *uncommitted > 0 && space.admit_bytes(bytes, promised.saturating_add(*uncommitted)).is_err() {
            // Ignore errors: the block's own write and sync will reveal a failing disk.
            let _ = rfs::syncfs(&self.root);
            *uncommitted = promised;
            space = self.space()?;
        }
        space.admit_bytes(bytes, promised)?;
        *uncommitted += bytes;
        Ok(())
    }

    /// Returns the disk's block counts and space usage, which may be slightly stale. Unlike functions that
    /// modify the disk, this never waits for the disk.
    pub fn totals(&self) -> Totals {
        let mut totals = self.totals.lock();
        if let Some(books) = self.books.try_lock() {
            *totals = books.index.totals();
        }
        *totals
    }

    /// Returns every block of the disk with its location, sorted by location.
    pub fn list(&self) -> Vec<(BlockId, Location)> {
        let mut blocks: Vec<_> = self.books.lock().index.blocks().collect();
        blocks.sort_unstable_by_key(|(_, place)| (place.segment, place.offset));
        blocks
    }

    /// Returns the first `limit` blocks with ids in the range, and their sizes.
    pub(crate) fn blocks_in(&self, ids: Range<u64>, limit: usize) -> Vec<(BlockId, u32)> {
        let books = self.books.lock();
        let blocks = books.index.blocks_from(BlockId(ids.start)).take_while(|(block, _)| block.0 < ids.end);
        blocks.take(limit).map(|(block, place)| (block, place.size)).collect()
    }

    /// Erases a block permanently. Erasing a block that does not exist succeeds (BL-5).
    ///
    /// # Errors
    /// `Busy` while the block is being written, or an I/O error of the disk.
    pub fn erase(self: &Arc<Self>, block: BlockId) -> Result<(), StoreError> {
        self.erase_many(&[block]).pop().unwrap_or(Ok(()))
    }

    /// Erases blocks permanently, with a single sync of the journal. Returns the results in the order of
    /// `blocks`.
    pub fn erase_many(self: &Arc<Self>, blocks: &[BlockId]) -> Vec<Result<(), StoreError>> {
        let mut results: Vec<Result<(), StoreError>> = Vec::with_capacity(blocks.len());
        let mut claims = Vec::new();
        let mut to_erase = Vec::new();
        // A block that is listed twice is erased once, and both entries get the same result.
        let mut first = BTreeMap::new();
        let again: Vec<(usize, usize)> = (0..blocks.len())
            .map(|number| (number, *first.entry(blocks[number]).or_insert(number)))
            .filter(|(number, first)| number != first)
            .collect();
        let deadline = Instant::now() + CLAIM_WAIT_MAX;
        for (number, &block) in blocks.iter().enumerate() {
            results.push(Ok(()));
            if first.get(&block) != Some(&number) {
                continue;
            }
            results[number] =
                BlockClaim::wait(self, block, deadline).map_err(StoreError::from).and_then(|claim| {
                    claims.push(claim);
                    let found = self.find_to_erase(block)?;
                    to_erase.extend(found.map(|(place, segment)| (number, block, place, segment)));
                    Ok(())
                });
        }
        self.erase_claimed(to_erase, &mut results);
        drop(claims);
        for (number, first) in again {
            results[number] = results[first].as_ref().copied().map_err(incoming::clone_error);
        }
        results
    }

    fn erase_claimed(
        &self,
        to_erase: Vec<(usize, BlockId, Location, Option<Arc<Segment>>)>,
        results: &mut [Result<(), StoreError>],
    ) {
        if to_erase.is_empty() {
            return;
        }
        // Prefetch the headers, because the kernel must read a header's page before it can modify the page.
        self.load_neighbours(to_erase.iter().map(|&(_, _, place, _)| Location { size: 0, ..place }));
        // Mark the record headers as erased first, because a recovery that scans only the segments, without
        // the journal, must eventually see the erasure too (BL-11).
        for (_, block, place, segment) in &to_erase {
            if let Some(segment) = segment {
                self.mark_erased(segment, *block, *place);
            }
        }
        let erased: Vec<_> = to_erase.iter().map(|(_, block, place, _)| (*block, *place)).collect();
        let journal = self.books.lock().erase(&erased);
        match journal.and_then(|journal| journal.sync(self)) {
            Ok(()) => {
                for (_, _, place, segment) in &to_erase {
                    if let Some(segment) = segment {
                        self.punch(segment, *place);
                    }
                }
            }
            Err(error) => {
                for (number, ..) in to_erase {
                    results[number] = Err(incoming::clone_error(&error));
                }
            }
        }
    }

    fn find_to_erase(&self, block: BlockId) -> Result<Option<LocatedBlock>, StoreError> {
        if self.read_only || self.mounted_read_only() {
            return Err(BlockError::ReadOnly.into());
        }
        let (place, broken) = {
            let books = self.books.lock();
            (books.index.get(block), books.is_broken())
        };
        match place {
            Some(place) => Ok(Some((place, self.segment_if_there(place.segment)?))),
            None if broken => Err(io_error("write the journal")(Errno::IO)),
            // A block that is not in the index has been erased permanently, because an erasure removes the
            // block from the index before it releases the block's lock (claim).
            None => self.still_there().map(|()| None),
        }
    }

    /// Marks a record as erased by overwriting its header. This write is not synced, because the journal
    /// makes the erasure durable. If the write fails, the block would reappear only if the disk lost its
    /// journal.
    fn mark_erased(&self, segment: &Segment, block: BlockId, place: Location) {
        let record = Record::block(block, place.size, place.crc).erased();
        let offset = u64::from(place.offset);
        let header = record.encode(self.seal_key(), place.segment, offset);
        self.books.lock().marked.insert(place.segment);
        if let Err(error) = segment.file.write_all(&header, offset) {
            tracing::warn!(path = %self.path.display(), %block, %error, "cannot mark a block's header as erased");
        }
    }

    /// Frees the space of an erased record by punching a hole.
    fn punch(&self, segment: &Segment, place: Location) {
        if let Some(Range { start, end }) = self.freeing.hole(place)
            && segment.file.punch(u64::from(start), u64::from(end - start))
        {
            self.books.lock().index.punched(place.segment, end - start, self.freeing);
        }
    }

    /// Allocates a separate file system extent for a record, if the record's space could not otherwise be
    /// freed when it is erased. Errors are ignored, because the following write reports a full disk.
    fn allocate_apart(&self, segment: &Segment, place: Location, write_offset: u32) {
        if let Some(Range { start, end }) = self.freeing.own_extent(place, write_offset) {
            let _ = segment.file.allocate(u64::from(start), u64::from(end - start), true);
        }
    }

    fn grow(&self, segment: u32, bytes: i64) {
        self.books.lock().index.grow(segment, bytes);
    }

    /// Checks that the disk is still present, because `NotFound` from a vanished disk does not prove that a
    /// block is missing.
    fn still_there(&self) -> Result<(), StoreError> {
        self.check().map_err(|error| match error {
            CheckError::Lost(_) => BlockError::DiskLost.into(),
            CheckError::Blind(error) => io_error("check the disk")(error),
        })
    }

    /// Makes the entries of the disk's directory durable.
    fn sync_names(&self) -> io::Result<()> {
        if let Some(faults) = &self.options.faults {
            faults.inject(Doing::Sync, "the directory")?;
        }
        Ok(rfs::fsync(&self.root)?)
    }

    fn seal_key(&self) -> Seal<'_> {
        Seal::from(&self.identity)
    }

    fn file(&self, fd: OwnedFd, name: &str) -> DiskFile {
        DiskFile::new(fd, name.to_owned(), Arc::clone(&self.underway), self.options.faults.clone())
    }

    /// Returns a segment, opening it if necessary, or `None` if its file does not exist.
    fn segment_if_there(&self, number: u32) -> Result<Option<Arc<Segment>>, StoreError> {
        let mut open = self.open.lock();
        open.used += 1;
        let now = open.used;
        if let Some((segment, used)) = open.by_number.get_mut(&number) {
            *used = now;
            return Ok(Some(Arc::clone(segment)));
        }
        let write = if self.read_only { OFlags::RDONLY } else { OFlags::RDWR };
        let flags = write | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let name = segment_name(number);
        let fd = match rfs::openat(&self.segments, &name, flags, Mode::empty()) {
            Ok(fd) => fd,
            Err(Errno::NOENT) => return Ok(None),
            // The file system has become read-only. Do not cache this read-only handle, because the segment
            // may accept writes again later.
            Err(Errno::ROFS) => {
                let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
                let fd = rfs::openat(&self.segments, &name, flags, Mode::empty())
                    .map_err(io_error("open a segment"))?;
                return Ok(Some(Arc::new(Segment::new(number, self.file(fd, &name)))));
            }
            Err(error) => return Err(io_error("open a segment")(error)),
        };
        let segment = Arc::new(Segment::new(number, self.file(fd, &name)));
        self.keep_open(&mut open, Arc::clone(&segment));
        Ok(Some(segment))
    }

    fn keep_open(&self, open: &mut OpenSegments, segment: Arc<Segment>) {
        open.keep(segment, self.options.open_segments_max.unwrap_or(OPEN_SEGMENTS_MAX));
    }

    /// Creates a new segment and makes its directory entry durable (BL-1).
    fn new_segment(&self) -> Result<Arc<Segment>, StoreError> {
        let number = u32::try_from(self.next_segment.fetch_add(1, Ordering::Relaxed))
            .map_err(|_| StoreError::from(BlockError::NoSpace))?;
        let flags = OFlags::RDWR | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        let name = segment_name(number);
        let fd = rfs::openat(&self.segments, &name, flags, Mode::from_raw_mode(0o600))
            .map_err(io_error("make a segment"))?;
        rfs::fsync(&self.segments).map_err(io_error("sync the segment directory"))?;
        let segment = Arc::new(Segment::new(number, self.file(fd, &name)));
        self.keep_open(&mut self.open.lock(), Arc::clone(&segment));
        self.books.lock().index.grow(number, 0);
        Ok(segment)
    }

    fn close_segment(&self, number: u32) {
        self.open.lock().by_number.remove(&number);
    }

    /// Marks a segment as finished (sealed) once all its records are complete or erased. The seal is first
    /// written durably to the segment, and then recorded in the journal.
    fn seal(&self, segment: &Segment, end: u32) -> Result<(), StoreError> {
        let bytes = Record::seal().encode(self.seal_key(), segment.number, u64::from(end));
        segment.file.write_all(&bytes, u64::from(end)).map_err(io_error("seal a segment"))?;
        segment.file.trim(u64::from(end) + bytes.len() as u64);
        segment.sync(self)?;
        self.books.lock().sealed(segment.number);
        Ok(())
    }
}

impl OpenSegments {
    fn keep(&mut self, segment: Arc<Segment>, max: usize) {
        if self.by_number.len() >= max {
            // Only idle segments are closed, since the writers of a segment must share its syncs.
            let idle = self.by_number.iter().filter(|(_, (segment, _))| Arc::strong_count(segment) == 1);
            if let Some(number) = idle.min_by_key(|(_, (_, used))| *used).map(|(&number, _)| number) {
                self.by_number.remove(&number);
            }
        }
        self.used += 1;
        self.by_number.insert(segment.number, (segment, self.used));
    }
}

/// The location of a block, and its segment if the segment still exists.
type LocatedBlock = (Location, Option<Arc<Segment>>);

/// A per-block lock that lets only one thread write or erase the block.
#[derive(Debug)]
struct BlockClaim {
    store: Arc<Store>,
    block: BlockId,
}

impl BlockClaim {
    fn take(store: &Arc<Store>, block: BlockId) -> Result<BlockClaim, BlockError> {
        if !store.claims.lock().insert(block) {
            return Err(BlockError::Busy);
        }
        Ok(BlockClaim { store: Arc::clone(store), block })
    }

    /// Takes a block's exclusive lock. Waits until `deadline` for the current holder, which may for example
    /// be moving the block.
    fn wait(store: &Arc<Store>, block: BlockId, deadline: Instant) -> Result<BlockClaim, BlockError> {
        let mut claims = store.claims.lock();
        while !claims.insert(block) {
            let left = deadline.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return Err(BlockError::Busy);
            }
            store.unclaimed.wait_for(&mut claims, left);
        }
        Ok(BlockClaim { store: Arc::clone(store), block })
    }
}

impl Drop for BlockClaim {
    fn drop(&mut self) {
        self.store.claims.lock().remove(&self.block);
        self.store.unclaimed.notify_all();
    }
}

/// A reservation of disk space for a block that is being written.
#[derive(Debug)]
struct SpaceReservation {
    store: Arc<Store>,
    bytes: u64,
}

impl SpaceReservation {
    /// Reserves `bytes` in total for the given number of blocks (BL-10).
    fn take(store: &Arc<Store>, bytes: u64, blocks: usize) -> Result<SpaceReservation, StoreError> {
        if store.books.lock().index.len() + blocks > store.options.block_limit() {
            return Err(BlockError::NoSpace.into());
        }
        let promised = store.promised.fetch_add(bytes, Ordering::Relaxed);
        let promise = SpaceReservation { store: Arc::clone(store), bytes };
        match store.freeing {
            HoleGranularity::Pages => store.space()?.admit_bytes(bytes, promised)?,
            HoleGranularity::Extents => store.admit_on_btrfs(bytes, promised)?,
        }
        Ok(promise)
    }
}

impl Drop for SpaceReservation {
    fn drop(&mut self) {
        self.store.promised.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}
