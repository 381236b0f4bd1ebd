//! Tests for names that another client has moved or removed, and for mounts with a read-only login.

use std::fs::{self, File, OpenOptions};
use std::io::{ErrorKind, Write as _};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::MetadataExt as _;

use eggs_tests::{MountedDirectory, TOO_LONG, Up, scratch, until, write_private};

use super::{CACHE_EXPIRY_WAIT, InBackground, two_mounts};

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
    let move_on = |n: usize| {
        let [first, second, third] = ["in", "work", "done"].map(|parent| format!("{parent}/{n}"));
        fs::create_dir(at(&first)).unwrap();
        ctl.ok(&format!("mv /{first} /{second}"));
        // The kernel still caches the directory under its old parent, and no program looks it up before this
        // rename.
        fs::rename(at(&second), at(&third)).unwrap();
    };
    (0..MOVES).for_each(move_on);
    assert_eq!(ctl.names("/done").len(), MOVES);
    mount.stop();
    up.stop();
}

/// During a rename, the kernel cannot detach a directory that is in use from its old parent.
#[test]
fn busy_directory_moved_by_another_client_can_be_renamed() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    let mount = MountedDirectory::start(up.address(), &folder.path().join("m"), &[]);
    let at = |name: &str| mount.path().join(name);
    ctl.ok("mkdir -p /in /work /done");
    for (name, renamed) in [("plain", "plain"), ("missed", "missed"), ("parent", "parent/below")] {
        fs::create_dir_all(at(&format!("in/{renamed}"))).unwrap();
        let in_use = File::open(at(&format!("in/{renamed}"))).unwrap();
        ctl.ok(&format!("mv /in/{name} /work/{name}"));
        if name == "missed" {
            until("the old name is gone", TOO_LONG, || fs::metadata(at("in/missed")).err());
        }
        let target = at(&format!("done/{name}"));
        fs::rename(at(&format!("work/{renamed}")), &target).unwrap();
        assert_eq!(fs::metadata(&target).unwrap().ino(), in_use.metadata().unwrap().ino(), "{name}");
        assert_eq!(fs::read_link(format!("/proc/self/fd/{}", in_use.as_raw_fd())).unwrap(), target);
    }
    assert_eq!(ctl.names("/done"), ["missed", "parent", "plain"]);
    mount.stop();
    up.stop();
}

#[test]
fn open_file_shows_the_link_count_that_another_host_has_changed() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let [one, other] = two_mounts(up.address(), folder.path(), &[]);
    let mut open = Vec::new();
    for writes in [false, true] {
        for (case, links) in [("removed", 0), ("linked-before", 1), ("linked-after", 2), ("renamed", 1)] {
            let name = format!("{case}-{writes}");
            let elsewhere = other.path().join(&name);
            let link = |n| fs::hard_link(&elsewhere, elsewhere.with_extension(n)).unwrap();
            fs::write(&elsewhere, "contents").unwrap();
            if case == "linked-before" {
                link("2");
            }
            open.push((
                File::options().read(true).write(writes).open(one.path().join(&name)).unwrap(),
                links,
                name,
            ));
            if case == "linked-after" {
                ["2", "3"].into_iter().for_each(link);
            }
            if case == "renamed" {
                fs::rename(&elsewhere, elsewhere.with_extension("new")).unwrap();
            } else {
                fs::remove_file(&elsewhere).unwrap();
            }
        }
    }
    std::thread::sleep(CACHE_EXPIRY_WAIT);
    for (file, links, name) in open {
        until(&name, TOO_LONG, || (file.metadata().unwrap().nlink() == links).then_some(()));
    }
    up.stop();
}

#[test]
fn file_that_another_host_keeps_replacing_can_be_opened_for_writing() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let [one, other] = two_mounts(up.address(), folder.path(), &[]);
    let save = || {
        fs::write(other.path().join("new"), "contents").unwrap();
        fs::rename(other.path().join("new"), other.path().join("f")).unwrap();
    };
    save();
    std::thread::scope(|scope| {
        let append = || {
            for _ in 0..30 {
                let mut file = File::options().append(true).create(true).open(one.path().join("f")).unwrap();
                // Writing and closing fail if the file is replaced in the meantime.
                let _ = file.write_all(b"more");
            }
        };
        let writers = [scope.spawn(append), scope.spawn(append)];
        while !writers.iter().all(std::thread::ScopedJoinHandle::is_finished) {
            save();
        }
    });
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
