//! The cluster that is measured: how each suite starts it, its clients, and its costs.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use eggs_client::{Client, ClientBuilder, ClusterSecret, Options};
use eggs_tests::{Process, Up, measured_program};

use super::measure;

/// A start that takes longer has failed: rebuilding the state of a million files takes a minute where others
/// work too.
const READY_TIMEOUT: Duration = Duration::from_secs(600);

/// From the start of a cluster until it is measured. A new one uses all that its version can do by then, and
/// the work that a start leaves for later is done. Clusters of earlier versions wait as long, so that none is
/// measured earlier than another.
const SETTLE: Duration = Duration::from_secs(20);

/// The port of a cluster that has a network to itself.
const PORT: u16 = 5000;

/// A directory for everything a suite writes; it goes with the suite.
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

    /// An empty place of that name: what was there is removed.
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
    /// Of every shuckle.
    addrs: Vec<String>,
    /// When it was started, unless that was somebody else.
    began: Option<Instant>,
    own: Option<Own>,
    /// The daemons of separate hosts. The suite `hosts` starts and ends them.
    daemons: Vec<u32>,
    /// With it, clients encrypt if the hosts do.
    secret: Option<ClusterSecret>,
}

#[derive(Debug)]
struct Own {
    up: Up,
    took: Duration,
}

impl Cluster {
    /// Somebody else's cluster: it is neither stopped nor are its costs known.
    pub fn foreign(addr: &str) -> Cluster {
        let addrs = addr.split(',').map(str::to_owned).collect();
        Cluster { addrs, began: None, own: None, daemons: Vec::new(), secret: None }
    }

    /// A cluster of separate daemons that have just been started, by their process ids.
    pub fn of_hosts(addrs: Vec<String>, daemons: Vec<u32>, secret: ClusterSecret) -> Cluster {
        Cluster { addrs, began: Some(Instant::now()), own: None, daemons, secret: Some(secret) }
    }

    /// Starts a cluster in `data` and waits until it says that it is ready.
    pub fn start(eggsctl: &Path, data: &Path) -> Result<Cluster> {
        Cluster::start_replicated(eggsctl, data, 1)
    }

    /// Starts a cluster of one host with so many disks.
    pub fn start_with_disks(eggsctl: &Path, data: &Path, disks: u32) -> Result<Cluster> {
        Cluster::start_up(eggsctl, data, 1, |command| {
            command.args(["--disks", &disks.to_string()]);
        })
    }

    /// Starts a cluster that collects what has been dead for a second, and not for an hour.
    pub fn start_to_collect(eggsctl: &Path, data: &Path) -> Result<Cluster> {
        Cluster::start_up(eggsctl, data, 1, |command| {
            command.env("EGGS_TEST_GRACE_SECONDS", "1");
            // A round of spreading reads every file, and would hide what collection costs.
            command.args(["--spread-interval", "0s"]);
        })
    }

    /// Starts a cluster that has a bucket beside its disks. `variables` say how it is reached.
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

    /// Starts a cluster with a command that `change` has completed.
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
        Cluster { addrs, began: Some(began), own: Some(Own { up, took }), daemons: Vec::new(), secret: None }
    }

    /// From running the program to the line that says ready.
    pub fn took(&self) -> Duration {
        self.own.as_ref().map_or(Duration::ZERO, |own| own.took)
    }

    /// Waits until the cluster may be measured.
    pub async fn settle(&self) {
        if let Some(began) = self.began {
            tokio::time::sleep(SETTLE.saturating_sub(began.elapsed())).await;
        }
    }

    /// The process, when it is ours.
    pub fn pid(&self) -> Option<u32> {
        self.own.as_ref().map(|own| own.up.id())
    }

    /// Of the first shuckle.
    pub fn address(&self) -> Result<&str> {
        Ok(self.addrs.first().context("no address")?)
    }

    pub async fn client(&self) -> Result<Client> {
        self.client_with(|options| options).await
    }

    /// A client with other options than the defaults.
    pub async fn client_with(&self, change: impl FnOnce(Options) -> Options) -> Result<Client> {
        let shuckle = self.addrs.clone();
        let secret = self.secret.clone();
        let options = change(Options { shuckle, secret, ..Options::default() });
        let connected = ClientBuilder::from(options).connect().await;
        connected.with_context(|| format!("no cluster at {}", self.addrs.join(", ")))
    }

    /// The sum of a counter over all of its labels, as the process counts it.
    pub fn counter(&self, name: &str) -> Result<f64> {
        measure::counter(self.address()?, name)
    }

    /// CPU of the cluster and of this process so far, in seconds. Of separate daemons, it is theirs alone.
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

    /// Drains it, as an operator would.
    pub fn stop(self) {
        if let Some(own) = self.own {
            own.up.stop();
        }
    }

    /// Ends it as a crash does.
    pub fn crash(self) {
        if let Some(own) = self.own {
            own.up.kill();
        }
    }
}

/// Of a cluster of ours: the file in its directory holds hexadecimal digits.
pub fn secret(data: &Path) -> Result<ClusterSecret> {
    let digits = std::fs::read_to_string(data.join("secret"))?;
    let bytes = digits.trim().as_bytes().chunks(2).map(|pair| {
        let pair = std::str::from_utf8(pair)?;
        anyhow::Ok(u8::from_str_radix(pair, 16)?)
    });
    Ok(ClusterSecret::new(bytes.collect::<Result<Vec<u8>>>()?))
}
