//! Mounts a directory of a cluster for a test. Any access to a mount waits uninterruptibly for its process,
//! so each mount has a time limit. When it expires, a watchdog aborts the kernel's connection to the process,
//! and everything that is waiting gets an error.

use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::Duration;

use rustix::mount::UnmountFlags;
use rustix::process::Signal;

use crate::{Ctl, Process, TOO_LONG, until};

/// The directory of the kernel's FUSE connections, which are named by the minor numbers of their mounts.
const CONNECTIONS: &str = "/sys/fs/fuse/connections";
/// Maximum lifetime of a test's mount. The longest tests need over four minutes on a busy machine.
const LIMIT: Duration = Duration::from_secs(600);
/// Timeout for stopping a mount. It exceeds the time that a mount waits for programs that use it. Other tests
/// create network namespaces, each of which also keeps the mount in use.
const STOP_TIMEOUT: Duration = Duration::from_secs(90);

/// Aborts a mount after a timeout, unless it is dropped first.
#[derive(Debug)]
pub struct Watchdog {
    connection: PathBuf,
    limit: Duration,
    /// Dropping this sender ends the thread.
    end: Option<Sender<()>>,
    /// The watchdog's thread, which returns whether it aborted the mount.
    watching: Option<JoinHandle<bool>>,
}

impl Watchdog {
    /// Starts a watchdog for the mount that is currently at `mountpoint`.
    ///
    /// # Panics
    /// If nothing is mounted there.
    pub fn over(mountpoint: &Path) -> Watchdog {
        Watchdog::over_for(mountpoint, LIMIT)
    }

    /// Starts a watchdog for the mount with these major and minor device numbers. Returns `None` if it is not
    /// a FUSE mount.
    pub fn over_device((major, minor): (u32, u32), limit: Duration) -> Option<Watchdog> {
        let connection = Path::new(CONNECTIONS).join(minor.to_string());
        // Disks have other major numbers.
        (major == 0 && connection.exists()).then(|| Watchdog::start(connection, limit))
    }

    fn over_for(mountpoint: &Path, limit: Duration) -> Watchdog {
        let connection = Path::new(CONNECTIONS).join(minor_number(mountpoint).expect("a mount"));
        if !connection.exists() {
            // A sandbox may not have fusectl mounted. The command fails if another test mounted it first.
            let mounted = Command::new("mount").args(["-t", "fusectl", "fusectl", CONNECTIONS]).output();
            assert!(is_mounted(Path::new(CONNECTIONS)), "no way to cut mounts off: {mounted:?}");
        }
        Watchdog::start(connection, limit)
    }

    fn start(connection: PathBuf, limit: Duration) -> Watchdog {
        let (end, ended) = channel::<()>();
        let watched = connection.clone();
        let watching = std::thread::spawn(move || {
            let is_late = ended.recv_timeout(limit) == Err(RecvTimeoutError::Timeout);
            if is_late {
                cut(&watched);
            }
            is_late
        });
        Watchdog { connection, limit, end: Some(end), watching: Some(watching) }
    }

    /// Aborts the mount now, so that everything waiting for it gets an error.
    pub fn cut(&self) {
        cut(&self.connection);
    }
}

fn cut(connection: &Path) {
    let _ = std::fs::write(connection.join("abort"), "1");
}

impl Drop for Watchdog {
    fn drop(&mut self) {
        drop(self.end.take());
        let was_late = self.watching.take().is_some_and(|watching| watching.join().unwrap_or(true));
        assert!(!was_late || std::thread::panicking(), "the mount was cut off after {:?}", self.limit);
    }
}

/// Returns a mount's minor device number, from the last matching line of the kernel's mount table.
fn minor_number(mountpoint: &Path) -> Option<String> {
    let table = std::fs::read_to_string("/proc/self/mountinfo").ok()?;
    let escaped = mountpoint.to_str()?.replace(' ', r"\040");
    let line = table.lines().rfind(|line| line.split(' ').nth(4) == Some(escaped.as_str()))?;
    Some(line.split(' ').nth(2)?.split_once(':')?.1.to_owned())
}

/// Whether something is mounted at exactly this place.
pub fn is_mounted(mountpoint: &Path) -> bool {
    minor_number(mountpoint).is_some()
}

