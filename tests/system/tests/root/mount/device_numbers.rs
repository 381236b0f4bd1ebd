//! The kernel gives a mount's device number to the next mount, while the former one's process still runs.

use std::fs;
use std::path::Path;

use eggs_tests::{MountedDirectory, TOO_LONG, Up, scratch, until};
use rustix::mount::{UnmountFlags, unmount};

use super::guarded::Place;

/// Of the lowest mount at a place.
fn device_number(place: &Path) -> String {
    let table = fs::read_to_string("/proc/self/mountinfo").unwrap();
    let line = table.lines().find(|line| line.split(' ').nth(4) == place.to_str()).unwrap();
    line.split(' ').nth(2).unwrap().to_owned()
}

/// Runs `act` beside a process that has lost its mount. `act` mounts at the place that it gets, and returns
/// the device number. Other tests take and free numbers too, so this is repeated until that is the number of
/// the lost mount.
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
fn a_guard_is_not_mistaken_for_the_former_mount() {
    with_reused_number(|up, place| {
        let guarded = Place(place.to_owned());
        let mut mount = guarded.mount(&up.ctl());
        mount.wait_for("mounted", TOO_LONG, |line| line.starts_with("mounted ").then_some(()));
        mount.stop();
        device_number(place)
    });
}

#[test]
fn mounts_and_umount_do_not_find_the_former_process() {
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
