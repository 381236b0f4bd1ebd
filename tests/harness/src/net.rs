//! Simulated hosts with their own addresses on this machine: network namespaces on one bridge, and ways to
//! partition them.
//!
//! ```text
//!   host 1        host 2        host 3       client
//!  10.77.0.1     10.77.0.2     10.77.0.3    10.77.0.100     a namespace each, eth0
//!      │             │             │             │          veth pairs
//!      h1            h2            h3            c
//!      └─────────────┴── bridge ───┴─────────────┘          a namespace: the cables and the switch
//! ```
//!
//! Classic BPF filters of `tc` drop packets at the bridge's ports, so the loss is silent: no carrier is lost
//! and no connection is reset. Needs root and `ip`/`tc` (iproute2).

use std::net::Ipv4Addr;
use std::os::fd::AsFd as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use rustix::process::{Pid, Signal, kill_process};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use tokio::runtime::{Builder, Runtime};

use crate::{Home, Tap};

const CLIENT: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 100);
const NAMES: &str = "eggs-test-";

/// A set of network namespaces that are removed on drop.
#[derive(Debug)]
pub struct Network {
    /// Prefix of the namespaces' names, unique to this run.
    prefix: String,
    hosts: usize,
}

/// How a host is partitioned.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cut {
    /// All traffic is dropped in both directions.
    Off,
    /// The host receives nothing from other hosts, but they still receive its packets. Client traffic is
    /// unaffected.
    Deaf,
    /// Other hosts receive nothing from the host, but it still receives their packets. Client traffic is
    /// unaffected.
    Mute,
}

/// How packets from one source to a host are blocked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Loss {
    /// All packets are dropped silently, so no connection works in either direction.
    Dropped,
    /// Connections to the host's services fail immediately. The host can still open its own connections.
    Refused,
}

impl Network {
    /// # Panics
    /// When this process may not make network namespaces.
    pub fn new(hosts: usize) -> Network {
        let network = Network::without_filters(hosts).expect("network namespaces");
        network.prepare_filters().expect("packet filters");
        network
    }

    /// A network that cannot drop packets, and so spends no time on filters. For benchmarks.
    ///
    /// # Errors
    /// When this process may not make network namespaces.
    pub fn without_filters(hosts: usize) -> Result<Network, String> {
        remove_abandoned();
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let number = COUNT.fetch_add(1, Ordering::Relaxed);
        let network = Network { prefix: format!("{NAMES}{}-{number}", std::process::id()), hosts };
        network.build()?;
        Ok(network)
    }

    fn build(&self) -> Result<(), String> {
        let hub = self.hub();
        ip(&["netns", "add", &hub])?;
        ip(&["-n", &hub, "link", "add", "bridge", "type", "bridge", "stp_state", "0", "forward_delay", "0"])?;
        ip(&["-n", &hub, "link", "set", "bridge", "up"])?;
        let hosts = (0..self.hosts).map(|host| (self.host(host), self.address(host), port(host)));
        for (name, address, port) in hosts.chain([(self.client(), CLIENT, "c".to_owned())]) {
            ip(&["netns", "add", &name])?;
            ip(&["-n", &hub, "link", "add", &port, "type", "veth", "peer", "name", "eth0", "netns", &name])?;
            ip(&["-n", &hub, "link", "set", &port, "master", "bridge", "up"])?;
            ip(&["-n", &name, "address", "add", &format!("{address}/24"), "dev", "eth0"])?;
            ip(&["-n", &name, "link", "set", "lo", "up"])?;
            ip(&["-n", &name, "link", "set", "eth0", "up"])?;
        }
        Ok(())
    }

    fn prepare_filters(&self) -> Result<(), String> {
        for host in 0..self.hosts {
            tc(&["-n", &self.hub(), "qdisc", "add", "dev", &port(host), "clsact"])?;
        }
        // Check early that packets can be dropped.
        self.drop_packets(0, "ingress", &everything())?;
        self.try_heal(0)
    }

    fn hub(&self) -> String {
        format!("{}-hub", self.prefix)
    }

    fn host(&self, host: usize) -> String {
        format!("{}-h{}", self.prefix, host + 1)
    }

    fn client(&self) -> String {
        format!("{}-client", self.prefix)
    }

    /// Returns the address of a host. Hosts are numbered from 0.
    pub fn address(&self, host: usize) -> Ipv4Addr {
        Ipv4Addr::new(10, 77, 0, u8::try_from(host + 1).expect("few hosts"))
    }

    /// Returns the address of the clients.
    pub fn client_address(&self) -> Ipv4Addr {
        CLIENT
    }

