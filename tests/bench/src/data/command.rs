//! One file of 1 GiB by `eggsctl put` and `eggsctl get`, beside the client library. The library has the file
//! in memory, and forgets what it reads; so the ratio of their CPU includes what it costs to read and write a
//! file of this host.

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
/// More than the page cache grows by in one run.
const WARM_BYTES: usize = 2 << 30;

pub async fn run(setup: &Setup, report: &mut Report, random: &Bytes) -> Result<()> {
    let [source, copy] = ["source", "copy"].map(|name| setup.scratch.path().join(name));
    let mut file = File::create(&source)?;
    for chunk in raw::chunks(GIB, random) {
        file.write_all(&chunk)?;
    }
    // What is still to be written would slow down the first run.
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
        // Both are read from the page cache, whatever it has lost since they were written.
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

/// A virtual machine may give free memory back to its host after a few seconds. The page cache then grows at
/// a quarter of the speed, and a build differs from itself by a factor of two. So every run begins with
/// memory that was just in use.
async fn costed_warm(cluster: &Cluster, work: impl AsyncFnOnce() -> Result<()>) -> Result<Cost> {
    rustix::fs::sync();
    drop(std::hint::black_box(vec![1_u8; WARM_BYTES]));
    costed(cluster, work).await
}
