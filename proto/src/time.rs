//! Timestamps and the clocks that produce them.

use std::fmt;
use std::time::Duration;

/// Nanoseconds since the Unix epoch from a hybrid logical clock (Kulkarni et al., 2014): never goes
/// back on a shard, carried in every request and reply. 0 is "unset".
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Time(pub u64);

impl Time {
    pub const ZERO: Time = Time(0);
    pub const MAX: Time = Time(u64::MAX);

    /// Returns the time one nanosecond later, saturating at the maximum.
    #[must_use]
    pub fn next(self) -> Time {
        Time(self.0.saturating_add(1))
    }

    #[must_use]
    pub fn saturating_add(self, duration: Duration) -> Time {
        Time(self.0.saturating_add(u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)))
    }

    #[must_use]
    pub fn saturating_sub(self, duration: Duration) -> Time {
        Time(self.0.saturating_sub(u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)))
    }

    /// Returns the time elapsed since `earlier`, or zero if `earlier` is later than `self`.
    pub fn since(self, earlier: Time) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }

    pub fn is_unset(self) -> bool {
        self.0 == 0
    }
}

impl fmt::Debug for Time {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}ns", self.0)
    }
}

/// A calendar date and time of day, in nanoseconds since the Unix epoch (ADR 0085).
///
/// Locks, logins and share links expire at a date. A [`Time`] is an instant, which orders changes. The two are
/// normally equal, but instants never go back, so they stay ahead after a wrong clock was corrected. Comparing
/// a lock with an instant could then end the lock early. [`pb::Calendar`](crate::pb::Calendar) converts
/// between them.
///
/// ```compile_fail
/// use eggs_proto::{Time, pb};
/// pb::VersionState::default().is_locked(Time(1));
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct Date(pub u64);

impl Date {
    /// Converts an instant to a date without applying the calendar's clock corrections. This is correct for a
    /// request or log entry that carries no date, because its leader found the two to be equal.
    pub fn uncorrected(instant: Time) -> Date {
        Date(instant.0)
    }

    /// Returns the same number as a [`Time`], for formatting and for already released functions that use that
    /// type.
    pub fn as_time(self) -> Time {
        Time(self.0)
    }

    #[must_use]
    pub fn saturating_add(self, duration: Duration) -> Date {
        Date(self.as_time().saturating_add(duration).0)
    }

    #[must_use]
    pub fn saturating_sub(self, duration: Duration) -> Date {
        Date(self.as_time().saturating_sub(duration).0)
    }

    /// Returns the time that has passed since `earlier`, or zero if that date is later.
    pub fn since(self, earlier: Date) -> Duration {
        self.as_time().since(earlier.as_time())
    }
}

/// A hybrid logical clock. It follows wall time, but never goes backwards or falls behind a time it has
/// observed.
///
/// The caller passes in the wall time. This type never reads a system clock.
#[derive(Debug, Clone, Default)]
pub struct HybridClock {
    last: Time,
}

impl HybridClock {
    /// Returns a time later than all times returned or observed so far, and as close to `wall` as that
    /// allows.
    pub fn now(&mut self, wall: Time) -> Time {
        self.last = wall.max(self.last.next());
        self.last
    }

    /// Advances the clock to a time seen in a message. Returns false and ignores the time if it is more than
    /// [`crate::limits::CLOCK_AHEAD_MAX`] ahead of `wall`, because a peer with a broken clock would otherwise
    /// push every clock into the future.
    pub fn observe(&mut self, seen: Time, wall: Time) -> bool {
        let accepted = seen <= self.last || seen <= wall.saturating_add(crate::limits::CLOCK_AHEAD_MAX);
        if accepted {
            self.last = self.last.max(seen);
        }
        accepted
    }

    /// Returns how far this clock is ahead of `wall`, either because peers advanced it or because the wall
    /// clock was set back.
    pub fn lead(&self, wall: Time) -> Duration {
        self.last.since(wall)
    }
}

/// A client's clock, which follows the servers' clocks. Requests carry the time received from servers, never
/// the client's own wall clock, so a wrong client clock cannot affect any other clock.
///
/// The `at` arguments are readings of a monotonic clock with an arbitrary origin.
#[derive(Debug, Clone, Copy, Default)]
pub struct ClientClock {
    heard: Time,
    /// The most recently received server time, and the local time at which it arrived.
    last: (Time, Duration),
}

impl ClientClock {
    /// Records the time carried by a reply.
    pub fn observe(&mut self, said: Time, at: Duration) {
        self.heard = self.heard.max(said);
        self.last = (said, at);
    }

    /// Returns the highest time received so far, or an unset time before the first reply. Request headers
    /// carry this time so that a request is ordered after everything the client has seen.
    pub fn heard(&self) -> Time {
        self.heard
    }

    /// Resets the clock after a server has rejected the highest time received, which must have come from a
    /// server with a wrong clock.
    pub fn forget(&mut self, said: Time, at: Duration) {
        (self.heard, self.last) = (said, (said, at));
    }

    /// Estimates the current cluster time. Returns `None` before the first reply.
    pub fn now(&self, at: Duration) -> Option<Time> {
        let (said, received_at) = self.last;
        let now = said.saturating_add(at.saturating_sub(received_at));
        (!self.heard.is_unset()).then_some(now.max(self.heard))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hybrid_clock_is_monotonic() {
        let mut clock = HybridClock::default();
        assert_eq!(clock.now(Time(100)), Time(100));
        assert_eq!(clock.now(Time(50)), Time(101));
        assert!(clock.observe(Time(500), Time(50)));
        assert_eq!(clock.now(Time(60)), Time(501));
        assert!(!clock.observe(Time(u64::MAX), Time(60)));
        assert_eq!(clock.now(Time(60)), Time(502));
        // A time that the clock issued itself is still accepted after the wall clock jumps back.
        let late = Time(u64::MAX / 2);
        assert_eq!(clock.now(late), late);
        assert!(clock.observe(late, Time(60)));
        assert_eq!(clock.lead(Time(60)).as_nanos(), u128::from(late.0) - 60);
        assert_eq!(clock.lead(Time::MAX), Duration::ZERO);
    }

    #[test]
    fn client_clock_follows_server_time() {
        let second = Duration::from_secs;
        let mut clock = ClientClock::default();
        assert_eq!((clock.heard(), clock.now(second(9))), (Time::ZERO, None));
        clock.observe(Time(100), second(10));
        assert_eq!(clock.now(second(10)), Some(Time(100)));
        assert_eq!(clock.now(second(12)), Some(Time(2_000_000_100)));
        assert_eq!(clock.heard(), Time(100), "what time it may be was not heard");
        // A reply from a server that is behind does not lower the highest time received.
        clock.observe(Time(40), second(13));
        assert_eq!((clock.heard(), clock.now(second(13))), (Time(100), Some(Time(100))));
        clock.observe(Time::MAX, second(14));
        clock.forget(Time(200), second(15));
        assert_eq!((clock.heard(), clock.now(second(15))), (Time(200), Some(Time(200))));
    }
}
