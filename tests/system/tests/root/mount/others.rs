//! Tests for names that another client has moved or removed, and for mounts with a read-only login.

use std::fs::{self, File, OpenOptions};
use std::io::{ErrorKind, Write as _};
use std::process::Command;

use eggs_tests::{MountedDirectory, Process, TOO_LONG, Up, run, scratch, until, write_private};

use super::InBackground;

#[test]
fn directory_moved_by_another_client_can_be_renamed_again() {
    const MOVES: usize = 8;
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    let mount = MountedDirectory::start(up.address(), &folder.path().join("m"), &[]);
    let at = |name: &str| mount.path().join(name);
    for parent in ["in", "work", "done"] {
        fs::create_dir(at(parent)).unwrap();
    }
    let move_on = |n: &usize| {
        let [first, second, third] = ["in", "work", "done"].map(|parent| format!("{parent}/{n}"));
        fs::create_dir(at(&first)).unwrap();
        ctl.ok(&format!("mv /{first} /{second}"));
        // The kernel still caches the directory under its old parent, and no program looks it up before this
        // rename.
        fs::rename(at(&second), at(&third)).is_ok()
    };
    let moved = (0..MOVES).filter(move_on).count();
    // On a busy host, the kernel may retry the rename before it has dropped the old name.
    assert!(moved > MOVES / 2, "{moved} of {MOVES}");
    assert_eq!(ctl.names("/done").len(), moved);
    mount.stop();
    up.stop();
}

/// During a rename, the kernel cannot detach a directory from its old parent, and it does not evict a
/// directory that is in use. After failing, `mv` looks the directory up, which moves the cached entry to its
/// new location.
#[test]
fn busy_directory_moved_by_another_client_is_renamed_by_second_mv() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    let mount = MountedDirectory::start(up.address(), &folder.path().join("m"), &[]);
    let at = |name: &str| mount.path().join(name);
    for directory in ["in", "in/d", "work", "done"] {
        fs::create_dir(at(directory)).unwrap();
    }
    let mut program = Process::spawn("sleep", Command::new("sleep").arg("600").current_dir(at("in/d")));
    ctl.ok("mv /in/d /work/d");
    let places = [at("work/d"), at("done/d")];
    let mv = || run(Command::new("mv").args(&places).env("LC_ALL", "C"), b"", TOO_LONG);
    let first = mv();
    if first.code != Some(0) {
        assert!(first.stderr.contains("Stale file handle"), "{}", first.stderr);
        mv().ok();
    }
    assert_eq!(ctl.names("/done"), ["d"]);
    program.kill();
    mount.stop();
    up.stop();
}

#[test]
fn reader_role_cannot_open_file_for_writing() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl().in_folder(folder.path());
    let login = folder.path().join("login");
    ctl.run_with(["put", "-", "/f"], b"old").ok();
    write_private(&login, &ctl.add_user("rita", "reader"));
    let mount = InBackground::new(&ctl.with_login(&login), folder.path());
    let _watchdog = mount.mount();
    let file = mount.mountpoint.join("f");
    // Opening to modify, to truncate and to create must all fail.
    let opened = [
        OpenOptions::new().append(true).open(&file),
        File::create(&file),
        File::create(mount.mountpoint.join("new")),
    ];
    for opened in opened {
        assert_eq!(opened.unwrap_err().kind(), ErrorKind::PermissionDenied);
    }
    assert_eq!(fs::read(&file).unwrap(), b"old");
    ctl.ok("umount m");
    up.stop();
}

#[test]
fn failed_close_is_counted_as_error() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    let mount = MountedDirectory::start(up.address(), &folder.path().join("m"), &[]);
    let mut file = File::create(mount.path().join("f")).unwrap();
    file.write_all(b"new").unwrap();
    ctl.ok("rm /f");
    // Dropping the file ignores the error from close, as many programs do.
    drop(file);
    let place = mount.path().display().to_string();
    until("an error that is counted", TOO_LONG, || {
        let mounts = ctl.ok("mounts --here --json").json();
        let ours = mounts.as_array()?.iter().find(|mount| mount["path"] == *place)?;
        (ours["errors"].as_u64()? > 0 && ours["last_error"].as_str()?.contains("close of /f")).then_some(())
    });
    mount.stop();
    up.stop();
}
