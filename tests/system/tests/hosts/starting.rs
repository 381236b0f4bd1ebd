//! Tests of daemon startup: from the systemd units, in any order, on addresses that other hosts can reach,
//! and with a low limit on open files.

use std::fs;
use std::net::TcpListener;
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::process::Command;

use eggs_tests::{
    Ctl, Daemons, Hosts, HostsConfig, Network, Process, TOO_LONG, bytes, program, reserve_port, run, scratch,
    until, write_private,
};
use rustix::process::{Pid, Resource, Rlimit, Signal, prlimit};

/// The daemons, ordered so that each starts before the services it depends on. Shuckle comes last.
const DAEMONS: [&str; 5] = ["janitor", "blockd", "crossdir", "shard", "shuckle"];

/// A systemd unit: its program's arguments and the settings that its settings file recommends.
struct Unit {
    name: &'static str,
    flags: Vec<String>,
    settings: String,
}

impl Unit {
    fn read(name: &'static str) -> Unit {
        let file = eggs_tests::checkout().join(format!("deploy/systemd/eggs-{name}.service"));
        let text = fs::read_to_string(file).unwrap();
        let exec = text.lines().find_map(|line| line.strip_prefix("ExecStart=")).unwrap();
        let mut words = exec.split_whitespace().map(str::to_owned);
        assert_eq!(words.next().unwrap(), format!("/usr/bin/eggs-{name}"));
        for directive in ["TimeoutStartSec=infinity", "TimeoutStopSec=10min", "StartLimitIntervalSec=0"] {
            assert!(text.lines().any(|line| line == directive), "{name}: no {directive}");
        }
        let file = eggs_tests::checkout().join(format!("deploy/settings/{name}.toml"));
        let text = fs::read_to_string(file).unwrap();
        // Recommended settings are comments that begin with a key; prose does not.
        let is_setting = |line: &&str| {
            line.split_once(" = ")
                .is_some_and(|(key, _)| key.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'-'))
        };
        let settings = text.lines().filter_map(|line| line.strip_prefix("# ")).filter(is_setting);
        let settings: String = settings.map(|line| format!("{line}\n")).collect();
        assert!(!settings.is_empty());
        Unit { name, flags: words.collect(), settings }
    }

    /// Starts the unit, with the files that systemd and an administrator would provide in `folder`. Returns
    /// once the daemon reports that it is ready.
    fn start(&self, settings: &str, folder: &Path) -> Process {
        let config = folder.join(format!("{}.toml", self.name));
        let settings = settings.replace("/etc/eggsfs", &folder.display().to_string());
        fs::write(&config, settings.replace("/disks", &folder.join("disks").display().to_string())).unwrap();
        let mut command = program(&format!("eggs-{}", self.name));
        for flag in &self.flags {
            let flag = flag.replace("%S/eggsfs", &folder.display().to_string());
            command.arg(flag.replace("/etc/eggsfs", &folder.display().to_string()));
        }
        let socket = folder.join(format!("{}.notify", self.name));
        let notified = UnixDatagram::bind(&socket).unwrap();
        notified.set_read_timeout(Some(TOO_LONG)).unwrap();
        let process = Process::spawn(self.name, command.env("NOTIFY_SOCKET", &socket));
        let mut said = [0; 64];
        let length = notified.recv(&mut said);
        let length = length.unwrap_or_else(|error| panic!("{}: {error}: {}", self.name, process.said()));
        assert_eq!(&said[..length], b"READY=1", "{}", self.name);
        process
    }
}

/// Creates a host's folder, containing the shared cluster secret.
fn folder_with_secret(folder: &Path) {
    fs::create_dir_all(folder).unwrap();
    let secret = folder.join("secret");
    fs::write(&secret, "5e55104e".repeat(8)).unwrap();
    fs::set_permissions(&secret, std::os::unix::fs::PermissionsExt::from_mode(0o600)).unwrap();
}

fn healthy_and_useful(ctl: &Ctl) {
    until("a cluster that is well", TOO_LONG, || {
        (ctl.run(["status", "--check"]).code == Some(0)).then_some(())
    });
    ctl.run_with(["put", "-", "/f"], &bytes(300_000, 1)).ok();
    assert!(ctl.ok("cat /f").stdout == bytes(300_000, 1));
}

