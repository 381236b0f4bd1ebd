//! Tests in which a new mount process takes over from an old one, under the supervisor or under a simulated
//! systemd. Bind mounts, working directories and copies of the mount in other namespaces keep working. Files
//! that were open in the old process return errors.

use std::fs::{self, File};
use std::io::{IoSliceMut, Write as _};
use std::mem::MaybeUninit;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::os::unix::net::UnixDatagram;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use eggs_tests::{
    Daemons, MountedDirectory, OtherUser, Process, TOO_LONG, Up, Watchdog, binary, bytes, checkout,
    is_mounted, run, scratch, until,
};
use rustix::io::{Errno, FdFlags};
use rustix::mount::UnmountFlags;
use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags};
use rustix::process::{Pid, Signal, kill_process};

use super::replaced::{begin_removal, is_stale};
use super::{InBackground, names};

/// A bind mount, like the volume of a container.
struct BindMount(PathBuf);

impl BindMount {
    fn new(directory: &Path, at: PathBuf) -> BindMount {
        fs::create_dir(&at).unwrap();
        rustix::mount::mount_bind(directory, &at).unwrap();
        BindMount(at)
    }
}

impl Drop for BindMount {
    fn drop(&mut self) {
        let _ = rustix::mount::unmount(&self.0, UnmountFlags::DETACH);
    }
}

fn signal(process: i32, signal: Signal) {
    kill_process(Pid::from_raw(process).unwrap(), signal).unwrap();
}

/// Returns a field of `/proc/PID/status`, or `None` if the process no longer exists.
fn status(process: i32, field: &str) -> Option<String> {
    let status = fs::read_to_string(format!("/proc/{process}/status")).ok()?;
    status.lines().find_map(|line| Some(line.strip_prefix(field)?.trim().to_owned()))
}

fn supervisor_of(process: i32) -> i32 {
    status(process, "PPid:").unwrap().parse().unwrap()
}

fn wait_for_end(process: i32) {
    let has_ended = || status(process, "State:").is_none_or(|state| state.starts_with('Z'));
    until("the end of a process", TOO_LONG, || has_ended().then_some(()));
}

impl InBackground {
    pub(super) fn mount_with(&self, options: &str) -> Watchdog {
        let log = &self.log;
        let mountpoint = self.mountpoint.display();
        self.ctl.ok(&format!("mount --log {log} --cache-dir {log}.cache {options} {mountpoint}"));
        Watchdog::over(&self.mountpoint)
    }

    /// Returns the ID of the process that serves the mount, and the number of requests waiting in it. Does
    /// not contact the cluster.
    fn here(&self) -> Option<(i32, u64)> {
        let mounts = self.ctl.ok("mounts --here --json").json();
        let mount =
            mounts.as_array()?.iter().find(|mount| mount["path"].as_str() == self.mountpoint.to_str())?;
        Some((mount["process"].as_i64()?.try_into().ok()?, mount["waiting"].as_u64()?))
    }

    fn running(&self) -> i32 {
        until("a mount process", TOO_LONG, || self.here()).0
    }

    /// Kills the mount process and waits for it to exit. Does not wait for its replacement.
    pub(super) fn kill(&self) {
        let process = self.running();
        signal(process, Signal::KILL);
        until("the end of all its threads", TOO_LONG, || status(process, "State:").is_none().then_some(()));
    }
}

