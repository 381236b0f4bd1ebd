//! What is left of a file when its writer is stopped or killed, also where the mount cannot see that.

use std::fs;
use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;
use std::process::Command;

use eggs_tests::{MountedDirectory, TOO_LONG, Up, can_mount, scratch, until};

use super::writing::script;
use super::{has, two_mounts};

/// Runs `closers.py`, and `then` with what it has left.
fn end_writers(options: &[&str], then: impl FnOnce(&Up)) {
    if !can_mount() || !has("python3") {
        return;
    }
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
fn killed_writers_keep_what_they_wrote_and_destroy_nothing() {
    end_writers(&[], |up| assert_undeleted(up, "/kill-old.unfinished"));
}

#[test]
fn killed_writers_leave_whole_files_if_that_is_asked_for() {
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
    if !can_mount() || !has("python3") {
        return;
    }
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
        // A killed program does not wait long for the cluster, and an fsync waits for what is under way.
        for file in fs::read_dir(one.path()).unwrap() {
            fs::File::open(file.unwrap().path()).unwrap().sync_all().unwrap();
        }
        assert_eq!(String::from_utf8_lossy(&python(COUNT, &other).stdout), "100\n", "{name}");
    }
    other.stop();
    one.stop();
    up.stop();
}
