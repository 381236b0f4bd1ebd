//! Suite `start`, with a million small files: the write rate while backups are being made, and the cost of
//! restoring them.

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

use super::cluster::Cluster;
use super::million::{DIRECTORIES, FILES, put};
use super::report::{Report, Sample};
use super::{Setup, measure};

pub const ROWS: [&str; 3] = ["backed_up_million", "restore_million", "restore_million_rss_mib"];

/// Interval between samples of the restore's memory usage.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

pub async fn run(setup: &Setup, report: &mut Report) -> Result<()> {
    for _ in 0..setup.runs {
        setup.turn.pass().await;
        let directory = setup.scratch.fresh("restore")?;
        let cluster = Cluster::start(&setup.eggsctl, &directory)?;
        report.row(ROWS[0], 0, "files/s", &[fill(&cluster).await?]);
        // Releases up to 0.3.0 have no backups.
        let has_backups = setup.run_eggsctl(&cluster, &["backup", "status"]).is_ok();
        if !has_backups {
            cluster.crash();
            continue;
        }
        setup.run_eggsctl(&cluster, &["backup", "now"])?;
        cluster.crash();
        for store in ["shard", "crossdir", "shuckle"] {
            std::fs::remove_dir_all(directory.join(store)).context(store)?;
        }
        let began = Instant::now();
        let peak_mib = restore(&setup.eggsctl, &directory).await?;
        let restored = Cluster::start(&setup.eggsctl, &directory)?;
        let last = format!("/all-{}/file-{}", DIRECTORIES - 1, FILES - 1);
        restored.client().await?.stat(&last).await?;
        report.row(ROWS[1], 0, "s", &[began.elapsed().as_secs_f64().into()]);
        report.row(ROWS[2], 0, "MiB", &[peak_mib.into()]);
        restored.stop();
    }
    Ok(())
}

async fn fill(cluster: &Cluster) -> Result<Sample> {
    let files = f64::from(DIRECTORIES * FILES);
    let cpu_before = cluster.cpu()?;
    let began = Instant::now();
    put(cluster, "all", DIRECTORIES, FILES).await?;
    let cpu_per_unit = Some((cluster.cpu()? - cpu_before) / files);
    Ok(Sample { value: files / began.elapsed().as_secs_f64(), cpu_per_unit })
}

/// Runs `eggsctl restore` and returns its peak resident memory in MiB.
async fn restore(eggsctl: &Path, directory: &Path) -> Result<f64> {
    let mut command = Command::new(eggsctl);
    command.args(["restore", "--yes", "--data"]).arg(directory);
    for disk in directory.join("disks").read_dir()? {
        command.arg(disk?.path());
    }
    let mut child = command.stdin(Stdio::null()).stdout(Stdio::null()).spawn()?;
    let mut peak_mib = 0.0;
    loop {
        // A process that has just exited reports no memory usage.
        peak_mib = measure::peak_mib(child.id()).unwrap_or(peak_mib);
        if let Some(status) = child.try_wait()? {
            ensure!(status.success(), "{command:?}: {status}");
            return Ok(peak_mib);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
