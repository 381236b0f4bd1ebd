//! A stored block, open for reading. Every page that is read is compared with its checksum (BL-8).

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use eggs_blockd_core::Location;
use eggs_blockd_core::record::{
    ALIGNED_BYTES_MIN, Kind, PAGE_BYTES, RECORD_HEADER_BYTES, Record, crc_of_pages, pages_match, pages_of,
};
use eggs_blockd_core::recovery::VERIFY_BYTES;
use eggs_proto::{BlockError, BlockId, pb};
use rustix::fs::Advice;

use super::arm::{STEP_BYTES, prefetch_range};
use super::direct::DirectReader;
use super::segment::Segment;
use super::{Store, StoreError, io_error};

/// The location of a block and its open segment. The block remains readable while it is being moved.
#[derive(Debug)]
pub struct StoredBlock<'a> {
    store: &'a Store,
    segment: Arc<Segment>,
    block: BlockId,
    place: Location,
    direct: OnceLock<DirectReader>,
}

impl Store {
    /// Finds a block.
    ///
    /// # Errors
    /// `UnknownBlock`, `DiskLost` if the whole disk has vanished, or an I/O error of the disk.
    pub fn read(&self, block: BlockId) -> Result<StoredBlock<'_>, StoreError> {
        let Some(place) = self.books.lock().index.get(block) else {
            self.still_there()?;
            return Err(BlockError::UnknownBlock.into());
        };
        match self.segment_if_there(place.segment)? {
            Some(segment) => Ok(StoredBlock { store: self, segment, block, place, direct: OnceLock::new() }),
            // The block may have just been moved, and its old segment removed.
            None if self.books.lock().index.get(block) != Some(place) => self.read(block),
            None => {
                self.still_there()?;
                Err(StoreError::Corrupt(format!("block {block}: its segment {:08x} is gone", place.segment)))
            }
        }
    }
}

