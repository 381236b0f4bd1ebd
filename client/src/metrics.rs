//! Client metrics: counters, and a tracing span for each request.
//!
//! The counters belong to the client, not to a global recorder. A program therefore gets them without
//! installing a recorder, and the clients of one process are counted separately.

use std::fmt::Write as _;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use eggs_proto::pb;
use futures_util::FutureExt as _;
use tracing::{Instrument as _, Span};

/// The upper bounds of the latency buckets: from a request served from memory to one that waits for an
/// election.
const BUCKETS_US: [u64; 13] =
    [250, 500, 1000, 2500, 5000, 10_000, 25_000, 50_000, 100_000, 250_000, 1_000_000, 2_500_000, 10_000_000];

/// An index into [`KINDS`].
#[derive(Debug, Clone, Copy)]
pub(crate) enum MeasuredRequestKind {
    ShardRead,
    ShardWrite,
    Coordinator,
    Registry,
    BlockFetch,
    BlockWrite,
    BlockCheck,
    BlockErase,
}

const KINDS: [&str; 8] = [
    "shard_read",
    "shard_write",
    "coordinator",
    "registry",
    "block_fetch",
    "block_write",
    "block_check",
    "block_erase",
];

/// A snapshot of the counters of a client and its clones ([`Client::metrics`](crate::Client::metrics)). The
/// counters only grow.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct Metrics {
    /// The metrics for each kind of request.
    pub requests: Vec<RequestMetrics>,
    /// Bytes fetched from disks, including parity and read-ahead. Tiny files are stored with their metadata,
    /// and do not count.
    pub block_bytes_read: u64,
    /// Bytes written to disks, with parity and copies.
    pub block_bytes_written: u64,
    /// Fetches that were late, so that other blocks were fetched too.
    pub hedges: u64,
    /// Reads that computed data from parity, because a block was late, damaged or unreachable.
    pub reconstructions: u64,
    pub cache: CacheMetrics,
    /// Lookups that were answered from memory because the cluster was offline
    /// ([`Client::answer_offline`](crate::Client::answer_offline)).
    pub offline_answers: u64,
}

/// A client's use of its [`Cache`](crate::Cache). All fields are 0 if the client has no cache.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct CacheMetrics {
    /// Reads of a span that the cache has answered.
    pub hits: u64,
    pub hit_bytes: u64,
    /// Reads of a span that missed the cache, and whose data was fetched in order to be cached.
    pub misses: u64,
    /// Reads that were also sent to the cluster, because the cache was slow.
    pub late: u64,
    pub written_bytes: u64,
    /// Bytes that were not written because the cache's disk did not keep up.
    pub dropped_bytes: u64,
    pub evicted_bytes: u64,
    /// Failures of the cache's disk.
    pub errors: u64,
    /// Chunks of files that [peers](crate::Client::use_peers) had cached. `peer_misses` counts the chunks
    /// that the peers had to fetch.
    pub peer_hits: u64,
    pub peer_misses: u64,
    /// Bytes read from peers, for both hits and misses.
    pub peer_bytes: u64,
    /// Chunks of files that a peer delivered late, or failed to deliver.
    pub peer_failures: u64,
    /// The size of the whole cache directory when it was last used. Unlike the counters, this and
    /// `capacity_bytes` may shrink.
    pub used_bytes: u64,
    pub capacity_bytes: u64,
}

/// The finished requests of one kind. A request that is cancelled, such as the loser of a hedge, does not
/// count.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct RequestMetrics {
    /// `shard_read`, `shard_write`, `coordinator`, `registry`, `block_fetch`, `block_write`, `block_check` or
    /// `block_erase`.
    pub kind: &'static str,
    /// The number of requests. Each counts once, however many operations or blocks it has and however often
    /// it is sent.
    pub count: u64,
    /// Requests that failed. An answer about a name, such as "no such file or directory", is not a failure.
    pub errors: u64,
    /// How often a request was sent again, to the same host or another one.
    pub retries: u64,
    /// The sum of all latencies, with retries.
    pub time: Duration,
    /// A cumulative histogram: latency bounds in ascending order, each with the number of requests that took
    /// at most that long.
    pub latencies: Vec<(Duration, u64)>,
}

