//! The current load that clients put on the cluster, for `eggsctl top`.
//!
//! Each client counts its own requests, and the registry lists the last report of each. The services
//! therefore need no table of callers, but a client that does not report is invisible.

use std::iter::Sum;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use eggs_proto::limits::ACTIVITY_PERIOD;
use eggs_proto::names::mount_text;
use eggs_proto::pb::{self, registry_request};

use crate::Client;
use crate::connection::shared::{ClientShared, Reporter};
use crate::error::Result;

/// The longest time that an exiting program waits for the registry to take its last report.
const LAST_REPORT_TIMEOUT: Duration = Duration::from_millis(300);

/// The name under which a client reports itself in [`Client::report_activity`].
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Program {
    /// A mount, identified by its mountpoint.
    Mount(String),
    /// Any other program, identified by a name of its choice.
    Named(String),
}

/// One client's activity in roughly the last two seconds.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct Activity {
    pub host: String,
    pub program: Program,
    pub process: u32,
    /// The user name, in the form of [`Identity::name`](crate::Identity::name). The registry sets it, not the
    /// client. `None` in an open cluster.
    pub user: Option<String>,
    pub load: Load,
}

/// Finished requests and their bytes, each per second. Loads can be summed.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
#[non_exhaustive]
pub struct Load {
    /// Requests to shards and the coordinator. One request may contain many operations.
    pub metadata_requests: f64,
    /// Requests to disks and buckets.
    pub block_requests: f64,
    /// Bytes of blocks, including parity. Tiny files are stored with their metadata, and do not count.
    pub bytes_read: f64,
    pub bytes_written: f64,
    /// Failed metadata and block requests.
    pub errors: f64,
    /// The sums of the latencies, in microseconds.
    metadata_us: f64,
    block_us: f64,
}

impl Load {
    /// Returns the mean latency of metadata requests, including retries, or `None` if there were no requests.
    pub fn metadata_latency(&self) -> Option<Duration> {
        Duration::try_from_secs_f64(self.metadata_us / self.metadata_requests / 1e6).ok()
    }

    /// Returns the mean latency of block requests, including retries, or `None` if there were no requests.
    pub fn block_latency(&self) -> Option<Duration> {
        Duration::try_from_secs_f64(self.block_us / self.block_requests / 1e6).ok()
    }
}

impl Sum for Load {
    fn sum<I: Iterator<Item = Load>>(loads: I) -> Load {
        loads.fold(Load::default(), |a, b| Load {
            metadata_requests: a.metadata_requests + b.metadata_requests,
            block_requests: a.block_requests + b.block_requests,
            bytes_read: a.bytes_read + b.bytes_read,
            bytes_written: a.bytes_written + b.bytes_written,
            errors: a.errors + b.errors,
            metadata_us: a.metadata_us + b.metadata_us,
            block_us: a.block_us + b.block_us,
        })
    }
}

impl Activity {
    fn from_wire(report: pb::Activity) -> Activity {
        let rate = |count: u64| count as f64 * 1e6 / report.period_us.max(1) as f64;
        let load = Load {
            metadata_requests: rate(report.metadata_requests),
            block_requests: rate(report.block_requests),
            bytes_read: rate(report.bytes_read),
            bytes_written: rate(report.bytes_written),
            errors: rate(report.errors),
            metadata_us: rate(report.metadata_us),
            block_us: rate(report.block_us),
        };
        let program = if report.is_mount { Program::Mount(report.name) } else { Program::Named(report.name) };
        let user = Some(report.user).filter(|user| !user.is_empty());
        Activity { host: report.host, program, process: report.process, user, load }
    }
}

/// # Administration: activity
impl Client {
    /// Returns the clients that are currently busy and [report](Self::report_activity) their activity. A
    /// closed cluster answers only admins.
    pub async fn activity(&self) -> Result<Vec<Activity>> {
        let list = self.shared.ask_registry(pb::ListActivity::default()).await?;
        Ok(list.activities.into_iter().map(Activity::from_wire).collect())
    }

    /// Shows this client in `eggsctl top` until its last clone is dropped. A task reports to the registry
    /// every two seconds unless the client was idle, and [`close`](Self::close) sends a final report. Call
    /// this once, within a runtime.
    pub fn report_activity(&self, host: &str, program: Program) {
        let is_mount = matches!(program, Program::Mount(_));
        let (Program::Mount(name) | Program::Named(name)) = program;
        let host = mount_text(host.as_bytes());
        let name = mount_text(name.as_bytes());
        let sender = pb::Activity { host, name, is_mount, process: std::process::id(), ..Default::default() };
        let before = self.shared.counters.activity();
        let reporter = Reporter { client: eggs_wire::entropy(), sender, before, began: Instant::now() };
        if self.shared.reporter.lock().replace(reporter).is_none() {
            tokio::spawn(report(Arc::downgrade(&self.shared)));
        }
    }

    /// Reports the activity since the last report, so that short-lived programs are counted too.
    pub(crate) async fn report_last_activity(&self) {
        send(&self.shared, LAST_REPORT_TIMEOUT).await;
    }
}

async fn report(shared: Weak<ClientShared>) {
    let mut pause = ACTIVITY_PERIOD;
    loop {
        tokio::time::sleep(pause).await;
        let Some(shared) = shared.upgrade() else { return };
        let began = Instant::now();
        send(&shared, ACTIVITY_PERIOD).await;
        pause = ACTIVITY_PERIOD.saturating_sub(began.elapsed());
    }
}

async fn send(shared: &Arc<ClientShared>, timeout: Duration) {
    let Some(report) = end_period(shared) else { return };
    let sending = Box::pin(shared.registry(registry_request::Op::ReportActivity(report), timeout));
    if let Ok(Err(error)) = tokio::time::timeout(timeout, sending).await {
        tracing::debug!(%error, "activity not reported");
    }
}

/// Begins the next reporting period, and returns the activity report for the period that ended. `None` if the
/// client was idle, or does not report.
fn end_period(shared: &ClientShared) -> Option<pb::ReportActivity> {
    let mut reporter = shared.reporter.lock();
    let reporter = reporter.as_mut()?;
    let now = shared.counters.activity();
    let before = std::mem::replace(&mut reporter.before, now.clone());
    // The registry lists each report for a whole period, so count at least one period even if the program ran
    // for less.
    let period = std::mem::replace(&mut reporter.began, Instant::now()).elapsed().max(ACTIVITY_PERIOD);
    if now == before {
        return None;
    }
    let mut cache = now.cache.unwrap_or_default();
    cache.subtract(&before.cache.unwrap_or_default());
    let activity = pb::Activity {
        period_us: period.as_micros() as u64,
        metadata_requests: now.metadata_requests - before.metadata_requests,
        metadata_us: now.metadata_us - before.metadata_us,
        block_requests: now.block_requests - before.block_requests,
        block_us: now.block_us - before.block_us,
        bytes_read: now.bytes_read - before.bytes_read,
        bytes_written: now.bytes_written - before.bytes_written,
        errors: now.errors - before.errors,
        cache: Some(cache),
        ..reporter.sender.clone()
    };
    Some(pb::ReportActivity { client: reporter.client, activity: Some(activity) })
}
