//! Tests of what clients observe: delayed changes, injected errors and locks. The backing must reflect the
//! clients' changes (CH-1).

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::{FileExt as _, MetadataExt as _, PermissionsExt as _, chown};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use eggs_tests::{Process, TOO_LONG, files_below, rng, rounds, seed, until};
use rand::RngExt as _;
use rustix::fs::FlockOperation;
use rustix::io::Errno;
use serde_json::Value;

use super::{ChaosFixture, LATE, assert_has, read};

fn names(directory: &Path) -> Vec<String> {
    fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect()
}

fn errno<T>(result: io::Result<T>) -> Option<Errno> {
    Errno::from_io_error(&result.err()?)
}

#[test]
fn changes_reach_other_clients_late_and_trace_gives_reasons() {
    let mut scene = ChaosFixture::new();
    for name in ["written", "moved", "removed"] {
        fs::write(scene.path("backing").join(name), "former").unwrap();
    }
    let [a, b] = ["a", "b"].map(|client| scene.mount(client, &format!("{LATE} --trace trace")));
    let also_a = scene.directory("m/also-a");
    scene.chaos(&format!("mount backing m/also-a --client-id a --background --log-dir logs {LATE}")).ok();
    fs::write(a.join("written"), "new").unwrap();
    fs::rename(a.join("moved"), a.join("there")).unwrap();
    fs::remove_file(a.join("removed")).unwrap();
    for current in [&a, &also_a] {
        assert_eq!(
            (names(current), read(current.join("written"))),
            (vec!["there".into(), "written".into()], "new".into())
        );
    }
    assert_eq!(names(&b), ["moved", "removed", "written"]);
    assert_eq!(["written", "moved", "removed"].map(|name| read(b.join(name))), ["former"; 3]);
    assert!(!b.join("there").exists());
    assert_has(&scene.log("b"), "b: lookup there: ENOENT, but a made it ");

    // The server resolves the conflict, and the losing client then sees the current state. No write goes to a
    // removed file.
    assert_eq!(errno(File::create_new(b.join("there"))), Some(Errno::EXIST));
    assert!(b.join("there").exists());
    fs::write(b.join("removed"), "again").unwrap();
    assert_eq!(read(scene.path("backing/removed")), "again");
    scene.chaos("settle m/a").ok();
    assert_eq!((names(&b), read(b.join("written"))), (names(&a), "new".into()));

    let trace: Vec<Value> =
        read(scene.path("trace")).lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    for (op, path) in
        [("list", "."), ("stat", "written"), ("read", "written"), ("lookup", "moved"), ("lookup", "there")]
    {
        let is_it = |line: &&Value| line["client"] == "b" && line["op"] == op && line["path"] == path;
        assert!(trace.iter().find(is_it).unwrap()["reasons"][0]["text"].is_string(), "CH-3: {op} {path}");
    }
}

#[test]
fn modes_and_owners_are_never_stale_with_allow_other() {
    let mut scene = ChaosFixture::new();
    fs::write(scene.path("backing/f"), "former").unwrap();
    let [a, b] = ["a", "b"].map(|client| scene.mount(client, &format!("{LATE} --allow-other")).join("f"));
    fs::write(&a, "new").unwrap();
    chown(&a, Some(7), Some(8)).unwrap();
    fs::set_permissions(&a, fs::Permissions::from_mode(0o400)).unwrap();
    let seen = fs::metadata(b).unwrap();
    assert_eq!((seen.len(), seen.mode() & 0o7777, seen.uid(), seen.gid()), (6, 0o400, 7, 8));
}

#[test]
fn delays_and_failures_apply_only_to_selected_operations() {
    let mut scene = ChaosFixture::new();
    let [a, b] = ["a", "b"].map(|client| scene.mount(client, &format!("{LATE} --only *.late")));
    for name in ["f.late", "f"] {
        fs::write(a.join(name), "").unwrap();
    }
    assert_eq!(names(&b), ["f"]);

    scene.chaos("set m/a --preset none --fail mkdir:d*:ENOSPC:2 --fail rename:*:EIO:always:after").ok();
    let made = ["d1", "e", "d2", "d3"].map(|name| errno(fs::create_dir(a.join(name))));
    assert_eq!(made, [None, None, Some(Errno::NOSPC), None]);
    assert_eq!(errno(fs::rename(a.join("f"), a.join("g"))), Some(Errno::IO));
    assert_eq!(names(&a), ["d1", "d3", "e", "f.late", "g"]);
    assert_has(&scene.log("a"), "a: rename f: EIO after its effect (--fail rename:*:EIO:always:after)");

    // No `after` failure is injected into an operation that fails on its own, because it has no effect.
    fs::write(a.join("e/f"), "").unwrap();
    assert_eq!(errno(fs::rename(a.join("d1"), a.join("e"))), Some(Errno::NOTEMPTY));
    assert!(!scene.log("a").contains("rename d1"));

    scene.chaos("set m/a --preset none --latency 100 --drop-prob 1").ok();
    let began = Instant::now();
    assert_eq!(errno(fs::metadata(&a)), Some(Errno::IO));
    assert!(began.elapsed() >= Duration::from_millis(100));
}

