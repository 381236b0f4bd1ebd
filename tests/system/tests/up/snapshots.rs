//! Tests that a snapshot stays readable through its path whatever happens to its ancestors, and that it can
//! be read by name.

use std::fs;
use std::time::Duration;

use eggs_client::AttributeChanges;
use eggs_proto::Time;
use eggs_tests::{Ctl, Up, scratch, until};

/// Time limit for the collector on a busy machine.
const LIMIT: Duration = Duration::from_secs(90);

/// Commands that run after a snapshot of `@/p/u` is taken. `@` stands for the case's own directory, which
/// also contains `q`, `new` and `link`.
const CASES: &[(&str, &[&str])] = &[
    ("renamed", &["mv @/p/u @/p/old"]),
    ("moved", &["mv @/p/u @/q/u", "mv @/p @/old"]),
    ("moved-back", &["mv @/p/u @/q/u", "mv @/q/u @/p/v", "mv @/p/v @/new/u", "rmdir @/q", "rm -r @/p"]),
    ("above-renamed", &["mv @/p @/old"]),
    ("above-moved", &["mv @/p @/q/p", "mv @/q/p @/q/old", "rm -r @/q"]),
    ("exchanged", &["mv --exchange @/p/u @/new"]),
    ("published", &["publish @/new @/p"]),
    ("removed", &["rm -r @"]),
    ("undeleted", &["rm -r @/p", "undelete -r @/p"]),
    ("sibling", &["rm @/p/sibling", "rmdir @/q"]),
    ("file-moved", &["mv @/p/u/f @/q/g", "mv @/q/g @/q/h", "rm @/q/h"]),
    ("link", &["rm @/link", "mv @/p @/old"]),
];

fn put(ctl: &Ctl, path: &str, contents: &str) {
    ctl.run_with(["put", "-", path], contents.as_bytes()).ok();
}

/// The path under which the snapshot of a case is made.
fn typed_path(case: &str) -> String {
    format!("/{case}/{}/u", if case == "link" { "link" } else { "p" })
}

/// Creates the snapshot of each case and runs the case's commands. Snapshots created without a path are like
/// the ones that policies create.
fn play(up: &Up, ctl: &Ctl) {
    let runtime = eggs_tests::runtime();
    let client = runtime.block_on(up.client());
    for (case, commands) in CASES {
        let run = |command: &str| ctl.ok(&command.replace('@', &format!("/{case}")));
        run("mkdir -p @/p/u @/q @/new");
        run("ln -s p @/link");
        run("touch @/p/sibling");
        put(ctl, &format!("/{case}/p/u/f"), case);
        if *case == "link" {
            run(&format!("snapshot create {case} {}", typed_path(case)));
        } else {
            let directory = runtime.block_on(client.resolve(typed_path(case))).unwrap();
            let name = (*case).to_owned();
            let instant = client.now();
            let snapshot = eggs_client::Snapshot { name, directory, instant, ..Default::default() };
            runtime.block_on(client.create_snapshot(snapshot)).unwrap();
        }
        for command in *commands {
            run(command);
        }
    }
}

fn assert_readable(ctl: &Ctl) {
    for (case, _) in CASES {
        let path = typed_path(case);
        assert_eq!(ctl.ok(&format!("cat --at {case} {path}/f")).text(), *case);
        assert_eq!(ctl.ok(&format!("find --at {case} --type f {path}")).text(), format!("{path}/f\n"));
    }
}

fn dead(ctl: &Ctl, directory: &str) -> Vec<String> {
    let listed = ctl.ok(&format!("ls --dead --json {directory}")).json();
    listed.as_array().unwrap().iter().map(|entry| entry["name"].as_str().unwrap().to_owned()).collect()
}

fn remove_snapshots(ctl: &Ctl) {
    for snapshot in ctl.ok("snapshot ls --json").json().as_array().unwrap() {
        let [name, inode] = ["name", "inode"].map(|field| snapshot[field].as_str().unwrap());
        ctl.ok(&format!("snapshot rm {name} {inode}"));
    }
}

