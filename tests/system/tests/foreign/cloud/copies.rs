//! Tests that a copy of a cluster cannot modify the original's buckets (BL-4, BL-13, TI-4).

use std::fs;
use std::process::Command;

use eggs_testkit::Software;
use eggs_tests::{Ctl, TOO_LONG, Up, bytes, run, until};

use super::export::until_complete;
use super::{Cloud, MIB};

const SMALL: usize = 100_000;
const ADD_EXPORT: &str = "export add /e s3://eggs/mirror";

fn put(ctl: &Ctl, path: &str, contents: &[u8]) -> eggs_tests::Outcome {
    ctl.run_with(["put", "-", path], contents)
}

/// Swaps the directories `data` and `other`.
fn swap_clusters(cloud: &Cloud) {
    for (from, to) in [("data", "aside"), ("other", "data"), ("aside", "other")] {
        fs::rename(cloud.path(from), cloud.path(to)).unwrap();
    }
}

/// Creates a stopped cluster with `/c/old` in the bucket, and a copy of that cluster in `other`.
fn make_twins(cloud: &Cloud, prepare: impl Fn(&Ctl)) {
    let (up, ctl) = cloud.up();
    ctl.ok("mkdir /c");
    ctl.ok("policy set /c block=CLOUD");
    put(&ctl, "/c/old", &bytes(SMALL, 1)).ok();
    prepare(&ctl);
    up.stop();
    run(Command::new("cp").arg("-a").args(["data", "other"].map(|name| cloud.path(name))), b"", TOO_LONG)
        .ok();
}

/// Overrides the cluster's own guard as an admin, so that only the bucket's guard remains.
fn override_cluster_guard(ctl: &Ctl) {
    drop(ctl.run(["gc", "run"]).code(0));
}

fn until_listed(ctl: &Ctl, words: &str) {
    until(words, TOO_LONG, || ctl.ok("export ls").text().contains(words).then_some(()));
    until(words, TOO_LONG, || ctl.ok("export ls --json").text().contains(words).then_some(()));
}

/// Purges `/c/old`, and stops the cluster once garbage collection has found that it cannot erase the blocks.
fn purge_on_read_only_bucket(mut up: Up, ctl: &Ctl) {
    until("the status explains", TOO_LONG, || {
        ctl.run(["status"]).text().contains("another copy of this cluster").then_some(())
    });
    assert!(ctl.ok("cat /c/old").stdout == bytes(SMALL, 1));
    ctl.ok("rm /c/old");
    override_cluster_guard(ctl);
    ctl.ok("purge /c --yes");
    let log = up.data().join("log/eggsctl.log");
    until("the garbage waits", TOO_LONG, || {
        fs::read_to_string(&log).unwrap().contains("unneeded blocks on read-only disks").then_some(())
    });
    assert!(up.process().said().contains("bucket is read-only"));
    up.stop();
}

#[test]
fn cluster_copy_that_starts_first_is_read_only() {
    let cloud = Cloud::start(Software::Minio);
    make_twins(&cloud, |ctl| {
        ctl.ok("mkdir /e");
        put(ctl, "/e/old", b"old").ok();
        ctl.ok(ADD_EXPORT);
        until_complete(ctl);
    });
    let before = cloud.keys("flat");
    swap_clusters(&cloud);
    let (copy, ctl) = cloud.up();
    drop(put(&ctl, "/c/new", &bytes(SMALL, 2)).code(1));
    ctl.ok("mv /e/old /e/new");
    until_listed(&ctl, "exports are paused, because this cluster is running from a copy");
    override_cluster_guard(&ctl);
    until_listed(&ctl, "was copied");
    assert_eq!(cloud.keys("mirror"), ["old"]);
    ctl.ok(ADD_EXPORT);
    until_complete(&ctl);
    assert_eq!(cloud.keys("mirror"), ["new"]);
    purge_on_read_only_bucket(copy, &ctl);
    assert_eq!(cloud.keys("flat"), before);

    swap_clusters(&cloud);
    let (original, ctl) = cloud.up();
    put(&ctl, "/c/new", &bytes(SMALL, 3)).ok();
    // The copy has taken the export, so the original must take it back.
    until_listed(&ctl, "another copy of it");
    ctl.ok(ADD_EXPORT);
    until_complete(&ctl);
    assert_eq!(cloud.keys("mirror"), ["old"]);
    ctl.refused(ADD_EXPORT, &["already"]);
    ctl.ok("verify -r /c");
    original.stop();
}

/// Checks that a block is not overwritten when the copy believes that it owns the bucket, as a machine image
/// would, and allocates a block id that the original has used.
fn assert_conflicting_block_is_not_overwritten(software: Software, size: usize) {
    let cloud = Cloud::start(software);
    make_twins(&cloud, |_| ());
    let (original, ctl) = cloud.up();
    put(&ctl, "/c/new", &bytes(size, 2)).ok();
    original.stop();

    let give_bucket_to_other = || {
        swap_clusters(&cloud);
        drop(cloud.rclone("deletefile :flat/owner").code(0));
        cloud.up()
    };
    let (copy, ctl) = give_bucket_to_other();
    drop(put(&ctl, "/c/new", &bytes(size, 3)).code(1));
    // The conflict persists although `owner` names the copy, as it would after a late claim by another of the
    // copy's hosts.
    assert!(cloud.rclone("cat :flat/owner").text().contains("registry"));
    purge_on_read_only_bucket(copy, &ctl);

    drop(cloud.rclone("deletefile :flat/conflict").code(0));
    let (original, ctl) = give_bucket_to_other();
    assert!(ctl.ok("cat /c/new").stdout == bytes(size, 2));
    put(&ctl, "/c/later", &bytes(SMALL, 4)).ok();
    ctl.ok("verify -r /c");
    original.stop();
}

#[test]
fn block_is_not_overwritten_with_conditional_puts() {
    assert_conflicting_block_is_not_overwritten(Software::Azurite, SMALL);
}

#[test]
fn block_is_not_overwritten_without_conditional_puts() {
    assert_conflicting_block_is_not_overwritten(Software::Garage, SMALL);
}

#[test]
fn multipart_block_is_not_overwritten() {
    assert_conflicting_block_is_not_overwritten(Software::Garage, 9 * MIB);
}
