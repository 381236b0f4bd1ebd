//! Traffic and space over time, as the registry has recorded them.

use std::time::Duration;

use eggs_proto::{Time, pb, traffic};

use crate::error::Result;
use crate::{Client, Program};

/// How far a [`ClusterHistory`] reaches back.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum HistoryRange {
    /// The last hour, in steps of 15 s. This history is reset when the registry changes leader or restarts.
    Hour,
    /// The last 31 days, in steps of an hour. This history is durable, except for the last minute of traffic.
    Month,
}

/// A time series of a cluster's traffic and space usage, up to the present.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct ClusterHistory {
    /// The beginning of the first step.
    pub start: Time,
    pub step: Duration,
    /// One sample per step, oldest first. A sample is `None` if nothing was recorded, for example while the
    /// cluster was not running.
    pub samples: Vec<Option<HistorySample>>,
    /// The sum of all samples, with the latest usage.
    pub total: HistorySample,
    /// Forecast of space usage. Only present for the month range, and once there is a day of history.
    pub forecast: Option<Forecast>,
}

/// The daemons' counters for one time interval.
#[derive(Debug, Clone, Copy, PartialEq)]
#[non_exhaustive]
pub struct HistorySample {
    /// How much of the interval was recorded. Divide a counter by this duration to get a rate.
    pub covered: Duration,
    /// Bytes of blocks read from disks, including parity and repairs. Tiny files are stored with their
    /// metadata, and do not count.
    pub read_bytes: u64,
    pub written_bytes: u64,
    /// Bytes of blocks read from cloud buckets.
    pub cloud_read_bytes: u64,
    pub cloud_written_bytes: u64,
    /// Number of requests to the shards and the coordinator. `block_requests` counts the requests that read
    /// or write blocks.
    pub metadata_requests: u64,
    pub block_requests: u64,
    /// The 99th percentile latency of metadata requests, measured in the daemons. `None` if there were no
    /// requests.
    pub metadata_p99: Option<Duration>,
    pub block_p99: Option<Duration>,
    /// Cache statistics of the clients that [report their activity](Client::report_activity).
    pub cache: CacheUse,
    /// Space usage at the end of the interval.
    pub usage: Option<DiskUsage>,
}

/// Cache statistics.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct CacheUse {
    /// Number of reads served by the cache on the client's host. `misses` counts the reads that had to be
    /// fetched.
    pub hits: u64,
    pub misses: u64,
    pub hit_bytes: u64,
    /// Bytes read from the caches of other hosts.
    pub peer_bytes: u64,
}

/// Space usage summed over all disks, including parity.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct DiskUsage {
    pub used_bytes: u64,
    pub capacity_bytes: u64,
    pub available_bytes: u64,
    /// Bytes stored in the cluster's cloud buckets, in addition to the disks.
    pub cloud_bytes: u64,
}

/// Forecast of the total used space of all disks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Forecast {
    /// Estimated time until the disks are full. `None` if usage has no clear upward trend, or the disks will
    /// last more than ten years.
    pub full_in: Option<Duration>,
    /// Daily growth of the used space. 0 if `full_in` is `None`.
    pub bytes_per_day: u64,
    /// The length of the history that the forecast is based on.
    pub based_on: Duration,
}

/// The combined activity, over about the last hour, of the clients with the same user, host and name.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct BusyClient {
    pub host: String,
    pub program: Program,
    /// The user's name, or `None` in an open cluster.
    pub user: Option<String>,
    /// Number of requests to the shards, the coordinator and the disks.
    pub requests: u64,
    pub read_bytes: u64,
    pub written_bytes: u64,
    pub cache: CacheUse,
}

impl CacheUse {
    fn from_wire(cache: Option<pb::CacheTraffic>) -> CacheUse {
        let pb::CacheTraffic { hits, misses, hit_bytes, peer_bytes } = cache.unwrap_or_default();
        CacheUse { hits, misses, hit_bytes, peer_bytes }
    }
}

impl HistorySample {
    fn from_wire(sample: pb::Sample) -> HistorySample {
        let counts = sample.traffic.unwrap_or_default();
        let usage = |pb::Usage { used_bytes, capacity_bytes, available_bytes, cloud_bytes }| DiskUsage {
            used_bytes,
            capacity_bytes,
            available_bytes,
            cloud_bytes,
        };
        HistorySample {
            covered: Duration::from_micros(sample.covered_us),
            read_bytes: counts.read_bytes,
            written_bytes: counts.written_bytes,
            cloud_read_bytes: counts.cloud_read_bytes,
            cloud_written_bytes: counts.cloud_written_bytes,
            metadata_requests: traffic::requests(&counts.metadata_latencies),
            block_requests: traffic::requests(&counts.block_latencies),
            metadata_p99: traffic::p99(&counts.metadata_latencies),
            block_p99: traffic::p99(&counts.block_latencies),
            cache: CacheUse::from_wire(counts.cache),
            usage: sample.usage.map(usage),
        }
    }
}

impl ClusterHistory {
    /// Maximum number of steps, which is more than any range has. Limits the memory that an invalid reply can
    /// make the client allocate.
    const STEPS_MAX: u32 = 10_000;

    fn from_wire(reply: pb::Samples) -> ClusterHistory {
        let start = Time(reply.start);
        let step = Duration::from_secs(reply.step_seconds.max(1).into());
        let mut samples = vec![None; reply.steps.min(Self::STEPS_MAX) as usize];
        let mut total = pb::Sample::default();
        for sample in reply.samples.into_iter().filter(|sample| sample.covered_us > 0) {
            let index = Time(sample.start).since(start).as_secs() / step.as_secs();
            if let Some(place) = samples.get_mut(index as usize) {
                total.add(&sample);
                *place = Some(HistorySample::from_wire(sample));
            }
        }
        let forecast = reply.forecast.map(|forecast| Forecast {
            full_in: (forecast.bytes_per_day > 0).then(|| Duration::from_secs(forecast.full_in_seconds)),
            bytes_per_day: forecast.bytes_per_day,
            based_on: Duration::from_secs(forecast.based_on_seconds),
        });
        ClusterHistory { start, step, samples, total: HistorySample::from_wire(total), forecast }
    }
}

/// # Administration: history
impl Client {
    /// Returns the history of the whole cluster's traffic and space usage.
    pub async fn cluster_history(&self, range: HistoryRange) -> Result<ClusterHistory> {
        let read = pb::ReadSamples { month: range == HistoryRange::Month };
        self.shared.ask_registry(read).await.map(ClusterHistory::from_wire)
    }

    /// Returns up to 256 clients that have [reported](Self::report_activity) in about the last hour, in
    /// descending order of requests. In a closed cluster, only admins may call this.
    pub async fn busiest_clients(&self) -> Result<Vec<BusyClient>> {
        let list = self.shared.ask_registry(pb::ListActivity { last_hour: true }).await?;
        let client = |sum: pb::Activity| BusyClient {
            host: sum.host,
            program: if sum.is_mount { Program::Mount(sum.name) } else { Program::Named(sum.name) },
            user: Some(sum.user).filter(|user| !user.is_empty()),
            requests: sum.metadata_requests.saturating_add(sum.block_requests),
            read_bytes: sum.bytes_read,
            written_bytes: sum.bytes_written,
            cache: CacheUse::from_wire(sum.cache),
        };
        Ok(list.activities.into_iter().map(client).collect())
    }
}
