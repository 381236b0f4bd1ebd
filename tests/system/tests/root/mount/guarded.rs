//! Tests of `--keep-mounted`: programs get their files or an error, and never see the directory underneath
//! the mount.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use eggs_tests::{Ctl, Process, TOO_LONG, Up, Watchdog, is_mounted, reserve_port, scratch, until};
use rustix::fs::{IFlags, ioctl_getflags, ioctl_setflags};
use rustix::mount::UnmountFlags;
use rustix::process::{Pid, Signal, kill_process};

use super::names;

/// A mountpoint that is made removable again on drop.
pub(super) struct GuardedMountpoint(pub PathBuf);

impl GuardedMountpoint {
    pub fn mount(&self, ctl: &Ctl) -> Process {
        let mut command =
            ctl.command(["mount", "--foreground", "--keep-mounted", "--no-holds", "--cache-dir"]);
        Process::spawn("mount", command.arg(self.0.with_extension("cache")).arg(&self.0))
    }

    fn uncover(&self) {
        while rustix::mount::unmount(&self.0, UnmountFlags::DETACH).is_ok() {}
    }

    /// Polls continuously until the file appears, and asserts that the directory is never seen empty.
    fn wait_for_file(&self) {
        let is_listed = || fs::read_dir(&self.0).ok()?.next().expect("an empty directory").ok();
        let listed = until("the files", TOO_LONG, || (0..1000).find_map(|_| is_listed()));
        assert_eq!(listed.file_name(), "f");
    }
}

impl Drop for GuardedMountpoint {
    fn drop(&mut self) {
        self.uncover();
        if let Ok(directory) = File::open(&self.0) {
            let _ = ioctl_getflags(&directory)
                .and_then(|flags| ioctl_setflags(&directory, flags - IFlags::IMMUTABLE));
        }
    }
}

fn assert_refuses(place: &Path) {
    assert_eq!(fs::read_dir(place).unwrap_err().kind(), ErrorKind::NotConnected);
    assert_eq!(fs::write(place.join("below"), "").unwrap_err().kind(), ErrorKind::NotConnected);
}

#[test]
fn underlying_directory_is_never_exposed_before_between_or_after_mounts() {
    let folder = scratch();
    let place = GuardedMountpoint(folder.path().join("m"));
    let mut early = place.mount(&Ctl::new(reserve_port()));
    until("the guard", TOO_LONG, || is_mounted(&place.0).then_some(()));
    assert_refuses(&place.0);
    early.kill();

    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    ctl.run_with(["put", "-", "/f"], b"one").ok();
    let mut mount = place.mount(&ctl);
    place.wait_for_file();
    let _watchdog = Watchdog::over(&place.0);

    // A crash of the mount process leaves the same mount in place.
    let mounts = ctl.ok("mounts --here --json").json();
    let own = mounts.as_array().unwrap().iter().find(|mount| mount["path"].as_str() == place.0.to_str());
    let process = i32::try_from(own.unwrap()["process"].as_i64().unwrap()).unwrap();
    let directory = File::open(&place.0).unwrap();
    kill_process(Pid::from_raw(process).unwrap(), Signal::KILL).unwrap();
    until("the next process", TOO_LONG, || {
        let is_gone = !Path::new(&format!("/proc/{process}")).exists();
        rustix::fs::fstatvfs(&directory).ok().filter(|_| is_gone)
    });
    drop(directory);

    mount.stop();
    assert_refuses(&place.0);
    let mut mount = place.mount(&ctl);
    place.wait_for_file();
    mount.stop();
    place.uncover();
    assert!(names(&place.0).is_empty());
    up.stop();
}

#[test]
fn files_below_the_mount_do_not_keep_it_from_starting() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let place = GuardedMountpoint(folder.path().join("m"));
    fs::create_dir(&place.0).unwrap();
    fs::write(place.0.join("stray"), "").unwrap();
    let mut mount = place.mount(&up.ctl());
    mount.wait_for("mounted", TOO_LONG, |line| line.starts_with("mounted ").then_some(()));
    mount.wait_for("a warning", TOO_LONG, |line| line.contains("hides files").then_some(()));
    mount.stop();
    place.uncover();
    assert_eq!(names(&place.0), ["stray"]);
    up.stop();
}
