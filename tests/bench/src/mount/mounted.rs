//! The mounts under test, and protection against hanging on them.
//!
//! A program that accesses a mount waits uninterruptibly for the process that serves it, and `ps` may in turn
//! wait for that program. A mount therefore always runs in its own process, and all work in it is
//! [`guarded`]: after a timeout the kernel aborts the mount, and everything waiting for it gets an error.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result};
use eggs_tests::{MountedDirectory, Readiness, Watchdog};
use rustix::fs::{AtFlags, CWD, StatxFlags};

/// Timeout for unmounting. A mount of a cluster first has to store what programs have written.
const END_TIMEOUT: Duration = Duration::from_secs(120);
/// The read-ahead that `eggsctl mount` sets for its own mounts: the largest request the kernel makes during
/// sequential reads.
const READ_AHEAD_KIB: &str = "1024";

/// A program that serves a mount.
#[derive(Debug)]
pub struct Mounted {
    command: Command,
    mountpoint: PathBuf,
    readiness: Readiness,
    running: Option<MountedDirectory>,
}

impl Mounted {
    /// Creates `mountpoint` and runs a program that mounts something there.
    pub fn start(command: Command, mountpoint: &Path, readiness: Readiness) -> Result<Mounted> {
        std::fs::create_dir(mountpoint).with_context(|| mountpoint.display().to_string())?;
        let mut mounted =
            Mounted { command, mountpoint: mountpoint.canonicalize()?, readiness, running: None };
        mounted.begin()?;
        Ok(mounted)
    }

    fn begin(&mut self) -> Result<()> {
        // The mount has no time limit as a whole: `guarded` sets one for each piece of work.
        let running = MountedDirectory::start_program(
            &mut self.command,
            &self.mountpoint,
            self.readiness,
            Duration::MAX,
        );
        self.running = Some(running);
        let (_, minor) = device(&self.mountpoint)?;
        // Ignore errors, because a sandbox may forbid this.
        std::fs::write(format!("/sys/class/bdi/0:{minor}/read_ahead_kb"), READ_AHEAD_KIB).ok();
        Ok(())
    }

    /// Remounts, so that the mount's process starts with empty caches.
    pub fn remount(&mut self) -> Result<()> {
        self.unmount();
        self.begin()
    }

    /// Unmounts, and waits until the process has ended.
    pub fn end(mut self) {
        self.unmount();
    }

    fn unmount(&mut self) {
        if let Some(running) = self.running.take() {
            running.unmount(END_TIMEOUT);
        }
    }
}

/// Runs `work`. If it takes longer than `limit` and `directory` is in a mount, the mount is aborted.
pub fn guarded<T>(directory: &Path, limit: Duration, work: impl FnOnce() -> Result<T>) -> Result<T> {
    let _watchdog = Watchdog::over_device(device(directory)?, limit);
    work()
}

/// Returns the major and minor numbers of a directory's device, without sending a request to the mount's
/// process.
pub fn device(directory: &Path) -> Result<(u32, u32)> {
    let found = rustix::fs::statx(CWD, directory, AtFlags::STATX_DONT_SYNC, StatxFlags::empty());
    let found = found.with_context(|| directory.display().to_string())?;
    Ok((found.stx_dev_major, found.stx_dev_minor))
}
