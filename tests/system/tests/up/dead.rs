//! Tests that deleted files can be restored and purged ones cannot, even if an operation is interrupted.

use std::collections::BTreeMap;

use eggs_client::{Client, CreateOptions, ListOptions, Replace};
use eggs_proto::pb::write_op::Op;
use eggs_proto::{InodeId, Time, pb};
use eggs_tests::{Up, Vandal, bytes, runtime, scratch};

async fn put(client: &Client, path: &str, size: usize) {
    let options = CreateOptions { replace: Replace::File, ..CreateOptions::default() };
    client.put_bytes(path, bytes(size, 7).into(), &options).await.unwrap();
}

async fn read(client: &Client, path: &str) -> Vec<u8> {
    client.open(path).await.unwrap().read_all(1 << 24).await.unwrap().to_vec()
}

async fn names(client: &Client, path: &str, at: Time) -> Vec<String> {
    let listing = client.list(path, ListOptions { at, ..ListOptions::default() }).await.unwrap();
    listing.all().await.unwrap().iter().map(|entry| entry.name_lossy().into_owned()).collect()
}

#[test]
fn undelete_restores_tree_as_it_was() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    runtime().block_on(async {
        let client = up.client().await;
        for path in ["/t", "/t/a", "/t/a/b", "/t/a/b/c"] {
            client.mkdir(path, None).await.unwrap();
        }
        put(&client, "/t/a/small", 100).await;
        put(&client, "/t/a/b/large", 300_000).await;
        put(&client, "/t/moved", 5000).await;
        put(&client, "/t/a/b/replaced", 10).await;
        put(&client, "/t/a/b/replaced", 20).await;
        // The inode of this file is on the shard of `/t`.
        client.rename("/t/moved", "/t/a/b/moved", Replace::Refuse).await.unwrap();
        client.rename("/t/a/small", "/t/a/b/c/small", Replace::Refuse).await.unwrap();
        let whole = client.now();
        ctl.ok("rm -r /t/a");
        let gone = client.now();
        assert_eq!(ctl.names("/t"), [""; 0]);
        assert_eq!(ctl.ok("undelete --dry-run /t/a/b/large").text(), "+ /t/a/\n+ /t/a/b/\n+ /t/a/b/large\n");
        let deleted = ctl.ok("ls --dead --deleted --json /t").json();
        assert_eq!(deleted.as_array().unwrap().len(), 1, "{deleted}");
        assert_eq!(deleted[0]["name"], "a");

        let report = ctl.ok("undelete -r /t/a --json").json();
        assert_eq!((&report["directories"], &report["files"]), (&3.into(), &4.into()), "{report}");
        for (path, size) in [("large", 300_000), ("moved", 5000), ("replaced", 20), ("c/small", 100)] {
            assert_eq!(read(&client, &format!("/t/a/b/{path}")).await, bytes(size, 7), "{path}");
        }
        // History is unchanged, including the period in which the tree was deleted.
        assert_eq!(names(&client, "/t", whole).await, ["a"]);
        assert_eq!(names(&client, "/t", gone).await, [""; 0]);
        assert!(client.resolve_at("/t/a/b/large", whole).await.is_ok());
        assert!(client.resolve_at("/t/a/b/large", gone).await.unwrap_err().is_not_found());
        ctl.refused("undelete /t/a", &["undeleted since"]);
        ctl.assert_clean();

        // Undelete to a different path, from a directory that is itself deleted.
        ctl.ok("rm -r /t/a");
        // The file has been undeleted and deleted again since that instant.
        ctl.ok(&format!("undelete /t/a/b/large --at {} --to /t/x", whole.0));
        ctl.run(["undelete", "/t/a", "--to", "/t/again"]).code(0).says(&["3 files", "undelete -r /t/again"]);
        assert_eq!(ctl.names("/t"), ["again", "x"]);
        assert_eq!(ctl.names("/t/again"), [""; 0]);
        assert_eq!(read(&client, "/t/x").await, bytes(300_000, 7));
        // Restore the rest of the old contents. Their old name is now taken by another entry.
        put(&client, "/t/again/b", 1).await;
        ctl.refused("undelete /t/again/b", &["/t/again/b", "exists"]);
        ctl.ok("undelete -r /t/again/b --to /t/b");
        assert_eq!(ctl.names("/t/b"), ["c", "moved", "replaced"]);
        ctl.assert_clean();
    });
    up.stop();
}