#[test]
fn bind_mounts_and_working_directories_survive_restart_but_open_files_fail() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    ctl.ok("mkdir -p /volume/work /other");
    let mount = InBackground::new(&ctl, folder.path());
    let _watchdog = mount.mount();
    let root = &mount.mountpoint;
    let volume = BindMount::new(&root.join("volume"), folder.path().join("volume"));
    let [work, other] = ["volume/work", "other"].map(|path| File::open(root.join(path)).unwrap());
    let inside = |directory: &File| PathBuf::from(format!("/proc/self/fd/{}", directory.as_raw_fd()));

    for round in 0..2 {
        let read = volume.0.join("read");
        let written = volume.0.join("written");
        ctl.run_with(["put", "-", "/volume/read"], &bytes(100_000, 1)).ok();
        fs::write(&written, "stored").unwrap();
        fs::write(inside(&work).join("moved"), "moved").unwrap();
        let past = File::open(root.join(".eggs/at/0s/other")).unwrap();
        let reader = File::open(&read).unwrap();
        let number = reader.metadata().unwrap().ino();
        let writer = File::options().write(true).open(&written).unwrap();
        writer.write_all_at(b"lost, and longer", 0).unwrap();
        mount.kill();

        assert!(writer.sync_all().is_err() && writer.write_all_at(b"more", 0).is_err(), "round {round}");
        assert_eq!(names(&volume.0), ["read", "work", "written"]);
        fs::rename(inside(&work).join("moved"), inside(&other).join("moved")).unwrap();
        assert_eq!(ctl.ok("cat /other/moved").text(), "moved");
        assert_eq!(fs::read_to_string(&written).unwrap(), "stored");
        // The new process also assigns handles and inode numbers. None of them may be confused with one from
        // the old process.
        let mut next = File::options().append(true).open(&written).unwrap();
        next.write_all(b" again").unwrap();
        assert!(writer.sync_all().is_err() && writer.write_all_at(b"more", 0).is_err());
        drop(writer);
        next.sync_all().unwrap();
        assert_eq!(ctl.ok("cat /volume/written").text(), "stored again");
        let _opened = File::open(root.join(".eggs/at/0s/volume")).unwrap();
        assert_eq!(
            fs::read_dir(inside(&past)).unwrap_err().raw_os_error(),
            Some(Errno::STALE.raw_os_error())
        );
        // The file keeps its inode number, but a reader that has the old version open must not get pages of
        // the new version.
        ctl.run_with(["put", "-", "/volume/read"], &bytes(100_000, 2)).ok();
        let again = File::open(&read).unwrap();
        assert!(fs::read(&read).unwrap() == bytes(100_000, 2) && again.metadata().unwrap().ino() == number);
        assert!(reader.read_at(&mut [0; 10], 50_000).is_err());
        drop(reader);
        again.read_exact_at(&mut [0; 10], 50_000).unwrap();
    }
    up.stop();
}

#[test]
fn bind_mount_keeps_its_path_after_restart_despite_undone_or_interrupted_removals() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    ctl.ok("mkdir -p /a/b/volume /undeleted");
    ctl.run_with(["put", "-", "/a/b/volume/f"], b"old").ok();
    ctl.ok("rm -r /undeleted");
    ctl.ok("undelete -r /undeleted");
    // An `rm -r` that was interrupted.
    begin_removal(&up, "/a");
    let mount = InBackground::new(&ctl, folder.path());
    let _watchdog = mount.mount();
    let volume = BindMount::new(&mount.mountpoint.join("a/b/volume"), folder.path().join("volume"));
    mount.kill();
    assert_eq!(names(&volume.0), ["f"]);
    let killed = r#"exec >"$0"; echo half; kill -9 $$"#;
    Command::new("sh").args(["-c", killed]).arg(volume.0.join("f")).status().unwrap();
    let said = until("an unfinished file", TOO_LONG, || {
        Some(ctl.ok("mounts --here").text()).filter(|said| said.contains("f.unfinished"))
    });
    assert!(said.contains("undelete /a/b/volume/f.unfinished"), "{said}");

    // After this move, the mount does not know any path to the volume.
    ctl.ok("mv /a/b /undeleted/b");
    std::thread::sleep(super::CACHE_EXPIRY_WAIT);
    fs::write(volume.0.join("g"), "").unwrap();
    assert_eq!(names(&volume.0), ["f", "g"]);
    up.stop();
}

#[test]
fn new_process_takes_over_while_mounted_path_is_missing() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    ctl.ok("mkdir -p /site/volume");
    let mount = InBackground::new(&ctl, folder.path());
    let log = &mount.log;
    let root = &mount.mountpoint;
    let command = format!("mount --log {log} --cache-dir {log}.cache {}", root.display());
    ctl.refused(&format!("{command} /missing"), &["/missing"]);
    ctl.ok(&format!("{command} /site"));
    let _watchdog = Watchdog::over(root);
    let volume = BindMount::new(&root.join("volume"), folder.path().join("volume"));
    ctl.ok("mv /site /renamed");
    mount.kill();
    assert_eq!(names(root), ["volume"]);
    fs::write(volume.0.join("f"), "f").unwrap();
    assert_eq!(ctl.names("/renamed/volume"), ["f"]);
    ctl.ok("rm -r /renamed");
    mount.kill();
    assert!(is_stale(fs::read_dir(root)) && is_stale(File::create(root.join("f"))) && root.is_dir());
    ctl.ok("undelete -r /renamed");
    assert_eq!(names(root), ["volume"]);
    assert_eq!(fs::read(root.join("volume/f")).unwrap(), b"f");
    up.stop();
}

