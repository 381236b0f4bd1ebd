//! Load generation. Each worker has its own [`Client`] with one operation in flight.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use bytes::Bytes;
use eggs_client::{AttributeChanges, Client, Directory, SmallFile};
use eggs_proto::InodeId;
use eggs_proto::balance::SPREAD;
use tokio::sync::OnceCell;

use super::Setup;
use super::cluster::Cluster;
use super::report::Sample;

/// A cluster, its clients, and the suite's root directory.
pub struct Load<'a> {
    pub cluster: &'a Cluster,
    pub clients: Vec<Client>,
    pub root: String,
    setup: &'a Setup,
}

/// One client's state, with everything an operation needs.
pub struct Worker {
    pub client: Client,
    pub directory: Directory,
    /// Path of `directory`.
    pub path: String,
    pub number: u32,
    /// The two directories between which the move benchmarks move an entry.
    pub sides: OnceCell<[Directory; 2]>,
}

/// An operation that a worker repeats. It receives its sequence number within the run and the client.
pub trait Operation: Fn(Arc<Worker>, u64) -> Self::Done + Clone + Send + 'static {
    type Done: Future<Output = Result<()>> + Send;
}

impl<F, Done> Operation for F
where
    F: Fn(Arc<Worker>, u64) -> Done + Clone + Send + 'static,
    Done: Future<Output = Result<()>> + Send,
{
    type Done = Done;
}

/// Where the clients of a row work.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Workspace {
    /// Each client has its own directory, and all directories are on one shard.
    Own,
    /// Each client has its own directory, on a different shard.
    Apart,
    /// All clients share one directory.
    Shared,
    /// Like [`Workspace::Own`], but new subdirectories are spread over the shards.
    OwnSpread,
    SharedSpread,
}

impl Workspace {
    /// Returns whether the parent of the clients' directories spreads its subdirectories over the shards.
    fn spreads_above(self) -> bool {
        matches!(self, Workspace::Apart | Workspace::SharedSpread)
    }
}

/// The result of one run.
pub struct Run {
    pub operations: u64,
    pub sample: Sample,
}

