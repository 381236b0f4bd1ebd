//! Suite `tiers`: buckets, the host's cache and peers, compared with JuiceFS and `rclone mount`.
//!
//! All systems use one MinIO behind a proxy that delays each response and limits the rate. The systems take
//! turns at each row, and each round starts with a different one. Before each measurement, the filesystem is
//! remounted and the kernel drops its caches.
//!
//! `stage` has the bucket and the systems' settings. `files` writes, reads and verifies files. Each function
//! of [`Turn`] measures a group of rows.

mod files;
mod stage;

use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use clap::{Args, value_parser};
use eggs_testkit::BucketServer;

use super::Setup;
use super::measure::machine_cpu_seconds;
use super::mount::drop_caches;
use super::report::{Report, Sample};
pub use files::in_threads;
use files::{Files, MIB};
use stage::{Host, Server, Stage, System, run as run_command};

/// Number of threads that write or read small files concurrently.
const MANY: u32 = 16;
const HOSTS: u32 = 4;
/// Maximum number of read passes to fill a cache. All systems skip caching while their disk cannot keep up.
const WARMINGS_MAX: u32 = 4;

#[derive(Debug, Clone, Copy, Args)]
pub struct Sizes {
    /// The size of the large file (tiers and s3). In tiers, hosts share, scan and sync a quarter of it
    #[arg(long, value_name = "MIB", default_value_t = 1024, value_parser = value_parser!(u64).range(32..=1 << 20))]
    pub large_mib: u64,
    /// How many small files there are of each size (tiers and s3). In tiers, a tenth as many are written, and
    /// half as many synced
    #[arg(long, value_name = "N", default_value_t = 1000, value_parser = value_parser!(u64).range(10..=1_000_000))]
    pub small_files: u64,
    /// How many keys are listed (s3)
    #[arg(long, value_name = "N", default_value_t = 100_000, value_parser = value_parser!(u64).range(1..=10_000_000))]
    pub keys: u64,
    /// Bandwidth limit of the bucket in each direction, in MB/s (tiers); 0 means no limit
    #[arg(long, value_name = "MB/S", default_value_t = 125, value_parser = value_parser!(u64).range(..=1_000_000))]
    bucket_rate: u64,
}

impl Sizes {
    fn large(self) -> Files {
        Files { directory: "cloud/large", count: 1, bytes: self.large_mib * MIB }
    }

    fn small(self) -> Files {
        Files { directory: "cloud/small", count: self.small_files, bytes: 100 << 10 }
    }

    fn shared(self) -> Files {
        Files { directory: "cloud/shared", count: 1, bytes: self.large_mib / 4 * MIB }
    }

    fn scanned(self) -> Files {
        Files { directory: "cloud/scanned", count: self.large_mib / 4, bytes: MIB }
    }

    fn synced(self) -> [Files; 2] {
        let small = Files { directory: "small", count: self.small_files / 2, ..self.small() };
        [small, Files { directory: "large", count: 4, bytes: self.large_mib / 16 * MIB }]
    }
}

/// A group of rows, the files it needs in the bucket, the systems that run it, and the function that measures
/// it.
type Group =
    (&'static [&'static str], fn(Sizes) -> Option<Files>, &'static [System], fn(&mut Turn<'_>) -> Result<()>);

const ALL: &[System] = &[System::Eggs, System::JuiceFs, System::Rclone];
const GROUPS: [Group; 7] = [
    (&["large_cold", "large_cached", "random_4kib"], |sizes| Some(sizes.large()), ALL, |turn| turn.large()),
    (&["small_cold", "small_cached"], |sizes| Some(sizes.small()), ALL, |turn| turn.small()),
    (&["four_hosts"], |sizes| Some(sizes.shared()), ALL, |turn| turn.four_hosts()),
    (&["hybrid"], |sizes| Some(sizes.shared()), &[System::Eggs], |turn| turn.hybrid()),
    // rclone prunes its cache once a minute, and exceeds its size until then.
    (
        &["third_pass_hits"],
        |sizes| Some(sizes.scanned()),
        &[System::Eggs, System::JuiceFs],
        |turn| turn.scan(),
    ),
    (&["sync_out", "sync_in"], |_| None, &[System::Eggs, System::Rclone], |turn| turn.sync()),
    (&["write_64kib"], |_| None, ALL, |turn| turn.write()),
];

