//! A cluster of separate daemons. Each host runs shuckle, shard, crossdir and blockd, as described by its
//! [`Layout`].
//!
//! Hosts are loopback addresses (127.0.0.1, .2, .3), or namespaces of a [`Network`]. All of a host's files
//! are in one folder. Deleting it while the host is down simulates losing the machine with its disks.
//!
//! All hosts of an open cluster have the secret from the beginning. The first host of a closed cluster
//! creates it alone and invites the others ([`HostsConfig::closed`]).

mod layout;
mod whole;

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use eggs_client::{Client, ClusterSecret, Options};
use eggs_daemon::Secret;
use rustix::process::Signal;

use crate::{Ctl, Network, Outcome, Process, Purpose, TOO_LONG, reserve_ports, run, write_private};
pub(crate) use layout::SINGLE_PARTS;
pub use layout::{Layout, PARTS};

const SECRET: &str = "5e55104e5e55104e5e55104e5e55104e5e55104e5e55104e5e55104e5e55104e\n";

/// How to start a cluster of several hosts.
#[derive(Debug, Clone)]
pub struct HostsConfig {
    pub hosts: usize,
    /// Number of replicas of every group. Any further hosts are spares.
    pub replicas: usize,
    /// The network of the hosts, or `None` for loopback addresses.
    pub network: Option<Arc<Network>>,
    /// Additional flags for shuckle.
    pub shuckle: Vec<String>,
    /// Additional flags for shard and crossdir.
    pub replica: Vec<String>,
    /// The folder with the hosts' initial programs, or `None` for the programs under test.
    pub programs: Option<PathBuf>,
    /// Whether the cluster is closed from the beginning. Then the other hosts must be invited, so use
    /// [`Hosts::prepare`].
    pub closed: bool,
    /// How long deleted data is kept, or `None` for an hour.
    pub grace_seconds: Option<u64>,
    pub layout: Layout,
    pub purpose: Purpose,
}

impl HostsConfig {
    pub fn new(hosts: usize) -> HostsConfig {
        HostsConfig {
            hosts,
            replicas: hosts,
            network: None,
            shuckle: Vec::new(),
            replica: Vec::new(),
            programs: None,
            closed: false,
            grace_seconds: None,
            layout: Layout::Replicated,
            purpose: Purpose::Test,
        }
    }
}

/// A cluster that is replicated over hosts, numbered from 0.
#[derive(Debug)]
pub struct Hosts {
    root: PathBuf,
    config: HostsConfig,
    /// The first port of each host.
    first: Vec<SocketAddr>,
    /// Addresses of daemons that were launched in addition to the layout.
    added: BTreeMap<(usize, String), SocketAddr>,
    /// Where each host has its programs, as in [`HostsConfig::programs`].
    programs: Vec<Option<PathBuf>>,
    running: BTreeMap<(usize, &'static str), Process>,
}

impl Hosts {
    /// Starts all hosts in folders under `root`, and waits until the cluster is fully healthy.
    ///
    /// # Panics
    /// If this times out.
    pub fn start(root: &Path, config: HostsConfig) -> Hosts {
        let mut hosts = Hosts::prepare(root, config);
        for host in 0..hosts.count() {
            hosts.spawn_host(host);
        }
        hosts.wait_until_whole();
        hosts
    }

    /// Prepares the folders and addresses without starting any process.
    ///
    /// # Panics
    /// If the folder cannot be written.
    pub fn prepare(root: &Path, config: HostsConfig) -> Hosts {
        let first = (0..config.hosts).map(|host| match &config.network {
            Some(network) => SocketAddr::new(network.address(host).into(), 5000),
            None => reserve_ports(loopback(host), config.layout.parts().len() as u16),
        });
        let first = first.collect();
        let programs = vec![config.programs.clone(); config.hosts];
        let hosts = Hosts {
            root: root.to_owned(),
            config,
            first,
            added: BTreeMap::new(),
            programs,
            running: BTreeMap::new(),
        };
        for host in 0..hosts.count() {
            std::fs::create_dir_all(hosts.folder(host)).expect("a folder");
        }
        if hosts.config.layout == Layout::Replicated {
            write_private(&hosts.secret(), SECRET);
        }
        hosts
    }

    pub fn count(&self) -> usize {
        self.config.hosts
    }

    /// Returns a host's name in the cluster.
    pub fn name(&self, host: usize) -> String {
        match self.config.layout {
            Layout::Replicated => format!("host-{}", host + 1),
            Layout::Single => "host-a".to_owned(),
        }
    }

