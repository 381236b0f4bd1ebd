//! Namespace tests with two mounts: directories that replace empty ones, files that are written before they
//! get a name, and races between hosts.

use std::fs::{self, File, Permissions};
use std::io::{ErrorKind, Write as _};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::Path;
use std::process::Command;

use eggs_tests::{Ctl, TOO_LONG, Up, bytes, run, scratch};
use rustix::fs::{AtFlags, CWD, Mode, OFlags, RenameFlags, XattrFlags, getxattr, linkat, setxattr};
use rustix::io::Errno;

use super::{names, rename, two_mounts};

/// Runs `test` with two mounts. Both kernels cache names for the whole test, so that each race is lost no
/// matter how slow the machine is.
fn on_two_hosts(test: impl FnOnce(&Ctl, &Path, &Path)) {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let mounts = two_mounts(up.address(), folder.path(), &["--meta-ttl", "1h"]);
    test(&up.ctl(), mounts[0].path(), mounts[1].path());
    for mount in mounts {
        mount.stop();
    }
    up.ctl().assert_clean();
    up.stop();
}

#[test]
fn a_directory_replaces_an_empty_one() {
    on_two_hosts(|ctl, one, other| {
        // Within a directory, and between shards.
        for (n, (from, to)) in [("a/new", "a/old"), ("b/new", "c/old")].into_iter().enumerate() {
            let new = one.join(from);
            let old = one.join(to);
            for (directory, name) in [(&new, "moved"), (&old, "removed")] {
                fs::create_dir_all(directory).unwrap();
                fs::write(directory.join(name), name).unwrap();
            }
            ctl.ok(&format!("snapshot create before{n} /"));
            assert_eq!(rename(&new, &old, RenameFlags::empty()), Err(Errno::NOTEMPTY));
            fs::remove_file(old.join("removed")).unwrap();
            assert_eq!(rename(&new, &old, RenameFlags::NOREPLACE), Err(Errno::EXIST));
            let replaced = fs::metadata(&old).unwrap().ino();

            fs::rename(&new, &old).unwrap();
            assert_eq!(names(&other.join(to)), ["moved"]);
            assert!(!other.join(from).exists());
            let past = other.join(format!(".eggs/at/before{n}")).join(to);
            assert_eq!(fs::read(past.join("removed")).unwrap(), b"removed");

            fs::rename(&old, &new).unwrap();
            ctl.run(["undelete", &format!("/{to}")]).code(0).says(&["restored empty"]);
            assert_eq!(fs::metadata(&old).unwrap().ino(), replaced);
        }
    });
}

#[test]
fn only_one_of_two_hosts_wins_the_same_rename() {
    on_two_hosts(|_, one, other| {
        fs::create_dir(one.join("taken")).unwrap();
        fs::write(one.join("current"), "").unwrap();
        let files = [("a", "a.taken"), ("b", "taken/b"), ("c", "current")];
        let directories = [("d", "d.taken"), ("e", "taken/e")];
        files.iter().for_each(|(job, _)| fs::write(one.join(job), job).unwrap());
        directories.iter().for_each(|(job, _)| fs::create_dir(one.join(job)).unwrap());
        names(other);
        for (job, taken) in files.into_iter().chain(directories) {
            fs::metadata(other.join(job)).unwrap();
            fs::rename(one.join(job), one.join(taken)).unwrap();
            assert_eq!(
                rename(&other.join(job), &other.join(taken), RenameFlags::empty()),
                Err(Errno::NOENT),
                "{job}"
            );
        }
        // Other calls on a file that the other host has moved behave normally.
        for (job, taken) in files {
            fs::metadata(other.join(taken)).unwrap();
            fs::rename(one.join(taken), one.join(job)).unwrap();
            assert_eq!(fs::create_dir(other.join(job)).unwrap_err().kind(), ErrorKind::AlreadyExists);
            assert_eq!(fs::read(other.join(job)).unwrap(), job.as_bytes());
        }
    });
}