impl<'a> Load<'a> {
    /// Connects `clients` clients.
    pub async fn new(setup: &'a Setup, cluster: &'a Cluster, suite: &str, clients: u32) -> Result<Load<'a>> {
        setup.settle(cluster).await;
        let mut connected = Vec::new();
        for _ in 0..clients {
            connected.push(cluster.client().await?);
        }
        let root = format!("/bench-{suite}-{}", std::process::id());
        // Put each run on its own shard, so that earlier runs do not slow it down.
        make(connected.first().context("no clients")?, &root, true).await?;
        Ok(Load { cluster, clients: connected, root, setup })
    }

    pub async fn close(self) {
        for client in &self.clients {
            client.close().await;
        }
    }

    /// Has `clients` clients repeat `operation` for the duration of a run, in a new directory called `name`.
    pub async fn run(
        &self,
        name: &str,
        clients: u32,
        place: Workspace,
        operation: impl Operation,
    ) -> Result<Run> {
        let workers = self.workers(name, clients, place).await?;
        let run = self.all(&workers, u64::MAX, Some(self.setup.run_time), operation).await;
        run.with_context(|| name.to_owned())
    }

    /// Runs `operation` on every worker, at most `times` times each and for at most `time`.
    pub async fn all(
        &self,
        workers: &[Arc<Worker>],
        times: u64,
        time: Option<Duration>,
        operation: impl Operation,
    ) -> Result<Run> {
        let mut counts = vec![0; workers.len()];
        let work = async |until: Option<Instant>| {
            let mut tasks = tokio::task::JoinSet::new();
            for (index, (worker, &before)) in workers.iter().zip(&counts).enumerate() {
                let worker = Arc::clone(worker);
                let operation = operation.clone();
                tasks.spawn(async move {
                    let mut done = before;
                    while done < times && until.is_none_or(|until| Instant::now() < until) {
                        operation(worker.clone(), done).await?;
                        done += 1;
                    }
                    anyhow::Ok((index, done - before))
                });
            }
            let mut operations = 0;
            while let Some(ended) = tasks.join_next().await {
                let (index, done) = ended??;
                counts[index] += done;
                operations += done;
            }
            Ok(operations)
        };
        self.measure(time, work).await
    }

    /// Measures `work` during this build's turns, for `time` in total. `work` receives the end of the current
    /// turn and returns the number of operations it completed.
    pub async fn measure(
        &self,
        time: Option<Duration>,
        mut work: impl AsyncFnMut(Option<Instant>) -> Result<u64>,
    ) -> Result<Run> {
        let turn = &self.setup.turn;
        let slices = time.map_or(vec![None], |time| turn.slices(time).map(Some).collect());
        // Only freeze the cluster if there is a time limit. Unlimited work could keep it frozen for too long.
        let frozen = time.and(self.cluster.pid());
        let mut operations = 0;
        let mut took = Duration::ZERO;
        let mut cpu = 0.0;
        // Let all builds finish their preparations before any cluster is frozen.
        turn.pass().await;
        for slice in slices {
            turn.pass_frozen(frozen).await?;
            let cpu_before = self.cluster.cpu()?;
            let began = Instant::now();
            operations += work(slice.map(|slice| began + slice)).await?;
            took += began.elapsed();
            cpu += self.cluster.cpu()? - cpu_before;
        }
        turn.pass_frozen(frozen).await?;
        // Let all clusters resume before any build starts its next preparation.
        turn.pass().await;
        Ok(Run { operations, sample: sample(operations, took, cpu) })
    }

    /// Creates the workers and their directories under a new directory called `name`, so that only the
    /// operation itself remains to be measured.
    pub async fn workers(&self, name: &str, clients: u32, place: Workspace) -> Result<Vec<Arc<Worker>>> {
        let parent = &format!("{}/{name}", self.root);
        make(&self.clients[0], parent, place.spreads_above()).await?;
        let mut workers = Vec::new();
        for (number, client) in (0..clients).zip(&self.clients) {
            let path = match place {
                Workspace::Shared | Workspace::SharedSpread => parent.to_owned(),
                Workspace::Own | Workspace::Apart | Workspace::OwnSpread => {
                    let path = format!("{parent}/client-{number}");
                    make(client, &path, place == Workspace::OwnSpread).await?;
                    path
                }
            };
            let directory = client.directory(&path).await?;
            workers.push(Arc::new(Worker {
                client: client.clone(),
                directory,
                path,
                number,
                sides: OnceCell::new(),
            }));
        }
        Ok(workers)
    }
}

pub async fn new_directory(client: &Client, path: &str) -> Result<Directory> {
    client.make(path).directory().await?;
    Ok(client.directory(path).await?)
}

/// Writes small files with one call, and returns their inodes.
pub async fn put_many(directory: &Directory, files: impl Iterator<Item = SmallFile>) -> Result<Vec<InodeId>> {
    directory.put_many(files.collect()).await.into_iter().map(|published| Ok(published?.inode)).collect()
}

/// Creates a directory. If `spreads` is set, its subdirectories are placed on all shards in turn.
async fn make(client: &Client, path: &str, spreads: bool) -> Result<()> {
    client.make(path).directory().await?;
    if spreads {
        let mark = (Bytes::from_static(SPREAD), Bytes::from_static(b"1"));
        let changes = AttributeChanges { set_xattrs: vec![mark], ..AttributeChanges::default() };
        client.set_attributes(path, changes).await?;
    }
    Ok(())
}

/// Returns the rate of `operations` and the CPU seconds per operation.
pub fn sample(operations: u64, took: Duration, cpu: f64) -> Sample {
    let took = took.as_secs_f64();
    Sample { value: operations as f64 / took, cpu_per_unit: Some(cpu / operations.max(1) as f64) }
}
