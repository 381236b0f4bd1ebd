//! The clock of a store, and the file `clock`, which tells the store at its next start how long it was down.
//!
//! The file contains a [`pb::ClockNote`] and its CRC-32. The rename that replaces the file is not synced,
//! because an older file only makes the downtime seem longer.

use std::path::{Path, PathBuf};
use std::time::Duration;

use eggs_daemon::clock::reading;
use eggs_proto::{Date, Message as _, Time, pb};
use eggs_rules::clock::GuardedClock;
use parking_lot::{Mutex, MutexGuard};

const FILE: &str = "clock";

/// The monotonic time of the replicas. Unlike `Instant`, it advances while the host is suspended, so a read
/// lease cannot outlive a suspend.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Uptime {
    started: Duration,
}

impl Uptime {
    pub(crate) fn start() -> Uptime {
        Uptime { started: eggs_wire::boot_time() }
    }

    pub(crate) fn elapsed(self) -> Duration {
        eggs_wire::boot_time().saturating_sub(self.started)
    }
}

#[derive(Debug)]
pub(crate) struct SharedClock {
    clock: Mutex<GuardedClock>,
    /// Path of the `clock` file. The lock is held while the file is written.
    file: Mutex<PathBuf>,
}

impl SharedClock {
    pub(crate) fn open(directory: &Path) -> SharedClock {
        let clock = GuardedClock::start(read_note(directory), reading());
        SharedClock { clock: Mutex::new(clock), file: Mutex::new(directory.join(FILE)) }
    }

    /// Updates the clock to the current time, and returns it locked.
    pub(crate) fn read(&self) -> MutexGuard<'_, GuardedClock> {
        let mut clock = self.clock.lock();
        if clock.read(reading()).awaits_time_service() && eggs_wire::is_clock_synchronized() {
            // The time service may have corrected the clock since the first reading.
            clock.read_synchronized(reading());
        }
        clock
    }

    pub(crate) fn now(&self) -> Time {
        self.read().now()
    }

    pub(crate) fn date(&self) -> Date {
        self.read().date()
    }

    /// Advances the clock to a group's time, however far that is ahead of the system clock, so that time
    /// never goes backwards.
    pub(crate) fn raise(&self, to: Time) {
        self.clock.lock().raise(to);
    }

    /// Writes the `clock` file, blocking the thread. If the disk is full, the previous file is kept.
    pub(crate) fn save(&self) {
        let file = self.file.lock();
        let mut bytes = self.read().note().encode_to_vec();
        bytes.extend(crc32fast::hash(&bytes).to_le_bytes());
        let new = file.with_extension("new");
        let written = std::fs::write(&new, bytes).and_then(|()| std::fs::File::open(&new)?.sync_data());
        if let Err(error) = written.and_then(|()| std::fs::rename(&new, &*file)) {
            tracing::debug!(file = %file.display(), %error, "cannot record the current time");
        }
    }
}

fn read_note(directory: &Path) -> Option<pb::ClockNote> {
    let bytes = std::fs::read(directory.join(FILE)).ok()?;
    let (note, _) =
        bytes.split_last_chunk().filter(|(note, crc)| crc32fast::hash(note).to_le_bytes() == **crc)?;
    pb::ClockNote::decode_slice(note).ok().filter(|note| note.date != 0)
}

/// Returns an instant at which the store in `directory` was still running, or `None` if the store has not
/// recorded one.
pub fn last_running(directory: &Path) -> Option<Time> {
    let note = read_note(directory)?;
    Some(note.calendar.unwrap_or_default().instant(Date(note.date)))
}
