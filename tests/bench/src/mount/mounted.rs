//! Mounts that are measured, and what keeps them from hanging.
//!
//! A program that touches a mount waits for the process that has it, in a way that no signal ends, and `ps`
//! may wait for that program. So a mount is always in a process of its own, and whatever is done in one is
//! [`guarded`]: after a while the kernel cuts the mount off, and everything that waits for it gets an error.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result};
use eggs_tests::{MountedDirectory, Readiness, Watchdog};
use rustix::fs::{AtFlags, CWD, StatxFlags};

/// A mount of a cluster still stores what programs have written.
const END_TIMEOUT: Duration = Duration::from_secs(120);
/// What `eggsctl mount` sets for its own mounts: the longest piece that the kernel asks for when a file is
/// read in order.
const READ_AHEAD_KIB: &str = "1024";

/// A program that has a mount.
#[derive(Debug)]
pub struct Mounted {
    command: Command,
    mountpoint: PathBuf,
    readiness: Readiness,
    running: Option<MountedDirectory>,
}

impl Mounted {
    /// Runs a program that mounts something at `mountpoint`, which is made here.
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
        // A sandbox may refuse it.
        std::fs::write(format!("/sys/class/bdi/0:{minor}/read_ahead_kb"), READ_AHEAD_KIB).ok();
        Ok(())
    }

    /// Ends the mount and begins it again, so that its process remembers nothing.
    pub fn again(&mut self) -> Result<()> {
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

/// Does something in a directory. If it takes longer than `limit`, and the directory is in a mount, the mount
/// is cut off.
pub fn guarded<T>(directory: &Path, limit: Duration, work: impl FnOnce() -> Result<T>) -> Result<T> {
    let _watchdog = Watchdog::over_device(device(directory)?, limit);
    work()
}

/// The numbers of the device that a directory is on. The process of a mount is not asked for them.
pub fn device(directory: &Path) -> Result<(u32, u32)> {
    let found = rustix::fs::statx(CWD, directory, AtFlags::STATX_DONT_SYNC, StatxFlags::empty());
    let found = found.with_context(|| directory.display().to_string())?;
    Ok((found.stx_dev_major, found.stx_dev_minor))
}
