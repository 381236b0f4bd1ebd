//! A directory in which jobs run, and the costs measured there.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use eggs_tests::{Readiness, get, reserve_port};

use super::input::{Input, output};
use super::list::Job;
use crate::Setup;
use crate::cluster::Cluster;
use crate::measure::{machine_cpu_seconds, sum};
use crate::mount::mount_command;
use crate::mount::mounted::{Mounted, guarded};
use crate::report::Sample;

/// A mount is aborted if one step takes longer than this. The longest step writes 100,000 files.
const STEP_MAX: Duration = Duration::from_secs(3600);
/// The kinds of mount requests that are counted, as they appear in row names.
pub const COUNTS: [&str; 4] = ["shard_reads", "shard_writes", "block_calls", "fuse_requests"];

/// The kind of filesystem that jobs run on.
#[derive(Debug)]
pub enum Kind {
    /// A mount of the cluster, and the address of its metrics.
    Own(Box<Mounted>, SocketAddr),
    Disk,
    /// Another filesystem, and its mount if the benchmark started it.
    Peer(Option<Box<Mounted>>),
}

#[derive(Debug)]
pub struct Place {
    /// Suffix of this filesystem's row names.
    pub suffix: String,
    pub kind: Kind,
    root: PathBuf,
    /// Results by job row, with one entry per round.
    runs: BTreeMap<&'static str, Vec<Run>>,
}

/// The cost of one run of a job.
#[derive(Debug, Clone, Copy)]
pub struct Run {
    /// Seconds, and CPU seconds of the whole machine.
    pub time: Sample,
    /// The [`COUNTS`] per unit of the job. Only available for mounts of the cluster.
    pub counts: Option<[f64; 4]>,
}

impl Place {
    pub fn new(suffix: &str, kind: Kind, root: &Path) -> Place {
        Place { suffix: suffix.to_owned(), kind, root: root.to_owned(), runs: BTreeMap::new() }
    }

    /// Mounts the cluster with this value of `--durable`.
    pub fn mount(setup: &Setup, cluster: &Cluster, suffix: &str, durable: &str) -> Result<Place> {
        let mountpoint = setup.scratch.path().join(durable);
        let metrics = reserve_port();
        let mut command = mount_command(setup, cluster, ("/", durable), &mountpoint)?;
        command.arg(format!("--metrics={metrics}"));
        if cluster.pid().is_some() {
            command.envs(home(setup));
        }
        let mounted = Mounted::start(command, &mountpoint, Readiness::Printed)?;
        Ok(Place::new(suffix, Kind::Own(Box::new(mounted), metrics), &mountpoint))
    }

    /// Empties the caches of a mount of the cluster by remounting it. Other filesystems keep their caches.
    pub fn remount(&mut self) -> Result<()> {
        match &mut self.kind {
            Kind::Own(mounted, _) => mounted.remount(),
            Kind::Disk | Kind::Peer(_) => Ok(()),
        }
    }

    /// Unmounts the filesystem if the benchmark mounted it.
    pub fn end(self) {
        if let Kind::Own(mounted, _) | Kind::Peer(Some(mounted)) = self.kind {
            mounted.end();
        }
    }

    pub fn runs(&self, row: &str) -> &[Run] {
        self.runs.get(row).map(Vec::as_slice).unwrap_or_default()
    }

    /// Calls `work` with the path of `directory`, under a watchdog.
    pub fn within<T>(&self, directory: &str, work: impl FnOnce(&Path) -> Result<T>) -> Result<T> {
        let path = self.root.join(directory);
        guarded(&self.root, STEP_MAX, || work(&path)).with_context(|| path.display().to_string())
    }

    /// Runs a job in `directory` and records its costs. The job ends with an fsync of the directory, so
    /// deferred work is included.
    pub fn run(&mut self, job: Job, directory: &str, input: &Input) -> Result<()> {
        let mut shell = Command::new("bash");
        shell.arg("-ec").arg(format!("({}); sync .", job.script)).stdout(Stdio::null());
        shell
            .env("IN", &input.directory)
            .env("GIT_CONFIG_GLOBAL", "/dev/null")
            .env("GIT_CONFIG_NOSYSTEM", "1");

        // A new mount shows its counter of FUSE requests only after the first one.
        self.within(directory, |path| Ok(std::fs::metadata(path)?))?;
        let before = self.counts()?;
        let cpu = machine_cpu_seconds()?;
        let began = Instant::now();
        self.within(directory, |path| output(shell.current_dir(path)))?;
        let seconds = began.elapsed().as_secs_f64();
        let time = Sample { value: seconds, cpu_per_unit: Some(machine_cpu_seconds()? - cpu) };

        let units = input.count(job.unit);
        let counts = self.counts()?.zip(before);
        let counts = counts.map(|(now, before)| std::array::from_fn(|n| (now[n] - before[n]) / units));
        self.runs.entry(job.row).or_default().push(Run { time, counts });
        Ok(())
    }

    fn counts(&self) -> Result<Option<[f64; 4]>> {
        let Kind::Own(_, metrics) = self.kind else { return Ok(None) };
        counts_of(&get(metrics, "/metrics").body).map(Some)
    }
}

/// Creates a login for the mounts, if the benchmark started the cluster. Without a login they would not
/// encrypt.
pub fn log_in(setup: &Setup, cluster: &Cluster) -> Result<()> {
    if cluster.pid().is_none() {
        return Ok(());
    }
    let mut shell = Command::new("bash");
    shell
        .args(["-o", "pipefail", "-c", r#""$0" user add bench --role admin | "$0" login"#])
        .arg(&setup.eggsctl);
    shell.envs(home(setup)).env("EGGS_SHUCKLE", cluster.address()?);
    shell.env("EGGS_SECRET_FILE", setup.scratch.path().join("cluster/secret"));
    output(&mut shell).map(drop)
}

/// Returns environment variables that keep the benchmark's login separate from the user's logins.
fn home(setup: &Setup) -> [(&'static str, &Path); 2] {
    ["HOME", "XDG_CONFIG_HOME"].map(|name| (name, setup.scratch.path()))
}

/// Extracts the [`COUNTS`] from a metrics page.
fn counts_of(page: &str) -> Result<[f64; 4]> {
    // A missing counter is an error, since 0 would satisfy every bound.
    let counter = |name: &str| sum(page, name).with_context(|| format!("the mount has no counter {name}"));
    let requests = |kind: &str| counter(&format!("eggs_client_requests_total{{kind=\"{kind}\"}}"));
    Ok([
        requests("shard_read")?,
        requests("shard_write")? + requests("coordinator")?,
        requests("block_fetch")? + requests("block_write")?,
        counter("eggs_mount_requests_total")?,
    ])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_are_counted_by_kind() {
        let page = r#"eggs_client_requests_total{kind="shard_read"} 1
eggs_client_requests_total{kind="shard_write"} 2
eggs_client_requests_total{kind="coordinator"} 4
eggs_client_requests_total{kind="registry"} 8
eggs_client_requests_total{kind="block_fetch"} 16
eggs_client_requests_total{kind="block_write"} 32
eggs_mount_requests_total{op="open"} 64
eggs_mount_requests_total{op="read"} 128
"#;
        assert_eq!(counts_of(page).unwrap(), [1.0, 6.0, 48.0, 192.0]);
        assert!(counts_of(&page.replace("shard_read", "read")).is_err());
    }
}
