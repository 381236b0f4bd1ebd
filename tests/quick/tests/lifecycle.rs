//! Tests starting, refusing to start, stopping and restarting a cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::time::Duration;

use eggs_proto::{InodeId, InodeType, ShardId};
use eggs_tests::{
    Ctl, Outcome, Process, TOO_LONG, Up, bytes, listing, program, remove_folder, run, scratch, until,
};
use rustix::process::{Pid, Signal, kill_process};

/// A listing of everything in a folder, keyed by path.
type Files = BTreeMap<Vec<u8>, String>;

/// Runs `eggsctl up` until it exits, typically to check that it refuses to start.
fn up(data: &Path, options: &[&str]) -> Outcome {
    let mut command = program("eggsctl");
    command.arg("up").arg("--data").arg(data).args(options);
    if !options.contains(&"--listen") {
        command.args(["--listen", "127.0.0.1:0"]);
    }
    run(&mut command, b"", TOO_LONG)
}

/// Asserts that `up` fails with a one-line error and leaves the folder byte-for-byte unchanged.
fn refused_untouched(data: &Path, options: &[&str], words: &[&str]) {
    let before = existing(data);
    let outcome = up(data, options).refused(words);
    assert!(outcome.stdout.is_empty(), "{outcome:?}");
    assert_same(before.as_ref(), existing(data).as_ref(), &outcome.stderr);
}

/// Works like `assert_eq`, but prints only the entries that differ.
fn assert_same(left: Option<&Files>, right: Option<&Files>, what: &str) {
    let entries = |files: Option<&Files>| -> BTreeSet<(String, String)> {
        let shown =
            |(path, what): (&Vec<u8>, &String)| (String::from_utf8_lossy(path).into_owned(), what.clone());
        files.into_iter().flatten().map(shown).collect()
    };
    let left_entries = entries(left);
    let right_entries = entries(right);
    let differ: Vec<_> = left_entries.symmetric_difference(&right_entries).collect();
    assert!(differ.is_empty() && left.is_some() == right.is_some(), "{what}: {differ:#?}");
}

fn existing(folder: &Path) -> Option<Files> {
    folder.exists().then(|| listing(folder))
}

/// Creates a cluster that contains one file, stops it, and returns its ID.
fn stopped_cluster(data: &Path) -> String {
    let up = Up::start(data);
    up.ctl().ok("create-test-file /hello");
    let id = up.ctl().ok("status --json").json()["cluster_id"].as_str().unwrap().to_owned();
    up.stop();
    id
}

#[test]
fn up_refuses_a_directory_in_use() {
    let folder = scratch();
    let data = folder.path().join("data");
    let mut first = Up::start(&data);
    // Pause the first process, so that any change must come from the second.
    first.process().hold();
    let id = first.process().id().to_string();
    refused_untouched(&data, &[], &["in use", &id, &data.display().to_string()]);
    refused_untouched(&data, &["--detach"], &["in use"]);
    first.process().signal(Signal::CONT);
    first.ctl().ok("create-test-file /hello");
    first.stop();
}

#[test]
fn up_refuses_a_port_in_use() {
    let folder = scratch();
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let options = ["--listen", address.as_str()];
    refused_untouched(&folder.path().join("new"), &options, &[&address, "in use"]);
    assert!(!folder.path().join("new").exists());
    let data = folder.path().join("data");
    stopped_cluster(&data);
    let before = without_locks(&data);
    up(&data, &options).refused(&[&address, "in use"]);
    assert_same(Some(&before), Some(&without_locks(&data)), "refused");
    Up::start(&data).stop();
}

/// Lists `data` without its `LOCK` files. A `LOCK` file holds the ID of the last process that opened it, even
/// if that process refused to start.
fn without_locks(data: &Path) -> Files {
    let mut found = listing(data);
    found.retain(|path, _| !path.ends_with(b"LOCK"));
    found
}

