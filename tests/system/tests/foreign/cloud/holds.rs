//! Tests that a live mount loses its write delegations when its queue is blocked by a frozen bucket (HO-6).

use std::fs::{self, File};
use std::thread;
use std::time::{Duration, Instant};

use eggs_testkit::Software;
use eggs_tests::{MountedDirectory, TOO_LONG, bytes, until};
use rustix::process::{Pid, Signal, kill_process};

use super::Cloud;

#[test]
fn stuck_delegation_holder_does_not_block_other_clients() {
    let cloud = Cloud::start(Software::Minio);
    let (up, ctl) = cloud.up();
    ctl.ok("mkdir /w");
    ctl.ok("policy set /w block=CLOUD");
    let mount = MountedDirectory::start(up.address(), &cloud.path("mount"), &["--durable=fsync"]);
    let top = mount.path().join("w");
    let sync = || File::open(&top).unwrap().sync_all().unwrap();
    let contents = bytes(100_000, 1);
    let bucket = Pid::from_raw(cloud.server.process_id().try_into().unwrap()).unwrap();

    // A busy machine may not grant the directory's delegation in time. The close then waits for the bucket,
    // so retry.
    let queued_in = (0..20).find(|round: &u64| {
        let directory = top.join(round.to_string());
        fs::create_dir(&directory).unwrap();
        (0..5).for_each(|n| fs::write(directory.join(n.to_string()), "inline").unwrap());
        sync();
        kill_process(bucket, Signal::STOP).unwrap();
        thread::scope(|scope| {
            let writer = scope.spawn(|| fs::write(directory.join("stuck"), &contents).unwrap());
            // A slow close looks like one that waits for the bucket, so each round allows more time.
            let deadline = Instant::now() + Duration::from_secs(1 + round);
            until("the close ends or blocks", TOO_LONG, || {
                (writer.is_finished() || Instant::now() > deadline).then_some(())
            });
            let is_queued = writer.is_finished();
            if !is_queued {
                kill_process(bucket, Signal::CONT).unwrap();
            }
            is_queued
        })
    });
    let directory = format!("/w/{}", queued_in.expect("a write that was queued"));

    // The listing times out long before the mount gives up on the bucket.
    let listing = ctl.run(["ls", &directory]);
    kill_process(bucket, Signal::CONT).unwrap();
    assert!(listing.code(0).text().contains('4'));

    sync();
    assert!(ctl.ok(&format!("cat {directory}/stuck")).stdout == contents);
    mount.stop();
    up.stop();
}
