//! The store shows the state of its disk in two ways: it keeps a change counter (BL-15), and it makes trial writes (BL-16).

use std::sync::atomic::{AtomicU64, Ordering};

use eggs_blockd_core::counter::{self, COUNTER_BYTES};
use eggs_blockd_core::identity::IDENTITY_FILE;
use eggs_proto::{BlockError, pb};
use parking_lot::Mutex;
use rustix::fd::OwnedFd;
use rustix::fs::{self as rfs, AtFlags, Mode, OFlags};
use rustix::io::Errno;

use super::{Store, StoreError, io_error};

/// The name of the counter's file in the disk's folder.
const COUNTER: &str = "counter";
/// The name of the trial file, in the folder of the segments.
const PROBE: &str = "probe";
const PROBE_BYTES: usize = 4096;

#[derive(Debug)]
pub(super) struct Counter {
    opening: u64,
    at_opening: u64,
    /// The value that is durable.
    value: AtomicU64,
    /// The changes of blocks since the opening, and how many of them the value covers.
    changes: AtomicU64,
    saved_changes: AtomicU64,
    /// Locked while the value is saved. True once the name of the file is durable.
    has_name: Mutex<bool>,
}

impl Counter {
    /// Reads the counter of the disk in the folder `root`. A disk that has none yet begins with 0.
    pub(super) fn read(root: &OwnedFd) -> Result<Counter, Errno> {
        let mut bytes = [0; COUNTER_BYTES];
        let value = match rfs::openat(root, COUNTER, OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty()) {
            Ok(file) => {
                rustix::io::pread(&file, &mut bytes, 0).map_or(0, |read| counter::decode(&bytes[..read]))
            }
            Err(Errno::NOENT) => 0,
            Err(error) => return Err(error),
        };
        Ok(Counter {
            opening: getrandom::u64().unwrap_or_else(|_| eggs_daemon::clock::wall().0),
            at_opening: value,
            value: AtomicU64::new(value),
            changes: AtomicU64::new(0),
            saved_changes: AtomicU64::new(0),
            has_name: Mutex::new(false),
        })
    }
}

impl Store {
    /// The counter for a heartbeat. A borrowed disk has none, because its owner changes it.
    pub(crate) fn counter(&self) -> Option<pb::DiskCounter> {
        let Counter { opening, at_opening, value, .. } = &self.counter;
        let value = value.load(Ordering::Acquire);
        (!self.options.is_borrowed).then_some(pb::DiskCounter {
            opening: *opening,
            at_opening: *at_opening,
            value,
        })
    }

    /// Sets the counter back to 0 on a disk that has lost blocks, so that the registry treats it as an older copy and has it checked. Call
    /// this before the journal forgets the blocks.
    pub(super) fn reset_counter(&mut self) {
        self.counter.at_opening = 0;
        *self.counter.value.get_mut() = 0;
        if !self.read_only
            && let Err(error) = self.write_durably(&self.root, COUNTER, &counter::encode(0))
        {
            tracing::warn!(path = %self.path.display(), %error, "the disk's counter was not reset");
        }
    }

    /// Schedules a rise of a counter that is still 0, as on a disk of an earlier release, so that the registry can notice a later reset.
    /// Call this only after the registry has accepted the 0, which may be the only evidence of lost blocks.
    pub(crate) fn start_counter(&self) {
        let is_unchanged = self.counter.changes.load(Ordering::Acquire) == 0;
        if self.counter.at_opening == 0 && is_unchanged && !self.read_only && self.totals().blocks > 0 {
            self.note_change();
        }
    }

    /// Notes that a request has written or erased blocks.
    pub(crate) fn note_change(&self) {
        self.counter.changes.fetch_add(1, Ordering::AcqRel);
    }

    pub(crate) fn has_uncounted_changes(&self) -> bool {
        self.counter.changes.load(Ordering::Acquire) != self.counter.saved_changes.load(Ordering::Acquire)
    }

    /// Raises the counter durably. It does nothing while another thread does the same.
    pub(crate) fn raise_counter(&self) -> Result<(), StoreError> {
        let Some(mut has_name) = self.counter.has_name.try_lock() else { return Ok(()) };
        // A failure is not repeated until the next change.
        self.counter.saved_changes.store(self.counter.changes.load(Ordering::Acquire), Ordering::Release);
        let value = counter::next(self.counter.value.load(Ordering::Acquire), eggs_daemon::clock::wall());
        self.write_durably(&self.root, COUNTER, &counter::encode(value))?;
        if !*has_name {
            rfs::fsync(&self.root).map_err(io_error("make the counter's name durable"))?;
            *has_name = true;
        }
        self.counter.value.store(value, Ordering::Release);
        Ok(())
    }

    /// Whether a new file can be written and synced. A full disk passes, since it has not failed.
    pub(crate) fn passes_probe(&self) -> bool {
        let written = self.write_durably(&self.segments, PROBE, &[0xa5; PROBE_BYTES]);
        let _ = rfs::unlinkat(&self.segments, PROBE, AtFlags::empty());
        written.map_or_else(|error| error.code() == BlockError::NoSpace, |()| true)
    }

    fn write_durably(&self, folder: &OwnedFd, name: &str, bytes: &[u8]) -> Result<(), StoreError> {
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let fd =
            rfs::openat(folder, name, flags, Mode::from_raw_mode(0o600)).map_err(io_error("make a file"))?;
        let file = self.file(fd, name);
        file.write_all(bytes, 0).map_err(io_error("write a file"))?;
        file.sync().map_err(io_error("make a file durable"))
    }

    /// Whether the file system has stopped taking writes after an error, although it is still mounted for writing.
    pub(crate) fn has_stopped_writing(&self) -> bool {
        !self.options.is_borrowed && !is_mounted_read_only(&self.root) && rejects_writes(&self.root)
    }
}

fn is_mounted_read_only(root: &OwnedFd) -> bool {
    rfs::fstatvfs(root).is_ok_and(|stat| stat.f_flag.contains(rfs::StatVfsMountFlags::RDONLY))
}

/// Whether the file system of the disk in the folder `root` takes no writes. Since Linux 6.12, ext4 does not say that in its flags after an
/// error. So this also opens a file for writing, which does not wake the drive.
pub(super) fn rejects_writes(root: &OwnedFd) -> bool {
    let flags = OFlags::WRONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    is_mounted_read_only(root)
        || rfs::openat(root, IDENTITY_FILE, flags, Mode::empty()).err() == Some(Errno::ROFS)
}

/// Whether creating a file in the folder `segments` fails because the file system is read-only. On some kernels, such as Debian 12's 6.1,
/// only a real change shows that ext4 has stopped writing. This wakes a working drive, so it is not for periodic checks of one.
pub(super) fn rejects_new_file(segments: &OwnedFd) -> bool {
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let created = rfs::openat(segments, PROBE, flags, Mode::from_raw_mode(0o600));
    created.and_then(|_| rfs::unlinkat(segments, PROBE, AtFlags::empty())) == Err(Errno::ROFS)
}
