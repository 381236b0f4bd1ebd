//! A cluster is killed under load, loses all metadata and two disks, and is restored to a single instant
//! (BK-1, BK-2, BK-4).

use std::collections::BTreeMap;
use std::path::Path;

use eggs_proto::{Time, flags};
use eggs_tests::{
    Shown, TOO_LONG, Up, assert_same_shown, bytes, default_disks, metric, now, read_trees, remove_folder,
    rounds, runtime, scratch, seed, until,
};
use tokio::runtime::Runtime;

use super::churn::{Churn, KEPT};
use super::{copy_disks, cut, disk, take_metadata};

const GRACE_SECONDS: u64 = 2;
const LOST_DISKS: usize = 2;

/// Waits until more blocks are erased. If the janitor did not wait for the backups, it would erase blocks
/// that the newest backup references.
fn until_blocks_are_erased(up: &Up) {
    let erased = || metric(up.address(), "eggs_janitor_erased_blocks_total", "");
    let before = erased();
    until("blocks are erased", TOO_LONG, || (erased() > before).then_some(()));
}

/// Returns the history-keeping trees of the cluster in `data`, as of `instant`. The cluster first finishes
/// the transactions that a kill has interrupted.
fn kept_at(runtime: &Runtime, data: &Path, instant: Time) -> BTreeMap<String, Shown> {
    let up = Up::start(data);
    let kept = read_settled(runtime, &up, &KEPT, instant);
    up.kill();
    kept
}

fn read_settled(runtime: &Runtime, up: &Up, tops: &[&str], instant: Time) -> BTreeMap<String, Shown> {
    let client = runtime.block_on(up.client());
    until("the transactions are finished", TOO_LONG, || {
        runtime.block_on(client.transactions()).unwrap().is_empty().then_some(())
    });
    runtime.block_on(read_trees(&client.at(instant), tops))
}

fn repairs_once_resumed(runtime: &Runtime, up: &Up) {
    let ctl = up.ctl();
    let client = runtime.block_on(up.client());
    let with_flags = |any: u32| {
        let disks = runtime.block_on(client.cluster_map()).unwrap().block_services;
        disks.iter().filter(|disk| disk.flags & any != 0).count()
    };
    until("the disks are missed", TOO_LONG, || {
        (with_flags(flags::STALE | flags::LOST) == LOST_DISKS).then_some(())
    });
    assert_eq!(with_flags(flags::DECOMMISSIONED), 0, "no disk is given up before an admin has looked");
    assert_eq!(ctl.ok("gc status --json").json()["paused"], true);

    ctl.ok("gc run");
    until("the disks are given up", TOO_LONG, || {
        (with_flags(flags::DECOMMISSIONED) == LOST_DISKS).then_some(())
    });
    let verified = until("all blocks are there", TOO_LONG, || {
        Some(ctl.run(["verify", "-r", "--json", "/"])).filter(|verified| verified.code == Some(0))
    });
    let verified = verified.json();
    assert!(verified["blocks"].as_u64() > Some(0) && verified["not_verified"] == 0, "{verified}");
    until("the janitor reports its repairs", TOO_LONG, || {
        (metric(up.address(), "eggs_janitor_repaired_bytes_total", "") > 0.0).then_some(())
    });
}

/// The janitor erases blocks `EGGS_TEST_ROUNDS` times between `backup now` and the kill.
#[test]
fn restores_after_losing_all_metadata_and_two_disks_under_load() {
    seed();
    let folder = scratch();
    let runtime = runtime();
    let [data, old] = ["data", "old"].map(|name| folder.path().join(name));
    let up = Up::start_to_collect_after(&data, GRACE_SECONDS);
    let ctl = up.ctl();
    let mut churn = Churn::start(&runtime, &up);
    until("the janitor collects under the load", TOO_LONG, || {
        let has_collected = metric(up.address(), "eggs_janitor_collected_bytes_total", "") > 0.0;
        (churn.is_under_way(&runtime) && has_collected).then_some(())
    });
    let asked_at = Time(now(&up));
    let places = ctl.back_up();
    (0..rounds(1)).for_each(|_| until_blocks_are_erased(&up));
    assert!(churn.is_under_way(&runtime));
    up.kill();
    churn.stop();

    // Keep a complete copy of the old cluster, to query its history later. In `data`, only one backup
    // location remains.
    let disks = default_disks(&data);
    take_metadata(&data, &old);
    copy_disks(&data, &old);
    places[..LOST_DISKS].iter().for_each(|place| remove_folder(disk(place)));
    let restored = ctl.restore(&disks, &data, "--yes --json").ok().json();
    let instant = cut(&restored);
    assert!(
        instant >= asked_at && restored["promised"] == true && restored["unreadable_files"] == 0,
        "{restored}"
    );
    let expected = kept_at(&runtime, &old, instant);

    let up = Up::start_with(&data, &["--lost-after=1s", "--garbage-interval=1s"]);
    let ctl = up.ctl();
    assert_same_shown(&expected, &read_settled(&runtime, &up, &KEPT, instant));
    // The old cluster has since purged the history of the other trees, so compare those with the workload's
    // records.
    let tree = read_settled(&runtime, &up, &["/"], Time::ZERO);
    churn.assert_is_as_of(instant, &tree);
    ctl.assert_clean();

    // The disks contain blocks from after the cut, whose ids must not be reused.
    let contents = bytes(300_000, 1);
    for top in KEPT {
        drop(ctl.run_with(["put", "-", &format!("{top}/new")], &contents).code(0));
        assert!(ctl.ok(&format!("cat {top}/new")).stdout == contents);
    }
    assert_eq!(ctl.back_up().len(), 3);
    // Collection is still paused, so this reads the deleted files of the cut, too.
    up.assert_backup_is_whole();

    repairs_once_resumed(&runtime, &up);
    let mut repaired = read_settled(&runtime, &up, &["/"], Time::ZERO);
    repaired.retain(|path, _| !path.ends_with("/new"));
    assert_same_shown(&tree, &repaired);
    ctl.assert_clean();
    up.stop();
}
