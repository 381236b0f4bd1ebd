//! Tests that locks apply across mounts, and that a lock holder reads what earlier holders wrote under the
//! lock (MT-14). The test programs are in `locks.py`.

use std::fs;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use eggs_tests::{
    Cut, Hosts, HostsConfig, MountedDirectory, Network, Process, TOO_LONG, Up, checkout, rng, rounds, run,
    scratch, until,
};
use rand::RngExt as _;
use rustix::process::Signal;

/// Mount options with which no lock expires while a test runs.
const LONG_LOCK_TTL: &[&str] = &["--lock-ttl", "10min", "--meta-ttl", "1h"];
const SHORT_LOCK_TTL: &[&str] = &["--lock-ttl", "3s"];

fn python<'a>(function: &str, mounts: impl IntoIterator<Item = &'a MountedDirectory>) -> Command {
    let mut command = Command::new("python3");
    command.arg(checkout().join("tests/system/tests/root/mount/locks.py")).arg(function);
    command.args(mounts.into_iter().map(MountedDirectory::path));
    command
}

fn with_mounts<const N: usize>(options: [&[&str]; N], test: impl FnOnce(&Up, [MountedDirectory; N])) {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let mount =
        |n: usize| MountedDirectory::start(up.address(), &folder.path().join(n.to_string()), options[n]);
    test(&up, std::array::from_fn(mount));
    up.ctl().assert_clean();
    up.stop();
}

fn passes<const N: usize>(function: &str) {
    with_mounts([LONG_LOCK_TTL; N], |_, mounts| {
        run(&mut python(function, &mounts), b"", 3 * TOO_LONG).ok();
        mounts.into_iter().for_each(MountedDirectory::stop);
    });
}

/// Runs a shell script in a mount and returns its exit code.
fn shell(mount: &MountedDirectory, script: &str) -> Option<i32> {
    let script = format!("cd \"$0\" && {script}");
    run(Command::new("sh").args(["-c", &script]).arg(mount.path()), b"", TOO_LONG).code
}

fn holder(command: &mut Command) -> Process {
    let holder = Process::spawn("holder", command);
    holder.wait_for("the lock", TOO_LONG, |line| (line == "locked").then_some(()));
    holder
}

#[test]
fn locks_conflict_and_are_released_as_on_a_single_host() {
    passes::<2>("rules");
}

#[test]
fn lock_holder_sees_changes_of_previous_holder() {
    passes::<2>("freshness");
}

#[test]
fn lock_holder_sees_replaced_directories_and_keeps_unchanged_ones() {
    passes::<2>("directories");
}

/// The mount is made to ignore `FUSE_HAS_EXPIRE_ONLY`, because even Debian 12's kernel now supports it.
#[test]
fn lock_holders_see_changes_without_fuse_expire_only() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl().with_variables(&[("EGGS_TEST_NO_EXPIRE_ONLY", "1".to_owned())]);
    let mounts = ["0", "1"]
        .map(|name| MountedDirectory::start_by(&ctl, &folder.path().join(name), "/", LONG_LOCK_TTL));
    for function in ["directories", "bind_mounts", "freshness"] {
        run(&mut python(function, &mounts), b"", 3 * TOO_LONG).ok();
    }
    mounts.into_iter().for_each(MountedDirectory::stop);
    up.stop();
}

#[test]
fn every_read_method_sees_whole_file_under_lock() {
    passes::<2>("ways_to_read");
}

#[test]
fn request_for_free_lock_is_interrupted_only_by_fatal_signal() {
    let folder = scratch();
    let mut up = Up::start(&folder.path().join("data"));
    let mount = MountedDirectory::start(up.address(), &folder.path().join("m"), &["--grace", "10min"]);
    run(&mut python("signals", [&mount]), b"", TOO_LONG).ok();
    let mut program = Process::spawn("program", &mut python("killed_while_trying", [&mount]));
    program.wait_for("the open", TOO_LONG, |line| (line == "ready").then_some(()));
    up.process().hold();
    program.signal(Signal::USR1);
    assert_eq!(program.wait(TOO_LONG).code(), None);
    up.process().signal(Signal::CONT);
    mount.stop();
    up.stop();
}

#[test]
fn three_mounts_increment_counter_under_lock() {
    passes::<3>("counters");
}

#[test]
fn sqlite_database_in_wal_mode_is_used_by_one_mount_at_a_time() {
    passes::<2>("wal");
}

