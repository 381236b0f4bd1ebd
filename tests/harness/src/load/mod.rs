//! A self-checking mixed workload, in which each client modifies its own names and verifies every reply.
//!
//! Only one client modifies each name, one operation at a time. Its history is therefore sequential, and its
//! reads can be checked immediately against one register per name ([`model`]). A failed call may have taken
//! effect, may take effect later, or may never do so. Its names are only read from then on, and must end up
//! in the state either before or after the call. Reads use the client's own connections or its neighbour's,
//! which may still believe in a different leader.
//!
//! Every second client has a short timeout, so its calls fail during a fault and produce unknown outcomes.
//! The clients with a long timeout must never see a failure while a majority is alive.
//!
//! Reading order: this file, `model`, `worker` (what a client does), `gaps` (how long it had to wait).

mod gaps;
mod model;
mod worker;

use std::fmt::Write as _;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use eggs_client::{AttributeChanges, Client, Login, Options};
use eggs_proto::balance::SPREAD;
use tokio::runtime::Runtime;
use tokio::sync::{OwnedRwLockWriteGuard, RwLock};
use tokio::task::JoinHandle;

pub use gaps::Phase;
use gaps::Timeline;
use worker::Worker;

use crate::until_upgraded;

/// A timeout long enough for an election, a restart and a busy machine.
const LONG_TIMEOUT: Duration = Duration::from_secs(60);
/// A timeout shorter than a fault lasts.
const SHORT_TIMEOUT: Duration = Duration::from_millis(1500);

/// Configuration of the workload.
#[derive(Debug, Clone)]
pub struct LoadOptions {
    /// The `HOST:PORT` of every shuckle.
    pub shuckle: Vec<String>,
    pub clients: usize,
    /// A top-level directory reserved for this workload.
    pub root: String,
    /// The login that all clients use, if any.
    pub login: Option<Login>,
}

/// A running workload.
#[derive(Debug)]
pub struct Load {
    stop: Arc<AtomicBool>,
    workers: Vec<JoinHandle<WorkerResult>>,
    acknowledged: Arc<AtomicU64>,
    /// Clients hold a read lock during each operation, so the write lock pauses them.
    gate: Arc<RwLock<()>>,
    phases: Mutex<Vec<(Instant, String)>>,
}

/// The final result of one client.
#[derive(Debug)]
struct WorkerResult {
    timeline: Timeline,
    violations: Vec<String>,
    patient: bool,
}

/// The combined results of all clients.
#[derive(Debug)]
pub struct LoadReport {
    /// Number of acknowledged operations.
    pub acknowledged: usize,
    /// Number of calls with an unknown outcome, from clients with the short timeout.
    pub unknown: usize,
    /// Failed calls of clients with the long timeout. There should be none while a majority is alive.
    pub failures: Vec<String>,
    /// Consistency violations, such as lost writes and wrong reads.
    pub violations: Vec<String>,
    /// The phases, in the order in which they began.
    pub phases: Vec<Phase>,
}

impl Load {
    /// Creates the clients' directories and starts the clients. Their sockets are opened on `runtime`'s
    /// threads.
    ///
    /// # Panics
    /// If the cluster is not serving yet.
    pub fn start(runtime: &Runtime, options: &LoadOptions) -> Load {
        let wanted = options.clone();
        on(runtime, async move { until_upgraded(&connect(&wanted, LONG_TIMEOUT).await).await });
        Load::start_while_upgraded(runtime, options)
    }

    /// Like [`Load::start`], but also works while hosts run an earlier version.
    ///
    /// # Panics
    /// If the cluster is not serving yet.
    pub fn start_while_upgraded(runtime: &Runtime, options: &LoadOptions) -> Load {
        let stop = Arc::new(AtomicBool::new(false));
        let acknowledged = Arc::new(AtomicU64::new(0));
        let gate = Arc::new(RwLock::new(()));
        let wanted = options.clone();
        let workers = on(runtime, async move {
            let setup = connect(&wanted, LONG_TIMEOUT).await;
            let mut clients = Vec::new();
            for number in 0..wanted.clients {
                clients
                    .push(connect(&wanted, if patient(number) { LONG_TIMEOUT } else { SHORT_TIMEOUT }).await);
            }
            setup.mkdir_all(&wanted.root).await.expect("the load's directory");
            spread(&setup, &wanted.root).await;
            let mut workers = Vec::new();
            for number in 0..wanted.clients {
                // Pick a neighbour that has the same timeout.
                let other = clients[(number + 2) % wanted.clients].clone();
                let home = format!("{}/c{number}", wanted.root);
                workers.push(Worker::new(number, clients[number].clone(), other, setup.clone(), home).await);
            }
            workers
        });
        let spawn = |worker: Worker| {
            let stop = Arc::clone(&stop);
            let acknowledged = Arc::clone(&acknowledged);
            runtime.spawn(worker.run(stop, acknowledged, Arc::clone(&gate)))
        };
        let workers = workers.into_iter().map(spawn).collect();
        let begun = Mutex::new(vec![(Instant::now(), "calm".to_owned())]);
        Load { stop, workers, acknowledged, gate, phases: begun }
    }