#[test]
fn undelete_at_instant_restores_contents_of_existing_directory() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    runtime().block_on(async {
        let client = up.client().await;
        for path in ["/d", "/d/stays", "/d/goes", "/elsewhere"] {
            client.mkdir(path, None).await.unwrap();
        }
        for path in ["/d/one", "/d/stays/two", "/d/goes/three", "/d/stays/taken", "/d/moved"] {
            put(&client, path, 10).await;
        }
        let then = client.now();
        for path in ["/d/one", "/d/stays/two", "/d/stays/taken"] {
            client.unlink(path).await.unwrap();
        }
        ctl.ok("rm -r /d/goes");
        put(&client, "/d/stays/taken", 99).await;
        put(&client, "/d/new", 10).await;
        client.rename("/d/moved", "/elsewhere/moved", Replace::Refuse).await.unwrap();
        let outcome = ctl.run(["undelete", "-r", "/d", "--at", &then.0.to_string(), "--json"]).code(1);
        let said = [("/d/stays/taken", "file exists"), ("/d/moved", "moved to /elsewhere/moved")];
        for (path, why) in said {
            assert!(outcome.stderr.lines().any(|line| line.contains(path) && line.contains(why)), "{path}");
        }
        let report = outcome.json();
        assert_eq!(
            (&report["directories"], &report["files"], &report["refused"]),
            (&1.into(), &3.into(), &1.into()),
            "{report}"
        );
        assert_eq!(ctl.names("/d"), ["goes", "new", "one", "stays"]);
        assert_eq!(ctl.names("/d/goes"), ["three"]);
        assert_eq!(ctl.names("/d/stays"), ["taken", "two"]);
        assert_eq!(read(&client, "/d/stays/taken").await.len(), 99);
        ctl.run(["undelete", "-r", "/d", "--replace", "--at", &then.0.to_string()])
            .code(0)
            .says(&["/d/moved"]);
        assert_eq!(read(&client, "/d/stays/taken").await.len(), 10);
        assert_eq!(client.deaths("/d/stays/taken", Time::ZERO).await.unwrap().len(), 2);
        ctl.assert_clean();
    });
    up.stop();
}

/// Returns the inode of every path below a directory at an instant.
async fn tree(client: &Client, path: &str, at: Time) -> BTreeMap<String, InodeId> {
    let mut found = BTreeMap::new();
    let mut waiting = vec![path.to_owned()];
    while let Some(path) = waiting.pop() {
        let listing = client.list(&path, ListOptions { at, ..ListOptions::default() }).await.unwrap();
        for entry in listing.all().await.unwrap() {
            let path = format!("{path}/{}", entry.name_lossy());
            if entry.target.is_directory() {
                waiting.push(path.clone());
            }
            found.insert(path, entry.target);
        }
    }
    found
}

#[test]
fn undelete_restores_tree_despite_intermediate_renames() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    runtime().block_on(async {
        let client = up.client().await;
        for path in ["/t", "/t/d", "/t/d/e", "/t/d/e/f", "/t/b", "/trash"] {
            client.mkdir(path, None).await.unwrap();
        }
        let files = [
            "renamed",
            "left",
            "b/right",
            "replaced",
            "again",
            "deeper",
            "d/e/f/far",
            "d/e/up",
            "away",
            "trashed",
        ];
        for (size, path) in files.into_iter().enumerate() {
            put(&client, &format!("/t/{path}"), 10 + size).await;
        }
        let then = client.now();
        let expected = tree(&client, "/t", then).await;
        for (from, to) in [
            ("renamed", "t/new-name"),
            ("deeper", "t/b/deeper"),
            ("d/e/up", "t/up"),
            ("away", "away"),
            ("trashed", "trash/trashed"),
            ("d/e/f", "t/d/e/g"),
            ("d/e", "t/d/h"),
            ("d", "t/i"),
        ] {
            client.rename(format!("/t/{from}"), format!("/{to}"), Replace::Refuse).await.unwrap();
        }
        client.exchange("/t/left", "/t/b/right").await.unwrap();
        put(&client, "/t/replaced", 1000).await;
        put(&client, "/t/renamed", 1000).await;
        client.unlink("/t/again").await.unwrap();
        ctl.ok("undelete /t/again");
        ctl.ok("rm /trash/trashed");
        ctl.ok("rm -r /t");

        // A file that was moved out of the tree stays there, and is reported.
        ctl.run(["undelete", "-r", "/t", "--at", &then.0.to_string()])
            .code(0)
            .says(&["/t/away", "moved to /away"]);
        let mut without = expected.clone();
        without.remove("/t/away");
        assert_eq!(tree(&client, "/t", Time::ZERO).await, without);
        ctl.ok(&format!("undelete -r /t --at {} --copy", then.0));
        assert_eq!(read(&client, "/t/away").await, read(&client, "/away").await);
        assert!(tree(&client, "/t", Time::ZERO).await.keys().eq(expected.keys()));

        // The tree itself may have been renamed before it was deleted.
        ctl.ok("mv /t /u");
        ctl.ok("rm -r /u");
        ctl.ok("rm /away");
        ctl.ok("purge /away --yes");
        ctl.run(["undelete", "-r", "/t", "--at", &then.0.to_string()]).refused(&["/t/away", "purged"]);
        assert_eq!(tree(&client, "/t", Time::ZERO).await, without);
        ctl.assert_clean();
    });
    up.stop();
}

