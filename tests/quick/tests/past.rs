//! Tests for history: reading earlier states with `--at`, listing the versions of a name, and restoring them.

use std::fs;
use std::time::{Duration, Instant};

use eggs_client::{Death, ListOptions};
use eggs_proto::InodeId;
use eggs_tests::{Ctl, Up, assert_same_tree, bytes, now, run, runtime, scratch, sized};
use serde_json::Value;

fn put(ctl: &Ctl, path: &str, contents: &str) {
    ctl.run_with(["put", "-", path], contents.as_bytes()).ok();
}

#[test]
fn read_commands_accept_a_point_in_time() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl().in_folder(folder.path());
    ctl.ok("mkdir -p /d/below");
    put(&ctl, "/d/f", "old");
    put(&ctl, "/d/below/g", "gone");
    ctl.ok("chmod 600 /d/f");
    let then = now(&up);
    // Change everything, including the name of the directory.
    put(&ctl, "/d/f", "newer");
    ctl.ok("rm -r /d/below");
    ctl.ok("mv /d /e");

    let at = |words: &str| ctl.ok(&format!("{words} --at {then}"));
    assert_eq!(at("ls /d").text(), "below\nf\n");
    assert_eq!(at("cat /d/f").stdout, b"old");
    assert_eq!(at("cat /d/b*/g").stdout, b"gone");
    let stat = at("stat --json /d/f").json();
    assert_eq!((&stat["size"], &stat["mode"]), (&3.into(), &"0600".into()));
    // The directory has changed since `then`, so its earlier mtime is unknown.
    let directory = at("stat /d").text();
    assert!(directory.contains("\nmtime=unknown\n"), "{directory}");
    let mut found: Vec<String> = at("find /d --type file").text().lines().map(str::to_owned).collect();
    found.sort();
    assert_eq!(found, ["/d/below/g", "/d/f"]);
    assert!(at("tree /d").text().contains('g'));
    assert_eq!(at("du -s --json /d").json()[0]["size"], 7);
    assert_eq!(at("checksum --json /d/f").json()[0]["crc"], stat["crc"]);
    at("get -r /d back");
    assert_eq!(fs::read(folder.path().join("back/below/g")).unwrap(), b"gone");
    at("sync eggs:/d synced");
    assert_eq!(fs::read(folder.path().join("synced/f")).unwrap(), b"old");

    // `cp --at` reads from history and writes to the current tree.
    at("cp /d/f /e/old");
    at("cp -r /d /copy");
    assert_eq!(
        (ctl.ok("cat /e/old").text(), ctl.ok("cat /copy/below/g").text()),
        ("old".into(), "gone".into())
    );
    let then = now(&up);
    put(&ctl, "/e/f", "a mistake");
    put(&ctl, "/e/more", "");
    ctl.ok(&format!("cp --at {then} /e/f /e/f"));
    assert_eq!(ctl.ok("cat /e/f").stdout, b"newer");
    put(&ctl, "/e/f", "another mistake");
    ctl.ok(&format!("sync --at {then} --delete eggs:/e eggs:/e"));
    assert_eq!(
        (ctl.ok("cat /e/f").text(), ctl.names("/e")),
        ("newer".into(), vec!["f".into(), "old".into()])
    );

    // Use times from before any file or directory was created.
    assert_eq!(ctl.run(["ls", "--at", "yesterday 18:00", "/"]).ok().text(), "");
    for words in ["ls /e", "cat /e/f", "du /e/f", "get -r /e early", "cp /e/f /early"] {
        ctl.refused(&format!("{words} --at 1h"), &["/e did not exist then; it was moved here at "]);
    }
    ctl.refused("ls /d --at 1h", &["/d did not exist then; it was created at "]);
    ctl.ok("mv /e/old /e/renamed");
    ctl.refused(&format!("cat /e/renamed --at {then}"), &["did not exist then; it was moved here at "]);
    ctl.refused("ls /never --at 1h", &["/never: no such file or directory"]);
    up.stop();
}