    /// Waits until all clients are idle. They resume when the guard is dropped.
    pub fn pause(&self, runtime: &Runtime) -> OwnedRwLockWriteGuard<()> {
        self.phase("pause");
        on(runtime, Arc::clone(&self.gate).write_owned())
    }

    /// Starts a new phase with this name in the report.
    pub fn phase(&self, name: impl Into<String>) {
        let mut phases = self.phases.lock().unwrap_or_else(PoisonError::into_inner);
        phases.push((Instant::now(), name.into()));
    }

    /// Returns the number of operations acknowledged so far, over all clients.
    pub fn acknowledged(&self) -> u64 {
        self.acknowledged.load(Ordering::Relaxed)
    }

    /// Stops the workload, compares the cluster's contents with the clients' models, and returns the report.
    /// The cluster must be fully healthy.
    ///
    /// # Panics
    /// If a client's task panics.
    pub fn finish(self, runtime: &Runtime) -> LoadReport {
        self.stop.store(true, Ordering::Relaxed);
        let workers = self.workers;
        let done = on(runtime, async move {
            let mut done = Vec::new();
            for worker in workers {
                done.push(worker.await.expect("a client"));
            }
            done
        });
        let phases = self.phases.into_inner().unwrap_or_else(PoisonError::into_inner);
        let timelines: Vec<&Timeline> = done.iter().map(|done| &done.timeline).collect();
        let phases = gaps::phases(&phases, &timelines);
        let failed = |wanted: bool| {
            let these = done.iter().filter(move |done| done.patient == wanted);
            these.flat_map(|done| done.timeline.failures().map(str::to_owned))
        };
        LoadReport {
            acknowledged: timelines.iter().map(|timeline| timeline.len()).sum(),
            unknown: failed(false).count(),
            failures: failed(true).collect(),
            violations: done.iter().flat_map(|done| done.violations.iter().cloned()).collect(),
            phases,
        }
    }
}

impl LoadReport {
    /// Returns the longest gap among the phases whose names start with `name`.
    pub fn longest(&self, name: &str) -> Option<Duration> {
        self.phases.iter().filter(|phase| phase.name.starts_with(name)).map(|phase| phase.longest).max()
    }

    /// Returns a human-readable table of the kinds of phases (the text before the colon), their counts and
    /// their longest gaps.
    pub fn table(&self) -> String {
        let mut text = format!(
            "{:<28} {:>5} {:>12} {:>12} {:>8}  {}\n",
            "phase", "times", "longest gap", "median gap", "unknown", "in the longest"
        );
        let mut kinds: Vec<&str> = Vec::new();
        for phase in &self.phases {
            if !kinds.contains(&phase.kind()) {
                kinds.push(phase.kind());
            }
        }
        for kind in kinds {
            let mut these: Vec<&Phase> = self.phases.iter().filter(|phase| phase.kind() == kind).collect();
            these.sort_by_key(|phase| phase.longest);
            let (Some(worst), median) = (these.last(), these[these.len() / 2].longest) else { continue };
            let failures: usize = these.iter().map(|phase| phase.failures).sum();
            let longest = milliseconds(worst.longest);
            let median = milliseconds(median);
            let _ = writeln!(
                text,
                "{kind:<28} {:>5} {longest:>12} {median:>12} {failures:>8}  {}",
                these.len(),
                worst.what
            );
        }
        text
    }

    /// Asserts that the workload saw no errors.
    ///
    /// # Panics
    /// If data was lost or wrong, or a call failed for a client with the long timeout.
    pub fn assert_right(&self) {
        assert!(self.violations.is_empty(), "{}", self.violations.join("\n"));
        assert!(self.failures.is_empty(), "{}", self.failures.join("\n"));
    }
}

fn milliseconds(time: Duration) -> String {
    format!("{} ms", time.as_millis())
}

fn patient(number: usize) -> bool {
    number.is_multiple_of(2)
}

async fn connect(options: &LoadOptions, timeout: Duration) -> Client {
    let connect = |timeout: Duration| async move {
        let LoadOptions { shuckle, login, .. } = options.clone();
        let options = Options { shuckle, timeout, ..Options::default() };
        let client = match login {
            Some(login) => Client::connect_as(options, login).await,
            None => Client::connect(options).await,
        };
        client.expect("connect")
    };
    // Wait for the cluster with the long timeout first, so that connecting with a short timeout does not
    // fail.
    drop(connect(LONG_TIMEOUT.max(timeout)).await);
    connect(timeout).await
}

/// Marks a directory so that its new subdirectories are placed on all shards in turn.
async fn spread(client: &Client, directory: &str) {
    let set_xattrs = vec![(SPREAD.into(), "1".into())];
    let changes = AttributeChanges { set_xattrs, ..AttributeChanges::default() };
    client.set_attributes(directory, changes).await.expect("a mark");
}

/// Runs a future on the runtime's own threads, which may be in a different network namespace from this
/// thread.
fn on<T: Send + 'static>(runtime: &Runtime, future: impl Future<Output = T> + Send + 'static) -> T {
    runtime.block_on(runtime.spawn(future)).expect("a task")
}