    /// Calls `run` in a host's namespace. Programs that it starts inherit the namespace.
    ///
    /// # Panics
    /// If `run` panics.
    pub fn on_host<T: Send>(&self, host: usize, run: impl FnOnce() -> T + Send) -> T {
        inside(&self.host(host), run)
    }

    /// Calls `run` in the clients' namespace.
    ///
    /// # Panics
    /// If `run` panics.
    pub fn on_client<T: Send>(&self, run: impl FnOnce() -> T + Send) -> T {
        inside(&self.client(), run)
    }

    /// Calls `run` in the bridge's namespace.
    ///
    /// # Panics
    /// If `run` panics.
    pub fn on_hub<T: Send>(&self, run: impl FnOnce() -> T + Send) -> T {
        inside(&self.hub(), run)
    }

    pub fn hosts(&self) -> usize {
        self.hosts
    }

    /// Gives a host's link this many Mbit/s in each direction, and a queue of 30 ms. `device` is the one
    /// through which it sends.
    ///
    /// # Panics
    /// When it cannot.
    pub fn limit(&self, host: usize, device: &str, mbit: f64) {
        for (name, device) in [(self.host(host), device), (self.hub(), &port(host))] {
            let words = format!(
                "-n {name} qdisc replace dev {device} root tbf rate {mbit}mbit burst 70kb latency 30ms"
            );
            tc(&words.split(' ').collect::<Vec<_>>()).expect("a limit");
        }
    }

    /// The bytes that a host has received. `None` stands for the clients.
    ///
    /// # Panics
    /// When the kernel does not say.
    pub fn received(&self, host: Option<usize>) -> u64 {
        let name = host.map_or_else(|| self.client(), |host| self.host(host));
        let table = inside(&name, || std::fs::read_to_string("/proc/thread-self/net/dev")).expect("counts");
        let count = table.split("eth0:").nth(1).and_then(|counts| counts.split_whitespace().next());
        count.and_then(|count| count.parse().ok()).expect("a count")
    }

    /// Creates a runtime whose threads are in the clients' namespace.
    ///
    /// # Panics
    /// If the system has no threads left.
    pub fn client_runtime(self: &Arc<Self>) -> Runtime {
        let network = Arc::clone(self);
        let enter = move || enter(&network.client());
        let mut builder = Builder::new_multi_thread();
        builder.worker_threads(2).enable_all().on_thread_start(enter).build().expect("runtime")
    }

    /// Starts searching all traffic for `words`.
    ///
    /// # Panics
    /// If this process may not capture packets.
    pub fn tap(&self, words: &[&str]) -> Tap {
        inside(&self.hub(), || Tap::new(words))
    }

    /// Drops packets until [`Network::heal`].
    ///
    /// # Panics
    /// When it cannot.
    pub fn cut(&self, host: usize, cut: Cut) {
        // The directions are relative to the bridge's port: ingress is what the host sends, and egress is
        // what it receives.
        let filters = match cut {
            Cut::Off => vec![("ingress", everything()), ("egress", everything())],
            Cut::Deaf => vec![("egress", unless_client(SOURCE))],
            Cut::Mute => vec![("ingress", unless_client(DESTINATION))],
        };
        for (side, filter) in filters {
            self.drop_packets(host, side, &filter).expect("a filter");
        }
    }

    /// Removes a host's packet filters.
    ///
    /// # Panics
    /// If they cannot be removed.
    pub fn heal(&self, host: usize) {
        self.try_heal(host).expect("filters removed");
    }

    /// Blocks traffic from host `from` to host `to`. `None` stands for the clients.
    ///
    /// # Panics
    /// If the filter cannot be added.
    pub fn separate(&self, from: Option<usize>, to: usize, loss: Loss) {
        let source = from.map_or(CLIENT, |host| self.address(host));
        let done = match loss {
            Loss::Dropped => self.drop_packets(to, "egress", &if_from(source)),
            Loss::Refused => self.rule("add", from, to),
        };
        done.expect("a filter");
    }

    /// Undoes [`Network::separate`].
    ///
    /// # Panics
    /// When it cannot.
    pub fn rejoin(&self, from: Option<usize>, to: usize, loss: Loss) {
        match loss {
            Loss::Dropped => self.heal(to),
            Loss::Refused => self.rule("del", from, to).expect("a rule removed"),
        }
    }

    fn rule(&self, change: &str, from: Option<usize>, to: usize) -> Result<(), String> {
        let name = from.map_or_else(|| self.client(), |host| self.host(host));
        let to = self.address(to).to_string();
        ip(&["-n", &name, "rule", change, "to", &to, "ipproto", "tcp", "dport", "5000-5099", "prohibit"])
    }