#[test]
fn up_refuses_a_directory_with_unrelated_files() {
    let folder = scratch();
    let data = folder.path().join("photos");
    fs::create_dir_all(data.join("holiday")).unwrap();
    fs::write(data.join("holiday/one.jpg"), "jpg").unwrap();
    refused_untouched(&data, &[], &["photos", "holiday"]);
    fs::write(data.join("FORMAT"), "something else\n").unwrap();
    refused_untouched(&data, &[], &["FORMAT"]);
    let file = folder.path().join("file");
    fs::write(&file, "").unwrap();
    let outcome = up(&file, &[]).refused(&["not a directory"]);
    assert!(outcome.stderr.contains("file"));
    assert_eq!(fs::read(&file).unwrap(), b"");
    // An existing empty directory is accepted.
    fs::create_dir(folder.path().join("empty")).unwrap();
    Up::start(&folder.path().join("empty")).stop();
}

#[test]
fn up_refuses_unsupported_format_versions() {
    let folder = scratch();
    let data = folder.path().join("data");
    stopped_cluster(&data);
    let format = fs::read_to_string(data.join("FORMAT")).unwrap();
    assert!(format.starts_with("eggsfs 2\n"), "{format}");
    // A later version may add more lines after the first.
    for newer in [format.replacen("eggsfs 2", "eggsfs 8", 1), "eggsfs 999\nand more\n".to_owned()] {
        fs::write(data.join("FORMAT"), newer).unwrap();
        refused_untouched(&data, &[], &["format", "newer"]);
    }
    // Format 1 predates replication.
    fs::write(data.join("FORMAT"), format.replacen("eggsfs 2", "eggsfs 1", 1)).unwrap();
    refused_untouched(&data, &[], &["format 1", "before replication"]);
    let damaged = format.replacen("kind", "kinb", 1);
    fs::write(data.join("FORMAT"), damaged).unwrap();
    refused_untouched(&data, &[], &["FORMAT", "damaged"]);
    fs::write(data.join("FORMAT"), format).unwrap();
    // Only one of the stores has a newer format.
    for part in ["shuckle", "shard", "crossdir"] {
        let file = data.join(part).join("FORMAT");
        let format = fs::read_to_string(&file).unwrap();
        // Earlier versions refuse this format, just as this version refuses the next one, because they would
        // ignore some of the data in the rows.
        assert!(format.starts_with("eggsfs 7\n"), "{part}: {format}");
        fs::write(&file, format.replacen("eggsfs 7", "eggsfs 8", 1)).unwrap();
        let before = without_locks(&data);
        up(&data, &[]).refused(&[part, "format", "newer"]);
        assert_same(Some(&before), Some(&without_locks(&data)), "refused");
        fs::write(&file, format).unwrap();
    }
    let again = Up::start(&data);
    again.ctl().ok("cat /hello");
    again.ctl().assert_clean();
    again.stop();
}

#[test]
fn up_refuses_a_store_from_another_cluster() {
    let folder = scratch();
    let ours = folder.path().join("ours");
    let theirs = folder.path().join("theirs");
    let our_id = stopped_cluster(&ours);
    let their_id = stopped_cluster(&theirs);
    assert_ne!(our_id, their_id);
    for part in ["shuckle", "shard", "crossdir"] {
        let own = ours.join(part);
        let aside = folder.path().join("aside");
        fs::rename(&own, &aside).unwrap();
        fs::rename(theirs.join(part), &own).unwrap();
        let before = without_locks(&ours);
        let outcome = up(&ours, &[]).refused(&["cluster", &our_id, &their_id]);
        assert!(outcome.stdout.is_empty());
        assert_same(Some(&before), Some(&without_locks(&ours)), "refused");
        fs::rename(&own, theirs.join(part)).unwrap();
        fs::rename(&aside, &own).unwrap();
    }
    // A directory of a different kind is refused too.
    refused_untouched(&ours.join("shuckle"), &[], &["shuckle", "embedded"]);
    // Both clusters still work.
    for data in [&ours, &theirs] {
        let up = Up::start(data);
        assert_eq!(up.ctl().ok("cat /hello").stdout.len(), 22);
        up.ctl().assert_clean();
        up.stop();
    }
}

