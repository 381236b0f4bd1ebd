//! Checks that data which no policy or snapshot retains is collected, and that its blocks are erased from the
//! disks.

use std::time::Duration;

use eggs_client::{Replace, SmallFile, Snapshot};
use eggs_proto::Time;
use eggs_proto::limits::LEVEL_0_4_0;
use eggs_tests::{Ctl, Up, blocks, bytes, now, runtime, scratch, until, until_level, until_upgraded};
use serde_json::Value;

/// Timeout for the collector and the eraser on a busy machine.
const LIMIT: Duration = Duration::from_secs(90);
/// Timeout for counting tens of thousands of names. The count pauses for up to nine times as long as each of
/// its requests took.
const COUNT_LIMIT: Duration = Duration::from_secs(180);

fn put(ctl: &Ctl, path: &str, contents: &[u8]) {
    ctl.run_with(["put", "-", path], contents).ok();
}

/// Returns the paths of the deleted entries in a directory, once per deletion.
fn dead(ctl: &Ctl, directory: &str) -> Vec<String> {
    let listed = ctl.ok(&format!("ls --dead --json {directory}")).json();
    let name = |entry: &Value| entry["path"].as_str().unwrap().to_owned();
    listed.as_array().unwrap().iter().map(name).collect()
}

#[test]
fn unretained_files_are_collected_and_their_blocks_erased() {
    let folder = scratch();
    let up = Up::start_to_collect(&folder.path().join("data"));
    let ctl = up.ctl();
    ctl.ok("mkdir -p /data/below /other");
    put(&ctl, "/other/f", &bytes(1 << 20, 1));
    let others = blocks(&up);
    put(&ctl, "/data/below/f", &bytes(5 << 20, 2));
    put(&ctl, "/data/moved", b"1");
    let then = now(&up);
    ctl.ok("mv /data/moved /data/below/was-moved");
    ctl.ok("rm -r /data/below");
    ctl.ok("rm /other/f");
    assert!(blocks(&up) > others);

    let set = ctl.ok("policy set --json /data keep=0s --now").json();
    assert_eq!(set["text"]["snapshot"], "0s", "{set}");
    until("nothing is left of it", LIMIT, || dead(&ctl, "/data").is_empty().then_some(()));
    until("its blocks are erased", LIMIT, || (blocks(&up) == others).then_some(()));
    // A reader must be told that the history is not kept, rather than that the files did not exist.
    ctl.refused(&format!("ls /data --at {then}"), &["/data", "not kept"]);
    ctl.refused("undelete -r /data/below", &["/data/below"]);
    // Other directories still have the default policy of new clusters.
    assert_eq!(dead(&ctl, "/other"), ["/other/f"]);
    until("it is told how much that was", LIMIT, || {
        let status = ctl.ok("gc status --json").json();
        (status["freed_bytes"].as_u64().unwrap() >= 5 << 20).then_some(())
    });
    ctl.ok("undelete /other/f");
    ctl.assert_clean();
    up.stop();
}

#[test]
fn old_object_versions_are_retained_until_the_noncurrent_period_expires() {
    let folder = scratch();
    let up = Up::start_to_collect(&folder.path().join("data"));
    runtime().block_on(async { until_level(&up.client().await, LEVEL_0_4_0).await });
    let ctl = up.ctl();
    ctl.ok("mkdir -p /b/sub /b/removed");
    let set = ctl.ok("policy set /b noncurrent=all").text();
    assert!(set.contains("versioning=on\nnoncurrent=all\n"), "{set}");
    for path in ["/b/sub/f", "/b/sub/f", "/b/sub/old-name", "/b/removed/g"] {
        put(&ctl, path, b"1");
    }
    ctl.ok("rm -r /b/removed");
    // A symbolic link is history, but not a version.
    ctl.ok("ln -s f /b/sub/link");
    ctl.ok("rm /b/sub/link");
    ctl.ok("mv /b/sub/old-name /b/sub/new-name");
    ctl.ok("policy set / keep=0s --now");
    until("only versions are left", LIMIT, || {
        (dead(&ctl, "/b/sub") == ["/b/sub/f", "/b/sub/old-name"]).then_some(())
    });

    let set = ctl.ok("policy set --json /b noncurrent=0s expire=30d").json();
    let holds = |name: &str, text: &str| {
        let mut all = set["still_holds"].as_array().unwrap().iter();
        all.any(|former| former["policy"] == name && former["text"] == text)
    };
    assert!(holds("noncurrent", "all") && holds("expire", "never"), "{set}");
    assert_eq!(ctl.ok("gc run --dry-run --json /b").json(), serde_json::json!([]));
    assert_eq!(dead(&ctl, "/b"), ["/b/removed"]);

    ctl.ok("policy set /b noncurrent=0s --now");
    let is_empty = |directory| dead(&ctl, directory).is_empty();
    until("the versions are gone", LIMIT, || (is_empty("/b") && is_empty("/b/sub")).then_some(()));
    let unset = ctl.ok("policy unset --json --now /b all").json();
    assert!(unset["own"]["versioning"].is_null(), "{unset}");
    up.stop();
}

