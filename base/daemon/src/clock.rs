//! The clocks of a process: the wall clock, and a monotonic clock for timers.

use std::time::{Instant, SystemTime, UNIX_EPOCH};

use eggs_proto::{Date, Time};
use eggs_rules::clock::ClockReading;

/// Returns the wall clock time, or 1 ns after the epoch if the clock is set to an earlier time.
pub fn wall() -> Time {
    let nanos = SystemTime::now().duration_since(UNIX_EPOCH).map_or(1, |since| since.as_nanos());
    Time(u64::try_from(nanos).unwrap_or(u64::MAX).max(1))
}

/// Reads the host's wall clock and steady clock, for a [`GuardedClock`](eggs_rules::clock::GuardedClock).
pub fn reading() -> ClockReading {
    ClockReading { wall: Date(wall().0), steady: eggs_wire::boot_time() }
}

/// A monotonic clock for timers and ages. It starts at the wall clock time and then advances steadily,
/// regardless of changes to the wall clock. A hybrid logical clock is unsuitable: after it sees a time from a
/// host whose clock is ahead, it stalls until the local clock catches up.
#[derive(Debug, Clone, Copy)]
pub struct Stopwatch {
    base: Time,
    started: Instant,
}

impl Stopwatch {
    pub fn start() -> Stopwatch {
        Stopwatch { base: wall(), started: Instant::now() }
    }

    /// Returns the current time, which never goes backwards.
    pub fn now(&self) -> Time {
        self.base.saturating_add(self.started.elapsed())
    }
}
