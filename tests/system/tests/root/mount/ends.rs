//! Tests of how mounts start and stop: through mount(8) and umount(8), by a non-root user, after the kernel
//! has aborted a mount, and while the cluster is offline.

use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;

use eggs_tests::{
    MountedDirectory, OtherUser, Outcome, Process, TOO_LONG, Up, Watchdog, checkout, is_mounted, program,
    run, scratch, until,
};
use rustix::process::Signal;

use super::InBackground;

/// Runs `eggsctl` under a name that mount(8) or umount(8) calls.
fn helper(name: &str, words: &[&str]) -> Outcome {
    run(program("eggsctl").arg0(name).args(words), b"", TOO_LONG)
}

/// A program whose output a shell has redirected to a file.
pub(super) struct Server(Process);

impl Server {
    /// Starts the program, and returns once it has written a partial line. A complete line would be published
    /// while the program runs.
    pub fn start(log: &Path) -> Server {
        let script = r#"exec >"$0"; printf started; echo ready >&2; exec sleep 1000"#;
        let server = Process::spawn("server", Command::new("sh").args(["-c", script]).arg(log));
        server.wait_for("its first line", TOO_LONG, |line| (line == "ready").then_some(()));
        Server(server)
    }

    pub fn stop(mut self) {
        self.0.signal(Signal::TERM);
        self.0.wait(TOO_LONG);
    }
}

/// Creates a partly written file that stays open.
fn unfinished(path: &Path) -> File {
    let mut file = File::create(path).unwrap();
    file.write_all(b"half").unwrap();
    file
}

#[test]
fn mount_and_umount_find_their_helpers() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    ctl.ok("mkdir /d");
    let mountpoint = folder.path().canonicalize().unwrap().join("m");
    fs::create_dir(&mountpoint).unwrap();
    let log = folder.path().join("mount.log").display().to_string();
    let source = format!("{}:/d", up.address());
    let place = mountpoint.display().to_string();
    // These are the options that result from an fstab line with `noatime,allow_other,_netdev,user,nofail`.
    let options = format!(
        "rw,noatime,noexec,nosuid,nodev,allow_other,log={log},cache_dir={log}.cache,_netdev,user,nofail"
    );
    let _mount = InBackground { ctl: ctl.clone(), mountpoint: mountpoint.clone(), log };
    helper("/sbin/mount.eggsfs", &[&source, &place, "-o", &options]).ok();
    let _watchdog = Watchdog::over(&mountpoint);
    // For a remount, mount(8) takes the type from the mount table.
    helper("/sbin/mount.fuse.eggsfs", &[&source, &place, "-o", "ro,remount"]).ok();
    assert_eq!(
        fs::create_dir(mountpoint.join("d")).unwrap_err().kind(),
        std::io::ErrorKind::ReadOnlyFilesystem
    );
    helper("/sbin/mount.fuse.eggsfs", &[&source, &place, "-o", "rw,allow_dev,remount"]).ok();
    let table = fs::read_to_string("/proc/self/mounts").unwrap();
    assert!(table.contains(&format!("{place} fuse.eggsfs rw,nosuid,noexec")), "{table}");

    // Only `umount` waits for a stopped server's writes to be stored.
    Server::start(&mountpoint.join("log")).stop();
    helper("/sbin/umount.fuse.eggsfs", &[&place]).ok();
    assert!(!is_mounted(&mountpoint));
    assert_eq!(ctl.ok("cat /d/log").text(), "started");

    helper("/sbin/mount.eggsfs", &[&source, &place, "-o", &options.replacen("rw", "ro", 1)]).ok();
    let _watchdog = Watchdog::over(&mountpoint);
    helper("/sbin/mount.fuse.eggsfs", &[&source, &place, "-o", "ro,exec,remount"]).ok();
    let refused = helper("/sbin/mount.fuse.eggsfs", &[&source, &place, "-o", "rw,remount"]);
    assert!(refused.code != Some(0) && refused.stderr.contains("started read-only"), "{}", refused.stderr);
    let table = fs::read_to_string("/proc/self/mounts").unwrap();
    assert!(table.contains(&format!("{place} fuse.eggsfs ro,")), "{table}");
    up.stop();
}