/// How a program shows that its mount is ready.
#[derive(Debug, Clone, Copy)]
pub enum Readiness {
    /// The program prints `mounted`, as `eggsctl mount` does.
    Printed,
    /// The mount appears in the kernel's mount table and responds.
    Answers,
}

/// `eggsctl mount --foreground`, or another FUSE program, as a child.
#[derive(Debug)]
pub struct MountedDirectory {
    mountpoint: PathBuf,
    process: Process,
    watchdog: Option<Watchdog>,
}

impl MountedDirectory {
    /// Creates `mountpoint`, mounts the cluster there, and waits until the mount is ready.
    ///
    /// # Panics
    /// If it does not become ready.
    pub fn start(shuckle: impl Display, mountpoint: &Path, options: &[&str]) -> MountedDirectory {
        MountedDirectory::start_of(shuckle, mountpoint, "/", options)
    }

    /// Like [`MountedDirectory::start`], for one directory of the cluster.
    ///
    /// # Panics
    /// If the mount does not become ready.
    pub fn start_of(
        shuckle: impl Display,
        mountpoint: &Path,
        path: &str,
        options: &[&str],
    ) -> MountedDirectory {
        MountedDirectory::start_by(&Ctl::new(shuckle), mountpoint, path, options)
    }

    /// Like [`MountedDirectory::start_of`], with the program and the login of `ctl`.
    ///
    /// # Panics
    /// If the mount does not become ready.
    pub fn start_by(ctl: &Ctl, mountpoint: &Path, path: &str, options: &[&str]) -> MountedDirectory {
        std::fs::create_dir_all(mountpoint).expect("a mountpoint");
        let mountpoint = mountpoint.canonicalize().expect("a mountpoint");
        let mut command = ctl.command(["mount", "--foreground"]);
        command.arg("--cache-dir").arg(mountpoint.with_extension("cache"));
        command.args(options).arg(&mountpoint).arg(path);
        MountedDirectory::start_program(&mut command, &mountpoint, Readiness::Printed, LIMIT)
    }

    /// Runs any program that mounts at `mountpoint`, a canonical path. The mount is cut off after `limit`.
    ///
    /// # Panics
    /// When it does not become ready.
    pub fn start_program(
        command: &mut Command,
        mountpoint: &Path,
        readiness: Readiness,
        limit: Duration,
    ) -> MountedDirectory {
        let mut process = Process::spawn("mount", command);
        match readiness {
            Readiness::Printed => {
                process.wait_for("mounted", TOO_LONG, |line| line.starts_with("mounted ").then_some(()));
            }
            Readiness::Answers => {
                until("the mount appears", TOO_LONG, || {
                    assert!(process.is_running(), "the mount did not start: {}", process.said());
                    is_mounted(mountpoint).then_some(())
                });
                let _watchdog = Watchdog::over_for(mountpoint, TOO_LONG);
                rustix::fs::statfs(mountpoint).expect("an answer of the mount");
            }
        }
        let watchdog = Some(Watchdog::over_for(mountpoint, limit));
        MountedDirectory { mountpoint: mountpoint.to_owned(), process, watchdog }
    }

    pub fn path(&self) -> &Path {
        &self.mountpoint
    }

    pub fn process(&mut self) -> &mut Process {
        &mut self.process
    }

    /// Unmounts, and waits for the program to exit.
    ///
    /// # Panics
    /// If it does not exit with code 0 within `limit`.
    pub fn unmount(mut self, limit: Duration) {
        rustix::mount::unmount(&self.mountpoint, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW)
            .expect("unmount");
        self.process.wait_for_success(limit);
    }

    /// Stops the program with SIGTERM.
    ///
    /// # Panics
    /// If it does not unmount and exit with code 0.
    pub fn stop(mut self) {
        self.process.signal(Signal::TERM);
        let status = self.process.wait(STOP_TIMEOUT);
        assert!(status.success() && !is_mounted(&self.mountpoint), "{status}: {}", self.process.said());
    }
}

impl Drop for MountedDirectory {
    fn drop(&mut self) {
        let watchdog = self.watchdog.take();
        if is_mounted(&self.mountpoint) {
            watchdog.iter().for_each(Watchdog::cut);
            let _ = rustix::mount::unmount(&self.mountpoint, UnmountFlags::DETACH);
        }
    }
}