#[test]
fn umount_waits_for_closed_file_being_read_through_bind_mount() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    let [stored, lost] = ["stored", "lost"].map(|name| {
        let mount = MountedDirectory::start(up.address(), &folder.path().join(name), &["--grace", "3s"]);
        let copy = BindMount::new(mount.path(), folder.path().join(format!("{name}-copy")));
        let server = super::ends::Server::start(&mount.path().join(name));
        (server, File::open(copy.0.join(name)).unwrap(), copy, mount)
    });
    let (server, _reader, _copy, mount) = stored;
    server.stop();
    ctl.ok(&format!("umount {}", mount.path().display()));
    assert_eq!(ctl.ok("cat /stored").text(), "started");

    let (server, _reader, _copy, mount) = lost;
    up.kill();
    server.stop();
    ctl.refused(&format!("umount {}", mount.path().display()), &["not stored: /lost"]);
}

#[test]
fn requests_do_not_hang_while_no_mount_process_can_reply() {
    let folder = scratch();
    let mut up = Up::start(&folder.path().join("data"));
    let mount = InBackground::new(&up.ctl(), folder.path());
    let _watchdog = mount.mount_with("--timeout 2s");
    let look = || fs::metadata(mount.mountpoint.join("f")).unwrap_err().raw_os_error();
    let aborted = Some(Errno::CONNABORTED.raw_os_error());
    let supervisor = supervisor_of(mount.running());
    up.process().hold();
    std::thread::scope(|scope| {
        let looking = scope.spawn(look);
        until("a request that waits", TOO_LONG, || mount.here().filter(|(_, waiting)| *waiting > 0));
        mount.kill();
        assert_eq!(looking.join().unwrap(), aborted);
    });
    // The replacement process cannot reach the cluster.
    assert_eq!(look(), aborted);
    up.process().signal(Signal::CONT);
    until("an answer", TOO_LONG, || fs::write(mount.mountpoint.join("g"), "g").ok());

    // A mount that is unmounted during the outage stays unmounted.
    up.process().hold();
    mount.kill();
    mount.ctl.ok(&format!("umount --lazy {}", mount.mountpoint.display()));
    up.process().signal(Signal::CONT);
    wait_for_end(supervisor);
    assert!(!is_mounted(&mount.mountpoint));
    up.stop();
}

/// Linux 7.3 ends such a wait by itself, so this test exercises MT-18 only on older kernels.
#[test]
fn process_exits_while_kernel_notification_waits_for_its_request() {
    let folder = scratch();
    let mut daemons = Daemons::start(&folder.path().join("cluster"));
    let ctl = daemons.ctl();
    ctl.ok("mkdir /d");
    ctl.run_with(["put", "-", "/d/moved"], b"m").ok();
    let mount = InBackground::new(&ctl, folder.path());
    let _watchdog = mount.mount();
    let directory = mount.mountpoint.join("d");
    let _known = File::open(directory.join("moved")).unwrap();
    ctl.ok("mv /d/moved /moved");
    let process = mount.running();
    daemons.process("blockd-a").hold();
    daemons.process("blockd-b").hold();
    // Write from a separate program. Children of the test process would close the file, and so block as well.
    let script = "import os, sys, time; os.write(os.open(sys.argv[1], os.O_CREAT | os.O_WRONLY), os.urandom(600000)); \
                  print('ready', flush=True); time.sleep(1000)";
    let writer =
        Process::spawn("writer", Command::new("python3").args(["-c", script]).arg(directory.join("new")));
    writer.wait_for("its bytes", TOO_LONG, |line| (line == "ready").then_some(()));
    std::thread::scope(|scope| {
        // The rename holds the directory's lock while it waits for the file to be stored.
        let renaming = scope.spawn(|| fs::rename(directory.join("new"), directory.join("renamed")));
        until("a request that waits", TOO_LONG, || mount.here().filter(|(_, waiting)| *waiting > 0));
        // This lookup makes the mount tell the kernel to invalidate the old name.
        fs::metadata(mount.mountpoint.join("moved")).unwrap();
        let is_blocked = |task: fs::DirEntry| {
            let status = fs::read_to_string(task.path().join("status")).unwrap_or_default();
            status.contains("eggs-notices") && status.contains("State:\tD")
        };
        until("a notice that waits", TOO_LONG, || {
            fs::read_dir(format!("/proc/{process}/task")).unwrap().flatten().any(is_blocked).then_some(())
        });
        signal(process, Signal::KILL);
        assert!(renaming.join().unwrap().is_err());
    });
}