struct Figure {
    row: &'static str,
    clients: u32,
    unit: &'static str,
    system: System,
    sample: Sample,
}

/// One system's turn at one group of rows. It starts with empty caches.
struct Turn<'a> {
    stage: &'a Stage<'a>,
    sizes: Sizes,
    round: u32,
    host: Host<'a>,
    figures: &'a mut Vec<Figure>,
}

pub async fn run(setup: &Setup, report: &mut Report) -> Result<()> {
    // Do this first, because it needs root.
    drop_caches()?;
    let stage = Stage::start(setup)?;
    let sizes = setup.sizes;
    stage.cluster.settle().await;
    for (directory, policy) in [("/cloud", "block=CLOUD"), ("/copied", "cloud=1s")] {
        run_command(stage.command(System::Eggs).args(["mkdir", directory]))?;
        run_command(stage.command(System::Eggs).args(["policy", "set", directory, policy]))?;
    }
    let mut written = Vec::new();
    for (_, needs, systems, measure) in GROUPS.into_iter().filter(|(rows, ..)| setup.wants_any(rows)) {
        let mut systems =
            stage.systems.iter().copied().filter(|one| systems.contains(one)).collect::<Vec<_>>();
        stage.proxy.set_rate(0);
        if let Some(files) = needs(sizes).filter(|files| !written.contains(&files.directory)) {
            for &system in &systems {
                let host = Host { system, number: 0, cache_mib: 0, flags: &[] };
                stage.mounted(&[host], |at| files.write(&at[0], MANY))?;
            }
            written.push(files.directory);
        }
        for round in 0..setup.runs {
            let mut figures = Vec::new();
            for &system in &systems {
                setup.scratch.fresh("caches")?;
                stage.proxy.set_rate(sizes.bucket_rate * 1_000_000);
                let cache_mib = 2 * sizes.large_mib + sizes.small_files;
                let host = Host { system, number: 0, cache_mib, flags: &[] };
                let mut turn = Turn { stage: &stage, sizes, round, host, figures: &mut figures };
                measure(&mut turn).with_context(|| system.name())?;
            }
            rows(report, &figures);
            systems.rotate_left(1);
        }
    }
    stage.cluster.stop();
    Ok(())
}

/// Reports the results of one round, and the ratio of EggsFS to the best peer. Higher is better in all rows
/// that have a ratio.
fn rows(report: &mut Report, figures: &[Figure]) {
    for own in figures.iter().filter(|figure| figure.system == System::Eggs) {
        report.row(own.row, own.clients, own.unit, &[own.sample]);
        let peers = || figures.iter().filter(|peer| peer.row == own.row && peer.system != System::Eggs);
        for peer in peers() {
            report.row(format!("{}_{}", own.row, peer.system.name()), own.clients, own.unit, &[peer.sample]);
        }
        let best = peers().map(|peer| peer.sample.value).fold(0.0, f64::max);
        if best > 0.0 && own.unit != "times" {
            let ratio = (own.sample.value / best).into();
            report.row(format!("{}_ratio", own.row), own.clients, "of best peer", &[ratio]);
        }
    }
}

