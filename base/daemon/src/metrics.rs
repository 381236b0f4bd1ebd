//! One Prometheus recorder per process, and the HTTP routes that expose it.
//!
//! Services only use the `metrics` macros, and describe their metrics in [`SECTIONS`]. The process that owns
//! the port adds [`router`] once, because services that share a port would otherwise add it twice.

use std::future::ready;
use std::sync::{Arc, OnceLock};

use axum::Router;
use axum::http::{StatusCode, header};
use axum::routing::get;
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle};

mod table;
mod withdrawn;

pub use table::{Kind, Metric, SECTIONS, Section};
pub use withdrawn::withdraw;

static HANDLE: OnceLock<PrometheusHandle> = OnceLock::new();

const TEXT_FORMAT: &str = "text/plain; version=0.0.4; charset=utf-8";
/// Histogram bucket bounds in seconds. They range from a request served from memory to a request that waits
/// for a spinning disk.
const BUCKETS: &[f64] =
    &[0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0];

/// Installs the process's recorder; later calls change nothing.
pub fn install() {
    HANDLE.get_or_init(|| {
        let builder = PrometheusBuilder::new();
        let recorder = match builder.set_buckets(BUCKETS) {
            Ok(builder) => builder.build_recorder(),
            // `set_buckets` fails only for an empty list of buckets.
            Err(_) => PrometheusBuilder::new().build_recorder(),
        };
        let handle = recorder.handle();
        if metrics::set_global_recorder(withdrawn::GaugeTrackingRecorder(recorder)).is_err() {
            tracing::warn!("another metrics recorder is installed, /metrics stays empty");
        }
        describe();
        metrics::gauge!("eggs_build_info", "version" => crate::VERSION).set(1.0);
        handle
    });
}

/// Adds the directory entries in one page of a shard's listing to the metrics.
#[doc(hidden)]
pub fn count_listed(entries: usize) {
    metrics::counter!("eggs_shard_listed_entries_total").increment(entries as u64);
}

fn describe() {
    for metric in SECTIONS.iter().flat_map(|section| section.metrics) {
        match metric.kind {
            Kind::Counter => metrics::describe_counter!(metric.name, metric.meaning),
            Kind::Gauge => metrics::describe_gauge!(metric.name, metric.meaning),
            Kind::Histogram => metrics::describe_histogram!(metric.name, metric.meaning),
        }
    }
}

/// Returns the contents of the `/metrics` page, which is empty until [`install`] is called.
pub fn render() -> String {
    let Some(handle) = HANDLE.get() else { return String::new() };
    process();
    // CPU seconds are fractional, but counters in the `metrics` crate are integers. The metric is therefore
    // recorded as a gauge and relabelled as a counter here.
    const CPU: &str = "# TYPE process_cpu_seconds_total ";
    withdrawn::without_unknown(&handle.render()).replace(&format!("{CPU}gauge"), &format!("{CPU}counter"))
}

/// Returns a router with only `/metrics`. The output of `more` is appended to the page.
pub fn router_with(more: impl Fn() -> String + Clone + Send + Sync + 'static) -> Router {
    install();
    let page = move || ready(([(header::CONTENT_TYPE, TEXT_FORMAT)], render() + &more()));
    Router::new().route("/metrics", get(page))
}

/// Moves the samples that histograms have gathered into their buckets. Otherwise the samples would accumulate
/// until the next scrape.
pub(crate) fn upkeep() {
    if let Some(handle) = HANDLE.get() {
        handle.run_upkeep();
    }
}

/// Returns a router with `/metrics` and `/healthz`. `health` returns an error if the process is unhealthy.
pub fn router(health: impl Fn() -> Result<(), String> + Send + Sync + 'static) -> Router {
    router_with(String::new).merge(health_router(health))
}

/// Returns a router with only `/healthz`, for a process that uses [`router_with`].
pub fn health_router(health: impl Fn() -> Result<(), String> + Send + Sync + 'static) -> Router {
    probe("/healthz", health)
}

/// Returns a router with `/readyz`. `readiness` returns an error until it is safe to stop the next host in a
/// rolling restart.
pub fn ready_router(readiness: impl Fn() -> Result<(), String> + Send + Sync + 'static) -> Router {
    probe("/readyz", readiness)
}

fn probe(path: &str, check: impl Fn() -> Result<(), String> + Send + Sync + 'static) -> Router {
    let check = Arc::new(check);
    let answer = move || {
        ready(match check() {
            Ok(()) => (StatusCode::OK, "ok\n".to_owned()),
            Err(why) => (StatusCode::SERVICE_UNAVAILABLE, format!("{why}\n")),
        })
    };
    Router::new().route(path, get(answer))
}

/// Updates the standard `process_*` metrics from /proc. Called on every scrape.
fn process() {
    let page = rustix::param::page_size() as f64;
    if let Ok(statm) = std::fs::read_to_string("/proc/self/statm") {
        let pages = statm.split(' ').nth(1).and_then(|pages| pages.parse::<f64>().ok());
        metrics::gauge!("process_resident_memory_bytes").set(pages.unwrap_or(0.0) * page);
    }
    if let Ok(stat) = std::fs::read_to_string("/proc/self/stat") {
        // Sum fields 14 and 15 (utime and stime). Count from the end of the command name, which may contain
        // spaces.
        let fields = stat.rsplit(')').next().unwrap_or("").split_ascii_whitespace();
        let ticks: f64 = fields.skip(11).take(2).filter_map(|ticks| ticks.parse::<f64>().ok()).sum();
        let per_second = rustix::param::clock_ticks_per_second() as f64;
        metrics::gauge!("process_cpu_seconds_total").set(ticks / per_second);
    }
    if let Ok(files) = std::fs::read_dir("/proc/self/fd") {
        metrics::gauge!("process_open_fds").set(files.count() as f64);
    }
}