#[test]
fn a_process_that_hangs_is_replaced_even_after_an_upgrade() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    up.ctl().run_with(["put", "-", "/f"], b"f").ok();
    let installed = folder.path().join("eggsctl");
    let install = || {
        let _ = fs::remove_file(&installed);
        // Copy in a separate process. Otherwise a child of the test process could still have the file open
        // when it is executed.
        run(Command::new("cp").arg(binary("eggsctl")).arg(&installed), b"", TOO_LONG).ok();
    };
    install();
    let mut mount = InBackground::new(&up.ctl().with_programs(folder.path()), folder.path());
    let _watchdog = mount.mount_with("--grace 5s");
    mount.ctl = up.ctl();
    let read = || until("an answer", TOO_LONG, || fs::read(mount.mountpoint.join("f")).ok());

    install();
    let mut hang = Command::new("python3");
    let hang = Process::spawn(
        "hang",
        hang.arg(checkout().join("tests/system/tests/root/mount/hang.py")).arg(mount.running().to_string()),
    );
    hang.wait_for("stopped threads", TOO_LONG, |line| (line == "stopped").then_some(()));
    assert_eq!(read(), b"f");
    assert_eq!(fs::read_link(format!("/proc/{}/exe", mount.running())).unwrap(), installed);
    // In the middle of an upgrade, the executable may be missing.
    fs::remove_file(&installed).unwrap();
    mount.kill();
    assert_eq!(read(), b"f");
    up.stop();
}

#[test]
fn umount_leaves_copies_in_other_namespaces_working() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl().in_folder(folder.path());
    let mount = InBackground::new(&ctl, folder.path());
    let _watchdog = mount.mount();
    let supervisor = supervisor_of(mount.running());
    let mut container = Command::new("unshare");
    let container =
        Process::spawn("container", container.args(["-m", "sh", "-c", "echo ready; exec sleep 1000"]));
    container.wait_for("its namespace", TOO_LONG, |line| (line == "ready").then_some(()));
    let copy = PathBuf::from(format!("/proc/{}/root{}", container.id(), mount.mountpoint.display()));

    mount.kill();
    super::ends::Server::start(&mount.mountpoint.join("log")).stop();
    ctl.ok("umount m");
    assert!(!is_mounted(&mount.mountpoint));
    assert_eq!(ctl.ok("cat /log").text(), "started");
    fs::write(copy.join("f"), "f").unwrap();

    // The old process must not touch a new mount at the same mountpoint, even when it exits.
    let _watchdog = mount.mount();
    signal(supervisor, Signal::TERM);
    wait_for_end(supervisor);
    assert_eq!(fs::read(mount.mountpoint.join("f")).unwrap(), b"f");
    ctl.ok("umount m");
    up.stop();
}

