//! Hard links in two mounts. `/one` and `/other` are on different shards.

use std::fs::{self, File};
use std::io::{ErrorKind, Write as _};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::Path;
use std::process::Command;

use eggs_tests::{Ctl, TOO_LONG, Up, bytes, run, scratch, until_hard_links_are_allowed};
use rustix::fs::{FlockOperation, flock};

use super::two_mounts;

/// Makes `/one` and `/other` once the new cluster has its policies.
fn prepare(up: &Up) -> Ctl {
    until_hard_links_are_allowed(up);
    up.ctl().ok("mkdir /one /other");
    up.ctl()
}

fn in_two_mounts(test: impl FnOnce(&Ctl, &Path, &Path)) {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = prepare(&up);
    let [here, there] = two_mounts(up.address(), folder.path(), &["--meta-ttl", "5s"]);
    test(&ctl, here.path(), there.path());
    here.stop();
    there.stop();
    ctl.assert_clean();
    up.stop();
}

fn text(path: impl AsRef<Path>) -> String {
    fs::read_to_string(path).unwrap()
}

#[test]
fn all_names_are_one_file_on_all_hosts() {
    in_two_mounts(|ctl, here, there| {
        let mut file = File::create(here.join("one/a")).unwrap();
        file.write_all(b"1").unwrap();
        fs::hard_link(here.join("one/a"), here.join("other/b")).unwrap();
        assert_eq!(text(there.join("other/b")), "1");
        let number = file.metadata().unwrap().ino();
        for path in [here.join("one/a"), here.join("other/b"), there.join("one/a"), there.join("other/b")] {
            let found = path.metadata().unwrap();
            assert_eq!((found.ino(), found.nlink()), (number, 2), "{path:?}");
        }
        // POSIX requires this rename to do nothing.
        fs::rename(there.join("one/a"), there.join("other/b")).unwrap();
        fs::remove_file(here.join("one/a")).unwrap();
        assert_eq!(file.metadata().unwrap().nlink(), 1);
        file.write_all(b"2").unwrap();
        file.sync_all().unwrap();
        drop(file);
        assert_eq!(text(there.join("other/b")), "12");

        fs::hard_link(there.join("other/b"), there.join("one/c")).unwrap();
        let long = bytes(20 << 20, 1);
        fs::write(there.join("other/b"), &long).unwrap();
        assert!(fs::read(here.join("one/c")).unwrap() == long);
        fs::write(there.join("one/new"), "new").unwrap();
        fs::rename(there.join("one/new"), there.join("one/c")).unwrap();
        assert_eq!(text(here.join("one/c")), "new");
        assert_eq!(here.join("other/b").metadata().unwrap().nlink(), 1);

        ctl.ok("mkdir /plain");
        ctl.ok("policy set /plain share=off");
        let refused = fs::hard_link(here.join("one/c"), here.join("plain/c")).unwrap_err();
        assert_eq!(refused.raw_os_error(), Some(rustix::io::Errno::PERM.raw_os_error()));
    });
}

#[test]
fn writer_continues_when_another_host_links_its_file() {
    in_two_mounts(|_, here, there| {
        fs::write(here.join("one/log"), "1").unwrap();
        let mut file = File::options().append(true).open(here.join("one/log")).unwrap();
        fs::hard_link(there.join("one/log"), there.join("other/log")).unwrap();
        fs::remove_file(there.join("one/log")).unwrap();
        let mut other = File::options().append(true).open(there.join("other/log")).unwrap();
        other.write_all(b"2").and_then(|()| other.sync_all()).unwrap();
        file.write_all(b"3").and_then(|()| file.sync_all()).unwrap();
        assert_eq!(text(there.join("other/log")), "123");
    });
}

#[test]
fn exactly_one_of_two_hosts_wins_a_link_race() {
    in_two_mounts(|ctl, here, there| {
        for round in 0..12 {
            let name = format!("{}/{round}", ["one", "other"][round % 2]);
            let commit = |mount: &Path, host: &'static str| {
                let staged = mount.join("one").join(host);
                fs::write(&staged, host).unwrap();
                let linked = fs::hard_link(&staged, mount.join(&name));
                assert_eq!(staged.metadata().unwrap().nlink(), 1 + u64::from(linked.is_ok()));
                fs::remove_file(&staged).unwrap();
                linked.map(|()| host).map_err(|error| assert_eq!(error.kind(), ErrorKind::AlreadyExists))
            };
            let results = std::thread::scope(|scope| {
                [scope.spawn(|| commit(here, "here")), scope.spawn(|| commit(there, "there"))]
                    .map(|host| host.join().unwrap())
            });
            let winners: Vec<&str> = results.into_iter().flatten().collect();
            assert_eq!(winners, [ctl.ok(&format!("cat /{name}")).text()]);
        }
    });
}