#[test]
fn purge_keeps_ancestor_path_of_a_snapshotted_directory() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    play(&up, &ctl);
    ctl.refused("purge /renamed/p/u --yes", &["/renamed/p/u", "snapshot renamed keeps it"]);
    // Entries that are not on the path to a snapshot are purged, even if they have the same name as one that
    // is.
    ctl.ok("purge /sibling --yes");
    for name in ["g", "h"] {
        ctl.refused(&format!("purge /file-moved/q/{name} --yes"), &["snapshot file-moved keeps it"]);
    }
    ctl.ok("rm /sibling/link");
    ctl.ok("purge /sibling/link --yes");
    let _ = ctl.run(["purge", "/", "--yes"]).code(1);
    assert_readable(&ctl);
    ctl.refused("ls --at sibling /sibling/p", &["not kept"]);
    ctl.ok("cp -r --at removed /removed/p/u /copy");
    ctl.ok("sync --at above-moved eggs:/above-moved/p/u eggs:/synced");
    assert_eq!(ctl.ok("cat /copy/f /synced/f").text(), "removedabove-moved");

    remove_snapshots(&ctl);
    ctl.ok("purge / --yes");
    assert_eq!(dead(&ctl, "/"), [""; 0]);
    ctl.assert_clean();
    up.stop();
}

#[test]
fn janitor_keeps_ancestor_path_of_a_snapshotted_directory() {
    let folder = scratch();
    let up = Up::start_to_collect(&folder.path().join("data"));
    let ctl = up.ctl();
    play(&up, &ctl);
    ctl.ok("policy set / keep=0s --now");
    // In the second pass, directories have dropped the former parents that the janitor considers unnecessary.
    for _ in 0..2 {
        ctl.ok("touch /last");
        ctl.ok("rm /last");
        until("the last death is collected", LIMIT, || (dead(&ctl, "/") == ["removed"]).then_some(()));
        until("nothing is due", LIMIT, || {
            ctl.ok("gc run --dry-run /").text().starts_with("0 deleted names").then_some(())
        });
    }
    assert_eq!(dead(&ctl, "/sibling"), [""; 0]);
    assert_readable(&ctl);

    remove_snapshots(&ctl);
    until("the ways are collected", LIMIT, || {
        (dead(&ctl, "/renamed/p").is_empty() && dead(&ctl, "/moved").is_empty()).then_some(())
    });
    up.stop();
}

#[test]
fn snapshot_name_is_accepted_wherever_a_time_is() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl().in_folder(folder.path());
    ctl.ok("mkdir /a /b");
    for name in ["/a/f", "/a/early", "/a/late"] {
        put(&ctl, name, "first");
    }
    ctl.ok("rm /a/early");
    assert!(ctl.ok("snapshot create before /a").text().contains("--at before or"));
    put(&ctl, "/a/f", "second");
    ctl.ok("rm /a/late");
    for command in ["ls", "du", "stat", "checksum", "log"] {
        ctl.ok(&format!("{command} --at before /a/late"));
    }
    assert!(ctl.ok("tree --at before /a").text().contains("late"));
    ctl.ok("get --at before /a/f f");
    assert_eq!(fs::read_to_string(folder.path().join("f")).unwrap(), "first");
    assert_eq!(ctl.ok("ls --dead --since before /a").text(), "f\nlate\n");
    assert_eq!(ctl.ok("ls --dead --until before /a").text(), "early\n");
    assert_eq!(ctl.ok("find --newer before --type f /a").text(), "/a/f\n");
    assert_eq!(ctl.ok("purge /a --before before --yes --json").json()["files"], 1);
    ctl.ok("undelete --at before /a/late");
    ctl.run(["ls", "--at", "befor", "/a"]).code(2).says(&["not a valid time", "no snapshot befor"]);

    // The path distinguishes snapshots that have the same name.
    put(&ctl, "/b/f", "other");
    let at = ctl.ok("snapshot create --json before /b").json()["at_ns"].to_string();
    assert_eq!(ctl.ok("cat --at before /a/f").text(), "first");
    assert_eq!(ctl.ok("cat --at before /b/*").text(), "other");
    for paths in ["/", "/a /b"] {
        ctl.refused(&format!("ls --at before {paths}"), &["2 different times", &format!("{at} (/b)")]);
    }

    // A valid time takes precedence over a snapshot with that name.
    ctl.run(["snapshot", "create", "now", "/a"]).code(0).says(&["warning", "snapshot:now"]);
    ctl.ok("snapshot create 20261201 /a");
    put(&ctl, "/a/f", "third");
    assert_eq!(ctl.ok("cat --at now /a/f").text(), "third");
    for name in ["snapshot:now", "20261201"] {
        assert_eq!(ctl.ok(&format!("cat --at {name} /a/f")).text(), "second");
    }

    let completed = |line| ctl.run(["complete", "--", line]).ok().text();
    assert_eq!(completed("eggsctl ls --at "), "only\n20261201\nbefore\nsnapshot:now\n");
    assert_eq!(completed("eggsctl snapshot rm n"), "only\nnow\n");
    up.stop();
}

