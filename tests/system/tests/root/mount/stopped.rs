//! Tests for what remains of a file when its writer is stopped or killed, including when the mount cannot
//! detect that.

use std::fs;
use std::io::Write as _;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use eggs_tests::{MountedDirectory, Process, TOO_LONG, Up, Watchdog, binary, scratch, until};

use super::two_mounts;
use super::writing::script;

const UNKNOWN_CLOSERS_WARNING: &str = "cannot tell which process closes a file";

/// Runs `closers.py`, then calls `then` to inspect the files that it left.
fn end_writers(options: &[&str], then: impl FnOnce(&Up)) {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let one = MountedDirectory::start(up.address(), &folder.path().join("one"), options);
    let other = MountedDirectory::start(up.address(), &folder.path().join("other"), &["--meta-ttl", "0"]);
    let arguments: Vec<&Path> =
        [one.path(), other.path()].into_iter().chain(options.iter().map(Path::new)).collect();
    let outcome = script("closers.py", &arguments);
    assert_eq!(outcome.code, Some(0), "{}\n{}", outcome.text(), outcome.stderr);
    then(&up);
    up.ctl().assert_clean();
    other.stop();
    one.stop();
    up.stop();
}

fn assert_undeleted(up: &Up, path: &str) {
    until("what a killed program has written", TOO_LONG, || {
        (up.ctl().run(["undelete", path]).code == Some(0)).then_some(())
    });
    assert_eq!(up.ctl().ok(&format!("cat {path}")).stdout.len(), 16_000);
}

#[test]
fn killed_writers_lose_no_written_or_existing_data() {
    end_writers(&[], |up| {
        assert_undeleted(up, "/kill-old.unfinished");
        let listed = up.ctl().ok("mounts").text();
        let command = "eggsctl undelete /many-open-kill-old.unfinished";
        assert!(
            listed.contains(command) && !up.ctl().run(["doctor"]).text().contains(UNKNOWN_CLOSERS_WARNING),
            "{listed}"
        );
    });
}

#[test]
fn killed_writers_leave_only_complete_files_with_whole_files_option() {
    end_writers(&["--whole-files"], |up| assert_undeleted(up, "/kill-new"));
}

#[test]
fn a_database_has_all_its_commits_after_a_kill() {
    const COMMITS: &str = "
import os, sqlite3, sys
database = sqlite3.connect(sys.argv[1], isolation_level=None)
database.executescript(f'pragma journal_mode={sys.argv[2]}; pragma synchronous={sys.argv[3]}; create table t(n)')
for n in range(100):
    database.execute('insert into t values (?)', (n,))
os.kill(os.getpid(), int(sys.argv[4]))";
    const COUNT: &str = "import sqlite3, sys; print(*sqlite3.connect(sys.argv[1]).execute('select count(*) from t').fetchone())";
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let [one, other] = two_mounts(up.address(), folder.path(), &[]);
    for (journal, synchronous, signal) in [("wal", "normal", 15), ("wal", "off", 9), ("truncate", "off", 9)] {
        let name = format!("{journal}-{synchronous}");
        let python = |code, mount: &MountedDirectory| {
            let mut python = Command::new("python3");
            python.args(["-c", code]).arg(mount.path().join(&name));
            python.args([journal, synchronous, &signal.to_string()]).output().unwrap()
        };
        assert_eq!(python(COMMITS, &one).status.signal(), Some(signal));
        // A killed program waits only briefly for the cluster, so use fsync to wait for uploads that are
        // still in progress.
        for file in fs::read_dir(one.path()).unwrap() {
            fs::File::open(file.unwrap().path()).unwrap().sync_all().unwrap();
        }
        assert_eq!(String::from_utf8_lossy(&python(COUNT, &other).stdout), "100\n", "{name}");
    }
    other.stop();
    one.stop();
    up.stop();
}

