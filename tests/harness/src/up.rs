//! `eggsctl up` as a child.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use eggs_client::{Client, ClusterSecret, Options};
use eggs_daemon::Secret;

use crate::command::{GRACE_SECONDS, program_in};
use crate::{Ctl, OtherUser, Process, TOO_LONG, program, reserve_ports};

/// Each host of `up` has a port.
const HOSTS_MAX: u16 = 5;

/// A whole cluster in one process.
#[derive(Debug)]
pub struct Up {
    process: Process,
    address: SocketAddr,
    data: PathBuf,
}

impl Up {
    /// Starts it and waits until it is ready.
    ///
    /// # Panics
    /// When it does not start.
    pub fn start(data: &Path) -> Up {
        Up::start_with(data, &[])
    }

    /// Like `start`, with additional options.
    ///
    /// # Panics
    /// If the cluster does not start.
    pub fn start_with(data: &Path, options: &[&str]) -> Up {
        let process = Up::spawn(data, options);
        Up::ready(process, data)
    }

    /// Starts a new cluster that keeps deleted files for a few seconds, not for an hour, if no policy keeps
    /// them.
    ///
    /// # Panics
    /// When it does not start.
    pub fn start_to_collect(data: &Path) -> Up {
        Up::start_to_collect_after(data, 6)
    }

    /// Like `start_to_collect`, with a grace period of `seconds`, which must be at most an hour.
    ///
    /// # Panics
    /// If the cluster does not start.
    pub fn start_to_collect_after(data: &Path, seconds: u64) -> Up {
        Up::start_to_collect_with(data, seconds, &["--collect-interval", "200ms", "--garbage-interval", "1s"])
    }

    /// Like `start_to_collect_after`, with other options. Without options, the collector scans and catches up
    /// at the default pace.
    ///
    /// # Panics
    /// If the cluster does not start.
    pub fn start_to_collect_with(data: &Path, seconds: u64, options: &[&str]) -> Up {
        let mut command = Up::command(data, options);
        Up::ready(Process::spawn("up", command.env(GRACE_SECONDS, seconds.to_string())), data)
    }

    /// Starts a new cluster that another user runs.
    ///
    /// # Panics
    /// When it does not start.
    pub fn start_by(user: &OtherUser) -> Up {
        let data = user.home().join("data");
        let mut command = program_in(Some(user.home()), "eggsctl");
        command.arg("up").arg("--data").arg(&data).args(["--listen", "127.0.0.1:0"]);
        user.runs(&mut command);
        Up::ready(Process::spawn("up", &mut command), &data)
    }

    /// Starts it without waiting for anything.
    pub fn spawn(data: &Path, options: &[&str]) -> Process {
        Process::spawn("up", &mut Up::command(data, options))
    }

    /// Returns the command that starts the cluster.
    pub fn command(data: &Path, options: &[&str]) -> Command {
        Up::command_of(program("eggsctl"), data, options)
    }

    /// Like `command`, but based on a given command, which may use another `eggsctl` or environment.
    pub fn command_of(mut command: Command, data: &Path, options: &[&str]) -> Command {
        let first = reserve_ports(Ipv4Addr::LOCALHOST, HOSTS_MAX).to_string();
        command.arg("up").arg("--data").arg(data).args(["--listen", &first]).args(options);
        command
    }

    /// Waits until the cluster is ready.
    ///
    /// # Panics
    /// If it does not become ready.
    pub fn ready(process: Process, data: &Path) -> Up {
        Up::ready_within(process, data, TOO_LONG)
    }

    /// Like `ready`, for a start that may take up to `limit`.
    ///
    /// # Panics
    /// If the cluster does not become ready.
    pub fn ready_within(process: Process, data: &Path, limit: Duration) -> Up {
        process.wait_for("ready", limit, |line| line.starts_with("ready in ").then_some(()));
        let address = process.wait_for("address", TOO_LONG, |line| {
            let address =
                line.trim_start().strip_prefix("dashboard")?.trim_start().strip_prefix("http://")?;
            address.trim_end_matches('/').parse().ok()
        });
        Up { process, address, data: data.to_owned() }
    }

    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// The id of its process.
    pub fn id(&self) -> u32 {
        self.process.id()
    }

    pub fn data(&self) -> &Path {
        &self.data
    }

    pub fn process(&mut self) -> &mut Process {
        &mut self.process
    }

    pub fn ctl(&self) -> Ctl {
        Ctl::new(self.address)
    }

    /// Connects a client.
    ///
    /// # Panics
    /// If the cluster is unreachable.
    pub async fn client(&self) -> Client {
        Client::connect(Options::new(self.address.to_string())).await.expect("connect")
    }

    /// Connects a client that has the cluster secret, as a janitor does.
    ///
    /// # Panics
    /// If the secret is unreadable, or the cluster is unreachable.
    pub async fn client_with_secret(&self) -> Client {
        let secret = Secret::load(&self.data.join("secret")).expect("read the secret");
        let secret = Some(ClusterSecret::new(secret.to_bytes()));
        Client::connect(Options { secret, ..Options::new(self.address.to_string()) }).await.expect("connect")
    }

    /// Kills the cluster with SIGKILL.
    pub fn kill(mut self) {
        self.process.kill();
    }

    /// Stops the cluster gracefully with SIGTERM.
    ///
    /// # Panics
    /// If it does not exit with code 0.
    pub fn stop(mut self) {
        self.process.stop();
    }
}
