//! A directory of a cluster, mounted for a test. Whoever touches it waits for its process, in a way that no
//! signal ends. So each mount has a limit: after that a watchdog cuts the connection of the kernel with the
//! process, and everything that waits gets an error.

use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::Duration;

use rustix::mount::UnmountFlags;
use rustix::process::Signal;

use crate::{Ctl, Process, TOO_LONG, until};

/// Connections of the kernel with mount processes, by the minor numbers of their mounts.
const CONNECTIONS: &str = "/sys/fs/fuse/connections";
/// No mount of a test lasts longer.
const LIMIT: Duration = Duration::from_secs(240);
/// Longer than a mount waits for programs that use it. Other tests make network namespaces, in each of which
/// the mount is used, too.
const END: Duration = Duration::from_secs(90);

/// Cuts a mount off after a while, unless it is dropped before.
#[derive(Debug)]
pub struct Watchdog {
    connection: PathBuf,
    limit: Duration,
    /// The thread ends when this is gone.
    end: Option<Sender<()>>,
    /// Whether it had to do something.
    watching: Option<JoinHandle<bool>>,
}

impl Watchdog {
    /// Of the mount that is at `mountpoint` now.
    ///
    /// # Panics
    /// When there is none.
    pub fn over(mountpoint: &Path) -> Watchdog {
        Watchdog::over_for(mountpoint, LIMIT)
    }

    /// Of the mount whose device has these major and minor numbers; `None` if that is not a FUSE mount.
    pub fn over_device((major, minor): (u32, u32), limit: Duration) -> Option<Watchdog> {
        let connection = Path::new(CONNECTIONS).join(minor.to_string());
        // Disks have other major numbers.
        (major == 0 && connection.exists()).then(|| Watchdog::start(connection, limit))
    }

    fn over_for(mountpoint: &Path, limit: Duration) -> Watchdog {
        let connection = Path::new(CONNECTIONS).join(minor_number(mountpoint).expect("a mount"));
        if !connection.exists() {
            // A sandbox may not have it. The command fails if another test was faster.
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

    /// Everything that waits for the mount gets an error now.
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

/// From the line of the table of mounts that the kernel shows last.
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
    /// It prints `mounted`, as `eggsctl mount` does.
    Printed,
    /// The mount appears in the kernel's table, and answers.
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
    /// Mounts at `mountpoint`, which is made, and waits until it is ready.
    ///
    /// # Panics
    /// When it does not come to that.
    pub fn start(shuckle: impl Display, mountpoint: &Path, options: &[&str]) -> MountedDirectory {
        MountedDirectory::start_of(shuckle, mountpoint, "/", options)
    }

    /// As [`MountedDirectory::start`], for one directory of the cluster.
    ///
    /// # Panics
    /// When it does not come to that.
    pub fn start_of(
        shuckle: impl Display,
        mountpoint: &Path,
        path: &str,
        options: &[&str],
    ) -> MountedDirectory {
        MountedDirectory::start_by(&Ctl::new(shuckle), mountpoint, path, options)
    }

    /// As [`MountedDirectory::start_of`], with the program and the login of `ctl`.
    ///
    /// # Panics
    /// When it does not come to that.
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

    /// Unmounts, and waits until the program has ended with 0.
    ///
    /// # Panics
    /// When it does not, within `limit`.
    pub fn unmount(mut self, limit: Duration) {
        rustix::mount::unmount(&self.mountpoint, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW)
            .expect("unmount");
        self.process.wait_for_success(limit);
    }

    /// SIGTERM: it unmounts, and exits with 0.
    ///
    /// # Panics
    /// When it does not.
    pub fn stop(mut self) {
        self.process.signal(Signal::TERM);
        let status = self.process.wait(END);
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
