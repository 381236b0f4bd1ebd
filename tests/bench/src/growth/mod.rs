//! Suite `growth`: the resource usage of a cluster as it grows to many millions of small files, and the
//! effect of one user's bulk work on another user.
//!
//! The suite takes a long time, so each figure is measured only once. The parts `import`, `neighbour`, `du`
//! and `start` share a cluster, which `import` fills. `directory` and `collect` have their own clusters.

mod collect;
mod directory;
mod import;
mod neighbour;
pub mod restart;

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::Result;
use bytes::Bytes;
use clap::{Args, value_parser};
use eggs_client::{Client, Options, SmallFile};
use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;

use super::Setup;
use super::cluster::Cluster;
use super::report::Report;

const FILE_BYTES: usize = 100;
/// A timeout longer than any check or rebuild of a shard.
const TIMEOUT: Duration = Duration::from_secs(3600);

#[derive(Debug, Clone, Args)]
pub struct GrowthOptions {
    /// How many millions of files are imported, in steps of 0.1 (growth)
    #[arg(long, value_name = "N", default_value_t = 1.0)]
    millions: f64,
    /// Replicas per shard; each number is measured on separate clusters (growth)
    #[arg(long, value_name = "N,…", default_value = "1,3", value_delimiter = ',', value_parser = value_parser!(u16).range(1..=5))]
    replicas: Vec<u16>,
    /// The cluster's memory for metadata (growth) [default: chosen by the cluster]
    #[arg(long, value_name = "MIB")]
    metadata_memory: Option<u64>,
    /// How many names the large directory has (growth)
    #[arg(long, value_name = "N", default_value_t = 1_000_000, value_parser = value_parser!(u64).range(1..=1 << 32))]
    names: u64,
    /// Use sequentially numbered names in the large directory (growth) [default: random order]
    #[arg(long)]
    numbered: bool,
    /// How long to replace files while the collector runs; the last fifth is reported (growth)
    #[arg(long, value_name = "SECONDS", default_value_t = 300, value_parser = value_parser!(u64).range(10..=86_400))]
    collect_seconds: u64,
}

/// State of the measurements for one replica count.
struct Run<'a> {
    setup: &'a Setup,
    report: &'a mut Report,
    replicas: u16,
    /// The directory of the current cluster.
    data: PathBuf,
}

pub async fn run(setup: &Setup, report: &mut Report) -> Result<()> {
    for &replicas in &setup.growth.replicas {
        let mut run = Run { setup, report, replicas, data: PathBuf::new() };
        if ["import", "neighbour", "du", "start"].iter().any(|part| run.wants(part)) {
            many_directories(&mut run).await?;
        }
        if run.wants("directory") {
            directory::run(&mut run).await?;
        }
        if run.wants("collect") {
            collect::run(&mut run).await?;
        }
    }
    Ok(())
}

async fn many_directories(run: &mut Run<'_>) -> Result<()> {
    let (cluster, client) = run.new_cluster(|_| {}).await?;
    import::run(run, &cluster, &client).await?;
    if run.wants("du") {
        let began = Instant::now();
        run.setup.run_eggsctl(&cluster, &["du", "-s", "/"])?;
        run.row("du", "s", began.elapsed().as_secs_f64());
    }
    if run.wants("neighbour") {
        neighbour::run(run, &cluster).await?;
    }
    client.close().await;
    let cluster = if run.wants("start") { restart::run(run, cluster).await? } else { cluster };
    cluster.stop();
    Ok(())
}

impl Run<'_> {
    /// Returns whether a part, or one of its rows, was requested.
    fn wants(&self, part: &str) -> bool {
        self.setup.wants(part) || self.setup.rows.iter().any(|row| row.starts_with(part))
    }

    fn row(&mut self, name: &str, unit: &'static str, value: f64) {
        self.report.row(format!("{name}_x{}", self.replicas), 0, unit, &[value.into()]);
    }

    /// Starts an empty cluster, removing the files of the previous one.
    async fn new_cluster(&mut self, change: impl FnOnce(&mut Command)) -> Result<(Cluster, Client)> {
        self.data = self.setup.scratch.fresh("growth")?;
        let cluster = self.start(change)?;
        let client = cluster.client().await?;
        eggs_tests::until_upgraded(&client).await;
        Ok((cluster, client))
    }

    fn start(&self, change: impl FnOnce(&mut Command)) -> Result<Cluster> {
        Cluster::start_up(&self.setup.eggsctl, &self.data, self.replicas, |command| {
            command.args(self.setup.growth.metadata_memory.map(|mib| format!("--metadata-memory={mib}M")));
            change(command);
        })
    }

    /// Runs `eggsctl put -r`.
    fn put_tree(&self, cluster: &Cluster, tree: &Path, to: &str) -> Result<()> {
        self.setup
            .run_eggsctl(cluster, &[OsStr::new("put"), OsStr::new("-r"), tree.as_os_str(), OsStr::new(to)])
    }

    /// Makes a local tree of small files.
    fn local_tree(&self, directories: u64, files_in_each: u64) -> Result<PathBuf> {
        let tree = self.setup.scratch.fresh("tree")?;
        for number in 0..directories {
            let directory = tree.join(number.to_string());
            std::fs::create_dir_all(&directory)?;
            for file in small_files(number * files_in_each, files_in_each, plain_name) {
                std::fs::write(directory.join(std::str::from_utf8(&file.name)?), &file.contents)?;
            }
        }
        Ok(tree)
    }
}

/// Raises the timeout so that the client waits for even a very slow start.
fn patient(options: Options) -> Options {
    Options { timeout: TIMEOUT, ..options }
}

fn plain_name(number: u64) -> String {
    format!("file-{number}")
}

/// Generates `count` files, numbered from `first`. Their contents are random, so they do not compress.
fn small_files(first: u64, count: u64, name: fn(u64) -> String) -> impl Iterator<Item = SmallFile> {
    let mut random = vec![0; count as usize * FILE_BYTES];
    ChaCha8Rng::seed_from_u64(first).fill(&mut random[..]);
    let random = Bytes::from(random);
    (0..count).map(move |n| SmallFile {
        name: name(first + n).into(),
        contents: random.slice(n as usize * FILE_BYTES..(n as usize + 1) * FILE_BYTES),
        ..SmallFile::default()
    })
}
