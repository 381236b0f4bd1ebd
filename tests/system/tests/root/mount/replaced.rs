//! Tests for mounts of directories that get replaced, either by `publish` or by renaming and removing.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd as _;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use eggs_proto::Time;
use eggs_tests::{Ctl, MountedDirectory, TOO_LONG, Up, runtime, scratch, until};
use rustix::io::Errno;

/// Creates a tree with two files that both contain `which`, to identify the tree.
fn tree(ctl: &Ctl, path: &str, which: &str) {
    ctl.ok(&format!("mkdir -p {path}/below"));
    for file in ["f", "below/f"] {
        ctl.run_with(["put", "-", &format!("{path}/{file}")], which.as_bytes()).ok();
    }
}

fn names(directory: &Path) -> io::Result<Vec<String>> {
    let name = |entry: io::Result<fs::DirEntry>| Ok(entry?.file_name().into_string().unwrap());
    fs::read_dir(directory)?.map(name).collect()
}

pub fn is_stale<T>(result: io::Result<T>) -> bool {
    result.is_err_and(|error| Errno::from_io_error(&error) == Some(Errno::STALE))
}

/// Mounts the directory `path` of the cluster.
fn mount_of(up: &Up, path: &str, mountpoint: &Path) -> MountedDirectory {
    MountedDirectory::start_of(up.address(), mountpoint, path, &[])
}

#[test]
fn mount_shows_whichever_directory_is_currently_at_its_path() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    tree(&ctl, "/a/site", "first");
    let mount = mount_of(&up, "/a/site", &folder.path().join("m"));
    let root = mount.path();
    let at = |name: &str| mount.path().join(name);
    let shows = |which: &str| {
        let is_it = |file| fs::read(at(file)).is_ok_and(|read| read == which.as_bytes());
        is_it("f") && is_it("below/f") && names(root).is_ok_and(|names| names == ["below", "f"])
    };
    assert!(shows("first"));
    // Once `publish` has returned, every path resolves to the new tree.
    for (staged, command) in [("/next", "publish /next /a/site"), ("/b/site", "publish /b /a")] {
        tree(&ctl, staged, command);
        assert!(at("below/f").exists());
        ctl.ok(command);
        assert_eq!(fs::metadata(at("below/f")).unwrap().len(), command.len() as u64);
        assert!(shows(command), "{command}");
    }
    // The mount follows its directory when that is moved, until another directory takes the original path.
    for (command, moved) in [("mv /a/site /renamed", "/renamed"), ("mv /a /above", "/above/site")] {
        ctl.ok(command);
        std::thread::sleep(super::CACHE_EXPIRY_WAIT);
        fs::write(at("along"), command).unwrap();
        assert_eq!(ctl.ok(&format!("cat {moved}/along")).text(), command);
        let then = ctl.ok(&format!("stat --json {moved}/along")).json()["created_at_ns"].to_string();
        assert!(at(".eggs/at").join(then).join("along").exists(), "{command}");
        let mut orphan = File::create(at("below/orphan")).unwrap();
        io::Write::write_all(&mut orphan, b"accepted").unwrap();
        ctl.ok(&format!("rm -r {moved}/below"));
        drop(orphan);
        until("the bytes can be undeleted at the new path", TOO_LONG, || {
            ctl.ok("mounts --json").text().contains(&format!("{moved}/orphan")).then_some(())
        });
        tree(&ctl, "/next", moved);
        ctl.ok(&format!("publish /next {moved}"));
        assert!(shows(moved), "{command}");
        tree(&ctl, "/a/site", command);
        until(command, TOO_LONG, || shows(command).then_some(()));
    }
    let is_reported = || ctl.ok("status").text().contains("mounts refer to removed directories");
    for command in ["rm -r /a/site", "rm -r /a"] {
        let then = ctl.ok("stat --json /a/site/below/f").json()["created_at_ns"].to_string();
        ctl.ok(command);
        until("an error", TOO_LONG, || {
            let listed = names(root);
            assert!(listed.as_ref().map_or(true, |names| names.len() == 2), "{command}: {listed:?}");
            is_stale(listed).then_some(())
        });
        assert!(is_stale(File::create(at("new"))) && is_stale(fs::metadata(at("missing"))), "{command}");
        assert!(root.is_dir() && at(".eggs/at").join(then).join("below/f").exists(), "{command}");
        until("the loss is a finding", TOO_LONG, || is_reported().then_some(()));
        tree(&ctl, "/a/site", command);
        until(command, TOO_LONG, || (shows(command) && !is_reported()).then_some(()));
    }
    tree(&ctl, "/other", "exchanged");
    ctl.ok("mv --exchange /other /a/site");
    until("the other tree", TOO_LONG, || shows("exchanged").then_some(()));
    fs::write(at("written"), "here").unwrap();
    assert_eq!(ctl.ok("cat /a/site/written").text(), "here");
    // The mount can be unmounted while its path does not exist.
    ctl.ok("rm -r /a");
    assert!(is_stale(names(root)));
    ctl.run([std::ffi::OsStr::new("umount"), root.as_os_str()]).ok();
    up.stop();
}

