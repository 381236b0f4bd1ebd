//! Rate limits: bytes per second, and a share of the disks' time (JA-6).

use std::time::Duration;

use eggs_proto::Time;

/// The burst allowed after an idle period, as a duration at the full rate. It is short enough to go
/// unnoticed, and long enough for one block.
const BURST: Duration = Duration::from_secs(1);
const NS: u128 = 1_000_000_000;

/// A token bucket whose tokens are bytes that may be moved.
///
/// A request larger than the bucket is admitted when the bucket is full enough, and paid for afterwards. A
/// block larger than one second's bytes therefore still gets through.
#[derive(Debug, Clone)]
pub struct Throttle {
    /// The rate limit, or 0 for no limit.
    bytes_per_second: u64,
    /// The time by which the rate limit will have covered all bytes reserved so far.
    paid_until: Time,
}

impl Throttle {
    /// Creates a throttle. A `bytes_per_second` of 0 means no limit.
    pub fn new(bytes_per_second: u64) -> Throttle {
        Throttle { bytes_per_second, paid_until: Time(0) }
    }

    pub fn bytes_per_second(&self) -> u64 {
        self.bytes_per_second
    }

    /// Changes the rate. Bytes that were already taken stay charged.
    pub fn set_rate(&mut self, bytes_per_second: u64) {
        self.bytes_per_second = bytes_per_second;
    }

    /// Reserves `bytes`, and returns how long to wait before moving them.
    pub fn take(&mut self, bytes: u64, now: Time) -> Duration {
        if self.bytes_per_second == 0 {
            return Duration::ZERO;
        }
        let earliest = Time(now.0.saturating_sub(nanos(BURST)));
        let from = self.paid_until.max(earliest);
        let costs = u128::from(bytes) * NS / u128::from(self.bytes_per_second);
        self.paid_until = Time(from.0.saturating_add(u64::try_from(costs).unwrap_or(u64::MAX)));
        from.since(now)
    }

    /// Refunds bytes that were reserved but not moved.
    pub fn give_back(&mut self, bytes: u64) {
        let costs = u128::from(bytes) * NS / u128::from(self.bytes_per_second.max(1));
        let costs = u64::try_from(costs).unwrap_or(u64::MAX);
        self.paid_until = Time(self.paid_until.0.saturating_sub(costs));
    }
}

fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

/// Returns how long to leave the disks idle after they were busy for `busy`, so that the janitor uses at most
/// `percent` of their time. Values of 100 or more mean no pause, and 0 counts as 1.
pub fn rest_after(busy: Duration, percent: u32) -> Duration {
    let percent = percent.clamp(1, 100);
    busy.saturating_mul(100 - percent) / percent
}

/// Returns whether repair should yield to users, based on the bytes requested from a host during `time`
/// (JA-18). Repair does not delay users who request far less than repair gets, or almost nothing.
pub fn are_users_busy(users_bytes: u64, upkeep_bytes: u64, time: Duration) -> bool {
    const BYTES_PER_SECOND_MIN: f64 = 500_000.0;
    const MAINTENANCE_FACTOR: u64 = 10;
    users_bytes as f64 >= BYTES_PER_SECOND_MIN * time.as_secs_f64()
        && users_bytes >= upkeep_bytes / MAINTENANCE_FACTOR
}

/// Returns how long the remaining bytes take at this rate, or `None` if the rate is zero.
pub fn time_left(bytes_left: u64, bytes_per_second: u64) -> Option<Duration> {
    (bytes_per_second > 0).then(|| Duration::from_secs(bytes_left.div_ceil(bytes_per_second)))
}

/// A moving average of bytes or entries per second. Half of its weight comes from the last `HALF_LIFE`
/// seconds.
#[derive(Debug, Clone, Default)]
pub struct Rate {
    amount: f64,
    seconds: f64,
    at: Time,
    is_steady: bool,
    quiet_seconds: f64,
}

const HALF_LIFE: f64 = 5.0;
const STEADY_HALF_LIFE: f64 = 120.0;
/// A long-term (steady) rate is reported as 0 until it covers this many seconds, since the first results
/// arrive late.
const STEADY_SECONDS_MIN: f64 = 9.0;

impl Rate {
    /// Creates a rate that is measured from `now`.
    pub fn new(now: Time) -> Rate {
        Rate { at: now, ..Rate::default() }
    }

    /// Creates a rate that is averaged over minutes, for work that finishes in bursts. The rate resets after
    /// two minutes without progress.
    pub fn steady(now: Time) -> Rate {
        Rate { is_steady: true, ..Rate::new(now) }
    }

