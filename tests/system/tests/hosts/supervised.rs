//! Tests of the ways in which systemd and users terminate a service: the watchdog, a second signal, and the
//! abort after a panic.

use std::fs::File;
use std::net::SocketAddr;
use std::os::unix::net::UnixDatagram;
use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use eggs_tests::{
    Connection, Daemons, Hosts, HostsConfig, Process, SlowDisk, TOO_LONG, Up, bytes, program, run, scratch,
    until,
};
use rustix::process::Signal;

const IS_STUCK: &str = "making no progress";

/// Mock of systemd's side of the watchdog. Like systemd it reads continuously, because the socket holds only
/// ten messages and a daemon would otherwise block while reporting readiness.
struct Supervisor(Arc<AtomicUsize>);

impl Supervisor {
    /// Starts a program with a watchdog of a fifth of a second.
    fn spawn(socket: &Path, command: &mut Command) -> (Supervisor, Process) {
        let listener = UnixDatagram::bind(socket).unwrap();
        let fed = Arc::new(AtomicUsize::new(0));
        let supervisor = Supervisor(Arc::clone(&fed));
        std::thread::spawn(move || {
            let mut said = [0; 64];
            while let Ok(length) = listener.recv(&mut said) {
                fed.fetch_add(usize::from(&said[..length] == b"WATCHDOG=1"), Ordering::Relaxed);
            }
        });
        command.env("NOTIFY_SOCKET", socket).env("WATCHDOG_USEC", "200000").env_remove("WATCHDOG_PID");
        (supervisor, Process::spawn("supervised", command))
    }

    /// Returns how many times the watchdog was fed since the last call.
    fn take(&self) -> usize {
        self.0.swap(0, Ordering::Relaxed)
    }

    /// Waits until the watchdog has been fed for several more periods.
    fn is_fed(&self) {
        self.take();
        let mut fed = 0;
        until("the watchdog is fed", TOO_LONG, || {
            fed += self.take();
            (fed >= 12).then_some(())
        });
    }
}

#[test]
fn services_that_wait_for_others_feed_the_watchdog() {
    let folder = scratch();
    let mut daemons = Daemons::start(folder.path());
    Daemons::names().into_iter().rev().for_each(|name| daemons.kill(name));
    // The registry comes last. Without it, a block service with new disks does not even finish starting.
    for name in ["janitor", "blockd-a", "blockd-new", "crossdir", "shard", "shuckle"] {
        let socket = folder.path().join(format!("{name}.notify"));
        let (supervisor, _process) = Supervisor::spawn(&socket, &mut daemons.command(name));
        supervisor.is_fed();
        let unit = format!("deploy/systemd/eggs-{}.service", name.split('-').next().unwrap());
        let unit = std::fs::read_to_string(eggs_tests::checkout().join(unit)).unwrap();
        assert!(unit.contains("\nWatchdogSec="), "{name}");
    }
}

#[test]
fn a_store_without_a_quorum_feeds_the_watchdog() {
    let folder = scratch();
    let mut hosts = Hosts::start(folder.path(), HostsConfig::new(3));
    hosts.kill_all();
    let mut command = program("eggs-shard");
    command.args(["--host", &hosts.name(0), "--shuckle", &hosts.shuckles().join(",")]);
    command.args(["--listen", &hosts.address(0, "shard").to_string()]);
    command.arg("--secret-file").arg(hosts.secret()).arg("--data").arg(hosts.data(0, "shard"));
    let (supervisor, shard) = Supervisor::spawn(&folder.path().join("notify"), &mut command);
    shard.wait_for("its start", TOO_LONG, |line| line.contains("listening").then_some(()));
    supervisor.is_fed();
}

/// DA-9. The thread hangs in a write to a file system that is frozen.
#[test]
fn a_hung_consensus_thread_starves_the_watchdog() {
    let folder = scratch();
    let mut daemons = Daemons::start(folder.path());
    daemons.stop("shard");
    let data = daemons.data("shard");
    let moved = folder.path().join("moved");
    std::fs::rename(&data, &moved).unwrap();
    let mut disk = SlowDisk::mount(&data, 1 << 30);
    run(Command::new("cp").arg("-aT").arg(&moved).arg(&data), b"", TOO_LONG).ok();
    let (supervisor, shard) = Supervisor::spawn(&folder.path().join("notify"), &mut daemons.command("shard"));
    daemons.ctl().ok("mkdir /before");

    disk.slow_down("20", "0");
    let writer = daemons.ctl();
    let complaints = || shard.said().matches(IS_STUCK).count();
    // Each watchdog check either feeds the watchdog or logs a complaint.
    until("the watchdog starves", TOO_LONG, || {
        supervisor.take();
        let before = complaints();
        writer.run_with(["put", "--timeout", "1s", "-", "/f"], b"a");
        (supervisor.take() == 0 && complaints() > before + 4).then_some(())
    });
    assert!(shard.said().contains("shard-consensus"), "{}", shard.said());
    disk.speed_up();
    supervisor.is_fed();
}

