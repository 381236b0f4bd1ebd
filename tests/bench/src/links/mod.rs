//! Suite `links`: how well a cluster utilises its hosts' network links.
//!
//! The links are slow enough that they, rather than this machine's cores, are the bottleneck. The clients'
//! own link is unlimited. Every client is an independent process, and every byte read is verified.

mod systems;

use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use eggs_tests::{MountedDirectory, Network, Process, Readiness};
use rand::{Rng as _, SeedableRng as _};

use self::systems::{Eggs, Minio, System, name_of};
use crate::Setup;
use crate::hosts::{DEVICE, SlowCable};
use crate::measure::{machine_cpu_seconds, median};
use crate::report::Report;

const PART_BYTES: usize = 16 << 20;
/// Per host, the number of files of [`PART_BYTES`] and (below) the size of the single long file.
const PARTS: usize = 4;
const LONG_BYTES: usize = 64 << 20;
/// Storage overhead of RS(4,2).
const STORED_PER_BYTE: f64 = 1.5;
const READ_PER_REBUILT_BYTE: f64 = 4.0;
/// The rate of an effectively unlimited link, as a multiple of the normal rate.
const UNLIMITED: f64 = 100.0;
const IDLE: Duration = Duration::from_secs(20);

#[derive(Debug, Clone, clap::Args)]
pub struct LinkOptions {
    /// The sizes of the clusters, each a multiple of three (links)
    #[arg(long, value_name = "N,…", value_delimiter = ',', default_value = "3,6,12", value_parser = clap::value_parser!(u8).range(3..=96))]
    hosts: Vec<u8>,
    /// Each host's link, in Mbit/s (links)
    #[arg(long, value_name = "N", default_value_t = 40, value_parser = clap::value_parser!(u32).range(1..))]
    mbit: u32,
    /// The round trip, in milliseconds (links)
    #[arg(long, value_name = "MS", default_value_t = 0)]
    rtt: u16,
}

/// A local file of random bytes.
struct Input {
    path: PathBuf,
    bytes: usize,
    crc: u32,
}

impl Input {
    fn new(folder: &Path, bytes: usize) -> Result<Input> {
        let mut contents = vec![0; bytes];
        rand_chacha::ChaCha8Rng::seed_from_u64(bytes as u64).fill_bytes(&mut contents);
        let path = folder.join(bytes.to_string());
        std::fs::write(&path, &contents)?;
        Ok(Input { path, bytes, crc: crc32fast::hash(&contents) })
    }

    fn is_printed_by(&self, mut command: Command) -> Result<()> {
        ensure!(
            crc_of_output(&mut command)? == self.crc,
            "{command:?} has printed other bytes than were written"
        );
        Ok(())
    }

    fn put(&self, system: &dyn System, name: &str, turn: usize) -> Result<()> {
        crc_of_output(&mut system.put(&self.path, name, turn)).map(drop)
    }
}

/// Runs a command that must succeed, and returns the CRC of its stdout.
fn crc_of_output(command: &mut Command) -> Result<u32> {
    let mut child = command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn()?;
    let mut output = child.stdout.take().context("no output")?;
    let mut crc = crc32fast::Hasher::new();
    let mut buffer = vec![0; 1 << 16];
    while let length @ 1.. = output.read(&mut buffer)? {
        crc.update(&buffer[..length]);
    }
    ensure!(child.wait()?.success(), "{command:?} has failed");
    Ok(crc.finalize())
}

/// Runs `count` jobs, `workers` at a time.
fn in_parallel(workers: usize, count: usize, job: impl Fn(usize) -> Result<()> + Sync) -> Result<()> {
    let next = AtomicUsize::new(0);
    let work = || {
        std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed))
            .take_while(|&n| n < count)
            .try_for_each(&job)
    };
    scope(|scope| {
        let threads = (0..workers).map(|_| scope.spawn(work)).collect::<Vec<_>>();
        threads.into_iter().try_for_each(|thread| thread.join().ok().context("a client has panicked")?)
    })
}

