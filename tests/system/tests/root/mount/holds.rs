//! Tests of write delegations on directories and their queues: which requests they save, what other hosts
//! see, and what remains after a crash or an expired lease.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Write as _;
use std::net::SocketAddr;
use std::os::fd::IntoRawFd as _;
use std::os::unix::fs::{FileExt as _, MetadataExt as _, PermissionsExt as _, symlink};
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;

use eggs_client::{ListOptions, Replace};
use eggs_proto::lease::HOLD_PAUSE;
use eggs_tests::{MountedDirectory, TOO_LONG, Up, bytes, get, reserve_port, runtime, scratch, until};
use rustix::process::Signal;

use super::names;

const FSYNC: &str = "--durable=fsync";

/// Runs a test with a cluster that has `/d`, and a folder.
fn with_cluster(test: impl FnOnce(&Up, &Path)) {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    up.ctl().ok("mkdir /d");
    test(&up, folder.path());
    up.ctl().ok("fsck");
    up.stop();
}

/// Returns the sum of a mount's metric series whose lines contain `part`.
fn counted(metrics: SocketAddr, name: &str, part: &str) -> f64 {
    let page = get(metrics, "/metrics").body;
    let lines = page.lines().filter(|line| line.starts_with(name) && line.contains(part));
    lines.map(|line| line.rsplit(' ').next().unwrap().parse::<f64>().unwrap()).sum()
}

/// Returns file contents whose sizes cycle through inline, mirrored and erasure-coded storage.
fn contents(n: usize) -> Vec<u8> {
    bytes([100, 3000, 9000, 100_000][n % 4] + n, n as u64)
}

fn sync(directory: &Path) -> std::io::Result<()> {
    File::open(directory)?.sync_all()
}

/// FUSE has supported `statx`, which returns a file's birth time, since Linux 6.6.
fn fuse_reports_birth_times() -> bool {
    let release = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap();
    let numbers = release.split(|c: char| !c.is_ascii_digit()).take(2);
    numbers.map(|number| number.parse::<u32>().unwrap()).ge([6, 6])
}

/// Collects everything that `stat` reports for the entries of a tree, except the block counts.
fn collect_stats(path: &Path, below: &Path, all: &mut BTreeMap<String, String>) {
    let it = fs::symlink_metadata(path.join(below)).unwrap();
    let created = fuse_reports_birth_times().then(|| it.created().unwrap());
    let times = (it.mtime(), it.mtime_nsec(), it.ctime(), it.ctime_nsec(), created);
    all.insert(below.display().to_string(), format!("{} {:o} {} {times:?}", it.ino(), it.mode(), it.len()));
    if it.is_dir() {
        names(&path.join(below)).iter().for_each(|name| collect_stats(path, &below.join(name), all));
    }
}

#[test]
fn tree_created_under_write_delegation_is_stored_with_the_same_metadata() {
    with_cluster(|up, folder| {
        let metrics = reserve_port();
        let mount = MountedDirectory::start(
            up.address(),
            &folder.join("m"),
            &[FSYNC, "--metrics", &metrics.to_string()],
        );
        let top = mount.path().join("d");
        let mut shown = BTreeMap::new();
        let file = |n: usize| top.join(format!("{}/{n}", n / 50));
        for n in 0..400 {
            fs::create_dir_all(file(n).parent().unwrap()).unwrap();
            fs::write(file(n).with_extension("new"), contents(n)).unwrap();
            fs::set_permissions(file(n).with_extension("new"), fs::Permissions::from_mode(0o640)).unwrap();
            fs::rename(file(n).with_extension("new"), file(n)).unwrap();
            symlink("somewhere", file(n).with_extension("link")).unwrap();
            collect_stats(&top, file(n).strip_prefix(&top).unwrap(), &mut shown);
        }
        sync(&top).unwrap();
        let reads = counted(metrics, "eggs_client_requests_total", "shard_read");
        assert!((1.0..1000.0).contains(&reads), "{reads} reads; without holds, each file takes four or more");

        let other = MountedDirectory::start(up.address(), &folder.join("other"), &[]);
        let mut stored = BTreeMap::new();
        collect_stats(&other.path().join("d"), Path::new(""), &mut stored);
        shown.iter().for_each(|(path, shown)| assert_eq!(*shown, stored[path], "{path}"));
        (0..400).for_each(|n| {
            assert!(fs::read(other.path().join(format!("d/{}/{n}", n / 50))).unwrap() == contents(n));
        });
        other.stop();

        fs::remove_dir_all(&top).unwrap();
        mount.stop();
        assert_eq!(up.ctl().ok("ls /").text(), "");
    });
}

