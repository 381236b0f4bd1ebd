//! Runs a mixed load on three hosts with separate addresses. In turn, each host is killed, cut off, made
//! unable to receive (deaf) and made unable to send (mute).
//!
//! Needs root and network namespaces. `EGGS_TEST_SECONDS` sets the minimum time for which faults are
//! injected. Every kind of fault occurs at least once, even if it is unset.

use std::sync::Arc;
use std::time::{Duration, Instant};

use eggs_tests::{Cut, Hosts, HostsConfig, Load, LoadOptions, Network, TOO_LONG, scratch, seed, until};

const HOSTS: usize = 3;
const CLIENTS: usize = 16;
/// Duration of a fault. Elections take a fraction of this time, and clients with short timeouts give up
/// within it.
const FAULT_DURATION: Duration = Duration::from_millis(2500);
const CALM: Duration = Duration::from_millis(700);
/// Number of shards per host whose leadership is transferred in one fault.
const TRANSFERS: usize = 20;

/// Limits on service interruptions for each kind of fault, in milliseconds: the goal, and a hard limit that
/// must hold even on a machine that is busy with other tests.
const GOALS: [(&str, u64, u64); 5] = [
    ("kill", 2000, 15_000),
    ("cut off", 2000, 15_000),
    ("deaf", 2000, 15_000),
    ("mute", 2000, 15_000),
    ("transfer", 200, 10_000),
];

#[derive(Debug, Clone, Copy)]
enum Fault {
    /// Kills all processes of the host with `kill -9`, then restarts them.
    Kill(usize),
    Network(usize, Cut),
    /// A planned leadership transfer. The value is the offset of the first shard to transfer.
    Transfer(usize),
}

/// The faults of one round, in order.
const ROUND: [Fault; 12] = [
    Fault::Kill(0),
    Fault::Transfer(0),
    Fault::Network(1, Cut::Off),
    Fault::Network(2, Cut::Deaf),
    Fault::Kill(1),
    Fault::Network(2, Cut::Off),
    Fault::Network(0, Cut::Mute),
    Fault::Kill(2),
    Fault::Network(0, Cut::Off),
    Fault::Transfer(20),
    Fault::Network(1, Cut::Deaf),
    Fault::Network(2, Cut::Mute),
];
/// Number of faults after which every kind has occurred and every host has been killed.
const MIN_FAULTS: usize = 8;

impl Fault {
    fn name(self) -> String {
        let (kind, host) = match self {
            Fault::Kill(host) => ("kill", host),
            Fault::Network(host, Cut::Off) => ("cut off", host),
            Fault::Network(host, Cut::Deaf) => ("deaf", host),
            Fault::Network(host, Cut::Mute) => ("mute", host),
            Fault::Transfer(_) => return "transfer".to_owned(),
        };
        format!("{kind}: host-{}", host + 1)
    }
}

fn seconds() -> u64 {
    match std::env::var("EGGS_TEST_SECONDS") {
        Ok(text) => text.parse().expect("EGGS_TEST_SECONDS is a number"),
        Err(_) => 0,
    }
}

#[test]
fn requests_are_answered_in_time_while_hosts_are_killed_and_cut_off() {
    seed();
    let network = Network::new(HOSTS);
    let network = Arc::new(network);
    let folder = scratch();
    let config = HostsConfig { network: Some(Arc::clone(&network)), ..HostsConfig::new(HOSTS) };
    let mut hosts = Hosts::start(folder.path(), config);
    let runtime = network.client_runtime();
    let shuckle = hosts.shuckles();
    let root = "/load".to_owned();
    let options = LoadOptions { shuckle, clients: CLIENTS, root, login: None };
    let load = Load::start(&runtime, &options);
    std::thread::sleep(CALM);

    let until = Instant::now() + Duration::from_secs(seconds());
    for (count, fault) in ROUND.into_iter().cycle().enumerate() {
        if count >= MIN_FAULTS && Instant::now() > until {
            break;
        }
        run(&mut hosts, &network, &load, fault);
    }
    let report = load.finish(&runtime);
    println!("\n{}", report.table());
    println!("{} operations answered, {} of unknown outcome", report.acknowledged, report.unknown);
    for (kind, goal, _) in GOALS {
        let Some(longest) = report.longest(kind) else { continue };
        let verdict = if longest < Duration::from_millis(goal) { "met" } else { "missed" };
        println!("{kind}: longest {} ms, goal {goal} ms: {verdict}", longest.as_millis());
    }
    report.assert_right();
    let (fsck, status) = network.on_client(|| {
        let ctl = hosts.ctl();
        (ctl.assert_clean(), ctl.ok("status --json").json())
    });
    println!("{fsck}\n{}", status["health"]);
    assert!(report.acknowledged > 500, "hardly a load: {} operations", report.acknowledged);
    for (kind, _, limit) in GOALS {
        let longest = report.longest(kind).unwrap_or_default();
        assert!(longest < Duration::from_millis(limit), "{kind}: {longest:?} without an answer");
    }
}

fn run(hosts: &mut Hosts, network: &Network, load: &Load, fault: Fault) {
    println!("{}", fault.name());
    load.phase(fault.name());
    match fault {
        Fault::Kill(host) => {
            hosts.kill_host(host);
            assert_progress_during(load, fault);
            load.phase(format!("back after {}", fault.name()));
            hosts.launch_host(host);
        }
        Fault::Network(host, cut) => {
            network.cut(host, cut);
            assert_progress_during(load, fault);
            load.phase(format!("back after {}", fault.name()));
            network.heal(host);
        }
        Fault::Transfer(offset) => {
            transfer(hosts, offset);
            load.phase("calm");
        }
    }
    // Wait for recovery, because the cluster cannot tolerate two offline hosts.
    hosts.wait_until_whole();
    load.phase("calm");
    std::thread::sleep(CALM);
}

/// Lets the fault last for `FAULT_DURATION`, and checks that some clients get replies during it.
fn assert_progress_during(load: &Load, fault: Fault) {
    let begun = Instant::now();
    std::thread::sleep(FAULT_DURATION / 2);
    let before = load.acknowledged();
    until(&format!("answers during {}", fault.name()), TOO_LONG, || {
        (load.acknowledged() > before + CLIENTS as u64).then_some(())
    });
    std::thread::sleep(FAULT_DURATION.saturating_sub(begun.elapsed()));
}

/// Rotates leadership: each host transfers some of the shards that it leads to the next host. No host ends up
/// with more than its share, so no shard is moved back.
fn transfer(hosts: &Hosts, offset: usize) {
    hosts.on_client(|| {
        let ctl = hosts.ctl();
        let status = ctl.ok("status --json").json();
        let leads = status["shards"]["hosts"].as_array().expect("hosts").clone();
        for host in 0..HOSTS {
            let from = hosts.name(host);
            let to = hosts.name((host + 1) % HOSTS);
            let led = leads.iter().find(|leads| leads["host"] == from.as_str());
            let led = led.and_then(|leads| leads["shards"].as_str()).unwrap_or_default().split(',');
            let some: Vec<&str> =
                led.filter(|text| text.parse::<u8>().is_ok()).skip(offset).take(TRANSFERS).collect();
            // A host that was offline may not lead any shard yet.
            if !some.is_empty() {
                ctl.ok(&format!("shard transfer-leader --no-wait {} {to}", some.join(",")));
            }
        }
    });
    std::thread::sleep(FAULT_DURATION / 2);
}