/// A purged file still existed at the requested time, so `sync --delete` must keep the file that now has its
/// name.
#[test]
fn sync_from_incomplete_history_deletes_nothing() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    ctl.ok("mkdir /d /e");
    put(&ctl, "/d/f", "old");
    put(&ctl, "/d/g", "old");
    ctl.ok("mkdir /d/whole");
    put(&ctl, "/d/whole/f", "old");
    let then = now(&up);
    put(&ctl, "/d/whole/later", "new");
    ctl.ok("mv /d/f /e/f");
    ctl.ok("rm /e/f");
    ctl.ok("purge /e/f --yes");
    put(&ctl, "/d/f", "new");
    // A dry run must not report any planned removals.
    let words = format!("sync --at {then} --delete --dry-run eggs:/d eggs:/d");
    let plan = ctl.run(words.split_whitespace()).code(1);
    assert!(plan.stderr.contains("nothing would be removed"), "{}", plan.stderr);
    assert!(
        plan.text().ends_with(" 0 would be removed\n") && !plan.text().contains("later"),
        "{}",
        plan.text()
    );
    let synced = ctl.run(format!("sync --at {then} --delete eggs:/d eggs:/d").split_whitespace()).code(1);
    assert!(synced.stderr.contains("/d/f: that version is not kept"), "{}", synced.stderr);
    assert_eq!(
        (ctl.names("/d"), ctl.ok("cat /d/f").text()),
        (["f", "g", "whole"].map(String::from).to_vec(), "new".into())
    );
    assert_eq!(ctl.names("/d/whole"), ["f", "later"]);
    up.stop();
}

#[test]
fn invalid_times_are_rejected_with_examples() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl().in_folder(folder.path());
    for (time, words) in
        [("2999-01-01", "in the future"), ("blue", "'blue'"), ("yesterday 25:00", "not a valid time")]
    {
        let outcome = ctl.run(["ls", "--at", time, "/"]).code(2);
        for word in [words, "10min", "'yesterday 18:00'", "2026-12-01"] {
            assert!(outcome.stderr.contains(word), "{time}: no {word} in: {}", outcome.stderr);
        }
    }
    // In 0.4.0, a bare time of day could only be a snapshot name, so a snapshot with that name takes
    // precedence.
    ctl.ok("mkdir /d");
    assert_eq!(ctl.ok("ls --at 0:00 /").text(), "");
    let _ = ctl.run(["snapshot", "create", "0:00", "/"]).code(0);
    assert!(ctl.ok("ls --at 0:00 /").text().starts_with('d'));
    fs::create_dir(folder.path().join("local")).unwrap();
    let local = ctl.run(["sync", "--at", "now", "local", "eggs:/d"]).code(2);
    assert!(local.stderr.contains("eggs:/path"), "{}", local.stderr);
    up.stop();
}

#[test]
fn purged_history_errors_report_the_oldest_available_time() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    ctl.ok("mkdir /d");
    put(&ctl, "/d/f", "secret");
    let then = now(&up);
    ctl.ok("rm /d/f");
    ctl.ok("purge /d/f --yes");
    for words in ["ls /d", "cat /d/f", "snapshot create before /d"] {
        ctl.refused(&format!("{words} --at {then}"), &["/d", "not kept", "Z"]);
    }
    assert_eq!(ctl.ok("snapshot ls --json").json(), Value::Array(Vec::new()));
    assert_eq!(ctl.ok("ls --at now /d").text(), "");
    ctl.refused("undelete /d/f", &["/d/f", "no entry with that name", "not kept", "Z"]);
    // No history was purged from the root directory.
    let never = ctl.refused("undelete /never", &["/never", "no entry with that name"]);
    assert!(!never.stderr.contains("not kept"), "{}", never.stderr);
    ctl.refused("log /d/f", &["/d/f: history before 2", "Z is not kept any more"]);
    // History after the purge is still available.
    put(&ctl, "/d/f", "public");
    assert_eq!(ctl.ok("log --json /d/f").json()[0]["came"], "created");
    up.stop();
}

#[test]
fn undelete_reports_directories_with_purged_entries() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    ctl.ok("mkdir -p /d/below /d/whole");
    for name in ["f", "below/purged", "below/g", "whole/h"] {
        put(&ctl, &format!("/d/{name}"), name);
    }
    let then = now(&up);
    ctl.ok("rm /d/f /d/below/purged /d/below/g /d/whole/h");
    ctl.ok("purge /d/below/purged --yes");

    let words = format!("undelete -r --at {then} /d");
    let dry =
        ctl.refused(&format!("{words} --dry-run"), &["/d/below: ", "not kept", "Z", "the remaining entries"]);
    assert!(dry.text().contains(" 3 files, "), "{}", dry.text());
    assert_eq!(ctl.names("/d"), ["below", "whole"]);
    let done =
        ctl.refused(&format!("{words} --json"), &["/d/below: ", "not kept", "Z", "the remaining entries"]);
    let report = done.json();
    assert_eq!((&report["files"], &report["refused"]), (&3.into(), &1.into()), "{report}");
    assert_eq!(ctl.names("/d"), ["below", "f", "whole"]);
    assert_eq!((ctl.names("/d/below"), ctl.names("/d/whole")), (vec!["g".into()], vec!["h".into()]));
    // The command also fails if the reader closes the output pipe, as `head` does.
    let (_, closed) = std::io::pipe().unwrap();
    assert_eq!(ctl.command(words.split(' ')).stdout(closed).status().unwrap().code(), Some(1));
    up.stop();
}