#[test]
fn a_link_and_an_unlink_move_a_file_without_look_ups() {
    for durable in ["--durable=close", FSYNC] {
        with_cluster(|up, folder| {
            eggs_tests::until_hard_links_are_allowed(up);
            let metrics = reserve_port();
            let options = [durable, "--metrics", &metrics.to_string()];
            let mount = MountedDirectory::start(up.address(), &folder.join("m"), &options);
            let reads = || counted(metrics, "eggs_client_requests_total", "shard_read");
            let object = |n: usize| mount.path().join(format!("d/{}/{n}", n % 20));
            let before = reads();
            for n in 0..100 {
                // Imitate git. When a thread has just opened a file, its next lookup also opens the file.
                let _ = File::open(object(n / 2));
                let draft = object(n).with_extension("tmp");
                fs::create_dir_all(draft.parent().unwrap()).unwrap();
                File::create_new(&draft).unwrap().write_all_at(&bytes(100, n as u64), 0).unwrap();
                fs::hard_link(&draft, object(n)).unwrap();
                fs::remove_file(&draft).unwrap();
            }
            let reads = reads() - before;
            assert!(reads < 300.0, "{reads} reads; each file takes about two, and took six without this");
            for n in 0..100 {
                assert_eq!(object(n).metadata().unwrap().nlink(), 1);
                assert!(fs::read(object(n)).unwrap() == bytes(100, n as u64));
            }
            if durable == FSYNC {
                sync(mount.path()).unwrap();
                let plain = runtime().block_on(async {
                    let client = up.client().await;
                    let mut plain = 0;
                    for n in 0..100 {
                        let file = client.stat(format!("/d/{}/{n}", n % 20)).await.unwrap();
                        plain += usize::from(file.anchor().is_none());
                    }
                    plain
                });
                assert!(plain > 20, "only {plain} links have become moves");
            }
            fs::hard_link(object(0), object(100)).unwrap();
            assert_eq!([0, 100].map(|n| object(n).metadata().unwrap().nlink()), [2, 2]);
            mount.stop();
        });
    }
}

#[test]
fn appends_to_file_with_shared_ranges_need_no_reads_and_keep_metadata() {
    for durable in ["--durable=close", FSYNC] {
        with_cluster(|up, folder| {
            eggs_tests::until_hard_links_are_allowed(up);
            runtime().block_on(async { eggs_tests::until_upgraded(&up.client().await).await });
            let metrics = reserve_port();
            let options = [durable, "--metrics", &metrics.to_string()];
            let mount = MountedDirectory::start(up.address(), &folder.join("m"), &options);
            let reads = || counted(metrics, "eggs_client_requests_total", "shard_read");
            let log = mount.path().join("d/own/log");
            fs::create_dir(log.parent().unwrap()).unwrap();
            let mut written = bytes(9000, 1);
            fs::write(&log, &written).unwrap();
            let before = reads();
            for n in 0..100 {
                let line = format!("line {n}\n");
                File::options().append(true).open(&log).unwrap().write_all(line.as_bytes()).unwrap();
                written.extend(line.bytes());
            }
            let reads = reads() - before;
            assert!(reads < 70.0, "{reads} reads; each append took one without this");

            let [mut shown, mut stored] = [BTreeMap::new(), BTreeMap::new()];
            collect_stats(mount.path(), Path::new("d/own/log"), &mut shown);
            assert!(fs::read(&log).unwrap() == written);
            let other = MountedDirectory::start(up.address(), &folder.join("other"), &[]);
            collect_stats(other.path(), Path::new("d/own/log"), &mut stored);
            assert_eq!(shown, stored);
            assert!(fs::read(other.path().join("d/own/log")).unwrap() == written);
            other.stop();
            mount.stop();
        });
    }
}

