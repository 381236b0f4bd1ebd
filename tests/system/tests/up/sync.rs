//! Tests that `sync` makes one tree match another, and does not touch unchanged files.

mod follow;
mod patterns;
mod rules;

use std::fs::{self, File, FileTimes, Permissions};
use std::io::Write as _;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, symlink};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant, SystemTime};

use eggs_tests::{Ctl, TOO_LONG, Tree, Up, assert_same_tree, bytes, odd_names, scratch, seed};
use rustix::fs::{CWD, FileType, Mode};
use serde_json::Value;

fn sync(ctl: &Ctl, words: &str) -> Value {
    ctl.ok(&format!("sync --json {words}")).json()
}

/// Returns the numbers of files that were copied, were unchanged, had their attributes changed, and were
/// removed.
fn counts(report: &Value) -> [u64; 4] {
    ["copied_files", "same_files", "changed_attributes", "removed"]
        .map(|field| report[field].as_u64().unwrap())
}

fn write_at(path: &Path, contents: &[u8], second: u64) {
    fs::write(path, contents).unwrap();
    let time = SystemTime::UNIX_EPOCH + Duration::from_secs(second);
    File::options().write(true).open(path).unwrap().set_times(FileTimes::new().set_modified(time)).unwrap();
}

#[test]
fn sync_works_into_within_and_out_of_cluster() {
    seed();
    let folder = scratch();
    let source = folder.path().join("source");
    let tree = Tree::generate(&source);
    rustix::fs::mknodat(CWD, source.join("pipe"), FileType::Fifo, Mode::RUSR, 0).unwrap();
    let files = (tree.files + tree.symlinks + 1) as u64;
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl().in_folder(folder.path());

    // Sync into the cluster, within it, and out of it.
    for words in ["source eggs:/copy", "eggs:/copy eggs:/twin", "eggs:/twin back"] {
        assert_eq!(counts(&sync(&ctl, words)), [files, 0, 0, 0], "{words}");
        assert_eq!(counts(&sync(&ctl, words)), [0, files, 0, 0], "{words}: nothing changed");
        assert_eq!(counts(&sync(&ctl, &format!("--checksum {words}"))), [0, files, 0, 0], "{words}");
    }
    assert_same_tree(&source, &folder.path().join("back"));

    // Change the size of one file, the time of another and the permissions of a third. Also add one file and
    // remove one.
    let at = |name: &str| source.join(name);
    write_at(&at("size-1"), b"longer", 1_000_000_000);
    write_at(&at("size-2"), &fs::read(at("size-2")).unwrap(), 1_000_000_001);
    fs::set_permissions(at("size-4095"), Permissions::from_mode(0o600)).unwrap();
    fs::write(at("new"), "new").unwrap();
    fs::remove_file(at("zeros")).unwrap();
    for words in ["source eggs:/copy", "eggs:/copy eggs:/twin", "eggs:/twin back"] {
        assert_eq!(counts(&sync(&ctl, words)), [3, files - 4, 1, 0], "{words}");
        assert_eq!(counts(&sync(&ctl, &format!("--delete {words}"))), [0, files, 0, 1], "{words}");
    }
    assert_same_tree(&source, &folder.path().join("back"));
    ctl.assert_clean();
    up.stop();
}

#[test]
fn exclude_and_delete_options_select_the_right_files() {
    let folder = scratch();
    let source = folder.path().join("source");
    for name in odd_names() {
        fs::create_dir_all(source.join("kept").join(name)).unwrap();
    }
    for name in ["a.tmp", "a", "cache/x", "cache/keep.tmp", "below/cache/y", "below/b"] {
        let path = source.join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, name).unwrap();
    }
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl().in_folder(folder.path());

    // A dry run changes nothing, and prints the whole plan.
    let plan = ctl.ok("sync --dry-run source eggs:/d").text();
    assert!(
        plan.contains("+ cache/x") && plan.contains("6 files") && plan.contains("would be copied"),
        "{plan}"
    );
    assert_eq!(ctl.names("/"), [""; 0]);

    let words = "sync --json --exclude *.tmp --exclude /cache/ --include keep.tmp source eggs:/d";
    let synced = ctl.run(words.split(' ')).code(0);
    synced.says(&["'keep.tmp' matched nothing"]);
    assert_eq!(counts(&synced.json()), [3, 0, 0, 0]);
    assert_eq!(ctl.names("/d"), ["a", "below", "kept"]);

    // A trailing slash makes the destination the parent of the copy.
    ctl.ok("mkdir /into");
    sync(&ctl, "source eggs:/into/");
    assert_eq!(ctl.names("/into"), ["source"]);

    // Excluded files are not removed either.
    ctl.run_with(["put", "-", "/d/old.tmp"], b"old").ok();
    ctl.ok("mkdir -p /d/gone/deep");
    for name in ["/d/gone/f", "/d/gone/deep/f", "/d/gone/deep/old.tmp"] {
        ctl.run_with(["put", "-", name], b"f").ok();
    }
    ctl.ok("mkdir /d/gone/empty");
    let plan = ctl.ok("sync --dry-run --delete --exclude *.tmp source eggs:/d").text();
    assert!(plan.contains("- gone/") && !plan.contains("old.tmp"), "{plan}");
    assert_eq!(counts(&sync(&ctl, "--delete --exclude *.tmp source eggs:/d"))[3], 1);
    assert_eq!(ctl.names("/d"), ["a", "below", "cache", "gone", "kept", "old.tmp"]);
    assert_eq!(ctl.ok("find /d/gone --type f").text(), "/d/gone/deep/old.tmp\n");
    assert_eq!(ctl.names("/d/gone"), ["deep"]);

    // A file replaces a directory, or vice versa, only with `--delete`.
    fs::remove_dir_all(source.join("below")).unwrap();
    fs::write(source.join("below"), "a file").unwrap();
    fs::remove_file(source.join("a")).unwrap();
    fs::create_dir(source.join("a")).unwrap();
    assert_eq!(ctl.run(["sync", "source", "eggs:/d"]).code, Some(1));
    ctl.ok("sync --delete source eggs:/d");
    ctl.ok("get -r /d back");
    assert_same_tree(&source, &folder.path().join("back"));
    up.stop();
}

