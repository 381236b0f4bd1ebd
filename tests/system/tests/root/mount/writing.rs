//! Tests for writing files in a mount, and for the semantics that programs rely on.

use std::fs::{self, File, OpenOptions};
use std::io::{ErrorKind, Read as _, Seek as _, SeekFrom, Write as _};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::process::Command;

use eggs_tests::{
    MountedDirectory, Outcome, TOO_LONG, Tree, Up, assert_same_tree, bytes, checkout, run, scratch, until,
};
use rustix::fs::{FallocateFlags, OFlags, SeekFrom as SeekTo, fallocate, fcntl_setfl, seek};

use super::two_mounts;

/// Runs a program in `folder`, ignoring the current user's settings.
fn program(name: &str, folder: &Path, arguments: &[&str]) -> Outcome {
    let mut command = Command::new(name);
    for (key, value) in [("HOME", "/nonexistent"), ("GIT_CONFIG_NOSYSTEM", "1"), ("LC_ALL", "C.UTF-8")] {
        command.env(key, value);
    }
    for role in ["GIT_AUTHOR", "GIT_COMMITTER"] {
        command.env(format!("{role}_NAME"), "tests").env(format!("{role}_EMAIL"), "tests@example.com");
    }
    run(command.args(arguments).current_dir(folder), b"", TOO_LONG)
}

/// Runs one of the Python scripts next to this file.
pub(super) fn script(name: &str, arguments: &[&Path]) -> Outcome {
    let script = checkout().join("tests/system/tests/root/mount").join(name);
    run(Command::new("python3").arg(script).args(arguments), b"", TOO_LONG)
}

fn text(path: &Path) -> &str {
    path.to_str().expect("a scratch path")
}

#[test]
fn trees_are_copied_and_unpacked() {
    let folder = scratch();
    let tree = Tree::generate(&folder.path().join("tree"));
    let up = Up::start(&folder.path().join("data"));
    let mount = MountedDirectory::start(up.address(), &folder.path().join("m"), &[]);
    let copied = mount.path().join("copied");
    let unpacked = mount.path().join("unpacked");
    program("cp", folder.path(), &["-a", "tree", text(&copied)]).ok();
    assert_same_tree(&tree.root, &copied);

    let archive = folder.path().join("tree.tar");
    program("tar", &tree.root, &["-cf", text(&archive), "."]).ok();
    fs::create_dir(&unpacked).unwrap();
    program("tar", &unpacked, &["-xpf", text(&archive)]).ok();
    assert_same_tree(&tree.root, &unpacked);

    // The cluster stores the same tree.
    let back = folder.path().join("back");
    up.ctl().run(["get", "-r", "/unpacked", text(&back)]).ok();
    assert_same_tree(&tree.root, &back);
    fs::remove_dir_all(&unpacked).unwrap();
    up.ctl().assert_clean();
    mount.stop();
    up.stop();
}

#[test]
fn git_and_vim_work() {
    let folder = scratch();
    let source = folder.path().join("source");
    fs::create_dir(&source).unwrap();
    let git = |folder: &Path, words: &str| {
        program("git", folder, &words.split(' ').collect::<Vec<_>>()).code(0).text()
    };
    git(&source, "init -q -b main .");
    for n in 0..60 {
        fs::write(source.join(format!("{n}.txt")), format!("{n}\n").repeat(100 * n)).unwrap();
    }
    git(&source, "add .");
    git(&source, "commit -q -m first");

    let up = Up::start(&folder.path().join("data"));
    let mount = MountedDirectory::start(up.address(), &folder.path().join("m"), &[]);
    let clone = mount.path().join("clone");
    git(mount.path(), &format!("clone -q {} clone", source.display()));
    assert_eq!(git(&clone, "status --porcelain"), "");
    fs::write(clone.join("1.txt"), "changed\n").unwrap();
    assert_eq!(git(&clone, "status --porcelain"), " M 1.txt\n");
    git(&clone, "commit -q -a -m second");
    git(&clone, "checkout -q -b other HEAD~1");
    assert_eq!(fs::read_to_string(clone.join("1.txt")).unwrap(), "1\n".repeat(100));
    git(&clone, "gc -q");
    git(&clone, "fsck --full --strict");
    assert_eq!(git(&clone, "log --oneline main").lines().count(), 2);

    let words = ["-es", "-u", "NONE", "-i", "NONE", "1.txt", "-c", "%s/1/2/", "-c", "wq"];
    program("vim", &clone, &words).ok();
    assert_eq!(fs::read_to_string(clone.join("1.txt")).unwrap(), "2\n".repeat(100));
    mount.stop();
    up.stop();
}