#[test]
fn a_disk_of_another_cluster_is_not_touched() {
    let folder = scratch();
    let ours = folder.path().join("ours");
    let theirs = folder.path().join("theirs");
    stopped_cluster(&ours);
    stopped_cluster(&theirs);
    remove_folder(ours.join("disks/03"));
    fs::rename(theirs.join("disks/03"), ours.join("disks/03")).unwrap();
    let before = listing(&ours.join("disks/03"));
    // The foreign disk must stay unchanged, whether the cluster starts without it or refuses to start.
    let process = Up::spawn(&ours, &[]);
    if process.try_wait_for(TOO_LONG, |line| line.starts_with("ready in ").then_some(())).is_some() {
        let up = Up::ready(process, &ours);
        let disks = up.ctl().ok("status --json").json()["disks"].clone();
        let disk =
            disks.as_array().unwrap().iter().find(|disk| disk["path"].as_str().unwrap().ends_with("03"));
        assert_eq!(disk.unwrap()["flags"], serde_json::json!(["LOST"]), "{disks}");
        assert_eq!(up.ctl().ok("cat /hello").stdout.len(), 22);
        up.stop();
    }
    assert_eq!(listing(&ours.join("disks/03")), before);
}

#[test]
#[ignore = "in the full suite"]
fn sigterm_and_sigint_shut_down_gracefully() {
    let folder = scratch();
    let data = folder.path().join("data");
    let contents = bytes(30 << 20, 1);
    fs::write(folder.path().join("local"), &contents).unwrap();
    for (signal, name) in [(Signal::TERM, "/term"), (Signal::INT, "/int")] {
        let mut up = Up::start(&data);
        let ctl = up.ctl().in_folder(folder.path());
        let putting = std::thread::spawn(move || ctl.run(["put", "--timeout", "3s", "local", name]));
        // Send the signal during the upload, unless the upload finishes first.
        until("blocks arrive", TOO_LONG, || {
            let blocks = eggs_tests::json(up.address(), "/api/v1/status")["total"]["blocks"].as_u64()?;
            (blocks > 0 || putting.is_finished()).then_some(())
        });
        up.process().signal(signal);
        let status = up.process().wait(TOO_LONG);
        assert_eq!(status.code(), Some(0), "{}", up.process().said());
        assert!(up.process().said().contains("stopped in"), "{}", up.process().said());
        drop(up);
        let put = putting.join().unwrap();
        let again = Up::start(&data);
        match put.code {
            Some(0) => assert_eq!(again.ctl().ok(&format!("cat {name}")).stdout, contents),
            // An unacknowledged file must be either complete or absent.
            Some(_) => {
                let cat = again.ctl().run(["cat", name]);
                assert!(cat.code == Some(1) || cat.stdout == contents, "{}", cat.stderr);
            }
            None => panic!("{put:?}"),
        }
        again.ctl().assert_clean();
        again.stop();
    }
}

/// Guard that kills the process left behind by `--detach` when a test fails.
struct Detached<'a>(&'a Path);

impl Detached<'_> {
    fn pid(&self) -> Option<Pid> {
        let text = fs::read_to_string(self.0.join("eggsctl.pid")).ok()?;
        Pid::from_raw(text.trim().parse().ok()?)
    }
}

impl Drop for Detached<'_> {
    fn drop(&mut self) {
        if let Some(pid) = self.pid() {
            let _ = kill_process(pid, Signal::KILL);
        }
    }
}

#[test]
fn the_log_is_rotated_while_the_cluster_runs() {
    let folder = scratch();
    let data = folder.path().join("data");
    let detached = Detached(&data);
    let ready = up(&data, &["--detach"]).ok().text();
    let ctl = Ctl::new(ready.split("http://").nth(1).unwrap().split('/').next().unwrap());
    let log = data.join("log/eggsctl.log").canonicalize().unwrap();
    fs::File::options().write(true).open(&log).unwrap().set_len(17 << 20).unwrap();
    // Adding a user writes a line to the audit log.
    ctl.add_user("ann", "reader");
    let stderr = format!("/proc/{}/fd/2", detached.pid().unwrap().as_raw_nonzero());
    until("the log and standard error are in a new file", TOO_LONG, || {
        let is_short = fs::metadata(&log).ok()?.len() < 1 << 20;
        (is_short && fs::read_to_string(&log).ok()?.contains("ann") && fs::read_link(&stderr).ok()? == log)
            .then_some(())
    });
    assert!(fs::metadata(data.join("log/eggsctl.log.1")).unwrap().len() >= 17 << 20);
}

