//! Tests that every kind of copy preserves extended attributes and times before 1970.

use std::fs::{self, File, FileTimes};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::time::{Duration, SystemTime};

use eggs_tests::{Up, bytes, scratch};
use rustix::fs::{XattrFlags, getxattr, removexattr, setxattr};

const NAMES: [&str; 4] = ["", "below", "below/large", "small"];

fn old() -> SystemTime {
    SystemTime::UNIX_EPOCH - Duration::new(3_000_000, 123_456_789)
}

/// Returns the `user.is` attribute of each file and directory.
fn marks(tree: &Path) -> Vec<String> {
    let mark = |name: &str| {
        let mut value = [0; 100];
        let length = getxattr(tree.join(name), "user.is", &mut value).unwrap();
        String::from_utf8(value[..length].to_vec()).unwrap()
    };
    NAMES.into_iter().map(mark).collect()
}

#[test]
fn copies_have_the_attributes_and_times_of_their_originals() {
    let folder = scratch();
    let tree = folder.path().join("tree");
    fs::create_dir_all(tree.join("below")).unwrap();
    fs::write(tree.join("small"), "small").unwrap();
    fs::write(tree.join("below/large"), bytes(300_000, 1)).unwrap();
    for name in NAMES {
        let path = tree.join(name);
        setxattr(&path, "user.is", name.as_bytes(), XattrFlags::empty()).unwrap();
        File::open(&path).unwrap().set_times(FileTimes::new().set_modified(old())).unwrap();
    }
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl().in_folder(folder.path());
    // The commands must not warn about metadata that was not preserved.
    ctl.ok("put -r tree /tree");
    ctl.ok("sync eggs:/tree eggs:/twin");
    ctl.ok("sync tree eggs:/third");
    for (words, back) in [("get -r /tree", "one"), ("get -r /twin", "two"), ("sync eggs:/third", "three")] {
        ctl.ok(&format!("{words} {back}"));
        let back = folder.path().join(back);
        assert_eq!(marks(&back), NAMES, "{words}");
        for name in NAMES {
            assert_eq!(back.join(name).metadata().unwrap().modified().unwrap(), old(), "{words} {name}");
        }
    }
    let report = ctl.ok("sync --json tree eggs:/tree").json();
    assert_eq!((&report["copied_files"], &report["changed_attributes"]), (&0.into(), &0.into()), "{report}");

    // Copies within the cluster also preserve metadata: single files, whole trees, and copies restored to a
    // former path.
    ctl.ok("cp /tree/small /copy");
    assert!(ctl.ok("stat /copy").text().contains("xattr.user.is=small"));
    let then = ctl.ok("stat --json /copy").json()["created_at_ns"].to_string();
    ctl.ok("mv /tree/small /away");
    ctl.ok(&format!("undelete -r --copy --at {then} /tree"));
    let stat = ctl.ok("stat --json /tree/small").json();
    assert_eq!(stat["mtime"], "1969-11-27T06:39:59.876543211Z");
    assert_eq!(stat["mtime_ns"], -3_000_000_123_456_789_i64);
    assert!(ctl.ok("stat /tree/small").text().contains("xattr.user.is=small"));

    // `sync` sets only the changed attribute and does not copy the file.
    setxattr(tree.join("small"), "user.is", b"another", XattrFlags::empty()).unwrap();
    let report = ctl.ok("sync --json tree eggs:/third").json();
    assert_eq!((&report["copied_files"], &report["changed_attributes"]), (&0.into(), &1.into()), "{report}");
    assert!(ctl.ok("stat /third/small").text().contains("xattr.user.is=another"));

    // Human-readable output shows the old time.
    assert!(ctl.ok("ls -l /tree").text().contains("1969-11-27 06:39:59"));
    ctl.ok("touch /new");
    assert_eq!(ctl.ok("find / --type file --older 1970-01-01 --name small").text().lines().count(), 3);
    assert_eq!(ctl.ok("find / --older 1970-01-01 --name new").text(), "");
    up.stop();
}

/// Trees stored by an earlier version have no attributes in the cluster, while users may have tagged and
/// rated their local files.
#[test]
fn attributes_only_on_the_destination_are_kept() {
    let folder = scratch();
    let tree = folder.path().join("tree");
    let (below, file) = (tree.join("below"), tree.join("below/f"));
    fs::create_dir_all(&below).unwrap();
    fs::write(&file, "f").unwrap();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl().in_folder(folder.path());
    ctl.ok("put -r tree /tree");

    let tag = |path: &Path, name: &str| setxattr(path, name, b"1", XattrFlags::empty());
    let has = |path: &Path, name: &str| getxattr(path, name, &mut [0_u8; 9]).is_ok();
    // Together the names of the file are longer than 1 KiB.
    let long: Vec<String> = (0..6).map(|n| format!("user.{n}{}", "x".repeat(200))).collect();
    tag(&below, "user.tag").unwrap();
    long.iter().for_each(|name| tag(&file, name).unwrap());
    let report = ctl.ok("sync --json eggs:/tree tree").json();
    assert_eq!((&report["copied_files"], &report["changed_attributes"]), (&0.into(), &0.into()), "{report}");
    assert!(has(&below, "user.tag") && long.iter().all(|name| has(&file, name)));
    ctl.run(["get", "-r", "/tree", "tree"]).code(0).says(&["overwritten"]);
    assert!(has(&below, "user.tag"));

    // A destination in the cluster also keeps its attributes, even when other metadata is updated.
    ctl.ok("sync tree eggs:/tree");
    removexattr(&below, "user.tag").unwrap();
    fs::set_permissions(&below, fs::Permissions::from_mode(0o700)).unwrap();
    ctl.ok("sync tree eggs:/tree");
    let stat = ctl.ok("stat /tree/below").text();
    assert!(stat.contains("xattr.user.tag=1") && stat.contains("mode=0700"), "{stat}");
    up.stop();
}