#[test]
fn snapshot_retains_its_files_until_it_is_removed() {
    let folder = scratch();
    let up = Up::start_to_collect(&folder.path().join("data"));
    let ctl = up.ctl();
    ctl.ok("mkdir -p /d/below /e");
    put(&ctl, "/d/below/f", b"first");
    put(&ctl, "/d/below/g", b"");
    let made = ctl.ok("snapshot create --json before /d").json();
    let at = made["at_ns"].as_u64().unwrap();
    put(&ctl, "/d/below/f", b"second");
    ctl.ok("rm /d/below/f /d/below/g");
    // The snapshot also covers files that are moved away later.
    ctl.ok("mv /d/below /e/below");
    ctl.ok("policy set / keep=0s --now");
    until("the second one is gone", LIMIT, || (dead(&ctl, "/e/below").len() == 2).then_some(()));

    assert_eq!(ctl.ok(&format!("cat /d/below/f --at {at}")).text(), "first");
    assert_eq!(ctl.ok("snapshot ls --json /d").json()[0]["name"], "before");
    ctl.refused("purge /e/below/f --yes", &["/e/below/f", "snapshot before"]);
    assert!(ctl.ok("gc run --dry-run /e").text().starts_with("0 deleted names would be removed"));
    let stat = ctl.ok(&format!("stat --json /d/below/f --at {at}")).json();
    assert_eq!(stat["kept"], "by snapshot before", "{stat}");

    ctl.ok("snapshot rm before /d");
    // The read has not recorded a keep-alive, which would retain the file for an hour.
    until("both are gone", LIMIT, || dead(&ctl, "/e/below").is_empty().then_some(()));
    ctl.refused("snapshot rm before /d", &["/d", "no snapshot before"]);
    ctl.assert_clean();
    up.stop();
}

fn until_due(ctl: &Ctl, directory: &str, names: usize) {
    until("all are due", LIMIT, || {
        let due = ctl.ok(&format!("gc run --dry-run {directory}")).text();
        due.contains(&format!("\n{names} deleted names")).then_some(())
    });
}

/// Asserts that a count is approximately right. Names that are removed during the count may or may not be
/// included.
fn assert_about(counted: &Value, exact: usize, all: usize, status: &Value) {
    let missed = counted.as_u64().unwrap().abs_diff(exact as u64);
    assert!(missed <= all as u64 / 20, "{exact} are due: {status}");
}

/// Starts a cluster whose collector begins slowly, so that a test can observe it working.
fn start_to_watch(data: &std::path::Path) -> Up {
    Up::start_to_collect_with(data, 6, &[])
}

/// The collector processes 512 directories of a host at a time.
#[test]
fn entries_due_for_collection_are_counted_across_all_directories() {
    const DIRECTORIES: usize = 600;
    const FILES: usize = 60;
    let folder = scratch();
    let up = start_to_watch(&folder.path().join("data"));
    let ctl = up.ctl().with_secret(up.data().join("secret"));
    let runtime = runtime();
    let status = || ctl.ok("gc status --json").json();
    ctl.ok("mkdir /d");
    ctl.ok("policy set /d keep=0s --now");
    until("the job of the policy is done", LIMIT, || {
        let map = runtime.block_on(async { up.client().await.cluster_map().await.unwrap() });
        map.jobs.first()?.progress.as_ref()?.done.then_some(())
    });
    ctl.ok("gc pause");
    let client = runtime.block_on(up.client());
    runtime.block_on(async {
        let file = |n| SmallFile {
            name: format!("{n}").into(),
            contents: "ten bytes.".into(),
            replace: Replace::File,
            ..SmallFile::default()
        };
        for path in (0..DIRECTORIES).map(|n| format!("/d/{n}")) {
            client.mkdir_all(&path).await.unwrap();
            let directory = client.directory(&path).await.unwrap();
            for _ in 0..2 {
                assert!(directory.put_many((0..FILES).map(file).collect()).await.iter().all(Result::is_ok));
            }
        }
    });
    let all = DIRECTORIES * FILES;
    until_due(&ctl, "/d", all);
    // `gc run` would begin a job.
    runtime.block_on(client.pause_collection(false)).unwrap();
    let counted =
        until("it has counted", COUNT_LIMIT, || Some(status()).filter(|now| now["seconds_left"].is_u64()));
    let left = all - usize::try_from(counted["freed_names"].as_u64().unwrap()).unwrap();
    assert_about(&counted["due_names"], left, all, &counted);
    assert_about(&counted["due_bytes"], 10 * left, 10 * all, &counted);
    // Purge first, so that the collector finds none of the names that were counted.
    drop(ctl.run(["purge", "/d", "--yes"]).code(0));
    until("nothing is due", LIMIT, || (status()["due_names"] == 0).then_some(()));
    up.stop();
}

