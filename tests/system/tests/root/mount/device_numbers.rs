//! Tests the case where the kernel reuses a mount's device number for the next mount while the former mount's
//! process is still running.

use std::fs;
use std::path::Path;

use eggs_tests::{MountedDirectory, TOO_LONG, Up, scratch, until};
use rustix::mount::{UnmountFlags, unmount};

use super::guarded::GuardedMountpoint;

/// Returns the device number of the lowest mount at `place`.
fn device_number(place: &Path) -> String {
    let table = fs::read_to_string("/proc/self/mountinfo").unwrap();
    let line = table.lines().find(|line| line.split(' ').nth(4) == place.to_str()).unwrap();
    line.split(' ').nth(2).unwrap().to_owned()
}

/// Runs `act` while a process that has lost its mount is still alive. `act` mounts at the given path and
/// returns the device number. Other tests also take and free numbers, so this repeats until `act` gets the
/// lost mount's number.
fn with_reused_number(act: impl Fn(&Up, &Path) -> String) {
    let data = scratch();
    let up = Up::start(&data.path().join("data"));
    until("a number that is used again", TOO_LONG, || {
        let folder = scratch();
        let mut former = MountedDirectory::start(up.address(), &folder.path().join("former"), &[]);
        let number = device_number(former.path());
        former.process().hold();
        unmount(former.path(), UnmountFlags::DETACH | UnmountFlags::NOFOLLOW).unwrap();
        (act(&up, &former.path().with_file_name("next")) == number).then_some(())
    });
    up.stop();
}

#[test]
fn mountpoint_guard_that_reuses_a_device_number_is_not_mistaken_for_the_old_mount() {
    with_reused_number(|up, place| {
        let guarded = GuardedMountpoint(place.to_owned());
        let mut mount = guarded.mount(&up.ctl());
        mount.wait_for("mounted", TOO_LONG, |line| line.starts_with("mounted ").then_some(()));
        mount.stop();
        device_number(place)
    });
}

#[test]
fn mounts_and_umount_ignore_the_old_process_when_a_device_number_is_reused() {
    with_reused_number(|up, place| {
        let listed_process = || {
            let mounts = up.ctl().ok("mounts --here --json").json();
            let own =
                mounts.as_array().unwrap().iter().find(|mount| mount["path"].as_str() == place.to_str());
            own.unwrap()["process"].as_u64()
        };
        let mut mount = MountedDirectory::start(up.address(), place, &[]);
        let number = device_number(place);
        assert_eq!(listed_process(), Some(mount.process().id().into()));
        mount.process().kill();
        assert_eq!(listed_process(), None);
        up.ctl().ok(&format!("umount {}", place.display()));
        number
    });
}
