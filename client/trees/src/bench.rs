//! Benchmarks a directory in the cluster or on this host. Files are written, read back and compared, and then
//! looked up, renamed and removed.
//!
//! The benchmark runs in a new directory, which is removed at the end. A stop waits for the operations in
//! flight, so that none of them can create a file after the cleanup.

mod cluster;
mod contents;
mod local;

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

use eggs_client::Directory;
use futures_util::future::{BoxFuture, join_all};
use tokio_util::sync::CancellationToken;

use crate::options::options;
use crate::{About, ClusterPath, Error, Result, Trees};
use contents::BenchContents;

/// The size of each small file. It is too large to be stored inline with the metadata.
pub const BENCH_SMALL_BYTES: u64 = 16 << 10;
/// Number of tasks or threads that run the small-file and metadata steps.
pub const BENCH_JOBS: u64 = 8;

options! {
    /// Options of [`Trees::bench`] and [`bench_local`].
    pub struct BenchOptions {
        /// The size of the large file. The default is 0.
        large_bytes: u64,
        /// The number of small files. The default is 0.
        files: u64,
        /// Ends the run early with [`ErrorKind::Stopped`](crate::ErrorKind::Stopped). Unlike dropping the
        /// future, this removes the run's files.
        stop: CancellationToken,
    }
}

/// One step of a benchmark run. A file counts as written when it is durable.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum BenchStep {
    WriteLarge,
    ReadLarge,
    WriteSmall,
    ReadSmall,
    Stat,
    Rename,
    Remove,
}

impl BenchStep {
    /// All steps with their names, in the order in which they run.
    const ALL: [(BenchStep, &str); 7] = [
        (BenchStep::WriteLarge, "write_large"),
        (BenchStep::ReadLarge, "read_large"),
        (BenchStep::WriteSmall, "write_small"),
        (BenchStep::ReadSmall, "read_small"),
        (BenchStep::Stat, "stat"),
        (BenchStep::Rename, "rename"),
        (BenchStep::Remove, "remove"),
    ];

    /// Returns the step's name, such as `write_large`.
    pub fn name(self) -> &'static str {
        BenchStep::ALL[self as usize].1
    }

    /// Returns whether the step works on the single large file, rather than on the small files.
    pub fn is_large(self) -> bool {
        matches!(self, BenchStep::WriteLarge | BenchStep::ReadLarge)
    }
}

/// The work done by one step, and how long it took.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Measured {
    pub step: BenchStep,
    pub operations: u64,
    pub bytes: u64,
    pub time: Duration,
}

/// The result of a run.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Bench {
    pub steps: Vec<Measured>,
    /// Whether the cluster keeps the benchmark's files as deleted files until they are collected. Only admins
    /// may purge them, and a mount cannot.
    pub stays_deleted: bool,
}

impl Trees {
    /// Benchmarks the cluster in a new directory below `path`. Fails if a file is read back with wrong
    /// contents.
    pub fn bench<'a>(
        &'a self,
        path: &'a ClusterPath,
        options: &'a BenchOptions,
    ) -> BoxFuture<'a, Result<Bench>> {
        Box::pin(async move {
            let own = path.join(directory_name().as_bytes());
            let directory = self.client.make(&own).directory().await.about(path)?;
            let steps = measure(&BenchTarget::Cluster(directory, own.clone()), options).await;
            let is_purged = cluster::clean(&Trees::new(&self.client), &own).await;
            Ok(Bench { steps: steps?, stays_deleted: !is_purged? })
        })
    }
}

/// Like [`Trees::bench`], for a directory on this host, such as a directory in a mount.
pub fn bench_local<'a>(path: &'a Path, options: &'a BenchOptions) -> BoxFuture<'a, Result<Bench>> {
    Box::pin(async move {
        let own = path.canonicalize().about(path.display())?.join(directory_name());
        let mounted = eggs_mount_point::Mounted::over(&own).ok().flatten();
        tokio::fs::create_dir(&own).await.about(path.display())?;
        let steps = measure(&BenchTarget::Local(own.clone()), options).await;
        let removed = tokio::fs::remove_dir_all(&own).await.about(own.display());
        let stays_deleted = mounted.is_some_and(|mounted| mounted.is_ours());
        let bench = Bench { steps: steps?, stays_deleted };
        removed.map(|()| bench)
    })
}

fn directory_name() -> String {
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    format!("eggs-bench-{}-{}", std::process::id(), now.subsec_nanos())
}

/// The directory in which a benchmark runs.
#[derive(Clone)]
enum BenchTarget {
    Cluster(Directory, ClusterPath),
    Local(PathBuf),
}

/// One operation: a step for one file.
struct BenchOperation {
    step: BenchStep,
    /// The file's number, which determines its contents. The large file has number 0.
    file: u64,
    bytes: u64,
    stop: CancellationToken,
}

impl BenchOperation {
    fn name(&self) -> String {
        format!("file-{}", self.file)
    }

    /// Returns the file's name after [`BenchStep::Rename`].
    fn new_name(&self) -> String {
        format!("renamed-{}", self.file)
    }

    /// Yields the offset and length of each chunk of the file, or an error once the run is stopped.
    fn chunks(&self) -> impl Iterator<Item = Result<(u64, usize)>> {
        (0..self.bytes).step_by(contents::CHUNK_BYTES).map(|offset| {
            self.check_not_stopped()
                .map(|()| (offset, (self.bytes - offset).min(contents::CHUNK_BYTES as u64) as usize))
        })
    }

    fn check_not_stopped(&self) -> Result {
        if self.stop.is_cancelled() { Err(Error::stopped()) } else { Ok(()) }
    }
}

async fn measure(target: &BenchTarget, options: &BenchOptions) -> Result<Vec<Measured>> {
    let contents = BenchContents::new();
    let mut steps = Vec::new();
    for (step, _) in BenchStep::ALL {
        let (files, bytes) = match step {
            BenchStep::WriteLarge | BenchStep::ReadLarge => (0..=0, options.large_bytes),
            BenchStep::WriteSmall | BenchStep::ReadSmall => (1..=options.files, BENCH_SMALL_BYTES),
            _ => (1..=options.files, 0),
        };
        let operations = if step.is_large() { 1 } else { options.files };
        let jobs: Vec<_> = (0..operations.min(BENCH_JOBS) as usize)
            .map(|job| (files.clone().skip(job).step_by(BENCH_JOBS as usize), contents.clone()))
            .collect();
        let began = Instant::now();
        let tasks = jobs.into_iter().map(|(files, mut contents)| {
            let stop = options.stop.clone();
            let works = files.map(move |file| BenchOperation { step, file, bytes, stop: stop.clone() });
            match target.clone() {
                BenchTarget::Cluster(directory, path) => tokio::spawn(async move {
                    for work in works {
                        cluster::run(&directory, &path, &work, &mut contents).await?;
                    }
                    Ok(())
                }),
                BenchTarget::Local(path) => tokio::task::spawn_blocking(move || {
                    works.into_iter().try_for_each(|work| local::run(&path, &work, &mut contents))
                }),
            }
        });
        for ended in join_all(tasks).await {
            ended.map_err(Error::of_task)??;
        }
        steps.push(Measured {
            step,
            operations,
            bytes: bytes.saturating_mul(operations),
            time: began.elapsed(),
        });
    }
    Ok(steps)
}