    fn drop_packets(&self, host: usize, side: &str, filter: &str) -> Result<(), String> {
        let hub = self.hub();
        let port = port(host);
        tc(&["-n", &hub, "filter", "add", "dev", &port, side, "bpf", "direct-action", "bytecode", filter])
    }

    fn try_heal(&self, host: usize) -> Result<(), String> {
        let hub = self.hub();
        let port = port(host);
        ["ingress", "egress"]
            .iter()
            .try_for_each(|side| tc(&["-n", &hub, "filter", "del", "dev", &port, side]))
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        remove(&self.prefix);
    }
}

/// The bridge's port of a host.
fn port(host: usize) -> String {
    format!("h{}", host + 1)
}

/// Offsets of the IPv4 source and destination addresses in an Ethernet frame.
pub(crate) const SOURCE: u32 = 26;
pub(crate) const DESTINATION: u32 = 30;

/// Classic BPF (number of instructions; code, jump if true, jump if false, operand): TC_ACT_SHOT for all.
fn everything() -> String {
    "1,6 0 0 2,".to_owned()
}

/// TC_ACT_SHOT for IPv4 packets whose address at `field` is not the clients'; the rest passes.
fn unless_client(field: u32) -> String {
    let client = u32::from(CLIENT);
    format!("6,40 0 0 12,21 0 3 2048,32 0 0 {field},21 1 0 {client},6 0 0 2,6 0 0 4294967295,")
}

/// TC_ACT_SHOT for IPv4 packets from `source`; the rest passes.
fn if_from(source: Ipv4Addr) -> String {
    let source = u32::from(source);
    format!("6,40 0 0 12,21 0 3 2048,32 0 0 {SOURCE},21 0 1 {source},6 0 0 2,6 0 0 4294967295,")
}

fn ip(arguments: &[&str]) -> Result<(), String> {
    command("ip", arguments).map(drop)
}

fn tc(arguments: &[&str]) -> Result<(), String> {
    command("tc", arguments).map(drop)
}

/// Runs a program, and returns what it prints.
fn command(program: &str, arguments: &[&str]) -> Result<String, String> {
    let output = Command::new(program).args(arguments).stdin(Stdio::null()).output();
    let output = output.map_err(|error| format!("{program}: {error}"))?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    let said = String::from_utf8_lossy(&output.stderr).trim().to_owned();
    Err(format!("{program} {}: {said}", arguments.join(" ")))
}

/// Moves this thread into a network namespace.
fn enter(namespace: &str) {
    let file = std::fs::File::open(Path::new("/run/netns").join(namespace)).expect("a namespace");
    move_into_link_name_space(file.as_fd(), Some(LinkNameSpaceType::Network)).expect("setns");
}

fn inside<T: Send>(namespace: &str, run: impl FnOnce() -> T + Send) -> T {
    let home = Home::current();
    let run = || {
        home.enter();
        enter(namespace);
        run()
    };
    std::thread::scope(|scope| match scope.spawn(run).join() {
        Ok(value) => value,
        Err(panic) => std::panic::resume_unwind(panic),
    })
}

fn namespaces() -> Vec<String> {
    let files = std::fs::read_dir("/run/netns").into_iter().flatten().flatten();
    files.map(|file| file.file_name().to_string_lossy().into_owned()).collect()
}

fn remove(prefix: &str) {
    for name in namespaces() {
        if name.strip_prefix(prefix).is_some_and(|rest| rest.starts_with('-')) {
            // This is best-effort cleanup, so errors are ignored.
            let _ = ip(&["netns", "delete", &name]);
        }
    }
}

/// Returns the id of the process that created a namespace, or `None` if the harness did not create it.
fn process_of(namespace: &str) -> Option<&str> {
    namespace.strip_prefix(NAMES)?.split('-').next()
}

/// Removes the namespaces of runs that were killed, and ends the daemons in them.
fn remove_abandoned() {
    for name in namespaces() {
        if process_of(&name).is_none_or(|process| Path::new("/proc").join(process).exists()) {
            continue;
        }
        // Errors are ignored, since another run may do the same at this moment.
        let daemons = command("ip", &["netns", "pids", &name]).unwrap_or_default();
        for daemon in daemons.lines().filter_map(|line| Pid::from_raw(line.parse().ok()?)) {
            let _ = kill_process(daemon, Signal::KILL);
        }
        let _ = ip(&["netns", "delete", &name]);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_namespaces_of_the_harness_are_removed() {
        assert_eq!(process_of("eggs-test-17-0-hub"), Some("17"));
        assert_eq!(process_of("other-17-0-hub"), None);
    }
}
