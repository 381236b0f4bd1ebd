//! `cargo xtask bench SUITE`: measures the speed and resource usage of a release build.
//!
//! Each suite starts `eggsctl up` in its own directory, loads it from this process through the client library
//! over the real wire protocol, and measures the CPU time of both processes. The meaning of a row's name,
//! clients and unit never changes, because results are compared over months. `rows.txt`, which `--help`
//! prints, describes every row. The test harness starts and stops all processes, networks and mounts, and
//! panics if one of them fails.
//!
//! Reading order: this file, `builds` and `turn` (alternating between builds), `cluster` (the cluster under
//! test), `measure` (CPU, medians), `report` (rows, table), `bounds` (limits on counts), `load` (load
//! generation), `counted` (the cluster's counters), `slow_syncs` (slower drives), then the suites `start`,
//! `meta`, `crossdir`, `data`, `replicated`, `hosts`, `links`, `seeks`, `time`, `growth`, `mount`, `jobs`,
//! `waits`, `tiers` and `s3`.

mod bounds;
mod builds;
mod cluster;
mod counted;
mod crossdir;
mod crowd;
mod data;
mod growth;
mod hosts;
mod jobs;
mod links;
mod load;
mod measure;
mod meta;
mod million;
mod mount;
mod replicated;
mod report;
mod restore;
mod s3;
mod seeks;
mod slow_syncs;
mod start;
mod tiers;
mod time;
mod turn;
mod waits;

use std::ffi::OsStr;
use std::path::PathBuf;
use std::process::{Command, ExitCode, Stdio};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use clap::{Parser, ValueEnum};
use futures_util::future::try_join_all;

use builds::{Build, turns};
use cluster::{Cluster, Scratch};
use report::Report;
use turn::Turn;

/// Benchmarks a release build of a cluster through the client library and prints the results
#[derive(Debug, Parser)]
#[command(name = "cargo xtask bench", max_term_width = 100, after_long_help = include_str!("rows.txt"))]
struct Bench {
    /// The suite to run
    suite: Suite,
    /// Write the results to this file as JSON
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
    /// Number of runs per row; the median is reported
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=99))]
    runs: u32,
    /// Duration of one run of a rate measurement, in seconds
    #[arg(long, value_name = "SECONDS", default_value_t = 3.0)]
    seconds: f64,
    /// Create the cluster's scratch directory here (on the disk to measure) instead of in the system's
    /// temporary directory
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// Use a cluster that is already running (meta, crossdir, data and mount); its CPU time is not measured
    #[arg(long, value_name = "HOST:PORT")]
    addr: Option<String>,
    /// Also measure another filesystem, mounted at DIR (mount and jobs); repeatable
    #[arg(long, value_name = "NAME=DIR", value_parser = mount::Beside::parse)]
    beside: Vec<mount::Beside>,
    /// Measure the programs in DIR; if repeated, these builds take turns (not for mount, jobs, tiers and s3)
    ///
    /// Each build is compared with the first one, and rows that it does not support are omitted. The clusters
    /// of all builds run at the same time and are loaded in turn. In replicated, links, seeks, time,
    /// growth and waits, each build instead runs the whole suite on new clusters, once per run.
    #[arg(long, value_name = "NAME=DIR", value_parser = Build::parse, conflicts_with_all = ["addr", "eggsctl"])]
    programs: Vec<Build>,
    /// Measure only rows whose names begin with NAME, and related rows (start, meta, crossdir, data, links,
    /// time, growth, jobs, tiers and s3); repeatable
    #[arg(long, value_name = "NAME")]
    row: Vec<String>,
    /// The program that runs the cluster [default: the eggsctl next to this program]
    #[arg(long, value_name = "FILE")]
    eggsctl: Option<PathBuf>,
    #[command(flatten)]
    sizes: tiers::Sizes,
    #[command(flatten)]
    jobs: jobs::JobOptions,
    #[command(flatten)]
    growth: growth::GrowthOptions,
    #[command(flatten)]
    links: links::LinkOptions,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Suite {
    /// How long `up` takes, and the resource usage of an idle cluster
    Start,
    /// Metadata operations: create, mkdir, stat, list, rename, unlink
    Meta,
    /// Operations on more than one directory: mkdir, rmdir, moves of files and directories
    Crossdir,
    /// Writing and reading one large file, compared with the raw disk and loopback
    Data,
    /// Metadata operations with three replicas and with one, and the idle cost of three replicas
    Replicated,
    /// Three hosts with their own daemons and networks, and a delay between them (needs root)
    Hosts,
    /// Many hosts with slow links: link utilisation by readers, writers and repair, compared with MinIO
    /// (needs root; minio and curl are taken from PATH)
    Links,
    /// The requests that reach six hard disks (needs root)
    Seeks,
    /// History: reading it, restoring from it, snapshots, collection
    Time,
    /// Millions of small files: resource usage, latency for other users, restarts, one large directory,
    /// collection
    Growth,
    /// A mount, compared with the disk, the client library and other mounted filesystems (needs root)
    Mount,
    /// Everyday programs on a real tree in a mount, compared with the disk and other mounted filesystems
    /// (needs root)
    Jobs,
    /// The waits, requests and bytes that one file costs, in a mount and through S3 (needs root)
    Waits,
    /// Buckets, the cache and peers, compared with JuiceFS and rclone (needs root; minio, rclone and juicefs
    /// are taken from PATH)
    Tiers,
    /// The S3 gateway, compared with MinIO, Garage, SeaweedFS and JuiceFS (s5cmd, curl, the peers and
    /// redis-server are taken from PATH)
    S3,
}