#[test]
fn nothing_is_removed_if_source_was_not_fully_read() {
    let folder = scratch();
    let source = folder.path().join("source");
    fs::create_dir(&source).unwrap();
    fs::write(source.join("file"), bytes(10, 1)).unwrap();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl().in_folder(folder.path());
    ctl.ok("sync source eggs:/d");
    ctl.run_with(["put", "-", "/d/only-here"], b"x").ok();
    // A file that keeps changing is never copied. The bandwidth limit makes sync wait after each of the
    // file's spans.
    ctl.ok("policy set /d span=1M:4+2");
    let busy = source.join("busy");
    let is_over = AtomicBool::new(false);
    let began = Instant::now();
    fs::write(&busy, bytes(4 << 20, 2)).unwrap();
    let refused = std::thread::scope(|scope| {
        scope.spawn(|| {
            let mut busy = File::options().append(true).open(&busy).unwrap();
            while !is_over.load(Relaxed) && began.elapsed() < TOO_LONG {
                busy.write_all(b"more").unwrap();
                std::thread::sleep(Duration::from_millis(1));
            }
        });
        let refused = ctl.run(["sync", "--bwlimit", "2M", "--delete", "source", "eggs:/d"]);
        is_over.store(true, Relaxed);
        refused.code(1)
    });
    assert!(refused.stderr.contains("nothing was removed"), "{}", refused.stderr);
    assert!(refused.text().contains("0 files"), "the busy file was not copied");
    assert_eq!(ctl.names("/d"), ["file", "only-here"]);
    fs::remove_file(busy).unwrap();
    ctl.ok("sync --delete source eggs:/d");
    assert_eq!(ctl.names("/d"), ["file"]);
    assert_eq!(ctl.run(["sync", "source", "other"]).code, Some(2), "none is in the cluster");
    ctl.refused("sync eggs:/d eggs:/d/below", &["into itself"]);
    ctl.ok("mkdir /d/below");
    ctl.refused("sync --delete eggs:/d/below eggs:/d", &["--delete would remove it"]);
    // An empty source looks like a mountpoint whose disk is missing.
    fs::remove_file(source.join("file")).unwrap();
    for (words, report) in [("--dry-run", "0 would be removed\n"), ("", "0 removed\n")] {
        let empty =
            ctl.refused(&format!("sync --delete {words} source eggs:/d"), &["source is empty"]).text();
        assert!(empty.ends_with(report) && empty.lines().count() == 1, "{empty}");
    }
    assert_eq!(ctl.names("/d"), ["below", "file"]);
    up.stop();
}

#[test]
fn source_pattern_must_match_exactly_one_path() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl().in_folder(folder.path());
    ctl.ok("mkdir /g1 /h1 /h2");
    ctl.run_with(["put", "-", "/g1/f"], b"one").ok();
    assert_eq!(counts(&sync(&ctl, "eggs:/g? local")), [1, 0, 0, 0]);
    assert_eq!(fs::read(folder.path().join("local/f")).unwrap(), b"one");
    // The copy inside the destination directory gets the name that matched.
    sync(&ctl, "eggs:/g* eggs:/h1/");
    assert_eq!(ctl.names("/h1"), ["g1"]);

    ctl.refused("sync eggs:/h? local", &["/h?: 2 paths match", "/h1", "/h2", "specify one directory"]);
    ctl.refused("sync eggs:/x? local", &["/x?", "no such file or directory"]);
    // An existing name is taken literally, not as a pattern.
    ctl.ok("mkdir /h?");
    assert_eq!(counts(&sync(&ctl, "eggs:/h? other")), [0, 0, 0, 0]);
    up.stop();
}

