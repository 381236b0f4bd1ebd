//! The network of the hosts: a namespace for each of them, and one for the clients.
//!
//! ```text
//!   host 1       host 2       host 3      clients
//!  10.78.0.1    10.78.0.2    10.78.0.3    10.78.0.4      a namespace each
//!    │   │        │   │        │   │        │   │
//!  eth0 slow    eth0 slow    eth0 slow    eth0 slow
//!    └───│────────┴───│── bridge ──│────────┘   │        veth pairs, in a namespace of their own
//!        └────────────┴────────────┴────────────┘        with a delay: TUN devices, and a thread that connects them
//! ```
//!
//! Needs root and `ip` (iproute2). A run that was killed with SIGKILL leaves its namespaces and daemons behind; the next one removes them.

use std::fs::File;
use std::net::Ipv4Addr;
use std::os::fd::AsFd as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rustix::process::{Pid, Signal, kill_process};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use super::slow::{DEVICE, SlowCable, open_device};

pub const HOSTS: usize = 3;
/// The clients are in the last one.
const PLACES: usize = HOSTS + 1;
const NETWORK: Ipv4Addr = Ipv4Addr::new(10, 78, 0, 0);
/// Where `ip netns` keeps the names.
const NAMESPACES: &str = "/run/netns";
/// All names begin with this and the process that has made them.
const NAMES: &str = "eggs-bench-";
/// Packets that wait in a TUN device while the thread is busy. More are lost.
const QUEUE: usize = 4096;

/// How many networks this process has made.
static MADE: AtomicU32 = AtomicU32::new(0);

/// Namespaces that are removed when it is dropped.
pub struct Network {
    prefix: String,
    cable: Option<SlowCable>,
}

impl Network {
    pub fn new() -> Result<Network> {
        remove_abandoned()?;
        let prefix = format!("{NAMES}{}-{}-", std::process::id(), MADE.fetch_add(1, Ordering::Relaxed));
        let network = Network { prefix, cable: None };
        network.build().context("no network namespaces: they need root and iproute2")?;
        Ok(network)
    }

    fn build(&self) -> Result<()> {
        let hub = format!("{}hub", self.prefix);
        ip(&format!("netns add {hub}"))?;
        ip(&format!("-n {hub} link add bridge type bridge stp_state 0 forward_delay 0"))?;
        ip(&format!("-n {hub} link set bridge up"))?;
        for place in 0..PLACES {
            let name = self.place(place);
            ip(&format!("netns add {name}"))?;
            ip(&format!("-n {hub} link add port-{place} type veth peer name eth0 netns {name}"))?;
            ip(&format!("-n {hub} link set port-{place} master bridge up"))?;
            ip(&format!("-n {name} address add {}/24 dev eth0", address(place)))?;
            ip(&format!("-n {name} link set lo up"))?;
            ip(&format!("-n {name} link set eth0 up"))?;
        }
        Ok(())
    }

    fn place(&self, place: usize) -> String {
        format!("{}{place}", self.prefix)
    }

    /// The namespace of the clients.
    pub fn clients(&self) -> String {
        self.place(HOSTS)
    }

    /// Runs `run` in the namespace of a host, from 0.
    pub fn on_host<T: Send>(&self, host: usize, run: impl FnOnce() -> Result<T> + Send) -> Result<T> {
        inside(&self.place(host), run)
    }

    /// From now on every packet needs this time, also on connections that are open.
    pub fn delay(&mut self, delay: Duration) -> Result<()> {
        // The routes of the devices go with them. Then those of the bridge are used again.
        self.cable = None;
        if delay.is_zero() {
            return Ok(());
        }
        let mut devices = Vec::new();
        for place in 0..PLACES {
            let name = self.place(place);
            devices.push(inside(&name, || open_device().context("cannot make a TUN device"))?);
            ip(&format!("-n {name} link set {DEVICE} txqueuelen {QUEUE} up"))?;
            // The route of the bridge is for /24, and the kernel prefers the longer prefix.
            ip(&format!("-n {name} route add {NETWORK}/25 dev {DEVICE} src {}", address(place)))?;
        }
        self.cable = Some(SlowCable::start(devices, NETWORK, delay));
        Ok(())
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        self.cable = None;
        for name in namespaces().iter().filter(|name| name.starts_with(&self.prefix)) {
            if let Err(error) = ip(&format!("netns delete {name}")) {
                eprintln!("{error:#}");
            }
        }
    }
}

/// The address of a host, from 0.
pub fn address(place: usize) -> Ipv4Addr {
    Ipv4Addr::from_bits(NETWORK.to_bits() + place as u32 + 1)
}

/// Runs `run` on a thread in a namespace. Threads and programs that it starts are there, too.
pub fn inside<T: Send>(namespace: &str, run: impl FnOnce() -> Result<T> + Send) -> Result<T> {
    let run = || -> Result<T> {
        let file = File::open(Path::new(NAMESPACES).join(namespace)).context("no such namespace")?;
        move_into_link_name_space(file.as_fd(), Some(LinkNameSpaceType::Network))?;
        run()
    };
    std::thread::scope(|scope| match scope.spawn(run).join() {
        Ok(result) => result,
        Err(panic) => std::panic::resume_unwind(panic),
    })
}

/// Runs `ip` with these words, and returns what it prints.
fn ip(words: &str) -> Result<String> {
    let output = Command::new("ip").args(words.split(' ')).stdin(Stdio::null()).output();
    let output = output.context("cannot run ip")?;
    ensure!(output.status.success(), "ip {words}: {}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

fn namespaces() -> Vec<String> {
    let files = std::fs::read_dir(NAMESPACES).into_iter().flatten().flatten();
    files.map(|file| file.file_name().to_string_lossy().into_owned()).collect()
}

/// The id of the process that has made a namespace. `None`: it is not of this suite.
fn process_of(namespace: &str) -> Option<&str> {
    namespace.strip_prefix(NAMES)?.split('-').next()
}

/// Removes the namespaces of runs that were killed, and ends the daemons in them.
fn remove_abandoned() -> Result<()> {
    for name in namespaces() {
        let Some(process) = process_of(&name) else { continue };
        if Path::new("/proc").join(process).exists() {
            continue;
        }
        for daemon in ip(&format!("netns pids {name}"))?.lines() {
            if let Some(daemon) = daemon.parse().ok().and_then(Pid::from_raw) {
                // It may have ended by itself.
                kill_process(daemon, Signal::KILL).ok();
            }
        }
        ip(&format!("netns delete {name}"))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_namespaces_of_this_suite_are_removed() {
        assert_eq!(process_of("eggs-bench-17-0-hub"), Some("17"));
        assert_eq!(process_of("eggs-bench-17"), Some("17"));
        assert_eq!(process_of("eggs-test-17-0-hub"), None);
    }

    #[test]
    fn addresses_begin_with_one() {
        assert_eq!(address(0), Ipv4Addr::new(10, 78, 0, 1));
        assert_eq!(address(HOSTS), Ipv4Addr::new(10, 78, 0, 4));
    }
}
