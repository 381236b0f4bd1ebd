//! Opens a disk: recovers its contents from the journal and the segments ([`eggs_blockd_core::recovery`]),
//! and repairs interrupted operations.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use eggs_blockd_core::holes::HoleGranularity;
use eggs_blockd_core::index::{BLOCKS_PER_DISK_DEFAULT, BLOCKS_PER_DISK_MAX};
use eggs_blockd_core::journal::{self, ENTRY_BYTES, End, Entry};
use eggs_blockd_core::record::{Kind, Record, SEGMENT_BYTES_MAX};
use eggs_blockd_core::recovery::{self, Recovery, ToErase, Walk, walk};
use eggs_blockd_core::{Index, Location};
use eggs_proto::{BlockError, BlockId, ClusterId};
use parking_lot::{Condvar, Mutex};
use rustix::fs::{self as rfs, Dir, Mode, OFlags};
use rustix::io::Errno;

use super::backups::BackupFolderState;
use super::books::{Books, JOURNAL, JournalFile, PIECE_ENTRIES};
use super::evidence::{DiskChangeCounter, rejects_new_file, rejects_writes};
use super::files::{DiskFile, Faults};
use super::format::{
    DIRECTORY, OpenError, OpenProblem, check_owner, identity, lock as lock_folder, open_root,
};
use super::progress::Progress;
use super::segment::{Lane, Segment};
use super::{Counters, OpenSegments, SEGMENTS, Store, StoreError, segment_name, segment_number};

/// Divisor for the segment size on a small disk: a segment is a 64th of the disk, so that compaction can free
/// space before the disk fills up.
const SEGMENT_SHARE: u64 = 64;
/// Lower limit on the segment size, even on a very small disk.
const SEGMENT_BYTES_MIN: u64 = 4 << 20;
/// Number of bytes that are read at a time while scanning for record headers.
const SCAN_READ_BYTES: usize = 16 << 10;
/// Maximum number of reads that may fail while a disk is scanned. A disk with more unreadable spots cannot be
/// trusted to reveal all its blocks.
const UNREADABLE_MAX: u32 = 64;

/// Maximum number of segments that one log message names.
const SEGMENTS_NAMED: usize = 8;

/// Upper bound on the size of a journal. The longest journal has three entries for each block that a disk may
/// hold.
pub const JOURNAL_BYTES_MAX: u64 = 4 * (BLOCKS_PER_DISK_MAX * ENTRY_BYTES) as u64;

/// Settings of a store. They are for tests, except for the fields that are documented as set by the service.
#[derive(Debug, Clone, Default)]
pub struct Options {
    pub faults: Option<Arc<Faults>>,
    /// Length at which a segment is full.
    pub segment_bytes: Option<u32>,
    /// Time after which a write or sync counts as hung.
    pub underway_max: Option<Duration>,
    /// Maximum time that startup waits for the disk to open before continuing without it.
    pub open_max: Option<Duration>,
    /// The number of segments that are kept open; others are opened when they are needed. The service gives
    /// each disk its share of the files that the process may open.
    pub open_segments_max: Option<usize>,
    /// Tracks the progress of opening the disk. Used by the service.
    pub progress: Progress,
    /// Number of blocks at which the disk stops accepting new ones. The disk still serves all blocks that it
    /// has. The service derives this limit from the disk's share of the index memory.
    pub blocks_max: Option<usize>,
    /// Whether the disk belongs to another cluster, which may be using it. A borrowed disk is neither locked
    /// nor modified (BK-9).
    pub is_borrowed: bool,
}

impl Options {
    pub(crate) fn block_limit(&self) -> usize {
        self.blocks_max.unwrap_or(BLOCKS_PER_DISK_DEFAULT)
    }
}

impl Store {
    /// Opens and locks a formatted disk of this cluster (BL-2, BL-7).
    ///
    /// # Errors
    /// The reason why the disk cannot be opened. Nothing was changed in that case.
    pub fn open(path: &Path, cluster: ClusterId, options: Options) -> Result<Arc<Store>, OpenError> {
        open(path, cluster, options).map_err(|problem| OpenError { path: path.to_owned(), problem })
    }
}