/// The name of one file to restore is taken by another file that must also be restored.
#[test]
fn file_replaced_by_undelete_is_restored_to_its_old_name() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    runtime().block_on(async {
        let client = up.client().await;
        client.mkdir("/t", None).await.unwrap();
        put(&client, "/t/a", 10).await;
        put(&client, "/t/b", 20).await;
        let then = client.now();
        let expected = tree(&client, "/t", then).await;
        for command in ["mv /t/a /t/c", "mv /t/b /t/a", "rm /t/c"] {
            ctl.ok(command);
        }
        ctl.ok(&format!("undelete -r /t --replace --at {}", then.0));
        assert_eq!(tree(&client, "/t", Time::ZERO).await, expected);
        ctl.assert_clean();
    });
    up.stop();
}

/// Moved entries are copied back, and replace whatever is now at their old paths.
#[test]
fn undelete_copy_replaces_entries_at_old_paths() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    runtime().block_on(async {
        let client = up.client().await;
        for path in ["/t", "/t/a", "/t/b"] {
            client.mkdir(path, None).await.unwrap();
        }
        for (path, size) in [("/t/a/f", 10), ("/t/b/g", 20), ("/t/away", 30)] {
            put(&client, path, size).await;
        }
        let then = client.now();
        for command in ["mv --exchange /t/a /t/b", "mv /t/away /away", "mkdir -p /t/away/below"] {
            ctl.ok(command);
        }
        let undelete = format!("undelete -r /t --replace --copy --at {}", then.0);
        let plan = ctl.ok(&format!("{undelete} --dry-run")).text();
        assert!(plan.lines().any(|line| line == "- /t/away"), "{plan}");
        ctl.ok(&undelete);
        for (path, size) in [("/t/a/f", 10), ("/t/b/g", 20), ("/t/away", 30)] {
            assert_eq!(read(&client, path).await, bytes(size, 7), "{path}");
        }
        assert_eq!(
            [names(&client, "/t/a", Time::ZERO).await, names(&client, "/t/b", Time::ZERO).await],
            [["f"], ["g"]]
        );
        ctl.assert_clean();
    });
    up.stop();
}

#[test]
fn files_deleted_just_before_recursive_removal_stay_deleted() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    runtime().block_on(async {
        let client = up.client().await;
        client.mkdir("/d", None).await.unwrap();
        client.mkdir("/d/e", None).await.unwrap();
        for n in 0..20 {
            put(&client, &format!("/d/{n}"), 10).await;
            put(&client, &format!("/d/e/{n}"), 10).await;
        }
        for n in 3..20 {
            client.unlink(format!("/d/{n}")).await.unwrap();
            client.unlink(format!("/d/e/{n}")).await.unwrap();
        }
        let expected = tree(&client, "/d", Time::ZERO).await;
        // Simulate a removal that was interrupted and is then restarted.
        let found = client.resolve_at("/d", Time::ZERO).await.unwrap();
        client.begin_removal(&found).await.unwrap();
        client.unlink("/d/1").await.unwrap();
        for _ in 0..2 {
            ctl.ok("rm -r /d");
            ctl.ok("undelete -r /d");
            assert_eq!(tree(&client, "/d", Time::ZERO).await, expected);
        }
        ctl.assert_clean();
    });
    up.stop();
}

