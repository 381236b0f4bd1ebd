//! Tests of snapshots created by the command line of an earlier release.

use eggs_tests::{Up, old_programs, scratch};

#[test]
fn move_keeps_snapshot_made_with_0_2_0() {
    snapshot_survives_a_move("0.2.0");
}

#[test]
fn move_keeps_snapshot_made_with_0_5_0() {
    snapshot_survives_a_move("0.5.0");
}

fn snapshot_survives_a_move(release: &str) {
    let old = old_programs(release);
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    let old_ctl = up.ctl().with_programs(old);
    old_ctl.ok("mkdir -p /p/u");
    old_ctl.run_with(["put", "-", "/p/u/f"], b"then").ok();
    let at = old_ctl.ok("snapshot create --json s /p/u").json()["at_ns"].clone();
    old_ctl.ok("mv /p/u /p/old");
    ctl.refused("purge / --yes", &["/p/u", "snapshot s keeps it"]);
    assert_eq!(old_ctl.ok(&format!("cat --at {at} /p/u/f")).text(), "then");
    assert_eq!(ctl.ok("cat --at s /p/u/f").text(), "then");
    up.stop();
}