/// Users pause collection when it is removing data that they need.
#[test]
fn a_pause_stops_collection_in_the_middle_of_a_directory() {
    const VERSIONS: usize = 40_000;
    /// The janitor learns of a pause immediately, and reports within two seconds. It rereads a directory's
    /// policies after ten seconds.
    const STOPS_WITHIN: Duration = Duration::from_secs(8);
    let folder = scratch();
    let up = start_to_watch(&folder.path().join("data"));
    let ctl = up.ctl().with_secret(up.data().join("secret"));
    ctl.ok("mkdir /d");
    runtime().block_on(async {
        let directory = up.client().await.directory("/d").await.unwrap();
        let file =
            |n| SmallFile { name: format!("{n}").into(), replace: Replace::File, ..SmallFile::default() };
        for _ in 0..=VERSIONS / 1000 {
            assert!(directory.put_many((0..1000).map(file).collect()).await.iter().all(Result::is_ok));
        }
    });
    let status = || ctl.ok("gc status --json").json();
    ctl.ok("gc pause");
    ctl.ok("policy set /d keep=0s --now");
    until_due(&ctl, "/d", VERSIONS);
    ctl.ok("gc run /d");
    until("it has counted what is due", COUNT_LIMIT, || status()["seconds_left"].as_u64());
    ctl.ok("gc pause");
    until("it stops", STOPS_WITHIN, || status()["state"].as_str()?.starts_with("paused").then_some(()));
    let stopped = status();
    let left = dead(&ctl, "/d").len();
    assert!(left > 0, "{stopped}");
    assert_eq!(stopped["freed_names"], VERSIONS - left);
    assert_about(&stopped["due_names"], left, VERSIONS, &stopped);
    // `gc run` would also start a new scan of every directory.
    let resumed = runtime().block_on(async { up.client().await.pause_collection(false).await });
    resumed.unwrap();
    until("it continues", LIMIT, || (status()["freed_names"] != stopped["freed_names"]).then_some(()));
    up.stop();
}

