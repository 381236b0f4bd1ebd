//! Tests for hard links without a mount: `ln`, copies that preserve links, their history, and what remains
//! after a purge. Top-level directories are on different shards.

use std::fs;
use std::os::unix::fs::{MetadataExt as _, symlink};
use std::path::Path;
use std::process::Command;
use std::time::UNIX_EPOCH;

use eggs_client::MoreAttributes;
use eggs_proto::names::ANCHORED;
use eggs_tests::{
    Ctl, TOO_LONG, Up, assert_same_tree, blocks, bytes, now, run, runtime, scratch, until,
    until_hard_links_are_allowed,
};

fn put(ctl: &Ctl, path: &str, contents: &[u8]) {
    ctl.run_with(["put", "-", path], contents).ok();
}

/// Makes `/one` and `/other` once the new cluster has its policies.
fn prepare(up: &Up) -> Ctl {
    until_hard_links_are_allowed(up);
    up.ctl().ok("mkdir /one /other");
    up.ctl()
}

fn links(ctl: &Ctl, path: &str) -> u64 {
    ctl.ok(&format!("stat --json {path}")).json()["links"].as_u64().unwrap_or(1)
}

/// Writes new contents that are visible through all names of the file, as a mount does.
pub(super) fn save(up: &Up, path: &str, contents: &[u8]) {
    runtime().block_on(async {
        let client = up.client().await;
        let found = client.stat(path).await.unwrap();
        let anchor = client.directory_inode(found.anchor().unwrap()).await.unwrap();
        let more = MoreAttributes { identity: found.identity, ..MoreAttributes::default() };
        let mut writer = anchor.make(ANCHORED).more_attributes(more).writer().await.unwrap();
        writer.write(contents).await.unwrap();
        writer.publish(found.inode).await.unwrap();
    });
}

#[test]
fn links_are_added_and_removed_and_last_purge_frees_all_blocks() {
    let folder = scratch();
    let up = Up::start_to_collect(&folder.path().join("data"));
    let ctl = prepare(&up);
    let first = bytes(300_000, 1);
    let second = bytes(200_000, 2);
    drop(ctl.run(["policy", "set", "/other", "span=64M:mirror1"]).code(0));
    put(&ctl, "/other/a", &first);
    for command in ["mv /other/a /one/a", "ln /one/a /one/b", "ln /one/b /other", "chmod 600 /other/b"] {
        ctl.ok(command);
    }
    ctl.refused("ln /one/a /other/b", &["/other/b", "exists"]);
    ctl.refused("ln /one /other/d", &["/one", "is a directory"]);
    ctl.refused("ln /one/none /other/d", &["/one/none", "no such"]);
    assert!(links(&ctl, "/one/a") == 3 && ctl.ok("stat /one/a").text().contains("600\nuid"));

    let then = now(&up);
    save(&up, "/one/a", &second);
    assert!(ctl.ok("cat /other/b").stdout == second);
    assert!(ctl.ok("stat /other/b").text().contains("layout=4+2"), "the strongest of all names (JA-14)");
    assert_eq!(ctl.ok(&format!("stat --json /other/b --at {then}")).json()["size"], first.len());
    assert_eq!(ctl.ok("log --json /other/b").json().as_array().unwrap().len(), 2);

    put(&ctl, "/one/a", b"another file");
    ctl.ok("mv /other/b /other/c");
    ctl.ok("rm /other/c");
    assert_eq!((links(&ctl, "/one/a"), links(&ctl, "/one/b")), (1, 1));
    ctl.ok("rm -r /one");
    ctl.ok("purge /one --yes");
    ctl.ok("undelete /other/c");
    assert!(links(&ctl, "/other/c") == 1 && ctl.ok("cat /other/c").stdout == second);
    ctl.assert_clean();

    ctl.ok("rm -r /other");
    ctl.ok("purge /other --yes");
    until("all blocks are erased", TOO_LONG, || (blocks(&up) == 0).then_some(()));
    assert_eq!(ctl.assert_clean()["files"], 0);
    up.stop();
}