#[test]
fn only_second_signal_from_user_stops_mount_immediately() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    let detached =
        |path: &Path| until("the mount is detached", TOO_LONG, || (!is_mounted(path)).then_some(()));
    ctl.run_with(["put", "-", "/f"], b"old").ok();
    let mut mount = MountedDirectory::start(up.address(), &folder.path().join("foreground"), &[]);
    let file = File::options().write(true).open(mount.path().join("f")).unwrap();
    file.write_all_at(b"new", 0).unwrap();
    mount.process().signal(Signal::TERM);
    detached(mount.path());
    mount.process().signal(Signal::INT);
    assert_eq!(mount.process().wait(TOO_LONG).code(), Some(130));
    assert!(file.sync_all().is_err());
    drop(file);

    // A system shutdown sends one signal each to the process and its supervisor. The supervisor must not pass
    // its signal on as a second one.
    let mount = InBackground::new(&ctl, folder.path());
    for is_impatient in [false, true] {
        let _watchdog = mount.mount();
        let process = mount.running();
        let supervisor = supervisor_of(mount.running());
        let file = File::options().write(true).open(mount.mountpoint.join("f")).unwrap();
        signal(process, Signal::TERM);
        detached(&mount.mountpoint);
        if is_impatient {
            signal(process, Signal::TERM);
            wait_for_end(supervisor);
            assert!(!is_mounted(&mount.mountpoint) && file.sync_all().is_err(), "it is not replaced");
            continue;
        }
        signal(supervisor, Signal::TERM);
        let log = || fs::read_to_string(&mount.log).unwrap();
        until("both have their signals", TOO_LONG, || (log().matches("SIGTERM").count() >= 2).then_some(()));
        file.write_all_at(b"new", 0).unwrap();
        file.sync_all().unwrap();
        drop(file);
        wait_for_end(supervisor);
    }
    assert_eq!(ctl.ok("cat /f").text(), "new");
    up.stop();
}

/// Simulates systemd for the mount unit. It listens for notifications, and passes stored file descriptors to
/// the next process.
struct Systemd {
    socket: UnixDatagram,
    folder: PathBuf,
    kept: Vec<OwnedFd>,
    /// Additional options of the mount.
    options: &'static [&'static str],
}

impl Systemd {
    fn new(folder: &Path) -> Systemd {
        let socket = UnixDatagram::bind(folder.join("notify")).unwrap();
        socket.set_read_timeout(Some(TOO_LONG)).unwrap();
        Systemd { socket, folder: folder.to_owned(), kept: Vec::new(), options: &[] }
    }

    fn start(&mut self, up: &Up, directory: &str) -> Process {
        let passed: Vec<OwnedFd> =
            self.kept.iter().map(|kept| rustix::io::fcntl_dupfd_cloexec(kept, 10).unwrap()).collect();
        let moves = passed.iter().zip(3..).map(|(kept, to)| format!(" {to}<&{}-", kept.as_raw_fd()));
        let mut shell = Command::new("bash");
        shell.arg("-c").arg(format!(r#"LISTEN_PID=$$ exec "$0" "$@"{}"#, moves.collect::<String>()));
        shell.arg(binary("eggsctl")).args(["mount", "--foreground", "--cache-dir", "cache", "m", directory]);
        shell.args(self.options);
        shell.current_dir(&self.folder).env("EGGS_SHUCKLE", up.address().to_string());
        shell.env("NOTIFY_SOCKET", self.folder.join("notify")).env("WATCHDOG_USEC", "500000");
        shell.env("LISTEN_FDS", passed.len().to_string());
        let pass =
            move || Ok(passed.iter().try_for_each(|kept| rustix::io::fcntl_setfd(kept, FdFlags::empty()))?);
        // SAFETY: the closure only calls fcntl(2).
        let process = Process::spawn("mount", unsafe { shell.pre_exec(pass) });
        drop(shell);
        self.wait_for("READY=1");
        process
    }

    fn wait_for(&mut self, wanted: &str) {
        loop {
            let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(2))];
            let mut control = RecvAncillaryBuffer::new(&mut space);
            let mut message = [0; 256];
            let buffers = &mut [IoSliceMut::new(&mut message)];
            rustix::net::recvmsg(&self.socket, buffers, &mut control, RecvFlags::CMSG_CLOEXEC).expect(wanted);
            if message.starts_with(b"FDSTOREREMOVE=1\n") {
                self.kept.clear();
            } else if let Some(RecvAncillaryMessage::ScmRights(descriptors)) = control.drain().next() {
                assert!(message.starts_with(b"FDSTORE=1\n"));
                self.kept.extend(descriptors);
            } else if message.starts_with(wanted.as_bytes()) {
                return;
            }
        }
    }
}

