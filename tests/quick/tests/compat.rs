//! Tests the two compatibility guarantees: data stored by a released version opens intact, and software
//! written against that version keeps working.
//!
//! `tests/compat/RELEASE/` holds the clusters that a release stored (`stored.tar.zst`) and a description of
//! their contents (`*.json`). If a description no longer matches, compatibility is broken: do not update the
//! file. [`record`] writes the files for the next release. The system tests cover everything that needs other
//! programs: options, buckets and S3 objects.

mod since_0_4_0;
mod since_0_5_0;
mod stored;

use std::path::PathBuf;

use eggs_tests::{
    Ctl, TOO_LONG, Up, checkout, default_disks, remove_folder, reserve_port, runtime, scratch,
    unpack_cluster, until, until_upgraded,
};
use serde_json::Value;

fn folder(release: &str) -> PathBuf {
    checkout().join("tests/compat").join(release)
}

fn assert_as_stored(release: &str, name: &str, up: &Up, ctl: &Ctl) {
    let expected = std::fs::read(folder(release).join(format!("{name}.json"))).expect("what was in it");
    let expected: Value = serde_json::from_slice(&expected).expect("JSON");
    let differences = stored::differences(&expected, &stored::describe(release, ctl));
    assert!(differences.is_empty(), "{name} of {release} is not as it was:\n{}", differences.join("\n"));
    if stored::is_since(release, "0.4.0") {
        since_0_4_0::assert_in_effect(up);
    }
    if stored::is_since(release, "0.5.0") {
        since_0_5_0::assert_in_effect(up);
    }
}

/// Opens a copy of a stored cluster and compares it with its recorded description.
fn assert_opens_intact(release: &str, name: &str) {
    let scratch = scratch();
    let data = scratch.path().join(name);
    unpack_cluster(release, name, &data);
    let up = Up::start(&data);
    assert_as_stored(release, name, &up, &up.ctl());
    until("the shards have counted the old spans", TOO_LONG, || {
        up.ctl().ok("status --json").json()["can_lose"]["disks"].as_u64()
    });
    runtime().block_on(async {
        let client = up.client().await;
        until_upgraded(&client).await;
        eggs_tests::assert_totals_are_right(&up.ctl());
        // Meanwhile, garbage collection removes the parts of the S3 upload that is stored below /teams.
        let history =
            if stored::is_since(release, "0.3.0") { "du -s --past /tree" } else { "du -s --past /" };
        let past = up.ctl().ok(history).text();
        eggs_tests::until_propagated(&client).await;
        eggs_tests::assert_totals_are_right(&up.ctl());
        assert_eq!(up.ctl().ok(history).text(), past);
    });
    stored::change(&up.ctl());
    up.stop();
    // Open the cluster again, now that the current version has written to it.
    let up = Up::start(&data);
    stored::assert_changed(&up.ctl());
    up.stop();
}

#[test]
fn killed_cluster_from_0_1_0_opens_intact() {
    assert_opens_intact("0.1.0", "one-killed");
}

#[test]
fn killed_cluster_from_0_2_0_opens_intact() {
    assert_opens_intact("0.2.0", "one-killed");
}

#[test]
fn killed_cluster_from_0_3_0_opens_intact() {
    assert_opens_intact("0.3.0", "one-killed");
}

#[test]
fn killed_cluster_from_0_5_0_opens_intact() {
    if let Ok(release) = std::env::var("EGGS_COMPAT_RECORD") {
        record(&release);
    }
    assert_opens_intact("0.5.0", "one-killed");
}

/// The 0.5.0 cluster was upgraded from this one, so the quick tests still read data written by 0.4.0.
#[test]
#[ignore = "in the full suite"]
fn killed_cluster_from_0_4_0_opens_intact() {
    assert_opens_intact("0.4.0", "one-killed");
}

#[test]
#[ignore = "in the full suite"]
fn stopped_cluster_from_0_1_0_opens_intact() {
    assert_opens_intact("0.1.0", "one-stopped");
}

#[test]
#[ignore = "in the full suite"]
fn three_replicas_from_0_1_0_open_intact() {
    assert_opens_intact("0.1.0", "three-stopped");
}

#[test]
#[ignore = "in the full suite"]
fn three_replicas_from_0_2_0_open_intact() {
    assert_opens_intact("0.2.0", "three-stopped");
}