#[test]
fn detached_cluster_starts_and_stops() {
    let folder = scratch();
    let data = folder.path().join("data with 'blanks'");
    let detached = Detached(&data);
    let down = |data: &Path| {
        let mut command = program("eggsctl");
        run(command.arg("down").arg("--data").arg(data), b"", TOO_LONG)
    };
    down(&data).refused(&["no cluster is running here"]);
    for is_new in [true, false] {
        let ready = up(&data, &["--detach"]).ok().text();
        assert!(ready.starts_with("ready in "), "{ready}");
        assert_eq!(ready.contains("new and empty"), is_new, "{ready}");
        let address = ready.split("http://").nth(1).unwrap().split('/').next().unwrap();
        let ctl = Ctl::new(address);
        ctl.ok("mkdir -p /d");
        assert_eq!(ctl.names("/"), ["d"]);
        let pid = detached.pid().unwrap();
        up(&data, &["--detach"]).refused(&["in use"]);
        let stopped = down(&data).ok().text();
        assert!(stopped.starts_with("stopped process"), "{stopped}");
        assert!(kill_process(pid, Signal::WINCH).is_err() || is_zombie(pid), "it is gone");
        ctl.run(["ls", "--timeout", "300ms", "/"]).code(3).says(&[address]);
        down(&data).refused(&["no cluster is running here"]);
    }
    // A killed cluster leaves its pid file behind. The stale file must not be mistaken for a running cluster.
    let ready = up(&data, &["--detach"]).ok().text();
    let pid = detached.pid().unwrap();
    kill_process(pid, Signal::KILL).unwrap();
    // The killed process may take a moment to release its locks under load.
    until("its end", TOO_LONG, || {
        let outcome = down(&data);
        (outcome.code == Some(1)).then(|| outcome.says(&["no cluster is running here"]))
    });
    assert!(ready.contains("eggsctl.log"), "{ready}");
    up(&data, &["--detach"]).ok();
    down(&data).ok();
}

#[test]
fn detached_cluster_logs_each_audit_line_once() {
    let folder = scratch();
    let data = folder.path().join("data");
    let _detached = Detached(&data);
    let ready = up(&data, &["--detach"]).ok().text();
    Ctl::new(ready.split("http://").nth(1).unwrap().split('/').next().unwrap()).add_user("ann", "reader");
    run(program("eggsctl").arg("down").arg("--data").arg(&data), b"", TOO_LONG).ok();
    let log = fs::read_to_string(data.join("log/eggsctl.log")).unwrap();
    assert_eq!(
        log.lines().filter(|line| line.contains("audit:") && line.contains("ann")).count(),
        1,
        "{log}"
    );
}

/// A cluster has its directory open without a pid file while it starts, while it stops, and for a moment
/// after a kill.
#[test]
fn down_waits_for_a_process_without_a_pid_file() {
    let folder = scratch();
    let down = |timeout: &str| {
        let mut command = program("eggsctl");
        run(command.args(["down", "--timeout", timeout, "--data"]).arg(folder.path()), b"", TOO_LONG)
    };
    let path = folder.path().join("LOCK");
    fs::write(&path, "4711\n").unwrap();
    let lock = fs::File::open(&path).unwrap();
    lock.lock().unwrap();
    std::thread::scope(|scope| {
        let patient = scope.spawn(|| down("60s"));
        down("1s").refused(&["process 4711 has it open"]);
        lock.unlock().unwrap();
        patient.join().unwrap().refused(&["no cluster is running here"]);
    });
}

fn is_zombie(pid: Pid) -> bool {
    let stat = fs::read_to_string(format!("/proc/{}/stat", pid.as_raw_nonzero())).unwrap_or_default();
    stat.rsplit(')').next().is_some_and(|rest| rest.trim_start().starts_with('Z'))
}

#[test]
fn down_stops_a_foreground_cluster() {
    let folder = scratch();
    let data = folder.path().join("data");
    let mut up = Up::start(&data);
    let mut command = program("eggsctl");
    run(command.arg("down").env("EGGS_DATA", &data), b"", TOO_LONG).ok();
    assert_eq!(up.process().wait(TOO_LONG).code(), Some(0));
}

#[test]
fn commands_find_the_secret_of_a_local_cluster() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    up.ctl().ok("mkdir /d");
    up.ctl().ok("restripe /d");
    let disk = up.ctl().ok("disk ls --json").json()[0]["block_service"].as_str().unwrap().to_owned();
    for command in ["disk drain", "disk drain --undo"] {
        up.ctl().ok(&format!("{command} {disk}"));
    }
    up.stop();
}