#[test]
fn another_host_sees_closed_files_and_can_write_to_the_directory() {
    for durable in ["--durable=close", FSYNC] {
        with_cluster(|up, folder| {
            let [here, there] = super::two_mounts(up.address(), folder, &[durable]);
            // A directory whose delegation was recalled is not delegated again for a while, so each round
            // uses a new one.
            for round in 0..6 {
                let [near, far] = [&here, &there].map(|mount| mount.path().join(format!("d/{round}")));
                fs::create_dir(&near).unwrap();
                (0..20).for_each(|n| fs::write(near.join(n.to_string()), contents(n)).unwrap());
                match round % 4 {
                    0 => assert!(fs::read(far.join("19")).unwrap() == contents(19)),
                    1 => assert_eq!(names(&far).len(), 20),
                    2 => _ = up.ctl().ok(&format!("mkdir /d/{round}/x")),
                    _ => assert!(File::create_new(far.join("19")).is_err()),
                }
                fs::write(far.join("theirs"), "theirs").unwrap();
                assert_eq!(fs::read(near.join("theirs")).unwrap(), b"theirs");
                // This rename goes through the coordinator.
                fs::rename(&near, here.path().join(format!("moved{round}"))).unwrap();
            }
            [here, there].into_iter().for_each(MountedDirectory::stop);
        });
    }
}

#[test]
fn killed_mount_leaves_whole_files_in_creation_order_including_all_durable_ones() {
    for durable in ["--durable=close", FSYNC] {
        with_cluster(|up, folder| {
            let mut mount = MountedDirectory::start(up.address(), &folder.join("m"), &[durable]);
            let top = mount.path().join("d");
            let closed = [const { AtomicUsize::new(0) }; 4];
            let promised = [const { AtomicUsize::new(0) }; 4];
            let write = |writer: usize| -> std::io::Result<()> {
                let directory = top.join(writer.to_string());
                fs::create_dir(&directory)?;
                for n in 0.. {
                    let file = File::create(directory.join(n.to_string()))?;
                    file.write_all_at(&contents(n), 0)?;
                    drop(file);
                    // This fails if the mount has died before it answered the close.
                    File::open(&directory)?;
                    closed[writer].store(n + 1, Ordering::SeqCst);
                    if durable != FSYNC || (n % 40 == 20 && sync(&directory).is_ok()) {
                        promised[writer].store(n + 1, Ordering::SeqCst);
                    }
                }
                Ok(())
            };
            thread::scope(|scope| {
                (0..4).for_each(|writer| _ = scope.spawn(move || write(writer)));
                let has_enough = || closed.iter().all(|closed| closed.load(Ordering::SeqCst) > 110);
                until("files of every writer", TOO_LONG, || has_enough().then_some(()));
                mount.process().kill();
            });
            let other = MountedDirectory::start(up.address(), &folder.join("other"), &[]);
            for (writer, promised) in promised.iter().enumerate() {
                let directory = other.path().join(format!("d/{writer}"));
                let count = names(&directory).len();
                let read = |n: usize| fs::read(directory.join(n.to_string())).unwrap();
                let whole = count - usize::from(read(count - 1).is_empty());
                assert!(whole >= promised.load(Ordering::SeqCst), "{whole} files of {promised:?}");
                (0..whole).for_each(|n| assert!(read(n) == contents(n), "{n} of {count}"));
            }
            other.stop();
        });
    }
}

