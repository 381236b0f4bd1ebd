//! Mounting and unmounting: refusals, the foreground, logs, the sweep, other users, and a cluster as the
//! backing.

use std::fs::{self, File};
use std::os::unix::fs::symlink;
use std::process::Command;

use eggs_tests::{OtherUser, Process, TOO_LONG, Up, binary, checkout, is_mounted, until};
use rustix::process::{Pid, Signal, kill_process};

use super::{ChaosFixture, LATE, assert_has, finish, read, server_in};

fn kill(server: i32) {
    kill_process(Pid::from_raw(server).unwrap(), Signal::KILL).unwrap();
}

/// Returns whether the server process has exited, even if it has not been reaped yet.
fn has_ended(server: i32) -> bool {
    fs::read_dir(format!("/proc/{server}/fd")).map_or(true, |mut open| open.next().is_none())
}

#[test]
fn unsuitable_paths_are_refused() {
    let mut scene = ChaosFixture::new();
    for directory in ["empty", "full/x", "backing/inside"] {
        scene.directory(directory);
    }
    fs::write(scene.path("file"), "kept").unwrap();
    scene.mount("a", "--trace trace");
    symlink(scene.path("m/a/missing"), scene.path("dangling.log")).unwrap();
    for (words, reason) in [
        ("missing empty", "missing: no such file or directory"),
        ("file empty", "file: not a directory"),
        ("backing missing", "missing: no such file or directory; create the mountpoint first"),
        ("backing file", "file: not a directory"),
        ("backing full", "not empty"),
        ("backing m/a", "already mounted"),
        ("backing m/a/inside", "must not be in a chaos mount"),
        ("backing backing/inside", "inside each other"),
        ("empty empty", "inside each other"),
        ("backing empty --log-file empty/log", "must not be in a chaos mount"),
        ("backing empty --trace m/a/trace", "must not be in a chaos mount"),
        ("backing empty --trace backing/trace", "must not be inside the backing"),
        ("backing empty --log-file backing/inside/log", "must not be inside the backing"),
        ("backing empty --log-dir backing", "must not be inside the backing"),
        ("backing empty --log-file new/../m/a/log", "`..` after a directory that does not exist"),
        ("backing empty --log-file dangling.log", "a dangling symbolic link"),
        ("backing empty --log-dir . --client-id dangling", "symbolic links"),
        ("backing empty --trace other", "one trace"),
        ("backing empty --log-dir file", "file: file exists"),
        ("backing empty --log-file full", "is a directory"),
    ] {
        scene.chaos(&format!("mount --background {words}")).refused(&[reason]);
    }
    assert!(!is_mounted(&scene.path("empty")) && read(scene.path("file")) == "kept");
    for (words, reason) in [
        ("set m/a empty --drop-prob 1", "empty: it is not in a chaos mount"),
        ("settle empty", "empty: it is not in a chaos mount"),
        ("umount --mount missing", "missing: no such file or directory"),
    ] {
        scene.chaos(words).refused(&[reason]);
    }
    assert_has(&scene.chaos("set m/a").ok().text(), "drop-prob 0");
}

#[test]
fn invalid_values_are_usage_errors() {
    let scene = ChaosFixture::new();
    for (option, reason) in [
        ("--meta-ttl -5", "a duration from 0"),
        ("--write-delay soon", "a duration from 0"),
        ("--drop-prob 1.5", "a probability from 0 to 1"),
        ("--seed x", "a 64-bit integer"),
        ("--client-id a/b", "without a slash"),
        ("--preset afs", "nfs-nocto"),
        ("--only [a", "unclosed"),
        ("--fail read:*:ENOSPC:1", "read never fails with ENOSPC"),
    ] {
        assert_has(&scene.chaos(&format!("mount backing m {option}")).code(2).stderr, reason);
    }
    assert_has(
        &finish(scene.command("mount backing m").env("CHAOSFS_DROP_PROB", "often")).code(2).stderr,
        "a probability",
    );
    scene.chaos("umount --mount-base missing").code(0).says(&["warning", "missing: no such file"]);
    assert_has(&scene.chaos("umount").code(2).stderr, "--mount-base");
}

