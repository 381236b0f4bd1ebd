//! Fills a cluster from memory, which is cheapest for the client, and measures the cluster's resource usage.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::{Context, Result};
use eggs_client::Client;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};

use super::{Run, plain_name, small_files};
use crate::cluster::Cluster;
use crate::load::{new_directory, put_many};
use crate::measure;

pub const FILES_IN_DIRECTORY: u64 = 500;
pub const DIRECTORIES_IN_TREE: u64 = 200;
pub const FILES_IN_TREE: u64 = FILES_IN_DIRECTORY * DIRECTORIES_IN_TREE;
const TREES_IN_MILLION: u64 = 1_000_000 / FILES_IN_TREE;
const DIRECTORIES_AT_ONCE: usize = 8;
/// Threads that use less than this share of the cluster's CPU get no row.
const THREAD_SHARE_MIN: f64 = 0.005;

/// A cluster's cumulative resource usage at one point in time.
pub struct ClusterUsage {
    at: Instant,
    cpu_seconds: f64,
    written_bytes: f64,
    pub elections: f64,
    pub peak_mib: f64,
    threads: BTreeMap<String, f64>,
}

/// Per-file costs between two usage samples.
pub struct PerFileCosts {
    pub files_per_second: f64,
    pub cpu_microseconds: f64,
    pub written_bytes: f64,
}

impl ClusterUsage {
    pub fn now(cluster: &Cluster) -> Result<ClusterUsage> {
        let pid = cluster.pid().context("not our cluster")?;
        Ok(ClusterUsage {
            at: Instant::now(),
            cpu_seconds: measure::cpu_seconds(&pid.to_string())?,
            written_bytes: measure::written_bytes(pid)?,
            elections: cluster.counter("eggs_consensus_elections_total")?,
            peak_mib: measure::peak_mib(pid)?,
            threads: measure::thread_cpu_seconds(pid)?,
        })
    }

    pub fn since(&self, before: &ClusterUsage, files: u64) -> PerFileCosts {
        let files = files as f64;
        PerFileCosts {
            files_per_second: files / (self.at - before.at).as_secs_f64(),
            cpu_microseconds: (self.cpu_seconds - before.cpu_seconds) * 1e6 / files,
            written_bytes: (self.written_bytes - before.written_bytes) / files,
        }
    }

    /// Prints the progress of the import, and the cost of the last `files` out of `all` files.
    pub fn print_progress(&self, before: &ClusterUsage, files: u64, all: u64, data: &Path) -> Result<()> {
        let PerFileCosts { files_per_second, cpu_microseconds, written_bytes } = self.since(before, files);
        let [log, snapshots, state] = STORED.map(|part| stored_mib(data, part));
        eprintln!(
            "{:.1} M: {files_per_second:.0} files/s, {cpu_microseconds:.1} µs and {written_bytes:.0} B written each, {:.0} MiB resident \
             at most; log {log:.0}, snapshots {snapshots:.0}, state {state:.0} MiB; {} elections, load {:.0}",
            all as f64 / 1e6,
            self.peak_mib,
            self.elections - before.elections,
            measure::load1()?,
        );
        Ok(())
    }
}

pub(super) async fn run(run: &mut Run<'_>, cluster: &Cluster, client: &Client) -> Result<()> {
    let trees = ((run.setup.growth.millions * TREES_IN_MILLION as f64).round() as u64).max(1);
    client.make("/bulk").directory().await?;
    let first = ClusterUsage::now(cluster)?;
    let mut before = ClusterUsage::now(cluster)?;
    for from in (0..trees).step_by(TREES_IN_MILLION as usize) {
        let to = trees.min(from + TREES_IN_MILLION);
        for tree in from..to {
            put_tree(client, tree).await?;
        }
        let used = ClusterUsage::now(cluster)?;
        let files = (to - from) * FILES_IN_TREE;
        used.print_progress(&before, files, to * FILES_IN_TREE, &run.data)?;
        if to == trees {
            run.row("import_last_written", "B/file", used.since(&before, files).written_bytes);
            report(run, &first, &used, trees * FILES_IN_TREE);
        }
        before = used;
    }
    Ok(())
}

fn report(run: &mut Run<'_>, first: &ClusterUsage, last: &ClusterUsage, files: u64) {
    let costs = last.since(first, files);
    run.row("import", "files/s", costs.files_per_second);
    run.row("import_cpu", "µs/file", costs.cpu_microseconds);
    run.row("import_written", "B/file", costs.written_bytes);
    run.row("import_rss_mib", "MiB", last.peak_mib);
    run.row("import_elections", "elections", last.elections - first.elections);
    for part in STORED {
        run.row(&format!("import_{part}_mib"), "MiB", stored_mib(&run.data, part));
    }
    for (name, seconds) in &last.threads {
        let microseconds = (seconds - first.threads.get(name).unwrap_or(&0.0)) * 1e6 / files as f64;
        if microseconds >= costs.cpu_microseconds * THREAD_SHARE_MIN {
            run.row(&format!("import_thread_{name}"), "µs/file", microseconds);
        }
    }
}

async fn put_tree(client: &Client, tree: u64) -> Result<()> {
    let path = &format!("/bulk/{tree}");
    client.make(path).directory().await?;
    let fill = |number: u64| async move {
        let directory = new_directory(client, &format!("{path}/{number}")).await?;
        let first = tree * FILES_IN_TREE + number * FILES_IN_DIRECTORY;
        put_many(&directory, small_files(first, FILES_IN_DIRECTORY, plain_name)).await.map(drop)
    };
    stream::iter(0..DIRECTORIES_IN_TREE).map(fill).buffer_unordered(DIRECTORIES_AT_ONCE).try_collect().await
}

/// The directories of a store.
const STORED: [&str; 3] = ["log", "snapshots", "state"];

/// Returns the disk usage of one of the [`STORED`] directories, summed over all shard stores.
fn stored_mib(data: &Path, part: &str) -> f64 {
    let bytes: u64 = shard_stores(data).map(|store| bytes_below(&store.join(part))).sum();
    bytes as f64 / f64::from(1 << 20)
}

/// Returns the possible paths of shard stores. The first host keeps its stores either in the cluster's
/// directory or, like the other hosts, in a subdirectory.
fn shard_stores(data: &Path) -> impl Iterator<Item = PathBuf> {
    hosts(data).map(|host| host.join("shard"))
}

/// Returns all directories that might belong to a host.
pub fn hosts(data: &Path) -> impl Iterator<Item = PathBuf> {
    let below = std::fs::read_dir(data).into_iter().flatten().flatten();
    below.map(|entry| entry.path()).chain([data.to_owned()])
}

/// Returns the disk usage of a directory tree, ignoring files that are removed during the scan.
fn bytes_below(directory: &Path) -> u64 {
    let size = |entry: std::fs::DirEntry| match entry.metadata() {
        Ok(found) if found.is_dir() => bytes_below(&entry.path()),
        Ok(found) => found.blocks() * 512,
        Err(_) => 0,
    };
    std::fs::read_dir(directory).into_iter().flatten().flatten().map(size).sum()
}