impl Metrics {
    /// Renders the metrics in the Prometheus text format. All names begin with `eggs_client_`.
    pub fn to_prometheus(&self) -> String {
        let mut text = String::new();
        let mut family = |name: &str, kind: &str, help: &str, samples: Vec<String>| {
            let _ = writeln!(text, "# HELP eggs_client_{name} {help}\n# TYPE eggs_client_{name} {kind}");
            for sample in samples {
                let _ = writeln!(text, "eggs_client_{name}{sample}");
            }
        };
        let by_kind = |value: fn(&RequestMetrics) -> u64| -> Vec<String> {
            self.requests.iter().map(|of| format!("{{kind=\"{}\"}} {}", of.kind, value(of))).collect()
        };
        let one = |value: u64| vec![format!(" {value}")];
        let cache = &self.cache;
        for (name, help, samples) in [
            ("requests_total", "Finished requests.", by_kind(|of| of.count)),
            ("request_errors_total", "Requests that failed.", by_kind(|of| of.errors)),
            ("request_retries_total", "Times a request was sent again.", by_kind(|of| of.retries)),
            ("block_read_bytes_total", "Bytes fetched from disks.", one(self.block_bytes_read)),
            ("block_written_bytes_total", "Bytes written to disks.", one(self.block_bytes_written)),
            ("hedges_total", "Slow fetches for which alternative blocks were requested.", one(self.hedges)),
            ("reconstructions_total", "Reads that computed data from parity.", one(self.reconstructions)),
            ("cache_hits_total", "Reads served from the host's cache.", one(cache.hits)),
            ("cache_hit_bytes_total", "Bytes read from the host's cache.", one(cache.hit_bytes)),
            (
                "cache_misses_total",
                "Reads that missed the cache and were fetched to fill it.",
                one(cache.misses),
            ),
            ("cache_late_total", "Reads for which the cache was too slow.", one(cache.late)),
            ("cache_written_bytes_total", "Bytes written to the cache.", one(cache.written_bytes)),
            (
                "cache_dropped_bytes_total",
                "Bytes not cached because the cache's disk did not keep up.",
                one(cache.dropped_bytes),
            ),
            ("cache_evicted_bytes_total", "Bytes pruned from the cache.", one(cache.evicted_bytes)),
            ("cache_errors_total", "Failures of the cache's disk.", one(cache.errors)),
            ("peer_hits_total", "Pieces served from a peer's cache.", one(cache.peer_hits)),
            (
                "peer_misses_total",
                "Pieces that a peer had to fetch from the cluster.",
                one(cache.peer_misses),
            ),
            ("peer_bytes_total", "Bytes read from peers.", one(cache.peer_bytes)),
            (
                "peer_failures_total",
                "Pieces for which a peer was too slow or failed.",
                one(cache.peer_failures),
            ),
            (
                "offline_answers_total",
                "Lookups served without contacting the cluster.",
                one(self.offline_answers),
            ),
        ] {
            family(name, "counter", help, samples);
        }
        family("cache_used_bytes", "gauge", "Bytes in the host's cache.", one(cache.used_bytes));
        family(
            "cache_capacity_bytes",
            "gauge",
            "Capacity of the host's cache in bytes.",
            one(cache.capacity_bytes),
        );
        let histograms = self.requests.iter().flat_map(RequestMetrics::histogram).collect();
        family("request_seconds", "histogram", "Latency of requests, with retries.", histograms);
        text
    }
}

impl RequestMetrics {
    /// The samples of a Prometheus histogram, without its name.
    fn histogram(&self) -> impl Iterator<Item = String> {
        let RequestMetrics { kind, count, time, .. } = *self;
        let bucket = move |bound: &str, count| format!("_bucket{{kind=\"{kind}\",le=\"{bound}\"}} {count}");
        let buckets = self.latencies.iter().map(move |(le, n)| bucket(&le.as_secs_f64().to_string(), *n));
        let sum = format!("_sum{{kind=\"{kind}\"}} {}", time.as_secs_f64());
        buckets.chain([bucket("+Inf", count), sum, format!("_count{{kind=\"{kind}\"}} {count}")])
    }
}

#[derive(Debug, Default)]
pub(crate) struct MetricCounter(AtomicU64);

impl MetricCounter {
    pub fn add(&self, amount: u64) {
        self.0.fetch_add(amount, Relaxed);
    }

    pub fn get(&self) -> u64 {
        self.0.load(Relaxed)
    }
}

/// The live counters from which [`Metrics`] is copied.
#[derive(Debug, Default)]
pub(crate) struct ClientCounters {
    requests: [RequestCounters; KINDS.len()],
    pub block_bytes_read: MetricCounter,
    pub block_bytes_written: MetricCounter,
    /// The contents that were sent to shards, from where the janitor moves them to blocks.
    pub waiting_bytes_written: MetricCounter,
    pub hedges: MetricCounter,
    pub reconstructions: MetricCounter,
    pub cache_hits: MetricCounter,
    pub cache_hit_bytes: MetricCounter,
    pub cache_misses: MetricCounter,
    pub peer_hits: MetricCounter,
    pub peer_misses: MetricCounter,
    pub peer_bytes: MetricCounter,
    pub peer_failures: MetricCounter,
    pub offline_answers: MetricCounter,
}