    pub fn add(&mut self, amount: u64, now: Time) {
        let passed = now.since(self.at).as_secs_f64();
        self.quiet_seconds = if amount == 0 { self.quiet_seconds + passed } else { 0.0 };
        let half_life = if self.is_steady { STEADY_HALF_LIFE } else { HALF_LIFE };
        let keep = if self.quiet_seconds > STEADY_HALF_LIFE { 0.0 } else { 0.5f64.powf(passed / half_life) };
        self.amount = self.amount * keep + amount as f64;
        self.seconds = self.seconds * keep + passed;
        self.at = self.at.max(now);
    }

    pub fn per_second(&mut self, now: Time) -> u64 {
        self.add(0, now);
        let seconds_min = if self.is_steady { STEADY_SECONDS_MIN } else { 0.0 };
        if self.seconds > seconds_min { (self.amount / self.seconds) as u64 } else { 0 }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const SECOND: u64 = 1_000_000_000;

    #[test]
    fn repair_yields_only_to_heavy_user_traffic() {
        for (users_mb, upkeep_mb, expected) in
            [(0, 0, false), (2, 0, false), (20, 0, true), (20, 100, true), (20, 1000, false)]
        {
            assert_eq!(are_users_busy(users_mb << 20, upkeep_mb << 20, Duration::from_secs(10)), expected);
        }
    }

    #[test]
    fn oversized_request_is_admitted_and_charged_afterwards() {
        let mut throttle = Throttle::new(1000);
        assert_eq!(throttle.take(10_000, Time(100 * SECOND)), Duration::ZERO);
        assert_eq!(throttle.take(1, Time(100 * SECOND)), Duration::from_secs(9));
        throttle.give_back(9000);
        assert_eq!(
            throttle.take(1, Time(100 * SECOND)),
            Duration::from_millis(1),
            "what was not moved costs nothing"
        );
        let mut free = Throttle::new(0);
        assert_eq!(free.take(u64::MAX, Time(0)), Duration::ZERO);
    }

    #[test]
    fn pause_limits_the_share_of_disk_time() {
        assert_eq!(rest_after(Duration::from_secs(1), 50), Duration::from_secs(1));
        assert_eq!(rest_after(Duration::from_secs(1), 20), Duration::from_secs(4));
        assert_eq!(rest_after(Duration::from_secs(1), 100), Duration::ZERO);
        assert_eq!(rest_after(Duration::from_secs(1), 0), Duration::from_secs(99));
    }

    #[test]
    fn rate_decays_without_progress() {
        let mut rate = Rate::new(Time(0));
        for second in 1..=100 {
            rate.add(1000, Time(second * SECOND));
        }
        assert!(rate.per_second(Time(100 * SECOND)).abs_diff(1000) < 10);
        assert!(rate.per_second(Time(160 * SECOND)) < 10);
        assert_eq!(time_left(1001, 1000), Some(Duration::from_secs(2)));
        assert_eq!(time_left(1, 0), None);
    }

    #[test]
    fn a_steady_rate_does_not_follow_bursts() {
        let mut rate = Rate::steady(Time(0));
        for second in 1..=600 {
            let now = Time(second * SECOND);
            rate.add(if second % 30 == 0 { 30_000 } else { 0 }, now);
            assert!(second < 120 || rate.per_second(now).abs_diff(1000) < 250, "after {second} s");
        }
        assert_eq!(rate.per_second(Time(730 * SECOND)), 0);
    }

    proptest! {
        /// JA-6: the bytes started in any period are at most what the rate allows for it, plus a burst and
        /// the last request.
        #[test]
        fn throttle_never_exceeds_the_rate(
            takes in prop::collection::vec((1u64..5000, 0u64..3 * SECOND), 1..60), rate in 1u64..10_000,
        ) {
            let mut throttle = Throttle::new(rate);
            let mut now = 1000 * SECOND;
            let mut started: Vec<(u64, u64)> = Vec::new();
            for (bytes, pause) in takes {
                now += pause;
                let wait = u64::try_from(throttle.take(bytes, Time(now)).as_nanos()).unwrap();
                started.push((now + wait, bytes));
            }
            for from in 0..started.len() {
                for to in from + 1..started.len() {
                    let moved: u64 = started[from..to].iter().map(|(_, bytes)| bytes).sum();
                    let passed = started[to - 1].0 - started[from].0;
                    let largest = started[from..to].iter().map(|(_, bytes)| *bytes).max().unwrap();
                    let allowed = (u128::from(passed) * u128::from(rate) / NS) as u64 + rate + largest + (to - from) as u64;
                    prop_assert!(moved <= allowed, "{moved} bytes, {allowed} allowed");
                }
            }
        }
    }
}
