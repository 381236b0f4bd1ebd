//! Tests for how settings and directories stored by earlier releases behave today. The quick tests check that
//! those clusters open intact.

mod since_0_3_0;
mod since_0_5_0;

use eggs_tests::{TOO_LONG, Up, runtime, scratch, unpack_cluster, until, until_upgraded};
use serde_json::Value;

use crate::up::together::{asked, shards};

/// The policy had no effect in 0.1.0, so its owners have never seen what it would delete.
#[test]
fn retention_policy_from_0_1_0_deletes_nothing_until_it_is_set_again() {
    let scratch = scratch();
    let data = scratch.path().join("one-stopped");
    unpack_cluster("0.1.0", "one-stopped", &data);
    let up = Up::start(&data);
    let ctl = up.ctl();
    let old = || ctl.ok("gc status --json").json()["old_policies"].as_array().unwrap().len();
    until("the old policy is found", TOO_LONG, || (old() == 1).then_some(()));
    let status = ctl.ok("gc status").text();
    assert!(status.contains("/policies/in: its policy was set by an earlier version"), "{status}");
    assert_eq!(ctl.ok("gc run --dry-run --json /").json(), Value::Array(Vec::new()));
    ctl.ok("policy set /policies/in keep=30d");
    until("there is no old policy any more", TOO_LONG, || (old() == 0).then_some(()));
    up.stop();
}

/// Old directories stay on their shards, and those shards create subdirectories without the coordinator.
#[test]
fn subdirectories_of_old_directories_stay_on_parent_shard() {
    let scratch = scratch();
    let data = scratch.path().join("one-stopped");
    unpack_cluster("0.1.0", "one-stopped", &data);
    let up = Up::start(&data);
    runtime().block_on(async { until_upgraded(&up.client().await).await });
    let ctl = up.ctl();
    let before = asked(&up);
    ctl.ok("mkdir /x/new /tree/deep/new");
    let found = shards(&ctl, &["/x", "/x/new", "/tree/deep", "/tree/deep/new"].map(str::to_owned));
    assert_eq!((found[0], found[2]), (found[1], found[3]));
    assert_ne!(found[0], found[2], "they were on different shards");
    assert_eq!(asked(&up), before, "the coordinator was not needed");
    up.stop();
}