impl Suite {
    fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }

    /// Returns whether the suite passes its [`Turn`] on, so that the clusters of several builds can run at
    /// the same time.
    fn passes_turns(self) -> bool {
        matches!(self, Suite::Start | Suite::Meta | Suite::Crossdir | Suite::Data | Suite::Hosts)
    }

    async fn measure(self, setup: &Arc<Setup>, report: &mut Report) -> Result<()> {
        match self {
            Suite::Start => start::run(setup, report).await,
            Suite::Meta => meta::run(setup, report).await,
            Suite::Crossdir => crossdir::run(setup, report).await,
            Suite::Data => data::run(setup, report).await,
            Suite::Replicated => replicated::run(setup, report).await,
            Suite::Hosts => hosts::run(setup, report).await,
            Suite::Links => links::run(setup, report),
            Suite::Seeks => seeks::run(setup, report),
            Suite::Time => time::run(setup, report).await,
            Suite::Growth => growth::run(setup, report).await,
            Suite::Mount => mount::run(setup, report).await,
            Suite::Jobs => jobs::run(setup, report).await,
            Suite::Waits => waits::run(setup, report).await,
            Suite::Tiers => tiers::run(setup, report).await,
            Suite::S3 => s3::run(setup, report).await,
        }
    }
}

/// The same allocator as eggsctl uses, because the clients run in this process.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Settings and state shared by all suites.
struct Setup {
    /// Whether this build takes turns with others.
    takes_turns: bool,
    turn: Turn,
    runs: u32,
    run_time: Duration,
    eggsctl: PathBuf,
    scratch: Scratch,
    addr: Option<String>,
    beside: Vec<mount::Beside>,
    rows: Vec<String>,
    sizes: tiers::Sizes,
    jobs: jobs::JobOptions,
    growth: growth::GrowthOptions,
    links: links::LinkOptions,
}

impl Setup {
    /// Returns whether a row was requested.
    fn wants(&self, row: &str) -> bool {
        self.rows.is_empty() || self.rows.iter().any(|start| row.starts_with(&start[..]))
    }

    /// Returns whether any of these rows was requested.
    fn wants_any(&self, rows: &[impl AsRef<str>]) -> bool {
        rows.iter().any(|row| self.wants(row.as_ref()))
    }

    /// Returns the cluster to load. Starts a new one unless an address was given.
    fn cluster(&self) -> Result<Cluster> {
        match &self.addr {
            Some(addr) => Ok(Cluster::foreign(addr)),
            None => Cluster::start(&self.eggsctl, &self.scratch.fresh("cluster")?),
        }
    }

    /// Waits until a cluster may be measured. The other builds start theirs first, so that all wait at the
    /// same time.
    async fn settle(&self, cluster: &Cluster) {
        self.turn.pass().await;
        cluster.settle().await;
    }

    /// Stops a cluster after the other builds have finished their last measurement, because removing its data
    /// would slow them down.
    async fn stop(&self, cluster: Cluster) {
        self.turn.pass().await;
        cluster.stop();
    }

    /// Runs an `eggsctl` command against a cluster and waits for it to finish.
    fn run_eggsctl(&self, cluster: &Cluster, words: &[impl AsRef<OsStr>]) -> Result<()> {
        let mut command = Command::new(&self.eggsctl);
        command
            .args(words)
            .env("EGGS_SHUCKLE", cluster.address()?)
            .stdin(Stdio::null())
            .stdout(Stdio::null());
        let status = command.status().with_context(|| self.eggsctl.display().to_string())?;
        ensure!(status.success(), "{command:?}: {status}");
        Ok(())
    }
}