/// Lets `queue` change a delegated directory that contains the files `0` to `4`. Then stops the mount until
/// its lease has expired and another client has written the file `theirs` there. Returns the directory's path
/// in the cluster.
///
/// `may_be_sent` is the number of the queue's first new names that may reach the cluster before the lease
/// expires.
fn outlive_the_lease<T>(
    up: &Up,
    mount: &mut MountedDirectory,
    theirs: &str,
    may_be_sent: usize,
    queue: impl Fn(&Path) -> T,
) -> (String, T) {
    // A new process would close the files that are open here, and wait for the stopped mount.
    let runtime = runtime();
    let client = runtime.block_on(up.client());
    // A busy machine may send the queue before the mount is stopped.
    for round in 0..20 {
        let top = format!("/d/{round}");
        let mounted = mount.path().join(format!("d/{round}"));
        fs::create_dir(&mounted).unwrap();
        (0..5).for_each(|n| fs::write(mounted.join(n.to_string()), "warm").unwrap());
        sync(&mounted).unwrap();
        let queued = queue(&mounted);
        mount.process().signal(Signal::STOP);
        let is_queued = runtime.block_on(async {
            let listing = client.list(&top, ListOptions::default()).await.unwrap();
            let count = listing.all().await.unwrap().len();
            client.make(format!("{top}/{theirs}")).replace(Replace::File).file("theirs").await.unwrap();
            (5..=5 + may_be_sent).contains(&count)
        });
        mount.process().signal(Signal::CONT);
        if is_queued {
            return (top, queued);
        }
        let _ = sync(&mounted);
        // The mount queues nothing until this pause has passed.
        thread::sleep(HOLD_PAUSE);
    }
    panic!("no queue has outlived its lease");
}

/// Returns the contents that a queue has left in the dead map of a directory.
fn undelete_unfinished(up: &Up, top: &str) -> Vec<u8> {
    let dead = up.ctl().ok(&format!("ls --dead {top}")).text();
    let buried = dead.split_whitespace().find(|word| word.ends_with(".unfinished")).expect(&dead);
    up.ctl().ok(&format!("undelete {top}/{buried}"));
    up.ctl().ok(&format!("cat {top}/{buried}")).stdout
}

fn reports_one_failure(mount: &MountedDirectory) {
    assert!(sync(mount.path()).is_err());
    sync(mount.path()).unwrap();
}

#[test]
fn rename_applied_after_lease_expiry_neither_moves_nor_replaces_another_clients_file() {
    for (theirs, both) in [("0", "theirswarm"), ("1", "warmtheirs")] {
        with_cluster(|up, folder| {
            let mut mount = MountedDirectory::start(up.address(), &folder.join("m"), &[FSYNC]);
            let rename = |top: &Path| fs::rename(top.join("0"), top.join("1")).unwrap();
            let (top, ()) = outlive_the_lease(up, &mut mount, theirs, 0, rename);
            reports_one_failure(&mount);
            assert_eq!(up.ctl().ok(&format!("cat {top}/0 {top}/1")).text(), both);
        });
    }
}

#[test]
fn exclusive_create_in_an_own_directory_is_queued_and_fails_at_close_if_the_name_was_taken() {
    with_cluster(|up, folder| {
        let mut mount = MountedDirectory::start(up.address(), &folder.join("m"), &[]);
        let (top, file) =
            outlive_the_lease(up, &mut mount, "lock", 0, |top| File::create_new(top.join("lock")).unwrap());
        // SAFETY: the descriptor is open, and nothing else owns it.
        assert_eq!(unsafe { libc::close(file.into_raw_fd()) }, -1);
        assert_eq!(std::io::Error::last_os_error().raw_os_error(), Some(libc::ESTALE));
        assert_eq!(up.ctl().ok(&format!("cat {top}/lock")).text(), "theirs");
    });
}