#[test]
fn shorter_retention_waits_a_day_and_collection_can_be_paused() {
    let folder = scratch();
    let up = Up::start_to_collect(&folder.path().join("data"));
    let ctl = up.ctl().with_secret(up.data().join("secret"));
    ctl.ok("mkdir /guarded /at-once");
    for directory in ["/guarded", "/at-once"] {
        put(&ctl, &format!("{directory}/f"), b"1");
        ctl.ok(&format!("rm {directory}/f"));
    }
    ctl.ok("gc pause");
    let set = ctl.ok("policy set --json /guarded keep=0s versions=9").json();
    let waits = set["collects"]["at_ns"].as_u64().unwrap() - now(&up);
    assert!(waits > 23 * 3_600_000_000_000, "{set}");
    assert_eq!(set["collects"]["names"], 1, "{set}");
    assert_eq!(set["still_holds"][0]["policy"], "keep", "{set}");
    let get = ctl.run(["policy", "get", "/guarded"]).code(0);
    assert!(get.stderr.contains("keep=") && get.stderr.contains(" still applies"), "{}", get.stderr);
    // The user is told when removal starts, even if that is far in the future.
    let set = ctl.ok("policy set /guarded keep=3d").text();
    assert!(set.contains("note: nothing deleted so far will be removed before 2"), "{set}");
    ctl.ok("policy set /guarded keep=0s");
    // A policy that keeps more applies immediately.
    ctl.ok("policy set /at-once keep=10min --now");
    let set = ctl.ok("policy set --json /at-once keep=2h").json();
    let in_two_hours = now(&up) + 2 * 3_600_000_000_000;
    for instant in ["at_ns", "next_ns"] {
        assert!(set["collects"][instant].as_u64().unwrap() < in_two_hours, "{set}");
    }
    ctl.ok("policy set /at-once keep=0s --now");
    ctl.refused("gc run /mistyped", &["/mistyped", "no such file"]);
    assert_eq!(ctl.ok("gc status --json").json()["paused"], true);
    let due = || ctl.ok("gc run --dry-run --json /").json();
    until("it is due", LIMIT, || (due().as_array().unwrap().len() == 1).then_some(()));
    assert_eq!(due()[0]["path"], "/at-once/f");
    assert_eq!(dead(&ctl, "/at-once").len(), 1);
    // Setting one policy field leaves the others unchanged.
    put(&ctl, "/guarded/new", b"1");
    let kept = ctl.ok("policy set --json /guarded daily=7").json()["own"]["retention"].clone();
    assert_eq!((&kept["keep_ns"], &kept["versions"], &kept["daily"]), (&0.into(), &9.into(), &7.into()));
    let snapshots = || ctl.ok("snapshot ls --json /guarded").json();
    until("there is a snapshot of today", LIMIT, || {
        snapshots()[0]["name"].as_str().is_some_and(|name| name.starts_with("daily-")).then_some(())
    });
    assert_eq!(snapshots()[0]["path"], "/guarded");
    let at = snapshots()[0]["at_ns"].as_u64().unwrap();
    assert_eq!(ctl.ok(&format!("cat /guarded/new --at {at}")).text(), "1");

    ctl.ok("gc run");
    until("it is gone", LIMIT, || dead(&ctl, "/at-once").is_empty().then_some(()));
    assert_eq!(dead(&ctl, "/guarded"), ["/guarded/f"]);
    up.stop();
}

#[test]
fn snapshot_refers_to_original_directory_and_is_removable_after_its_deletion() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    ctl.ok("mkdir /d");
    put(&ctl, "/d/f", b"1");
    let then = now(&up);
    let inode = ctl.ok("stat --json /d").json()["inode"].clone();
    ctl.ok("rm -r /d");
    ctl.ok("mkdir /d");
    let made = ctl.ok(&format!("snapshot create --json --at {then} before /d")).json();
    assert_eq!(made["inode"], inode, "{made}");
    ctl.ok("rmdir /d");
    assert_eq!(ctl.ok("snapshot ls --json /d").json()[0]["name"], "before");
    ctl.ok("snapshot rm before /d");
    ctl.refused("snapshot rm before /d", &["/d", "no such file"]);
    // A snapshot also retains an empty directory.
    ctl.ok("mkdir /e");
    ctl.ok("snapshot create before /e");
    ctl.ok("rmdir /e");
    ctl.refused("purge /e --yes", &["/e", "snapshot before"]);
    // Entries that the snapshot does not retain are counted: both directories that were `/d`, and the file.
    let counted = ctl.run(["purge", "/"]).code(1).stderr;
    assert!(counted.contains("snapshot before keeps it"), "{counted}");
    assert!(counted.contains("would purge 1 file, 2 directories, which frees 1 B;"), "{counted}");
    up.stop();
}

/// Entries that were deleted before a tree was removed, and have been collected, do not count as missing from
/// that tree.
#[test]
fn undelete_reports_only_entries_of_the_removal_as_missing() {
    let folder = scratch();
    let up = Up::start_to_collect(&folder.path().join("data"));
    let ctl = up.ctl();
    ctl.ok("mkdir -p /d/below");
    for path in ["/d/early", "/d/f", "/d/below/early", "/d/below/g"] {
        put(&ctl, path, b"1");
    }
    ctl.ok("rm /d/early /d/below/early");
    let collect = || {
        ctl.ok("policy set /d keep=0s --now");
        until("it is collected", LIMIT, || {
            (dead(&ctl, "/d").is_empty() && dead(&ctl, "/d/below").is_empty()).then_some(())
        });
        ctl.ok("policy set /d keep=30d");
    };
    collect();
    ctl.ok("rm -r /d");
    ctl.ok("undelete -r /d");
    assert_eq!(
        (ctl.names("/d"), ctl.names("/d/below")),
        (vec!["below".into(), "f".into()], vec!["g".into()])
    );

    // Now a part of the removal is collected before the rest is deleted.
    runtime().block_on(async {
        let client = up.client().await;
        let found = client.resolve_at("/d", Time::ZERO).await.unwrap();
        client.begin_removal(&found).await.unwrap();
    });
    ctl.ok("rm /d/below/g");
    collect();
    ctl.ok("rm -r /d");
    ctl.refused("undelete -r /d", &["/d/below: ", "not kept", "the remaining entries"]);
    assert_eq!(ctl.names("/d"), ["below", "f"]);
    up.stop();
}