/// Partial files are created next to the files that other runs are copying to this host.
#[test]
fn partial_files_are_neither_copied_nor_removed() {
    const PARTIAL: &str = ".eggsctl-4711-0.partial";
    let folder = scratch();
    let at = |name: &str| folder.path().join(name);
    fs::create_dir(at("source")).unwrap();
    for name in ["file", PARTIAL] {
        fs::write(at("source").join(name), name).unwrap();
    }
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl().in_folder(folder.path());
    ctl.ok("put -r source /put");
    assert_eq!(counts(&sync(&ctl, "source eggs:/synced")), [1, 0, 0, 0]);
    assert_eq!(ctl.names("/put"), ["file"]);
    assert_eq!(ctl.names("/synced"), ["file"]);

    // Partial files that earlier versions copied into the cluster are left in place.
    ctl.run_with(["put", "-", &format!("/synced/{PARTIAL}")], b"half").ok();
    fs::create_dir_all(at("back/gone")).unwrap();
    let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap();
    let left = format!("gone/.eggsctl-{}-0123456789abcdef.partial", &boot[..8]);
    for name in ["old", "gone/old", &left, PARTIAL] {
        fs::write(at("back").join(name), "half").unwrap();
    }
    assert_eq!(counts(&sync(&ctl, "--delete eggs:/synced back")), [1, 0, 0, 2]);
    assert_eq!(fs::read(at("back").join(PARTIAL)).unwrap(), b"half", "another run may be writing it");
    assert_eq!(fs::read_dir(at("back")).unwrap().count(), 2);
    up.stop();
}

#[test]
fn du_find_and_tree_report_on_a_tree() {
    let folder = scratch();
    let tree = folder.path().join("t");
    for (name, size) in [("a/one.log", 1000), ("a/b/two.log", 3000), ("a/b/three", 2 << 20), ("c/.hidden", 5)]
    {
        let path = tree.join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        write_at(&path, &bytes(size, 1), 1_000_000_000 + size as u64);
    }
    symlink("a", tree.join("link")).unwrap();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl().in_folder(folder.path());
    ctl.ok("put -r t /t");
    let total = fs::metadata(tree.join("a/b/three")).unwrap().size() + 4005;

    assert_eq!(ctl.ok("du -s /t").text(), format!("{total}\t/t\n"));
    assert_eq!(ctl.ok("du -sh /t/a").text(), "2.0 MiB\t/t/a\n");
    let rows = ctl.ok("du --json -d 1 /t").json();
    let row = rows.as_array().unwrap().iter().find(|row| row["path"] == "/t").unwrap().clone();
    assert_eq!(rows.as_array().unwrap().len(), 3);
    assert_eq!((&row["files"], &row["links"], &row["directories"]), (&4.into(), &1.into(), &3.into()));

    let found = |words: &str| {
        let text = ctl.ok(&format!("find {words}")).text();
        let mut found: Vec<String> = text.lines().map(str::to_owned).collect();
        found.sort();
        found
    };
    assert_eq!(found("/t --name *.log"), ["/t/a/b/two.log", "/t/a/one.log"]);
    assert_eq!(found("/t --type d --max-depth 1"), ["/t", "/t/a", "/t/c"]);
    assert_eq!(found("/t --min-size 2K --max-size 1M"), ["/t/a/b/two.log"]);
    assert_eq!(found("/t --type f --newer @1000001000 --older @1000003000"), ["/t/a/one.log"]);
    let zeros = ctl.ok("find /t/a/b -0").text();
    let mut zeros: Vec<&str> = zeros.split_terminator('\0').collect();
    zeros.sort_unstable();
    assert_eq!(zeros, ["/t/a/b", "/t/a/b/three", "/t/a/b/two.log"]);

    let drawn = ctl.ok("tree /t").text();
    let expected = "/t\n├── a\n│   ├── b\n│   │   ├── three\n│   │   └── two.log\n│   └── one.log\n├── c\n│   └── .hidden\n└── link\n\n3 directories, 5 files\n";
    assert_eq!(drawn, expected);
    assert_eq!(ctl.ok("tree -d -L 1 /t").text(), "/t\n├── a\n└── c\n\n2 directories\n");

    // Patterns are expanded by commands that only read, and by other commands on request.
    assert_eq!(ctl.ok("ls -S /t/a/b").text(), "three\ntwo.log\n");
    assert_eq!(ctl.ok("ls -tr /t/a/b").text(), "two.log\nthree\n");
    assert_eq!(ctl.ok("cat /t/a/*.log").stdout, bytes(1000, 1));
    ctl.run_with(["put", "-", "/t/*"], b"star").ok();
    assert_eq!(ctl.ok("cat /t/*").stdout, b"star", "a name that exists is that name");
    ctl.refused("rm /t/a/*.log", &["no such file or directory"]);
    ctl.ok("rm --glob /t/a/*.log");
    assert_eq!(ctl.names("/t/a"), ["b"]);
    let asked = ctl.run_with(["rm", "-i", "/t/*"], b"n\n").code(0);
    assert!(asked.stderr.contains("remove /t/*?"), "{}", asked.stderr);
    assert!(ctl.names("/t").contains(&"*".to_owned()));
    up.stop();
}
