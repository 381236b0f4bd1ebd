//! One file of 1 GiB by `eggsctl put` and `eggsctl get`, beside the client library. The library has the file in memory, and forgets what it
//! reads; so the ratio of their CPU includes what it costs to read and write a file of this host.

use std::ffi::OsStr;
use std::fs::File;
use std::io::Write as _;

use anyhow::{Result, ensure};
use bytes::Bytes;
use eggs_client::CreateOptions;

use super::large::{self, GIB};
use super::{costed, raw};
use crate::Setup;
use crate::report::{Report, Sample};

pub const ROWS: [&str; 4] =
    ["eggsctl_put_1gib", "eggsctl_put_1gib_cpu_ratio", "eggsctl_get_1gib", "eggsctl_get_1gib_cpu_ratio"];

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
    client.mkdir("/bench-command", None).await?;
    let options = CreateOptions { size_hint: Some(GIB), ..CreateOptions::default() };
    let [mut puts, mut gets, mut put_ratios, mut get_ratios]: [Vec<Sample>; 4] = Default::default();
    let paths = |run| ["library", "eggsctl"].map(|name| format!("/bench-command/{name}-{run}"));
    // No copy is removed between two of these. On a virtual machine, memory that was freed a moment ago is much cheaper than other
    // memory, and only the first of them would get it.
    for run in 0..setup.runs {
        setup.turn.pass().await;
        let [ours, theirs] = paths(run);
        let (cluster, client) = (&cluster, &client);
        let library =
            costed(cluster, async || large::put(client, &ours, GIB, random, &options).await).await?;
        let words = [OsStr::new("put"), source.as_os_str(), OsStr::new(&theirs)];
        let command = costed(cluster, async || setup.run_eggsctl(cluster, &words)).await?;
        puts.push(command.throughput(GIB));
        put_ratios.push((command.cpu / library.cpu).into());
    }
    for run in 0..setup.runs {
        setup.turn.pass().await;
        let [ours, theirs] = paths(run);
        let (cluster, client) = (&cluster, &client);
        let library = costed(cluster, async || large::get(client, &ours).await).await?;
        let words = [OsStr::new("get"), OsStr::new(&theirs), copy.as_os_str()];
        let command = costed(cluster, async || setup.run_eggsctl(cluster, &words)).await?;
        gets.push(command.throughput(GIB));
        get_ratios.push((command.cpu / library.cpu).into());
        ensure!(copy.metadata()?.len() == GIB, "eggsctl get wrote another file");
        std::fs::remove_file(&copy)?;
    }
    client.close().await;
    setup.stop(cluster).await?;
    std::fs::remove_file(&source)?;
    report.row(ROWS[0], 1, "MB/s", &puts);
    report.row(ROWS[1], 1, "of library", &put_ratios);
    report.row(ROWS[2], 1, "MB/s", &gets);
    report.row(ROWS[3], 1, "of library", &get_ratios);
    Ok(())
}