#[test]
fn mount_that_cannot_inspect_processes_warns_and_keeps_old_contents() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    for wrapper in [["unshare", "--pid", "--kill-child"], ["setpriv", "--bounding-set", "-sys_ptrace"]] {
        let mountpoint = folder.path().canonicalize().unwrap().join(wrapper[0]);
        fs::create_dir(&mountpoint).unwrap();
        let mut command = Command::new(wrapper[0]);
        command.args(&wrapper[1..]).arg(binary("eggsctl")).args(["mount", "--foreground", "--shuckle"]);
        command.arg(up.address().to_string()).arg("--cache-dir").arg(mountpoint.with_extension("cache"));
        let mut mount = Process::spawn("mount", command.arg(&mountpoint));
        mount.wait_for("mounted", TOO_LONG, |line| line.starts_with("mounted ").then_some(()));
        let _watchdog = Watchdog::over(&mountpoint);

        let file = mountpoint.join("f");
        fs::write(&file, "old").unwrap();
        let mut shell = Command::new("sh");
        shell.args(["-c", r#"exec > "$0"; : > "$1"; cat"#]).arg(&file).arg(mountpoint.with_extension("runs"));
        let mut shell = shell.stdin(Stdio::piped()).spawn().unwrap();
        until("the redirection", TOO_LONG, || mountpoint.with_extension("runs").exists().then_some(()));
        assert_eq!(ctl.ok("cat /f").text(), "old");
        shell.stdin.take().unwrap().write_all(b"new").unwrap();
        assert!(shell.wait().unwrap().success());
        assert_eq!(ctl.ok("cat /f").text(), "new");

        for command in [&["mounts"][..], &["mounts", "--here"], &["doctor"]] {
            let place = mountpoint.to_str().unwrap();
            let says = |line: &str| line.contains(place) && line.contains(UNKNOWN_CLOSERS_WARNING);
            until("a warning", TOO_LONG, || ctl.run(command).text().lines().any(says).then_some(()));
        }
        rustix::mount::unmount(&mountpoint, rustix::mount::UnmountFlags::DETACH).unwrap();
        assert!(mount.wait(TOO_LONG).success());
        assert_eq!(mount.said().matches(UNKNOWN_CLOSERS_WARNING).count(), 1, "{}", mount.said());
    }
    up.stop();
}

#[test]
fn new_file_has_no_empty_version_in_history() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    let [one, other] = two_mounts(up.address(), folder.path(), &["--meta-ttl", "0"]);
    // Remove the file and create it again, as `install` does.
    let here = one.path().join("f");
    let there = other.path().join("f");
    fs::write(&here, "first").unwrap();
    fs::remove_file(&here).unwrap();
    let mut file = fs::File::create_new(&here).unwrap();
    let reader = fs::File::open(&there).unwrap();
    assert!(fs::File::create_new(&there).is_err());
    drop(fs::File::create(one.path().join("empty")).unwrap());
    ctl.ok("snapshot create meanwhile /");
    file.write_all(b"second").unwrap();
    drop(file);

    assert_eq!(reader.metadata().unwrap().len(), 6, "an empty file has only grown");
    assert_eq!(fs::read(&there).unwrap(), b"second");
    assert_eq!(fs::read(other.path().join(".eggs/dead/f")).unwrap(), b"first");
    assert_eq!(ctl.ok("ls --dead /").text().lines().count(), 1);
    assert_eq!(ctl.ok("ls --at meanwhile /").text(), "empty\n");
    fs::remove_file(&here).unwrap();
    ctl.ok("undelete /f");
    assert_eq!(ctl.ok("cat /f").text(), "second");
    drop(reader);
    ctl.assert_clean();
    other.stop();
    one.stop();
    up.stop();
}

#[test]
fn a_new_file_stays_usable_when_its_placeholder_is_gone() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let [one, other] = two_mounts(up.address(), folder.path(), &[]);
    let append = |path: PathBuf| fs::OpenOptions::new().append(true).create(true).open(path).unwrap();
    for (name, early, meanwhile, at_last) in [("silent", "", "b", "bc"), ("written", "a", "a", "bac")] {
        let mut log = append(one.path().join(name));
        log.write_all(early.as_bytes()).unwrap();
        append(other.path().join(name)).write_all(b"b").unwrap();
        let read = fs::read_to_string(one.path().join(name)).unwrap();
        // Files that are appended to are published every few seconds, so only the end is predictable.
        assert!(read.ends_with(meanwhile), "{read}");
        log.write_all(b"c").unwrap();
        drop(log);
        assert_eq!(fs::read_to_string(other.path().join(name)).unwrap(), at_last);
    }

    let mut temporary = append(one.path().join("temporary"));
    fs::remove_file(one.path().join("temporary")).unwrap();
    temporary.write_all(b"kept").unwrap();
    drop(temporary.try_clone().unwrap());
    temporary.set_permissions(fs::Permissions::from_mode(0o600)).unwrap();
    assert_eq!(fs::read(format!("/proc/self/fd/{}", temporary.as_raw_fd())).unwrap(), b"kept");
    drop(temporary);
    other.stop();
    one.stop();
    up.stop();
}

#[test]
fn fsync_fails_for_program_that_outlives_its_mount() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let mut mount = MountedDirectory::start(up.address(), &folder.path().join("m"), &["--grace", "2s"]);
    fs::write(mount.path().join("f"), "old").unwrap();
    let mut file = fs::File::create(mount.path().join("f")).unwrap();
    mount.process().signal(rustix::process::Signal::TERM);
    until("a write that fails", TOO_LONG, || file.write_all(&[7; 1000]).err());
    assert!(file.sync_all().is_err());
    assert!(mount.process().wait(TOO_LONG).success());
    assert_eq!(up.ctl().ok("cat /f").text(), "old");
    drop((file, mount));
    up.stop();
}

#[test]
fn file_written_in_removed_directory_can_be_undeleted() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    let mount = MountedDirectory::start(up.address(), &folder.path().join("m"), &[]);
    ctl.ok("mkdir -p /site /next /a/b/c");
    for (directory, command, path) in
        [("site", "publish /next /site", "/site/f"), ("a/b/c", "rm -r /a/b", "/a/f.unfinished")]
    {
        let mut file = fs::File::create(mount.path().join(directory).join("f")).unwrap();
        file.write_all(&[7; 16_000]).unwrap();
        ctl.ok(command);
        assert!(file.sync_all().is_err());
        drop(file);
        assert_undeleted(&up, path);
    }
    mount.stop();
    up.stop();
}
