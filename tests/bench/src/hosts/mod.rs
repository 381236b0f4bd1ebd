//! Suite `hosts`: three realistic hosts, each with its own daemons, address and network.
//!
//! Every host runs eggs-shuckle, eggs-shard, eggs-crossdir and eggs-blockd as separate processes. The clients
//! are threads of this process in a fourth network. The one-way delay between them is 0, 0.1 or 0.5 ms; see
//! the `slow` module for the overhead of adding it. A row's CPU time is the total of all daemons and excludes
//! the clients.
//!
//! All hosts still share this machine's cores. The rates with 16 clients therefore show how much work an
//! operation takes, and only the single-client rates show its latency on separate machines.

mod balanced;
mod slow;

use std::net::TcpStream;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use eggs_tests::Network;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::oneshot;
use tokio::task::spawn_blocking;

use super::Setup;
use super::cluster::Cluster;
use super::data::random_bytes;
use super::load::{Load, Worker, Workspace};
use super::measure::median;
use super::replicated::one_tree;
use super::report::{Report, Sample};
pub use slow::{DEVICE, SlowCable};

const HOSTS: usize = 3;
/// One-way delays, each with its label in row names.
const DELAYS: [(Duration, &str); 3] =
    [(Duration::ZERO, "0ms"), (Duration::from_micros(100), "0.1ms"), (Duration::from_micros(500), "0.5ms")];
const CLIENTS: [u32; 2] = [1, 16];
/// Number of connections opened for one `round_trip` sample.
const CONNECTS: usize = 100;
/// Number of files that each client reads repeatedly.
const FILES: u64 = 8;
/// Maximum number of files written by all clients in one run of `put_1mib`. The files stay on disk until the
/// suite moves on to the next delay.
const PUTS_MAX: u64 = 256;
const MIB: usize = 1 << 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Operation {
    Create,
    Mkdir,
    Stat,
    Put,
    Get,
}

const OPERATIONS: [(Operation, &str); 5] = [
    (Operation::Create, "create"),
    (Operation::Mkdir, "mkdir"),
    (Operation::Stat, "stat"),
    (Operation::Put, "put_1mib"),
    (Operation::Get, "get_1mib"),
];

impl Operation {
    /// Returns the operation that creates the files this one needs.
    fn before(self) -> Option<Operation> {
        match self {
            Operation::Stat => Some(Operation::Create),
            Operation::Get => Some(Operation::Put),
            Operation::Create | Operation::Mkdir | Operation::Put => None,
        }
    }

    async fn run(self, worker: Arc<Worker>, n: u64, contents: Bytes) -> Result<()> {
        let directory = &worker.directory;
        let new = format!("file-{n}");
        let old = format!("file-{}", n % FILES);
        match self {
            Operation::Create => {
                directory.make(new).file("").await?;
            }
            Operation::Mkdir => {
                directory.make(new).directory().await?;
            }
            Operation::Stat => {
                worker.client.stat(format!("{}/{old}", worker.path)).await?;
            }
            Operation::Put => {
                directory.make(new).file(contents).await?;
            }
            Operation::Get => {
                let read = directory.open(old).await?.read_all(MIB as u64).await?;
                ensure!(read == contents, "a file has other contents than were written");
            }
        }
        Ok(())
    }
}

pub async fn run(setup: &Arc<Setup>, report: &mut Report) -> Result<()> {
    let setup = Arc::clone(setup);
    let mut rows = report.without_rows();
    // Each build has its own network, and a thread that blocks until its measurement ends.
    let (_wanted, unwanted) = oneshot::channel();
    let measured = spawn_blocking(move || run_in_network(&setup, &mut rows, unwanted).map(|()| rows));
    report.add(measured.await??);
    Ok(())
}

/// Runs the suite in new network namespaces. Returns early if the sender of `unwanted` is dropped, for
/// example because another build failed.
fn run_in_network(setup: &Setup, report: &mut Report, unwanted: oneshot::Receiver<()>) -> Result<()> {
    let network = Network::without_filters(HOSTS).map_err(anyhow::Error::msg);
    let network = Arc::new(network.context("no network namespaces: they need root and iproute2")?);
    network.on_client(|| {
        // The runtime's threads inherit the namespace of the thread that creates it.
        let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
        runtime.block_on(async {
            tokio::select! {
                measured = measure(setup, report, &network) => measured,
                stopped = interrupted() => stopped,
                _ = unwanted => bail!("another build has failed"),
            }
        })
    })
}

/// Waits for SIGINT or SIGTERM and returns an error. The default handlers would end the process immediately,
/// leaving the namespaces behind.
async fn interrupted() -> Result<()> {
    let mut terminate = signal(SignalKind::terminate())?;
    tokio::select! {
        interrupt = tokio::signal::ctrl_c() => interrupt?,
        _ = terminate.recv() => {}
    }
    bail!("interrupted")
}

async fn measure(setup: &Setup, report: &mut Report, network: &Arc<Network>) -> Result<()> {
    let programs = setup.eggsctl.parent().context("eggsctl is in no folder")?;
    let contents = random_bytes().slice(..MIB);
    let clients_max = CLIENTS.into_iter().max().unwrap_or(1);
    for (delay, shown) in DELAYS {
        let _cable = if delay.is_zero() { None } else { Some(SlowCable::connect(network, delay)?) };
        let (_hosts, cluster) = balanced::start(network, programs, &setup.scratch.fresh("hosts")?).await?;
        let load = Load::new(setup, &cluster, "hosts", clients_max).await?;
        let mut trips = Vec::<Sample>::new();
        for _ in 0..setup.runs {
            trips.push(round_trip(&cluster)?.into());
        }
        report.row(format!("round_trip_{shown}"), 0, "ms", &trips);
        for (operation, name) in OPERATIONS {
            for clients in CLIENTS {
                let name = format!("{name}_{shown}");
                let mut samples = Vec::new();
                for run in 0..setup.runs {
                    let folder = format!("{name}-{clients}-{run}");
                    let workers = load.workers(&folder, clients, Workspace::Apart).await?;
                    samples.push(measure_run(setup, &load, &workers, operation, &contents).await?);
                }
                report.row(name, clients, "ops/s", &samples);
            }
        }
        let create = |worker: Arc<Worker>, n| Operation::Create.run(worker, n, Bytes::new());
        one_tree(setup, report, &load, &format!("_{shown}"), create).await?;
        load.close().await;
    }
    Ok(())
}

/// Returns the milliseconds needed to open a connection to a host, which is one round trip.
fn round_trip(cluster: &Cluster) -> Result<f64> {
    let mut times = Vec::new();
    for _ in 0..CONNECTS {
        let began = Instant::now();
        let connection = TcpStream::connect(cluster.address()?)?;
        times.push(began.elapsed().as_secs_f64() * 1e3);
        drop(connection);
    }
    Ok(median(&times))
}

/// One run of an operation.
async fn measure_run(
    setup: &Setup,
    load: &Load<'_>,
    workers: &[Arc<Worker>],
    operation: Operation,
    contents: &Bytes,
) -> Result<Sample> {
    let does = |operation: Operation| {
        let contents = contents.clone();
        move |worker: Arc<Worker>, n: u64| operation.run(worker, n, contents.clone())
    };
    if let Some(before) = operation.before() {
        load.all(workers, FILES, None, does(before)).await?;
    }
    let times = if operation == Operation::Put { PUTS_MAX / workers.len() as u64 } else { u64::MAX };
    Ok(load.all(workers, times, Some(setup.run_time), does(operation)).await?.sample)
}
