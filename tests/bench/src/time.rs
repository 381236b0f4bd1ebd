//! Suite `time`: the cost of history. Historical reads are compared with the same reads of the current state.
//!
//! Clusters of earlier versions have no history that can be read and collected, so only their file creation
//! rate is measured.

mod totals;

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use eggs_client::upkeep::Upkeep;
use eggs_client::{Client, Directory, KeptPast, ListOptions, Options, Replace, SmallFile, Snapshot};
use eggs_janitor_core::effort::Effort;
use eggs_proto::limits::LEVEL_PLACEHOLDERS;
use eggs_proto::{Time, pb};

use super::Setup;
use super::cluster::{Cluster, secret};
use super::load::{new_directory, put_many, sample};
use super::report::{Report, Sample};

/// Number of files passed to the library in one call.
const FILES_PER_CALL: u32 = 1000;
/// Number of entries in the directory that is listed.
const LISTED: u32 = 10_000;
/// Size of the tree that is snapshotted, removed and restored.
const DIRECTORIES: u32 = 500;
const FILES_IN_EACH: u32 = 40;
/// Number of entries collected in one run.
const COLLECTED: u32 = 20_000;
/// How many times one run alternates between a running and a paused collector. A disk is slow for a while
/// after heavy writes, and that must affect both cases alike.
const TURNS: u32 = 3;
/// A wait that exceeds the grace period of the collecting cluster.
const GRACE: Duration = Duration::from_secs(2);
/// How long the cluster is observed to see whether the collector is running.
const WATCHED: Duration = Duration::from_secs(1);
/// Time limit for the collector to pause or resume.
const PAUSE_TIMEOUT: Duration = Duration::from_secs(30);

pub async fn run(setup: &Setup, report: &mut Report) -> Result<()> {
    let cluster = setup.cluster()?;
    cluster.settle().await;
    let client = cluster.client().await?;
    if setup.wants("create") {
        create(setup, report, &client).await?;
    }
    if client.cluster_map().await?.level < LEVEL_PLACEHOLDERS {
        ensure!(setup.takes_turns, "the new cluster does not use all that its version can do");
        eprintln!("left out: the past, which this cluster cannot read");
        client.close().await;
        cluster.stop();
        return Ok(());
    }
    read(setup, report, &client).await?;
    if setup.wants_any(&["snapshot_20000", "undelete_20000"]) {
        bring_back(setup, report, &cluster, &client).await?;
    }
    if setup.wants_any(&totals::ROWS) {
        totals::run(setup, report, &cluster, &client).await?;
    }
    client.close().await;
    cluster.stop();
    let data = setup.scratch.fresh("collecting")?;
    let cluster = Cluster::start_to_collect(&setup.eggsctl, &data)?;
    let secret = Some(secret(&data)?);
    let client = cluster.client_with(|options| Options { secret, ..options }).await?;
    collect(setup, report, &cluster, &client).await?;
    if setup.wants_any(&["create_p99", "create_collecting_p99_ratio", "create_collecting_ratio"]) {
        beside_creates(setup, report, &cluster, &client).await?;
    }
    client.close().await;
    cluster.stop();
    Ok(())
}

/// Writes the files `file-0`…, replacing any that exist.
async fn put(directory: &Directory, files: u32, contents: &Bytes) -> Result<()> {
    for first in (0..files).step_by(FILES_PER_CALL as usize) {
        let file = |n| SmallFile {
            name: format!("file-{n}").into(),
            contents: contents.clone(),
            replace: Replace::File,
            ..SmallFile::default()
        };
        put_many(directory, (first..files.min(first + FILES_PER_CALL)).map(file)).await?;
    }
    Ok(())
}

/// Measures how many files one client creates per second while history is retained.
async fn create(setup: &Setup, report: &mut Report, client: &Client) -> Result<()> {
    let directory = new_directory(client, "/created").await?;
    let mut rates = Vec::new();
    for run in 0..setup.runs {
        let began = Instant::now();
        let created = creates(setup, &directory, &run.to_string()).await?.len();
        rates.push((created as f64 / began.elapsed().as_secs_f64()).into());
    }
    report.row("create", 1, "ops/s", &rates);
    Ok(())
}