impl Turn<'_> {
    fn add(&mut self, row: &'static str, clients: u32, unit: &'static str, sample: impl Into<Sample>) {
        self.figures.push(Figure { row, clients, unit, system: self.host.system, sample: sample.into() });
    }

    /// Times `work`, which returns its bytes if the unit is MB/s, and otherwise its operations. Returns the
    /// rate.
    fn time(
        &mut self,
        (row, clients, unit): (&'static str, u32, &'static str),
        hosts: &[Host<'_>],
        work: impl FnOnce(&[PathBuf]) -> Result<f64>,
    ) -> Result<f64> {
        let timed = self.stage.mounted(hosts, |at| {
            drop_caches()?;
            let cpu = machine_cpu_seconds()?;
            let began = Instant::now();
            Ok((work(at)?, began.elapsed().as_secs_f64(), machine_cpu_seconds()? - cpu))
        });
        let (done, seconds, cpu) = timed.context(row)?;
        let (units, cpu_units) =
            if unit == "MB/s" { (done / 1e6, done / (1024 * MIB) as f64) } else { (done, done) };
        self.add(row, clients, unit, Sample { value: units / seconds, cpu_per_unit: Some(cpu / cpu_units) });
        Ok(units / seconds)
    }

    /// Times all hosts, which read the same file at the same time.
    fn stream(&mut self, row: &'static str, hosts: &[Host<'_>], files: Files) -> Result<f64> {
        let read = |at: &[PathBuf]| {
            in_threads(at, |at| files.read(at, 1)).map(|()| files.total_bytes() * at.len() as f64)
        };
        self.time((row, hosts.len() as u32, "MB/s"), hosts, read)
    }

    /// Returns the bytes that the bucket sends during `work`, as a multiple of the size of `files`.
    fn sent(&mut self, files: Files, work: impl FnOnce(&mut Self) -> Result<()>) -> Result<f64> {
        let before = self.stage.proxy.bytes_down();
        work(self)?;
        Ok((self.stage.proxy.bytes_down() - before) as f64 / files.total_bytes())
    }

    /// Reads until the cache has all of `files`.
    fn warm(&mut self, files: Files) -> Result<()> {
        for _ in 0..WARMINGS_MAX {
            let read = |turn: &mut Self| turn.stage.mounted(&[turn.host], |at| files.read(&at[0], MANY));
            // Allow for a little traffic, because the bucket also sends listings.
            if self.sent(files, read)? < 0.01 {
                return Ok(());
            }
        }
        eprintln!("the cache of {} still lacks parts of {}", self.host.system.name(), files.directory);
        Ok(())
    }

    fn large(&mut self) -> Result<()> {
        let files = self.sizes.large();
        let hosts = [self.host];
        let time = self.stage.setup.run_time;
        self.stream("large_cold", &hosts, files)?;
        self.warm(files)?;
        self.stream("large_cached", &hosts, files)?;
        self.time(("random_4kib", 1, "ops/s"), &hosts, |at| files.read_at_random(&at[0], time)).map(drop)
    }

    fn small(&mut self) -> Result<()> {
        let files = self.sizes.small();
        let hosts = [self.host];
        let read = |threads| move |at: &[PathBuf]| files.read(&at[0], threads).map(|()| files.count as f64);
        self.time(("small_cold", MANY, "files/s"), &hosts, read(MANY))?;
        self.warm(files)?;
        self.time(("small_cached", 1, "files/s"), &hosts, read(1)).map(drop)
    }

    fn four_hosts(&mut self) -> Result<()> {
        let files = self.sizes.shared();
        let hosts = (0..HOSTS).map(|number| Host { number, ..self.host }).collect::<Vec<_>>();
        let serving = hosts.iter().filter(|host| host.system == System::Eggs);
        let servers = serving.map(|&host| self.stage.serve(host, None)).collect::<Result<Vec<Server>>>()?;
        let sent = self.sent(files, |turn| turn.stream("four_hosts", &hosts, files).map(drop))?;
        self.add("four_hosts_sent", HOSTS, "times", sent);
        servers.into_iter().for_each(Server::stop);
        Ok(())
    }

    /// Measures reading a file that one peer has cached. The peer and the bucket each get half of the rate,
    /// so that together they need no more CPU than in other rows.
    fn hybrid(&mut self) -> Result<()> {
        let files = self.sizes.shared();
        let rate = self.sizes.bucket_rate * 500_000;
        let host = self.host;
        if rate == 0 {
            eprintln!("hybrid needs a --bucket-rate, and is left out");
            return Ok(());
        }
        self.warm(files)?;
        let server = self.stage.serve(host, Some(rate))?;
        self.stage.proxy.set_rate(rate);
        let bucket = self.stream(
            "hybrid_bucket_alone",
            &[Host { number: 1, flags: &["--peer-timeout=never"], ..host }],
            files,
        )?;
        let mut peer = 0.0;
        let sent = self.sent(files, |turn| {
            peer = turn.stream(
                "hybrid_peer_alone",
                &[Host { number: 2, flags: &["--hybrid=off"], ..host }],
                files,
            )?;
            Ok(())
        })?;
        ensure!(sent < 0.05, "the peer has the file, but the bucket has sent {sent:.2} of it");
        let both = self.stream("hybrid", &[Host { number: 3, ..host }], files)?;
        self.add("hybrid_ratio", 1, "of faster alone", both / bucket.max(peer));
        server.stop();
        Ok(())
    }

    /// Measures the hit rate in the third of three passes, in one mount, over data twice the size of its
    /// cache. At most half of the bytes can be hits.
    fn scan(&mut self) -> Result<()> {
        let files = self.sizes.scanned();
        let stage = self.stage;
        let sent = stage.mounted(&[Host { cache_mib: files.count / 2, ..self.host }], |at| {
            let mut pass = || self.sent(files, |_| drop_caches().and_then(|()| files.read(&at[0], MANY / 4)));
            pass()?;
            pass()?;
            pass()
        })?;
        self.add("third_pass_hits", MANY / 4, "%", 100.0 * (1.0 - sent).max(0.0));
        Ok(())
    }

    /// Syncs a tree to the bucket and back. EggsFS keeps the tree on the cluster's disks, and rclone in a
    /// local directory.
    fn sync(&mut self) -> Result<()> {
        let stage = self.stage;
        let trees = self.sizes.synced();
        let system = self.host.system;
        let [from, to] = ["from", "to"].map(|end| format!("sync-{}-{}-{end}", system.name(), self.round));
        let local = stage.setup.scratch.path();
        let hosts = [Host { cache_mib: 0, ..self.host }];
        let with_tree = |name: &str, work: fn(Files, &Path, u32) -> Result<()>| {
            let all = |root: &Path| trees.iter().try_for_each(|&files| work(files, &root.join(name), MANY));
            if system == System::Eggs { stage.mounted(&hosts, |at| all(&at[0])) } else { all(local) }
        };
        with_tree(&from, Files::write)?;
        // rclone's default is to transfer only 4 files at a time, whereas EggsFS transfers 64.
        let (near, far, flags) = match system {
            System::Eggs => ("eggs:".to_owned(), stage.server.url(&from), &[][..]),
            _ => (
                local.display().to_string(),
                BucketServer::remote(&from),
                &["--transfers=64", "--checkers=64"][..],
            ),
        };
        for (row, ends) in [
            ("sync_out", [format!("{near}/{from}"), far.clone()]),
            ("sync_in", [far, format!("{near}/{to}")]),
        ] {
            self.time((row, 1, "MB/s"), &[], |_| {
                run_command(stage.command(system).arg("sync").args(flags).args(ends))?;
                // EggsFS has synced what it wrote, and rclone has not.
                rustix::fs::sync();
                Ok(trees.iter().map(|files| files.total_bytes()).sum())
            })?;
        }
        with_tree(&to, Files::read)
    }

    /// Measures small writes. EggsFS waits for its disks and copies to the bucket later, whereas the peers
    /// wait for the bucket.
    fn write(&mut self) -> Result<()> {
        let files = Files { directory: "files", count: self.sizes.small_files / 10, bytes: 64 << 10 };
        let hosts = [Host { cache_mib: 0, ..self.host }];
        let name = format!("copied/{}", self.round);
        let write = |at: &[PathBuf]| files.write(&at[0].join(&name), 1).map(|()| files.count as f64);
        self.time(("write_64kib", 1, "files/s"), &hosts, write)?;
        self.stage.mounted(&hosts, |at| files.read(&at[0].join(&name), MANY))
    }
}