#[test]
fn directory_of_replaced_tree_never_appears_empty() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    tree(&ctl, "/site", "old");
    tree(&ctl, "/moved", "moved");
    tree(&ctl, "/next", "new");
    let mount = mount_of(&up, "/", &folder.path().join("m"));
    // These paths refer to the open directories directly, like a working directory does.
    let held = ["site/below", "moved/below"].map(|path| File::open(mount.path().join(path)).unwrap());
    let [old, moved] = [0, 1].map(|n| Path::new("/proc/self/fd").join(held[n].as_raw_fd().to_string()));
    let open = fs::read_dir(&old).unwrap();
    ctl.ok("mv /moved /elsewhere");
    let published = ctl.ok("publish --json /next /site").json();
    let listed: io::Result<Vec<_>> = open.map(|entry| Ok(entry?.file_name())).collect();
    assert!(listed.as_ref().is_ok_and(|names| names == &["f"]) || is_stale(listed));
    assert!(is_stale(names(&old)) && is_stale(fs::read(old.join("f"))));
    // A directory that was only moved keeps working.
    assert_eq!(names(&moved).unwrap(), ["f"]);
    fs::write(moved.join("g"), "").unwrap();
    assert_eq!(ctl.names("/elsewhere/below"), ["f", "g"]);
    drop(held);

    // The path that `publish` printed keeps referring to the same tree.
    tree(&ctl, "/next", "newest");
    let said = ctl.ok("publish /next /site").text();
    let printed = said.split([' ', '\'']).find(|word| word.starts_with(".eggs/at/")).unwrap();
    for (fixed, which) in [(published["fixed_path"].as_str().unwrap(), "new"), (printed, "newest")] {
        assert_eq!(fs::read_to_string(mount.path().join(fixed).join("f")).unwrap(), which);
    }
    mount.stop();
    up.stop();
}

#[test]
fn root_listing_never_mixes_two_trees() {
    const FILES: usize = 1000;
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl().in_folder(folder.path());
    fs::create_dir(folder.path().join("many")).unwrap();
    (0..FILES).for_each(|n| fs::write(folder.path().join(format!("many/b-{n}")), "").unwrap());
    ctl.ok("put -r many /site");
    ctl.ok("mkdir -p /next/a");
    let mount = mount_of(&up, "/site", &folder.path().join("m"));
    let mut long = fs::read_dir(mount.path()).unwrap();
    long.next().unwrap().unwrap();
    ctl.ok("publish /next /site");
    let rest: io::Result<Vec<_>> = long.collect();
    assert!(rest.as_ref().is_ok_and(|rest| rest.len() == FILES - 1) || is_stale(rest));

    // A listing that has already fetched all its names ends normally.
    let mut short = fs::read_dir(mount.path()).unwrap();
    assert_eq!(short.next().unwrap().unwrap().file_name(), "a");
    ctl.ok("mkdir -p /next/z");
    ctl.ok("publish /next /site");
    assert_eq!(names(mount.path()).unwrap(), ["z"]);
    assert!(short.next().is_none());
    drop(short);
    mount.stop();
    up.stop();
}