/// Policies create snapshots without a path, since the janitor knows only the inode.
#[test]
fn a_snapshot_without_a_path_can_be_removed_after_its_directory() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    ctl.ok("mkdir /d");
    runtime().block_on(async {
        let client = up.client().await;
        let directory = client.resolve("/d").await.unwrap();
        for name in ["daily-1", "daily-2", "daily-3"] {
            let name = name.to_owned();
            let instant = client.now();
            let snapshot = Snapshot { name, directory, instant, ..Snapshot::default() };
            client.create_snapshot(snapshot).await.unwrap();
        }
    });
    ctl.ok("rmdir /d");
    let listed = ctl.ok("snapshot ls --json").json();
    let shown = listed[0]["path"].as_str().unwrap();
    assert!(shown.starts_with("inode 0x"), "{listed}");
    ctl.run(["snapshot", "rm", "daily-1", shown]).ok();
    ctl.ok(&format!("snapshot rm daily-2 {shown}"));
    let kept = ctl.refused("purge /d --yes", &["/d", "the snapshot daily-3 keeps it"]);
    let command = kept.stderr.split('`').nth(1).unwrap();
    ctl.ok(command.strip_prefix("eggsctl ").unwrap());
    ctl.ok("purge /d --yes");

    // The suggested command uses the path, unless another directory now has that path.
    for (top, is_taken) in [("/stays", false), ("/taken", true)] {
        ctl.ok(&format!("mkdir -p {top}/p/below"));
        ctl.ok(&format!("snapshot create s {top}/p"));
        ctl.ok(&format!("rm -r {top}/p/below"));
        if is_taken {
            ctl.ok("mv /taken/p /taken/old");
            ctl.ok("mkdir /taken/p");
        }
        let shown = if is_taken { "snapshot rm s 0x" } else { "snapshot rm s /stays/p`" };
        let kept = ctl.run(["purge", top, "--yes"]).code(1);
        assert!(kept.stderr.contains(shown), "{}", kept.stderr);
        ctl.ok(kept.stderr.split('`').nth(1).unwrap().strip_prefix("eggsctl ").unwrap());
    }
    up.stop();
}

/// The lookup also works for snapshots that have no path, such as those created by policies.
#[test]
fn a_deleted_directory_with_snapshots_is_found_by_its_path() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    let runtime = runtime();
    let client = runtime.block_on(up.client());
    runtime.block_on(until_upgraded(&client));
    let create = |name: &str, path: &str| {
        runtime.block_on(async {
            let directory = client.resolve(path).await.unwrap();
            let name = name.to_owned();
            let instant = client.now();
            let snapshot = Snapshot { name, directory, instant, ..Snapshot::default() };
            client.create_snapshot(snapshot).await.unwrap().directory
        })
    };
    let left = || {
        let listed = ctl.ok("snapshot ls --json").json();
        let inode = |snapshot: &Value| snapshot["inode"].as_str().unwrap().to_owned();
        listed.as_array().unwrap().iter().map(inode).collect::<Vec<_>>()
    };
    ctl.ok("mkdir -p /d /above/below");
    let first = create("daily-1", "/d");
    let below = create("daily-1", "/above/below");
    create("daily-2", "/d");
    ctl.ok("rmdir /d");
    ctl.ok("rm -r /above");
    ctl.refused("snapshot rm daily-3 /d", &["/d", "no such file", "snapshot daily-3"]);
    ctl.ok("snapshot rm daily-1 /above/below");
    assert_eq!(left(), [first.to_string(), first.to_string()], "without {below}");

    // The directory that exists now takes precedence, since `snapshot ls` prints its path.
    ctl.ok("mkdir /d");
    let second = create("daily-1", "/d");
    assert_eq!(ctl.ok("snapshot ls --json /d").json().as_array().unwrap().len(), 3);
    ctl.ok("snapshot rm daily-1 /d");
    assert_eq!(left(), [first.to_string(), first.to_string()], "without {second}");
    // Running the command twice does not remove another directory's snapshot.
    ctl.refused("snapshot rm daily-1 /d", &["/d", "daily-1", &first.to_string()]);
    ctl.ok(&format!("snapshot rm daily-1 {first}"));

    create("daily-2", "/d");
    ctl.ok("rmdir /d");
    ctl.refused("snapshot rm daily-2 /d", &["/d", &first.to_string(), &second.to_string()]);
    ctl.ok(&format!("snapshot rm daily-2 {first}"));
    ctl.ok("snapshot rm daily-2 /d");
    assert_eq!(left(), [""; 0]);
    up.stop();
}