#[test]
fn unstored_files_are_reported_at_unmount() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    let start =
        |name: &str| MountedDirectory::start(up.address(), &folder.path().join(name), &["--grace", "3s"]);

    // An unfinished file does not prevent the mount from stopping. Its data is either published or can be
    // undeleted, so nothing is lost.
    ctl.run_with(["put", "-", "/output"], b"old").ok();
    let mount = start("healthy");
    let file = unfinished(&mount.path().join("unfinished"));
    // Only the mount is asked to stop. This program keeps running.
    let server = Server::start(&mount.path().join("output"));
    // A child of the program closes the file, too.
    assert!(Command::new("true").status().unwrap().success());
    mount.stop();
    drop((file, server));
    assert_eq!(ctl.ok("cat /output").text(), "old");
    ctl.ok("undelete /output.unfinished");
    for (name, contents) in [("/unfinished", "half"), ("/output.unfinished", "started")] {
        assert_eq!(ctl.ok(&format!("cat {name}")).text(), contents);
    }

    // Mounts also stop when the cluster is down.
    let unmounted = start("unmounted");
    let mut stopped = start("stopped");
    let server = Server::start(&unmounted.path().join("log"));
    let _file = unfinished(&stopped.path().join("half"));
    up.kill();
    server.stop();
    stopped.process().signal(Signal::TERM);
    ctl.refused(&format!("umount {}", unmounted.path().display()), &["unmounted, but not stored: /log"]);
    for (mut mount, lost) in [(unmounted, "not stored: /log"), (stopped, "not stored: /half")] {
        let process = mount.process();
        process.wait_for(lost, TOO_LONG, |line| line.ends_with(lost).then_some(()));
        assert_eq!(process.wait(TOO_LONG).code(), Some(4));
    }
}

#[test]
fn only_dead_mounts_are_replaced() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl().in_folder(folder.path());
    ctl.run_with(["put", "-", "/f"], b"f").ok();
    let mount = InBackground::new(&ctl, folder.path());
    let mountpoint = mount.mountpoint.clone();
    let watchdog = mount.mount();
    let first = mount.process().unwrap();
    fs::create_dir(folder.path().join("other")).unwrap();
    let inside = format!("mount --log {} other", mountpoint.join("log").display());
    ctl.refused(&inside, &["it is inside an EggsFS mount"]);

    // The mount counts as alive even if its record is gone.
    let records = fs::read_dir("/run/eggsfs/mounts").unwrap().flatten();
    let is_its =
        |record: &fs::DirEntry| record.file_name().to_string_lossy().starts_with(&format!("{first}-"));
    records.filter(is_its).for_each(|record| fs::remove_file(record.path()).unwrap());
    ctl.refused(&format!("mount --log {} m", mount.log), &["a live process has mounted something there"]);
    assert_eq!(fs::read(mountpoint.join("f")).unwrap(), b"f");

    watchdog.cut();
    until("another mount process", TOO_LONG, || mount.process().filter(|process| *process != first));
    drop(watchdog);
    let _watchdog = Watchdog::over(&mountpoint);
    assert_eq!(fs::read(mountpoint.join("f")).unwrap(), b"f");
    ctl.ok("umount m");

    // Until the next mount is ready, a dead mount keeps programs out of the underlying directory.
    let mut dead = MountedDirectory::start(up.address(), &folder.path().join("dead"), &[]);
    dead.process().kill();
    up.kill();
    let cache = format!("{}.cache", mount.log);
    let refused =
        ctl.run(["mount", "--timeout", "1s", "--log", &mount.log, "--cache-dir", &cache, "dead"]).code(3);
    let said = refused.stderr;
    assert!(
        said.starts_with("eggsctl: mount: no cluster answers") && said.contains("trying for 1 s"),
        "{said}"
    );
    assert!(is_mounted(dead.path()) && File::create(dead.path().join("f")).is_err());
}

#[test]
fn users_mount_with_fusermount3() {
    let user = OtherUser::new();
    let up = Up::start_by(&user);
    // All processes that the script started are killed when it ends, so no process waits for a mount forever.
    let mut script = Command::new("unshare");
    eggs_tests::Home::remove_from(&mut script);
    script.args(["--mount", "--pid", "--fork", "--kill-child", "--mount-proc", "sh"]);
    script
        .arg(checkout().join("tests/system/tests/root/mount/user.sh"))
        .arg(user.home())
        .arg(up.address().to_string());
    run(&mut script, b"", TOO_LONG).ok();
    up.stop();
}
