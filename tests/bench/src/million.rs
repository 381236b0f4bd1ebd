//! Suite `start`, with a million small files: the cost of starting after a clean stop, after SIGKILL, and
//! after the shards' state was deleted.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use tokio::task::JoinSet;

use super::cluster::Cluster;
use super::growth::restart::until_all_serve;
use super::report::{Report, Sample};
use super::{Setup, measure, start};

/// Directories are spread over the shards.
pub const DIRECTORIES: u32 = 256;
pub const FILES: u32 = 3907;
/// Number of directories filled concurrently.
const CONCURRENCY: u32 = 8;
/// Files that are written to each of a few more directories, right before a stop or a kill.
const LAST_FILES: u32 = 250;
/// Extra measurement time, so that work deferred by a start is included in its cost.
const DEFERRED_WORK_TIME: Duration = Duration::from_secs(3);

/// Resource usage from launching the program until shortly after all shards are serving.
struct Costs {
    cpu_seconds: f64,
    peak_mib: f64,
}

pub const ROWS: [&str; 7] = [
    "put_million_rss_mib",
    "up_existing_million_cpu",
    "up_after_kill_million_cpu",
    "up_after_kill_million_ratio",
    "up_after_kill_million_rss_mib",
    "rebuild_million_cpu",
    "rebuild_million_rss_mib",
];

pub async fn run(setup: &Setup, report: &mut Report) -> Result<()> {
    let directory = setup.scratch.fresh("million")?;
    setup.turn.pass().await;
    let cluster = Cluster::start(&setup.eggsctl, &directory)?;
    put(&cluster, "all", DIRECTORIES, FILES).await?;
    let loaded = measure::peak_mib(cluster.pid().context("not our cluster")?)?;
    cluster.stop();
    report.row(ROWS[0], 0, "MiB", &[loaded.into()]);
    let [mut killed, mut existing, mut ratios] = [const { Vec::<Sample>::new() }; 3];
    let [mut killed_memory, mut rebuilt, mut memory] = [const { Vec::<Sample>::new() }; 3];
    for run in 0..setup.runs {
        // A start reads everything written to the state since the previous start. Write the same amount
        // before the stop and before the kill, so that they are comparable.
        let cluster = Cluster::start(&setup.eggsctl, &directory)?;
        put(&cluster, &format!("stopped-{run}"), CONCURRENCY, LAST_FILES).await?;
        cluster.stop();
        let (orderly, started) = costs(setup, &directory).await?;
        put(&started, &format!("killed-{run}"), CONCURRENCY, LAST_FILES).await?;
        started.crash();
        let (after_kill, started) = costs(setup, &directory).await?;
        started.stop();
        let state = directory.join("shard/state");
        std::fs::remove_dir_all(&state).with_context(|| state.display().to_string())?;
        let (rebuild, started) = costs(setup, &directory).await?;
        started.stop();
        killed.push(after_kill.cpu_seconds.into());
        killed_memory.push(after_kill.peak_mib.into());
        existing.push(orderly.cpu_seconds.into());
        ratios.push((after_kill.cpu_seconds / orderly.cpu_seconds).into());
        rebuilt.push(rebuild.cpu_seconds.into());
        memory.push(rebuild.peak_mib.into());
    }
    setup.turn.pass().await;
    report.row(ROWS[1], 0, "s", &existing);
    report.row(ROWS[2], 0, "s", &killed);
    report.row(ROWS[3], 0, "of existing", &ratios);
    report.row(ROWS[4], 0, "MiB", &killed_memory);
    report.row(ROWS[5], 0, "s", &rebuilt);
    report.row(ROWS[6], 0, "MiB", &memory);
    Ok(())
}

async fn costs(setup: &Setup, directory: &Path) -> Result<(Costs, Cluster)> {
    setup.turn.pass().await;
    let cluster = Cluster::start(&setup.eggsctl, directory)?;
    until_all_serve(&cluster).await?;
    tokio::time::sleep(DEFERRED_WORK_TIME).await;
    let pid = cluster.pid().context("not our cluster")?;
    let cpu_seconds = measure::cpu_seconds(&pid.to_string())?;
    Ok((Costs { cpu_seconds, peak_mib: measure::peak_mib(pid)? }, cluster))
}

/// Creates `directories` directories with `files` files each.
pub async fn put(cluster: &Cluster, name: &str, directories: u32, files: u32) -> Result<()> {
    let mut workers = JoinSet::new();
    for worker in 0..CONCURRENCY {
        let client = cluster.client().await?;
        let name = name.to_owned();
        workers.spawn(async move {
            for directory in (worker..directories).step_by(CONCURRENCY as usize) {
                start::put_files(&client, &format!("/{name}-{directory}"), files).await?;
            }
            client.close().await;
            anyhow::Ok(())
        });
    }
    while let Some(worker) = workers.join_next().await {
        worker??;
    }
    Ok(())
}
