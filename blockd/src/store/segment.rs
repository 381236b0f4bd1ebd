//! Segments that are being written, and the sync that their writers share.
//!
//! A disk writes to two segments: one for complete blocks, which come in batches, and one for streamed
//! blocks. A sync of small blocks therefore does not wait for megabytes from other writers. A record's space
//! is reserved, and its header written, under the lock of the segment's `Lane`
//! ([`eggs_blockd_core::record`]).

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use bytes::Bytes;
use eggs_blockd_core::record::{ALIGNED_BYTES_MIN, SEGMENT_BYTES_MAX, record_bytes_max};
use eggs_blockd_core::{Location, Record};
use parking_lot::{Condvar, Mutex};

use super::files::DiskFile;
use super::{Counters, Store, StoreError, io_error};

/// Group commit: one sync serves all waiting threads. The first thread performs the sync, and the rest wait
/// for it.
#[derive(Debug, Default)]
pub struct GroupSync {
    state: Mutex<GroupSyncState>,
    done: Condvar,
}

#[derive(Debug, Default)]
struct GroupSyncState {
    asked: u64,
    durable: u64,
    busy: bool,
    /// Whether a sync has failed. The kernel may then have dropped unwritten data, so later syncs prove
    /// nothing.
    failed: bool,
}

impl GroupSync {
    /// Makes everything durable that the caller has written to `file`.
    ///
    /// # Errors
    /// I/O errors of the disk. After one error, all further calls fail.
    pub fn sync(&self, file: &DiskFile, counters: &Counters) -> io::Result<()> {
        let mut state = self.state.lock();
        state.asked += 1;
        let mine = state.asked;
        loop {
            if state.durable >= mine {
                return Ok(());
            }
            if state.failed {
                return Err(rustix::io::Errno::IO.into());
            }
            if state.busy {
                self.done.wait(&mut state);
                continue;
            }
            state.busy = true;
            let together = state.asked - state.durable;
            let all = state.asked;
            drop(state);
            let result = file.sync();
            counters.synced(together);
            state = self.state.lock();
            state.busy = false;
            match &result {
                Ok(()) => state.durable = all,
                Err(_) => state.failed = true,
            }
            self.done.notify_all();
            result?;
        }
    }

    pub fn has_failed(&self) -> bool {
        self.state.lock().failed
    }
}

/// An open segment.
#[derive(Debug)]
pub struct Segment {
    pub number: u32,
    pub file: DiskFile,
    pub group: GroupSync,
    /// Number of writers: one for the append stream (`Lane`) that has the segment open, and one for each
    /// unfinished record. The last writer to finish seals the segment.
    holds: AtomicU32,
    /// The offset at which the segment's records end. Set when the append stream (`Lane`) stops using the
    /// segment.
    end: AtomicU32,
}

impl Segment {
    /// Creates a segment without writers. Unless a writer is added later, the segment is only read and never
    /// sealed.
    pub fn new(number: u32, file: DiskFile) -> Segment {
        Segment {
            number,
            file,
            group: GroupSync::default(),
            holds: AtomicU32::new(0),
            end: AtomicU32::new(0),
        }
    }

    /// Makes the segment's data durable, sharing the sync with other writers.
    ///
    /// # Errors
    /// I/O errors of the disk.
    pub fn sync(&self, store: &Store) -> Result<(), StoreError> {
        self.group.sync(&self.file, &store.counters).map_err(io_error("make blocks durable"))
    }

    /// Releases one writer. The last writer seals the segment.
    fn release(&self, store: &Store) {
        if self.holds.fetch_sub(1, Ordering::AcqRel) > 1 {
            return;
        }
        let end = self.end.load(Ordering::Acquire);
        // A failure to seal is harmless: the segment is scanned when the disk is next opened.
        if end > 0
            && !self.group.has_failed()
            && let Err(error) = store.seal(self, end)
        {
            tracing::warn!(path = %store.path().display(), %error, "a segment could not be sealed");
        }
    }
}

/// A guard for a record that is being written. The segment is not sealed until the guard is dropped.
#[derive(Debug)]
pub struct Hold {
    store: Arc<Store>,
    pub segment: Arc<Segment>,
}

impl Hold {
    fn take(store: &Arc<Store>, segment: &Arc<Segment>) -> Hold {
        segment.holds.fetch_add(1, Ordering::AcqRel);
        Hold { store: Arc::clone(store), segment: Arc::clone(segment) }
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        self.segment.release(&self.store);
    }
}

/// A complete block in memory, with the checksums of its pages.
#[derive(Debug)]
pub struct Whole {
    pub record: Record,
    pub data: Bytes,
    pub sums: Vec<u8>,
}

/// An append stream: the open segment for one kind of write, either complete or streamed blocks.
#[derive(Debug, Default)]
pub struct Lane {
    open: Mutex<Option<AppendSegment>>,
}

/// The segment to which a `Lane` appends. The `Lane` counts as one of the segment's writers.
#[derive(Debug)]
struct AppendSegment {
    segment: Arc<Segment>,
    end: u32,
}

impl Lane {
    /// Resumes appending to a segment at offset `end`.
    pub fn resume(&self, segment: &Arc<Segment>, end: u32) {
        *self.open.lock() = Some(AppendSegment::new(Arc::clone(segment), end));
    }

