//! Writes blocks to a disk: either one streamed block, or a batch of complete blocks.

use std::sync::Arc;

use bytes::Bytes;
use eggs_blockd_core::record::record_bytes_max;
use eggs_blockd_core::{Location, Receiving, Record, WriteAdmission};
use eggs_proto::{BlockError, BlockId, mac};

use super::direct::DirectWriter;
use super::segment::{Hold, Segment, WHOLE_BYTES_MAX, Whole};
use super::{BlockClaim, SpaceReservation, Store, StoreError, io_error};

/// Step size in which writeback of a block is started while the rest is still arriving. Otherwise the disk
/// would idle until the sync, and the writer would idle during the sync. The steps are aligned in the file,
/// so that no page or large folio is written twice.
const WRITEBACK_BYTES: u32 = 2 << 20;

/// The result of starting a block write that was admitted: the block is either already stored, or its data is
/// now expected.
#[derive(Debug)]
pub enum Begun {
    /// The block is already stored, complete and durable. Holds the write proof to return again.
    Stored(mac::Mac),
    Arriving(Box<Incoming>),
}

/// A block whose bytes are arriving. If it is dropped before [`Incoming::finish`], nothing is stored.
#[derive(Debug)]
pub struct Incoming {
    store: Arc<Store>,
    admission: WriteAdmission,
    receiving: Receiving,
    coming: IncomingData,
    claim: BlockClaim,
}

#[derive(Debug)]
enum IncomingData {
    /// A small block is gathered in memory, and written together with others when it is complete.
    Gathered(Vec<u8>, SpaceReservation),
    /// The pieces of a large block are written to their final location as they arrive.
    Streamed(StreamedRecord),
}

/// A block's record whose location in a segment is reserved, but whose bytes are still being written.
#[derive(Debug)]
pub(super) struct StreamedRecord {
    store: Arc<Store>,
    pub hold: Hold,
    record: Record,
    pub place: Location,
    direct: Option<DirectWriter>,
    kept: bool,
}

/// A complete block to write.
#[derive(Debug)]
pub struct Wanted {
    pub admission: WriteAdmission,
    pub data: Bytes,
}

impl Store {
    /// Starts a block write that has been admitted.
    ///
    /// # Errors
    /// `Busy` while the same block is being written or erased, `NoSpace`, `WrongCrc` if the block is stored
    /// with different contents (BL-4), or an I/O error of the disk.
    pub fn begin(self: &Arc<Self>, admission: WriteAdmission) -> Result<Begun, StoreError> {
        let claim = BlockClaim::take(self, admission.block)?;
        if self.stored(&admission)? {
            return Ok(Begun::Stored(admission.proof));
        }
        let promise = SpaceReservation::take(self, record_bytes_max(admission.size), 1)?;
        let coming = if admission.size <= WHOLE_BYTES_MAX {
            IncomingData::Gathered(Vec::with_capacity(admission.size as usize), promise)
        } else {
            // Beginning the record allocates its disk space, so the space reservation is no longer needed.
            IncomingData::Streamed(StreamedRecord::begin(self, record_of(&admission))?)
        };
        Ok(Begun::Arriving(Box::new(Incoming {
            store: Arc::clone(self),
            receiving: Receiving::of(&admission),
            admission,
            coming,
            claim,
        })))
    }

