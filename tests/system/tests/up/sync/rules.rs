//! Tests for which files count as unchanged, and for how paths and patterns are interpreted.

use std::fs::{self, File};
use std::os::unix::fs::symlink;
use std::path::Path;
use std::time::{Duration, SystemTime};

use eggs_tests::{Up, now, scratch};
use rustix::fs::{AtFlags, CWD, Timespec, Timestamps};

use super::{counts, sync, write_at};

const SECOND: u64 = 1_000_000_000;

fn set_time(path: &Path, nanos: u64) {
    File::open(path).unwrap().set_modified(SystemTime::UNIX_EPOCH + Duration::from_nanos(nanos)).unwrap();
}

#[test]
fn within_the_cluster_checksums_are_compared() {
    let folder = scratch();
    let at = |name: &str| folder.path().join(name);
    // Create two trees that differ only in the contents of a file and the target of a symlink.
    for tree in ["good", "evil"] {
        fs::create_dir(at(tree)).unwrap();
        write_at(&at(tree).join("file"), tree.as_bytes(), 1000);
        write_at(&at(tree).join("same"), b"same", 1000);
        symlink(tree, at(tree).join("link")).unwrap();
        let time = Timespec { tv_sec: 1000, tv_nsec: 0 };
        let times = Timestamps { last_access: time, last_modification: time };
        rustix::fs::utimensat(CWD, at(tree).join("link"), &times, AtFlags::SYMLINK_NOFOLLOW).unwrap();
    }
    let up = Up::start(&at("data"));
    let ctl = up.ctl().in_folder(folder.path());
    sync(&ctl, "good eggs:/d");
    let then = now(&up);
    assert_eq!(counts(&sync(&ctl, "--checksum evil eggs:/d")), [2, 1, 0, 0]);
    assert_eq!(counts(&sync(&ctl, &format!("--at {then} --delete eggs:/d eggs:/d"))), [2, 1, 0, 0]);
    assert_eq!(ctl.ok("cat /d/file").text() + &ctl.ok("readlink /d/link").text(), "goodgood\n");
    up.stop();
}

#[test]
fn rounded_times_cause_no_copy_and_hide_no_change() {
    const TIME: u64 = 1_000_000_001 * SECOND + 123_456_789;
    let folder = scratch();
    let at = |name: &str| folder.path().join(name);
    fs::create_dir(at("source")).unwrap();
    let steps = [100, 10_000_000, SECOND, 2 * SECOND];
    let write_all = |contents: &str, time: u64| {
        for step in steps {
            fs::write(at(&format!("source/{step}")), contents).unwrap();
            set_time(&at(&format!("source/{step}")), time);
        }
    };
    write_all("one", TIME);
    let up = Up::start(&at("data"));
    let ctl = up.ctl().in_folder(folder.path());
    sync(&ctl, "source eggs:/d");
    sync(&ctl, "eggs:/d disk");
    steps.into_iter().for_each(|step| set_time(&at(&format!("disk/{step}")), TIME - TIME % step));
    assert_eq!(counts(&sync(&ctl, "eggs:/d disk")), [0, 4, 0, 0]);
    sync(&ctl, "disk eggs:/round");

    // Neither this disk nor the cluster rounds times, so a change within one rounding step is detected.
    write_all("two", TIME + 1);
    for words in ["source eggs:/d", "eggs:/d disk", "source eggs:/round"] {
        assert_eq!(counts(&sync(&ctl, words)), [4, 0, 0, 0], "{words}");
    }
    up.stop();
}

#[test]
fn missing_parents_are_made() {
    let folder = scratch();
    let at = |name: &str| folder.path().join(name);
    fs::create_dir(at("source")).unwrap();
    fs::write(at("source/f"), "f").unwrap();
    let up = Up::start(&at("data"));
    let ctl = up.ctl().in_folder(folder.path());
    for words in ["source eggs:/a/b/c", "eggs:/a/b/c eggs:/x/y/", "eggs:/x/y/c l/m/n", "eggs:/x/y/c o/p/"] {
        let look = || (ctl.names("/"), fs::read_dir(folder.path()).unwrap().count());
        let before = look();
        assert!(ctl.ok(&format!("sync --dry-run {words}")).text().starts_with("+ f\n"), "{words}");
        assert_eq!(look(), before, "{words}");
        assert_eq!(counts(&sync(&ctl, words)), [1, 0, 0, 0], "{words}");
    }
    assert!(at("l/m/n/f").exists() && at("o/p/c/f").exists());
    ctl.refused("sync eggs:/a eggs:/a/new/deep", &["into itself"]);
    ctl.refused("sync nothing eggs:/a/new/deep", &["no such file"]);
    assert_eq!(ctl.names("/a"), ["b"]);
    for destination in ["eggs:/a/b/c/f/", "eggs:/a/b/c/f/g/h", "source/f/", "source/f/g/h"] {
        ctl.refused(&format!("sync eggs:/x {destination}"), &["not a directory"]);
    }
    up.stop();
}

#[test]
fn patterns_match_unicode_characters_and_paths_accept_eggs_prefix() {
    let folder = scratch();
    fs::write(folder.path().join("f"), "f").unwrap();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl().in_folder(folder.path());
    for words in [
        "mkdir eggs:/d",
        "put f eggs:/d/ä",
        "cp eggs:/d/ä eggs:/d/o",
        "mv eggs:/d/o eggs:/d/ö",
        "touch eggs:/d/ab",
        "ln -s eggs:/d/ä eggs:/link",
        "get eggs:/link back",
        "stat eggs:/d",
        "policy get eggs:/d",
        "snapshot create s eggs:/d",
    ] {
        drop(ctl.run(words.split(' ')).code(0));
    }
    ctl.refused("get /d/ab eggs:/x", &["a local path is expected"]);
    ctl.refused("put eggs:/d/ab /x", &["a local path is expected"]);

    assert_eq!(ctl.ok("cat eggs:/d/?").text(), "ff");
    assert_eq!(ctl.ok("find /d --iname [Ä]").text(), "/d/ä\n");
    assert_eq!(counts(&sync(&ctl, "--exclude [ä]* eggs:/d copy")), [2, 0, 0, 0]);
    ctl.ok("rm --glob eggs:/d/??");
    assert_eq!(ctl.names("eggs:/d"), ["ä", "ö"]);
    up.stop();
}

#[test]
fn get_reports_overwritten_files() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl().in_folder(folder.path());
    ctl.ok("mkdir -p /d/below");
    ctl.ok("touch /d/same /d/below/edited");
    ctl.ok("get -r /d back");
    ctl.ok("touch /d/new");
    fs::write(folder.path().join("back/below/edited"), "mine").unwrap();
    let said = ctl.run(["get", "-r", "/d", "back"]).code(0).stderr;
    let expected = "eggsctl: get: back/below/edited: overwriting it\n\
                    eggsctl: get: overwritten: 1 file with the same size and time\n";
    assert!(said.ends_with(expected) && !said.contains("new"), "{said}");
    assert!(!ctl.run(["get", "-rn", "/d", "back"]).code(1).stderr.contains("overwrit"));
    up.stop();
}
