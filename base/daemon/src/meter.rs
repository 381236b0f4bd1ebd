//! Counts the traffic of one service for its heartbeats. The registry keeps a history of the totals.
//!
//! The Prometheus recorder is unsuitable for this, because all services in a process share it, and it can
//! only be read as text.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use eggs_proto::pb;
use eggs_proto::traffic::{LATENCY_BUCKETS, latency_bucket};

/// Traffic counters since the service started.
#[derive(Debug, Default)]
pub struct Meter {
    pub read_bytes: Count,
    pub written_bytes: Count,
    pub cloud_read_bytes: Count,
    pub cloud_written_bytes: Count,
    pub metadata: Latencies,
    pub blocks: Latencies,
}

#[derive(Debug, Default)]
pub struct Count(AtomicU64);

#[derive(Debug)]
pub struct Latencies([Count; LATENCY_BUCKETS]);

impl Count {
    pub fn add(&self, amount: u64) {
        self.0.fetch_add(amount, Relaxed);
    }

    fn get(&self) -> u64 {
        self.0.load(Relaxed)
    }
}

impl Default for Latencies {
    fn default() -> Latencies {
        Latencies(std::array::from_fn(|_| Count::default()))
    }
}

impl Latencies {
    /// Records the latency of a completed request.
    pub fn record(&self, latency: Duration) {
        self.0[latency_bucket(latency)].add(1);
    }

    /// Returns the bucket counts, without trailing empty buckets.
    fn counts(&self) -> Vec<u64> {
        let used = self.0.iter().rposition(|count| count.get() > 0).map_or(0, |last| last + 1);
        self.0[..used].iter().map(Count::get).collect()
    }
}

impl Meter {
    /// Returns the current counters in the form that a heartbeat carries.
    pub fn traffic(&self) -> pb::Traffic {
        pb::Traffic {
            read_bytes: self.read_bytes.get(),
            written_bytes: self.written_bytes.get(),
            cloud_read_bytes: self.cloud_read_bytes.get(),
            cloud_written_bytes: self.cloud_written_bytes.get(),
            metadata_latencies: self.metadata.counts(),
            block_latencies: self.blocks.counts(),
            cache: None,
        }
    }
}
