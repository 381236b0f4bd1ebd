//! A mixed load that knows what must come back: clients that change names of their own and check every
//! answer.
//!
//! Each client is the only one that changes its names, one operation at a time, so its history is a sequence
//! and what it reads can be checked at once against a register per name ([`model`]). A call that failed may
//! or may not have happened, or happen later: its names are left alone from then on, looked at, and in the
//! end must be as before or as after it, never anything else. Reads go through the client's own connections
//! or through its neighbour's, which may still believe in another leader.
//!
//! Every second client is impatient: its calls fail while a fault lasts, which makes unknown outcomes. The
//! patient ones must never see a failure as long as a majority lives.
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

/// Waits for an election, a restart, and a machine that is busy with other things.
const PATIENT: Duration = Duration::from_secs(60);
/// Shorter than a fault lasts.
const IMPATIENT: Duration = Duration::from_millis(1500);

/// What to load, and how.
#[derive(Debug, Clone)]
pub struct LoadOptions {
    /// HOST:PORT, all of them.
    pub shuckle: Vec<String>,
    pub clients: usize,
    /// A directory of the root for this load alone.
    pub root: String,
    /// What all clients log in with. `None`: they have no login.
    pub login: Option<Login>,
}

/// A load that is going on.
#[derive(Debug)]
pub struct Load {
    stop: Arc<AtomicBool>,
    workers: Vec<JoinHandle<Done>>,
    acknowledged: Arc<AtomicU64>,
    /// Clients read it while they do something.
    gate: Arc<RwLock<()>>,
    phases: Mutex<Vec<(Instant, String)>>,
}

/// What one client had to say in the end.
#[derive(Debug)]
struct Done {
    timeline: Timeline,
    violations: Vec<String>,
    patient: bool,
}

/// What all clients saw.
#[derive(Debug)]
pub struct LoadReport {
    /// Operations answered.
    pub acknowledged: usize,
    /// Calls whose outcome is unknown, of clients that give up soon.
    pub unknown: usize,
    /// Failed calls of clients that wait for long: there should be none while a majority lives.
    pub failures: Vec<String>,
    /// What must never be: a lost write, a wrong read.
    pub violations: Vec<String>,
    /// In the order they began.
    pub phases: Vec<Phase>,
}

impl Load {
    /// Makes the clients' directories and lets them loose. The sockets are of `runtime`'s threads.
    ///
    /// # Panics
    /// When the cluster does not serve yet.
    pub fn start(runtime: &Runtime, options: &LoadOptions) -> Load {
        let wanted = options.clone();
        on(runtime, async move { until_upgraded(&connect(&wanted, PATIENT).await).await });
        Load::start_while_upgraded(runtime, options)
    }

    /// As [`Load::start`], also while hosts are of an earlier version.
    ///
    /// # Panics
    /// When the cluster does not serve yet.
    pub fn start_while_upgraded(runtime: &Runtime, options: &LoadOptions) -> Load {
        let stop = Arc::new(AtomicBool::new(false));
        let acknowledged = Arc::new(AtomicU64::new(0));
        let gate = Arc::new(RwLock::new(()));
        let wanted = options.clone();
        let workers = on(runtime, async move {
            let setup = connect(&wanted, PATIENT).await;
            let mut clients = Vec::new();
            for number in 0..wanted.clients {
                clients.push(connect(&wanted, if patient(number) { PATIENT } else { IMPATIENT }).await);
            }
            setup.mkdir_all(&wanted.root).await.expect("the load's directory");
            spread(&setup, &wanted.root).await;
            let mut workers = Vec::new();
            for number in 0..wanted.clients {
                // As patient as this one.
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

    /// Waits until all clients are idle. They go on when the guard is dropped.
    pub fn pause(&self, runtime: &Runtime) -> OwnedRwLockWriteGuard<()> {
        self.phase("pause");
        on(runtime, Arc::clone(&self.gate).write_owned())
    }

    /// What happens from now on has this name in the report.
    pub fn phase(&self, name: impl Into<String>) {
        let mut phases = self.phases.lock().unwrap_or_else(PoisonError::into_inner);
        phases.push((Instant::now(), name.into()));
    }

    /// Operations answered so far, of all clients.
    pub fn acknowledged(&self) -> u64 {
        self.acknowledged.load(Ordering::Relaxed)
    }

    /// Ends it, compares everything with what the clients know, and reports. The cluster must be whole.
    ///
    /// # Panics
    /// When a client's task does.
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
    /// The longest gap of the phases whose name begins so.
    pub fn longest(&self, name: &str) -> Option<Duration> {
        self.phases.iter().filter(|phase| phase.name.starts_with(name)).map(|phase| phase.longest).max()
    }

    /// A table for people: kinds of phases (the words before a colon), how often, and the longest gap.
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

    /// # Panics
    /// When something was lost, wrong, or failed for those who wait.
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
    // Who cannot even begin would be no client.
    drop(connect(PATIENT.max(timeout)).await);
    connect(timeout).await
}

/// From now on directories made in this one go to shard after shard.
async fn spread(client: &Client, directory: &str) {
    let set_xattrs = vec![(SPREAD.into(), "1".into())];
    let changes = AttributeChanges { set_xattrs, ..AttributeChanges::default() };
    client.set_attributes(directory, changes).await.expect("a mark");
}

/// Runs it on the runtime's own threads, which may live in another network than this one.
fn on<T: Send + 'static>(runtime: &Runtime, future: impl Future<Output = T> + Send + 'static) -> T {
    runtime.block_on(runtime.spawn(future)).expect("a task")
}
