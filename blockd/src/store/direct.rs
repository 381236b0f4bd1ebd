//! Long ranges of flash are written, and first read, past the page cache (ADR 0048).
//!
//! To fill the cache costs several times the CPU of the read itself, and a scan pushes out what is read often. So the first read of a range
//! leaves only its last page there, as a mark. A read that finds this page goes through the cache.
//! Whatever cannot be read here is read through the cache, too, which finds out why.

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
/// What is written at once. It stays in the cache of the processor.
const WRITE_BYTES: usize = 1 << 20;

/// A segment that is open with `O_DIRECT`, for one read of a range.
#[derive(Debug)]
pub(super) struct Direct(OwnedFd);

impl Direct {
    /// `last_byte`: the place of the range's last byte in the segment. `None`: read it through the cache.
    pub fn open(store: &Store, segment: &Segment, last_byte: u64) -> Option<Direct> {
        // A spinning disk needs the kernel's long requests more than it needs the CPU.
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
        open(store, segment, OFlags::RDONLY).map(Direct)
    }

    /// Reads whole pages.
    pub fn read(&self, at: u64, length: usize) -> Option<Bytes> {
        let mut bytes = aligned(length);
        let skipped = bytes.len();
        let (read, _) = rustix::io::pread(&self.0, &mut bytes.spare_capacity_mut()[..length], at).ok()?;
        if read.len() < length {
            return None;
        }
        // SAFETY: `skipped` bytes were set before, and the kernel has filled the next `length`. The safe ways would clear the buffer first,
        // or read into all of its capacity, which is not whole pages.
        unsafe { bytes.set_len(skipped + length) };
        Some(Bytes::from(bytes).slice(skipped..))
    }
}

/// Writes the bytes of one block in order. They are durable only after a sync of their segment, as others are.
#[derive(Debug)]
pub(super) struct DirectWriter {
    file: DiskFile,
    buffer: Vec<u8>,
    /// The bytes in `buffer` before its first page.
    skipped: usize,
    /// The place of that page in the segment.
    at: u64,
}

impl DirectWriter {
    /// `None`: write it through the cache.
    pub fn open(store: &Store, segment: &Segment, place: Location) -> Option<DirectWriter> {
        // A larger page of the cache would have bytes of both kinds of writes.
        if store.identity().storage_class != CLASS_FLASH || rustix::param::page_size() != PAGE {
            return None;
        }
        let file = store.file(open(store, segment, OFlags::WRONLY)?, segment.file.name());
        let buffer = aligned(WRITE_BYTES);
        Some(DirectWriter { file, skipped: buffer.len(), buffer, at: place.extent().data_at.into() })
    }

    /// `cached` is the same segment, opened in the usual way.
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

    /// Writes what is buffered. A part of a page goes through the cache, since the next record shares that page.
    pub fn flush(&mut self, cached: &DiskFile) -> io::Result<()> {
        let bytes = &self.buffer[self.skipped..];
        let whole = bytes.len() - bytes.len() % PAGE;
        let written = match self.file.write_all(&bytes[..whole], self.at) {
            Ok(()) => whole,
            // The file system takes the flag but no such writes, or needs a wider alignment.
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

/// A buffer that is filled up to the start of a page, and has room for `length` bytes more.
fn aligned(length: usize) -> Vec<u8> {
    let mut bytes = Vec::<u8>::with_capacity(length + PAGE);
    bytes.resize(bytes.as_ptr().addr().wrapping_neg() % PAGE, 0);
    bytes
}