#[test]
fn snapshot_name_never_resolves_to_unrelated_directory() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    ctl.ok("mkdir -p /p/a/below /b /c /q");
    let at = ctl.ok("snapshot create --json nightly /p/a").json()["at_ns"].to_string();
    put(&ctl, "/b/f", "new");
    for command in [
        "sync --at nightly --delete eggs:/b eggs:/b",
        "purge /b --before nightly --yes",
        "ls --at nightly /b /c",
        "ls --at nightly /p/a /b",
    ] {
        ctl.refused(command, &["not a snapshot of /b", &format!("{at} (/p/a)")]);
    }
    ctl.ok("mv /p/a /q/moved");
    for path in ["/", "/p", "/q", "/q/moved", "/q/moved/below"] {
        ctl.ok(&format!("ls --dead --since nightly {path}"));
    }
    up.stop();
}

#[test]
fn janitor_counts_former_path_of_a_snapshotted_directory_as_kept_by_the_snapshot() {
    let folder = scratch();
    let up = Up::start_to_collect_after(&folder.path().join("data"), 2);
    let ctl = up.ctl();
    ctl.ok("mkdir /u");
    ctl.ok("snapshot create s /u");
    ctl.ok("mv /u /old");
    ctl.ok("policy set / keep=0s --now");
    until("the old name is pinned", LIMIT, || {
        (ctl.ok("gc status --json").json()["pinned_names"] == 1).then_some(())
    });
    up.stop();
}

#[test]
fn number_without_unit_warns_about_its_meaning() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    for (command, words) in [
        ("purge / --older-than 30 --yes", "means 30 seconds"),
        ("snapshot create s --for 30", "means 30 seconds"),
        ("purge / --before 30 --yes", "means 30 nanoseconds"),
        ("touch -d 30 /f", "means 30 nanoseconds"),
    ] {
        ctl.run(command.split(' ')).code(0).says(&["warning", words]);
    }
    ctl.ok("purge / --older-than 30s --yes");
    assert_eq!(ctl.ok("ls / --timeout 30").stderr, "", "this destroys nothing");
    ctl.ok("touch -d 1700000000 /f");
    assert_eq!(ctl.ok("stat --json /f").json()["mtime_ns"], 1_700_000_000_000_000_000_u64);
    ctl.run(["purge", "/", "--before", "1700000000000", "--yes"]).code(2).says(&["@SECONDS"]);
    up.stop();
}

/// SH-20
#[test]
fn a_rollback_restores_attributes_however_often_they_have_changed() {
    let folder = scratch();
    let up = Up::start_to_collect(&folder.path().join("data"));
    let ctl = up.ctl();
    let runtime = eggs_tests::runtime();
    let client = runtime.block_on(up.client());
    ctl.ok("mkdir -p /d/below");
    put(&ctl, "/d/f", "contents");
    ctl.ok("ln -s f /d/link");
    let paths = ["/d", "/d/below", "/d/f", "/d/link"];
    let change = |turn: u32| {
        let changes = AttributeChanges {
            mode: Some(0o700 + turn),
            uid: Some(turn),
            gid: Some(turn),
            set_xattrs: vec![
                ("user.turn".into(), turn.to_string().into()),
                (format!("user.{turn}").into(), "new".into()),
            ],
            ..AttributeChanges::default()
        };
        for path in paths {
            let inode = runtime.block_on(client.stat(path)).unwrap().inode;
            runtime.block_on(client.set_attributes_inode(inode, changes.clone())).unwrap();
        }
    };
    let stat = |at| paths.map(|path| runtime.block_on(client.at(at).stat(path)).unwrap());
    let attributes = || stat(Time::ZERO).map(|found| (found.mode, found.uid, found.gid, found.xattrs));
    change(1);
    let before = attributes();
    ctl.ok("snapshot create before /d");
    (2..4).for_each(change);
    let unpinned = stat(Time::ZERO)[2].changed_at;
    (4..24).for_each(change);
    until("attributes that no snapshot has are collected", LIMIT, || {
        stat(unpinned).iter().all(|found| found.is_later).then_some(())
    });
    ctl.ok("sync --delete --at before eggs:/d eggs:/d");
    assert_eq!(attributes(), before);
    for copy in ["sync eggs:/d eggs:/synced", "cp -rp /d /copied"] {
        let said = ctl.run(format!("{copy} --at {}", unpinned.0).split(' ')).code(0).stderr;
        assert!(
            said.contains("/d/f: not kept: the former permissions") && said.ends_with(" files\n"),
            "{said}"
        );
    }
    ctl.assert_clean();
    up.stop();
}
