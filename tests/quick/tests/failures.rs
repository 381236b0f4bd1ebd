//! Checks that acknowledged files survive `kill -9` and lost disks. `three_hosts` covers a host that loses
//! its replica.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use eggs_tests::{TOO_LONG, Up, bytes, remove_folder, runtime, scratch, until};

/// File sizes that give an inline, a mirrored and an erasure-coded file.
const SIZES: [usize; 3] = [100, 20_000, 300_000];

fn contents(number: u64) -> Vec<u8> {
    bytes(SIZES[number as usize % SIZES.len()], number)
}

#[test]
fn a_kill_during_writes_loses_no_acknowledged_file_and_leaves_no_partial_one() {
    let folder = scratch();
    let data = folder.path().join("data");
    let up = Up::start(&data);
    let runtime = runtime();
    let client = runtime.block_on(up.client());
    let acknowledged = Arc::new(AtomicU64::new(0));
    let count = Arc::clone(&acknowledged);
    runtime.spawn(async move {
        let mut number = 0;
        while client.make(format!("/{number}")).file(contents(number)).await.is_ok() {
            number += 1;
            count.store(number, Ordering::SeqCst);
        }
    });
    until("files are written", TOO_LONG, || (acknowledged.load(Ordering::SeqCst) >= 20).then_some(()));
    up.kill();
    drop(runtime);

    let up = Up::start(&data);
    let ctl = up.ctl();
    let found = ctl.names("/").len() as u64;
    assert!(found >= acknowledged.load(Ordering::SeqCst), "{found} of {acknowledged:?}");
    for number in 0..found {
        assert!(ctl.ok(&format!("cat /{number}")).stdout == contents(number), "/{number}");
    }
    ctl.assert_clean();
    up.stop();
}

#[test]
fn files_stay_readable_and_are_repaired_after_losing_two_disks() {
    const FILES: u64 = 12;
    let folder = scratch();
    let up = Up::start_with(&folder.path().join("data"), &["--disks", "8", "--lost-after=1s"]);
    let ctl = up.ctl();
    for number in 0..FILES {
        ctl.run_with(["put", "-", &format!("/{number}")], &contents(number)).ok();
    }
    let lose = |disks: [&str; 2]| {
        for disk in disks {
            remove_folder(up.data().join("disks").join(disk));
        }
    };
    let assert_readable = || {
        for number in 0..FILES {
            assert!(ctl.run(["cat", &format!("/{number}")]).code(0).stdout == contents(number), "/{number}");
        }
    };
    let stored = eggs_tests::blocks(&up);
    lose(["01", "02"]);
    assert_readable();
    until("the other disks have all blocks", 2 * TOO_LONG, || {
        let is_whole = eggs_tests::blocks(&up) >= stored && ctl.run(["verify", "-r", "/"]).code == Some(0);
        is_whole.then_some(())
    });
    lose(["03", "04"]);
    assert_readable();
    up.stop();
}