#[test]
fn systemd_stores_fuse_connection_and_receives_watchdog_pings() {
    let folder = scratch();
    let mut up = Up::start(&folder.path().join("data"));
    up.ctl().ok("mkdir /volume");
    let mount = InBackground::new(&up.ctl(), folder.path());
    let mut systemd = Systemd::new(folder.path());
    let mut process = systemd.start(&up, "/");
    let _watchdog = Watchdog::over(&mount.mountpoint);
    let volume = BindMount::new(&mount.mountpoint.join("volume"), folder.path().join("volume"));

    // Watchdog pings must continue while the cluster is stalled, because a replacement process would wait for
    // it as well.
    up.process().hold();
    std::thread::scope(|scope| {
        scope.spawn(|| fs::write(volume.0.join("waited"), "").unwrap());
        until("a request that waits", TOO_LONG, || {
            systemd.wait_for("WATCHDOG=1");
            mount.here().filter(|(_, waiting)| *waiting > 0)
        });
        // Wait for more pings than the socket can buffer.
        (0..20).for_each(|_| systemd.wait_for("WATCHDOG=1"));
        up.process().signal(Signal::CONT);
    });

    process.kill();
    assert!(is_mounted(&mount.mountpoint));
    let mut process = systemd.start(&up, "/");
    fs::write(volume.0.join("after a crash"), "").unwrap();

    // Simulates `systemctl restart`.
    let restart = |process: &mut Process, systemd: &mut Systemd, directory| {
        process.signal(Signal::TERM);
        systemd.wait_for("STOPPING=1");
        assert!(process.wait(TOO_LONG).success() && !is_mounted(&mount.mountpoint));
        // A program on the host writes into the mountpoint directory while nothing is mounted on it.
        fs::write(mount.mountpoint.join("hidden"), "").unwrap();
        *process = systemd.start(&up, directory);
    };
    restart(&mut process, &mut systemd, "/");
    fs::write(volume.0.join("after a restart"), "").unwrap();
    let all = ["after a crash", "after a restart", "waited"];
    assert_eq!(names(&mount.mountpoint.join("volume")), all);

    // An existing volume must not switch to a different directory.
    restart(&mut process, &mut systemd, "/volume");
    assert_eq!(names(&mount.mountpoint), all);
    assert!(fs::read_dir(&volume.0).is_err());
    // This time, no copy of the mount keeps the connection alive.
    restart(&mut process, &mut systemd, "/volume");
    assert_eq!(names(&mount.mountpoint), all);
    up.stop();
}

/// MT-26.
#[test]
fn exported_file_keeps_unsynced_writes_through_a_restart_by_systemd() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let mount = InBackground::new(&up.ctl(), folder.path());
    let mut systemd = Systemd { options: &["--nfs", "--grace", "5s"], ..Systemd::new(folder.path()) };
    let mut process = systemd.start(&up, "/");
    let _watchdog = Watchdog::over(&mount.mountpoint);
    // Another process has the file open, because a child of the test would close a copy of the descriptor, and
    // wait for the mount, before it could become the next mount process.
    let script = "exec 3> m/f; printf before >&3; echo written; read -r _ < go; printf ' and after' >&3";
    let go = folder.path().join("go");
    rustix::fs::mkfifoat(rustix::fs::CWD, &go, rustix::fs::Mode::RWXU).unwrap();
    let mut writer =
        Process::spawn("writer", Command::new("bash").args(["-ec", script]).current_dir(folder.path()));
    writer.wait_for("the first write", TOO_LONG, |line| (line == "written").then_some(()));
    process.signal(Signal::TERM);
    // The process blocks if its watchdog pings are not read.
    systemd.socket.set_nonblocking(true).unwrap();
    until("the end of the process", TOO_LONG, || {
        while systemd.socket.recv(&mut [0; 256]).is_ok() {}
        (!process.is_running()).then_some(())
    });
    systemd.socket.set_nonblocking(false).unwrap();
    assert!(process.wait(TOO_LONG).success(), "{}", process.said());
    let _process = systemd.start(&up, "/");
    fs::write(go, "\n").unwrap();
    writer.wait_for_success(TOO_LONG);
    assert_eq!(up.ctl().ok("cat /f").text(), "before and after");
    up.stop();
}

#[test]
fn unprivileged_user_can_mount_in_a_user_namespace() {
    let user = OtherUser::new();
    let up = Up::start_by(&user);
    let mut script = Command::new("unshare");
    eggs_tests::Home::remove_from(&mut script);
    script.args(["--mount", "--pid", "--fork", "--kill-child", "--mount-proc", "sh"]);
    script
        .arg(checkout().join("tests/system/tests/root/mount/namespace.sh"))
        .arg(user.home())
        .arg(up.address().to_string());
    run(&mut script, b"", TOO_LONG).ok();
    up.stop();
}
