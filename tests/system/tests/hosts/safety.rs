//! Checks that a cluster of three hosts really survives the losses that `status` says it can.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use eggs_client::CreateOptions;
use eggs_tests::{
    Ctl, Hosts, HostsConfig, PARTS, Process, Up, assert_same_tree, bytes, get, json, program, run, runtime,
    scratch, seed, sized, until,
};

const LIMIT: Duration = Duration::from_secs(180);
/// Number of files in the tree that is stored repeatedly.
const TREE: u64 = 200;

fn janitor(hosts: &Hosts) -> Process {
    let mut command = program("eggs-janitor");
    command.args([
        "--listen",
        "127.0.0.1:0",
        "--shuckle",
        &hosts.shuckles().join(","),
        "--scrub-period",
        "0s",
    ]);
    Process::spawn("janitor", command.arg("--secret-file").arg(hosts.secret()))
}

fn can_lose(ctl: &Ctl) -> String {
    ctl.ok("status --json").json()["can_lose"]["text"].as_str().unwrap().to_owned()
}

/// Asserts that one host, but no device, may be lost. A test's hosts all share one device.
fn assert_a_host_may_fail(ctl: &Ctl) {
    let said = &ctl.ok("status --json").json()["can_lose"];
    assert_eq!([&said["hosts"], &said["disks"], &said["devices"]], [1, 2, 0], "{said}");
    assert!(said["text"].as_str().unwrap().starts_with("any 1 host, but no device; all "), "{said}");
}

fn wait(ctl: &Ctl) {
    let _ = run(&mut ctl.command(["status", "--wait"]), b"", 10 * LIMIT).code(0);
}

/// Stores `count` files. Every tenth file has blocks, and every hundredth has six blocks.
fn store(ctl: &Ctl, folder: &Path, count: u64) {
    let size = |n: u64| {
        if n.is_multiple_of(100) {
            70_000
        } else if n.is_multiple_of(10) {
            5000
        } else {
            100
        }
    };
    let trees = (count / TREE).clamp(1, 100);
    for n in 0..trees * TREE {
        let tree = folder.join(format!("old/{}", n / TREE));
        fs::create_dir_all(&tree).unwrap();
        fs::write(tree.join(n.to_string()), bytes(size(n), n)).unwrap();
    }
    for copy in 0..count.div_ceil(trees * TREE) {
        let _ = run(&mut ctl.command(["put", "-r", "old", &format!("/old-{copy}")]), b"", 10 * LIMIT).code(0);
    }
}

/// Returns the number of file and span requests that the shards of these hosts have served.
fn asked(hosts: &Hosts, which: &[usize]) -> u64 {
    let pages = which.iter().map(|&host| get(hosts.address(host, "shard"), "/metrics").body);
    let counts = |line: &&str| {
        line.starts_with("eggs_shard_request_seconds_count")
            && ["\"get_spans\"", "\"list_files\"", "\"list_under_spread\""].iter().any(|op| line.contains(op))
    };
    let number = |line: &str| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap();
    pages.map(|page| page.lines().filter(counts).map(number).sum::<u64>()).sum()
}

/// Returns the total CPU time of the processes, in clock ticks.
fn cpu(processes: &[u32]) -> u64 {
    let ticks = |process: &u32| {
        let stat = fs::read_to_string(format!("/proc/{process}/stat")).unwrap();
        let fields = stat.rsplit_once(") ").unwrap().1.split(' ');
        fields.skip(11).take(2).map(|ticks| ticks.parse::<u64>().unwrap()).sum::<u64>()
    };
    processes.iter().map(ticks).sum()
}