/// A name was deleted three times, and purging the first version is rejected. The other two are still purged,
/// with their contents.
#[test]
fn purge_continues_after_one_version_is_rejected() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    runtime().block_on(async {
        let client = up.client().await;
        client.mkdir("/p", None).await.unwrap();
        put(&client, "/p/n", 100).await;
        ctl.ok("rm /p/n");
        for command in ["mkdir /p/n", "create-test-file /p/n/f", "rm -r /p/n"] {
            ctl.ok(command);
        }
        put(&client, "/p/n", 200).await;
        ctl.ok("rm /p/n");
        let deaths = client.deaths("/p/n", Time::ZERO).await.unwrap();
        let [first, _, _] = &deaths[..] else { panic!("{deaths:?}") };
        let lock = pb::LockDeadEdge {
            transaction: 1 << 40,
            directory: first.directory.0,
            name: first.name.clone(),
            died_at: first.died_at.0,
            target: first.target.0,
            areas: Vec::new(),
        };
        Vandal::new(&up, &client).step(first.directory.shard(), Op::LockDeadEdge(lock)).await;

        let report =
            ctl.run("purge /p/n --yes --json --timeout 3s".split(' ')).refused(&["/p/n", "busy"]).json();
        let counts = ["files", "directories", "refused"].map(|key| report[key].as_u64().unwrap());
        assert_eq!(counts, [2, 1, 1], "{report}");
        assert_eq!(client.deaths("/p/n", Time::ZERO).await.unwrap(), std::slice::from_ref(first));
    });
    up.stop();
}

#[test]
fn purge_removes_only_the_selected_entries() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    runtime().block_on(async {
        let client = up.client().await;
        for path in ["/p", "/p/a", "/p/a/b", "/p/c"] {
            client.mkdir(path, None).await.unwrap();
        }
        for (path, size) in
            [("/p/a/small", 100), ("/p/a/b/large", 300_000), ("/p/c/lives", 50), ("/p/f", 200)]
        {
            put(&client, path, size).await;
        }
        put(&client, "/p/c/lives", 60).await;
        client.rename("/p/f", "/p/a/b/f", Replace::Refuse).await.unwrap();
        let large = client.resolve("/p/a/b/large").await.unwrap();
        let old = client.now();
        ctl.ok("rm -r /p/a");
        let deleted = ctl.ok("ls --dead /p").text();
        assert!(deleted.contains('a'), "{deleted}");
        ctl.refused("purge /p/a --older-than 1h --yes", &["no entry with that name was deleted before then"]);
        ctl.refused("purge /p/a", &["3 files", "2 directories", "--yes"]);
        assert_eq!(ctl.ok("ls --dead /p").text(), deleted, "nothing was done");
        ctl.assert_clean();
        let report = ctl.ok("purge /p/a --yes --json").json();
        assert_eq!((&report["files"], &report["directories"]), (&3.into(), &2.into()), "{report}");
        ctl.refused("undelete /p/a", &["no entry with that name"]);
        assert!(client.stat_inode(large).await.unwrap_err().is_not_found());
        // The directory's history is now incomplete. Listing it fails, instead of pretending that the purged
        // names never existed.
        let listing = client.list("/p", ListOptions { at: old, ..ListOptions::default() }).await.unwrap();
        let refused = listing.all().await.unwrap_err().to_string();
        assert!(refused.contains("is not kept any more"), "{refused}");
        assert_eq!(names(&client, "/p/c", old).await, ["lives"]);
        assert_eq!(read(&client, "/p/c/lives").await.len(), 60);
        ctl.assert_clean();
        // A time of zero means "before everything", not "no limit".
        assert_eq!(ctl.ok("purge /p --before @0 --yes --json").json()["names"], 0);
        ctl.refused("undelete /p/f --at @0", &["/p/f"]);
        // If a deleted name exists again, the user must say whether to purge the name or the entries below
        // it.
        for command in ["mkdir /p/n", "create-test-file /p/n/old", "rm -r /p/n", "mkdir /p/n"] {
            ctl.ok(command);
        }
        ctl.ok("create-test-file /p/n/new");
        ctl.ok("rm /p/n/new");
        ctl.refused("purge /p/n --yes", &["--only name", "--only below"]);
        let report = ctl.ok("purge /p/n --only name --yes --json").json();
        assert_eq!((&report["files"], &report["directories"]), (&1.into(), &1.into()), "{report}");
        ctl.ok("undelete /p/n/new");
        ctl.ok("rm /p/n/new");
        let report = ctl.ok("purge /p/n --only below --yes --json").json();
        assert_eq!((&report["files"], &report["directories"]), (&1.into(), &0.into()), "{report}");
        ctl.ok("rmdir /p/n");
        ctl.ok("purge /p/n --yes");
        // This purges the deleted entries below a live directory, and the old name of the moved file.
        let report = ctl.ok("purge /p --yes --json").json();
        assert_eq!((&report["files"], &report["names"]), (&1.into(), &1.into()), "{report}");
        assert_eq!(ctl.ok("ls --dead /p").text(), "");
        assert_eq!(ctl.names("/p/c"), ["lives"]);
        ctl.refused("purge /p/c/lives --yes", &["nothing to purge"]);
        ctl.refused("purge /nowhere --yes", &["nothing to purge"]);

        // A path may lead through deleted directories. Two such directories have had the same path.
        for _ in 0..2 {
            ctl.ok("mkdir -p /q/in/tree");
            for path in ["/q/in/secret", "/q/in/other", "/q/in/tree/f"] {
                put(&client, path, 10).await;
            }
            ctl.ok("rm -r /q");
        }
        assert_eq!(ctl.ok("purge /q/in/secret --yes --json").json()["files"], 2);
        let report = ctl.ok("purge /q/in/tree --yes --json").json();
        assert_eq!((&report["files"], &report["directories"]), (&2.into(), &2.into()), "{report}");
        ctl.refused("purge /q/in/secret --yes", &["nothing to purge"]);
        ctl.refused("purge /q/never/secret --yes", &["no such file or directory"]);
        for path in ["/q", "/q/in", "/q/in/other"] {
            drop(ctl.run(["undelete", path]).code(0));
        }
        assert_eq!(ctl.names("/q/in"), ["other"]);
        // While the parent exists, the deleted directory that had its path is left alone.
        ctl.ok("rm /q/in/other");
        assert_eq!(ctl.ok("purge /q/in/other --yes --json").json()["files"], 1);
        ctl.refused("purge /q/in/other --yes", &["nothing to purge"]);
        ctl.assert_clean();
    });
    up.stop();
}

