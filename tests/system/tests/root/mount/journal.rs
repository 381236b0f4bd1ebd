//! Tests of the journal, which keeps a mount's queued changes across a crash of its process, and of the policy
//! `durable`.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::fd::IntoRawFd as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use eggs_tests::{
    MountedDirectory, SlowDisk, TOO_LONG, Up, bytes, rounds, runtime, scratch, until, until_upgraded,
};
use rustix::mount::{MountFlags, UnmountFlags};
use rustix::process::Signal;

use super::names;
use super::outages::Frozen;

const FSYNC: &str = "--durable=fsync";
const WRITERS: usize = 3;

fn start_cluster(folder: &Path) -> Up {
    let up = Up::start(&folder.join("data"));
    runtime().block_on(async { until_upgraded(&up.client().await).await });
    up.ctl().ok("mkdir /d");
    up
}

fn mount(up: &Up, folder: &Path, options: &[&str]) -> MountedDirectory {
    MountedDirectory::start(up.address(), &folder.join("m"), options)
}

fn journal_directory(folder: &Path) -> PathBuf {
    folder.join("m.cache/journal")
}

fn only_journal(folder: &Path) -> PathBuf {
    let [name] = &names(&journal_directory(folder))[..] else { panic!("there is not exactly one journal") };
    journal_directory(folder).join(name)
}

fn sync(directory: &Path) {
    File::open(directory).unwrap().sync_all().unwrap();
}