fn open(path: &Path, cluster: ClusterId, options: Options) -> Result<Arc<Store>, OpenProblem> {
    let root = open_root(path)?;
    let ours = || {
        let (identity, owner, bytes) = identity(&root)?;
        let allowed = if options.is_borrowed { Ok(()) } else { check_owner(owner, cluster) };
        allowed.map(|()| (identity, bytes))
    };
    // Check the owner before locking, so that another cluster's disk is never locked. Check again afterwards,
    // because a restore may take over the disk until it is locked.
    ours()?;
    if !options.is_borrowed {
        lock_folder(&root)?;
    }
    let (identity, identity_bytes) = ours()?;
    options.progress.begin(&identity);
    let segments = match rfs::openat(&root, SEGMENTS, DIRECTORY | OFlags::NOFOLLOW, Mode::empty()) {
        Ok(folder) => folder,
        Err(Errno::NOENT | Errno::NOTDIR) => return Err(OpenProblem::Incomplete(SEGMENTS)),
        Err(error) => return Err(OpenProblem::io("open its directories")(error)),
    };
    let stat = rfs::fstat(&root).map_err(OpenProblem::io("stat the directory"))?;
    let space = rfs::fstatvfs(&root).map_err(OpenProblem::io("query free space"))?;
    let read_only = options.is_borrowed || rejects_writes(&root) || rejects_new_file(&segments);
    let counter = DiskChangeCounter::read(&root).map_err(OpenProblem::io("read its counter"))?;
    let share = space.f_blocks.saturating_mul(space.f_frsize) / SEGMENT_SHARE;
    let share = share.clamp(SEGMENT_BYTES_MIN, u64::from(SEGMENT_BYTES_MAX)) as u32;
    let present = numbers(&segments).map_err(OpenProblem::io("list its segments"))?;

    let mut store = Store {
        segment_bytes: options.segment_bytes.unwrap_or(share),
        freeing: freeing(&root).map_err(OpenProblem::io("query its file system"))?,
        maintained_blocks: Mutex::default(),
        identity,
        identity_bytes,
        path: path.to_owned(),
        place: (stat.st_dev, stat.st_ino),
        root,
        segments,
        options,
        read_only,
        books: Mutex::new(Books::new(Index::default(), None, 1)),
        underway: Arc::default(),
        totals: Mutex::default(),
        small: Lane::default(),
        large: Lane::default(),
        arm: Default::default(),
        open: Mutex::new(OpenSegments::default()),
        next_segment: AtomicU64::new(0),
        claims: Mutex::default(),
        unclaimed: Condvar::new(),
        promised: AtomicU64::new(0),
        uncommitted: Mutex::default(),
        backups: BackupFolderState::default(),
        counter,
        counters: Counters::default(),
    };
    let known = store.read_journal()?;
    store.options.progress.answered();
    let mut scan = SegmentScan { store: &store, unfinished: Vec::new(), unreadable: 0 };
    let (mut recovery, journal) = match known {
        Some((recovery, journal, next)) => (recovery, Some((journal, next))),
        None => (Recovery::default(), None),
    };
    let in_missing_segments = recovery.index.blocks().filter(|(_, place)| !present.contains(&place.segment));
    let displaced: Vec<BlockId> = in_missing_segments.map(|(block, _)| block).collect();
    recovery.found(&present);
    let to_erase = scan.scan_unsealed(&mut recovery, &present)?;
    // Count as lost only the blocks that are still not in the index. After a power failure, the journal may
    // not record that a compaction moved blocks out of a removed segment, but the scan above has found such
    // blocks again.
    let gone = displaced.into_iter().filter(|&block| recovery.index.get(block).is_none()).count();
    if gone > 0 {
        tracing::error!(path = %path.display(), blocks = gone, "segments are missing, and their blocks are lost");
    }
    let unfinished = scan.unfinished;
    let rewrite = recovery.changed || !to_erase.is_empty() || journal.is_none();
    store.next_segment = AtomicU64::new(u64::from(recovery.next_segment()));
    // A journal that will be rewritten gets no more entries. It lacks the blocks that the scan has just
    // found, so it must not record their segments as sealed.
    let journal = journal.filter(|_| !rewrite);
    let (journal, next) = journal.map_or((None, 1), |(journal, next)| (Some(journal), next));
    store.books = Mutex::new(Books::new(recovery.index, journal, next));
    let cut_off = store.measure(&present)?;
    if gone > 0 || cut_off > 0 {
        store.reset_counter();
    }
    let store = Arc::new(store);
    if !store.read_only {
        store.repair_after_open(&to_erase, unfinished, rewrite).map_err(open_problem)?;
    }
    store.open_backups();
    Ok(store)
}