#[test]
fn closed_pipe_neither_causes_nor_hides_a_failure() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    let code = |words: &str| {
        let (_, closed) = std::io::pipe().unwrap();
        ctl.command(words.split(' ')).stdout(closed).status().unwrap().code()
    };
    ctl.ok("mkdir /d");
    put(&ctl, "/d/f", "old");
    let then = now(&up);
    put(&ctl, "/d/f", "new");
    // The undelete fails because the name is in use.
    assert_eq!(code(&format!("undelete -n -r --at {then} /d")), Some(1));
    for command in ["ls", "du", "find", "cat", "stat", "checksum", "verify"] {
        assert_eq!(code(&format!("{command} /d/f")), Some(0), "{command}");
        assert_eq!(code(&format!("{command} /missing /d/f")), Some(1), "{command}");
    }
    // A failure to write the output is reported even if the command also fails for another reason.
    for words in ["ls /d", "ls /missing /d", "purge --json /d/f"] {
        let full = std::fs::File::create("/dev/full").unwrap();
        let said = ctl.command(words.split(' ')).stdout(full).output().unwrap().stderr;
        assert_eq!(String::from_utf8_lossy(&said).matches("no space left").count(), 1, "{words}");
    }
    up.stop();
}

/// Purges all dead entries called `name`. Takes the directory's inode, because a deleted directory has no
/// path.
fn purge_in(up: &Up, directory: InodeId, name: &str) {
    runtime().block_on(async {
        let client = up.client().await;
        let options = ListOptions { dead: true, ..ListOptions::default() };
        let dead = client.list_inode(directory, options).all().await.unwrap();
        for entry in dead.iter().filter(|entry| entry.name == name) {
            client.purge(&Death::of(directory, entry).unwrap()).await.unwrap();
        }
    });
}

fn inode(up: &Up, path: &str) -> InodeId {
    runtime().block_on(async { up.client().await.resolve(path).await.unwrap() })
}

#[test]
fn undelete_without_a_time_reports_directories_with_purged_entries() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    ctl.ok("mkdir -p /d/below /d/whole");
    for name in ["f", "below/purged", "below/g", "whole/early", "whole/h"] {
        put(&ctl, &format!("/d/{name}"), name);
    }
    // This file is deleted before the recursive removal begins.
    ctl.ok("rm /d/whole/early");
    ctl.ok("purge /d/whole/early --yes");
    let below = inode(&up, "/d/below");
    ctl.ok("rm -r /d");
    ctl.ok("undelete -r /d");
    ctl.ok("rm -r /d");
    purge_in(&up, below, "purged");

    let missing = ["/d/below: ", "not kept", "Z", "the remaining entries"];
    let dry = ctl.refused("undelete -r --dry-run /d", &missing);
    assert!(dry.text().contains(" 3 files, "), "{}", dry.text());
    let report = ctl.refused("undelete -r --json /d", &missing).json();
    assert_eq!((&report["files"], &report["refused"]), (&3.into(), &1.into()), "{report}");
    assert_eq!(ctl.names("/d"), ["below", "f", "whole"]);
    assert_eq!((ctl.names("/d/below"), ctl.names("/d/whole")), (vec!["g".into()], vec!["h".into()]));
    up.stop();
}

/// Programs that delete a tree entry by entry do not record when the removal began. The entries they deleted
/// first may have been purged.
#[test]
fn undelete_reports_purged_entries_of_a_tree_that_was_deleted_one_by_one() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    ctl.ok("mkdir /d");
    for name in ["first", "second"] {
        put(&ctl, &format!("/d/{name}"), name);
    }
    let directory = inode(&up, "/d");
    ctl.ok("rm /d/first");
    ctl.ok("rm /d/second");
    ctl.ok("rmdir /d");
    purge_in(&up, directory, "first");
    ctl.refused("undelete -r /d", &["/d: ", "not kept", "Z", "the remaining entries"]);
    assert_eq!(ctl.names("/d"), ["second"]);
    up.stop();
}