#[test]
fn data_survives_restarts_and_disks_are_added() {
    let folder = scratch();
    let data = folder.path().join("data");
    let contents = bytes(3_000_000, 7);
    let up = Up::start_with(&data, &["--disks", "6"]);
    let id = up.ctl().ok("status --json").json()["cluster_id"].clone();
    up.ctl().run_with(["put", "-", "/f"], &contents).ok();
    up.ctl().ok("mkdir -p /a/b/c");
    up.stop();
    assert_invalid_disk_counts_are_refused(&data);
    let up = Up::start_with(&data, &["--disks", "9"]);
    let status = up.ctl().ok("status --json").json();
    assert_eq!((&status["cluster_id"], status["disks"].as_array().unwrap().len()), (&id, 9));
    assert_eq!(up.ctl().ok("cat /f").stdout, contents);
    up.kill();
    let up = Up::start(&data);
    let status = up.ctl().ok("status --json --check").json();
    assert_eq!((&status["cluster_id"], status["disks"].as_array().unwrap().len()), (&id, 9));
    assert_eq!(up.ctl().ok("cat /f").stdout, contents);
    assert_eq!(up.ctl().names("/a/b"), ["c"]);
    up.ctl().assert_clean();
    up.stop();
}

fn assert_invalid_disk_counts_are_refused(data: &Path) {
    let outcome = up(data, &["--disks", "3"]).refused(&["--disks 3", "6"]);
    assert!(outcome.stdout.is_empty());
    for nonsense in ["0", "101", "many"] {
        let _ = up(data, &["--disks", nonsense]).code(2);
    }
}

#[test]
#[ignore = "in the full suite"]
fn shard_leader_transfers_keep_the_cluster_available() {
    stays_healthy_while_leaders_move("0-255");
}

#[test]
#[ignore = "in the full suite"]
fn registry_leader_transfer_keeps_the_cluster_available() {
    stays_healthy_while_leaders_move("shuckle");
}

fn stays_healthy_while_leaders_move(groups: &str) {
    let folder = scratch();
    let data = folder.path().join("data");
    let up = Up::start_with(&data, &["--replicas", "3"]);
    let ctl = up.ctl().with_secret(data.join("secret"));
    let status = ctl.ok("status --json").json();
    for host in status["shards"]["hosts"].as_array().unwrap() {
        let transfer = ["shard", "transfer-leader", groups, host["host"].as_str().unwrap()];
        std::thread::scope(|scope| {
            let moving = scope.spawn(|| ctl.run(transfer).code(0));
            while !moving.is_finished() {
                ctl.ok("status --check");
            }
        });
    }
    up.stop();
}

#[test]
#[ignore = "in the full suite"]
fn cluster_recovers_from_kills_during_startup() {
    let folder = scratch();
    let data = folder.path().join("data");
    // Kill the process at a different point each time, during both its first start and later starts.
    for (replicas, disks) in [("1", 8), ("3", 9)] {
        let data = data.join(replicas);
        fs::create_dir_all(&data).unwrap();
        for milliseconds in [0, 5, 15, 30, 60, 120, 250, 500] {
            let mut process: Process = Up::spawn(&data, &["--replicas", replicas]);
            let moment = Duration::from_millis(milliseconds);
            process.try_wait_for(moment, |line| line.starts_with("ready in ").then_some(()));
            process.kill();
        }
        let up = Up::start_with(&data, &["--replicas", replicas]);
        up.ctl().ok("create-test-file /hello");
        let status = up.ctl().ok("status --json --check").json();
        assert_eq!(status["disks"].as_array().unwrap().len(), disks, "{status}");
        up.ctl().assert_clean();
        up.stop();
    }
}

#[test]
fn new_cluster_is_upgraded_before_it_reports_ready() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    eggs_tests::runtime().block_on(async {
        let client = up.client().await;
        // A shard at level 0 refuses `hold_files` requests, even for a file that does not exist.
        let files =
            ShardId::all().map(|shard| InodeId::new(InodeType::File, shard, 1 << 39)).collect::<Vec<_>>();
        client.hold_files(&files).await.unwrap();
    });
    up.stop();
}