impl StoredBlock<'_> {
    pub fn size(&self) -> u32 {
        self.place.size
    }

    /// Returns the CRC-32 of the whole block, as recorded when it was written.
    pub fn crc(&self) -> u32 {
        self.place.crc
    }

    pub fn place(&self) -> Location {
        self.place
    }

    /// Prepares for a sequential read of a long range.
    pub fn will_read(&self, offset: u32, length: u32) {
        let at = u64::from(self.place.extent().data_at) + u64::from(offset);
        let last_byte = at + u64::from(length.saturating_sub(1));
        if let Some(direct) = DirectReader::open(self.store, &self.segment, last_byte) {
            self.direct.get_or_init(|| direct);
        } else if !self.store.is_hard_disk() {
            self.segment.file.advise(at, u64::from(length), Advice::WillNeed);
        }
    }

    /// On a hard disk, prefetches a range, its checksums and the data that is likely to be read next, with
    /// one seek. Short blocks are left to the kernel, whose read-ahead fetches their neighbours.
    fn load(&self, offset: u32, length: u32) {
        if self.store.is_hard_disk() && self.place.size >= ALIGNED_BYTES_MIN {
            self.store.load(&self.segment.file, prefetch_range(self.place, offset..offset + length));
        }
    }

    /// Evicts the block from the page cache, so that the next reads come from the disk.
    pub(super) fn forget_cached(&self) {
        let extent = self.place.extent();
        self.segment.file.advise(u64::from(extent.offset), extent.bytes(), Advice::DontNeed);
    }

    /// Reads a range of the block.
    ///
    /// # Errors
    /// `Corrupt` if a page differs from what was written, `UnknownBlock` if the block was erased meanwhile,
    /// or an I/O error of the disk.
    pub fn read_at(&self, offset: u32, length: u32) -> Result<Bytes, StoreError> {
        if length == 0 {
            return Ok(Bytes::new());
        }
        self.load(offset, length);
        let (first, last) = pages_of(offset, length);
        let pages = self.read_pages(first, &self.read_sums(first, last)?)?;
        let from = (offset % PAGE_BYTES) as usize;
        Ok(pages.slice(from..from + length as usize))
    }

    /// Reads a range, and extends `crc` over it. Whole pages are hashed only once, when they are compared
    /// with their checksums.
    ///
    /// # Errors
    /// Same as [`StoredBlock::read_at`].
    pub fn read_summed(&self, offset: u32, length: u32, crc: u32) -> Result<(Bytes, u32), StoreError> {
        if length == 0 || !offset.is_multiple_of(PAGE_BYTES) || !length.is_multiple_of(PAGE_BYTES) {
            let bytes = self.read_at(offset, length)?;
            let mut hasher = crc32fast::Hasher::new_with_initial(crc);
            hasher.update(&bytes);
            return Ok((bytes, hasher.finalize()));
        }
        self.load(offset, length);
        let (first, last) = pages_of(offset, length);
        let sums = self.read_sums(first, last)?;
        Ok((self.read_pages(first, &sums)?, crc_of_pages(crc, self.block, first, &sums)))
    }

    /// Reads the checksums of the pages `first..last`.
    fn read_sums(&self, first: u32, last: u32) -> Result<Vec<u8>, StoreError> {
        let at = u64::from(self.place.extent().sums_at() + 4 * first);
        self.segment.file.read(at, 4 * (last - first) as usize).map_err(|error| self.read_error(error))
    }

    /// Reads one page for each checksum in `sums`, starting at page `first`, and verifies the pages.
    fn read_pages(&self, first: u32, sums: &[u8]) -> Result<Bytes, StoreError> {
        let begin = first * PAGE_BYTES;
        let length = (sums.len() / 4 * PAGE_BYTES as usize).min((self.place.size - begin) as usize);
        let at = u64::from(self.place.extent().data_at + begin);
        let is_right = |bytes: &Bytes| pages_match(self.block, first, bytes, sums);
        if let Some(bytes) = self.direct.get().and_then(|direct| direct.read(at, length)).filter(is_right) {
            return Ok(bytes);
        }
        let bytes = self.segment.file.read(at, length).map_err(|error| self.read_error(error))?;
        Some(bytes.into()).filter(is_right).ok_or_else(|| self.mismatch_error())
    }

    /// Reads a range of a cell, and computes the CRCs of the cell's other bytes from their page checksums.
    /// Returns `None` unless the range lies within one cell that consists of whole pages.
    ///
    /// # Errors
    /// Same as [`StoredBlock::read_at`].
    pub fn read_in_cell(
        &self,
        offset: u32,
        length: u32,
        cell_size: u32,
    ) -> Result<Option<(Bytes, pb::RestOfCell)>, StoreError> {
        let Some(within) = offset.checked_rem(cell_size) else { return Ok(None) };
        let cell = offset - within;
        let is_whole =
            cell_size.is_multiple_of(PAGE_BYTES) && cell_size <= self.place.size.saturating_sub(cell);
        if !is_whole || length == 0 || length > cell_size - within {
            return Ok(None);
        }
        let ((cell_first, cell_last), (first, last)) = (pages_of(cell, cell_size), pages_of(offset, length));
        self.load(offset, length);
        let sums = self.read_sums(cell_first, cell_last)?;
        let sums_at = |page: u32| 4 * (page - cell_first) as usize;
        let pages = self.read_pages(first, &sums[sums_at(first)..sums_at(last)])?;
        let wanted = (offset % PAGE_BYTES) as usize..(offset % PAGE_BYTES + length) as usize;
        let mut before = crc32fast::Hasher::new_with_initial(crc_of_pages(
            0,
            self.block,
            cell_first,
            &sums[..sums_at(first)],
        ));
        before.update(&pages[..wanted.start]);
        let after =
            crc_of_pages(crc32fast::hash(&pages[wanted.end..]), self.block, last, &sums[sums_at(last)..]);
        Ok(Some((pages.slice(wanted), pb::RestOfCell { before: before.finalize(), after })))
    }

    /// Reads the whole block and compares it with its checksums.
    ///
    /// # Errors
    /// `Corrupt` if the block differs from what was written, or an I/O error of the disk.
    pub fn verify(&self) -> Result<(), StoreError> {
        self.load(0, STEP_BYTES);
        let mut header = [0; RECORD_HEADER_BYTES];
        let offset = u64::from(self.place.offset);
        self.segment.file.read_exact(&mut header, offset).map_err(|error| self.read_error(error))?;
        let expected = Record::block(self.block, self.place.size, self.place.crc);
        let found = Record::decode(&header, self.store.seal_key(), self.place.segment, offset);
        match found {
            Ok(found) if found == expected => {}
            Ok(Record { kind: Kind::Erased, .. }) => return Err(self.mismatch_error()),
            Ok(_) => return Err(self.corrupt("its header belongs to another block")),
            Err(error) => return Err(self.corrupt(&error.to_string())),
        }
        let mut crc = 0;
        let mut offset = 0;
        while offset < self.place.size {
            if offset.is_multiple_of(STEP_BYTES) {
                self.load(offset, STEP_BYTES);
            }
            let length = VERIFY_BYTES.min(self.place.size - offset);
            (_, crc) = self.read_summed(offset, length, crc)?;
            offset += length;
        }
        self.check_crc(crc)
    }

    /// Like [`StoredBlock::verify`], but reads from the disk instead of the page cache. Also checks the
    /// block's size and CRC.
    ///
    /// # Errors
    /// The errors of `verify`, and `WrongSize` or `WrongCrc` if the block is not the expected one.
    pub fn check(&self, size: u32, crc: u32) -> Result<(), StoreError> {
        self.forget_cached();
        self.check_reloaded(size, crc)
    }

    /// Like `check`, for a block that [`Store::reload`] has already evicted from the page cache.
    pub(crate) fn check_reloaded(&self, size: u32, crc: u32) -> Result<(), StoreError> {
        if self.place.size != size {
            return Err(BlockError::WrongSize.into());
        }
        if self.place.crc != crc {
            return Err(BlockError::WrongCrc.into());
        }
        self.verify()
    }

    /// Compares the CRC of all bytes that were read with the block's CRC (BL-8).
    ///
    /// # Errors
    /// `Corrupt` if the CRCs differ.
    pub fn check_crc(&self, crc: u32) -> Result<(), StoreError> {
        if crc == self.place.crc { Ok(()) } else { Err(self.corrupt("its bytes do not match its CRC")) }
    }

    /// Returns the error for unexpected bytes: the block was erased or moved meanwhile, or is damaged.
    fn mismatch_error(&self) -> StoreError {
        match self.store.books.lock().index.get(self.block) {
            None => BlockError::UnknownBlock.into(),
            Some(place) if place != self.place => BlockError::Busy.into(),
            Some(_) => self.corrupt("its bytes differ from what was written"),
        }
    }

    fn read_error(&self, error: std::io::Error) -> StoreError {
        match error.kind() {
            std::io::ErrorKind::UnexpectedEof => self.corrupt("it is truncated"),
            _ => io_error("read a block")(error),
        }
    }

    fn corrupt(&self, what: &str) -> StoreError {
        let Location { segment, offset, .. } = self.place;
        StoreError::Corrupt(format!("block {} (segment {segment:08x} at {offset}): {what}", self.block))
    }
}
