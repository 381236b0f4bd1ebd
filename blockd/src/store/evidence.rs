//! Two ways in which the store reveals the state of its disk: a change counter (BL-15) and trial writes
//! (BL-16).

use std::sync::atomic::{AtomicU64, Ordering};

use eggs_blockd_core::counter::{self, COUNTER_BYTES};
use eggs_blockd_core::identity::IDENTITY_FILE;
use eggs_proto::{BlockError, pb};
use parking_lot::Mutex;
use rustix::fd::OwnedFd;
use rustix::fs::{self as rfs, AtFlags, Mode, OFlags};
use rustix::io::Errno;

use super::{Store, StoreError, io_error};

/// File name of the disk's change counter, in the disk's directory.
const COUNTER: &str = "counter";
/// File name for trial writes, in the directory of the segments.
const PROBE: &str = "probe";
const PROBE_BYTES: usize = 4096;

#[derive(Debug)]
pub(super) struct DiskChangeCounter {
    opening: u64,
    at_opening: u64,
    /// The counter value that is durable on the disk.
    value: AtomicU64,
    /// Number of changes to blocks since the disk was opened. `saved_changes` is how many of them `value`
    /// covers.
    changes: AtomicU64,
    saved_changes: AtomicU64,
    /// Whether the counter file's directory entry is durable. This lock is held while the value is saved.
    has_name: Mutex<bool>,
}

impl DiskChangeCounter {
    /// Reads the change counter of the disk in the directory `root`. A disk without a counter starts at 0.
    pub(super) fn read(root: &OwnedFd) -> Result<DiskChangeCounter, Errno> {
        let mut bytes = [0; COUNTER_BYTES];
        let value = match rfs::openat(root, COUNTER, OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty()) {
            Ok(file) => {
                rustix::io::pread(&file, &mut bytes, 0).map_or(0, |read| counter::decode(&bytes[..read]))
            }
            Err(Errno::NOENT) => 0,
            Err(error) => return Err(error),
        };
        Ok(DiskChangeCounter {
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
    /// Returns the change counter to report in a heartbeat. Returns `None` for a disk that belongs to another
    /// cluster and is only read here (a borrowed disk), because the owning cluster changes the counter.
    pub(crate) fn counter(&self) -> Option<pb::DiskCounter> {
        let DiskChangeCounter { opening, at_opening, value, .. } = &self.counter;
        let value = value.load(Ordering::Acquire);
        (!self.options.is_borrowed).then_some(pb::DiskCounter {
            opening: *opening,
            at_opening: *at_opening,
            value,
        })
    }

    /// Sets the change counter back to 0 on a disk that has lost blocks, so that the registry treats the disk
    /// as an older copy of itself and has it checked. Call this before the lost blocks are dropped from the
    /// journal.
    pub(super) fn reset_counter(&mut self) {
        self.counter.at_opening = 0;
        *self.counter.value.get_mut() = 0;
        if !self.read_only
            && let Err(error) = self.write_durably(&self.root, COUNTER, &counter::encode(0))
        {
            tracing::warn!(path = %self.path.display(), %error, "cannot reset the disk's counter after losing blocks");
        }
    }

    /// Schedules an increment of a change counter that is still 0, as on a disk from an earlier release, so
    /// that the registry can notice a later reset to 0. Call this only after the registry has accepted a
    /// report of the 0, which may be the only evidence of lost blocks.
    pub(crate) fn start_counter(&self) {
        let is_unchanged = self.counter.changes.load(Ordering::Acquire) == 0;
        if self.counter.at_opening == 0 && is_unchanged && !self.read_only && self.totals().blocks > 0 {
            self.note_change();
        }
    }

    /// Records that a request has written or erased blocks.
    pub(crate) fn note_change(&self) {
        self.counter.changes.fetch_add(1, Ordering::AcqRel);
    }

    pub(crate) fn has_uncounted_changes(&self) -> bool {
        self.counter.changes.load(Ordering::Acquire) != self.counter.saved_changes.load(Ordering::Acquire)
    }

    /// Increments the disk's change counter durably. Does nothing if another thread is already incrementing
    /// it.
    pub(crate) fn raise_counter(&self) -> Result<(), StoreError> {
        let Some(mut has_name) = self.counter.has_name.try_lock() else { return Ok(()) };
        // Mark the changes as counted before writing the counter, so that a failed write is not retried until
        // the next change.
        self.counter.saved_changes.store(self.counter.changes.load(Ordering::Acquire), Ordering::Release);
        let value = counter::next(self.counter.value.load(Ordering::Acquire), eggs_daemon::clock::wall());
        self.write_durably(&self.root, COUNTER, &counter::encode(value))?;
        if !*has_name {
            rfs::fsync(&self.root).map_err(io_error("sync the counter's directory"))?;
            *has_name = true;
        }
        self.counter.value.store(value, Ordering::Release);
        Ok(())
    }

    /// Returns whether a new file can be written and synced. A full disk passes, because it has not failed.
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

    /// Returns whether the file system has stopped accepting writes after an error, although it is still
    /// mounted read-write.
    pub(crate) fn has_stopped_writing(&self) -> bool {
        !self.options.is_borrowed && !is_mounted_read_only(&self.root) && rejects_writes(&self.root)
    }
}

fn is_mounted_read_only(root: &OwnedFd) -> bool {
    rfs::fstatvfs(root).is_ok_and(|stat| stat.f_flag.contains(rfs::StatVfsMountFlags::RDONLY))
}

/// Returns whether the file system of the disk at `root` rejects writes. Since Linux 6.12, ext4 does not show
/// this in its mount flags after an error. So this function also opens a file for writing, which does not
/// spin up the drive.
pub(super) fn rejects_writes(root: &OwnedFd) -> bool {
    let flags = OFlags::WRONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    is_mounted_read_only(root)
        || rfs::openat(root, IDENTITY_FILE, flags, Mode::empty()).err() == Some(Errno::ROFS)
}

/// Returns whether creating a file in the directory `segments` fails because the file system is read-only. On
/// some kernels, such as Debian 12's 6.1, only a real change shows that ext4 has stopped writing. This spins
/// up a healthy drive, so do not use it for periodic checks of healthy drives.
pub(super) fn rejects_new_file(segments: &OwnedFd) -> bool {
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let created = rfs::openat(segments, PROBE, flags, Mode::from_raw_mode(0o600));
    created.and_then(|_| rfs::unlinkat(segments, PROBE, AtFlags::empty())) == Err(Errno::ROFS)
}