#[test]
fn waiters_can_be_interrupted_and_killed_holder_releases_lock() {
    with_mounts([LONG_LOCK_TTL, LONG_LOCK_TTL, &["--locks", "host"]], |_, [one, other, apart]| {
        let mut holder = holder(&mut python("hold", [&one]));
        for mount in [&one, &other] {
            assert_eq!(shell(mount, "flock -n f true"), Some(1));
            assert_eq!(shell(mount, "flock -w 0.3 f true"), Some(1));
            assert_eq!(shell(mount, "timeout -s INT 0.3 flock f true"), Some(124));
        }
        assert_eq!(shell(&apart, "flock -n f true"), Some(0));
        holder.kill();
        assert_eq!(shell(&other, "flock f grep held f"), Some(0));
        // This mount still has the range lock cached when it stops.
        other.stop();
        assert_eq!(shell(&one, "flock f true"), Some(0));
    });
}

#[test]
fn flock_conflicts_with_eggsctl_lock() {
    with_mounts([LONG_LOCK_TTL], |up, [mount]| {
        let ctl = up.ctl();
        let file = mount.path().join("f");
        let inside = ctl.run(["lock", "/f", "--", "flock", "-n", "-E", "42", file.to_str().unwrap(), "true"]);
        assert_eq!(inside.code, Some(42));
        let mut holder = holder(&mut python("hold", [&mount]));
        assert_eq!(ctl.run(["lock", "--wait", "0", "/f", "--", "echo", "ran"]).text(), "");
        holder.kill();
        ctl.ok("lock /f -- true");
        assert_eq!(ctl.ok("cat /f").text(), "held");
    });
}

#[test]
fn a_stopped_mount_loses_its_lock_and_stores_nothing_more() {
    with_mounts([SHORT_LOCK_TTL, LONG_LOCK_TTL], |up, [mut one, other]| {
        fs::write(other.path().join("f"), "none").unwrap();
        let mut holder = holder(&mut python("hold", [&one]));
        one.process().hold();
        assert_eq!(shell(&other, "flock f sh -c 'printf next > f'"), Some(0));
        holder.signal(Signal::USR1);
        one.process().signal(Signal::CONT);
        assert!(holder.wait(TOO_LONG).success(), "{}", holder.said());
        until("a new lock", TOO_LONG, || (shell(&one, "flock f grep next f") == Some(0)).then_some(()));
        one.stop();
        assert_eq!(up.ctl().ok("cat /f").text(), "next");
    });
}

fn commits(writer: &Process) -> Vec<String> {
    writer.said().lines().filter_map(|line| Some(line.split_once("committed ")?.1.to_owned())).collect()
}

/// Commits to one database from two mounts. In each round, one mount is offline until the other has made
/// progress without it.
fn commit_through(mut mounts: [MountedDirectory; 2], set_away: impl Fn(usize, &mut MountedDirectory, bool)) {
    let mut writers = mounts.each_ref().map(|mount| Process::spawn("sqlite", &mut python("commit", [mount])));
    let goes_on = |writer: &Process| {
        let before = commits(writer).len();
        until("more commits", 2 * TOO_LONG, || (commits(writer).len() > before + 1).then_some(()));
    };
    let mut rng = rng("faults");
    for host in (0..2).cycle().take(rounds(2) as usize) {
        goes_on(&writers[host]);
        std::thread::sleep(Duration::from_millis(rng.random_range(0..150)));
        set_away(host, &mut mounts[host], true);
        goes_on(&writers[1 - host]);
        set_away(host, &mut mounts[host], false);
    }
    for writer in &mut writers {
        goes_on(writer);
        writer.signal(Signal::TERM);
        assert!(writer.wait(TOO_LONG).success(), "{}", writer.said());
    }
    for mount in mounts {
        let kept = run(&mut python("marks", [&mount]), b"", TOO_LONG).ok().text();
        let lost: Vec<String> =
            writers.iter().flat_map(commits).filter(|mark| !kept.contains(mark)).collect();
        assert!(lost.is_empty(), "acknowledged and lost: {lost:?}");
    }
}

#[test]
fn sqlite_keeps_every_commit_while_mounts_are_stopped() {
    with_mounts([SHORT_LOCK_TTL; 2], |_, mounts| {
        commit_through(mounts, |_, mount, is_away| {
            mount.process().signal(if is_away { Signal::STOP } else { Signal::CONT });
        });
    });
}

#[test]
fn sqlite_keeps_every_commit_through_partitions() {
    let network = Arc::new(Network::new(3));
    let folder = scratch();
    let config = HostsConfig { network: Some(Arc::clone(&network)), ..HostsConfig::new(1) };
    let cluster = Hosts::start(folder.path(), config);
    network.on_client(|| cluster.ctl().ok("policy set / span=4K:inline,64M:mirror2"));
    let shuckle = cluster.address(0, "shuckle");
    let mounts = [1, 2].map(|host| {
        network.on_host(host, || {
            MountedDirectory::start(shuckle, &folder.path().join(host.to_string()), SHORT_LOCK_TTL)
        })
    });
    commit_through(
        mounts,
        |host, _, is_away| if is_away { network.cut(host + 1, Cut::Off) } else { network.heal(host + 1) },
    );
}