#[test]
fn a_hung_disk_does_not_starve_the_watchdog() {
    let folder = scratch();
    let daemons = Daemons::start(folder.path());
    let mut disk = SlowDisk::mount(&folder.path().join("blockd-slow"), 1 << 30);
    let socket = folder.path().join("notify");
    let (supervisor, blockd) = Supervisor::spawn(&socket, &mut daemons.command("blockd-slow"));
    blockd.wait_for("its registration", TOO_LONG, |line| line.contains("registered").then_some(()));
    disk.slow_down("20", "0");
    let local = folder.path().join("local");
    std::fs::write(&local, bytes(300_000, 1)).unwrap();
    let put = || Process::spawn("put", daemons.ctl().command(["put"]).arg(&local).arg("/f"));
    let mut putting = put();
    until("a write hangs", TOO_LONG, || {
        if !putting.is_running() {
            putting = put();
        }
        has_frozen_thread(&blockd).then_some(())
    });
    supervisor.is_fed();
    disk.speed_up();
}

fn has_frozen_thread(process: &Process) -> bool {
    let threads = std::fs::read_dir(format!("/proc/{}/task", process.id())).unwrap();
    threads.flatten().any(|thread| {
        std::fs::read_to_string(thread.path().join("stat")).is_ok_and(|stat| stat.contains(") D "))
    })
}

/// Sends two signals to a process while an open request keeps it from draining, and checks that the second
/// one terminates it.
fn ends_at_the_second_signal(process: &mut Process, address: SocketAddr, signals: [Signal; 2]) {
    let mut connection = Connection::open(address);
    let path = "/eggs.v1.RegistryService/Call";
    connection.begin(path).expect("sent");
    // Once a later request has been answered, the server has also received the first one.
    let later = connection.post(path, &[]).expect("sent");
    connection.answer(later, TOO_LONG).expect("an answer");
    process.signal(signals[0]);
    process.wait_for("the first signal", TOO_LONG, |line| line.contains("stopping").then_some(()));
    process.signal(signals[1]);
    assert_eq!(process.wait(TOO_LONG).code(), Some(130), "{}", process.said());
}

#[test]
fn second_signal_terminates_service_immediately() {
    let folder = scratch();
    let mut daemons = Daemons::start(folder.path());
    let shuckle = daemons.shuckle();
    daemons.ctl().run_with(["put", "-", "/f"], &bytes(100_000, 1)).ok();
    ends_at_the_second_signal(daemons.process("shuckle"), shuckle, [Signal::TERM, Signal::INT]);
    daemons.launch("shuckle");
    assert!(daemons.ctl().ok("cat /f").stdout == bytes(100_000, 1));
}

#[test]
fn second_signal_terminates_eggsctl_up_immediately() {
    let folder = scratch();
    let data = folder.path().join("data");
    let mut up = Up::start(&data);
    let address = up.address();
    up.ctl().run_with(["put", "-", "/f"], &bytes(100_000, 1)).ok();
    ends_at_the_second_signal(up.process(), address, [Signal::INT, Signal::INT]);
    let again = Up::start(&data);
    assert!(again.ctl().ok("cat /f").stdout == bytes(100_000, 1));
    again.stop();
}

/// DA-4. Rust panics if it cannot write a message to standard error, here the one about too few disks.
#[test]
fn panic_aborts_eggsctl_up() {
    let folder = scratch();
    let mut command = program("eggsctl");
    command.current_dir(folder.path()).args([
        "up",
        "--listen",
        "127.0.0.1:0",
        "--disks",
        "1",
        "--data",
        "data",
    ]);
    let full = File::options().write(true).open("/dev/full").unwrap();
    let mut up = command.stdout(Stdio::null()).stderr(full).spawn().unwrap();
    let log = folder.path().join("data/log/eggsctl.log");
    let status = until("it ends", TOO_LONG, || up.try_wait().unwrap());
    assert_eq!(status.signal(), Some(Signal::ABORT.as_raw()), "{status}");
    assert!(std::fs::read_to_string(log).unwrap().contains("panic, aborting"));
}
