//! Runs the manual's pages about multi-machine setups. Each example runs on the hosts that it names.

use std::collections::BTreeMap;

use eggs_tests::manual::{Example, examples};
use eggs_tests::{TOO_LONG, until};

use super::{Machine, Site};

type Machines = BTreeMap<&'static str, Machine>;

fn machines(site: &Site) -> Machines {
    let names = [("eggs1", 1), ("eggs2", 2), ("eggs3", 3)];
    BTreeMap::from(names.map(|(name, number)| (name, site.machine(name, number))))
}

fn follow(machines: &Machines, examples: Vec<Example>) {
    let mut invitations: Vec<String> = Vec::new();
    let mut logins: Vec<String> = Vec::new();
    for example in examples {
        assert!(!example.hosts.is_empty(), "{example}\nnames no host");
        for host in &example.hosts {
            // The machines share the root directory, but each has its own /srv.
            let mut command = example.command.replace("/disks/", "/srv/");
            if command.contains("LINE") {
                command = command.replace("LINE", &invitations.pop().expect("an invitation"));
            }
            if command.contains("LOGIN") {
                command = command.replace("LOGIN", &logins.pop().expect("a login"));
            }
            let outcome = machines[host.as_str()].run(&command);
            let output = outcome.text() + &outcome.stderr;
            example.check(outcome.code, &output);
            invitations.extend(words_starting("eggs-invite-", &output));
            logins.extend(words_starting("eggs-login-", &output));
        }
    }
}

fn words_starting(prefix: &str, text: &str) -> Vec<String> {
    text.split_whitespace().filter(|word| word.starts_with(prefix)).map(str::to_owned).collect()
}

#[test]
fn commands_in_the_home_server_guide_work() {
    let site = Site::new();
    let names = [("server", 1), ("laptop", 2)];
    let machines = BTreeMap::from(names.map(|(name, number)| (name, site.machine(name, number))));
    follow(&machines, examples("docs/start/home-server.md"));
    assert_eq!(machines["server"].ok("eggsctl cat /photos/beach.jpg | tail -1").trim(), "100000");
}

#[test]
fn commands_in_the_three_hosts_guide_work() {
    let site = Site::new();
    let machines = machines(&site);
    follow(&machines, examples("docs/start/three-hosts.md"));
    machines["eggs2"].ok("eggsctl verify /numbers /more");
}

#[test]
fn commands_in_the_guide_to_growing_a_cluster_work() {
    let site = Site::new();
    let machines = machines(&site);
    for machine in machines.values() {
        machine.ok("echo 10.77.0.1 eggs1 >> /etc/hosts");
    }
    let [first, second, third] = ["eggs1", "eggs2", "eggs3"].map(|name| &machines[name]);
    let disks = (0..6).map(|n| format!(" --disk /srv/{n}")).collect::<String>();
    first.ok(&format!("eggsctl up -d {disks}"));
    let sum = first.store();
    follow(&machines, examples("docs/operate/grow.md"));

    // After a power cut, the first host is back before the others.
    first.ok("eggsctl down");
    assert_eq!(second.ok("eggsctl cat /f | cksum"), sum);
    second.ok("systemctl stop eggsfs.target");
    third.ok("systemctl stop eggsfs.target");
    first.refused("eggsctl up -d --listen 127.0.0.1:5000", "--listen 0.0.0.0:5000 --advertise eggs1:5000");
    let said = first.ok("eggsctl up -d 2>&1");
    assert!(said.contains("is still waiting for its other hosts"), "{said}");
    assert!(!said.contains("EGGS_SHUCKLE"), "the login is of this cluster: {said}");
    second.ok("systemctl start eggsfs.target");
    assert_eq!(second.ok("eggsctl mkdir /d && eggsctl cat /f | cksum"), sum);

    // System services take over the first host's disks, as they would after the loss of its metadata.
    third.ok("systemctl start eggsfs.target && eggsctl status --wait --timeout 60s");
    first.ok("eggsctl down");
    until("it is missed", TOO_LONG, || second.ok("eggsctl status").contains("6 disks down").then_some(()));
    first.ok(&format!("eggsctl host replace host-1 $(eggsctl host invite) {disks}"));
    first.assert_whole(&sum, 10);
}

const HARD_DISKS: &str = "--disk /srv/0:HDD /srv/1:HDD /srv/2:HDD";

#[test]
fn commands_in_the_guide_to_hosts_without_systemd_work() {
    let site = Site::new();
    let machines = machines(&site);
    for machine in machines.values() {
        machine.ok(r"rmdir /run/systemd/system && printf '10.77.0.1 eggs1\n10.77.0.2 eggs2\n' >> /etc/hosts");
    }
    follow(&machines, examples("docs/operate/without-systemd.md"));
}

/// With one process, each change of the disks restarts the registry and the janitor too.
#[test]
fn commands_in_the_guide_to_larger_drives_work() {
    let site = Site::new();
    let machines = BTreeMap::from([("server", site.machine("server", 1))]);
    let server = &machines["server"];
    server.init(&format!("--replicas 1 --one-process {HARD_DISKS}"));
    let sum = server.store();
    let mut before = examples("docs/operate/larger-drive.md");
    let swap = before.iter().position(|example| example.command.starts_with("systemctl start")).unwrap();
    let after = before.split_off(swap);
    follow(&machines, before);
    server.ok("rm -r /srv/1 && mkdir /srv/1");
    follow(&machines, after);
    server.assert_whole(&sum, 3);
}

#[test]
fn commands_in_the_guide_to_restored_services_work() {
    let site = Site::new();
    let machines = BTreeMap::from([("server", site.machine("server", 1))]);
    let server = &machines["server"];
    server.ok(&format!("eggsctl up -d --data /srv/lost {HARD_DISKS}"));
    let sum = server.store();
    server.ok("eggsctl backup now && eggsctl down --data /srv/lost && rm -r /srv/lost");
    server
        .ok("eggsctl restore /srv/0 /srv/1 /srv/2 --data /srv/eggs --yes && eggsctl up -d --data /srv/eggs");
    follow(&machines, examples("docs/operate/restored-service.md"));
    server.ok("test -e /etc/systemd/system/multi-user.target.wants/eggs-host.service");
    server.assert_whole(&sum, 3);

    // After another loss of the metadata, the command that `restore` prints must fit this host's services.
    server.ok("eggsctl backup now && systemctl stop eggs-host.service && rm -r /var/lib/eggsfs/*");
    let said = server.ok(
        "eggsctl restore /srv/0 /srv/1 /srv/2 --data /var/lib/eggsfs --secret-file /srv/eggs/secret --yes",
    );
    server.ok(said.lines().find(|line| line.starts_with("  eggsctl host init")).unwrap());
    assert_eq!(server.ok("eggsctl cat /f | cksum"), sum);
}