#[test]
fn systemd_units_with_recommended_settings_form_a_cluster_in_any_order() {
    let network = Network::new(3);
    let folder = scratch();
    let names = ["eggs1", "eggs2", "eggs3"];
    let mut running = Vec::new();
    for name in DAEMONS {
        let unit = Unit::read(name);
        for (host, own) in names.iter().enumerate() {
            let folder = folder.path().join(own);
            folder_with_secret(&folder);
            let settings = unit.settings.replace("advertise = \"eggs1", &format!("advertise = \"{own}"));
            let settings = (0..3).fold(format!("host = \"{own}\"\n{settings}"), |settings, other| {
                settings.replace(&format!("{}:", names[other]), &format!("{}:", network.address(other)))
            });
            running.push(network.on_host(host, || unit.start(&settings, &folder)));
        }
    }
    // The settings files recommend a closed cluster. On its own hosts the cluster accepts our requests,
    // because we are the user who runs the services.
    let login = folder.path().join("login");
    network.on_host(0, || {
        let ctl = Ctl::new("10.77.0.1:5000").with_secret(folder.path().join("eggs1/secret"));
        healthy_and_useful(&ctl);
        write_private(&login, &ctl.add_user("tester", "writer"));
        write_private(&folder.path().join("s3.login"), &ctl.ok("user add gateway --gateway").text());
    });
    // Start a gateway on another machine. It refuses requests without a key.
    network.on_client(|| {
        let tool = |words: &str| {
            let words = words.split(' ').collect::<Vec<_>>();
            run(Command::new(words[0]).args(&words[1..]).current_dir(folder.path()), b"", TOO_LONG).code(0)
        };
        tool("openssl req -x509 -newkey rsa:2048 -noenc -subj /CN=localhost -keyout s3.key -out s3.crt");
        let unit = Unit::read("s3");
        running.push(unit.start(&unit.settings, folder.path()));
        let answer = tool("curl --noproxy * --cacert s3.crt https://localhost:9000/bucket/key").text();
        assert!(answer.contains("<Code>AccessDenied</Code>"), "{answer}");
    });
    let ctl = Ctl::new("10.77.0.3:5000,10.77.0.1:5000");
    network.on_client(|| healthy_and_useful(&ctl.with_login(&login)));
    for process in &mut running {
        process.signal(Signal::TERM);
    }
    for process in &mut running {
        assert_eq!(process.wait(TOO_LONG).code(), Some(0), "{}", process.said());
    }
}

#[test]
fn single_machine_units_only_need_disks_configured() {
    let network = Network::new(1);
    let folder = scratch();
    folder_with_secret(folder.path());
    network.on_host(0, || {
        let disks: String = (0..6).map(|n| format!("\"/disks/{n}:FLASH\", ")).collect();
        let _running = DAEMONS.map(|name| {
            let settings = if name == "blockd" { format!("disk = [{disks}]\n") } else { String::new() };
            Unit::read(name).start(&settings, folder.path())
        });
        healthy_and_useful(&Ctl::new("127.0.0.1:5000"));
    });
}

/// Builds the command that runs a daemon with the given arguments on a host of the network.
fn on_host(host: usize, name: &str, folder: &Path, words: &[&str]) -> Command {
    let mut command = program(&format!("eggs-{name}"));
    command
        .args(words)
        .arg("--secret-file")
        .arg(folder.join("secret"))
        .arg("--host")
        .arg(format!("host-{host}"));
    match name {
        "blockd" => {
            for n in 0..6 {
                command.arg("--disk").arg(format!("{}/disk-{host}-{n}:FLASH", folder.display()));
            }
        }
        "janitor" => {}
        _ => _ = command.arg("--data").arg(folder.join(format!("{name}-{host}"))),
    }
    command
}

#[test]
fn daemon_refuses_to_start_on_unreachable_address() {
    let network = Network::new(2);
    let folder = scratch();
    let start = |host: usize, name: &'static str, words: &[&str]| {
        let mut command = on_host(host, name, folder.path(), words);
        network.on_host(host, || Process::spawn(name, &mut command))
    };
    let refused = |name: &str, words: &[&str], say: &[&str]| {
        let mut command = on_host(1, name, folder.path(), words);
        let _ = network.on_host(1, || run(&mut command, b"", TOO_LONG)).refused(say);
    };
    let mut running = vec![start(0, "shuckle", &["--listen", "10.77.0.1:5000"])];
    until("a secret", TOO_LONG, || folder.path().join("secret").exists().then_some(()));
    let shuckle = ["--shuckle", "10.77.0.1:5000"];
    for (name, port) in [("shard", "5001"), ("crossdir", "5002"), ("blockd", "5003")] {
        let own = format!("--listen 10.77.0.2:{port}");
        refused(name, &shuckle, &[&format!("127.0.0.1:{port}"), "10.77.0.1:5000", &own]);
        let own = format!("--advertise 10.77.0.2:{port}");
        let all = format!("0.0.0.0:{port}");
        refused(
            name,
            &[&shuckle[..], &["--listen", &all, "--advertise", "localhost:9"]].concat(),
            &["localhost:9", &own],
        );
        // The daemon is given an address to advertise, but no address to listen on.
        let told = format!("10.77.0.2:{port}");
        refused(name, &[&shuckle[..], &["--advertise", &told]].concat(), &[&format!("--listen {told}")]);
    }
    refused("shuckle", &["--peers", "10.77.0.1:5000,127.0.0.1:5000"], &["--listen 10.77.0.2:5000"]);
    assert!(!folder.path().join("disk-1-0").exists());

    // Follow the advice in the error messages. The janitor needs no address, because no service connects to
    // it.
    for (name, listen) in
        [("shard", "10.77.0.2:5001"), ("crossdir", "10.77.0.2:5002"), ("blockd", "10.77.0.2:5003")]
    {
        running.push(start(1, name, &[&shuckle[..], &["--listen", listen]].concat()));
    }
    running.push(start(1, "janitor", &shuckle));
    let ctl = Ctl::new("10.77.0.1:5000");
    network.on_client(|| healthy_and_useful(&ctl));
}