/// `EGGS_TEST_FILES` sets the number of files stored beforehand, and `EGGS_TEST_SECONDS` how long the cluster
/// stays idle.
#[test]
fn next_host_may_stop_after_status_wait_returns() {
    seed();
    let folder = scratch();
    let source = folder.path().join("source");
    fs::create_dir(&source).unwrap();
    (0..20).for_each(|n| fs::write(source.join(n.to_string()), bytes(200 << 10, n)).unwrap());
    let mut hosts = Hosts::start(&folder.path().join("cluster"), HostsConfig::new(3));
    let ctl = hosts.ctl().in_folder(folder.path());
    let files = sized("EGGS_TEST_FILES", TREE);
    let idle = sized("EGGS_TEST_SECONDS", 3);
    store(&ctl, folder.path(), files);
    let mut first = janitor(&hosts);
    wait(&ctl);
    assert_a_host_may_fail(&ctl);

    let all = (0..3).flat_map(|host| PARTS.map(|part| (host, part)));
    let all: Vec<u32> = all.map(|(host, part)| hosts.process(host, part).id()).chain([first.id()]).collect();
    let before = cpu(&all);
    std::thread::sleep(Duration::from_secs(idle));
    println!("{files} files, idle for {idle} s: {} ms of CPU in all processes", 10 * (cpu(&all) - before));
    assert_eq!(asked(&hosts, &[0, 1, 2]), 0, "crowded spans that cannot move are not read");
    first.kill();

    hosts.stop_host(2);
    until("the host is missed", LIMIT, || can_lose(&ctl).starts_with("no host").then_some(()));
    let _ = ctl.run(["put", "-r", "source", "/data"]).code(0);
    let may_stop = |host: &str, code| ctl.run(["host", "may-stop", host]).code(code).text();
    assert!(may_stop(&hosts.name(0), 1).contains(&format!("wait for replicas on {}", hosts.name(2))));
    may_stop(&hosts.name(2), 0);
    may_stop("nobody", 2);
    let removal = ctl.run(["host", "may-remove", &hosts.name(2), "nobody"]).code(1).text();
    assert!(removal.contains("--disks\nnobody is not a member"), "{removal}");
    hosts.launch_host(2);
    let exposed = format!("20 files would be lost with {}, 20 with {}", hosts.name(0), hosts.name(1));
    until("the exposed files are the only problem", LIMIT, || {
        let status = ctl.ok("status --json").json();
        let is_all = status["problems"].as_array().unwrap().iter().all(|text| {
            ["exposed: ", "the janitor "].iter().any(|start| text.as_str().unwrap().starts_with(start))
        });
        let said = status["can_lose"]["text"].as_str().unwrap();
        let is_said = said.starts_with(&format!("no host and no device; {exposed}; all "));
        (is_all && is_said && status["can_lose"]["disks"] == 2).then_some(())
    });
    assert!(ctl.run(["status", "--check"]).code(1).text().contains(&format!("exposed: {exposed}")));
    assert!(ctl.run(["doctor"]).code(1).text().contains(&exposed));
    may_stop(&hosts.name(0), 1);
    assert!(ctl.ok("stat /data/0").text().contains(" exposed ("));
    assert_eq!(json(hosts.address(0, "shuckle"), "/api/v1/status")["can_lose"]["exposed"][0]["files"], 20);

    // Repeat with janitors already running when the host returns. The janitors divide the files between them.
    hosts.stop_host(2);
    until("the host is missed", LIMIT, || can_lose(&ctl).starts_with("no host").then_some(()));
    // This file stays open, and its writer pauses after three spans.
    ctl.ok("mkdir /open");
    ctl.ok("policy set /open span=64K:4+2");
    let runtime = runtime();
    let contents = bytes((192 << 10) + 1, 20);
    let client = runtime.block_on(hosts.client());
    let mut open = runtime.block_on(client.create("/open/file", &CreateOptions::default())).unwrap();
    runtime.block_on(open.write(&contents)).unwrap();
    until("its spans count", LIMIT, || can_lose(&ctl).contains("21 files would be lost").then_some(()));
    let _janitors = [janitor(&hosts), janitor(&hosts)];
    let back = Instant::now();
    hosts.launch_host(2);
    wait(&ctl);
    println!("{files} files: safe {:.1?} after the host was started", back.elapsed());
    assert!(asked(&hosts, &[0, 1, 2]) > 0);
    let _ = ctl.run(["host", "may-stop", &hosts.name(0), "--wait"]).code(0);
    assert_a_host_may_fail(&ctl);
    assert!(ctl.ok("stat /data/0").text().contains(" crowded ("));

    hosts.stop_host(0);
    runtime.block_on(open.finish()).unwrap();
    assert!(ctl.ok("cat /open/file").stdout == contents);
    let _ = ctl.run(["get", "-r", "/data", "back"]).code(0);
    assert_same_tree(&source, &folder.path().join("back"));
}

#[test]
fn a_host_may_be_removed_once_it_is_drained_with_its_disks() {
    let folder = scratch();
    let mut hosts = Hosts::start(folder.path(), HostsConfig { replicas: 1, ..HostsConfig::new(2) });
    let ctl = hosts.ctl();
    let name = hosts.name(1);
    let contents = bytes(200 << 10, 1);
    let _janitor = janitor(&hosts);
    ctl.ok("policy set / span=64K:mirror2");
    let _ = ctl.run_with(["put", "-", "/f"], &contents).code(0);
    let may_remove = |code| ctl.run(["host", "may-remove", &name]).code(code).text();
    let _ = ctl.run(["host", "drain", &name]).code(0);
    assert!(may_remove(1).contains("must not be removed: 3 disks are not drained"));
    let _ = run(&mut ctl.command(["host", "drain", &name, "--disks"]), b"", LIMIT).code(0);
    may_remove(0);
    hosts.stop_host(1);
    assert!(ctl.run(["cat", "/f"]).code(0).stdout == contents);
    let _ = ctl.run(["verify", "/f"]).code(0);
}

#[test]
fn status_suggests_restoring_a_backup_from_another_device() {
    let folder = scratch();
    let memory = tempfile::tempdir_in("/dev/shm").unwrap();
    let disks = ["a", "b", "c"].map(|name| format!("--disk={}/{name}", memory.path().display()));
    let up = Up::start_with(&folder.path().join("data"), &disks.each_ref().map(String::as_str));
    let ctl = up.ctl();
    ctl.run_with(["put", "-", "/f"], &bytes(5000, 1)).ok();
    let said = "no host and no device; 3 disks share one device; if the metadata's device is lost, restore from the backup taken ";
    until("a backup counts", LIMIT, || can_lose(&ctl).starts_with(said).then_some(()));
    wait(&ctl);
    up.stop();
}