#[test]
fn open_file_in_directory_created_after_lease_expiry_is_saved() {
    with_cluster(|up, folder| {
        let mut mount = MountedDirectory::start(up.address(), &folder.join("m"), &[FSYNC]);
        let (top, file) = outlive_the_lease(up, &mut mount, "other", 0, |top| {
            fs::create_dir(top.join("sub")).unwrap();
            File::create(top.join("sub/open")).unwrap()
        });
        sync(mount.path()).unwrap();
        file.write_all_at(&contents(3), 0).unwrap();
        file.sync_all().unwrap();
        drop(file);
        assert!(up.ctl().ok(&format!("cat {top}/sub/open")).stdout == contents(3));
        mount.stop();
    });
}

#[test]
fn version_stored_after_lease_expiry_can_be_changed() {
    with_cluster(|up, folder| {
        let mut mount = MountedDirectory::start(up.address(), &folder.join("m"), &[FSYNC]);
        let (top, file) = outlive_the_lease(up, &mut mount, "other", 1, |top| {
            fs::write(top.join("log"), contents(3)).unwrap();
            File::options().write(true).open(top.join("log")).unwrap()
        });
        sync(mount.path()).unwrap();
        file.write_all_at(b"more", contents(3).len() as u64).unwrap();
        file.sync_all().unwrap();
        drop(file);
        let expected = [contents(3), b"more".to_vec()].concat();
        assert!(up.ctl().ok(&format!("cat {top}/log")).stdout == expected);
        mount.stop();
    });
}

#[test]
fn a_file_that_cannot_be_stored_stops_its_queue_and_can_be_undeleted() {
    with_cluster(|up, folder| {
        up.ctl().ok("policy set /d span=64K:mirror3,1M:10+4");
        let mount = MountedDirectory::start(up.address(), &folder.join("m"), &[FSYNC]);
        let top = mount.path().join("d");
        (0..5).for_each(|n| fs::write(top.join(n.to_string()), "warm").unwrap());
        // This directory is usually on another shard, and therefore has a separate queue.
        let beside = mount.path().join("e");
        fs::create_dir(&beside).unwrap();
        (0..5).for_each(|n| fs::write(beside.join(n.to_string()), "warm").unwrap());
        sync(&top).unwrap();
        fs::write(top.join("new"), contents(3)).unwrap();
        // These calls fail if the refusal has already arrived.
        let _ = fs::remove_file(top.join("1"));
        let _ = fs::rename(top.join("new"), top.join("0"));
        let _ = fs::remove_file(beside.join("0"));
        // Another client waits for the queue, so this removal comes after the refusal.
        up.ctl().names("/d");
        assert_eq!(fs::remove_file(top.join("2")).unwrap_err().kind(), std::io::ErrorKind::StorageFull);
        reports_one_failure(&mount);
        assert_eq!(up.ctl().ok("cat /d/0 /d/1 /d/2 /e/0").text(), "warm".repeat(4));
        assert_eq!(up.ctl().names("/d").len(), 5);
        assert!(undelete_unfinished(up, "/d") == contents(3));
        fs::remove_file(top.join("2")).unwrap();
    });
}

#[test]
fn queue_applied_after_lease_expiry_keeps_other_clients_changes() {
    with_cluster(|up, folder| {
        let mut mount = MountedDirectory::start(up.address(), &folder.join("m"), &[FSYNC]);
        let ctl = up.ctl();
        let (top, ()) = outlive_the_lease(up, &mut mount, "contested", 1, |top| {
            fs::create_dir(top.join("sub")).unwrap();
            fs::write(top.join("sub/large"), contents(3)).unwrap();
            fs::write(top.join("contested"), "ours").unwrap();
        });
        assert_eq!(
            sync(mount.path()).unwrap_err().raw_os_error(),
            Some(rustix::io::Errno::IO.raw_os_error())
        );
        sync(mount.path()).unwrap();
        assert_eq!(ctl.ok(&format!("cat {top}/contested")).text(), "theirs");
        assert!(fs::read(mount.path().join(format!("{}/sub/large", &top[1..]))).unwrap() == contents(3));
        assert_eq!(undelete_unfinished(up, &top), b"ours");
        ctl.refused(
            &format!("umount {}", mount.path().display()),
            &[&format!("not stored: {top}/contested")],
        );
    });
}

