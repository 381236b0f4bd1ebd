//! A directory of a cluster, mounted for a test. Whoever touches it waits for its process, in a way that no signal ends. So each mount
//! has a limit: after that a watchdog cuts the connection of the kernel with the process, and everything that waits gets an error.

use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::Duration;

use rustix::mount::UnmountFlags;
use rustix::process::Signal;

use crate::{Ctl, Process, TOO_LONG};

/// Connections of the kernel with mount processes, by the minor numbers of their mounts.
const CONNECTIONS: &str = "/sys/fs/fuse/connections";
/// No mount of a test lasts longer.
const LIMIT: Duration = Duration::from_secs(240);
/// Longer than a mount waits for programs that use it. Other tests make network namespaces, in each of which the mount is used, too.
const END: Duration = Duration::from_secs(90);

/// Whether this process may mount. If not, it says so.
pub fn can_mount() -> bool {
    // Root in a container may lack CAP_SYS_ADMIN, which is bit 21.
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let capabilities = status.lines().find_map(|line| line.strip_prefix("CapEff:"));
    let capabilities = capabilities.and_then(|hex| u64::from_str_radix(hex.trim(), 16).ok());
    let can = capabilities.is_some_and(|bits| bits & 1 << 21 != 0)
        && rustix::process::geteuid().is_root()
        && std::fs::File::options().read(true).write(true).open("/dev/fuse").is_ok();
    if !can {
        eggs_testkit::skip("mounting needs root, the right to mount, and /dev/fuse");
    }
    can
}

/// Cuts a mount off after a while, unless it is dropped before.
#[derive(Debug)]
pub struct Watchdog {
    connection: PathBuf,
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
        let connection = Path::new(CONNECTIONS).join(minor_number(mountpoint).expect("a mount"));
        if !connection.exists() {
            // A sandbox may not have it.
            let mounted = Command::new("mount").args(["-t", "fusectl", "fusectl", CONNECTIONS]).status();
            assert!(mounted.is_ok_and(|status| status.success()), "no way to cut mounts off");
        }
        let ((end, ended), watched) = (channel::<()>(), connection.clone());
        let watching = std::thread::spawn(move || {
            let is_late = ended.recv_timeout(LIMIT) == Err(RecvTimeoutError::Timeout);
            if is_late {
                cut(&watched);
            }
            is_late
        });
        Watchdog { connection, end: Some(end), watching: Some(watching) }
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
        assert!(!was_late || std::thread::panicking(), "the mount was cut off after {LIMIT:?}");
    }
}

/// From the line of the table of mounts that the kernel shows last.
fn minor_number(mountpoint: &Path) -> Option<String> {
    let table = std::fs::read_to_string("/proc/self/mountinfo").ok()?;
    let line = table.lines().rfind(|line| line.split(' ').nth(4) == mountpoint.to_str())?;
    Some(line.split(' ').nth(2)?.split_once(':')?.1.to_owned())
}

/// Whether something is mounted at exactly this place.
pub fn is_mounted(mountpoint: &Path) -> bool {
    minor_number(mountpoint).is_some()
}

/// `eggsctl mount --foreground` as a child.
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
        let process = Process::spawn("mount", command.args(options).arg(&mountpoint).arg(path));
        process.wait_for("mounted", TOO_LONG, |line| line.starts_with("mounted ").then_some(()));
        let watchdog = Some(Watchdog::over(&mountpoint));
        MountedDirectory { mountpoint, process, watchdog }
    }

    pub fn path(&self) -> &Path {
        &self.mountpoint
    }

    pub fn process(&mut self) -> &mut Process {
        &mut self.process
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
