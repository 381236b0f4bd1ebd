//! Finds out whether a cluster that does not reply is absent, or only slow or still starting.

use std::fs;
use std::time::Duration;

use eggs_proto::address::is_local;
use tokio::net::TcpStream;
use tokio::time::timeout;

/// A port that has neither accepted nor refused a connection within this time counts as unknown.
const PROBE_TIME_MAX: Duration = Duration::from_millis(200);
/// Reading the command line of a process that is stuck in a mount can hang.
const SEARCH_TIME_MAX: Duration = Duration::from_millis(500);
/// The programs that run a registry or start one.
const DAEMONS: [&str; 2] = ["eggs-host", "eggs-shuckle"];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Presence {
    /// A program listens at one of the addresses.
    Listening,
    /// All addresses are on this machine, nothing listens there, and no cluster is starting.
    Absent,
    Unknown,
}

pub async fn presence(addresses: &[String]) -> Presence {
    let probe = |address| timeout(PROBE_TIME_MAX, TcpStream::connect(address));
    let probes = futures_util::future::join_all(addresses.iter().map(probe)).await;
    if probes.iter().any(|probe| matches!(probe, Ok(Ok(_)))) {
        return Presence::Listening;
    }
    if !addresses.iter().all(|address| is_local(address)) || probes.iter().any(Result::is_err) {
        return Presence::Unknown;
    }
    let ports: Vec<String> =
        addresses.iter().filter_map(|address| Some(format!(":{}", address.rsplit_once(':')?.1))).collect();
    let search = tokio::task::spawn_blocking(move || is_starting(&ports));
    if matches!(timeout(SEARCH_TIME_MAX, search).await, Ok(Ok(false))) {
        Presence::Absent
    } else {
        Presence::Unknown
    }
}

/// Returns whether a process runs that may soon listen at one of the `ports`, each of which begins with a colon.
fn is_starting(ports: &[String]) -> bool {
    let Ok(processes) = fs::read_dir("/proc") else { return true };
    processes.flatten().any(|process| {
        let read = |name| {
            String::from_utf8_lossy(&fs::read(process.path().join(name)).unwrap_or_default()).into_owned()
        };
        let program = read("comm");
        let program = program.trim_end();
        (program == "eggsctl" || DAEMONS.contains(&program)) && may_listen(program, &read("cmdline"), ports)
    })
}

fn may_listen(program: &str, command_line: &str, ports: &[String]) -> bool {
    let arguments = || command_line.split('\0');
    if program == "eggsctl" && !arguments().any(|argument| argument == "up" || argument == "chaos") {
        return false;
    }
    // A process that lacks `--listen` may take its address from a file or the environment.
    !arguments().any(|argument| argument.starts_with("--listen"))
        || arguments().any(|argument| ports.iter().any(|port| argument.ends_with(port)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_process_that_may_take_the_port_counts_as_a_starting_cluster() {
        let may = |program, line: &str| may_listen(program, &line.replace(' ', "\0"), &[":5000".to_owned()]);
        assert!(may("eggsctl", "eggsctl up --detach"));
        assert!(may("eggsctl", "eggsctl up --listen=0.0.0.0:5000"));
        assert!(may("eggs-host", "eggs-host --config /etc/eggsfs/host.toml"));
        assert!(!may("eggsctl", "eggsctl up --listen 127.0.0.1:15000"));
        assert!(!may("eggsctl", "eggsctl ls --shuckle 127.0.0.1:5000"));
    }
}