pub fn run(setup: &Setup, report: &mut Report) -> Result<()> {
    for &hosts in &setup.links.hosts {
        let network = Network::without_filters(hosts.into()).map_err(anyhow::Error::msg);
        let network = network.context("no network namespaces: they need root and iproute2")?;
        let delay = Duration::from_millis(setup.links.rtt.into()) / 2;
        let _cable = (!delay.is_zero()).then(|| SlowCable::through_bridge(&network, delay)).transpose()?;
        let folder = setup.scratch.fresh("inputs")?;
        std::fs::create_dir_all(&folder)?;
        let small = Input::new(&folder, 20_000)?;
        let part = Input::new(&folder, PART_BYTES)?;
        let lab = Lab { setup, network: &network, folder, small, part };
        lab.limit_all(1.0);
        network.on_client(|| {
            [Lab::eggs, Lab::repair, Lab::minio].iter().try_for_each(|part| part(&lab, report))
        })?;
    }
    Ok(())
}

struct Lab<'a> {
    setup: &'a Setup,
    network: &'a Network,
    folder: PathBuf,
    small: Input,
    part: Input,
}

/// The duration and resource usage of some work.
struct Cost {
    seconds: f64,
    wire_bytes: f64,
    cpu_seconds: f64,
}

impl Lab<'_> {
    fn limit(&self, host: usize, share: f64) {
        let LinkOptions { mbit, rtt, .. } = self.setup.links;
        self.network.limit(host, if rtt == 0 { "eth0" } else { DEVICE }, f64::from(mbit) * share);
    }

    fn limit_all(&self, share: f64) {
        (0..self.network.hosts()).for_each(|host| self.limit(host, share));
    }

    fn cost(&self, work: impl FnOnce() -> Result<()>) -> Result<Cost> {
        let places = || (0..self.network.hosts()).map(Some).chain([None]);
        let received = || places().map(|place| self.network.received(place)).sum::<u64>() as f64;
        let wire_bytes = received();
        let cpu_seconds = machine_cpu_seconds()?;
        let began = Instant::now();
        work()?;
        Ok(Cost {
            seconds: began.elapsed().as_secs_f64(),
            cpu_seconds: machine_cpu_seconds()? - cpu_seconds,
            wire_bytes: received() - wire_bytes,
        })
    }

    fn add(&self, report: &mut Report, name: &str, unit: &'static str, value: f64) {
        report.row(name, self.network.hosts() as u32, unit, &[value.into()]);
    }

    /// Measures work that must move `bytes` over the given number of `links`.
    fn row(
        &self,
        report: &mut Report,
        name: &str,
        bytes: f64,
        links: usize,
        work: impl FnOnce() -> Result<()>,
    ) -> Result<()> {
        let cost = self.cost(work).with_context(|| name.to_owned())?;
        let limit = f64::from(self.setup.links.mbit) * 1e6 / 8.0 * links as f64;
        self.add(report, name, "% of links", 100.0 * bytes / cost.seconds / limit);
        self.add(report, &format!("{name}_wire"), "of needed", cost.wire_bytes / bytes);
        self.add(report, &format!("{name}_cores"), "cores", cost.cpu_seconds / cost.seconds);
        Ok(())
    }

    fn eggs(&self, report: &mut Report) -> Result<()> {
        let setup = self.setup;
        if !setup.wants_any(&["idle", "many", "one", "mount", "slow"]) {
            return Ok(());
        }
        let (eggs, _daemons) = self.start()?;
        if setup.wants("idle") {
            self.idle(report, "")?;
        }
        if setup.wants_any(&["many", "slow"]) {
            self.many(report, &eggs, "")?;
        }
        if setup.wants_any(&["one", "mount"]) {
            let long = Input::new(&self.folder, self.network.hosts() * LONG_BYTES)?;
            self.one(report, &eggs, "", &long)?;
            self.mounted(report, &eggs, &long)?;
        }
        if setup.wants("slow") {
            self.slow(report, &eggs, "")?;
        }
        Ok(())
    }

    /// Starts the cluster. The links are unlimited until the replicas are spread.
    fn start(&self) -> Result<(Eggs, Vec<Vec<Process>>)> {
        let programs = self.setup.eggsctl.parent().context("eggsctl is in no folder")?;
        self.limit_all(UNLIMITED);
        let started = Eggs::start(self.network, programs, self.setup.scratch.fresh("hosts")?)?;
        self.wait_until_quiet()?;
        self.limit_all(1.0);
        Ok(started)
    }

    fn repair(&self, report: &mut Report) -> Result<()> {
        self.repair_row(report, "repair", 0)?;
        self.repair_row(report, "repair_slow_host", 1)
    }

    /// Measures repair after losing a host. Janitors divide spans among themselves by hash. A real disk has a
    /// million spans, so this cluster gets many short spans instead of a few long ones.
    fn repair_row(&self, report: &mut Report, name: &str, slow_hosts: usize) -> Result<()> {
        const DIRECTORIES_PER_HOST: usize = 3;
        const FILES: usize = 32;
        let last = self.network.hosts() - 1;
        // Two hosts could not take the blocks of a third.
        if !self.setup.wants(name) || last <= 2 {
            return Ok(());
        }
        let (eggs, mut daemons) = self.start()?;
        let file = Input::new(&self.folder, 2 << 20)?;
        let tree = self.folder.join(name);
        std::fs::create_dir(&tree)?;
        for number in 0..FILES {
            std::fs::copy(&file.path, tree.join(number.to_string()))?;
        }
        self.limit_all(UNLIMITED);
        in_parallel(2, DIRECTORIES_PER_HOST * (last + 1), |n| {
            crc_of_output(eggs.put(&tree, &n.to_string(), 0).arg("-r")).map(drop)
        })?;
        self.limit_all(1.0);
        (last - slow_hosts..last).for_each(|host| self.limit(host, 0.1));
        let bytes = READ_PER_REBUILT_BYTE * eggs.stored_bytes(last)? as f64;
        drop(daemons.pop());
        sleep(2 * eggs_proto::limits::STALE_AFTER);
        let mut remove = eggs.ctl(&format!("disk remove --yes --wait --host {}", name_of(last)));
        self.row(report, name, bytes, last - slow_hosts, || crc_of_output(&mut remove).map(drop))?;
        self.limit_all(1.0);
        Ok(())
    }

    fn minio(&self, report: &mut Report) -> Result<()> {
        if !self.setup.wants("minio") {
            return Ok(());
        }
        let folder = self.setup.scratch.fresh("hosts")?;
        std::fs::create_dir_all(&folder)?;
        let Some((minio, _servers)) = Minio::start(self.network, &folder) else {
            eprintln!("minio is not in PATH, so it is left out");
            return Ok(());
        };
        self.wait_until_quiet()?;
        self.idle(report, "minio_")?;
        self.many(report, &minio, "minio_")?;
        // All data passes through one host, so a longer file would only take more time.
        self.one(report, &minio, "minio_", &self.part)?;
        if let Err(error) = self.slow(report, &minio, "minio_") {
            eprintln!("MinIO has failed with a slow host: {error:#}");
        }
        Ok(())
    }

    fn rest(&self, time: Duration) -> Result<Cost> {
        self.cost(|| {
            sleep(time);
            Ok(())
        })
    }

    /// Waits until traffic dies down. Replicas keep moving to the later hosts for a while after the start.
    fn wait_until_quiet(&self) -> Result<()> {
        const SAMPLE_TIME: Duration = Duration::from_secs(5);
        const QUIET_BYTES_PER_HOST: f64 = 100e3;
        for _ in 0..40 {
            if self.rest(SAMPLE_TIME)?.wire_bytes < QUIET_BYTES_PER_HOST * self.network.hosts() as f64 {
                break;
            }
        }
        Ok(())
    }

    fn idle(&self, report: &mut Report, prefix: &str) -> Result<()> {
        let cost = self.rest(IDLE)?;
        let host_seconds = cost.seconds * self.network.hosts() as f64;
        self.add(report, &format!("{prefix}idle_cpu"), "%", 100.0 * cost.cpu_seconds / host_seconds);
        self.add(report, &format!("{prefix}idle_wire"), "kB/s", cost.wire_bytes / host_seconds / 1e3);
        Ok(())
    }

    fn parts_bytes(&self) -> f64 {
        (PARTS * self.network.hosts() * PART_BYTES) as f64
    }

    fn write_parts(&self, system: &dyn System, stem: &str) -> Result<()> {
        let hosts = self.network.hosts();
        in_parallel(hosts, PARTS * hosts, |n| self.part.put(system, &format!("{stem}{n}"), n))
    }

    fn read_parts(&self, system: &dyn System) -> Result<()> {
        let hosts = self.network.hosts();
        in_parallel(hosts, PARTS * hosts, |n| self.part.is_printed_by(system.cat(&format!("part{n}"), n)))
    }

    /// Returns the median latency of a small read in milliseconds, sampling while `goes_on` returns true.
    fn neighbour(&self, system: &dyn System, goes_on: impl Fn(usize) -> bool) -> Result<f64> {
        let mut times = Vec::new();
        while times.is_empty() || goes_on(times.len()) {
            sleep(Duration::from_millis(300));
            let began = Instant::now();
            self.small.is_printed_by(system.cat("small", times.len()))?;
            times.push(began.elapsed().as_secs_f64() * 1e3);
        }
        Ok(median(&times))
    }

    fn many(&self, report: &mut Report, system: &dyn System, prefix: &str) -> Result<()> {
        let hosts = self.network.hosts();
        let bytes = self.parts_bytes();
        self.small.put(system, "small", 0)?;
        let alone = self.neighbour(system, |reads| reads < 5)?;
        self.row(report, &format!("{prefix}many_writers"), STORED_PER_BYTE * bytes, hosts, || {
            self.write_parts(system, "part")
        })?;
        let beside = scope(|scope| {
            let readers = scope.spawn(|| {
                self.row(report, &format!("{prefix}many_readers"), bytes, hosts, || self.read_parts(system))
            });
            let beside = self.neighbour(system, |_| !readers.is_finished());
            readers.join().ok().context("a client has panicked")?.and(beside)
        })?;
        self.add(report, &format!("{prefix}neighbour_idle"), "ms", alone);
        self.add(report, &format!("{prefix}neighbour_busy"), "ms", beside);
        Ok(())
    }

    fn one(&self, report: &mut Report, system: &dyn System, prefix: &str, file: &Input) -> Result<()> {
        let hosts = self.network.hosts();
        let bytes = file.bytes as f64;
        self.row(report, &format!("{prefix}one_writer"), STORED_PER_BYTE * bytes, hosts, || {
            file.put(system, "long", 0)
        })?;
        self.row(report, &format!("{prefix}one_reader"), bytes, hosts, || {
            file.is_printed_by(system.cat("long", 0))
        })
    }

    fn mounted(&self, report: &mut Report, eggs: &Eggs, file: &Input) -> Result<()> {
        let at = self.folder.canonicalize()?.join("mount");
        std::fs::create_dir_all(&at)?;
        let limit = Duration::from_secs(1800);
        let mount = MountedDirectory::start_program(
            eggs.ctl("mount --foreground").arg(&at),
            &at,
            Readiness::Printed,
            limit,
        );
        let read = |_| {
            let mut cat = Command::new("cat");
            cat.arg(at.join("long"));
            file.is_printed_by(cat)
        };
        self.row(report, "mount_four_readers", file.bytes as f64, self.network.hosts(), || {
            in_parallel(4, 4, read)
        })?;
        mount.stop();
        Ok(())
    }

    fn slow(&self, report: &mut Report, system: &dyn System, prefix: &str) -> Result<()> {
        let others = self.network.hosts() - 1;
        let bytes = self.parts_bytes();
        self.limit(others, 0.1);
        self.row(report, &format!("{prefix}slow_host_readers"), bytes, others, || self.read_parts(system))?;
        self.row(report, &format!("{prefix}slow_host_writers"), STORED_PER_BYTE * bytes, others, || {
            self.write_parts(system, "more")
        })?;
        self.limit(others, 1.0);
        Ok(())
    }
}