#[test]
fn attribute_changes_apply_to_version_saved_by_another_host() {
    on_two_hosts(|ctl, one, other| {
        let chmod = |mode| fs::set_permissions(other.join("f"), Permissions::from_mode(mode));
        let has_mode = |path: &str, mode: u32| {
            ctl.ok(&format!("stat {path}")).text().contains(&format!("mode={mode:04o}"))
        };
        let save = |contents| fs::write(one.join("f"), contents).unwrap();
        save("first");
        fs::metadata(other.join("f")).unwrap();
        save("the second");
        chmod(0o601).unwrap();
        assert!(has_mode("/f", 0o601));

        fs::rename(one.join("f"), one.join("f.1")).unwrap();
        save("another file");
        chmod(0o602).unwrap();
        assert!(has_mode("/f", 0o602) && has_mode("/f.1", 0o601));

        save("a longer version of it");
        setxattr(other.join("f"), "user.a", b"b", XattrFlags::CREATE).unwrap();
        assert_eq!(fs::read(other.join("f")).unwrap(), b"a longer version of it");
        assert_eq!(getxattr(other.join("f"), "user.a", &mut [0; 8]), Ok(1));

        for (writes, mode) in [(false, 0o603), (true, 0o604)] {
            let open = File::options().read(true).write(writes).open(other.join("f")).unwrap();
            save("saved while it is open");
            open.set_permissions(Permissions::from_mode(mode)).unwrap();
            assert!(has_mode("/f", mode) && open.metadata().unwrap().mode() & 0o777 == mode);
        }
    });
}

#[test]
fn unnamed_file_appears_complete_when_linked() {
    on_two_hosts(|ctl, one, other| {
        let unnamed = || {
            File::from(
                rustix::fs::open(one, OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC, Mode::RUSR).unwrap(),
            )
        };
        fs::create_dir(one.join("d")).unwrap();
        unnamed().write_all(b"never named").unwrap();
        for size in [0, 100, 300_000] {
            let mut file = unnamed();
            let contents = bytes(size, 1);
            let name = format!("d/{size}");
            let by_descriptor = format!("/proc/self/fd/{}", file.as_raw_fd());
            let link = |name: &str| linkat(CWD, &by_descriptor, CWD, one.join(name), AtFlags::SYMLINK_FOLLOW);
            file.write_all(&contents).unwrap();
            file.set_permissions(Permissions::from_mode(0o640)).unwrap();
            file.sync_all().unwrap();
            let before = file.metadata().unwrap();
            assert!(before.nlink() == 0 && fs::read(&by_descriptor).unwrap() == contents);

            // The first attempt to publish the file is rejected. On a slow machine, the preceding lookup
            // fails instead.
            fs::create_dir(one.join("d/gone")).unwrap();
            ctl.ok("rmdir /d/gone");
            assert!(matches!(link("d/gone/f"), Err(Errno::NOENT | Errno::STALE)));

            link(&name).unwrap();
            assert!(fs::read(other.join(&name)).unwrap() == contents);
            for after in [file.metadata().unwrap(), fs::metadata(other.join(&name)).unwrap()] {
                assert_eq!((after.ino(), after.nlink(), after.mode() & 0o777), (before.ino(), 1, 0o640));
            }
            file.write_all(b"more").unwrap();
            file.sync_all().unwrap();
            assert_eq!(fs::read(other.join(&name)).unwrap().len(), size + 4);
        }
        assert_eq!(ctl.names("/"), ["d"]);
        assert_eq!(ctl.ok("ls --dead /").text(), "");
    });
}

#[test]
fn tree_walk_finds_all_names_and_next_walk_sees_changes() {
    on_two_hosts(|_, one, other| {
        let leaves: Vec<_> = (0..60).map(|n| one.join(format!("tree/{}/{n}", n % 6))).collect();
        let found =
            || run(Command::new("find").arg(other.join("tree")), b"", TOO_LONG).ok().text().lines().count();
        leaves.iter().for_each(|leaf| fs::create_dir_all(leaf).unwrap());
        assert_eq!(found(), 67);
        leaves.iter().for_each(|leaf| fs::create_dir(leaf.join("new")).unwrap());
        assert_eq!(found(), 127);
    });
}
