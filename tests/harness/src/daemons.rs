//! [`Hosts`] with [`Layout::Single`], whose daemons are addressed by name alone.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;

use eggs_client::{Client, Options};

use crate::hosts::SINGLE_PARTS;
use crate::{Ctl, Hosts, HostsConfig, Layout, Process, TOO_LONG, json, problems, until};

/// The only host.
const HOST: usize = 0;

/// Shuckle, shard, crossdir and two block services, without replication. Undocumented methods delegate to
/// [`Hosts`].
#[derive(Debug)]
pub struct Daemons(Hosts);

impl Daemons {
    /// Starts all daemons in directories under `root`, and waits until the cluster is healthy.
    pub fn start(root: &Path) -> Daemons {
        Daemons::start_with(root, HostsConfig::new(1))
    }

    /// Like `start`, for a cluster that is closed from the beginning.
    pub fn start_closed(root: &Path) -> Daemons {
        Daemons::start_with(root, HostsConfig { closed: true, ..HostsConfig::new(1) })
    }

    /// Like `start`, but with a garbage collection grace period of `seconds` instead of an hour.
    pub fn start_to_collect_after(root: &Path, seconds: u64) -> Daemons {
        Daemons::start_with(root, HostsConfig { grace_seconds: Some(seconds), ..HostsConfig::new(1) })
    }

    fn start_with(root: &Path, config: HostsConfig) -> Daemons {
        let mut daemons = Daemons(Hosts::prepare(root, HostsConfig { layout: Layout::Single, ..config }));
        for name in SINGLE_PARTS {
            daemons.launch(name);
        }
        daemons.wait_until_healthy();
        daemons
    }

    /// The daemons that run from the beginning.
    pub fn names() -> [&'static str; 5] {
        SINGLE_PARTS
    }

    /// The address of the registry.
    pub fn shuckle(&self) -> SocketAddr {
        self.address("shuckle")
    }

    /// Returns a `Ctl` that has neither the secret nor a login.
    pub fn ctl(&self) -> Ctl {
        Ctl::new(self.shuckle())
    }

    /// A client that has neither the secret nor a login.
    pub async fn client(&self) -> Client {
        Client::connect(Options::new(self.shuckle().to_string())).await.expect("connect")
    }

    pub fn address(&self, name: &str) -> SocketAddr {
        self.0.address(HOST, name)
    }

    pub fn secret(&self) -> PathBuf {
        self.0.secret()
    }

    pub fn data(&self, name: &str) -> PathBuf {
        self.0.data(HOST, name)
    }

    pub fn disk(&self, name: &str, number: usize) -> PathBuf {
        self.0.disk(HOST, name, number)
    }

    pub fn process(&mut self, name: &str) -> &mut Process {
        self.0.process(HOST, name)
    }

    pub fn kill(&mut self, name: &'static str) {
        assert!(self.0.is_running(HOST, name), "{name} does not run");
        self.0.kill(HOST, name);
    }

    pub fn stop(&mut self, name: &'static str) {
        self.0.stop(HOST, name);
    }

    pub fn launch(&mut self, name: &'static str) {
        self.0.launch(HOST, name);
    }

    pub fn launch_with(&mut self, name: &'static str, options: &[&str]) {
        self.0.launch_with(HOST, name, options);
    }

    pub fn spawn(&self, name: &'static str) -> Process {
        self.0.spawn(HOST, name, &[])
    }

    pub fn command(&self, name: &'static str) -> Command {
        self.0.command(HOST, name)
    }

    /// Waits until all shards are served, a coordinator is running, and all disks are writable.
    ///
    /// # Panics
    /// If this times out.
    pub fn wait_until_healthy(&self) {
        until("a healthy cluster", TOO_LONG, || {
            let status = json(self.shuckle(), "/api/v1/status");
            let disks = status["block_service_counts"]["ok"] == 2 * Layout::Single.disks();
            (problems(&status).is_empty() && disks).then_some(())
        });
    }
}
