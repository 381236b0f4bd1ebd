//! Transfers a 1 GiB file with `eggsctl put` and `eggsctl get`, and compares that with the client library.
//! The library writes from memory and discards what it reads, so the CPU ratio includes the cost of reading
//! and writing a local file.

use std::ffi::OsStr;
use std::fs::File;
use std::io::Write as _;

use anyhow::{Result, ensure};
use bytes::Bytes;
use eggs_client::CreateOptions;

use super::large::{self, GIB};
use super::{Cost, costed, raw};
use crate::Setup;
use crate::cluster::Cluster;
use crate::report::{Report, Sample};

pub const ROWS: [&str; 4] =
    ["eggsctl_put_1gib", "eggsctl_put_1gib_cpu_ratio", "eggsctl_get_1gib", "eggsctl_get_1gib_cpu_ratio"];
/// Amount of memory touched before each run. It exceeds the growth of the page cache in one run.
const WARM_BYTES: usize = 2 << 30;

pub async fn run(setup: &Setup, report: &mut Report, random: &Bytes) -> Result<()> {
    let [source, copy] = ["source", "copy"].map(|name| setup.scratch.path().join(name));
    let mut file = File::create(&source)?;
    for chunk in raw::chunks(GIB, random) {
        file.write_all(&chunk)?;
    }
    // Pending writeback would slow down the first run.
    file.sync_all()?;
    let cluster = setup.cluster()?;
    setup.settle(&cluster).await;
    let client = cluster.client().await?;
    client.make("/bench-command").directory().await?;
    let options = CreateOptions { size_hint: Some(GIB), ..CreateOptions::default() };
    let [mut puts, mut gets, mut put_ratios, mut get_ratios]: [Vec<Sample>; 4] = Default::default();
    let paths = |run| ["library", "eggsctl"].map(|name| format!("/bench-command/{name}-{run}"));
    for run in 0..setup.runs {
        setup.turn.pass().await;
        let [ours, theirs] = paths(run);
        let cluster = &cluster;
        let client = &client;
        let library =
            costed_warm(cluster, async || large::put(client, &ours, GIB, random, &options).await).await?;
        let words = [OsStr::new("put"), source.as_os_str(), OsStr::new(&theirs)];
        let command = costed_warm(cluster, async || setup.run_eggsctl(cluster, &words)).await?;
        puts.push(command.throughput(GIB));
        put_ratios.push((command.cpu / library.cpu).into());
    }
    for run in 0..setup.runs {
        setup.turn.pass().await;
        let [ours, theirs] = paths(run);
        let cluster = &cluster;
        let client = &client;
        // Read each file once beforehand, so that both are fully in the page cache when measured.
        large::get(client, &ours).await?;
        let library = costed_warm(cluster, async || large::get(client, &ours).await).await?;
        large::get(client, &theirs).await?;
        let words = [OsStr::new("get"), OsStr::new(&theirs), copy.as_os_str()];
        let command = costed_warm(cluster, async || setup.run_eggsctl(cluster, &words)).await?;
        gets.push(command.throughput(GIB));
        get_ratios.push((command.cpu / library.cpu).into());
        ensure!(copy.metadata()?.len() == GIB, "eggsctl get wrote another file");
        std::fs::remove_file(&copy)?;
    }
    client.close().await;
    setup.stop(cluster).await;
    std::fs::remove_file(&source)?;
    report.row(ROWS[0], 1, "MB/s", &puts);
    report.row(ROWS[1], 1, "of library", &put_ratios);
    report.row(ROWS[2], 1, "MB/s", &gets);
    report.row(ROWS[3], 1, "of library", &get_ratios);
    Ok(())
}

/// Measures `work` after touching a large amount of memory. A virtual machine may return free memory to its
/// host after a few seconds. The page cache then grows at a quarter of the speed, and results for the same
/// build vary by a factor of two.
async fn costed_warm(cluster: &Cluster, work: impl AsyncFnOnce() -> Result<()>) -> Result<Cost> {
    rustix::fs::sync();
    drop(std::hint::black_box(vec![1_u8; WARM_BYTES]));
    costed(cluster, work).await
}
