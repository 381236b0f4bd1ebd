//! How long another user waits for a small read and a small write, in an idle cluster and during one
//! `eggsctl put -r`.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use eggs_client::{Client, Directory};
use tokio_util::sync::CancellationToken;

use super::import::{ClusterUsage, DIRECTORIES_IN_TREE, FILES_IN_DIRECTORY, FILES_IN_TREE};
use super::{FILE_BYTES, Run};
use crate::cluster::Cluster;
use crate::load::new_directory;
use crate::measure;

/// Pause between the neighbour's requests.
const PAUSE: Duration = Duration::from_millis(20);
/// Time for the cluster to finish background work left by the import.
const SETTLE: Duration = Duration::from_secs(5);
const IDLE: Duration = Duration::from_secs(5);
/// Number of consecutive imports of the tree, chosen to give enough samples for a 99th percentile.
const IMPORTS: u64 = 3;

#[derive(Debug, Clone, Copy)]
enum Request {
    Read,
    Write,
}

/// A user with a connection and a directory of their own.
#[derive(Clone)]
struct Neighbour {
    client: Client,
    home: Directory,
}

pub(super) async fn run(run: &mut Run<'_>, cluster: &Cluster) -> Result<()> {
    let tree = run.local_tree(DIRECTORIES_IN_TREE, FILES_IN_DIRECTORY)?;
    // Flush the local tree now, or the cluster's first syncs would have to wait for it.
    rustix::fs::syncfs(std::fs::File::open(&tree)?)?;
    let client = cluster.client().await?;
    let home = new_directory(&client, "/neighbour").await?;
    home.make("file").file(vec![7; FILE_BYTES]).await?;
    let neighbour = Neighbour { client, home };
    tokio::time::sleep(SETTLE).await;
    let idle = |_: &Run<'_>| {
        std::thread::sleep(IDLE);
        Ok(())
    };
    neighbour.beside(run, "idle", idle).await?;
    let before = ClusterUsage::now(cluster)?;
    let own_cpu = measure::cpu_seconds("self")?;
    let import = |run: &Run<'_>| {
        (0..IMPORTS).try_for_each(|number| run.put_tree(cluster, &tree, &format!("/bulk/put-{number}")))
    };
    neighbour.beside(run, "busy", import).await?;
    let after = ClusterUsage::now(cluster)?;
    let files = IMPORTS * FILES_IN_TREE;
    let client_cpu = measure::cpu_seconds("self")? - own_cpu;
    run.row("neighbour_put", "files/s", after.since(&before, files).files_per_second);
    run.row("neighbour_put_client_cpu", "µs/file", client_cpu * 1e6 / files as f64);
    run.row("neighbour_elections", "elections", after.elections - before.elections);
    neighbour.client.close().await;
    Ok(())
}

impl Neighbour {
    /// Reads and writes while `work` blocks this thread, and reports the latencies.
    async fn beside(
        &self,
        run: &mut Run<'_>,
        phase: &'static str,
        work: impl FnOnce(&Run<'_>) -> Result<()>,
    ) -> Result<()> {
        let done = CancellationToken::new();
        let tasks = [("read", Request::Read), ("write", Request::Write)]
            .map(|(name, request)| (name, tokio::spawn(self.clone().waits(request, phase, done.clone()))));
        let worked = work(run);
        done.cancel();
        worked?;
        for (name, task) in tasks {
            let mut waits = task.await??;
            waits.sort_unstable();
            let last = waits.len().checked_sub(1).context("the neighbour has asked nothing")?;
            for (rank, percent) in [("p50", 50), ("p99", 99), ("max", 100)] {
                let wait = waits[last * percent / 100];
                run.row(&format!("neighbour_{name}_{phase}_{rank}"), "ms", wait.as_secs_f64() * 1e3);
            }
        }
        Ok(())
    }

    async fn waits(
        self,
        request: Request,
        phase: &'static str,
        done: CancellationToken,
    ) -> Result<Vec<Duration>> {
        let mut waits = Vec::new();
        while !done.is_cancelled() {
            let name = format!("{phase}-{}", waits.len());
            let began = Instant::now();
            match request {
                Request::Read => {
                    let file = self.client.open("/neighbour/file").await?;
                    file.read_all(FILE_BYTES as u64).await?;
                }
                Request::Write => {
                    self.home.make(name).file(vec![7; FILE_BYTES]).await?;
                }
            }
            waits.push(began.elapsed());
            tokio::time::sleep(PAUSE).await;
        }
        Ok(waits)
    }
}
