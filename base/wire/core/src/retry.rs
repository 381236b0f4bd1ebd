//! Backoff between retries.

use std::time::Duration;

/// The pause before the first retry, which is about as long as a round trip that includes an fsync.
pub const PAUSE_MIN: Duration = Duration::from_millis(4);
/// Longest pause, so that a restarted daemon or a new leader is found within this time.
pub const PAUSE_MAX: Duration = Duration::from_millis(250);

/// Exponential backoff with jitter ("equal jitter": half of the pause is fixed, half random), so that many
/// clients that failed together do not come back together.
#[derive(Debug, Clone)]
pub struct Backoff {
    first: Duration,
    longest: Duration,
    attempts: u32,
}

impl Default for Backoff {
    fn default() -> Backoff {
        Backoff::between(PAUSE_MIN, PAUSE_MAX)
    }
}

impl Backoff {
    /// Creates a backoff whose pauses double from `first` up to `longest`.
    pub fn between(first: Duration, longest: Duration) -> Backoff {
        Backoff { first, longest, attempts: 0 }
    }

    /// Returns the pause before the next retry. `entropy` is any random number.
    pub fn pause(&mut self, entropy: u64) -> Duration {
        let doubled = self.first.saturating_mul(1 << self.attempts.min(20));
        self.attempts = self.attempts.saturating_add(1);
        let half = doubled.min(self.longest) / 2;
        half + half.mul_f64((entropy >> 11) as f64 / (1u64 << 53) as f64)
    }

    /// The number of failures so far.
    pub fn attempts(&self) -> u32 {
        self.attempts
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_grow_to_a_bound() {
        let mut backoff = Backoff::default();
        for attempt in 0..100 {
            let longest = PAUSE_MIN.saturating_mul(1 << attempt.min(20)).min(PAUSE_MAX);
            let pause = backoff.pause(if attempt % 2 == 0 { 0 } else { u64::MAX });
            assert!(pause >= longest / 2 && pause <= longest, "{attempt}: {pause:?}");
        }
        assert_eq!(backoff.attempts(), 100);
    }
}
