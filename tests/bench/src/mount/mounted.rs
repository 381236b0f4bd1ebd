//! Mounts that are measured, and what keeps them from hanging.
//!
//! A program that touches a mount waits for the process that has it, in a way that no signal ends, and `ps` may wait for that program.
//! So a mount is always in a process of its own, and whatever is done in one is [`guarded`]: after a while the kernel cuts the mount off,
//! and everything that waits for it gets an error.

use std::ffi::CStr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use rustix::fs::{AtFlags, CWD, StatxFlags};
use rustix::mount::{MountFlags, UnmountFlags};

use crate::process;

/// Connections of the kernel with the processes that have mounts, by the minor numbers of their devices.
const CONNECTIONS: &str = "/sys/fs/fuse/connections";
const READY_TIMEOUT: Duration = Duration::from_secs(60);
/// A mount of a cluster still stores what programs have written.
const END_TIMEOUT: Duration = Duration::from_secs(120);
/// What `eggsctl mount` sets for its own mounts: the longest piece that the kernel asks for when a file is read in order.
const READ_AHEAD_KIB: &str = "1024";

/// A program that has a mount.
#[derive(Debug)]
pub struct Mounted {
    command: Command,
    mountpoint: PathBuf,
    is_silent: bool,
    process: Option<process::Process>,
}

impl Mounted {
    /// Runs a program that mounts something at `mountpoint`, which is made here, and then prints `mounted`.
    pub fn start(command: Command, mountpoint: &Path) -> Result<Mounted> {
        Mounted::new(command, mountpoint, false)
    }

    /// The same for a program that prints no such line.
    pub fn start_silent(command: Command, mountpoint: &Path) -> Result<Mounted> {
        Mounted::new(command, mountpoint, true)
    }

    fn new(command: Command, mountpoint: &Path, is_silent: bool) -> Result<Mounted> {
        std::fs::create_dir(mountpoint).with_context(|| mountpoint.display().to_string())?;
        let mut mounted = Mounted { command, mountpoint: mountpoint.to_owned(), is_silent, process: None };
        mounted.begin()?;
        Ok(mounted)
    }

    fn begin(&mut self) -> Result<()> {
        self.process = Some(match self.is_silent {
            true => self.spawn_until_mounted()?,
            false => process::start(&mut self.command, "mounted", READY_TIMEOUT)?.0,
        });
        if connection(&self.mountpoint)?.is_none() {
            // Not every system mounts it at boot.
            let mounted =
                rustix::mount::mount("fusectl", CONNECTIONS, "fusectl", MountFlags::empty(), None::<&CStr>);
            mounted.context(CONNECTIONS)?;
        }
        ensure!(connection(&self.mountpoint)?.is_some(), "there is no way to cut the mount off if it hangs");
        let (_, minor) = device(&self.mountpoint)?;
        // A sandbox may refuse it.
        std::fs::write(format!("/sys/class/bdi/0:{minor}/read_ahead_kb"), READ_AHEAD_KIB).ok();
        Ok(())
    }

    fn spawn_until_mounted(&mut self) -> Result<process::Process> {
        let (before, began) = (device(&self.mountpoint)?, Instant::now());
        let log = self.mountpoint.with_extension("log");
        let mut child =
            process::spawn(self.command.stdout(Stdio::null()).stderr(std::fs::File::create(&log)?))?;
        while device(&self.mountpoint)? == before {
            let is_starting = child.0.try_wait()?.is_none() && began.elapsed() < READY_TIMEOUT;
            let program = self.command.get_program().display();
            ensure!(is_starting, "{program} did not start: {}", std::fs::read_to_string(&log)?.trim());
            std::thread::sleep(Duration::from_millis(10));
        }
        // The kernel sets its read-ahead when the program has answered for the first time.
        guarded(&self.mountpoint, READY_TIMEOUT, || Ok(rustix::fs::statfs(&self.mountpoint)?))?;
        Ok(child)
    }

    /// Ends the mount and begins it again, so that its process remembers nothing.
    pub fn again(&mut self) -> Result<()> {
        self.unmount()?;
        self.begin()
    }

    /// Unmounts, and waits until the process has ended.
    pub fn end(mut self) -> Result<()> {
        self.unmount()
    }

    fn unmount(&mut self) -> Result<()> {
        rustix::mount::unmount(&self.mountpoint, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW)?;
        if let Some(process) = self.process.take() {
            let status = process::wait(process, END_TIMEOUT).context("the process of the mount")?;
            ensure!(status.success(), "the process of the mount ended with {status}");
        }
        Ok(())
    }
}

impl Drop for Mounted {
    /// After [`Mounted::end`] there is no process, and nothing left to unmount.
    fn drop(&mut self) {
        // Without a process, the mountpoint may be a directory in the mount of somebody else.
        if self.process.is_some()
            && let Ok(Some(connection)) = connection(&self.mountpoint)
        {
            cut(&connection);
        }
        rustix::mount::unmount(&self.mountpoint, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW).ok();
    }
}

/// Does something in a directory. If it takes longer than `limit`, and the directory is in a mount, the mount is cut off.
pub fn guarded<T>(directory: &Path, limit: Duration, work: impl FnOnce() -> Result<T>) -> Result<T> {
    let Some(connection) = connection(directory)? else { return work() };
    let (end, ended) = channel::<()>();
    std::thread::scope(|scope| {
        scope.spawn(move || {
            if ended.recv_timeout(limit) == Err(RecvTimeoutError::Timeout) {
                eprintln!("{} hangs, and is cut off", directory.display());
                cut(&connection);
            }
        });
        let done = work();
        drop(end);
        done
    })
}

/// The connection of the mount that a directory is in; `None` if that is no FUSE mount.
fn connection(directory: &Path) -> Result<Option<PathBuf>> {
    let (major, minor) = device(directory)?;
    let connection = Path::new(CONNECTIONS).join(minor.to_string());
    // Disks have other major numbers.
    Ok((major == 0 && connection.exists()).then_some(connection))
}

/// The numbers of the device that a directory is on. The process of a mount is not asked for them.
pub fn device(directory: &Path) -> Result<(u32, u32)> {
    let found = rustix::fs::statx(CWD, directory, AtFlags::STATX_DONT_SYNC, StatxFlags::empty());
    let found = found.with_context(|| directory.display().to_string())?;
    Ok((found.stx_dev_major, found.stx_dev_minor))
}

fn cut(connection: &Path) {
    std::fs::write(connection.join("abort"), "1").ok();
}