#[test]
fn history_contains_every_queued_version() {
    with_cluster(|up, folder| {
        let mount = MountedDirectory::start(up.address(), &folder.join("m"), &[FSYNC]);
        let top = mount.path().join("d");
        (0..30).for_each(|n| fs::write(top.join(n.to_string()), "warm").unwrap());
        for (old, new) in [("a", "b"), ("c", "d")] {
            fs::write(top.join("x"), old).unwrap();
            fs::write(top.join("x"), new).unwrap();
            fs::remove_file(top.join("x")).unwrap();
        }
        mount.stop();
        let versions = up.ctl().ok("log --json /d/x").json();
        let read = |version: &serde_json::Value| {
            up.ctl().ok(&format!("cat --at {} /d/x", version["created_at"].as_str().unwrap())).text()
        };
        assert_eq!(versions.as_array().unwrap().iter().map(read).collect::<String>(), "dcba");
    });
}

#[test]
fn cached_listing_reflects_every_change() {
    with_cluster(|up, folder| {
        let metrics = reserve_port();
        let mount =
            MountedDirectory::start(up.address(), &folder.join("m"), &["--metrics", &metrics.to_string()]);
        let top = mount.path().join("d");
        let ctl = up.ctl().in_folder(folder);
        fs::create_dir(folder.join("many")).unwrap();
        (0..3000).for_each(|n| fs::write(folder.join(format!("many/{n}")), "").unwrap());
        ctl.ok("sync many eggs:/d");
        let mut expected = names(&folder.join("many"));
        let mut compare = |gone: &str, new: &str| {
            expected.retain(|name| name != gone);
            expected.push(new.to_owned());
            expected.sort();
            (0..3).for_each(|_| assert_eq!(names(&top), expected));
        };
        compare("0", "0");
        let requests = || counted(metrics, "eggs_client_requests_total", "shard_read");
        let before = requests();
        compare("0", "0");
        assert!(requests() - before < 9.0, "a listing of the cluster takes three pages");
        ctl.ok("mv /d/7 /d/seven");
        compare("7", "seven");
        fs::rename(top.join("8"), top.join("eight")).unwrap();
        compare("8", "eight");
        // The last of these renames is still in the delegation holder's queue, so the directory's row does
        // not show it.
        let holder = MountedDirectory::start(up.address(), &folder.join("holder"), &[FSYNC]);
        let held = holder.path().join("d");
        for (old, new) in [("1", "a"), ("a", "b"), ("b", "c"), ("c", "one")] {
            fs::rename(held.join(old), held.join(new)).unwrap();
        }
        compare("1", "one");
        holder.stop();
        assert!(fs::read_dir(&top).unwrap().all(|entry| entry.unwrap().metadata().unwrap().is_file()));
        mount.stop();
    });
}

#[test]
fn a_small_read_fetches_little() {
    with_cluster(|up, folder| {
        let metrics = reserve_port();
        let all = bytes(40 << 20, 5);
        up.ctl().run_with(["put", "-", "/large"], &all).ok();
        let mount =
            MountedDirectory::start(up.address(), &folder.join("m"), &["--metrics", &metrics.to_string()]);
        let file = File::open(mount.path().join("large")).unwrap();
        let mut page = [0; 4096];
        rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::Random).unwrap();
        for at in (0..200).map(|n| n * 1531 % (all.len() / 4096) * 4096) {
            file.read_exact_at(&mut page, at as u64).unwrap();
            assert!(page == all[at..at + 4096], "at {at}");
        }
        // A late reply causes whole cells to be fetched, which happens occasionally on a busy machine.
        let fetched = counted(metrics, "eggs_client_block_read_bytes_total", "");
        let hedged = counted(metrics, "eggs_client_hedges_total", "");
        assert!(hedged > 0.0 || fetched == 200.0 * 4096.0, "{fetched} bytes");
        assert!(fetched < 200.0 * 262_144.0, "{fetched} bytes, {hedged} hedges");
        drop(file);
        mount.stop();
    });
}