#[test]
fn old_versions_of_a_file_that_still_exists_are_purged() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = prepare(&up);
    let is_kept = |at| ctl.run(["cat", "/one/a", "--at", &format!("{at}")]).stdout == b"old";
    put(&ctl, "/one/a", b"old");
    ctl.ok("ln /one/a /other/b");
    let first = now(&up);
    save(&up, "/one/a", b"old");
    assert!(ctl.run(["purge", "/other/b", "--yes"]).code(1).stderr.contains("another hard link keeps"));
    assert!(is_kept(first));
    ctl.ok("purge / --yes");
    assert!(!is_kept(first));

    let second = ctl.ok("snapshot create --json before /one").json()["at_ns"].as_u64().unwrap();
    save(&up, "/one/a", b"new");
    assert!(ctl.run(["purge", "/", "--yes"]).stderr.contains("the snapshot before keeps it"));
    assert!(is_kept(second));
    for command in ["snapshot rm before /one", "rm /other/b", "purge /other --yes", "purge /one/a --yes"] {
        ctl.ok(command);
    }
    assert!(!is_kept(second));

    // A historical read keeps its version alive.
    assert_eq!(ctl.ok(&format!("cat /one/a --at {}", now(&up))).text(), "new");
    ctl.ok("rm /one/a");
    ctl.ok("purge / --yes");
    assert_eq!(ctl.assert_clean()["files"], 0);
    up.stop();
}

#[test]
fn policies_and_snapshots_covering_any_hard_link_keep_old_versions() {
    let folder = scratch();
    let up = Up::start_to_collect(&folder.path().join("data"));
    let ctl = prepare(&up);
    put(&ctl, "/one/a", b"1");
    ctl.ok("ln /one/a /other/b");
    let snapshot = ctl.ok("snapshot create --json before /other").json()["at_ns"].as_u64().unwrap();
    save(&up, "/one/a", b"22");
    let then = now(&up);
    save(&up, "/one/a", b"333");
    let size = |at| {
        let found = ctl.run(["stat", "--json", "/other/b", "--at", &format!("{at}")]);
        (!found.stderr.contains("not kept")).then(|| found.ok().json()["size"].as_u64().unwrap())
    };
    for command in ["rm /one/a", "policy set /other keep=1d --now", "policy set / keep=0s --now"] {
        ctl.ok(command);
    }
    until("the first name is collected", TOO_LONG, || {
        ctl.ok("ls --dead /one").stdout.is_empty().then_some(())
    });
    // Wait for another round, so that the collector has also visited the anchor, whose versions were deleted
    // before this name.
    put(&ctl, "/one/later", b"");
    ctl.ok("rm /one/later");
    until("a later round has ended", TOO_LONG, || ctl.ok("ls --dead /one").stdout.is_empty().then_some(()));
    assert_eq!((size(snapshot), size(then)), (Some(1), Some(2)));
    ctl.ok("policy set /other keep=0s --now");
    until("the second version is collected", TOO_LONG, || size(then).is_none().then_some(()));
    assert_eq!(ctl.ok(&format!("cat /other/b --at {snapshot}")).text(), "1");
    assert_eq!(ctl.ok("cat /other/b").text(), "333");
    ctl.assert_clean();
    up.stop();
}

#[test]
fn undelete_restores_tree_from_before_files_were_linked() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = prepare(&up);
    put(&ctl, "/one/a", b"1");
    let before = now(&up);
    ctl.ok("ln /one/a /other/b");
    let after = now(&up);
    ctl.ok("rm -r /one");
    for at in [before, before, after] {
        ctl.ok(&format!("undelete -r /one --at {at}"));
        assert_eq!(links(&ctl, "/one/a"), 2);
    }
    save(&up, "/other/b", b"2");
    ctl.run(["undelete", "-r", "/one", "--at", &after.to_string()])
        .code(1)
        .says(&["/one/a", "since been modified"]);
    up.stop();
}

