//! Suite `hosts`: three hosts as they are in reality, each with its own daemons, address and network.
//!
//! Every host runs eggs-shuckle, eggs-shard, eggs-crossdir and eggs-blockd as separate processes, and the
//! clients are threads of this process in a fourth network. Packets between them take no time, 0.1 ms or 0.5
//! ms one way; `slow` says what that costs. The CPU of a row is that of all daemons together, without the
//! clients.
//!
//! All hosts still share the processor cores of this machine. So the rates of 16 clients say how much work an
//! operation is, and only those of one client how long it takes on machines of their own.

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

pub const HOSTS: usize = 3;
/// One way, and as the names of rows have it.
const DELAYS: [(Duration, &str); 3] =
    [(Duration::ZERO, "0ms"), (Duration::from_micros(100), "0.1ms"), (Duration::from_micros(500), "0.5ms")];
const CLIENTS: [u32; 2] = [1, 16];
/// Connections for one figure of `round_trip`.
const CONNECTS: usize = 100;
/// Files of each client that are read again and again.
const FILES: u64 = 8;
/// Files that all clients together write in a run of `put_1mib` at most, because the disk keeps them until
/// the next delay.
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
    /// What makes the files that it needs.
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
    // Each build has a network of its own, and a thread that waits for it.
    let (_wanted, unwanted) = oneshot::channel();
    let measured = spawn_blocking(move || run_in_network(&setup, &mut rows, unwanted).map(|()| rows));
    report.add(measured.await??);
    Ok(())
}

/// Ends early if the sender of `unwanted` is dropped, as when another build has failed.
fn run_in_network(setup: &Setup, report: &mut Report, unwanted: oneshot::Receiver<()>) -> Result<()> {
    let network = Network::without_filters(HOSTS).map_err(anyhow::Error::msg);
    let network = Arc::new(network.context("no network namespaces: they need root and iproute2")?);
    network.on_client(|| {
        // Its threads are in the namespace of the thread that makes it.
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

/// Waits for SIGINT or SIGTERM, and returns an error. By default they end the process at once, and nobody
/// removes the namespaces.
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

/// Milliseconds until a connection to a host is open: one packet goes there, and one comes back.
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