#[test]
fn chaosfs_alias_prefers_flags_then_variables_then_defaults() {
    let scene = ChaosFixture::new();
    symlink(binary("eggsctl"), scene.path("chaosfs")).unwrap();
    let chaosfs = |words: &str, variables: &[(&str, &str)]| {
        let mut command = Command::new(scene.path("chaosfs"));
        scene.prepare(&mut command);
        finish(command.args(words.split(' ')).envs(variables.iter().copied())).code(0)
    };
    for mountpoint in ["m/1", "m/2", "m/deep/3"] {
        scene.directory(mountpoint);
    }
    let first = chaosfs("mount backing m/1 --background", &[("CHAOSFS_SEED", ""), ("CHAOSFS_CLIENT_ID", "")]);
    assert_has(&first.text(), "as client,");
    assert_has(&first.text(), "meta-ttl 1500ms, write-delay 800ms, rename-delay 1200ms, drop-prob 0");
    first.says(&["warning", "no log"]);
    assert_has(
        &chaosfs("mount backing m/2 --background --log-file one.log", &[]).ok().text(),
        "as client-2,",
    );
    let variables = [
        ("CHAOSFS_META_TTL_MS", "1"),
        ("CHAOSFS_WRITE_DELAY_MS", "2"),
        ("CHAOSFS_RENAME_DELAY_MS", "3"),
        ("CHAOSFS_DROP_PROB", "1.0"),
        ("CHAOSFS_SEED", "5"),
        ("CHAOSFS_CLIENT_ID", "six"),
        ("LOG_DIR", "logs"),
        ("MOUNT_BASE", "m"),
    ];
    let third = chaosfs("mount backing m/deep/3 --background --write-delay 20", &variables).ok().text();
    assert_eq!(server_in(&third), server_in(&first.text()));
    assert_has(&scene.log("six"), "seed 5, meta-ttl 1ms, write-delay 20ms, rename-delay 3ms, drop-prob 1");
    assert_has(
        &chaosfs("set m/deep/3 --meta-ttl 2s", &variables).text(),
        "meta-ttl 2000ms, write-delay 20ms",
    );

    chaosfs("umount --mount m/1", &variables);
    assert!(!is_mounted(&scene.path("m/1")) && is_mounted(&scene.path("m/2")));
    chaosfs("umount", &variables);
    assert!(!scene.has_mounts());
    assert_has(&read(scene.path("one.log")), "client-2: unmounted");
    until("the server has exited", TOO_LONG, || has_ended(server_in(&third).unwrap()).then_some(()));
}

#[test]
fn foreground_mount_logs_and_always_unmounts_on_exit() {
    let mut scene = ChaosFixture::new();
    let mountpoint = scene.directory("m");
    for signal in [Some(Signal::INT), Some(Signal::TERM), Some(Signal::KILL), None] {
        let mut mount = Process::spawn("mount", &mut scene.command("mount backing m --debug"));
        let server = mount.wait_for("mounted", TOO_LONG, server_in);
        scene.watch(&mountpoint);
        assert!(!mountpoint.join("f").exists());
        // The client is `client-2` if the server has not yet noticed that the previous mount has ended.
        let is_logged = |line: &str| line.starts_with("client") && line.ends_with(": lookup f: ENOENT");
        mount.wait_for("a log", TOO_LONG, |line| is_logged(line).then_some(()));
        signal.map_or_else(|| kill(server), |signal| mount.signal(signal));
        let code = mount.wait(TOO_LONG).code();
        if signal == Some(Signal::KILL) {
            until("it is unmounted", TOO_LONG, || (!is_mounted(&mountpoint)).then_some(()));
        } else {
            assert_eq!(
                (code, is_mounted(&mountpoint)),
                (Some(signal.is_none().into()), false),
                "{}",
                mount.said()
            );
        }
    }
}

