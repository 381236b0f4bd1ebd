//! Suite `meta`: metadata operations per second.
//!
//! Each worker has its own [`Client`] with one operation in flight. In rows with several clients, each has
//! its own directory, as programs usually do. In `…_shared` rows they all share one directory. The
//! directories are on one shard, except in `…_apart` rows, where each is on a different shard. Every
//! modifying operation is durable by the time it is counted.

use std::sync::Arc;
use std::time::Instant;

use anyhow::{Result, ensure};
use bytes::Bytes;
use eggs_client::{Directory, ListOptions, Replace, SmallFile};
use eggs_proto::InodeId;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::Setup;
use super::counted::CounterSnapshot;
use super::load::{Load, Operation, Worker, Workspace, new_directory, put_many};
use super::report::Report;

/// Entries of the directory that is listed.
const LISTED: u32 = 10_000;

/// Files in one request when a directory is filled.
const FILL_BATCH: u32 = 500;

const MANY: u32 = 16;

pub async fn run(setup: &Setup, report: &mut Report) -> Result<()> {
    let cluster = setup.cluster()?;
    let load = Load::new(setup, &cluster, "meta", MANY).await?;
    let mut bench = Bench { setup, load, report };
    bench.create().await?;
    bench.small().await?;
    bench.mkdir().await?;
    bench.rmdir().await?;
    bench.rename().await?;
    bench.move_across().await?;
    bench.unlink().await?;
    bench.read().await?;
    bench.load.close().await;
    super::crowd::run(setup, &cluster, report).await?;
    cluster.stop();
    Ok(())
}

struct Bench<'a> {
    setup: &'a Setup,
    load: Load<'a>,
    report: &'a mut Report,
}