#[test]
fn lock_waits_block_and_can_be_interrupted() {
    let mut scene = ChaosFixture::new();
    let [a, b] = ["a", "b"].map(|client| scene.mount(client, "--preset nfs --debug"));
    let held = File::create(a.join("lock")).unwrap();
    held.lock().unwrap();
    assert!(File::open(b.join("lock")).unwrap().try_lock_shared().is_err());
    let [mut killed, mut patient] = [1, 2].map(|waiting| {
        let waiter = Process::spawn("flock", Command::new("flock").arg(b.join("lock")).arg("true"));
        until("it waits", TOO_LONG, || {
            (scene.log("b").matches("lock lock: waits").count() == waiting).then_some(())
        });
        waiter
    });
    killed.send_kill();
    assert!(!killed.wait(TOO_LONG).success() && patient.is_running());
    drop(held);
    assert!(patient.wait(TOO_LONG).success());
}

/// Two clients hold a shared lock, and both request an exclusive one.
#[test]
fn lock_upgrades_do_not_wait_for_each_other_forever() {
    let mut scene = ChaosFixture::new();
    let mounts = ["a", "b"].map(|client| scene.mount(client, "--preset nfs --debug"));
    let open = |mount: &PathBuf, name: &str| {
        File::options().read(true).append(true).create(true).open(mount.join(name)).unwrap()
    };
    let upgrade_both = |name: &str, lock: fn(&File, FlockOperation) -> rustix::io::Result<()>| {
        let [first, second] = mounts.each_ref().map(|mount| open(mount, name));
        lock(&first, FlockOperation::LockShared).unwrap();
        lock(&second, FlockOperation::LockShared).unwrap();
        let upgrade = |file: File| {
            let (sender, outcome) = std::sync::mpsc::channel();
            std::thread::spawn(move || {
                let upgraded = lock(&file, FlockOperation::LockExclusive);
                lock(&file, FlockOperation::Unlock).unwrap();
                sender.send(upgraded)
            });
            outcome
        };
        let waiting = upgrade(first);
        until("it waits", TOO_LONG, || scene.log("a").contains(&format!("lock {name}: waits")).then_some(()));
        [waiting, upgrade(second)].map(|outcome| outcome.recv_timeout(TOO_LONG).unwrap())
    };
    assert_eq!(upgrade_both("flock", |file, how| rustix::fs::flock(file, how)), [Ok(()), Ok(())]);
    assert_eq!(
        upgrade_both("fcntl", |file, how| rustix::fs::fcntl_lock(file, how)),
        [Ok(()), Err(Errno::DEADLK)]
    );
}

#[test]
fn a_removed_file_stays_until_it_is_closed() {
    let mut scene = ChaosFixture::new();
    let a = scene.mount("a", "--preset nfs");
    let mut open = File::create(a.join("f")).unwrap();
    fs::write(a.join("g"), "new").unwrap();
    fs::rename(a.join("g"), a.join("f")).unwrap();
    open.write_all(b"former").unwrap();
    let silly = a.join(&names(&a)[0]);
    assert_eq!((read(&silly), read(a.join("f"))), ("former".into(), "new".into()));
    assert_eq!(errno(fs::remove_file(silly)), Some(Errno::BUSY));
    drop(open);
    // A child that another test starts may have the descriptor for a moment.
    until("it is gone", TOO_LONG, || (names(&a) == ["f"]).then_some(()));
}

/// Lets two clients change names and bytes at random, and repeats each successful change in a plain folder.
/// Returns whether the backing ends up equal to that folder.
fn is_like_its_twin(scene: &mut ChaosFixture, name: &str, options: &str) -> bool {
    let backing = scene.directory(name);
    let twin = scene.directory(&format!("{name}.twin"));
    let mut random = rng(name);
    let options = format!("--seed {} --meta-ttl 5 --write-delay 5 --rename-delay 5 {options}", seed());
    let mounts = ["a", "b"].map(|client| scene.mount_from(name, &format!("{name}-{client}"), &options).0);
    let mut open: Vec<[File; 2]> = Vec::new();
    for step in 0..1000 {
        let client = random.random_range(0..2);
        // Each client renames only to its own set of names. With stale names, the kernel could otherwise
        // mistake a rename for renaming a file onto itself.
        let from = format!("f{}", random.random_range(0..6));
        let to = format!("t{client}{}", random.random_range(0..3));
        let kind = random.random_range(0..8);
        let offset = random.random_range(0..1000);
        let mut created = Vec::new();
        let mut change = |side: usize, top: &Path| {
            let file = open.get(offset as usize % open.len().max(1)).map(|files| &files[side]);
            match (kind, file) {
                (0, _) => fs::rename(top.join(&from), top.join(&to)),
                (1, _) => fs::remove_file(top.join(&from)),
                (2, Some(file)) => file.set_len(offset),
                (3..6, Some(file)) => file.write_all_at(&[step as u8; 100], offset),
                _ => File::create_new(top.join(&from)).map(|file| created.push(file)),
            }
        };
        if change(0, &mounts[client]).is_ok() && change(1, &twin).is_err() {
            return false;
        }
        open.extend(<[File; 2]>::try_from(created));
        open.drain(..open.len().saturating_sub(8));
    }
    let contents = |top: &Path| -> BTreeMap<PathBuf, Vec<u8>> {
        files_below(top)
            .iter()
            .map(|path| (path.strip_prefix(top).unwrap().to_owned(), fs::read(path).unwrap()))
            .collect()
    };
    !contents(&twin).is_empty() && contents(&backing) == contents(&twin)
}

#[test]
fn backing_directory_reflects_exactly_the_successful_changes() {
    for round in 0..rounds(1) {
        let mut scene = ChaosFixture::new();
        assert!(is_like_its_twin(&mut scene, &format!("dropped{round}"), "--drop-prob 0.1"), "CH-1");
        // `after` failures are the one exception to the rule, and show that the check can fail.
        assert!(!is_like_its_twin(&mut scene, "after", "--fail change:*:EIO:0.3:after"));
    }
}