/// The tree has more directories than are restored concurrently.
#[test]
fn wide_tree_is_restored_except_for_taken_names() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    let directories: Vec<String> = (0..80).map(|n| format!("/d/{n:02}")).collect();
    runtime().block_on(async {
        let client = up.client().await;
        client.mkdir("/d", None).await.unwrap();
        for directory in &directories {
            client.mkdir(directory, None).await.unwrap();
            put(&client, &format!("{directory}/f"), 10).await;
        }
        let then = client.now().0.to_string();
        ctl.run(["rm", "-r"].into_iter().chain(directories.iter().map(String::as_str))).ok();
        let taken = ["/d/31", "/d/70"];
        for path in taken {
            put(&client, path, 99).await;
        }
        let outcome = ctl.run(["undelete", "-r", "/d", "--at", &then, "--json"]).code(1);
        for path in taken {
            let is_named = |line: &str| line.contains(path) && line.contains("file exists");
            assert!(outcome.stderr.lines().any(is_named), "{path}: {}", outcome.stderr);
        }
        let report = outcome.json();
        assert_eq!(
            (&report["directories"], &report["files"], &report["refused"]),
            (&78.into(), &78.into(), &2.into()),
            "{report}"
        );
        for directory in directories.iter().filter(|directory| !taken.contains(&directory.as_str())) {
            assert_eq!(read(&client, &format!("{directory}/f")).await, bytes(10, 7), "{directory}");
        }
    });
    ctl.assert_clean();
    up.stop();
}

/// An interrupted undelete leaves a live directory with most of its entries still deleted.
#[test]
fn interrupted_undelete_can_be_resumed() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    ctl.ok("mkdir -p /d/a/b /d/c");
    for name in ["/d/old", "/d/1", "/d/a/2", "/d/a/b/3", "/d/c/4"] {
        ctl.run_with(["put", "-", name], name.as_bytes()).ok();
    }
    ctl.ok("rm /d/old");
    ctl.refused("undelete -r /d", &["no entry with that name", "--at TIME"]);
    ctl.ok("rm -r /d");
    // Simulate the partial progress: some directories and one file.
    for name in ["/d", "/d/a", "/d/1"] {
        drop(ctl.run(["undelete", name]).code(0));
    }
    ctl.ok("undelete -r /d");
    assert_eq!(ctl.names("/d"), ["1", "a", "c"]);
    for name in ["/d/1", "/d/a/2", "/d/a/b/3", "/d/c/4"] {
        assert_eq!(ctl.ok(&format!("cat {name}")).stdout, name.as_bytes());
    }
    // Files that are deleted or replaced later are not affected by running the undelete again.
    ctl.ok("rm /d/1");
    ctl.run_with(["put", "-", "/d/c/4"], b"new").ok();
    ctl.ok("undelete -r /d --replace");
    assert_eq!(ctl.names("/d"), ["a", "c"]);
    assert_eq!(ctl.ok("cat /d/c/4").stdout, b"new");
    up.stop();
}