impl Bench<'_> {
    async fn create(&mut self) -> Result<()> {
        let create = |worker: Arc<Worker>, n| async move {
            let name = format!("file-{}-{n}", worker.number);
            worker.directory.make(name).file("").await?;
            Ok(())
        };
        self.rate("create_empty", 1, Workspace::Own, create).await?;
        self.rate("create_empty", MANY, Workspace::Own, create).await?;
        self.rate("create_empty_apart", MANY, Workspace::Apart, create).await?;
        self.rate("create_empty_shared", MANY, Workspace::Shared, create).await
    }

    async fn small(&mut self) -> Result<()> {
        let put = |worker: Arc<Worker>, n| async move {
            let contents = Bytes::from_static(&[0xe9; 1024]);
            worker.directory.make(format!("small-{n}")).file(contents).await?;
            Ok(())
        };
        self.rate("put_1kib", 1, Workspace::Own, put).await?;
        self.rate("put_1kib", MANY, Workspace::Own, put).await?;
        self.rate("put_1kib_apart", MANY, Workspace::Apart, put).await
    }

    async fn mkdir(&mut self) -> Result<()> {
        let mkdir = |worker: Arc<Worker>, n| async move {
            worker.directory.make(format!("directory-{}-{n}", worker.number)).directory().await?;
            Ok(())
        };
        self.counted("mkdir", 1, Workspace::Own, mkdir).await?;
        self.counted("mkdir", MANY, Workspace::Own, mkdir).await?;
        self.counted("mkdir_apart", MANY, Workspace::Apart, mkdir).await?;
        self.counted("mkdir_shared", MANY, Workspace::Shared, mkdir).await
    }

    /// Measures a row like `rate`, and also reports the cluster's per-operation counters.
    async fn counted(
        &mut self,
        name: &str,
        clients: u32,
        place: Workspace,
        operation: impl Operation,
    ) -> Result<()> {
        if !self.setup.wants(name) {
            return Ok(());
        }
        let mut rates = Vec::new();
        let mut fsyncs = Vec::new();
        let mut alone = Vec::new();
        for run in 0..self.setup.runs {
            let workers = self.load.workers(&format!("{name}-{clients}-{run}"), clients, place).await?;
            // An external cluster may serve its counters at another address.
            let before = CounterSnapshot::now(self.load.cluster).ok();
            let done =
                self.load.all(&workers, u64::MAX, Some(self.setup.run_time), operation.clone()).await?;
            if let Some(before) = before {
                let after = CounterSnapshot::now(self.load.cluster)?;
                fsyncs.push(after.fsyncs(before, done.operations));
                alone.push(after.alone(before, done.operations));
            }
            rates.push(done.sample);
        }
        self.report.row(name, clients, "ops/s", &rates);
        if !fsyncs.is_empty() {
            self.report.row(format!("{name}_fsyncs"), clients, "/op", &fsyncs);
            self.report.row(format!("{name}_alone"), clients, "%", &alone);
        }
        Ok(())
    }

    /// Measures creating and removing a directory. The pair counts as one operation.
    async fn rmdir(&mut self) -> Result<()> {
        let brief = |worker: Arc<Worker>, n| async move {
            let name = format!("brief-{n}");
            worker.directory.make(&name).directory().await?;
            worker.directory.rmdir(&name).await?;
            Ok(())
        };
        self.counted("mkdir_rmdir", 1, Workspace::Own, brief).await?;
        self.counted("mkdir_rmdir", MANY, Workspace::Own, brief).await
    }

    /// Measures repeatedly renaming one file per client.
    async fn rename(&mut self) -> Result<()> {
        let rename = |worker: Arc<Worker>, n: u64| async move {
            if n == 0 {
                worker.directory.make("name-0").file("").await?;
            }
            let from = format!("name-{n}");
            let to = format!("name-{}", n + 1);
            worker.directory.rename_to(from, &worker.directory, to, Replace::Refuse).await?;
            Ok(())
        };
        self.rate("rename_same_dir", 1, Workspace::Own, rename).await?;
        self.rate("rename_same_dir", MANY, Workspace::Own, rename).await
    }

    /// Measures moving one file per client back and forth between two directories.
    async fn move_across(&mut self) -> Result<()> {
        let to_and_fro = |worker: Arc<Worker>, n: u64| {
            let place = |side: u64| format!("{}/side-{side}", worker.path);
            let here = place(n % 2);
            let there = place((n + 1) % 2);
            async move {
                if n == 0 {
                    worker.client.make(&here).directory().await?;
                    worker.client.make(&there).directory().await?;
                    let file = format!("{here}/file");
                    worker.client.make(file).file("").await?;
                }
                let from = format!("{here}/file");
                let to = format!("{there}/file");
                worker.client.rename(from, to, Replace::Refuse).await?;
                Ok(())
            }
        };
        self.counted("rename_across", 1, Workspace::Own, to_and_fro).await?;
        self.counted("rename_across", MANY, Workspace::Own, to_and_fro).await
    }

    /// Measures creating and removing a file. The pair counts as one operation.
    async fn unlink(&mut self) -> Result<()> {
        let brief = |worker: Arc<Worker>, n| async move {
            let name = format!("brief-{n}");
            worker.directory.make(&name).file("").await?;
            worker.directory.unlink(&name).await?;
            Ok(())
        };
        self.rate("create_unlink", MANY, Workspace::Own, brief).await
    }

    async fn read(&mut self) -> Result<()> {
        if !self.setup.wants_any(&["stat_by_id", "stat_by_path", "list_10000"]) {
            return Ok(());
        }
        let path = format!("{}/listed", self.load.root);
        let files: Arc<[InodeId]> = fill(&new_directory(&self.load.clients[0], &path).await?).await?.into();
        let by_id = move |worker: Arc<Worker>, n: u64| {
            let mut random = ChaCha8Rng::seed_from_u64((u64::from(worker.number) << 32) | n);
            let file = files[random.random_range(0..files.len())];
            async move {
                let found = worker.client.stat_inode(file).await?;
                ensure!(found.inode == file, "asked for {file}, got {}", found.inode);
                Ok(())
            }
        };
        self.rate("stat_by_id", 1, Workspace::Own, by_id.clone()).await?;
        self.rate("stat_by_id", MANY, Workspace::Own, by_id).await?;
        let listed = path.clone();
        let by_path = move |worker: Arc<Worker>, n: u64| {
            let file = format!("{listed}/file-{}", n % u64::from(LISTED));
            async move {
                worker.client.stat(file).await?;
                Ok(())
            }
        };
        self.rate("stat_by_path", MANY, Workspace::Own, by_path).await?;
        self.list(&path).await
    }

    async fn list(&mut self, path: &str) -> Result<()> {
        const ROW: &str = "list_10000";
        if !self.setup.wants(ROW) {
            return Ok(());
        }
        let directory = self.load.clients[0].directory(path).await?;
        let mut samples = Vec::new();
        for _ in 0..self.setup.runs {
            let list = async |until: Option<Instant>| {
                let mut entries = 0;
                while until.is_some_and(|until| Instant::now() < until) {
                    let mut listing = directory.list(ListOptions::default());
                    let mut seen = 0;
                    while let Some(page) = listing.next_page().await? {
                        seen += page.len() as u64;
                    }
                    ensure!(seen == u64::from(LISTED), "{seen} entries listed");
                    entries += seen;
                }
                Ok(entries)
            };
            samples.push(self.load.measure(Some(self.setup.run_time), list).await?.sample);
        }
        self.report.row(ROW, 1, "entries/s", &samples);
        Ok(())
    }

    /// Measures one row. In every run, `clients` clients repeat `operation` for the run's duration.
    async fn rate(
        &mut self,
        name: &str,
        clients: u32,
        place: Workspace,
        operation: impl Operation,
    ) -> Result<()> {
        if !self.setup.wants(name) {
            return Ok(());
        }
        let mut samples = Vec::new();
        for run in 0..self.setup.runs {
            let folder = format!("{name}-{clients}-{run}");
            samples.push(self.load.run(&folder, clients, place, operation.clone()).await?.sample);
        }
        self.report.row(name, clients, "ops/s", &samples);
        Ok(())
    }
}

/// Makes the files `file-0`… and returns their inodes.
async fn fill(directory: &Directory) -> Result<Vec<InodeId>> {
    let mut inodes = Vec::new();
    for batch in 0..LISTED / FILL_BATCH {
        let files = (batch * FILL_BATCH..(batch + 1) * FILL_BATCH)
            .map(|n| SmallFile { name: Bytes::from(format!("file-{n}")), ..SmallFile::default() });
        inodes.extend(put_many(directory, files).await?);
    }
    Ok(inodes)
}