#[test]
fn copies_keep_hard_links() {
    let folder = scratch();
    let tree = folder.path().join("tree");
    fs::create_dir_all(tree.join("below")).unwrap();
    fs::write(tree.join("small"), "small").unwrap();
    fs::write(tree.join("large"), bytes(2 << 20, 1)).unwrap();
    symlink("small", tree.join("symbolic")).unwrap();
    for name in ["small", "large", "symbolic"] {
        fs::hard_link(tree.join(name), tree.join("below").join(name)).unwrap();
    }
    let counts = |tree: &Path| {
        ["small", "large", "symbolic"].map(|name| tree.join(name).symlink_metadata().unwrap().nlink())
    };
    let up = Up::start(&folder.path().join("data"));
    let ctl = prepare(&up).in_folder(folder.path());
    let back = folder.path().join("back");
    ctl.ok("put -r tree /one/tree");
    ctl.ok("get -r /one/tree back");
    assert_eq!(counts(&back), [2, 2, 2]);

    // Add one name that sorts first and one that sorts last, and change the contents of a file.
    fs::hard_link(tree.join("large"), tree.join("a")).unwrap();
    fs::hard_link(tree.join("symbolic"), tree.join("below/z")).unwrap();
    fs::write(tree.join("small"), "written").unwrap();
    for ends in ["tree eggs:/one/tree", "eggs:/one/tree eggs:/other/tree", "eggs:/other/tree back"] {
        ctl.ok(&format!("sync --delete {ends}"));
        assert_eq!(ctl.ok(&format!("sync --json {ends}")).json()["copied_files"], 0, "{ends}");
    }
    assert_eq!(counts(&back), [2, 3, 3]);
    assert_same_tree(&tree, &back);

    // One name becomes a separate file that differs only in its mode. Then it is linked again.
    run(
        Command::new("sh").args(["-ec", "rm a; cp -p large a; chmod 400 a"]).current_dir(&tree),
        b"",
        TOO_LONG,
    )
    .ok();
    ctl.ok("sync tree eggs:/one/tree");
    assert_eq!(ctl.ok("stat --json /one/tree/large").json()["links"], 2);
    fs::remove_file(tree.join("a")).and_then(|()| fs::hard_link(tree.join("large"), tree.join("a"))).unwrap();

    // A link replaces a file on another shard, and then another link.
    ctl.ok("put tree/small /other/taken");
    for _ in 0..2 {
        ctl.ok("ln -f /one/tree/large /other/taken");
        assert_eq!(ctl.ok("stat --json /other/taken").json()["links"], 3);
    }

    // When sharing is off, linked files are copied separately. Each is counted once, even though a
    // conflicting directory forces a second pass.
    ctl.ok("mkdir -p /plain/small");
    ctl.ok("policy set /plain share=off");
    ctl.run(["sync", "--delete", "tree", "eggs:/plain"]).code(0).says(&["not kept", "hard links of 8 files"]);
    ctl.refused("ln /plain/large /one/large", &["/plain", "share"]);
    ctl.assert_clean();
    up.stop();
}

/// Ways to link four equal files. Names with the same digit are one file.
const LINKINGS: [&str; 5] = ["0123", "0023", "0022", "0101", "0000"];
const LINKED_NAMES: [&str; 4] = ["a", "b", "c", "below/d"];

fn make_linked(tree: &Path, linking: &str) {
    fs::create_dir_all(tree.join("below")).unwrap();
    for (name, digit) in LINKED_NAMES.into_iter().zip(linking.bytes()) {
        let first = LINKED_NAMES[usize::from(digit - b'0')];
        if first == name {
            fs::write(tree.join(name), "equal").unwrap();
            fs::File::open(tree.join(name)).unwrap().set_modified(UNIX_EPOCH + TOO_LONG).unwrap();
        } else {
            fs::hard_link(tree.join(first), tree.join(name)).unwrap();
        }
    }
}

fn linking_of(tree: &Path) -> String {
    let files = LINKED_NAMES.map(|name| tree.join(name).metadata().unwrap().ino());
    files.iter().map(|file| files.iter().position(|first| first == file).unwrap().to_string()).collect()
}

#[test]
fn sync_and_rollback_reproduce_hard_links_of_source() {
    let folder = scratch();
    let pairs = || LINKINGS.into_iter().flat_map(|old| LINKINGS.map(|new| [old, new]));
    for pair in pairs() {
        make_linked(&folder.path().join("old").join(pair.concat()), pair[0]);
        make_linked(&folder.path().join("new").join(pair.concat()), pair[1]);
    }
    let up = Up::start(&folder.path().join("data"));
    let ctl = prepare(&up).in_folder(folder.path());
    let sync = |ends: &str| {
        ctl.ok(&format!("sync --delete {ends}"));
        assert_eq!(ctl.ok(&format!("sync --json {ends}")).json()["copied_files"], 0, "{ends}");
    };
    let assert_back_is = |side: usize| {
        sync("eggs:/one back");
        let found = |pair: [&str; 2]| linking_of(&folder.path().join("back").join(pair.concat()));
        let wrong = pairs().filter(|&pair| found(pair) != pair[side]).collect::<Vec<_>>();
        assert!(wrong.is_empty(), "side {side} of {wrong:?}");
    };
    sync("old eggs:/one");
    assert_back_is(0);
    ctl.ok("snapshot create before /one");
    ctl.ok("ln /one/01230123/a /other/outside");
    sync("new eggs:/one");
    assert_back_is(1);
    assert_eq!(links(&ctl, "/one/01230123/a"), 2);
    sync("--at before eggs:/one eggs:/one");
    assert_back_is(0);
    assert_eq!(links(&ctl, "/one/01230123/a"), 1);
    up.stop();
}
