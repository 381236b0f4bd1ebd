//! The cluster under test: starting it, connecting clients and measuring its resource usage.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use eggs_client::{Client, ClientBuilder, ClusterSecret, Options};
use eggs_tests::{Process, Up, measured_program};

use super::measure;

/// Timeout for starting a cluster. Rebuilding the state of a million files takes a minute on a busy machine.
const READY_TIMEOUT: Duration = Duration::from_secs(600);

/// Delay between starting a cluster and measuring it. By then a new cluster has enabled all features of its
/// version and finished its deferred startup work. Clusters of older versions wait just as long, so that all
/// are measured at the same age.
const SETTLE: Duration = Duration::from_secs(20);

/// The port of a cluster that runs in its own network namespace.
const PORT: u16 = 5000;

/// A temporary directory for everything a suite writes. It is removed when the suite ends.
pub struct Scratch {
    directory: tempfile::TempDir,
}

impl Scratch {
    pub fn new(parent: Option<&Path>) -> Result<Scratch> {
        let mut builder = tempfile::Builder::new();
        builder.prefix("eggsfs-bench-");
        let directory = match parent {
            Some(parent) => builder.tempdir_in(parent),
            None => builder.tempdir(),
        };
        Ok(Scratch { directory: directory.context("cannot make a scratch directory")? })
    }

    pub fn path(&self) -> &Path {
        self.directory.path()
    }

    /// Returns the path for `name` in the scratch directory, after removing anything already there.
    pub fn fresh(&self, name: &str) -> Result<PathBuf> {
        let path = self.directory.path().join(name);
        if path.exists() {
            std::fs::remove_dir_all(&path).with_context(|| path.display().to_string())?;
        }
        Ok(path)
    }
}

/// A running cluster.
#[derive(Debug)]
pub struct Cluster {
    /// Addresses of all shuckles.
    addrs: Vec<String>,
    /// When the cluster was started, or `None` for an external cluster.
    began: Option<Instant>,
    own: Option<OwnedCluster>,
    /// Process ids of the daemons of separate hosts. The `hosts` suite starts and stops them.
    daemons: Vec<u32>,
    /// The cluster secret, which lets clients encrypt if the hosts do.
    secret: Option<ClusterSecret>,
}

#[derive(Debug)]
struct OwnedCluster {
    up: Up,
    took: Duration,
}

impl Cluster {
    /// Refers to an external cluster, which is never stopped and whose resource usage is unknown.
    pub fn foreign(addr: &str) -> Cluster {
        let addrs = addr.split(',').map(str::to_owned).collect();
        Cluster { addrs, began: None, own: None, daemons: Vec::new(), secret: None }
    }

    /// Wraps a cluster of separate daemons that have just been started. `daemons` are their process ids.
    pub fn of_hosts(addrs: Vec<String>, daemons: Vec<u32>, secret: ClusterSecret) -> Cluster {
        Cluster { addrs, began: Some(Instant::now()), own: None, daemons, secret: Some(secret) }
    }

    /// Starts a cluster in `data` and waits until it says that it is ready.
    pub fn start(eggsctl: &Path, data: &Path) -> Result<Cluster> {
        Cluster::start_replicated(eggsctl, data, 1)
    }

    /// Starts a single-host cluster with `disks` disks.
    pub fn start_with_disks(eggsctl: &Path, data: &Path, disks: u32) -> Result<Cluster> {
        Cluster::start_up(eggsctl, data, 1, |command| {
            command.args(["--disks", &disks.to_string()]);
        })
    }

    /// Starts a cluster whose garbage collection grace period is one second instead of one hour.
    pub fn start_to_collect(eggsctl: &Path, data: &Path) -> Result<Cluster> {
        Cluster::start_up(eggsctl, data, 1, |command| {
            command.env("EGGS_TEST_GRACE_SECONDS", "1");
            // A spreading round reads every file, which would hide the cost of collection.
            command.args(["--spread-interval", "0s"]);
        })
    }

    /// Starts a cluster that has a bucket in addition to its disks. `variables` are the environment variables
    /// needed to access the bucket.
    pub fn start_with_bucket(
        eggsctl: &Path,
        data: &Path,
        url: &str,
        variables: Vec<(&str, String)>,
    ) -> Result<Cluster> {
        Cluster::start_up(eggsctl, data, 1, |command| {
            command.arg(format!("--disk={url}:CLOUD")).envs(variables);
        })
    }

    /// Starts a closed cluster that serves S3 at `address`.
    pub fn start_with_gateway(eggsctl: &Path, data: &Path, address: SocketAddr) -> Result<Cluster> {
        Cluster::start_up(eggsctl, data, 1, |command| {
            command.arg("--closed").arg(format!("--s3={address}"));
        })
    }