fn freeing(root: &OwnedFd) -> Result<HoleGranularity, Errno> {
    const BTRFS_SUPER_MAGIC: u32 = 0x9123_683e;
    let is_btrfs = rfs::fstatfs(root)?.f_type as u32 == BTRFS_SUPER_MAGIC;
    Ok(if is_btrfs { HoleGranularity::Extents } else { HoleGranularity::Pages })
}

fn open_problem(error: StoreError) -> OpenProblem {
    match error {
        StoreError::Io { what, source } => OpenProblem::Io { what, source },
        error => OpenProblem::Io { what: "open the disk", source: io::Error::other(error.to_string()) },
    }
}

/// Returns the numbers of the segments in a directory.
///
/// # Errors
/// I/O errors of the disk.
pub fn numbers(segments: &OwnedFd) -> Result<BTreeSet<u32>, Errno> {
    let mut numbers = BTreeSet::new();
    for entry in Dir::read_from(segments)? {
        numbers.extend(segment_number(entry?.file_name().to_bytes()));
    }
    Ok(numbers)
}

/// A segment that is not sealed.
struct UnsealedSegment {
    segment: Arc<Segment>,
    /// The offset at which the segment's records end. `None` if parts of the segment are unreadable, in which
    /// case it is left unchanged.
    end: Option<u32>,
}

/// State of the scan of the segments that the journal does not record as sealed.
struct SegmentScan<'a> {
    store: &'a Store,
    unfinished: Vec<UnsealedSegment>,
    unreadable: u32,
}

impl SegmentScan<'_> {
    fn scan_unsealed(
        &mut self,
        recovery: &mut Recovery,
        present: &BTreeSet<u32>,
    ) -> Result<Vec<ToErase>, OpenProblem> {
        let mut to_erase = Vec::new();
        for &number in present {
            if recovery.is_sealed(number) {
                continue;
            }
            let segment = self.store.segment_if_there(number).map_err(open_problem)?;
            let Some(segment) = segment else { continue };
            let before = self.unreadable;
            let walk = self.walk(&segment);
            let walk = walk.map_err(|source| OpenProblem::Io { what: "scan a segment", source })?;
            let readable = self.unreadable == before;
            if self.unreadable > UNREADABLE_MAX || (!readable && walk.records.is_empty()) {
                return Err(OpenProblem::Io { what: "read its segments", source: Errno::IO.into() });
            }
            if walk.gaps > 0 {
                let path = self.store.path.display();
                tracing::warn!(%path, segment = segment_name(number), gaps = walk.gaps, "found stray bytes between records");
            }
            let mut unreadable = 0;
            to_erase.extend(recovery.adopt(number, &walk, |block, place| {
                if before + unreadable > UNREADABLE_MAX {
                    return None;
                }
                let whole = is_whole(self.store, block, place);
                unreadable += u32::from(whole.is_err());
                whole.ok()
            }));
            self.unreadable += unreadable;
            if self.unreadable > UNREADABLE_MAX {
                return Err(OpenProblem::Io { what: "read its segments", source: Errno::IO.into() });
            }
            if !walk.sealed {
                let end = (readable && unreadable == 0).then(|| recovery.end(number, &walk));
                self.unfinished.push(UnsealedSegment { segment, end });
            }
        }
        Ok(to_erase)
    }

    fn walk(&mut self, segment: &Segment) -> io::Result<Walk> {
        let (length, _) = segment.file.lengths()?;
        let length = u32::try_from(length).unwrap_or(u32::MAX).min(SEGMENT_BYTES_MAX);
        // The headers of small blocks are close together, so cache the bytes of the last read.
        let mut seen: (u32, Vec<u8>) = (0, Vec::new());
        Ok(walk(self.store.seal_key(), segment.number, length, |at, into| {
            // Give up after too many failed reads, because each may take seconds.
            if self.unreadable > UNREADABLE_MAX {
                return false;
            }
            let inside = at.checked_sub(seen.0).map(|from| from as usize);
            if let Some(bytes) = inside.and_then(|from| seen.1.get(from..from + into.len())) {
                into.copy_from_slice(bytes);
                return true;
            }
            self.store.options.progress.answered();
            let ahead = SCAN_READ_BYTES.min((length - at) as usize).max(into.len());
            let read = |length| segment.file.read(u64::from(at), length);
            // Retry without read-ahead, because the unreadable spot may be after the requested bytes.
            let Ok(bytes) = read(ahead).or_else(|_| read(into.len())) else {
                self.unreadable += 1;
                return false;
            };
            seen = (at, bytes);
            into.copy_from_slice(&seen.1[..into.len()]);
            true
        }))
    }
}