#[test]
fn databases_work() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let mount = MountedDirectory::start(up.address(), &folder.path().join("m"), &[]);
    script("databases.py", &[mount.path()]).ok();
    up.ctl().assert_clean();
    mount.stop();
    up.stop();
}

#[test]
fn append_flag_is_evaluated_at_each_write() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let [one, other] = two_mounts(up.address(), folder.path(), &[]);
    let here = one.path().join("f");
    let there = other.path().join("f");
    fs::write(&here, "first\n").unwrap();
    let mut file = OpenOptions::new().write(true).open(&here).unwrap();
    OpenOptions::new().append(true).open(&there).unwrap().write_all(b"second\n").unwrap();
    fcntl_setfl(&file, OFlags::APPEND).unwrap();
    file.write_all(b"third\n").unwrap();
    drop(file);
    assert_eq!(fs::read_to_string(&there).unwrap(), "first\nsecond\nthird\n");

    let file = OpenOptions::new().append(true).open(&here).unwrap();
    fcntl_setfl(&file, OFlags::empty()).unwrap();
    file.write_all_at(b"FIRST", 0).unwrap();
    drop(file);
    assert_eq!(fs::read_to_string(&there).unwrap(), "FIRST\nsecond\nthird\n");
    other.stop();
    one.stop();
    up.stop();
}

/// If the times changed after close, tar would report that the file changed while being read, and git would
/// read it again.
#[test]
fn a_file_that_was_closed_keeps_its_times() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let [one, other] = two_mounts(up.address(), folder.path(), &[]);
    let times = |path: PathBuf| {
        let found = fs::metadata(path).unwrap();
        assert!(found.blksize() >= 64 << 10);
        (found.mtime(), found.mtime_nsec(), found.ctime(), found.ctime_nsec())
    };
    for size in [0, 10, 100_000, 18_000_000] {
        for is_synced in [false, true] {
            let name = format!("{size}-{is_synced}");
            let mut file = File::create(one.path().join(&name)).unwrap();
            // While the file is open for reading, the mount reports attributes from its local writer state.
            let _reader = File::open(one.path().join(&name)).unwrap();
            file.write_all(&vec![1; size]).unwrap();
            if is_synced {
                file.sync_all().unwrap();
                file.set_modified(std::time::UNIX_EPOCH + std::time::Duration::from_secs(9)).unwrap();
            }
            assert_eq!(file.metadata().unwrap().len(), size as u64);
            drop(file);
            assert_eq!(times(one.path().join(&name)), times(other.path().join(&name)), "{name}");
        }
    }
    other.stop();
    one.stop();
    up.stop();
}