/// A snapshot still needs the inode of a file that was moved after the snapshot was taken.
#[test]
fn purge_keeps_a_file_that_a_snapshot_has_under_an_older_name() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    for directory in ["/d", "/e"] {
        ctl.ok(&format!("mkdir {directory}"));
    }
    put(&ctl, "/d/f", "1");
    let at = ctl.ok("snapshot create --json before /d").json()["at_ns"].clone();
    ctl.ok("mv /d/f /d/g");
    ctl.ok("mv /d/g /e/h");
    ctl.ok("rm /e/h");
    ctl.refused("purge /e/h --yes", &["/e/h", "snapshot before"]);
    assert_eq!(ctl.ok(&format!("cat /d/f --at {at}")).text(), "1");
    ctl.ok("snapshot rm before /d");
    ctl.ok("purge /e/h --yes");
    up.stop();
}

/// Returns a version's size, origin, source path, fate and destination path.
fn told(version: &Value) -> (u64, &str, &str, &str, &str) {
    (
        version["size"].as_u64().unwrap(),
        version["came"].as_str().unwrap(),
        version["from"]["path"].as_str().unwrap_or_default(),
        version["went"].as_str().unwrap_or_default(),
        version["to"]["path"].as_str().unwrap_or_default(),
    )
}

#[test]
fn versions_are_listed_with_the_command_that_reads_them() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    for directory in ["/d", "/e"] {
        ctl.ok(&format!("mkdir {directory}"));
    }
    put(&ctl, "/d/f", "1");
    put(&ctl, "/d/f", "22");
    ctl.ok("rm /d/f");
    ctl.ok("undelete /d/f");
    ctl.ok("mv /d/f /e/g");
    put(&ctl, "/d/f", "333");

    let log = ctl.ok("log --json /d/f").json();
    let versions = log.as_array().unwrap();
    let expected = [
        (3, "created", "", "", ""),
        (2, "undeleted", "", "moved", "/e/g"),
        (2, "replaced", "", "deleted", ""),
        (1, "created", "", "replaced", ""),
    ];
    assert_eq!(versions.iter().map(told).collect::<Vec<_>>(), expected, "{log}");
    let run = |version: &Value| {
        let command = version["command"].as_str().unwrap();
        ctl.ok(command.strip_prefix("eggsctl ").unwrap())
    };
    assert_eq!(versions[0]["command"], Value::Null, "it is there");
    for (version, contents) in versions[1..].iter().zip(["22", "22", "1"]) {
        assert_eq!(run(version).text(), contents, "{version}");
    }
    assert_eq!(told(&ctl.ok("log --json /e/g").json()[0]), (2, "moved", "/d/f", "", ""));
    let newest = ctl.ok("log -n 1 /d/f").text();
    assert!(newest.lines().count() == 1 && newest.contains("created"), "{newest}");
    assert!(ctl.ok("log /d/f").text().contains("moved to /e/g"));

    // The suggested command restores the newest deleted version.
    ctl.ok("rm /d/f");
    run(&ctl.ok("log --json -n 1 /d/f").json()[0]);
    assert_eq!(ctl.ok("cat /d/f").text(), "333");
    ctl.refused("log /d/never", &["/d/never", "no such file"]);
    up.stop();
}

#[test]
fn undelete_dry_run_lists_what_would_be_restored() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    ctl.ok("mkdir -p /d/below /e");
    for name in ["f", "taken", "away", "below/g"] {
        put(&ctl, &format!("/d/{name}"), name);
    }
    let then = now(&up);
    ctl.ok("mv /d/away /e/away");
    ctl.ok("rm -r /d");
    let plan = ctl.ok("undelete -r --dry-run /d").text();
    for line in ["+ /d/", "+ /d/f", "+ /d/taken", "+ /d/below/", "+ /d/below/g"] {
        assert!(plan.lines().any(|found| found == line), "no {line} in: {plan}");
    }
    assert!(plan.contains("would restore 2 directories, 3 files, deleted at "), "{plan}");
    assert_eq!(ctl.names("/"), ["e"]);

    // A dry run also reports which entries would not be restored, and why.
    ctl.run(["undelete", "/d"]).code(0).says(&["3 files in it are still deleted"]);
    put(&ctl, "/d/taken", "by another");
    let words = format!("undelete -r --at {then} /d");
    let dry = ctl.run(format!("{words} -n").split_whitespace()).code(1);
    for (path, why) in [("/d/taken", "file exists"), ("/d/away", "moved to /e/away")] {
        assert!(dry.stderr.lines().any(|line| line.contains(path) && line.contains(why)), "{}", dry.stderr);
    }
    assert_eq!(ctl.names("/d"), ["taken"]);
    // The real run reports the same errors as the dry run.
    let done = ctl.run(words.split_whitespace()).code(1);
    assert_eq!(done.complaints(), dry.complaints());
    assert_eq!(ctl.names("/d"), ["below", "f", "taken"]);
    up.stop();
}