impl Bench {
    /// Rejects options that the suite does not support.
    fn check(&self) -> Result<()> {
        let has_own = matches!(
            self.suite,
            Suite::Start
                | Suite::Replicated
                | Suite::Hosts
                | Suite::Links
                | Suite::Seeks
                | Suite::Growth
                | Suite::Time
                | Suite::Jobs
                | Suite::Waits
                | Suite::Tiers
                | Suite::S3
        );
        if has_own && self.addr.is_some() {
            bail!("the suite {} measures clusters of its own: leave --addr out", self.suite.name());
        }
        if !matches!(self.suite, Suite::Mount | Suite::Jobs) && !self.beside.is_empty() {
            bail!("--beside is for the suites mount and jobs");
        }
        let takes_turns = !self.programs.is_empty();
        if matches!(self.suite, Suite::Mount | Suite::Jobs | Suite::Tiers | Suite::S3) && takes_turns {
            bail!("--programs is not for the suite {}", self.suite.name());
        }
        let has_choice = matches!(
            self.suite,
            Suite::Start
                | Suite::Meta
                | Suite::Crossdir
                | Suite::Data
                | Suite::Links
                | Suite::Growth
                | Suite::Time
                | Suite::Jobs
                | Suite::Tiers
                | Suite::S3
        );
        if !has_choice && !self.row.is_empty() {
            bail!(
                "--row is for the suites start, meta, crossdir, data, links, time, growth, jobs, tiers and s3"
            );
        }
        if !(self.seconds.is_finite() && self.seconds > 0.0 && self.seconds <= 3600.0) {
            bail!("--seconds: more than 0, at most 3600");
        }
        Ok(())
    }

    fn run(&self) -> Result<()> {
        self.check()?;
        let takes_turns = !self.programs.is_empty();
        let builds = match (&self.programs[..], &self.eggsctl) {
            ([], Some(eggsctl)) => vec![Build::alone(eggsctl.clone())],
            ([], None) => vec![Build::alone(std::env::current_exe()?.with_file_name("eggsctl"))],
            (programs, _) => programs.to_vec(),
        };
        let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
        let mut report = Report::begin(self.suite.name(), &builds)?;
        if self.suite == Suite::Jobs && self.jobs.tree.is_some() {
            report.drop_bounds();
        }
        // Each round lists the builds that run at the same time, and their number of runs.
        let rounds = if !takes_turns || self.suite.passes_turns() {
            vec![((0..builds.len()).collect(), self.runs)]
        } else {
            turns(builds.len(), self.runs).into_iter().map(|number| (vec![number], 1)).collect()
        };
        for (numbers, runs) in rounds {
            let measure = |(turn, number): (Turn, usize)| {
                self.measure(&builds[number], turn, runs, report.of_build(number))
            };
            let measured = try_join_all(Turn::among(numbers.len()).into_iter().zip(numbers).map(measure));
            runtime.block_on(measured)?.into_iter().for_each(|part| report.add(part));
        }
        let results = report.results();
        results.print()?;
        if let Some(file) = &self.json {
            results.write(file).with_context(|| file.display().to_string())?;
        }
        ensure!(results.over() == 0, "rows OVER their bounds: {}", results.over());
        Ok(())
    }

    /// Measures the suite with one build, and returns `report` with its rows.
    async fn measure(&self, build: &Build, turn: Turn, runs: u32, mut report: Report) -> Result<Report> {
        let setup = Setup {
            takes_turns: !self.programs.is_empty(),
            turn,
            runs,
            run_time: Duration::from_secs_f64(self.seconds),
            eggsctl: build.eggsctl.clone(),
            scratch: Scratch::new(self.data.as_deref())?,
            addr: self.addr.clone(),
            beside: self.beside.clone(),
            rows: self.row.clone(),
            sizes: self.sizes,
            jobs: self.jobs.clone(),
            growth: self.growth.clone(),
            links: self.links.clone(),
        };
        setup.turn.pass().await;
        self.suite.measure(&Arc::new(setup), &mut report).await?;
        Ok(report)
    }
}

fn main() -> ExitCode {
    if cfg!(debug_assertions) {
        eprintln!("this is not an optimised build: its figures mean nothing");
    }
    match Bench::parse().run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("bench: {error:#}");
            ExitCode::FAILURE
        }
    }
}
