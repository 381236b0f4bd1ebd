//! Turns the count of a shard's requests, which its leader reports, into a rate that ignores bursts.

use std::time::Duration;

use eggs_proto::{Time, pb};

/// Length of a measurement period. The reported rate is the lower of the last two periods.
const PERIOD: Duration = Duration::from_secs(60);
/// Lower rates count as zero, so that the map of a quiet cluster does not change.
const RATE_MIN: u64 = 10;

/// The request rate of one leader in one term.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ShardRequestRate {
    /// When the current period began. `requests` is the count at that time.
    began: Time,
    requests: u64,
    /// Requests per second in the last two periods.
    rates: [u64; 2],
    /// The busiest directory when the last period ended, or 0.
    pub(crate) directory: u64,
}

impl ShardRequestRate {
    pub(crate) fn new(led: &pb::LedGroup, now: Time) -> ShardRequestRate {
        ShardRequestRate { began: now, requests: led.requests, rates: [0; 2], directory: 0 }
    }

    /// Updates the rate with a later report from the same leader.
    pub(crate) fn next(self, led: &pb::LedGroup, now: Time) -> ShardRequestRate {
        let passed = now.since(self.began);
        if passed < PERIOD {
            return self;
        }
        let rate = led.requests.saturating_sub(self.requests) / passed.as_secs();
        ShardRequestRate {
            rates: [self.rates[1], rate],
            directory: led.busiest_directory,
            ..ShardRequestRate::new(led, now)
        }
    }

    pub(crate) fn per_second(&self) -> u64 {
        let rate = self.rates[0].min(self.rates[1]);
        if rate < RATE_MIN { 0 } else { rate }
    }
}