/// Marks a directory as `rm -r` and `publish` do before they remove anything.
pub fn begin_removal(up: &Up, path: &str) {
    runtime().block_on(async {
        let client = up.client().await;
        let found = client.resolve_at(path, Time::ZERO).await.unwrap();
        client.begin_removal(&found).await.unwrap();
    });
}

#[test]
fn replaced_tree_stays_stale_under_its_temporary_name() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    tree(&ctl, "/site", "old");
    let mount = mount_of(&up, "/", &folder.path().join("m"));
    let held = ["site", "site/below"].map(|path| File::open(mount.path().join(path)).unwrap());
    let inside = [0, 1].map(|n| Path::new("/proc/self/fd").join(held[n].as_raw_fd().to_string()));
    // Simulate a `publish` that is halfway through removing the old tree.
    let name = "next.replaced-by-publish";
    ctl.ok(&format!("mv /site /{name}"));
    begin_removal(&up, &format!("/{name}"));
    ctl.ok(&format!("rm /{name}/f /{name}/below/f"));
    for old in &inside {
        until("an error", TOO_LONG, || {
            // List and then stat, as `ls -l` does.
            assert_eq!(names(mount.path()).unwrap(), [name]);
            let _ = fs::metadata(mount.path().join(name).join("below")).unwrap();
            (is_stale(names(old)) && is_stale(fs::metadata(old.join("missing")))).then_some(())
        });
    }
    // After an undelete, the tree can be read under that name.
    ctl.ok(&format!("rm -r /{name}"));
    ctl.ok(&format!("undelete -r /{name}"));
    assert_eq!(names(&inside[1]).unwrap(), ["f"]);
    drop(held);
    mount.stop();
    up.stop();
}

#[test]
fn readers_always_find_the_old_or_new_tree_during_a_publish() {
    const PUBLISHES: usize = 4;
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    tree(&ctl, "/site", "tree");
    let mounts =
        [("/", "all"), ("/site", "one")].map(|(path, name)| mount_of(&up, path, &folder.path().join(name)));
    let is_done = AtomicBool::new(false);
    let repeat = |read: &dyn Fn()| {
        while !is_done.load(Ordering::Relaxed) {
            read();
        }
    };
    std::thread::scope(|scope| {
        for site in [mounts[0].path().join("site"), mounts[1].path().to_owned()] {
            scope.spawn(move || {
                repeat(&|| {
                    for file in ["f", "below/f"] {
                        assert_eq!(fs::read(site.join(file)).unwrap(), b"tree");
                        assert_eq!(fs::metadata(site.join(file)).unwrap().len(), 4);
                    }
                    assert_eq!(names(&site).unwrap(), ["below", "f"]);
                    assert_eq!(names(&site.join("below")).unwrap(), ["f"]);
                });
            });
        }
        scope.spawn(|| {
            repeat(&|| {
                assert_eq!(ctl.ok("cat /site/below/f").text(), "tree");
                assert_eq!(ctl.ok("find /site").text().lines().count(), 4);
            });
        });
        let publisher = scope.spawn(|| {
            for n in 0..PUBLISHES {
                let staging = ["/next", "/work/next"][n % 2];
                tree(&ctl, staging, "tree");
                ctl.ok(&format!("publish {staging} /site"));
            }
        });
        let published = publisher.join();
        is_done.store(true, Ordering::Relaxed);
        published.unwrap();
    });
    mounts.into_iter().for_each(MountedDirectory::stop);
    up.stop();
}