fn is_whole(store: &Store, block: BlockId, place: Location) -> Result<bool, StoreError> {
    store.options.progress.answered();
    let Some(segment) = store.segment_if_there(place.segment)? else { return Ok(false) };
    let read = |at, into: &mut [u8]| segment.file.read_exact(into, u64::from(at));
    match recovery::is_whole(store.seal_key(), block, place, read) {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(false),
        result => result.map_err(super::io_error("read a block")),
    }
}

impl Store {
    /// Returns journal entries for the records of a segment whose headers mark them as erased.
    ///
    /// # Errors
    /// An I/O error if any part of the segment cannot be read.
    pub(super) fn erased_in(&self, segment: &Segment) -> Result<Vec<Entry>, StoreError> {
        let mut scan = SegmentScan { store: self, unfinished: Vec::new(), unreadable: 0 };
        let walk = scan.walk(segment).map_err(super::io_error("scan a segment"))?;
        if scan.unreadable > 0 {
            return Err(super::io_error("read a segment")(Errno::IO));
        }
        let erased = walk.records.into_iter().filter(|(_, record)| record.kind == Kind::Erased);
        let entry = |(offset, Record { block, size, crc, .. }): (u32, Record)| Entry::Erased {
            block,
            place: Location { segment: segment.number, offset, size, crc },
        };
        Ok(erased.map(entry).collect())
    }

    /// Reads the journal. Returns the recovered state, the journal file and the number of its next entry, or
    /// `None` if the journal is missing or damaged.
    fn read_journal(&self) -> Result<Option<(Recovery, Arc<JournalFile>, u64)>, OpenProblem> {
        let write = if self.read_only { OFlags::RDONLY } else { OFlags::RDWR };
        let flags = write | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let file: DiskFile = match rfs::openat(&self.root, JOURNAL, flags, Mode::empty()) {
            Ok(fd) => self.file(fd, JOURNAL),
            Err(Errno::NOENT) => return Ok(None),
            Err(error) => return Err(OpenProblem::io("open its journal")(error)),
        };
        let read = file.lengths().and_then(|(length, _)| match length {
            0..=JOURNAL_BYTES_MAX => self.read_in_pieces(&file, length as usize),
            _ => Err(io::Error::other("it is too long to be a journal")),
        });
        let bytes = match read {
            Ok(bytes) => bytes,
            Err(error) => {
                tracing::warn!(path = %self.path.display(), %error, "the journal cannot be read: scanning all segments");
                return Ok(None);
            }
        };
        let mut recovery = Recovery::default();
        let mut applied = 0usize;
        let apply = |entry| {
            recovery.apply(entry);
            applied += 1;
            if applied.is_multiple_of(PIECE_ENTRIES) {
                self.options.progress.answered();
            }
        };
        match journal::read(&bytes, self.identity.service, apply) {
            Some(End::At(end)) => Ok(Some((recovery, JournalFile::new(file), end / ENTRY_BYTES as u64))),
            Some(End::Damaged) | None => {
                tracing::warn!(path = %self.path.display(), "the journal is damaged: scanning all segments");
                Ok(None)
            }
        }
    }