#[derive(Debug, Default)]
struct RequestCounters {
    errors: MetricCounter,
    retries: MetricCounter,
    time_us: MetricCounter,
    /// The latency histogram. Each request is counted in exactly one bucket, and the last bucket is
    /// unbounded.
    buckets: [MetricCounter; BUCKETS_US.len() + 1],
}

impl ClientCounters {
    /// Runs a request within `span`, and counts it when it ends. Its latency counts from this call.
    pub fn measure<T, E>(
        &self,
        kind: MeasuredRequestKind,
        span: Span,
        request: impl Future<Output = Result<T, E>>,
    ) -> impl Future<Output = Result<T, E>> {
        let counters = &self.requests[kind as usize];
        let started = Instant::now();
        request.instrument(span).inspect(move |result| {
            let took_us = started.elapsed().as_micros() as u64;
            counters.buckets[BUCKETS_US.partition_point(|&bound| bound < took_us)].add(1);
            counters.time_us.add(took_us);
            counters.errors.add(result.is_err().into());
        })
    }

    pub fn retried(&self, kind: MeasuredRequestKind) {
        self.requests[kind as usize].retries.add(1);
    }

    /// Returns the totals for an activity report, since the client was created. Registry requests are
    /// excluded, because the reports themselves are registry requests.
    pub fn activity(&self) -> pb::Activity {
        let sum = |kinds: &[MeasuredRequestKind], of: fn(&RequestCounters) -> u64| -> u64 {
            kinds.iter().map(|&kind| of(&self.requests[kind as usize])).sum()
        };
        let count = |of: &RequestCounters| of.buckets.iter().map(MetricCounter::get).sum();
        let metadata = [
            MeasuredRequestKind::ShardRead,
            MeasuredRequestKind::ShardWrite,
            MeasuredRequestKind::Coordinator,
        ];
        let blocks = [
            MeasuredRequestKind::BlockFetch,
            MeasuredRequestKind::BlockWrite,
            MeasuredRequestKind::BlockCheck,
            MeasuredRequestKind::BlockErase,
        ];
        pb::Activity {
            metadata_requests: sum(&metadata, count),
            metadata_us: sum(&metadata, |of| of.time_us.get()),
            block_requests: sum(&blocks, count),
            block_us: sum(&blocks, |of| of.time_us.get()),
            bytes_read: self.block_bytes_read.get(),
            bytes_written: self.block_bytes_written.get() + self.waiting_bytes_written.get(),
            errors: sum(&metadata, |of| of.errors.get()) + sum(&blocks, |of| of.errors.get()),
            cache: Some(pb::CacheTraffic {
                hits: self.cache_hits.get(),
                misses: self.cache_misses.get(),
                hit_bytes: self.cache_hit_bytes.get(),
                peer_bytes: self.peer_bytes.get(),
            }),
            ..pb::Activity::default()
        }
    }

    /// Returns a snapshot of the counters. `cache` holds the values that the cache counts itself.
    pub fn snapshot(&self, cache: CacheMetrics) -> Metrics {
        let of_kind = |(counters, kind): (&RequestCounters, _)| {
            let mut count = 0;
            let mut latencies = Vec::new();
            for (n, bucket) in counters.buckets.iter().enumerate() {
                count += bucket.get();
                latencies.extend(BUCKETS_US.get(n).map(|&bound| (Duration::from_micros(bound), count)));
            }
            let errors = counters.errors.get();
            let retries = counters.retries.get();
            let time = Duration::from_micros(counters.time_us.get());
            RequestMetrics { kind, count, errors, retries, time, latencies }
        };
        Metrics {
            requests: self.requests.iter().zip(KINDS).map(of_kind).collect(),
            block_bytes_read: self.block_bytes_read.get(),
            block_bytes_written: self.block_bytes_written.get(),
            hedges: self.hedges.get(),
            reconstructions: self.reconstructions.get(),
            cache: CacheMetrics {
                hits: self.cache_hits.get(),
                hit_bytes: self.cache_hit_bytes.get(),
                misses: self.cache_misses.get(),
                peer_hits: self.peer_hits.get(),
                peer_misses: self.peer_misses.get(),
                peer_bytes: self.peer_bytes.get(),
                peer_failures: self.peer_failures.get(),
                ..cache
            },
            offline_answers: self.offline_answers.get(),
        }
    }
}
