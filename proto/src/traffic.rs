//! Arithmetic on counts of traffic, and the buckets in which latencies are counted.
//!
//! Buckets can be added up over daemons and over time, which percentiles cannot. There are two for each power
//! of two, so a percentile is known to within a half at worst. Samples store them, so their bounds must not
//! change.

use std::time::Duration;

use crate::pb;

/// The first bucket has all latencies below 24 µs, and the last one all from 50 s on.
pub const LATENCY_BUCKETS: usize = 44;
const FIRST_POWER: u32 = 4;

/// Returns the bucket that counts a request with this latency.
pub fn latency_bucket(latency: Duration) -> usize {
    let micros = latency.as_micros().max(1 << FIRST_POWER);
    let power = micros.ilog2();
    let upper_half = (micros >> (power - 1)) as usize & 1;
    (2 * (power - FIRST_POWER) as usize + upper_half).min(LATENCY_BUCKETS - 1)
}

fn lower_bound_us(bucket: usize) -> u64 {
    (2 + bucket as u64 % 2) << (bucket as u32 / 2 + FIRST_POWER - 1)
}

/// Returns the number of requests in all buckets.
pub fn requests(latencies: &[u64]) -> u64 {
    latencies.iter().take(LATENCY_BUCKETS).fold(0, |sum, &count| sum.saturating_add(count))
}

/// Returns the 99th percentile latency, or `None` if there were no requests.
pub fn p99(latencies: &[u64]) -> Option<Duration> {
    let mut rank = requests(latencies) as f64 * 0.99;
    for (bucket, &count) in latencies.iter().enumerate().take(LATENCY_BUCKETS) {
        if count > 0 && rank <= count as f64 {
            let low = lower_bound_us(bucket);
            let high = lower_bound_us(bucket + 1);
            return Some(Duration::from_micros(low + ((high - low) as f64 * rank / count as f64) as u64));
        }
        rank -= count as f64;
    }
    None
}

impl pb::CacheTraffic {
    /// Adds the counts of `other`; saturates.
    pub fn add(&mut self, other: &pb::CacheTraffic) {
        self.combine(other, u64::saturating_add);
    }

    /// Subtracts the counts of `earlier`, saturating at 0.
    pub fn subtract(&mut self, earlier: &pb::CacheTraffic) {
        self.combine(earlier, u64::saturating_sub);
    }

    fn combine(&mut self, other: &pb::CacheTraffic, with: fn(u64, u64) -> u64) {
        self.hits = with(self.hits, other.hits);
        self.misses = with(self.misses, other.misses);
        self.hit_bytes = with(self.hit_bytes, other.hit_bytes);
        self.peer_bytes = with(self.peer_bytes, other.peer_bytes);
    }
}

impl pb::Traffic {
    /// Adds the counts of `other`; saturates.
    pub fn add(&mut self, other: &pb::Traffic) {
        self.combine(other, u64::saturating_add);
    }

    /// Subtracts the counts of `earlier`, saturating at 0.
    pub fn subtract(&mut self, earlier: &pb::Traffic) {
        self.combine(earlier, u64::saturating_sub);
    }

    fn combine(&mut self, other: &pb::Traffic, with: fn(u64, u64) -> u64) {
        self.read_bytes = with(self.read_bytes, other.read_bytes);
        self.written_bytes = with(self.written_bytes, other.written_bytes);
        self.cloud_read_bytes = with(self.cloud_read_bytes, other.cloud_read_bytes);
        self.cloud_written_bytes = with(self.cloud_written_bytes, other.cloud_written_bytes);
        for (ours, theirs) in [
            (&mut self.metadata_latencies, &other.metadata_latencies),
            (&mut self.block_latencies, &other.block_latencies),
        ] {
            ours.resize(ours.len().max(theirs.len()).min(LATENCY_BUCKETS), 0);
            ours.iter_mut().zip(theirs).for_each(|(ours, &theirs)| *ours = with(*ours, theirs));
        }
        if let Some(cache) = &other.cache {
            self.cache.get_or_insert_default().combine(cache, with);
        }
    }
}

impl pb::Sample {
    /// Adds a sample that covers a later part of the same sampling interval, or a later interval.
    pub fn add(&mut self, later: &pb::Sample) {
        self.covered_us = self.covered_us.saturating_add(later.covered_us);
        if let Some(traffic) = &later.traffic {
            self.traffic.get_or_insert_default().add(traffic);
        }
        self.usage = later.usage.or(self.usage);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_latency_lies_within_its_bucket() {
        for bucket in 0..LATENCY_BUCKETS {
            for micros in [lower_bound_us(bucket), lower_bound_us(bucket + 1) - 1] {
                assert_eq!(latency_bucket(Duration::from_micros(micros)), bucket, "{micros} µs");
            }
        }
        assert_eq!([0, 1, 2, 43].map(lower_bound_us), [16, 24, 32, 50_331_648]);
        assert_eq!([Duration::ZERO, Duration::MAX].map(latency_bucket), [0, LATENCY_BUCKETS - 1]);
    }

    #[test]
    fn p99_reflects_slowest_one_percent() {
        let with_slow = |slow: u64| {
            let mut latencies = [0; LATENCY_BUCKETS];
            latencies[latency_bucket(Duration::from_millis(1))] = 1000 - slow;
            latencies[latency_bucket(Duration::from_millis(100))] = slow;
            p99(&latencies).unwrap().as_millis()
        };
        assert_eq!(with_slow(9), 1);
        assert!((98..132).contains(&with_slow(11)));
        assert_eq!(p99(&[0, 0]), None);
        assert!(p99(&[u64::MAX; 1000]).is_some());
    }
}
