//! Frees the space of erased blocks by moving the live blocks out of mostly dead segments, and removing those
//! segments.
//!
//! Blocks are moved a few at a time. They are copied, the copies are made durable, the index is switched to
//! the copies, and only then are the originals released (BL-11). A crash in between leaves two copies, and an
//! intact one is kept when the disk is next opened. Damaged bytes are copied unchanged, together with the
//! checksums that reveal the damage.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use eggs_blockd_core::Location;
use eggs_blockd_core::record::{Record, pages};
use eggs_blockd_core::recovery::VERIFY_BYTES;
use eggs_proto::BlockId;
use rustix::fs::{self as rfs, AtFlags};

use super::arm::{STEP_BYTES, prefetch_range};
use super::incoming::StreamedRecord;
use super::segment::{Segment, WHOLE_BYTES_MAX, Whole};
use super::{BlockClaim, Store, StoreError, io_error, segment_name};
use crate::limits::{COMPACTION_BATCH_BYTES, COMPACTION_BYTES_PER_SECOND};

impl Store {
    /// Performs regular maintenance: shortens the journal and compacts segments. Ends early if `stop` returns
    /// true.
    ///
    /// # Errors
    /// I/O errors of the disk. They cause no data loss.
    pub fn maintain(self: &Arc<Self>, stop: &dyn Fn() -> bool) -> Result<(), StoreError> {
        if self.is_read_only() {
            return Ok(());
        }
        let wanted = self.books.lock().wants_rewriting();
        // Continue even if the rewrite fails: compaction does not depend on it, and may free the space that
        // the rewrite needs.
        let rewritten = if wanted { self.rewrite_journal() } else { Ok(()) };
        let is_eager = self.is_full_or_idle()?;
        let sealed = [&self.small, &self.large].map(|lane| lane.seal_if_wasteful(self, is_eager));
        while !stop() {
            let is_eager = self.is_full_or_idle()?;
            let Some(victim) = self.books.lock().index.victim(is_eager) else { break };
            if !self.compact(victim, stop)? {
                break;
            }
        }
        let blocks = self.books.lock().index.len();
        *self.maintained_blocks.lock() = Some(blocks);
        sealed.into_iter().fold(rewritten, Result::and)
    }

    fn is_full_or_idle(&self) -> Result<bool, StoreError> {
        let blocks = self.books.lock().index.len();
        let is_idle = *self.maintained_blocks.lock() == Some(blocks);
        Ok(is_idle || self.space()?.available_bytes() == 0)
    }

    /// Empties and removes a sealed segment. Returns false if it did not finish.
    ///
    /// # Errors
    /// I/O errors of the disk.
    pub fn compact(self: &Arc<Self>, number: u32, stop: &dyn Fn() -> bool) -> Result<bool, StoreError> {
        let live = || self.books.lock().index.segment(number).map_or(0, |used| used.live_blocks);
        if live() > 0 {
            let Some(segment) = self.segment_if_there(number)? else { return Ok(false) };
            let begun = Instant::now();
            let mut copied = 0;
            for batch in self.batches(number) {
                if stop() {
                    return Ok(false);
                }
                copied += self.move_blocks(&segment, batch)?;
                // Throttle compaction, so that requests can use the disk.
                let due = Duration::from_secs_f64(copied as f64 / COMPACTION_BYTES_PER_SECOND as f64);
                while begun.elapsed() < due && !stop() {
                    std::thread::sleep(Duration::from_millis(10).min(due));
                }
            }
            // Release preallocated space, or the copies could take more space than the compaction frees.
            self.small.trim();
        }
        if live() > 0 {
            // A block could not be moved, because it is being changed or cannot be read. The segment is not
            // compacted again until more of its blocks have been erased.
            self.books.lock().index.stuck(number);
            return Ok(false);
        }
        // Remove the segment file before the journal records the removal. In the opposite order, a crash
        // could leave a segment that is not in the journal, which would be scanned when the disk is next
        // opened.
        rfs::unlinkat(&self.segments, segment_name(number), AtFlags::empty())
            .map_err(io_error("remove a segment"))?;
        self.books.lock().removed(number);
        self.close_segment(number);
        self.counters.compacted_segment();
        Ok(true)
    }

