//! Long ranges of flash are first read past the page cache (ADR 0048).
//!
//! To fill the cache costs several times the CPU of the read itself, and a scan pushes out what is read often. So the first read of a range
//! leaves only its last page there, as a mark. A read that finds this page goes through the cache. So does one of a block that was just
//! written. Whatever fails here is read through the cache, too, which finds out why.

use std::io::IoSliceMut;
use std::os::fd::OwnedFd;

use bytes::Bytes;
use eggs_blockd_core::record::PAGE_BYTES;
use eggs_proto::limits::CLASS_FLASH;
use rustix::fs::{self as rfs, Advice, Mode, OFlags};
use rustix::io::{Errno, ReadWriteFlags};

use super::Store;
use super::segment::Segment;

const PAGE: usize = PAGE_BYTES as usize;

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
        let flags = OFlags::RDONLY | OFlags::DIRECT | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        rfs::openat(&store.segments, segment.file.name(), flags, Mode::empty()).ok().map(Direct)
    }

    /// Reads whole pages.
    pub fn read(&self, at: u64, length: usize) -> Option<Bytes> {
        let mut bytes = Vec::<u8>::with_capacity(length + PAGE);
        let skipped = bytes.as_ptr().addr().wrapping_neg() % PAGE;
        bytes.resize(skipped, 0);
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