    /// Returns whether the block is already stored, in which case a repeated write has no effect (BL-1). The
    /// stored block must still be readable. A damaged block is written again, and the new copy replaces it.
    fn stored(&self, admission: &WriteAdmission) -> Result<bool, StoreError> {
        let block = match self.read(admission.block) {
            Ok(block) => block,
            Err(StoreError::Refused(BlockError::UnknownBlock)) => return Ok(false),
            Err(error) => return Err(error),
        };
        if (block.size(), block.crc()) != (admission.size, admission.crc) {
            return Err(BlockError::WrongCrc.into());
        }
        match block.verify() {
            // Blocks in the index are durable, because they are added after their sync.
            Ok(()) => Ok(true),
            Err(StoreError::Corrupt(_)) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Writes complete blocks with one sync (BL-1, BL-2). Returns the blocks' write proofs in order. Each
    /// block succeeds or fails independently.
    pub fn write_many(self: &Arc<Self>, blocks: Vec<Wanted>) -> Vec<Result<mac::Mac, StoreError>> {
        let mut results: Vec<Result<mac::Mac, StoreError>> = Vec::with_capacity(blocks.len());
        let mut claims = Vec::new();
        let mut numbers = Vec::new();
        let mut whole = Vec::new();
        for (number, Wanted { admission, data }) in blocks.into_iter().enumerate() {
            results.push(Ok(admission.proof));
            match self.want(&admission, &data) {
                Ok(None) => {}
                Ok(Some((claim, sums))) => {
                    claims.push(claim);
                    numbers.push(number);
                    whole.push(Whole { record: record_of(&admission), data, sums });
                }
                Err(error) => results[number] = Err(error),
            }
        }
        if let Err(error) = self.write_whole(&whole) {
            for number in numbers {
                results[number] = Err(clone_error(&error));
            }
        }
        drop(claims);
        results
    }

    /// Takes a block's exclusive lock (its claim) and computes its page checksums. Returns `None` if the
    /// block is already stored.
    fn want(
        self: &Arc<Self>,
        admission: &WriteAdmission,
        data: &Bytes,
    ) -> Result<Option<(BlockClaim, Vec<u8>)>, StoreError> {
        let claim = BlockClaim::take(self, admission.block)?;
        let mut receiving = Receiving::of(admission);
        receiving.push_all(data)?;
        let sums = receiving.into_sums()?;
        Ok((!self.stored(admission)?).then_some((claim, sums)))
    }

    fn write_whole(self: &Arc<Self>, blocks: &[Whole]) -> Result<(), StoreError> {
        if blocks.is_empty() {
            return Ok(());
        }
        let room = blocks.iter().map(|block| record_bytes_max(block.record.size)).sum();
        let promise = SpaceReservation::take(self, room, blocks.len())?;
        self.write_promised(blocks, promise)
    }

    fn write_promised(
        self: &Arc<Self>,
        blocks: &[Whole],
        promise: SpaceReservation,
    ) -> Result<(), StoreError> {
        let (hold, places) = self.small.append(self, blocks)?;
        drop(promise);
        let placed: Vec<_> = blocks.iter().map(|block| block.record.block).zip(places).collect();
        self.sync_whole(&hold.segment, &placed)?;
        self.placed(&placed);
        self.counters.batched(blocks.len());
        Ok(())
    }

    /// Makes appended blocks durable. If the sync fails, the blocks are erased as far as possible. Otherwise
    /// reopening the disk could mistake them for durable blocks, because they can still be read from the page
    /// cache.
    pub(super) fn sync_whole(
        &self,
        segment: &Segment,
        placed: &[(BlockId, Location)],
    ) -> Result<(), StoreError> {
        let result = segment.sync(self);
        if result.is_err() {
            placed.iter().for_each(|&(block, place)| self.mark_erased(segment, block, place));
        }
        result
    }

    /// Records that blocks are durable at their locations, and marks the copies that they replace as erased.
    /// The old copies keep their bytes for current readers, and are removed with their segment.
    pub(super) fn placed(&self, placed: &[(BlockId, Location)]) {
        let before = self.books.lock().put(placed);
        for (&(block, _), before) in placed.iter().zip(before) {
            if let Some(before) = before
                && let Ok(Some(segment)) = self.segment_if_there(before.segment)
            {
                self.mark_erased(&segment, block, before);
            }
        }
    }
}

fn record_of(admission: &WriteAdmission) -> Record {
    Record::block(admission.block, admission.size, admission.crc)
}

/// Clones an error, to report it for another block of the batch.
pub(super) fn clone_error(error: &StoreError) -> StoreError {
    match error {
        StoreError::Refused(error) => StoreError::Refused(*error),
        StoreError::Corrupt(what) => StoreError::Corrupt(what.clone()),
        StoreError::Io { what, source } => {
            let source = match source.raw_os_error() {
                Some(code) => std::io::Error::from_raw_os_error(code),
                None => source.kind().into(),
            };
            StoreError::Io { what, source }
        }
    }
}

impl Incoming {
    /// Adds the next piece of the block.
    ///
    /// # Errors
    /// The errors of [`Receiving::push`], or an I/O error of the disk. After an error the write has failed,
    /// and `self` must be dropped.
    pub fn append(&mut self, piece: &Bytes) -> Result<(), StoreError> {
        let offset = self.admission.size - self.receiving.missing();
        self.receiving.push(piece)?;
        match &mut self.coming {
            IncomingData::Gathered(bytes, _) => bytes.extend_from_slice(piece),
            IncomingData::Streamed(streamed) => streamed.write(offset, piece)?,
        }
        Ok(())
    }

    /// Returns the number of bytes that have yet to arrive.
    pub fn missing(&self) -> u32 {
        self.receiving.missing()
    }

    /// Checks the complete block, makes it durable and adds it to the index (BL-1, BL-2).
    ///
    /// # Errors
    /// `WrongSize`, `WrongCrc`, or an I/O error of the disk. After an error the block is not stored.
    pub fn finish(self) -> Result<mac::Mac, StoreError> {
        let Incoming { store, admission, receiving, coming, claim } = self;
        let sums = receiving.into_sums()?;
        match coming {
            IncomingData::Gathered(bytes, promise) => {
                let whole = Whole { record: record_of(&admission), data: bytes.into(), sums };
                store.write_promised(&[whole], promise)?;
            }
            IncomingData::Streamed(mut streamed) => {
                streamed.finish(&sums)?;
                store.placed(&[(admission.block, streamed.place)]);
            }
        }
        drop(claim);
        Ok(admission.proof)
    }
}

impl StreamedRecord {
    /// Allocates the space for a record in advance, so that a full disk rejects the block before the data
    /// arrives, and the block is stored contiguously.
    pub fn begin(store: &Arc<Store>, record: Record) -> Result<StreamedRecord, StoreError> {
        let (hold, place) = store.large.reserve(store, record)?;
        let direct = DirectWriter::open(store, &hold.segment, place);
        let streamed = StreamedRecord { store: Arc::clone(store), hold, record, place, direct, kept: false };
        let extent = place.extent();
        streamed
            .hold
            .segment
            .file
            .allocate(u64::from(extent.offset), extent.bytes(), false)
            .map_err(io_error("allocate space for a block"))?;
        Ok(streamed)
    }

    /// Writes the next bytes of the block, which start at `offset`.
    pub fn write(&mut self, offset: u32, bytes: &[u8]) -> Result<(), StoreError> {
        let file = &self.hold.segment.file;
        let data_at = self.place.extent().data_at;
        if let Some(direct) = &mut self.direct {
            return direct.write(file, bytes).map_err(io_error("write a block"));
        }
        let at = data_at + offset;
        file.write_all(bytes, at.into()).map_err(io_error("write a block"))?;
        let step_at = |at: u32| data_at.max(at - at % WRITEBACK_BYTES);
        let complete = step_at(at)..step_at(at + bytes.len() as u32);
        if !complete.is_empty() {
            file.start_writeback(complete.start, complete.end - complete.start);
        }
        Ok(())
    }

    /// Completes the record after all its bytes were written: writes the checksums and syncs the segment.
    pub fn finish(&mut self, sums: &[u8]) -> Result<(), StoreError> {
        if let Some(mut direct) = self.direct.take() {
            direct.flush(&self.hold.segment.file).map_err(io_error("write a block"))?;
        }
        let at = u64::from(self.place.extent().sums_at());
        self.hold.segment.file.write_all(sums, at).map_err(io_error("write a block"))?;
        self.hold.segment.sync(&self.store)?;
        self.kept = true;
        Ok(())
    }
}

impl Drop for StreamedRecord {
    fn drop(&mut self) {
        if !self.kept {
            // If this fails, the record is erased when the disk is next opened, because its bytes do not
            // match its CRC.
            self.store.mark_erased(&self.hold.segment, self.record.block, self.place);
            self.store.punch(&self.hold.segment, self.place);
        }
    }
}
