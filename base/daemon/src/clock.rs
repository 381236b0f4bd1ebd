//! The clocks of a process: the wall clock, and one for timers.

use std::time::{Instant, SystemTime, UNIX_EPOCH};

use eggs_proto::Time;
use eggs_proto::clock::Reading;

/// The wall clock's time; 1 ns after the epoch if the clock is set to an earlier time.
pub fn wall() -> Time {
    let nanos = SystemTime::now().duration_since(UNIX_EPOCH).map_or(1, |since| since.as_nanos());
    Time(u64::try_from(nanos).unwrap_or(u64::MAX).max(1))
}

/// Both clocks of the host, for a [`GuardedClock`](eggs_proto::clock::GuardedClock).
pub fn reading() -> Reading {
    Reading { wall: wall(), steady: eggs_wire::boot_time() }
}

/// Time for timers and for how old something is. It begins at the wall clock's time and then runs evenly, whatever
/// happens to that clock. A hybrid logical clock would not do: it stands still for as long as another host's clock was
/// ahead.
#[derive(Debug, Clone, Copy)]
pub struct Stopwatch {
    base: Time,
    started: Instant,
}

impl Stopwatch {
    pub fn start() -> Stopwatch {
        Stopwatch { base: wall(), started: Instant::now() }
    }

    /// Never goes back.
    pub fn now(&self) -> Time {
        self.base.saturating_add(self.started.elapsed())
    }
}