/// Returns an instant after all completed operations and before all future ones.
async fn now(client: &Client) -> Result<Time> {
    client.resolve("/").await?;
    Ok(client.now())
}

// ---- reading ----

// Each array names the rows for the current rate, the historical rate, and their ratio.
const LISTED_ROWS: [&str; 3] = ["list_now", "list_at", "list_at_ratio"];
const ABOVE_ROWS: [&str; 3] = ["list_above_million_now", "list_above_million", "list_above_million_ratio"];
const MILLION_ROWS: [&str; 3] = ["list_million_now", "list_at_million", "list_at_million_ratio"];
const STAT_ROWS: [&str; 3] = ["stat_now", "stat_at", "stat_at_ratio"];

async fn read(setup: &Setup, report: &mut Report, client: &Client) -> Result<()> {
    if setup.wants_any(&LISTED_ROWS) {
        let listed = new_directory(client, "/listed").await?;
        put(&listed, LISTED, &Bytes::new()).await?;
        let then = now(client).await?;
        put(&listed, LISTED, &Bytes::new()).await?;
        now_and_then(setup, report, LISTED_ROWS, "entries/s", then, |at| list(setup, &listed, at, LISTED))
            .await?;
    }
    if setup.wants_any(&ABOVE_ROWS) {
        above_million(setup, report, client).await?;
    }
    if setup.wants_any(&MILLION_ROWS) || setup.wants_any(&STAT_ROWS) {
        first_of_many(setup, report, client).await?;
    }
    Ok(())
}

/// Measures reading the oldest versions of a thousand names that have a thousand versions each.
async fn first_of_many(setup: &Setup, report: &mut Report, client: &Client) -> Result<()> {
    let empty = Bytes::new();
    let versions = new_directory(client, "/versions").await?;
    put(&versions, FILES_PER_CALL, &empty).await?;
    let first = now(client).await?;
    for _ in 0..1000 {
        put(&versions, FILES_PER_CALL, &empty).await?;
    }
    now_and_then(setup, report, MILLION_ROWS, "entries/s", first, |at| {
        list(setup, &versions, at, FILES_PER_CALL)
    })
    .await?;
    now_and_then(setup, report, STAT_ROWS, "ops/s", first, |at| stats(setup, client, at)).await
}

/// One name among a thousand has a million versions that are older than the instant. All names have a later
/// version, too.
async fn above_million(setup: &Setup, report: &mut Report, client: &Client) -> Result<()> {
    let directory = new_directory(client, "/above").await?;
    let empty = Bytes::new();
    let version = SmallFile { name: "file-7".into(), replace: Replace::File, ..SmallFile::default() };
    for _ in 0..1000 {
        put_many(&directory, std::iter::repeat_n(version.clone(), FILES_PER_CALL as usize)).await?;
    }
    put(&directory, FILES_PER_CALL, &empty).await?;
    let then = now(client).await?;
    put(&directory, FILES_PER_CALL, &empty).await?;
    now_and_then(setup, report, ABOVE_ROWS, "entries/s", then, |at| {
        list(setup, &directory, at, FILES_PER_CALL)
    })
    .await
}

