//! Schedules ticks: one at a time, or several in a batch while the host is idle.
//!
//! The driver supplies the time, which may start at any value but must be monotonic.

use std::time::Duration;

use crate::replicas::TICK;

/// Tells the code that drives a [`Replicas`](crate::Replicas) when the next timer tick is due.
#[derive(Debug, Clone, Copy)]
pub struct Ticks {
    /// The time at which the next tick is due.
    next: Duration,
    /// The number of ticks that will have passed at `next`: one, or more while the host is idle.
    left: u64,
}

impl Ticks {
    /// Creates a schedule whose first tick is due after a whole [`TICK`].
    pub fn new(now: Duration) -> Ticks {
        Ticks { next: now + TICK, left: 1 }
    }

    /// Returns when the host should tick next.
    pub fn next(&self) -> Duration {
        self.next
    }

    /// Sets the number of ticks that may pass in one batch
    /// ([`Replicas::rest_ticks`](crate::Replicas::rest_ticks)). An idle period that has already begun
    /// continues, unless `ticks` is 1.
    pub fn plan(&mut self, ticks: u64) {
        match (self.left, ticks) {
            (1, 2..) => {
                self.next += whole(ticks - 1);
                self.left = ticks;
            }
            // The host was woken from an idle period. Return to single ticks, without restarting the tick
            // interval that is in progress.
            (2.., ..2) => {
                self.next = self.next.saturating_sub(whole(self.left - 1));
                self.left = 1;
            }
            _ => {}
        }
    }

    /// Returns the number of ticks that have passed in an idle period. Give them to the host
    /// ([`Replicas::pass`](crate::Replicas::pass)) before any messages that arrived in the meantime, because
    /// those messages are newer. Otherwise a store that just sent a message would seem silent, and a leader's
    /// lease would end too early. The last tick is left to [`Replicas::tick`](crate::Replicas::tick).
    pub fn gone_by(&mut self, now: Duration) -> u64 {
        let left = self.next.saturating_sub(now).as_nanos().div_ceil(TICK.as_nanos());
        let left = u64::try_from(left).unwrap_or(u64::MAX).clamp(1, self.left);
        let gone = self.left - left;
        self.left = left;
        gone
    }

    /// Whether the host should tick now.
    pub fn is_due(&self, now: Duration) -> bool {
        self.left == 1 && now >= self.next
    }
}

fn whole(ticks: u64) -> Duration {
    TICK.saturating_mul(u32::try_from(ticks).unwrap_or(u32::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(milliseconds: u64) -> Duration {
        Duration::from_millis(milliseconds)
    }

    #[test]
    fn idle_host_batches_several_ticks() {
        let mut ticks = Ticks::new(at(0));
        assert!(!ticks.is_due(at(99)) && ticks.is_due(at(100)));
        ticks.plan(3);
        assert_eq!((ticks.next(), ticks.left), (at(300), 3));
        ticks.plan(2);
        assert_eq!(ticks.next(), at(300), "it goes on");
        assert_eq!(ticks.gone_by(at(300)), 2);
        assert!(ticks.is_due(at(300)));
    }

    #[test]
    fn waking_from_idle_keeps_the_tick_schedule() {
        let mut ticks = Ticks::new(at(0));
        ticks.plan(3);
        assert_eq!(ticks.gone_by(at(99)), 0);
        assert_eq!(ticks.gone_by(at(100)), 1);
        assert_eq!(ticks.gone_by(at(150)), 0, "told once");
        ticks.plan(1);
        assert_eq!(ticks.next(), at(200));
        assert!(!ticks.is_due(at(150)) && ticks.is_due(at(200)));
    }

    #[test]
    fn interrupted_idle_periods_lose_no_ticks() {
        let mut ticks = Ticks::new(at(0));
        let mut passed = 0;
        for now in (10..10_000).step_by(10).map(at) {
            ticks.plan(3);
            passed += ticks.gone_by(now);
            ticks.plan(1);
            if ticks.is_due(now) {
                passed += 1;
                ticks = Ticks::new(now);
            }
        }
        assert_eq!(passed, 99);
    }

    #[test]
    fn stalled_host_does_not_replay_missed_ticks() {
        let mut ticks = Ticks::new(at(0));
        ticks.plan(3);
        assert_eq!(ticks.gone_by(at(60_000)), 2, "what was to be passed, no more");
        assert!(ticks.is_due(at(60_000)));
    }
}