    /// Appends complete blocks without syncing them. Returns their locations in order.
    ///
    /// # Errors
    /// I/O errors of the disk. After an error none of the blocks is stored.
    pub fn append(&self, store: &Arc<Store>, blocks: &[Whole]) -> Result<(Hold, Vec<Location>), StoreError> {
        let needed_bytes = blocks.iter().map(|block| record_bytes_max(block.record.size)).sum();
        let mut slot = self.open.lock();
        let open = Lane::segment_with_space(&mut slot, store, needed_bytes)?;
        let segment = Arc::clone(&open.segment);
        let start = open.end;
        let mut places = Vec::with_capacity(blocks.len());
        let mut bytes = Vec::with_capacity(needed_bytes as usize);
        let mut end = start;
        for Whole { record, data, sums } in blocks {
            let extent = record.extent(end);
            let relative = |at: u32| (at - start) as usize;
            bytes.extend_from_slice(&record.encode(store.seal_key(), segment.number, u64::from(end)));
            bytes.extend_from_slice(sums);
            bytes.resize(relative(extent.data_at), 0);
            bytes.extend_from_slice(data);
            bytes.resize(relative(extent.end), 0);
            places.push(Location {
                segment: segment.number,
                offset: end,
                size: record.size,
                crc: record.crc,
            });
            end = extent.end;
        }
        let hold = Hold::take(store, &segment);
        for &place in &places {
            store.allocate_apart(&segment, place, start);
        }
        if let Err(error) = segment.file.write_all(&bytes, u64::from(start)) {
            if segment.file.truncate(u64::from(start)).is_err() {
                // Stop appending to this segment, because records from the failed write may remain beyond its
                // recorded end. Those records are found when the disk is next opened.
                Lane::close(&mut slot, store);
            }
            return Err(io_error("write blocks")(error));
        }
        open.end = end;
        store.grow(segment.number, i64::from(end - start));
        Ok((hold, places))
    }

    /// Reserves space for a streamed block, and writes its header.
    ///
    /// # Errors
    /// I/O errors of the disk.
    pub fn reserve(&self, store: &Arc<Store>, record: Record) -> Result<(Hold, Location), StoreError> {
        let mut slot = self.open.lock();
        let open = Lane::segment_with_space(&mut slot, store, record_bytes_max(record.size))?;
        let segment = Arc::clone(&open.segment);
        let offset = open.end;
        let extent = record.extent(offset);
        let hold = Hold::take(store, &segment);
        let place = Location { segment: segment.number, offset, size: record.size, crc: record.crc };
        store.allocate_apart(&segment, place, offset);
        if store.is_hard_disk() {
            // Allocate first, because ext4 would otherwise place the header apart from its block, which costs
            // each read a second seek. The caller allocates again, and handles a failure.
            let _ = segment.file.allocate(u64::from(offset), extent.bytes(), true);
        }
        let header = record.encode(store.seal_key(), segment.number, u64::from(offset));
        segment.file.write_all(&header, u64::from(offset)).map_err(io_error("write a block's header"))?;
        open.end = extent.end;
        store.grow(segment.number, extent.bytes() as i64);
        drop(slot);
        Ok((hold, place))
    }

    /// Seals the open segment early if it is worth compacting, because only sealed segments are compacted.
    ///
    /// # Errors
    /// I/O errors of the disk. The segment then stays open, so that a later call can try again.
    pub fn seal_if_wasteful(&self, store: &Store, is_eager: bool) -> Result<(), StoreError> {
        let mut slot = self.open.lock();
        let Some(AppendSegment { segment, end }) = &*slot else { return Ok(()) };
        // Do not judge a segment that has unfinished records. They are not in the index yet, so they would be
        // counted as erased data.
        if segment.holds.load(Ordering::Acquire) > 1 || segment.group.has_failed() {
            return Ok(());
        }
        let used = store.books.lock().index.segment(segment.number);
        if used.is_some_and(|used| used.is_wasteful(is_eager)) {
            store.seal(segment, *end)?;
            *slot = None;
        }
        Ok(())
    }

    /// Frees the space that the file system has allocated ahead of the open segment's end.
    pub fn trim(&self) {
        if let Some(AppendSegment { segment, end }) = &*self.open.lock() {
            segment.file.trim(u64::from(*end));
        }
    }

    /// Returns the open segment, or a new segment if the open one is full.
    fn segment_with_space<'a>(
        slot: &'a mut Option<AppendSegment>,
        store: &Arc<Store>,
        needed_bytes: u64,
    ) -> Result<&'a mut AppendSegment, StoreError> {
        let full = |open: &AppendSegment| {
            open.segment.group.has_failed()
                || open.end >= store.segment_bytes
                || u64::from(open.end) + needed_bytes > u64::from(SEGMENT_BYTES_MAX)
        };
        if slot.as_ref().is_some_and(full) {
            Lane::close(slot, store);
        }
        match slot {
            Some(open) => Ok(open),
            None => Ok(slot.insert(AppendSegment::new(store.new_segment()?, 0))),
        }
    }

    fn close(slot: &mut Option<AppendSegment>, store: &Store) {
        if let Some(open) = slot.take() {
            open.segment.end.store(open.end, Ordering::Release);
            open.segment.release(store);
        }
    }
}

impl AppendSegment {
    fn new(segment: Arc<Segment>, end: u32) -> AppendSegment {
        segment.holds.fetch_add(1, Ordering::AcqRel);
        AppendSegment { segment, end }
    }
}

/// Blocks up to this size are gathered in memory and written together with others.
pub const WHOLE_BYTES_MAX: u32 = 256 << 10;

const _: () = assert!(ALIGNED_BYTES_MIN <= WHOLE_BYTES_MAX);
