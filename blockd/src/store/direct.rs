//! Direct I/O for long ranges on flash: writes and first reads bypass the page cache (ADR 0048).
//!
//! Filling the cache costs several times as much CPU as the read itself, and a scan would evict frequently
//! read data. The first read of a range therefore caches only its last page, as a marker. A read that finds
//! this page goes through the cache. If a direct read fails, the range is read through the cache too, and
//! that read reports the error.

use std::io::{self, IoSliceMut};
use std::os::fd::OwnedFd;

use bytes::Bytes;
use eggs_blockd_core::Location;
use eggs_blockd_core::record::PAGE_BYTES;
use eggs_proto::limits::CLASS_FLASH;
use rustix::fs::{self as rfs, Advice, Mode, OFlags};
use rustix::io::{Errno, ReadWriteFlags};

use super::segment::Segment;
use super::{DiskFile, Store};

const PAGE: usize = PAGE_BYTES as usize;
/// Size of one direct write, small enough to stay in the CPU cache.
const WRITE_BYTES: usize = 1 << 20;

/// A segment that is open with `O_DIRECT`, for one read of a range.
#[derive(Debug)]
pub(super) struct DirectReader(OwnedFd);

impl DirectReader {
    /// Opens the segment for a direct read of a range whose last byte is at offset `last_byte`. Returns
    /// `None` if the range should be read through the page cache.
    pub fn open(store: &Store, segment: &Segment, last_byte: u64) -> Option<DirectReader> {
        // Use direct reads only on flash. On a hard disk, the long requests that the kernel's buffered reads
        // issue matter more than the CPU savings.
        if store.identity().storage_class != CLASS_FLASH {
            return None;
        }
        let mut byte = [0];
        let mut buffers = [IoSliceMut::new(&mut byte)];
        if rustix::io::preadv2(&segment.file, &mut buffers, last_byte, ReadWriteFlags::NOWAIT)
            != Err(Errno::AGAIN)
        {
            return None;
        }
        segment.file.advise(last_byte, 1, Advice::WillNeed);
        open(store, segment, OFlags::RDONLY).map(DirectReader)
    }

    /// Reads whole pages.
    pub fn read(&self, at: u64, length: usize) -> Option<Bytes> {
        let mut bytes = aligned(length);
        let skipped = bytes.len();
        let (read, _) = rustix::io::pread(&self.0, &mut bytes.spare_capacity_mut()[..length], at).ok()?;
        if read.len() < length {
            return None;
        }
        // SAFETY: the first `skipped` bytes were initialized before, and the kernel has filled the next
        // `length`. The safe alternatives would zero the buffer first, or read into its whole capacity, which
        // is not a multiple of the page size.
        unsafe { bytes.set_len(skipped + length) };
        Some(Bytes::from(bytes).slice(skipped..))
    }
}

/// Writes the bytes of one block sequentially with `O_DIRECT`. Like buffered writes, they are durable only
/// after the segment is synced.
#[derive(Debug)]
pub(super) struct DirectWriter {
    file: DiskFile,
    buffer: Vec<u8>,
    /// Number of padding bytes in `buffer` before its first page boundary.
    skipped: usize,
    /// The offset in the segment at which the buffered data is written.
    at: u64,
}

impl DirectWriter {
    /// Opens the segment for direct writes of one block. Returns `None` if the block should be written
    /// through the page cache.
    pub fn open(store: &Store, segment: &Segment, place: Location) -> Option<DirectWriter> {
        // If the system's page size is larger than `PAGE`, one cached page could contain bytes from both
        // direct and buffered writes, so do not write directly.
        if store.identity().storage_class != CLASS_FLASH || rustix::param::page_size() != PAGE {
            return None;
        }
        let file = store.file(open(store, segment, OFlags::WRONLY)?, segment.file.name());
        let buffer = aligned(WRITE_BYTES);
        Some(DirectWriter { file, skipped: buffer.len(), buffer, at: place.extent().data_at.into() })
    }

    /// Appends `bytes` to the block. `cached` is the same segment, opened without `O_DIRECT`.
    pub fn write(&mut self, cached: &DiskFile, mut bytes: &[u8]) -> io::Result<()> {
        let full = self.skipped + WRITE_BYTES;
        while !bytes.is_empty() {
            let (fitting, rest) = bytes.split_at(bytes.len().min(full - self.buffer.len()));
            self.buffer.extend_from_slice(fitting);
            if self.buffer.len() == full {
                self.flush(cached)?;
            }
            bytes = rest;
        }
        Ok(())
    }

    /// Writes the buffered data. A partial last page goes through the cache, because the next record shares
    /// that page.
    pub fn flush(&mut self, cached: &DiskFile) -> io::Result<()> {
        let bytes = &self.buffer[self.skipped..];
        let whole = bytes.len() - bytes.len() % PAGE;
        let written = match self.file.write_all(&bytes[..whole], self.at) {
            Ok(()) => whole,
            // The file system accepts `O_DIRECT` but does not support direct writes, or needs a larger
            // alignment.
            Err(error) if matches!(Errno::from_io_error(&error), Some(Errno::INVAL | Errno::OPNOTSUPP)) => 0,
            Err(error) => return Err(error),
        };
        if written < bytes.len() {
            cached.write_all(&bytes[written..], self.at + written as u64)?;
        }
        self.at += bytes.len() as u64;
        self.buffer.truncate(self.skipped);
        Ok(())
    }
}

fn open(store: &Store, segment: &Segment, access: OFlags) -> Option<OwnedFd> {
    let flags = access | OFlags::DIRECT | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    rfs::openat(&store.segments, segment.file.name(), flags, Mode::empty()).ok()
}

/// Returns a buffer that is padded up to a page boundary, and has capacity for `length` more bytes.
fn aligned(length: usize) -> Vec<u8> {
    let mut bytes = Vec::<u8>::with_capacity(length + PAGE);
    bytes.resize(bytes.as_ptr().addr().wrapping_neg() % PAGE, 0);
    bytes
}