/// The dry run and `stat` account for everything that the collector considers, not only the directory's
/// policy.
#[test]
fn files_being_read_or_retained_under_older_names_are_not_due_for_collection() {
    let folder = scratch();
    let up = Up::start_to_collect(&folder.path().join("data"));
    let ctl = up.ctl();
    let runtime = runtime();
    let client = runtime.block_on(up.client());
    runtime.block_on(until_upgraded(&client));
    ctl.ok("policy set / keep=30d --now");
    ctl.ok("mkdir -p /long /short/below");
    let contents = bytes(1 << 20, 1);
    put(&ctl, "/short/read", &contents);
    put(&ctl, "/short/other", b"1");
    put(&ctl, "/long/moved", b"2");
    ctl.ok("mv /long/moved /short/below/moved");
    let then = now(&up);
    ctl.ok("rm -r /short/below");
    ctl.ok("rm /short/read /short/other");
    let reader = runtime.block_on(client.open_at("/short/read", Time(then))).unwrap();

    ctl.ok("policy set /short keep=0s --now");
    until("what nothing keeps is gone", LIMIT, || (dead(&ctl, "/short").len() == 2).then_some(()));
    let due = ctl.ok("gc run --dry-run /short").text();
    assert!(due.starts_with("0 deleted names would be removed"), "{due}");
    for path in ["/short/read", "/short/below/moved"] {
        let stat = ctl.ok(&format!("stat --json --at {then} {path}")).json();
        assert!(stat["kept"].as_str().unwrap().starts_with("until 2"), "{stat}");
    }
    assert!(runtime.block_on(reader.read_all(1 << 20)).unwrap() == contents);
    up.stop();
}

/// Losing an old version of one name does not hide the rest of the tree.
#[test]
fn historical_tree_is_readable_except_for_collected_versions() {
    let folder = scratch();
    let up = Up::start_to_collect(&folder.path().join("data"));
    let ctl = up.ctl().with_secret(up.data().join("secret")).in_folder(folder.path());
    ctl.ok("mkdir -p /d/below");
    put(&ctl, "/d/below/g", b"old");
    put(&ctl, "/d/f", b"1");
    let then = now(&up);
    put(&ctl, "/d/f", b"2");
    put(&ctl, "/d/f", b"3");
    ctl.ok("policy set /d versions=1 --now");
    // Excess versions may remain for a day unless collection is requested.
    until("the first version is gone", LIMIT, || {
        ctl.ok("gc run /d");
        (dead(&ctl, "/d").len() == 1).then_some(())
    });
    // The oldest remaining version was not the first, but its predecessor has been collected.
    let log = ctl.ok("log --json /d/f").json();
    assert_eq!((&log[0]["came"], &log[1]["came"]), (&"replaced".into(), &"unknown".into()), "{log}");
    assert!(ctl.ok("log /d/f").text().contains("oldest version that is kept, replaced 2"));
    assert_eq!(ctl.ok("log --json /d/below/g").json()[0]["came"], "created");
    let missing = ["not complete", "'f'"];
    for (command, found) in
        [("ls -R", "/d/below:"), ("find", "/d/below/g"), ("tree", "── g"), ("du", "/d/below")]
    {
        let read = ctl.refused(&format!("{command} --at {then} /d"), &missing).text();
        assert!(read.contains(found), "{command}: {read}");
    }
    ctl.refused(&format!("get -r --at {then} /d back"), &missing);
    ctl.refused(&format!("undelete -r --at {then} /d"), &missing);
    assert_eq!(std::fs::read(folder.path().join("back/below/g")).unwrap(), b"old");
    up.stop();
}