#[test]
fn loopback_hosts_count_as_one_machine() {
    let folder = scratch();
    let hosts = Hosts::start(folder.path(), HostsConfig::new(3));
    hosts.ctl().ok("mkdir /d");
}

/// Prevents a process from opening any more files, and returns its previous limit.
fn open_nothing(process: &mut Process) -> Rlimit {
    let pid = Pid::from_raw(i32::try_from(process.id()).unwrap());
    prlimit(pid, Resource::Nofile, Rlimit { current: Some(3), maximum: limits(process).maximum }).unwrap()
}

fn limits(process: &Process) -> Rlimit {
    let text = fs::read_to_string(format!("/proc/{}/limits", process.id())).unwrap();
    let line = text.lines().find(|line| line.starts_with("Max open files")).unwrap();
    let mut numbers = line.split_whitespace().skip(3).map(|number| number.parse().ok());
    Rlimit { current: numbers.next().unwrap(), maximum: numbers.next().unwrap() }
}

#[test]
fn running_out_of_file_descriptors_does_not_fail_a_disk() {
    let folder = scratch();
    let mut daemons = Daemons::start(folder.path());
    let ctl = daemons.ctl();
    for name in Daemons::names() {
        let Rlimit { current, maximum } = limits(daemons.process(name));
        assert_eq!(current, maximum, "{name} takes what it may");
    }
    ctl.run_with(["put", "-", "/f"], &bytes(300_000, 1)).ok();
    let before = open_nothing(daemons.process("blockd-a"));
    let heard = |since: u64| {
        let disks = ctl.ok("disk ls --json").json();
        let disks = disks.as_array().unwrap();
        assert!(disks.iter().all(|disk| disk["flags"] == serde_json::json!([])), "{disks:?}");
        disks.iter().map(|disk| disk["last_seen_ns"].as_u64().unwrap()).min().filter(|&seen| seen > since)
    };
    // The block service probes its disks and sends their heartbeats once per second.
    let mut seen = heard(0).unwrap();
    for _ in 0..4 {
        seen = until("another heartbeat of all disks", TOO_LONG, || heard(seen + 1_000_000_000));
    }
    let process = daemons.process("blockd-a");
    process.wait_for("a word about it", TOO_LONG, |line| line.contains("cannot be checked").then_some(()));
    let pid = Pid::from_raw(i32::try_from(process.id()).unwrap());
    prlimit(pid, Resource::Nofile, before).unwrap();
    ctl.run_with(["put", "-", "/g"], &bytes(300_000, 2)).ok();
    assert!(ctl.ok("cat /f").stdout == bytes(300_000, 1));
    assert!(ctl.ok("cat /g").stdout == bytes(300_000, 2));
    daemons.wait_until_healthy();
}

#[test]
fn connection_flood_leaves_file_descriptors_for_disks() {
    let folder = scratch();
    let mut daemons = Daemons::start(folder.path());
    daemons.stop("blockd-a");
    // Set a low hard limit, which the daemon cannot raise.
    let command = daemons.command("blockd-a");
    let mut limited = Command::new("sh");
    limited
        .args(["-c", "ulimit -n 128; exec \"$0\" \"$@\""])
        .arg(command.get_program())
        .args(command.get_args());
    let limited = Process::spawn("blockd-a", &mut limited);
    let address = daemons.address("blockd-a");
    until("it listens", TOO_LONG, || std::net::TcpStream::connect(address).ok());
    let crowd: Vec<_> = (0..300).filter_map(|_| std::net::TcpStream::connect(address).ok()).collect();
    let open = || fs::read_dir(format!("/proc/{}/fd", limited.id())).unwrap().count();
    until("half of its files are connections", TOO_LONG, || (open() > 64).then_some(()));
    assert!(open() < 120, "{}", open());
    drop(crowd);
    daemons.wait_until_healthy();
    daemons.ctl().run_with(["put", "-", "/f"], &bytes(3_000_000, 1)).ok();
    assert!(daemons.ctl().ok("cat /f").stdout == bytes(3_000_000, 1));
}

/// The first message must come early and state the timeout, so that users know how long to wait.
#[test]
fn unreachable_cluster_is_reported_before_the_timeout() {
    // This listener accepts connections and never replies, like a cluster that is short of CPU.
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let silent = listener.local_addr().unwrap();
    for (address, advice) in
        [(reserve_port(), "`eggsctl up` starts one"), (silent, "is slow or still starting")]
    {
        let mut command = program("eggsctl");
        // The message is due within a second, so it comes before the command gives up.
        command.args(["ls", "--timeout", "5s", "/"]).env("EGGS_SHUCKLE", address.to_string());
        let ls = Process::spawn("ls", &mut command);
        let message = ls.wait_for("a message", TOO_LONG, |line| Some(line.to_owned()));
        for part in [&address.to_string(), advice, "trying for 5 s"] {
            assert!(message.contains(part), "no '{part}' in: {message}");
        }
    }
}
