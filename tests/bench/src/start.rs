//! Suite `start`: the time until a cluster is ready, and its resource usage while idle.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Result;
use bytes::Bytes;
use eggs_client::{Client, CreateOptions, SmallFile};
use tokio::time::sleep_until;

use super::cluster::Cluster;
use super::load::{new_directory, put_many};
use super::report::{Report, Sample};
use super::{Setup, data, measure, million, restore};

/// Delay before idle usage is measured, to exclude the initial connections and heartbeats.
const SETTLE: Duration = Duration::from_secs(20);

/// Duration of the idle measurement.
const REST: Duration = Duration::from_secs(10);

/// Size of the existing cluster: `DIRECTORIES` directories of `FILES` files each, and one large file.
const DIRECTORIES: u32 = 16;
const FILES: u32 = 250;
const LARGE_BYTES: u64 = 64 << 20;

/// Rows of a cluster that has been used a little.
const USED: [&str; 4] = ["up_existing", "up_after_kill", "idle_cpu_percent", "idle_rss_mib"];

pub async fn run(setup: &Setup, report: &mut Report) -> Result<()> {
    if setup.wants("up_new") {
        new(setup, report).await?;
    }
    if setup.wants_any(&USED) {
        used(setup, report).await?;
    }
    if setup.wants_any(&million::ROWS) {
        million::run(setup, report).await?;
    }
    if setup.wants_any(&restore::ROWS) {
        restore::run(setup, report).await?;
    }
    Ok(())
}

async fn new(setup: &Setup, report: &mut Report) -> Result<()> {
    let mut took = Vec::new();
    for _ in 0..setup.runs {
        setup.turn.pass().await;
        took.push(start_and_end(setup, &setup.scratch.fresh("cluster")?, Cluster::stop)?);
    }
    report.row("up_new", 0, "s", &took);
    Ok(())
}

async fn used(setup: &Setup, report: &mut Report) -> Result<()> {
    let [mut existing, mut crashed, mut cpu, mut memory]: [Vec<Sample>; 4] = Default::default();
    for _ in 0..setup.runs {
        setup.turn.pass().await;
        let directory = setup.scratch.fresh("cluster")?;
        let cluster = Cluster::start(&setup.eggsctl, &directory)?;
        let (percent, mib) = rest(setup, &cluster).await?;
        cpu.push(percent.into());
        memory.push(mib.into());
        // Do all of the following in one turn, so that each build's starts follow the same work.
        setup.turn.pass().await;
        fill(&cluster).await?;
        cluster.stop();
        existing.push(start_and_end(setup, &directory, Cluster::stop)?);
        start_and_end(setup, &directory, Cluster::crash)?;
        crashed.push(start_and_end(setup, &directory, Cluster::stop)?);
    }
    report.row(USED[0], 0, "s", &existing);
    report.row(USED[1], 0, "s", &crashed);
    report.row(USED[2], 0, "%", &cpu);
    report.row(USED[3], 0, "MiB", &memory);
    Ok(())
}

fn start_and_end(setup: &Setup, directory: &Path, end: impl Fn(Cluster)) -> Result<Sample> {
    // Flush earlier writes, or the fsyncs during startup would have to wait for them.
    rustix::fs::sync();
    let cluster = Cluster::start(&setup.eggsctl, directory)?;
    let took = cluster.took().as_secs_f64();
    end(cluster);
    Ok(took.into())
}

/// Returns the idle CPU usage in percent of one core, and the resident memory in MiB. The clusters of all
/// builds idle at the same time.
pub async fn rest(setup: &Setup, cluster: &Cluster) -> Result<(f64, f64)> {
    let Some(pid) = cluster.pid() else { anyhow::bail!("not our cluster") };
    let process = pid.to_string();
    let settled = Instant::now() + SETTLE;
    setup.turn.pass().await;
    sleep_until(settled.into()).await;
    let before = measure::cpu_seconds(&process)?;
    let began = Instant::now();
    setup.turn.pass().await;
    sleep_until((began + REST).into()).await;
    let used = measure::cpu_seconds(&process)? - before;
    Ok((100.0 * used / began.elapsed().as_secs_f64(), measure::resident_mib(pid)?))
}

/// Writes some files, so that the data directory is not empty when it is restarted.
async fn fill(cluster: &Cluster) -> Result<()> {
    let client = cluster.client().await?;
    for directory in 0..DIRECTORIES {
        put_files(&client, &format!("/d{directory}"), FILES).await?;
    }
    data::large::put(&client, "/large", LARGE_BYTES, &data::random_bytes(), &CreateOptions::default())
        .await?;
    client.close().await;
    Ok(())
}

/// Makes a directory of small files.
pub async fn put_files(client: &Client, path: &str, files: u32) -> Result<()> {
    let files = (0..files).map(|n| SmallFile {
        name: Bytes::from(format!("file-{n}")),
        contents: Bytes::from(format!("contents of file {n}")),
        ..SmallFile::default()
    });
    put_many(&new_directory(client, path).await?, files).await?;
    Ok(())
}
