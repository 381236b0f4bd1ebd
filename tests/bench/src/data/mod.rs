//! Suite `data`: write and read throughput, compared with the raw speed of the disk, the loopback interface
//! and the erasure code.
//!
//! File contents are random and come from memory, so that neither reading a source nor cheap zeros distort
//! the results. Data that is read is verified by CRC and then discarded. Reads use files that were just
//! written, so the page cache of the disks' host is warm.
//!
//! Builds take turns after a complete run of writing and reading. A disk is slow for a while after heavy
//! writes, so a build that wrote right after another would be at a disadvantage.
//!
//! - `raw`: the raw limits of the machine.
//! - `large`: a 1 GiB file in two codes, both intact and with as many disks missing as the code tolerates.
//! - `command`: a 1 GiB file transferred with `eggsctl`.
//! - `small`: many files of 1 KiB, 64 KiB and 1 MiB.
//! - `slow`: 4 KiB reads while one disk is slow.
//! - `repair`: rebuilding the blocks of a lost disk.

mod command;
pub mod large;
mod proxy;
pub mod raw;
mod repair;
mod slow;
mod small;

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use bytes::Bytes;
use eggs_client::Client;
use eggs_proto::pb::{self, PolicyKind};
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::Setup;
use super::cluster::Cluster;
use super::measure;
use super::report::{Report, Sample};

/// Size of the random buffer that file contents cycle through. It is larger than any cache but fits in
/// memory.
const RANDOM_BYTES: usize = 64 << 20;
/// The process's fsync counters, for disks and for logs.
const FSYNCS: [&str; 2] = ["eggs_disk_syncs_total", "eggs_consensus_fsyncs_total"];

/// How long to wait for up-to-date counters. Disks report their fsyncs once a second.
const COUNTER_UPDATE_DELAY: Duration = Duration::from_millis(1500);

pub async fn run(setup: &Setup, report: &mut Report) -> Result<()> {
    let random = random_bytes();
    // The machine's raw limits are the reference for these rows, and are the same for all builds.
    if !setup.takes_turns && setup.wants_any(&["put_1gib", "get_1gib"]) {
        raw::rows(setup, report, &random)?;
    }
    large::run(setup, report, &random).await?;
    if setup.wants_any(&command::ROWS) {
        command::run(setup, report, &random).await?;
    }
    small::run(setup, report, &random).await?;
    if setup.wants_any(&slow::ROWS.concat()) {
        slow::run(setup, report, &random).await?;
    }
    if setup.wants_any(&repair::ROWS) {
        repair::run(setup, report, &random).await?;
    }
    Ok(())
}

/// A code of `data` + `parity` blocks.
#[derive(Debug, Clone, Copy)]
struct Code {
    data: u32,
    parity: u32,
}

/// Creates a directory whose only span rule is this code, with spans of at most `span_bytes`.
async fn coded_directory(client: &Client, path: &str, code: Code, span_bytes: u32) -> Result<()> {
    client.make(path).directory().await?;
    let rule = pb::SpanRule { max_size: span_bytes, data: code.data, parity: code.parity };
    let span = pb::SpanPolicy { rules: vec![rule] };
    let policies = pb::Policies { span: Some(span), ..pb::Policies::default() };
    client.set_policy(path, PolicyKind::PolicySpan, Some(policies)).await?;
    Ok(())
}

/// Duration and resource usage of a transfer.
struct Cost {
    seconds: f64,
    /// CPU of server and client.
    cpu: f64,
    /// Bytes written to disk by the server.
    written: f64,
    fsyncs: f64,
}

/// Runs `work` and measures its duration and resource usage.
async fn costed(cluster: &Cluster, work: impl AsyncFnOnce() -> Result<()>) -> Result<Cost> {
    // Flush pending writes from earlier work, so that they are not counted.
    rustix::fs::sync();
    let cpu = cluster.cpu()?;
    let written = written(cluster)?;
    let fsyncs = fsyncs(cluster)?;
    let began = Instant::now();
    work().await?;
    let seconds = began.elapsed().as_secs_f64();
    let cpu = cluster.cpu()? - cpu;
    tokio::time::sleep(COUNTER_UPDATE_DELAY).await;
    Ok(Cost {
        seconds,
        cpu,
        written: self::written(cluster)? - written,
        fsyncs: self::fsyncs(cluster)? - fsyncs,
    })
}

fn written(cluster: &Cluster) -> Result<f64> {
    cluster.pid().map_or(Ok(f64::NAN), measure::written_bytes)
}

fn fsyncs(cluster: &Cluster) -> Result<f64> {
    FSYNCS.iter().map(|name| cluster.counter(name)).sum()
}

impl Cost {
    /// Returns units per second, and CPU time per unit.
    fn rate(&self, units: f64) -> Sample {
        Sample { value: units / self.seconds, cpu_per_unit: Some(self.cpu / units) }
    }

    /// MB/s, and CPU seconds per GiB.
    fn throughput(&self, bytes: u64) -> Sample {
        raw::sample(bytes, self.seconds, self.cpu)
    }
}

/// Returns pseudo-random bytes that are the same on every machine.
pub fn random_bytes() -> Bytes {
    let mut bytes = vec![0; RANDOM_BYTES];
    ChaCha8Rng::seed_from_u64(1).fill_bytes(&mut bytes);
    bytes.into()
}

/// Returns the folder of a disk in a cluster that the benchmark started.
fn disk_folder(setup: &Setup, disk: u32) -> std::path::PathBuf {
    setup.scratch.path().join("cluster/disks").join(format!("{disk:02}"))
}

/// Removes disks and waits until the registry has noticed.
async fn take_disks(setup: &Setup, client: &Client, disks: std::ops::Range<u32>) -> Result<()> {
    for disk in disks.clone() {
        let folder = disk_folder(setup, disk);
        std::fs::rename(&folder, folder.with_extension("gone")).context("disks of a cluster of our own")?;
    }
    until(|| async {
        let map = client.cluster_map().await?;
        let gone = map.block_services.iter().filter(|service| !service.problem.is_empty()).count();
        Ok(gone >= disks.len())
    })
    .await
    .context("lost disks were not noticed")
}

/// Polls until a condition holds.
async fn until<So: Future<Output = Result<bool>>>(so: impl Fn() -> So) -> Result<()> {
    const TIMEOUT: Duration = Duration::from_secs(600);
    let began = Instant::now();
    while !so().await? {
        anyhow::ensure!(began.elapsed() < TIMEOUT, "not after {} s", TIMEOUT.as_secs());
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    Ok(())
}