    /// Starts a cluster of several hosts in one process: each listens on a port of its own.
    pub fn start_replicated(eggsctl: &Path, data: &Path, replicas: u16) -> Result<Cluster> {
        Cluster::start_up(eggsctl, data, replicas, |_| {})
    }

    /// Starts a cluster at an address of this thread's network namespace, in which nothing else listens.
    pub fn start_at(eggsctl: &Path, data: &Path, address: Ipv4Addr) -> Result<Cluster> {
        ensure!(eggsctl.is_file(), "there is no {}", eggsctl.display());
        let mut command = measured_program(eggsctl);
        command.arg("up").arg("--data").arg(data).arg(format!("--listen={address}:{PORT}"));
        Ok(Cluster::spawn(&mut command, data, 1))
    }

    /// Starts a cluster, letting `change` adjust the command first.
    pub fn start_up(
        eggsctl: &Path,
        data: &Path,
        replicas: u16,
        change: impl FnOnce(&mut Command),
    ) -> Result<Cluster> {
        ensure!(eggsctl.is_file(), "there is no {}", eggsctl.display());
        let mut command = Up::command_of(measured_program(eggsctl), data, &[]);
        if replicas > 1 {
            command.args(["--replicas", &replicas.to_string()]);
        }
        change(&mut command);
        Ok(Cluster::spawn(&mut command, data, replicas))
    }

    fn spawn(command: &mut Command, data: &Path, replicas: u16) -> Cluster {
        let began = Instant::now();
        let up = Up::ready_within(Process::spawn("up", command), data, READY_TIMEOUT);
        let took = began.elapsed();
        let first = up.address();
        let addrs = (0..replicas).map(|host| format!("{}:{}", first.ip(), first.port() + host)).collect();
        Cluster {
            addrs,
            began: Some(began),
            own: Some(OwnedCluster { up, took }),
            daemons: Vec::new(),
            secret: None,
        }
    }

    /// Returns the time from launching the program until it reported that it was ready.
    pub fn took(&self) -> Duration {
        self.own.as_ref().map_or(Duration::ZERO, |own| own.took)
    }

    /// Waits until the cluster may be measured.
    pub async fn settle(&self) {
        if let Some(began) = self.began {
            tokio::time::sleep(SETTLE.saturating_sub(began.elapsed())).await;
        }
    }

    /// Returns the process id, if the benchmark started the cluster.
    pub fn pid(&self) -> Option<u32> {
        self.own.as_ref().map(|own| own.up.id())
    }

    /// Returns the address of the first shuckle.
    pub fn address(&self) -> Result<&str> {
        Ok(self.addrs.first().context("no address")?)
    }

    pub async fn client(&self) -> Result<Client> {
        self.client_with(|options| options).await
    }

    /// Connects a client with non-default options.
    pub async fn client_with(&self, change: impl FnOnce(Options) -> Options) -> Result<Client> {
        let shuckle = self.addrs.clone();
        let secret = self.secret.clone();
        let options = change(Options { shuckle, secret, ..Options::default() });
        let connected = ClientBuilder::from(options).connect().await;
        connected.with_context(|| format!("no cluster at {}", self.addrs.join(", ")))
    }

    /// Returns the sum of one of the process's counters over all labels.
    pub fn counter(&self, name: &str) -> Result<f64> {
        measure::counter(self.address()?, name)
    }

    /// Returns the CPU seconds used so far by the cluster and this process. For a cluster of separate
    /// daemons, only the daemons count.
    pub fn cpu(&self) -> Result<f64> {
        if !self.daemons.is_empty() {
            return self.daemons.iter().map(|daemon| measure::cpu_seconds(&daemon.to_string())).sum();
        }
        let own = measure::cpu_seconds("self")?;
        match self.pid() {
            Some(pid) => Ok(own + measure::cpu_seconds(&pid.to_string())?),
            None => Ok(own),
        }
    }

    /// Stops the cluster gracefully, as an operator would.
    pub fn stop(self) {
        if let Some(own) = self.own {
            own.up.stop();
        }
    }

    /// Kills the cluster to simulate a crash.
    pub fn crash(self) {
        if let Some(own) = self.own {
            own.up.kill();
        }
    }
}

/// Reads the secret of a cluster that the benchmark started, from the hex-encoded file in its data directory.
pub fn secret(data: &Path) -> Result<ClusterSecret> {
    let digits = std::fs::read_to_string(data.join("secret"))?;
    let bytes = digits.trim().as_bytes().chunks(2).map(|pair| {
        let pair = std::str::from_utf8(pair)?;
        anyhow::Ok(u8::from_str_radix(pair, 16)?)
    });
    Ok(ClusterSecret::new(bytes.collect::<Result<Vec<u8>>>()?))
}
