//! Measures how soon a large cluster responds after a restart, and the resources it uses until all shards are
//! serving.

use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use eggs_client::{Client, Options};
use eggs_proto::{InodeId, InodeType, ShardId};

use super::import::{FILES_IN_DIRECTORY, hosts};
use super::{Run, patient, plain_name, small_files};
use crate::cluster::Cluster;
use crate::load::{new_directory, put_many};
use crate::measure;

/// How a cluster is shut down.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ShutdownKind {
    Stop,
    Kill,
    /// A kill, followed by removing the marker that allows the stores to trust their unsynced data.
    PowerCut,
}

pub(super) async fn run(run: &mut Run<'_>, mut cluster: Cluster) -> Result<Cluster> {
    for (name, end) in
        [("stop", ShutdownKind::Stop), ("kill", ShutdownKind::Kill), ("cut", ShutdownKind::PowerCut)]
    {
        let client = cluster.client().await?;
        let directory = new_directory(&client, &format!("/bulk/{name}")).await?;
        put_many(&directory, small_files(0, FILES_IN_DIRECTORY, plain_name)).await?;
        client.close().await;
        cluster =
            restart_and_measure(run, cluster, end, &format!("start_{name}"), "/bulk/0/0/file-0").await?;
    }
    Ok(cluster)
}

/// Shuts down a cluster and restarts it. The first response is measured with a `stat` of `path`. `row` is the
/// prefix of the row names.
pub(super) async fn restart_and_measure(
    run: &mut Run<'_>,
    cluster: Cluster,
    end: ShutdownKind,
    row: &str,
    path: &str,
) -> Result<Cluster> {
    match end {
        ShutdownKind::Stop => cluster.stop(),
        ShutdownKind::Kill | ShutdownKind::PowerCut => cluster.crash(),
    }
    if end == ShutdownKind::PowerCut {
        let stores =
            hosts(&run.data).flat_map(|host| ["shard", "crossdir", "shuckle"].map(|kind| host.join(kind)));
        let marks = stores.map(|store| store.join("written.boot"));
        let removed = marks.filter(|mark| std::fs::remove_file(mark).is_ok()).count();
        anyhow::ensure!(removed >= usize::from(run.replicas), "only {removed} stores had a written.boot");
    }
    let began = Instant::now();
    let mut asking = None;
    // Start the client right away, without waiting for the program to report that it is ready.
    let cluster = run.start(|command| {
        asking =
            listens_at(command).map(|address| tokio::spawn(first_answer(address, path.to_owned(), began)));
    })?;
    let first = asking.context("up has no --listen")?.await??;
    until_all_serve(&cluster).await?;
    let all = began.elapsed();
    let pid = cluster.pid().context("not our cluster")?;
    run.row(&format!("{row}_first"), "s", first.as_secs_f64());
    run.row(&format!("{row}_all"), "s", all.as_secs_f64());
    run.row(&format!("{row}_cpu"), "s", measure::cpu_seconds(&pid.to_string())?);
    run.row(&format!("{row}_rss_mib"), "MiB", measure::peak_mib(pid)?);
    Ok(cluster)
}

fn listens_at(command: &Command) -> Option<String> {
    let address = command.get_args().skip_while(|word| *word != "--listen").nth(1)?;
    address.to_str().map(str::to_owned)
}

async fn first_answer(address: String, path: String, began: Instant) -> Result<Duration> {
    let client = Client::connect(patient(Options::new(address))).await?;
    client.stat(path).await?;
    let took = began.elapsed();
    client.close().await;
    Ok(took)
}

/// Waits until every shard has answered a read.
pub async fn until_all_serve(cluster: &Cluster) -> Result<()> {
    let client = cluster.client_with(patient).await?;
    for shard in ShardId::all() {
        // A "not found" error also shows that the shard is serving.
        if let Err(error) = client.stat_inode(InodeId::new(InodeType::File, shard, 1 << 39)).await
            && error.refusal() != Some(eggs_client::Refusal::NotFound)
        {
            return Err(error.into());
        }
    }
    client.close().await;
    Ok(())
}
