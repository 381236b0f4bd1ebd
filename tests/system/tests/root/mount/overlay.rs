//! A mount as the upper layer of overlayfs.

use std::process::Command;

use eggs_tests::{MountedDirectory, TOO_LONG, Up, checkout, run, scratch};

use super::two_mounts;

#[test]
fn an_overlay_keeps_its_changes_in_a_mount() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let mounts = two_mounts(up.address(), folder.path(), &[]);
    let script = checkout().join("tests/system/tests/root/mount/overlay.sh");
    run(Command::new("bash").arg(script).current_dir(folder.path()), b"", TOO_LONG).ok();
    mounts.into_iter().for_each(MountedDirectory::stop);
    up.ctl().assert_clean();
    up.stop();
}