/// Like `fs::write`, but also returns the error of `close`.
fn save(path: &Path, contents: &[u8]) -> io::Result<()> {
    let mut file = File::create(path)?;
    file.write_all(contents)?;
    // SAFETY: the descriptor is open, and nothing else owns it.
    if unsafe { libc::close(file.into_raw_fd()) } == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

fn wait_for_log(mount: &mut MountedDirectory, part: &str) {
    until(part, TOO_LONG, || mount.process().said().contains(part).then_some(()));
}

fn photo() -> Vec<u8> {
    bytes(3 << 20, 1)
}

/// Saves the files `photo` and `last` while the cluster is frozen, and kills the mount. Their contents are then
/// only in the journal. Returns the path of their directory below the root.
fn leave_journal(up: &mut Up, folder: &Path, options: &[&str]) -> String {
    let journals =
        || fs::read_dir(journal_directory(folder)).into_iter().flatten().map(|entry| entry.unwrap().path());
    let earlier: Vec<PathBuf> = journals().collect();
    // On a busy machine, the hold may end before both files are saved.
    for _ in 0..20 {
        let top = format!("d/{}", up.ctl().names("/d").len());
        let mut mount = mount(up, folder, options);
        let directory = mount.path().join(&top);
        fs::create_dir(&directory).unwrap();
        (0..5).for_each(|n| fs::write(directory.join(n.to_string()), "warm").unwrap());
        let photo = photo();
        sync(&directory);
        up.process().signal(Signal::STOP);
        let saving = thread::spawn(move || {
            save(&directory.join("photo"), &photo)?;
            save(&directory.join("last"), b"last")
        });
        let began = Instant::now();
        until("two files", TOO_LONG, || {
            (saving.is_finished() || began.elapsed() > Duration::from_secs(2)).then_some(())
        });
        mount.process().kill();
        up.process().signal(Signal::CONT);
        if saving.join().unwrap().is_ok() {
            return top;
        }
        for journal in journals().filter(|journal| !earlier.contains(journal)) {
            fs::remove_file(journal).unwrap();
        }
    }
    panic!("the mount never acknowledged a file without the cluster");
}

/// Returns file contents whose sizes cycle through inline, mirrored and erasure-coded storage.
fn contents(n: usize) -> Vec<u8> {
    bytes([100, 3000, 9000, 200_000][n % 4] + n, n as u64)
}

/// Creates numbered files under a temporary name and renames them, until the mount dies. Repeating or omitting
/// any of these changes leaves a trace.
fn write_files(directory: &Path, finished: &AtomicUsize) -> io::Result<()> {
    fs::create_dir(directory)?;
    for n in 0.. {
        save(&directory.join("draft"), &contents(n))?;
        fs::rename(directory.join("draft"), directory.join(n.to_string()))?;
        finished.store(n + 1, Ordering::SeqCst);
    }
    Ok(())
}

#[test]
fn every_acknowledged_change_survives_kills_under_load_exactly_once() {
    let folder = scratch();
    let up = start_cluster(folder.path());
    kill_mounts_under_load(&up, folder.path());
    up.stop();
}

/// Kills a mount repeatedly while it writes below `/d`, and checks that its successors apply every acknowledged
/// change exactly once.
pub fn kill_mounts_under_load(up: &Up, folder: &Path) {
    let mut mounted = mount(up, folder, &[FSYNC]);
    for round in 0..rounds(2) {
        let top = mounted.path().join(format!("d/{round}"));
        fs::create_dir(&top).unwrap();
        let finished = [const { AtomicUsize::new(0) }; WRITERS];
        thread::scope(|scope| {
            for (writer, finished) in finished.iter().enumerate() {
                let directory = top.join(writer.to_string());
                scope.spawn(move || write_files(&directory, finished));
            }
            let has_enough = || finished.iter().all(|finished| finished.load(Ordering::SeqCst) > 30);
            until("files of every writer", TOO_LONG, || has_enough().then_some(()));
            mounted.process().kill();
        });
        drop(mounted);
        if round % 2 == 1 {
            // A mount replays its journal in the background, so this kill usually interrupts the replay.
            mount(up, folder, &[FSYNC]).process().kill();
        }
        mounted = mount(up, folder, &[FSYNC]);
        sync(mounted.path());
        for (writer, finished) in finished.iter().enumerate() {
            let directory = top.join(writer.to_string());
            let finished = finished.load(Ordering::SeqCst);
            let count = names(&directory).iter().filter(|name| *name != "draft").count();
            assert!(
                [finished, finished + 1].contains(&count),
                "{count} of {finished}: {}",
                mounted.process().said()
            );
            (0..count).for_each(|n| assert!(fs::read(directory.join(n.to_string())).unwrap() == contents(n)));
            let dead = up.ctl().ok(&format!("ls --dead /d/{round}/{writer}")).text();
            assert!(!dead.contains("unfinished"), "{dead}");
        }
    }
    mounted.stop();
    assert_eq!(names(&journal_directory(folder)), [""; 0]);
    up.ctl().ok("fsck");
}

#[test]
fn power_cut_under_load_keeps_all_synced_changes_and_a_prefix_of_the_others() {
    let folder = scratch();
    let host = folder.path().join("host");
    let disk = SlowDisk::mount(&host, 4 << 30);
    let mut up = start_cluster(&host);
    for round in 0..rounds(1) {
        let mut mounted = mount(&up, &host, &[FSYNC]);
        let top = mounted.path().join(format!("d/{round}"));
        fs::create_dir(&top).unwrap();
        let directory = top.join("files");
        let finished = AtomicUsize::new(0);
        let wait_for_more_files = || {
            let wanted = finished.load(Ordering::SeqCst) + 20;
            until("more files", TOO_LONG, || (finished.load(Ordering::SeqCst) >= wanted).then_some(()));
        };
        let synced = thread::scope(|scope| {
            scope.spawn(|| write_files(&directory, &finished));
            wait_for_more_files();
            save(&top.join("removed"), b"old").unwrap();
            // The journal reaches the disk now, so the power cut leaves a journal that is out of date.
            rustix::fs::syncfs(File::open(&host).unwrap()).unwrap();
            fs::remove_file(top.join("removed")).unwrap();
            wait_for_more_files();
            let synced = finished.load(Ordering::SeqCst);
            sync(&directory);
            wait_for_more_files();
            up.kill();
            mounted.process().kill();
            synced
        });
        drop(mounted);
        disk.cut_power();

        up = Up::start(&host.join("data"));
        let mounted = mount(&up, &host, &[FSYNC]);
        sync(mounted.path());
        assert_eq!(names(&top), ["files"]);
        let count = names(&directory).iter().filter(|name| *name != "draft").count();
        assert!(count >= synced, "{count} of {synced} synced files");
        (0..count).for_each(|n| assert!(fs::read(directory.join(n.to_string())).unwrap() == contents(n)));
        mounted.stop();
    }
    up.ctl().ok("fsck");
    up.stop();
}

#[test]
fn torn_journal_applies_a_prefix_and_outdated_journal_changes_no_name() {
    let folder = scratch();
    let mut up = start_cluster(folder.path());
    let top = leave_journal(&mut up, folder.path(), &[FSYNC]);
    let journal = only_journal(folder.path());
    let whole = fs::read(&journal).unwrap();
    let last_name = whole.windows(4).rposition(|window| window == b"last").unwrap();
    fs::write(&journal, &whole[..last_name]).unwrap();

    let mut mounted = mount(&up, folder.path(), &[]);
    wait_for_log(&mut mounted, "the journal is damaged");
    let directory = mounted.path().join(&top);
    assert!(fs::read(directory.join("photo")).unwrap() == photo());
    assert_eq!(fs::read(directory.join("last")).unwrap(), b"");
    fs::remove_file(directory.join("photo")).unwrap();
    mounted.stop();

    // A power cut can bring back a journal that has already been replayed.
    fs::write(&journal, &whole).unwrap();
    let mut mounted = mount(&up, folder.path(), &[]);
    sync(mounted.path());
    wait_for_log(&mut mounted, "are not replayed");
    assert!(!directory.join("photo").exists());
    let dead = up.ctl().ok(&format!("ls --dead /{top}")).text();
    let is_last = |word: &&str| word.starts_with("last.") && word.ends_with(".unfinished");
    let preserved = dead.split_whitespace().find(is_last).expect(&dead);
    up.ctl().ok(&format!("undelete /{top}/{preserved}"));
    assert_eq!(up.ctl().ok(&format!("cat /{top}/{preserved}")).text(), "last");
    mounted.stop();
    up.stop();
}

#[test]
fn restored_cluster_keeps_the_policy_and_replays_only_its_own_journals() {
    let folder = scratch();
    let mut up = start_cluster(folder.path());
    up.ctl().ok("policy set /d durable=fsync");
    let before = leave_journal(&mut up, folder.path(), &[]);
    let journal = only_journal(folder.path());
    up.lose_stores_and_restore();

    let mut up = Up::start(&folder.path().join("data"));
    let after = leave_journal(&mut up, folder.path(), &[]);
    let mut mounted = mount(&up, folder.path(), &[]);
    assert!(fs::read(mounted.path().join(after).join("photo")).unwrap() == photo());
    assert!(fs::read(mounted.path().join(before).join("photo")).unwrap_or_default().is_empty());
    wait_for_log(&mut mounted, "before it was restored");
    mounted.stop();
    assert_eq!(only_journal(folder.path()), journal);
    up.stop();
}

#[test]
fn changes_wait_for_the_cluster_if_the_journals_disk_is_full() {
    let folder = scratch();
    let up = start_cluster(folder.path());
    let disk = journal_directory(folder.path());
    fs::create_dir_all(&disk).unwrap();
    rustix::mount::mount("tmpfs", &disk, "tmpfs", MountFlags::empty(), c"size=64k,mode=700").unwrap();
    let mut mounted = mount(&up, folder.path(), &[FSYNC]);
    let file = |n: usize| folder.path().join(format!("m/d/{n}"));
    // The journal is first used once the mount holds the directory.
    let mut count = 0;
    let saved = until("a full disk", TOO_LONG, || {
        let is_full = mounted.process().said().contains("cannot write the journal");
        let saved = (count..count + 4).try_for_each(|n| save(&file(n), &contents(n)));
        count += 4;
        (is_full || saved.is_err()).then_some(saved)
    });
    mounted.process().kill();
    rustix::mount::unmount(&disk, UnmountFlags::DETACH).unwrap();
    saved.unwrap();
    (0..count).for_each(|n| assert!(up.ctl().ok(&format!("cat /d/{n}")).stdout == contents(n), "{n}"));
    up.stop();
}

#[test]
fn changes_wait_for_the_cluster_if_the_journals_disk_hangs() {
    let folder = scratch();
    let up = start_cluster(folder.path());
    let disk = journal_directory(folder.path());
    let _disk = SlowDisk::mount(&disk, 64 << 20);
    fs::set_permissions(&disk, fs::Permissions::from_mode(0o700)).unwrap();
    let mounted = mount(&up, folder.path(), &[FSYNC]);
    let file = |n: usize| mounted.path().join(format!("d/{n}"));
    (0..10).for_each(|n| save(&file(n), &contents(n)).unwrap());
    let frozen = Frozen::new(&disk);
    for n in 10..20 {
        save(&file(n), &contents(n)).unwrap();
    }
    (0..20).for_each(|n| assert!(up.ctl().ok(&format!("cat /d/{n}")).stdout == contents(n), "{n}"));
    drop(frozen);
    mounted.stop();
    up.stop();
}

#[test]
fn policy_applies_only_below_its_directory_and_unless_the_mount_overrides_it() {
    let folder = scratch();
    let up = start_cluster(folder.path());
    let ctl = up.ctl();
    ctl.ok("mkdir /d/strict /d/below /other");
    ctl.ok("policy set /d durable=fsync");
    ctl.ok("policy set /d/strict durable=close");
    let policy =
        |path: &str| ctl.ok(&format!("policy get --json {path}")).json()["effective"]["durable"].clone();
    assert_eq!(policy("/d/below"), "fsync");
    assert!(ctl.ok("policy get /d/strict").text().contains("close"));

    // The journal's directory is created by the first change that does not wait for the cluster.
    let is_deferred = |options: &[&str], directories: &[&str]| {
        let mounted = mount(&up, folder.path(), options);
        for directory in directories {
            let file = |n: usize| mounted.path().join(directory).join(n.to_string());
            (0..30).for_each(|n| fs::write(file(n), "text").unwrap());
            (0..30).for_each(|n| fs::remove_file(file(n)).unwrap());
        }
        mounted.stop();
        fs::remove_dir(journal_directory(folder.path())).is_ok()
    };
    assert!(is_deferred(&[], &["d/below"]));
    assert!(!is_deferred(&[], &["other", "d/strict"]));
    assert!(!is_deferred(&["--durable=close"], &["d/below"]));
    ctl.ok("policy unset /d all");
    assert!(policy("/d/below").is_null());
    up.stop();
}