#[test]
fn umount_of_base_directory_removes_only_chaos_mounts_even_if_dead_or_busy() {
    let mut scene = ChaosFixture::new();
    scene.directory("other");
    let (dead, server) = scene.mount_from("other", "dead", "");
    kill(server);
    until("the server has died", TOO_LONG, || has_ended(server).then_some(()));
    scene.chaos("mount other m/dead").refused(&["already mounted"]);
    let busy = scene.mount("busy", "");
    let open = File::create(busy.join("f")).unwrap();
    let beside = scene.directory("m2");
    scene.chaos("mount backing m2 --background --log-dir logs").ok();
    let foreign = scene.directory("m/tmpfs");
    finish(Command::new("mount").args(["-t", "tmpfs", "tmpfs"]).arg(&foreign)).ok();

    let swept = scene.chaos("umount --mount-base m");
    let named = scene.chaos("umount --mount m/tmpfs");
    let mounted = [&dead, &busy, &beside, &foreign].map(|mountpoint| is_mounted(mountpoint));
    finish(Command::new("umount").arg(&foreign)).ok();
    swept.ok();
    named.refused(&["not a chaos mount"]);
    assert_eq!(mounted, [false, false, true, true]);
    open.set_len(3).unwrap();
    assert_eq!(read(scene.path("backing/f")).len(), 3);
}

#[test]
fn concurrent_mounts_share_one_server() {
    let scene = ChaosFixture::new();
    let mount = |name| {
        scene.directory(name);
        Process::spawn("mount", &mut scene.command(&format!("mount backing {name} --background")))
    };
    let servers = ["1", "2", "3", "4"].map(mount).map(|mount| mount.wait_for("mounted", TOO_LONG, server_in));
    assert_eq!(servers, [servers[0]; 4]);
}

#[test]
fn commands_from_another_mount_namespace_are_refused() {
    let mut scene = ChaosFixture::new();
    scene.mount("a", "");
    let mut settle = Command::new("unshare");
    scene.prepare(settle.arg("--mount").arg(binary("eggsctl")).args(["chaos", "settle", "m/a"]));
    finish(&mut settle).refused(&["another mount namespace"]);
}

#[test]
fn unprivileged_users_can_use_chaos_mounts() {
    let scene = ChaosFixture::new();
    let user = OtherUser::new();
    // All processes that the script started are killed when it ends, so no process waits for a mount forever.
    let mut script = Command::new("unshare");
    script.args(["--mount", "--pid", "--fork", "--kill-child", "--mount-proc", "sh"]);
    scene.prepare(script.arg(checkout().join("tests/system/tests/root/chaos/user.sh")).arg(user.home()));
    finish(&mut script).ok();
}

#[test]
fn cluster_can_be_the_backing_store_of_chaos_mounts() {
    let mut scene = ChaosFixture::new();
    let up = Up::start(&scene.path("data"));
    up.ctl().ok("mkdir /shared");
    let options = format!("--cluster --shuckle {} {LATE}", up.address());
    scene.directory("empty");
    scene.chaos(&format!("mount /missing empty {options}")).refused(&["/missing", "no such file"]);
    let [a, b] = ["a", "b"].map(|client| scene.mount_from("/shared", client, &options).0);
    assert_eq!(
        read("/proc/self/mountinfo").matches(scene.path("").to_str().unwrap()).count(),
        2,
        "the cluster's mount is private"
    );

    fs::create_dir(a.join("d")).unwrap();
    fs::write(a.join("d/draft"), "one").unwrap();
    fs::rename(a.join("d/draft"), a.join("d/f")).unwrap();
    assert!(!b.join("d").exists());
    scene.chaos("settle m/b").ok();
    fs::write(a.join("d/f"), "two").unwrap();
    assert_eq!([&a, &b].map(|mount| read(mount.join("d/f"))), ["two", "one"]);
    scene.chaos("umount --mount-base m").ok();
    assert_eq!(up.ctl().ok("cat /shared/d/f").text(), "two");
    up.stop();
}
