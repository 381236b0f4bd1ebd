//! Measures one directory with very many names. By default the names are inserted in random order, which is
//! the worst case for a sorted store.

use std::time::Instant;

use anyhow::{Result, ensure};
use eggs_client::{Directory, ListOptions};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};

use super::import::ClusterUsage;
use super::restart::{ShutdownKind, restart_and_measure};
use super::{Run, small_files};
use crate::cluster::Cluster;
use crate::load::{new_directory, put_many};

const MILLION: u64 = 1_000_000;
const FILES_IN_CALL: u64 = 500;
const CALLS_AT_ONCE: usize = 8;
const LOOKUPS: u64 = 5000;

pub(super) async fn run(run: &mut Run<'_>) -> Result<()> {
    let names = run.setup.growth.names;
    let name = naming(run);
    let (cluster, client) = run.new_cluster(|_| {}).await?;
    let directory = new_directory(&client, "/large").await?;
    fill(run, &cluster, &directory).await?;

    let began = Instant::now();
    for lookup in 0..LOOKUPS {
        directory.lookup(name(lookup * names / LOOKUPS)).await?;
    }
    run.row("directory_lookup", "ms", began.elapsed().as_secs_f64() * 1e3 / LOOKUPS as f64);

    let began = Instant::now();
    let mut listed = 0;
    let mut listing = directory.list(ListOptions::default());
    while let Some(page) = listing.next_page().await? {
        listed += page.len() as u64;
    }
    ensure!(listed == names, "{listed} of {names} names are listed");
    run.row("directory_list", "entries/s", names as f64 / began.elapsed().as_secs_f64());
    run.row("directory_rss_mib", "MiB", ClusterUsage::now(&cluster)?.peak_mib);

    client.close().await;
    let path = format!("/large/{}", name(names / 2));
    restart_and_measure(run, cluster, ShutdownKind::PowerCut, "directory_cut", &path).await?.stop();
    Ok(())
}

async fn fill(run: &mut Run<'_>, cluster: &Cluster, directory: &Directory) -> Result<()> {
    let names = run.setup.growth.names;
    let name = naming(run);
    let first = ClusterUsage::now(cluster)?;
    let mut before = ClusterUsage::now(cluster)?;
    for from in (0..names).step_by(MILLION as usize) {
        let to = names.min(from + MILLION);
        let put = |first: u64| async move {
            put_many(directory, small_files(first, FILES_IN_CALL.min(to - first), name)).await.map(drop)
        };
        let calls = stream::iter((from..to).step_by(FILES_IN_CALL as usize)).map(put);
        calls.buffer_unordered(CALLS_AT_ONCE).try_collect::<()>().await?;
        let used = ClusterUsage::now(cluster)?;
        used.print_progress(&before, to - from, to, &run.data)?;
        before = used;
    }
    let costs = before.since(&first, names);
    run.row("directory_import", "files/s", costs.files_per_second);
    run.row("directory_cpu", "µs/file", costs.cpu_microseconds);
    run.row("directory_written", "B/file", costs.written_bytes);
    Ok(())
}

fn naming(run: &Run<'_>) -> fn(u64) -> String {
    if run.setup.growth.numbered { |number| format!("{number:016}") } else { scattered_name }
}

/// Maps a number to a name so that consecutive numbers sort far apart. The names are unique because the
/// factor is odd.
fn scattered_name(number: u64) -> String {
    format!("{:016x}", number.wrapping_mul(0x9e37_79b9_7f4a_7c15))
}
