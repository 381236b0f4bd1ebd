//! The dashboard in Chromium. Each test starts a closed cluster, and runs a script of
//! `gateways/dashboard/web/test/` against it. The scripts save screenshots in the directory that
//! `EGGS_TEST_SCREENSHOTS` names.

use std::process::Command;

use eggs_tests::{TOO_LONG, Up, checkout, run, scratch};

fn drive(script: &str) {
    let folder = scratch();
    let up = Up::start_with(&folder.path().join("data"), &["--closed", "--disks", "7"]);
    // The script runs `eggsctl` itself, so pass it the environment that `eggsctl` has in all tests.
    let eggsctl = up.ctl().command([""; 0]);
    let mut node = Command::new("node");
    for (name, value) in eggsctl.get_envs() {
        match value {
            Some(value) => node.env(name, value),
            None => node.env_remove(name),
        };
    }
    node.envs(std::env::vars_os().filter(|(name, _)| name == "EGGS_TEST_SCREENSHOTS"));
    node.arg(checkout().join("gateways/dashboard/web/test").join(script))
        .arg(eggsctl.get_program())
        .arg(folder.path());
    print!("{}", run(&mut node, b"", 15 * TOO_LONG).code(0).text());
    up.stop();
}

#[test]
fn a_deleted_file_is_restored_with_the_slider() {
    drive("files.mjs");
}

#[test]
fn a_lost_disk_and_its_repair_are_shown() {
    drive("disks.mjs");
}

#[test]
fn member_can_do_everyday_tasks_in_the_dashboard() {
    drive("member.mjs");
}

#[test]
fn deletions_moves_and_restores_are_undone() {
    drive("undo.mjs");
}

#[test]
fn photos_and_other_media_are_shown() {
    drive("media.mjs");
}