    /// Returns the live blocks of a sealed segment. A sealed segment gets no new blocks, so the lock can be
    /// released between the steps of the search.
    fn live_in(&self, number: u32) -> Vec<(BlockId, Location)> {
        /// Number of index entries that are scanned in one step. Reads and writes of the disk wait for a
        /// step, which takes about a millisecond.
        const STEP_BLOCKS: usize = 64 << 10;
        let mut live = Vec::new();
        let mut next = Some(BlockId(0));
        while let Some(first) = next {
            let books = self.books.lock();
            let mut blocks = books.index.blocks_from(first);
            live.extend(blocks.by_ref().take(STEP_BLOCKS).filter(|(_, place)| place.segment == number));
            next = blocks.next().map(|(block, _)| block);
            drop(blocks);
            parking_lot::MutexGuard::unlock_fair(books);
        }
        live
    }

    /// Returns the live blocks of a segment, sorted by offset and grouped into batches that are moved
    /// together.
    fn batches(&self, number: u32) -> Vec<Vec<(BlockId, Location)>> {
        let mut live = self.live_in(number);
        live.sort_unstable_by_key(|(_, place)| place.offset);
        let mut batches = vec![Vec::new()];
        let mut bytes = 0;
        for (block, place) in live {
            if bytes + place.extent().bytes() > COMPACTION_BATCH_BYTES && bytes > 0 {
                batches.push(Vec::new());
                bytes = 0;
            }
            bytes += place.extent().bytes();
            if let Some(batch) = batches.last_mut() {
                batch.push((block, place));
            }
        }
        batches
    }

    /// Moves blocks to the end of the segments that are being written. Returns how many bytes were moved.
    fn move_blocks(
        self: &Arc<Self>,
        from: &Arc<Segment>,
        blocks: Vec<(BlockId, Location)>,
    ) -> Result<u64, StoreError> {
        self.load_neighbours(blocks.iter().map(|&(_, place)| place));
        // Blocks that are being rewritten or erased are left for the next compaction.
        let mut claims = Vec::new();
        let mut small = Vec::new();
        let mut bytes = 0;
        for (block, place) in blocks {
            let Ok(claim) = BlockClaim::take(self, block) else { continue };
            if self.books.lock().index.get(block) != Some(place) {
                continue;
            }
            bytes += place.extent().bytes();
            if place.size > WHOLE_BYTES_MAX {
                if let Err(error) = self.move_large(from, block, place)? {
                    self.cannot_move(block, &error);
                }
                continue;
            }
            match read_whole(from, block, place) {
                Ok(whole) => small.push(whole),
                Err(error) => {
                    self.cannot_move(block, &error);
                    continue;
                }
            }
            claims.push(claim);
        }
        if !small.is_empty() {
            let (hold, places) = self.small.append(self, &small)?;
            let placed: Vec<_> = small.iter().map(|whole| whole.record.block).zip(places).collect();
            self.sync_whole(&hold.segment, &placed)?;
            self.placed(&placed);
        }
        self.counters.compacted(bytes);
        Ok(bytes)
    }

    /// Logs a block that cannot be read. The block stays in place, so its segment is not removed.
    fn cannot_move(&self, block: BlockId, error: &dyn std::fmt::Display) {
        tracing::warn!(path = %self.path().display(), %block, %error, "a block cannot be moved");
    }

    /// Moves a large block. The inner result is an error if the block could not be read.
    fn move_large(
        self: &Arc<Self>,
        from: &Arc<Segment>,
        block: BlockId,
        place: Location,
    ) -> Result<io::Result<()>, StoreError> {
        let mut copy = StreamedRecord::begin(self, Record::block(block, place.size, place.crc))?;
        let extent = place.extent();
        let read = |at: u32, length: u32| from.file.read(u64::from(at), length as usize);
        let mut offset = 0;
        while offset < place.size {
            if self.is_hard_disk() && offset.is_multiple_of(STEP_BYTES) {
                self.load(&from.file, prefetch_range(place, offset..offset + STEP_BYTES));
            }
            let length = VERIFY_BYTES.min(place.size - offset);
            match read(extent.data_at + offset, length) {
                Ok(bytes) => copy.write(offset, &bytes)?,
                Err(error) => return Ok(Err(error)),
            }
            offset += length;
        }
        match read(extent.sums_at(), 4 * pages(place.size)) {
            Ok(sums) => copy.finish(&sums)?,
            Err(error) => return Ok(Err(error)),
        }
        self.placed(&[(block, copy.place)]);
        Ok(Ok(()))
    }
}

fn read_whole(from: &Segment, block: BlockId, place: Location) -> Result<Whole, StoreError> {
    let extent = place.extent();
    let read = |at: u32, length: u32| {
        from.file.read(u64::from(at), length as usize).map_err(io_error("read a block"))
    };
    Ok(Whole {
        record: Record::block(block, place.size, place.crc),
        sums: read(extent.sums_at(), 4 * pages(place.size))?,
        data: Bytes::from(read(extent.data_at, place.size)?),
    })
}
