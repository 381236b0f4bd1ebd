//! Traffic and space over time, as the registry has recorded them.

use std::time::Duration;

use eggs_proto::{Time, pb, traffic};

use crate::error::Result;
use crate::{Client, Program};

/// How far a [`ClusterHistory`] reaches back.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum HistoryRange {
    /// In steps of 15 s. It begins again when the registry gets another leader, or restarts.
    Hour,
    /// 31 days in steps of an hour. It is durable, but for the last minute of traffic.
    Month,
}

/// The traffic and the space of a cluster, step by step until now.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct ClusterHistory {
    /// The beginning of the first step.
    pub start: Time,
    pub step: Duration,
    /// One for each step, the oldest first. `None`: nothing was recorded, as while the cluster did not run.
    pub samples: Vec<Option<HistorySample>>,
    /// All samples as one, with the latest usage.
    pub total: HistorySample,
    /// Only of the month, and only with a day of history.
    pub forecast: Option<Forecast>,
}

/// What the daemons have counted in a time.
#[derive(Debug, Clone, Copy, PartialEq)]
#[non_exhaustive]
pub struct HistorySample {
    /// How much of the time was recorded. Divide by this for a rate.
    pub covered: Duration,
    /// Of blocks on disks, with parity and repairs. Tiny files are stored with their metadata, and do not count.
    pub read_bytes: u64,
    pub written_bytes: u64,
    /// The same for buckets.
    pub cloud_read_bytes: u64,
    pub cloud_written_bytes: u64,
    /// Requests to shards and coordinator, and requests that read or write blocks.
    pub metadata_requests: u64,
    pub block_requests: u64,
    /// The slowest 1 % of them took longer than this within their daemons. `None` without requests.
    pub metadata_p99: Option<Duration>,
    pub block_p99: Option<Duration>,
    /// Of the clients that [report their activity](Client::report_activity).
    pub cache: CacheUse,
    /// At the end of the time.
    pub usage: Option<DiskUsage>,
}

/// What caches have answered.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct CacheUse {
    /// Reads that the cache of the client's host had, and those that were fetched for it.
    pub hits: u64,
    pub misses: u64,
    pub hit_bytes: u64,
    /// Read from the caches of other hosts.
    pub peer_bytes: u64,
}

/// The sums over all disks, with parity.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct DiskUsage {
    pub used_bytes: u64,
    pub capacity_bytes: u64,
    pub available_bytes: u64,
    /// In the cluster's buckets, beside the disks.
    pub cloud_bytes: u64,
}

/// How the used space of all disks together develops.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Forecast {
    /// `None`: it has no clear trend upwards, or the disks last for more than ten years.
    pub full_in: Option<Duration>,
    /// 0 without `full_in`.
    pub bytes_per_day: u64,
    /// The length of the history that this goes by.
    pub based_on: Duration,
}

/// What the clients with one user, host and name have done in about the last hour.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct BusyClient {
    pub host: String,
    pub program: Program,
    /// `None` in an open cluster.
    pub user: Option<String>,
    /// To shards, coordinator and disks.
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
    /// More steps than any range has. It bounds what a wrong answer can allocate.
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
    /// The traffic and the space of the whole cluster.
    pub async fn cluster_history(&self, range: HistoryRange) -> Result<ClusterHistory> {
        let read = pb::ReadSamples { month: range == HistoryRange::Month };
        self.shared.ask_registry(read).await.map(ClusterHistory::from_wire)
    }

    /// Up to 256 clients that have [reported](Self::report_activity) in about the last hour, those with the most requests first. A closed
    /// cluster answers only admins.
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