    pub fn secret(&self) -> PathBuf {
        self.secret_of(0)
    }

    /// The file from which a host reads the secret.
    pub fn secret_of(&self, host: usize) -> PathBuf {
        let folder = if self.config.closed { self.folder(host) } else { self.root.clone() };
        folder.join("secret")
    }

    /// The secret, for clients of a closed cluster.
    fn client_secret(&self) -> Option<ClusterSecret> {
        let secret = || Secret::load(&self.secret()).expect("a secret");
        self.config.closed.then(|| ClusterSecret::new(secret().to_bytes()))
    }

    /// The file with the login that commands use in a closed cluster. A test writes it.
    pub fn login(&self) -> PathBuf {
        self.root.join("login")
    }

    /// Returns the id of the store that is currently in a daemon's data directory.
    ///
    /// # Panics
    /// If the directory has no store.
    pub fn store(&self, host: usize, part: &str) -> String {
        let format = std::fs::read_to_string(self.data(host, part).join("FORMAT")).expect("FORMAT");
        let store = format.lines().find_map(|line| line.strip_prefix("store "));
        store.unwrap_or_else(|| panic!("no store in: {format}")).to_owned()
    }

    /// Returns the folder with all of a host's files.
    pub fn folder(&self, host: usize) -> PathBuf {
        match self.config.layout {
            Layout::Replicated => self.root.join(self.name(host)),
            Layout::Single => self.root.clone(),
        }
    }

    pub fn data(&self, host: usize, part: &str) -> PathBuf {
        self.folder(host).join(part)
    }

    /// # Panics
    /// When there is no such part.
    pub fn address(&self, host: usize, part: &str) -> SocketAddr {
        self.find_address(host, part).expect("a part")
    }

    fn find_address(&self, host: usize, part: &str) -> Option<SocketAddr> {
        let Some(number) = self.config.layout.parts().iter().position(|name| *name == part) else {
            return self.added.get(&(host, part.to_owned())).copied();
        };
        let first = self.first[host];
        Some(SocketAddr::new(first.ip(), first.port() + u16::try_from(number).expect("few parts")))
    }

    /// Assigns new ports to a loopback host. Daemons started from now on listen at the new addresses.
    ///
    /// # Panics
    /// If there are no free ports.
    pub fn renumber(&mut self, host: usize) {
        self.first[host] = reserve_ports(loopback(host), self.config.layout.parts().len() as u16);
    }

    /// Changes a host's programs, as in [`HostsConfig::programs`]. Daemons started from now on run the new
    /// version.
    pub fn install(&mut self, host: usize, programs: Option<&Path>) {
        self.programs[host] = programs.map(Path::to_owned);
    }

    /// Every shuckle's address.
    pub fn shuckles(&self) -> Vec<String> {
        (0..self.count()).map(|host| self.address(host, "shuckle").to_string()).collect()
    }

    pub fn ctl(&self) -> Ctl {
        let ctl = Ctl::new(self.shuckles().join(",")).with_secret(self.secret());
        if self.config.closed { ctl.with_login(self.login()) } else { ctl }
    }

    /// Connects a client.
    ///
    /// # Panics
    /// If the cluster is unreachable.
    pub async fn client(&self) -> Client {
        let secret = self.client_secret();
        let options = Options { shuckle: self.shuckles(), secret, ..Options::default() };
        Client::connect(options).await.expect("connect")
    }

    pub fn process(&mut self, host: usize, part: &str) -> &mut Process {
        let found = self.running.iter_mut().find(|(key, _)| **key == (host, part));
        found.expect("a running daemon").1
    }

    /// The processes of all hosts.
    pub fn processes(&mut self) -> impl Iterator<Item = &mut Process> {
        self.running.values_mut()
    }

    pub fn is_running(&self, host: usize, part: &'static str) -> bool {
        self.running.contains_key(&(host, part))
    }

    /// Kills all processes of a host with SIGKILL.
    pub fn kill_host(&mut self, host: usize) {
        for &part in self.config.layout.parts() {
            if let Some(process) = self.running.get_mut(&(host, part)) {
                process.send_kill();
            }
        }
        for &part in self.config.layout.parts() {
            self.kill(host, part);
        }
    }

    /// Kills a daemon with SIGKILL.
    pub fn kill(&mut self, host: usize, part: &'static str) {
        if let Some(mut process) = self.running.remove(&(host, part)) {
            process.kill();
        }
    }