/// Set `EGGS_TEST_FILES=20000` for the size at which `undelete -r` should take less than two seconds
/// (`--release`, two idle cores).
#[test]
fn undelete_restores_a_removed_tree_unchanged() {
    const FILES_IN_ONE: u64 = 40;
    let files = sized("EGGS_TEST_FILES", 500);
    let folder = scratch();
    let tree = folder.path().join("tree");
    for number in 0..files {
        let directory = tree.join((number / FILES_IN_ONE).to_string());
        fs::create_dir_all(&directory).unwrap();
        fs::write(directory.join(number.to_string()), bytes(100, number)).unwrap();
    }
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl().in_folder(folder.path());
    let took = |words: &str| {
        let began = Instant::now();
        run(&mut ctl.command(words.split_whitespace()), b"", Duration::from_secs(600)).ok();
        began.elapsed()
    };
    let put = took("put -r tree /tree");
    let removed = took("rm -r /tree");
    assert_eq!(ctl.names("/"), [""; 0]);
    let undeleted = took("undelete -r /tree");
    println!("{files} files: put in {put:.1?}, removed in {removed:.1?}, undeleted in {undeleted:.1?}");
    took("get -r /tree back");
    assert_same_tree(&tree, &folder.path().join("back"));
    up.stop();
}

/// `rm -r` deletes a directory's contents before the directory itself.
#[test]
fn directory_log_suggests_a_command_that_lists_former_contents() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    ctl.ok("mkdir /d");
    put(&ctl, "/d/f", "1");
    ctl.ok("rm -r /d");
    ctl.ok("undelete -r /d");
    let log = ctl.ok("log --json /d").json();
    let command = log[1]["command"].as_str().unwrap();
    assert!(ctl.ok(command.strip_prefix("eggsctl ").unwrap()).text().ends_with(" f\n"), "{log}");
    up.stop();
}

/// The versions of a name can be listed even after its directory was deleted.
#[test]
fn versions_of_a_name_in_a_deleted_directory_are_listed() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    ctl.ok("mkdir /d");
    put(&ctl, "/d/f", "1");
    put(&ctl, "/d/g", "");
    let then = now(&up);
    put(&ctl, "/d/f", "22");
    ctl.ok("rm -r /d");
    ctl.refused("log /d/f", &["/d", "no such file", "--at"]);
    let log = ctl.ok(&format!("log --json --at {then} /d/f")).json();
    let contents = log.as_array().unwrap().iter().map(|version| {
        let command = version["command"].as_str().unwrap();
        ctl.ok(command.strip_prefix("eggsctl ").unwrap()).text()
    });
    assert_eq!(contents.collect::<Vec<_>>(), ["22", "1"], "{log}");
    // Glob patterns match the names that existed at the given time.
    let log = ctl.ok(&format!("log --at {then} /d/*")).text();
    assert!(log.starts_with("/d/f:\n") && log.contains("\n\n/d/g:\n"), "{log}");
    up.stop();
}

#[test]
fn read_commands_expand_glob_patterns() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    ctl.ok("mkdir /d");
    for name in ["a", "b"] {
        put(&ctl, &format!("/d/{name}"), name);
        ctl.ok(&format!("ln -s {name} /d/link-{name}"));
    }
    assert_eq!(ctl.ok("readlink /d/link-*").text(), "a\nb\n");
    let paths = |words: &str| {
        let told = ctl.ok(words).json();
        let path = |row: &Value| row["path"].as_str().unwrap().to_owned();
        told.as_array().unwrap().iter().map(path).collect::<Vec<_>>()
    };
    assert_eq!(paths("why --json /d/?"), ["/d/a", "/d/b"]);
    assert_eq!(paths("log --json /d/[b]"), ["/d/b"]);
    ctl.ok("mkdir /g1 /g2");
    assert_eq!(paths("policy get --json /g*"), ["/g1", "/g2"]);
    assert_eq!(paths("policy get --json /g[2]"), ["/g2"]);
    let text = ctl.ok("policy get /g?").text();
    assert!(text.starts_with("/g1:\nsnapshot=") && text.contains("\n\n/g2:\nsnapshot="), "{text}");
    // The output for a single directory has no heading, so that its lines can be passed to `policy set`.
    assert!(ctl.ok("policy get /g[2]").text().starts_with("snapshot="));
    ctl.refused("policy get /h*", &["/h*", "no such file or directory"]);
    up.stop();
}