#[test]
fn cp_tar_and_git_make_links() {
    const SCRIPT: &str = r#"
        exec 2>&1; set -x
        mkdir one/tree other/unpacked
        echo text > one/tree/file; ln -s file one/tree/symbolic; mkfifo one/tree/pipe
        echo text > other/moved; mkfifo other/moved-pipe; mv other/moved other/moved-pipe one/tree
        cp -al one/tree other/tree
        tar c one/tree other/tree | tar x -C other/unpacked
        # GNU tar records no links between pipes.
        for pair in 5:. "5:$0" "3:$0/other/unpacked"; do
            top=${pair#*:}
            test "$(find $top/one/tree $top/other/tree ! -type d -links 2 -printf '%i\n' | sort | uniq -d | wc -l)" = ${pair%%:*}
            test "$(cat $top/other/tree/symbolic)" = text; test -p $top/other/tree/moved-pipe
        done
        git init -q one/git; cd one/git; echo text > file; git add file
        git -c user.name=a -c user.email=a@b commit -qm first
        git clone -q . ../../other/clone
        cd "$0/other/clone"; git fsck --strict
        test "$(find .git/objects -type f -links 2 | wc -l)" = 3"#;
    in_two_mounts(|_, here, there| {
        run(Command::new("bash").args(["-ec", SCRIPT]).arg(there).current_dir(here), b"", TOO_LONG).ok();
    });
}

#[test]
fn a_writer_removes_and_renames_names_of_a_file_that_others_have_linked() {
    in_two_mounts(|ctl, here, there| {
        let mut file = File::create(here.join("one/a")).unwrap();
        ctl.ok("ln /one/a /other/b");
        fs::remove_file(here.join("one/a")).unwrap();
        file.write_all(b"1").and_then(|()| file.sync_all()).unwrap();
        assert_eq!(text(there.join("other/b")), "1");
        file.write_all(b"2").unwrap();
        fs::rename(here.join("other/b"), here.join("other/c")).unwrap();
        assert_eq!(text(there.join("other/c")), "12");
    });
}

#[test]
fn lock_covers_related_files_of_a_linked_file() {
    in_two_mounts(|ctl, here, there| {
        let names = ["db.lock", "db", "db-journal"];
        for name in names {
            fs::write(here.join("one").join(name), [0]).unwrap();
        }
        ctl.ok("ln /one/db.lock /other/x");
        ctl.ok("ln /one/db /other/y");
        let hosts = [here, there].map(|top| {
            let files = names
                .map(|name| File::options().read(true).write(true).open(top.join("one").join(name)).unwrap());
            assert!(top.join("other/x").exists() && top.join("other/y").exists());
            files
        });
        for (count, [lock, covered @ ..]) in (0..6).zip(hosts.iter().cycle()) {
            flock(lock, FlockOperation::LockExclusive).unwrap();
            for file in covered {
                let mut read = [0];
                file.read_exact_at(&mut read, 0).unwrap();
                assert_eq!(read, [count], "{file:?}");
                file.write_all_at(&[count + 1], 0).unwrap();
            }
            flock(lock, FlockOperation::Unlock).unwrap();
        }
    });
}

/// JA-14.
#[test]
fn new_version_gets_the_most_redundant_layout_among_the_files_hard_links() {
    in_two_mounts(|ctl, here, _| {
        drop(ctl.run(["policy", "set", "/other", "span=64M:mirror1"]).code(0));
        for (original, link, size, appends, layout) in [
            ("one/appended", "other/a", 200_000, true, "layout=4+2"),
            ("one/replaced", "other/b", 200_000, false, "layout=4+2"),
            ("one/empty", "other/c", 0, true, "layout=4+2"),
            ("other/weak", "other/d", 200_000, false, "layout=mirror1"),
        ] {
            ctl.run_with(["put", "-", &format!("/{original}")], &bytes(size, 1)).ok();
            ctl.ok(&format!("ln /{original} /{link}"));
            let mut file =
                File::options().write(true).append(appends).truncate(!appends).open(here.join(link)).unwrap();
            file.write_all(&bytes(100_000, 2)).unwrap();
            file.sync_all().unwrap();
            let stat = ctl.ok(&format!("stat /{original}")).text();
            assert!(stat.contains(layout), "{original}: {stat}");
        }
    });
}