/// Measures a read of the current state and at `then`, and reports both rates and their ratio.
async fn now_and_then<Rate: Future<Output = Result<f64>>>(
    setup: &Setup,
    report: &mut Report,
    rows: [&'static str; 3],
    unit: &'static str,
    then: Time,
    rate: impl Fn(Time) -> Rate,
) -> Result<()> {
    let [mut living, mut past, mut ratios]: [Vec<Sample>; 3] = Default::default();
    for _ in 0..setup.runs {
        let at_now = rate(Time::ZERO).await?;
        let at_then = rate(then).await?;
        living.push(at_now.into());
        past.push(at_then.into());
        ratios.push((at_then / at_now).into());
    }
    report.row(rows[0], 1, unit, &living);
    report.row(rows[1], 1, unit, &past);
    report.row(rows[2], 1, "of now", &ratios);
    Ok(())
}

/// Returns the number of entries listed per second.
async fn list(setup: &Setup, directory: &Directory, at: Time, expected: u32) -> Result<f64> {
    let began = Instant::now();
    let mut entries = 0;
    while began.elapsed() < setup.run_time {
        let mut listing = directory.list(ListOptions { at, ..ListOptions::default() });
        let mut seen = 0;
        while let Some(page) = listing.next_page().await? {
            seen += page.len();
        }
        ensure!(seen == expected as usize, "{seen} entries listed");
        entries += seen;
    }
    Ok(entries as f64 / began.elapsed().as_secs_f64())
}

/// Returns the rate of `stat` calls by path on a file with a thousand versions.
async fn stats(setup: &Setup, client: &Client, at: Time) -> Result<f64> {
    let began = Instant::now();
    let view = client.at(at);
    let mut done = 0_u32;
    while began.elapsed() < setup.run_time {
        view.stat("/versions/file-7").await?;
        done += 1;
    }
    Ok(f64::from(done) / began.elapsed().as_secs_f64())
}

// ---- restoring ----

async fn bring_back(setup: &Setup, report: &mut Report, cluster: &Cluster, client: &Client) -> Result<()> {
    client.make("/tree").directory().await?;
    for n in 0..DIRECTORIES {
        put(&new_directory(client, &format!("/tree/{n}")).await?, FILES_IN_EACH, &Bytes::from_static(b"1"))
            .await?;
    }
    let [mut snapshots, mut undeleted]: [Vec<Sample>; 2] = Default::default();
    for run in 0..setup.runs {
        let snapshot = Snapshot {
            name: format!("run-{run}"),
            directory: client.resolve("/tree").await?,
            instant: client.now(),
            ..Snapshot::default()
        };
        let began = Instant::now();
        client.create_snapshot(snapshot).await?;
        snapshots.push((began.elapsed().as_secs_f64() * 1e3).into());
        setup.run_eggsctl(cluster, &["rm", "-r", "/tree"])?;
        let began = Instant::now();
        setup.run_eggsctl(cluster, &["undelete", "-r", "/tree"])?;
        undeleted.push(began.elapsed().as_secs_f64().into());
    }
    report.row("snapshot_20000", 1, "ms", &snapshots);
    report.row("undelete_20000", 1, "s", &undeleted);
    Ok(())
}

// ---- collecting ----

/// Measures collection in two modes: with the largest steps, which the collector uses when it is behind or
/// disks are nearly full, and with its usual small steps but without its pauses.
async fn collect(setup: &Setup, report: &mut Report, cluster: &Cluster, client: &Client) -> Result<()> {
    let upkeep = Upkeep::new(client);
    for (row, bytes, effort) in [
        ("collect_inline", 100, Effort::LEAST),
        ("collect_blocks", 5000, Effort::LEAST),
        ("collect_inline_full_speed", 100, Effort::MOST),
        ("collect_blocks_full_speed", 5000, Effort::MOST),
    ] {
        if !setup.wants(row) {
            continue;
        }
        let mut samples = Vec::new();
        for run in 0..setup.runs {
            let directory = new_directory(client, &format!("/{row}-{run}")).await?;
            put(&directory, COLLECTED, &Bytes::from(vec![0xe9; bytes])).await?;
            remove(&directory).await?;
            tokio::time::sleep(GRACE).await;
            let read_at = upkeep.pins().await?.read_at;
            let order = pb::Removal {
                pins_read_at: read_at,
                kept_since: read_at,
                knows_versions: true,
                knows_moved_versions: true,
                ..pb::Removal::default()
            };
            let cpu = cluster.cpu()?;
            let began = Instant::now();
            let gone = collect_all(&upkeep, &directory, &order, effort).await?;
            ensure!(gone == u64::from(COLLECTED), "{gone} entries were collected");
            samples.push(sample(gone, began.elapsed(), cluster.cpu()? - cpu));
        }
        report.row(row, 1, "entries/s", &samples);
    }
    Ok(())
}

async fn remove(directory: &Directory) -> Result<()> {
    for first in (0..COLLECTED).step_by(FILES_PER_CALL as usize) {
        let names = (first..first + FILES_PER_CALL).map(|n| format!("file-{n}").into()).collect();
        for removed in directory.unlink_many(names).await {
            removed?;
        }
    }
    Ok(())
}

async fn collect_all(
    upkeep: &Upkeep,
    directory: &Directory,
    order: &pb::Removal,
    effort: Effort,
) -> Result<u64> {
    let mut entries = upkeep.dead_entries(directory.inode());
    let mut gone = 0;
    while let Some(page) = entries.next_page(effort.page_entries(1)).await? {
        for batch in page.chunks(effort.step_entries()) {
            let death = |entry: &pb::Entry| pb::CollectedDeath {
                name: entry.name.clone(),
                died_at: entry.died_at,
                target: entry.target,
            };
            let deaths = batch.iter().map(death).collect();
            let op = pb::Collect { directory: directory.inode().0, removal: Some(order.clone()), deaths };
            let reply = upkeep.collect(op, None).await?;
            gone += (batch.len() - reply.left.len()) as u64;
        }
    }
    Ok(gone)
}

/// Compares one client's file creation latency while the collector runs at its normal pace and while it is
/// paused.
async fn beside_creates(
    setup: &Setup,
    report: &mut Report,
    cluster: &Cluster,
    client: &Client,
) -> Result<()> {
    let dead = new_directory(client, "/dead").await?;
    // Create more dead entries than the collector can remove during the measurement.
    for _ in 0..10 {
        put(&dead, COLLECTED, &Bytes::from_static(b"1")).await?;
        remove(&dead).await?;
    }
    client.pause_collection(true).await?;
    let nothing = KeptPast { time: Some(Duration::ZERO), ..KeptPast::default() };
    client.set_retention("/dead", nothing, &[], true).await?;
    Upkeep::new(client).put_collection(dead.inode(), "/dead").await?;
    let new = new_directory(client, "/new").await?;
    let [mut quiet, mut busy, mut ratios, mut rates]: [Vec<Sample>; 4] = Default::default();
    for run in 0..setup.runs {
        let mut took: [Vec<Duration>; 2] = Default::default();
        for turn in 0..TURNS {
            for (paused, took) in [true, false].into_iter().zip(&mut took) {
                client.pause_collection(paused).await?;
                until_collector(cluster, !paused).await?;
                took.extend(creates(setup, &new, &format!("{run}-{turn}-{paused}")).await?);
                ensure!(is_collecting(cluster).await? != paused, "the collector did not stay as it was");
            }
        }
        let mut p99 = [0.0; 2];
        for (p99, took) in p99.iter_mut().zip(&mut took) {
            took.sort_unstable();
            let late = took.get(took.len() * 99 / 100).context("nothing was created")?;
            *p99 = late.as_secs_f64() * 1e3;
        }
        quiet.push(p99[0].into());
        busy.push(p99[1].into());
        ratios.push((p99[1] / p99[0]).into());
        rates.push((took[1].len() as f64 / took[0].len() as f64).into());
    }
    report.row("create_p99", 1, "ms", &quiet);
    report.row("create_collecting_p99", 1, "ms", &busy);
    report.row("create_collecting_p99_ratio", 1, "of quiet", &ratios);
    report.row("create_collecting_ratio", 1, "of quiet", &rates);
    Ok(())
}

/// Waits until the collector is running (if `works` is set) or paused.
async fn until_collector(cluster: &Cluster, works: bool) -> Result<()> {
    let began = Instant::now();
    while is_collecting(cluster).await? != works {
        ensure!(
            began.elapsed() < PAUSE_TIMEOUT,
            "the collector does not {}",
            if works { "begin" } else { "pause" }
        );
    }
    Ok(())
}

/// Returns whether the cluster is changing its metadata on its own. An idle cluster only does so once every
/// few seconds.
async fn is_collecting(cluster: &Cluster) -> Result<bool> {
    let commands = || cluster.counter("eggs_consensus_commands_total");
    let before = commands()?;
    tokio::time::sleep(WATCHED).await;
    Ok(commands()? - before > 5.0)
}

/// Creates files sequentially for the duration of a run. Returns the latency of each.
async fn creates(setup: &Setup, directory: &Directory, prefix: &str) -> Result<Vec<Duration>> {
    let began = Instant::now();
    let mut took = Vec::new();
    while began.elapsed() < setup.run_time {
        let asked = Instant::now();
        let name = format!("{prefix}-{}", took.len());
        directory.make(name).file("").await?;
        took.push(asked.elapsed());
    }
    Ok(took)
}