    /// Reads the journal in pieces, and reports progress after each. A journal may be gigabytes long, and a
    /// disk that showed no progress during the whole read would count as lost.
    fn read_in_pieces(&self, file: &DiskFile, length: usize) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        bytes.try_reserve_exact(length).map_err(io::Error::other)?;
        while bytes.len() < length {
            let piece = (length - bytes.len()).min(PIECE_ENTRIES * ENTRY_BYTES);
            bytes.append(&mut file.read(bytes.len() as u64, piece)?);
            self.options.progress.answered();
        }
        Ok(bytes)
    }

    /// Reads the sizes of the segments from the file system, and logs segments that are too short for their
    /// known blocks. Returns the number of truncated blocks. Reads will report them as corrupt.
    fn measure(&self, present: &BTreeSet<u32>) -> Result<u64, OpenProblem> {
        let mut lengths = BTreeMap::new();
        for &number in present {
            let stat = match rfs::statat(&self.segments, segment_name(number), rfs::AtFlags::SYMLINK_NOFOLLOW)
            {
                Ok(stat) => stat,
                Err(Errno::NOENT) => continue,
                Err(error) => return Err(OpenProblem::io("scan a segment")(error)),
            };
            let length = stat.st_size as u64;
            let allocated_bytes = stat.st_blocks as u64 * 512;
            self.books.lock().index.measured_file(number, length, allocated_bytes, self.freeing);
            lengths.insert(number, length);
        }
        let mut cut = BTreeMap::<u32, u64>::new();
        for (_, place) in self.books.lock().index.blocks() {
            let data_end = u64::from(place.extent().data_at) + u64::from(place.size);
            if lengths.get(&place.segment).is_some_and(|&length| length < data_end) {
                *cut.entry(place.segment).or_default() += 1;
            }
        }
        let blocks: u64 = cut.values().sum();
        if blocks > 0 {
            let mut segments: Vec<_> =
                cut.keys().take(SEGMENTS_NAMED).map(|&number| segment_name(number)).collect();
            if cut.len() > SEGMENTS_NAMED {
                segments.push("…".to_owned());
            }
            tracing::warn!(path = %self.path.display(), segments = segments.join(", "), blocks,
                "segments are shorter than the data written to them, so blocks are truncated");
        }
        Ok(blocks)
    }

    /// Erases incomplete records, resumes writing to segments that are not full, and makes all these changes
    /// durable.
    fn repair_after_open(
        self: &Arc<Self>,
        to_erase: &[ToErase],
        unfinished: Vec<UnsealedSegment>,
        rewrite: bool,
    ) -> Result<(), StoreError> {
        // The contents of unsealed segments are about to be used, so make them durable. This matters most
        // when a block in such a segment is kept and its other copy is erased.
        for UnsealedSegment { segment, .. } in &unfinished {
            segment.sync(self)?;
        }
        for &ToErase { block, place } in to_erase {
            if let Some(segment) = self.segment_if_there(place.segment)? {
                self.mark_erased(&segment, block, place);
                self.punch(&segment, place);
            }
        }
        let mut lanes = [&self.small, &self.large].into_iter();
        for UnsealedSegment { segment, end } in unfinished {
            let Some(end) = end else { continue };
            segment.file.truncate(u64::from(end)).map_err(super::io_error("truncate a torn write"))?;
            segment.sync(self)?;
            if end == 0 {
                rfs::unlinkat(&self.segments, segment_name(segment.number), rfs::AtFlags::empty())
                    .map_err(super::io_error("remove an empty segment"))?;
                self.books.lock().removed(segment.number);
                self.close_segment(segment.number);
            } else if end < self.segment_bytes / 2
                && let Some(lane) = lanes.next()
            {
                lane.resume(&segment, end);
            } else {
                self.unless_full(self.seal(&segment, end))?;
            }
        }
        if rewrite || self.books.lock().wants_rewriting() {
            self.unless_full(self.rewrite_journal())?;
        }
        // Sync the journal, because the entries that were read may not be durable yet, and proofs of erasure
        // depend on them (BL-5).
        let journal = self.books.lock().journal();
        journal.map_or(Ok(()), |journal| journal.sync(self))
    }

    /// Ignores a `NoSpace` error, because a full disk must not count as lost. The failed step is retried
    /// later: [`Store::maintain`] retries a journal rewrite, and sealing a segment is retried when the disk
    /// is next opened.
    fn unless_full(&self, result: Result<(), StoreError>) -> Result<(), StoreError> {
        match result {
            Err(error) if error.code() == BlockError::NoSpace => {
                tracing::warn!(path = %self.path.display(), %error, "the disk is full");
                Ok(())
            }
            result => result,
        }
    }
}