    /// Stops a daemon with SIGTERM.
    ///
    /// # Panics
    /// If it does not exit with code 0.
    pub fn stop(&mut self, host: usize, part: &'static str) {
        self.running.remove(&(host, part)).expect("a running daemon").stop();
    }

    /// Stops all daemons of a host concurrently with SIGTERM.
    ///
    /// # Panics
    /// If any of them does not exit with code 0.
    pub fn stop_host(&mut self, host: usize) {
        let mut stopping = Vec::new();
        for &part in self.config.layout.parts() {
            if let Some(mut process) = self.running.remove(&(host, part)) {
                process.signal(Signal::TERM);
                stopping.push(process);
            }
        }
        for mut process in stopping {
            process.wait_for_success(TOO_LONG);
        }
    }

    /// Kills all remaining daemons concurrently with SIGKILL.
    pub fn kill_all(&mut self) {
        for process in self.running.values_mut() {
            process.send_kill();
        }
        self.running.clear();
    }

    /// Starts the daemons of a host that are not running yet, without waiting for them.
    ///
    /// # Panics
    /// If the host's folder cannot be created.
    pub fn spawn_host(&mut self, host: usize) {
        std::fs::create_dir_all(self.folder(host)).expect("a folder");
        for &part in self.config.layout.parts() {
            if !self.is_running(host, part) {
                let process = self.spawn(host, part, &[]);
                self.running.insert((host, part), process);
            }
        }
    }

    /// Starts all daemons of a host, and waits until they are listening.
    ///
    /// # Panics
    /// If one fails to start.
    pub fn launch_host(&mut self, host: usize) {
        std::fs::create_dir_all(self.folder(host)).expect("a folder");
        let waiting: Vec<_> =
            self.config.layout.parts().iter().map(|part| (*part, self.spawn(host, part, &[]))).collect();
        for (part, process) in waiting {
            self.listens(host, part, process);
        }
    }

    /// Starts one daemon of a host, and waits until it is listening.
    ///
    /// # Panics
    /// If it fails to start.
    pub fn launch(&mut self, host: usize, part: &'static str) {
        self.launch_with(host, part, &[]);
    }

    /// Like `launch`, with additional options. On loopback, `part` may also be an additional `janitor-NAME`
    /// or, with [`Layout::Single`], a `blockd-NAME`. It keeps its address when it is launched again.
    ///
    /// # Panics
    /// If it fails to start.
    pub fn launch_with(&mut self, host: usize, part: &'static str, more: &[&str]) {
        if self.find_address(host, part).is_none() {
            self.added.insert((host, part.to_owned()), reserve_ports(loopback(host), 1));
        }
        let process = self.spawn(host, part, more);
        self.listens(host, part, process);
    }

    fn listens(&mut self, host: usize, part: &'static str, process: Process) {
        process.wait_for("its address", TOO_LONG, listening_address);
        self.running.insert((host, part), process);
    }

    /// Spawns a daemon of a host, without tracking it or waiting for it.
    pub fn spawn(&self, host: usize, part: &str, more: &[&str]) -> Process {
        let mut command = self.command(host, part);
        command.args(more);
        let name = format!("{}/{part}", self.name(host));
        self.on_host(host, || Process::spawn(&name, &mut command))
    }

    /// Runs a daemon of a host to completion.
    pub fn run(&self, host: usize, part: &str, more: &[&str]) -> Outcome {
        let mut command = self.command(host, part);
        command.args(["--log", "off"]).args(more);
        self.on_host(host, || run(&mut command, b"", TOO_LONG))
    }

    /// Calls `run` in the host's network.
    pub fn on_host<T: Send>(&self, host: usize, run: impl FnOnce() -> T + Send) -> T {
        match &self.config.network {
            Some(network) => network.on_host(host, run),
            None => run(),
        }
    }

    /// Calls `run` in the clients' network.
    pub fn on_client<T: Send>(&self, run: impl FnOnce() -> T + Send) -> T {
        match &self.config.network {
            Some(network) => network.on_client(run),
            None => run(),
        }
    }
}

/// Parses the address from the log line in which a daemon reports where it listens.
pub fn listening_address(line: &str) -> Option<SocketAddr> {
    let rest = line.split_once("address=")?.1;
    rest.split_whitespace().next()?.parse().ok()
}

fn loopback(host: usize) -> Ipv4Addr {
    Ipv4Addr::new(127, 0, 0, u8::try_from(host + 1).expect("few hosts"))
}
