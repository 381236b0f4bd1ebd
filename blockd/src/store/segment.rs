//! Segments that are being written, and the sync that their writers share.
//!
//! A disk writes to two segments: one for complete blocks, which come in batches, and one for blocks that stream. So a
//! sync of small blocks does not wait for megabytes of other writers. A record gets its room under the lane's lock,
//! together with its header ([`eggs_blockd_core::record`]).

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use bytes::Bytes;
use eggs_blockd_core::record::{ALIGNED_BYTES_MIN, SEGMENT_BYTES_MAX, record_bytes_max};
use eggs_blockd_core::{Location, Record};
use parking_lot::{Condvar, Mutex};

use super::files::DiskFile;
use super::{Counters, Store, StoreError, io_error};

/// One sync for all threads that wait for one (group commit). The first one does it, and the others wait.
#[derive(Debug, Default)]
pub struct GroupSync {
    state: Mutex<Syncing>,
    done: Condvar,
}

#[derive(Debug, Default)]
struct Syncing {
    asked: u64,
    durable: u64,
    busy: bool,
    /// After a failed sync the kernel may have dropped unwritten data, so later syncs prove nothing.
    failed: bool,
}

impl GroupSync {
    /// Makes everything durable that the caller has written to `file`.
    ///
    /// # Errors
    /// Those of the disk; after one, all further calls fail.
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
    /// How many still write to it: its lane, and each unfinished record. The last one seals it.
    holds: AtomicU32,
    /// The end of its records, once its lane does not use it any more.
    end: AtomicU32,
}

impl Segment {
    /// A segment that is only read, and never sealed.
    pub fn new(number: u32, file: DiskFile) -> Segment {
        Segment {
            number,
            file,
            group: GroupSync::default(),
            holds: AtomicU32::new(0),
            end: AtomicU32::new(0),
        }
    }

    /// Makes its data durable, together with that of other writers.
    ///
    /// # Errors
    /// Those of the disk.
    pub fn sync(&self, store: &Store) -> Result<(), StoreError> {
        self.group.sync(&self.file, &store.counters).map_err(io_error("make blocks durable"))
    }

    /// A writer is done. The last one seals the segment.
    fn release(&self, store: &Store) {
        if self.holds.fetch_sub(1, Ordering::AcqRel) > 1 {
            return;
        }
        let end = self.end.load(Ordering::Acquire);
        // If it is not sealed, the next opening reads it, which does no harm.
        if end > 0
            && !self.group.has_failed()
            && let Err(error) = store.seal(self, end)
        {
            tracing::warn!(path = %store.path().display(), %error, "a segment was not sealed");
        }
    }
}

/// A record that is being written. Its segment is not sealed before this is dropped.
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

/// The segment for one kind of writes.
#[derive(Debug, Default)]
pub struct Lane {
    open: Mutex<Option<Open>>,
}

/// The lane counts as a writer of the segment.
#[derive(Debug)]
struct Open {
    segment: Arc<Segment>,
    end: u32,
}

impl Lane {
    /// Continues to write a segment at its end.
    pub fn resume(&self, segment: &Arc<Segment>, end: u32) {
        *self.open.lock() = Some(Open::new(Arc::clone(segment), end));
    }

    /// Writes complete blocks, one after the other. They are not durable yet. Returns their places in order.
    ///
    /// # Errors
    /// Those of the disk; none of the blocks is stored then.
    pub fn append(&self, store: &Arc<Store>, blocks: &[Whole]) -> Result<(Hold, Vec<Location>), StoreError> {
        let room = blocks.iter().map(|block| record_bytes_max(block.record.size)).sum();
        let mut slot = self.open.lock();
        let open = Lane::with_room(&mut slot, store, room)?;
        let segment = Arc::clone(&open.segment);
        let start = open.end;
        let mut places = Vec::with_capacity(blocks.len());
        let mut bytes = Vec::with_capacity(room as usize);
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
                // There may be unused records after its end, which the next opening will find.
                Lane::close(&mut slot, store);
            }
            return Err(io_error("write blocks")(error));
        }
        open.end = end;
        store.grow(segment.number, i64::from(end - start));
        Ok((hold, places))
    }

    /// Allocates room for a block that will stream, and writes its header.
    ///
    /// # Errors
    /// Those of the disk.
    pub fn reserve(&self, store: &Arc<Store>, record: Record) -> Result<(Hold, Location), StoreError> {
        let mut slot = self.open.lock();
        let open = Lane::with_room(&mut slot, store, record_bytes_max(record.size))?;
        let segment = Arc::clone(&open.segment);
        let offset = open.end;
        let extent = record.extent(offset);
        let hold = Hold::take(store, &segment);
        let place = Location { segment: segment.number, offset, size: record.size, crc: record.crc };
        store.allocate_apart(&segment, place, offset);
        if store.is_hard_disk() {
            // ext4 would place a header that is written first apart from its block, which costs each read a second seek. The caller
            // allocates again, and handles a failure.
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
    /// Those of the disk. The segment stays open then, so that a later call can try again.
    pub fn seal_if_wasteful(&self, store: &Store, is_eager: bool) -> Result<(), StoreError> {
        let mut slot = self.open.lock();
        let Some(Open { segment, end }) = &*slot else { return Ok(()) };
        // Unfinished records are not in the index yet, so they would look dead.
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
        if let Some(Open { segment, end }) = &*self.open.lock() {
            segment.file.trim(u64::from(*end));
        }
    }

    /// The open segment, or a new one if that has no room.
    fn with_room<'a>(
        slot: &'a mut Option<Open>,
        store: &Arc<Store>,
        room: u64,
    ) -> Result<&'a mut Open, StoreError> {
        let full = |open: &Open| {
            open.segment.group.has_failed()
                || open.end >= store.segment_bytes
                || u64::from(open.end) + room > u64::from(SEGMENT_BYTES_MAX)
        };
        if slot.as_ref().is_some_and(full) {
            Lane::close(slot, store);
        }
        match slot {
            Some(open) => Ok(open),
            None => Ok(slot.insert(Open::new(store.new_segment()?, 0))),
        }
    }

    fn close(slot: &mut Option<Open>, store: &Store) {
        if let Some(open) = slot.take() {
            open.segment.end.store(open.end, Ordering::Release);
            open.segment.release(store);
        }
    }
}

impl Open {
    fn new(segment: Arc<Segment>, end: u32) -> Open {
        segment.holds.fetch_add(1, Ordering::AcqRel);
        Open { segment, end }
    }
}

/// Blocks up to this size are gathered in memory and written together with others.
pub const WHOLE_BYTES_MAX: u32 = 256 << 10;

const _: () = assert!(ALIGNED_BYTES_MIN <= WHOLE_BYTES_MAX);
