//! A cluster of separate daemons: each host runs shuckle, shard, crossdir and blockd, as its [`Layout`] says.
//!
//! Hosts are addresses of the loopback (127.0.0.1, .2, .3), or namespaces of a [`Network`]. All of a host is
//! in one folder, which may be deleted while it is down: the machine with its disks is lost then.
//!
//! All hosts of an open cluster have the secret from the beginning. The first host of a closed one founds it
//! alone, and invites the others ([`HostsConfig::closed`]).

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
    /// Of every group: those on hosts beyond them are spare.
    pub replicas: usize,
    /// `None`: on the loopback.
    pub network: Option<Arc<Network>>,
    /// Further flags of shuckle.
    pub shuckle: Vec<String>,
    /// Further flags of shard and crossdir.
    pub replica: Vec<String>,
    /// The folder with the programs that the hosts have at first; `None`: those under test.
    pub programs: Option<PathBuf>,
    /// Whether the cluster is closed from the beginning. Then the other hosts must be invited, so use
    /// [`Hosts::prepare`].
    pub closed: bool,
    /// How long everything is kept after its death; `None`: an hour.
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
    /// The addresses of parts that were launched beyond those of the layout.
    added: BTreeMap<(usize, String), SocketAddr>,
    /// Where each host has its programs, as in [`HostsConfig::programs`].
    programs: Vec<Option<PathBuf>>,
    running: BTreeMap<(usize, &'static str), Process>,
}

impl Hosts {
    /// Starts all hosts in folders of `root`, and waits until the cluster is whole.
    ///
    /// # Panics
    /// When it does not become so.
    pub fn start(root: &Path, config: HostsConfig) -> Hosts {
        let mut hosts = Hosts::prepare(root, config);
        for host in 0..hosts.count() {
            hosts.spawn_host(host);
        }
        hosts.wait_until_whole();
        hosts
    }

    /// All but the processes.
    ///
    /// # Panics
    /// When its folder cannot be written.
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

    /// As it is called in the cluster.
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

    /// The id of a store: of what is in a data directory now.
    ///
    /// # Panics
    /// When there is none.
    pub fn store(&self, host: usize, part: &str) -> String {
        let format = std::fs::read_to_string(self.data(host, part).join("FORMAT")).expect("FORMAT");
        let store = format.lines().find_map(|line| line.strip_prefix("store "));
        store.unwrap_or_else(|| panic!("no store in: {format}")).to_owned()
    }

    /// All that a host has.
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

    /// Gives a host on the loopback other ports: what it runs from now on is at other addresses.
    ///
    /// # Panics
    /// When there are no free ones.
    pub fn renumber(&mut self, host: usize) {
        self.first[host] = reserve_ports(loopback(host), self.config.layout.parts().len() as u16);
    }

    /// Gives a host other programs, as in [`HostsConfig::programs`]: what it runs from now on is of another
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

    /// # Panics
    /// When the cluster is not to be reached.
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

    /// SIGKILL for all processes of a host.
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

    /// SIGKILL.
    pub fn kill(&mut self, host: usize, part: &'static str) {
        if let Some(mut process) = self.running.remove(&(host, part)) {
            process.kill();
        }
    }

    /// SIGTERM; it ends with 0.
    ///
    /// # Panics
    /// When it does not.
    pub fn stop(&mut self, host: usize, part: &'static str) {
        self.running.remove(&(host, part)).expect("a running daemon").stop();
    }

    /// SIGTERM for all of a host, at once; each ends with 0.
    ///
    /// # Panics
    /// When one does not.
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

    /// SIGKILL for the rest of them, at once.
    pub fn kill_all(&mut self) {
        for process in self.running.values_mut() {
            process.send_kill();
        }
        self.running.clear();
    }

    /// Starts all of a host that does not run yet; does not wait for anything.
    ///
    /// # Panics
    /// When its folder cannot be made.
    pub fn spawn_host(&mut self, host: usize) {
        std::fs::create_dir_all(self.folder(host)).expect("a folder");
        for &part in self.config.layout.parts() {
            if !self.is_running(host, part) {
                let process = self.spawn(host, part, &[]);
                self.running.insert((host, part), process);
            }
        }
    }

    /// Starts all of a host; returns when all of it listens.
    ///
    /// # Panics
    /// When it does not start.
    pub fn launch_host(&mut self, host: usize) {
        std::fs::create_dir_all(self.folder(host)).expect("a folder");
        let waiting: Vec<_> =
            self.config.layout.parts().iter().map(|part| (*part, self.spawn(host, part, &[]))).collect();
        for (part, process) in waiting {
            self.listens(host, part, process);
        }
    }

    /// Starts a part of a host; returns when it listens.
    ///
    /// # Panics
    /// When it does not start.
    pub fn launch(&mut self, host: usize, part: &'static str) {
        self.launch_with(host, part, &[]);
    }

    /// The same with more options. On the loopback, the part may also be a further `janitor-NAME`, or with
    /// [`Layout::Single`] a `blockd-NAME`. It keeps its address when it is launched again.
    ///
    /// # Panics
    /// When it does not start.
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

    /// A part of a host as another process; nobody waits for it.
    pub fn spawn(&self, host: usize, part: &str, more: &[&str]) -> Process {
        let mut command = self.command(host, part);
        command.args(more);
        let name = format!("{}/{part}", self.name(host));
        self.on_host(host, || Process::spawn(&name, &mut command))
    }

    /// Runs a part of a host to its end.
    pub fn run(&self, host: usize, part: &str, more: &[&str]) -> Outcome {
        let mut command = self.command(host, part);
        command.args(["--log", "off"]).args(more);
        self.on_host(host, || run(&mut command, b"", TOO_LONG))
    }

    /// Runs it in the host's network.
    pub fn on_host<T: Send>(&self, host: usize, run: impl FnOnce() -> T + Send) -> T {
        match &self.config.network {
            Some(network) => network.on_host(host, run),
            None => run(),
        }
    }

    /// Runs it in the clients' network.
    pub fn on_client<T: Send>(&self, run: impl FnOnce() -> T + Send) -> T {
        match &self.config.network {
            Some(network) => network.on_client(run),
            None => run(),
        }
    }
}

/// The address in the line with which a daemon reports where it listens.
pub fn listening_address(line: &str) -> Option<SocketAddr> {
    let rest = line.split_once("address=")?.1;
    rest.split_whitespace().next()?.parse().ok()
}

fn loopback(host: usize) -> Ipv4Addr {
    Ipv4Addr::new(127, 0, 0, u8::try_from(host + 1).expect("few hosts"))
}