#[test]
fn all_kinds_of_file_modification_work() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl().in_folder(folder.path());
    let mount = MountedDirectory::start(up.address(), &folder.path().join("m"), &["--allow-other"]);
    let at = |name: &str| mount.path().join(name);
    let all = OpenOptions::new().read(true).write(true).create(true).truncate(false).clone();

    // Write sequentially and at scattered offsets, then shrink, extend, append, and truncate to empty.
    let mut expected = bytes(300_000, 1);
    fs::write(at("f"), &expected).unwrap();
    let number = fs::metadata(at("f")).unwrap().ino();
    let mut file = all.open(at("f")).unwrap();
    for (offset, length) in [(100, 5), (250_000, 80_000), (4096, 4096), (0, 1)] {
        let part = bytes(length, offset as u64);
        file.write_all_at(&part, offset as u64).unwrap();
        expected.resize(expected.len().max(offset + length), 0);
        expected[offset..offset + length].copy_from_slice(&part);
    }
    assert!(fs::read(at("f")).unwrap() == expected, "before it is closed");
    file.set_len(200_000).unwrap();
    file.set_len(210_000).unwrap();
    expected.truncate(200_000);
    expected.resize(210_000, 0);
    file.sync_all().unwrap();
    assert!(ctl.ok("cat /f").stdout == expected, "fsync has published it");
    OpenOptions::new().append(true).open(at("f")).unwrap().write_all(b"end").unwrap();
    expected.extend(b"end");
    file.seek(SeekFrom::End(-3)).unwrap();
    let mut end = String::new();
    file.read_to_string(&mut end).unwrap();
    assert_eq!(end, "end");
    fallocate(&file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, 1000, 50_000).unwrap();
    expected[1000..51_000].fill(0);
    drop(file);
    // Call truncate(2) through Python, because the standard library has no wrapper for it.
    program("python3", mount.path(), &["-c", "import os; os.truncate('f', 150000)"]).ok();
    expected.truncate(150_000);
    assert!(ctl.ok("cat /f").stdout == expected && fs::read(at("f")).unwrap() == expected);
    assert_eq!(fs::metadata(at("f")).unwrap().ino(), number);
    drop(File::create(at("f")).unwrap());
    assert!(ctl.ok("cat /f").stdout.is_empty());

    // Rename and remove files while they are open.
    let mut file = File::create_new(at("a")).unwrap();
    assert_eq!(File::create_new(at("a")).unwrap_err().kind(), ErrorKind::AlreadyExists);
    file.write_all(b"one ").unwrap();
    fs::rename(at("a"), at("b")).unwrap();
    file.write_all(b"two").unwrap();
    drop(file);
    assert!(ctl.ok("cat /b").stdout == b"one two" && !at("a").exists());
    let mut file = all.open(at("b")).unwrap();
    fs::remove_file(at("b")).unwrap();
    file.write_all(b"more than there was").unwrap();
    assert_eq!(file.metadata().unwrap().nlink(), 0);
    file.seek(SeekFrom::Start(0)).unwrap();
    let mut contents = Vec::new();
    file.read_to_end(&mut contents).unwrap();
    assert_eq!(contents, b"more than there was");
    drop(file);
    assert!(!at("b").exists() && ctl.names("/") == ["f"]);

    // Holes can be found with seek, and cost no time to write.
    let file = File::create_new(at("sparse")).unwrap();
    file.write_all_at(b"x", 3 << 30).unwrap();
    drop(file);
    until("holes", TOO_LONG, || {
        // Holes are reported only once the file is no longer open for writing.
        let file = File::open(at("sparse")).unwrap();
        let hole = seek(&file, SeekTo::Hole(0));
        let data = seek(&file, SeekTo::Data(0));
        (hole == Ok(0) && data.is_ok_and(|data| data > 2 << 30)).then_some(())
    });

    // Any change by an unprivileged user clears the setuid and setgid bits.
    fs::create_dir(at("setid")).unwrap();
    script("setid.py", &[&at("setid")]).ok();

    // The cache directory, which holds unpublished data, must not be inside a mount.
    let inside = format!("mount --log other.log --cache-dir {} other", text(&at("cache")));
    fs::create_dir(folder.path().join("other")).unwrap();
    ctl.refused(&inside, &["it is inside an EggsFS mount"]);
    mount.stop();
    up.stop();
}

#[test]
fn two_mounts_have_close_to_open_consistency() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let mounts = two_mounts(up.address(), folder.path(), &["--meta-ttl", "5s"]);
    let file = |n: usize| -> PathBuf { mounts[n % 2].path().join("f") };
    fs::write(file(0), "").unwrap();
    until("the name", TOO_LONG, || file(1).exists().then_some(()));
    // Sizes are cached for longer than this loop takes, but opening the file refreshes them.
    for n in 0..20 {
        let contents = bytes(n * 977 % 9000, n as u64);
        fs::write(file(n), &contents).unwrap();
        assert!(fs::read(file(n + 1)).unwrap() == contents, "{n}");
    }
    // Both mounts keep a log file open for appending, and no line is lost.
    fs::write(file(0), "").unwrap();
    let logs = [0, 1].map(|n| OpenOptions::new().append(true).open(file(n)).unwrap());
    for n in 0..10 {
        writeln!(&logs[n % 2], "line {n}").unwrap();
        logs[n % 2].sync_all().unwrap();
    }
    drop(logs);
    let log = fs::read_to_string(file(0)).unwrap();
    let mut lines: Vec<&str> = log.lines().collect();
    lines.sort_unstable();
    assert_eq!(lines, (0..10).map(|n| format!("line {n}")).collect::<Vec<_>>());
    for mount in mounts {
        mount.stop();
    }
    up.stop();
}