#[test]
#[ignore = "in the full suite"]
fn three_replicas_from_0_3_0_open_intact() {
    assert_opens_intact("0.3.0", "three-stopped");
}

#[test]
#[ignore = "in the full suite"]
fn three_replicas_from_0_4_0_open_intact() {
    assert_opens_intact("0.4.0", "three-stopped");
}

#[test]
#[ignore = "in the full suite"]
fn three_replicas_from_0_5_0_open_intact() {
    assert_opens_intact("0.5.0", "three-stopped");
}

#[test]
#[ignore = "in the full suite"]
fn a_backup_of_0_4_0_is_restored_from_its_disks() {
    restore_from_disks("0.4.0");
}

#[test]
#[ignore = "in the full suite"]
fn a_backup_of_0_5_0_is_restored_from_its_disks() {
    restore_from_disks("0.5.0");
}

fn restore_from_disks(release: &str) {
    let scratch = scratch();
    let data = scratch.path().join("data");
    unpack_cluster(release, "one-killed", &data);
    for store in ["shuckle", "shard", "crossdir"] {
        remove_folder(data.join(store));
    }
    Ctl::new(reserve_port()).restore(&default_disks(&data), &data, "--yes").ok();
    let up = Up::start(&data);
    // Given the secret, fsck checks the shared references of a restored cluster without waiting for the
    // janitor.
    assert_as_stored(release, "one-killed", &up, &up.ctl().with_secret(data.join("secret")));
    stored::change(&up.ctl());
    up.stop();
}

#[test]
fn exit_codes_match_earlier_releases() {
    let scratch = scratch();
    let up = Up::start(&scratch.path().join("data"));
    runtime().block_on(async { until_upgraded(&up.client().await).await });
    let ctl = up.ctl();
    let code = |words: &str| ctl.run(words.split(' ')).code;
    for (expected, commands) in [
        (0, "ls /; ls -a; mkdir /d; mkdir -p /d; rm -f /nothing; status; fsck; verify -r /; df"),
        (1, "ls /nothing; mkdir /d; rm /d; rm /nothing; rmdir /nothing; cat /d; purge /d; undelete /d"),
        (2, "ls relative; ls --nonsense; nonsense; mkdir; up --replicas 2; policy set /d span=1"),
        // Added in 0.2.0.
        (0, "du /; find /; tree /; log /d; snapshot create s /d; snapshot ls; gc status; user ls; mounts"),
        (1, "du /nothing; log /nothing; snapshot create s /d; snapshot rm t; user rm u; publish /nothing /d"),
        (2, "sync; ls --at nonsense /; user add u --role nonsense; snapshot; publish /d"),
        // Added in 0.3.0.
        (0, "whoami; events; grants; quota get /d; key ls /d; export ls; s3 key list"),
        (1, "quota get /nothing; key get /d/nothing; chown 1 /nothing; ln /nothing /d/link"),
        (2, "quota; key; lock /d; grant u /d none; s3 key"),
        // Added in 0.4.0.
        (0, "group ls; share ls"),
        (1, "group rm nothing; share /nothing; object-lock /nothing"),
        (2, "group; share; object-lock /d --hold nonsense; backup; restore"),
        // Added in 0.5.0.
        (0, "disk set-losses auto; verify -r --history /"),
        (1, "verify --history /nothing"),
        (2, "disk set-losses; disk set-losses nonsense"),
    ] {
        for command in commands.split("; ") {
            assert_eq!(code(command), Some(expected), "eggsctl {command}");
        }
    }
    up.stop();
    // The cluster has stopped, so its address is unreachable.
    assert_eq!(code("ls / --timeout 300ms"), Some(3));
}

/// Records the descriptions of a new release's stored clusters, as reported by the `eggsctl` in
/// `EGGS_BIN_DIR`.
fn record(release: &str) {
    let into = folder(release);
    for name in ["one-killed", "three-stopped"] {
        let scratch = scratch();
        unpack_cluster(release, name, scratch.path());
        let up = Up::start(scratch.path());
        let held = serde_json::to_string_pretty(&stored::describe(release, &up.ctl())).expect("JSON");
        std::fs::write(into.join(format!("{name}.json")), held + "\n").expect("a file");
        up.stop();
    }
}
