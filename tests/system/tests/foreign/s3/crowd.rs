//! S3-2 and S3-6: the 16 clients of `crowd.py` use two gateways and check every answer, while gateways are
//! killed.
//!
//! `EGGS_TEST_ROUNDS` is the number of kills.

use std::time::Duration;

use eggs_tests::{Process, TOO_LONG, Up, blocks, reserve_port, rng, rounds, seed, until};
use rand::RngExt as _;
use rustix::process::Signal;

use super::{Cluster, QUICK, SUITE_TOO_LONG, beside, passes};

/// The variables that `faketime` would set. Running `faketime` itself would leave a parent process that does
/// not forward signals.
const TWO_HOURS_LATER: [(&str, &str); 3] = [
    ("LD_PRELOAD", "/usr/$LIB/faketime/libfaketimeMT.so.1"),
    ("FAKETIME", "+2h"),
    ("FAKETIME_DONT_FAKE_MONOTONIC", "1"),
];

/// Waits until a client announces the next request that ends like `request`.
fn wait_for_next(clients: &Process, request: &str) {
    let number = |line: &str| line.split(' ').next()?.parse::<u64>().ok();
    let last = clients.said().lines().filter_map(number).max();
    clients.wait_for(request, SUITE_TOO_LONG, |line| {
        (line.ends_with(request) && number(line) > last).then_some(())
    });
}

#[test]
fn responses_stay_correct_while_gateways_are_killed() {
    let cluster = Cluster::start();
    let mut python = cluster.python();
    cluster.ctl.ok("policy set / keep=0s --now");
    let addresses = [reserve_port(), reserve_port()];
    let mut gateways = addresses.map(|address| cluster.gateway(address, &[]));
    python.arg(beside("crowd.py")).arg(seed().to_string()).args(addresses.map(|it| format!("http://{it}")));
    let mut clients = Process::spawn("clients", &mut python);

    let mut rng = rng("kills");
    let requests = ["complete_multipart_upload", "abort_multipart_upload", "upload_part"];
    for request in requests.iter().cycle().take(rounds(3) as usize) {
        let victim = rng.random_range(0..2);
        wait_for_next(&clients, &format!("{request} {victim}"));
        std::thread::sleep(Duration::from_millis(rng.random_range(0..60)));
        gateways[victim].signal(Signal::KILL);
        gateways[victim].wait(TOO_LONG);
        wait_for_next(&clients, &format!(" {}", 1 - victim));
        gateways[victim] = cluster.gateway(addresses[victim], &[]);
    }

    // The clients now check every object on both gateways, abort the uploads that are left, and remove the
    // bucket.
    assert!(blocks(&cluster.up) > 0);
    clients.signal(Signal::TERM);
    assert!(clients.wait(SUITE_TOO_LONG).success());
    println!("{}", clients.said().lines().last().unwrap());
    cluster.ctl.assert_clean();

    // Files that a killed gateway was writing expire after an hour, and shards check for them once a minute.
    // After a restart with a later time, nothing expires for `clock::SETTLING`, so the wait below takes five
    // minutes.
    drop(gateways);
    let Cluster { up, folder, .. } = cluster;
    up.stop();
    let data = folder.path().join("data");
    let mut later = Up::command(&data, &QUICK);
    let up = Up::ready(Process::spawn("up", later.envs(TWO_HOURS_LATER)), &data);
    until("no block is left", 5 * TOO_LONG, || (blocks(&up) == 0).then_some(()));
    up.ctl().with_secret(data.join("secret")).assert_clean();
}

#[test]
fn unused_parts_are_collected_even_if_bucket_keeps_history() {
    let cluster = Cluster::start();
    let python = |script: &str| {
        let script = format!("from conftest import *; bucket = Bucket(connect(), 'bucket'); {script}");
        passes(cluster.python().env("PYTHONPATH", beside("")).args(["-c", &script]))
    };
    let complete = |bodies: &str| {
        python(&format!(
            "upload, parts = bucket.start_upload('key', {bodies}); del parts['Parts'][1:]; \
             bucket.complete_multipart_upload(MultipartUpload=parts, **upload)"
        ))
    };
    python("bucket.create_bucket()");
    complete("[b'1' * MIB]");
    let of_one_part = blocks(&cluster.up);
    complete("[b'2' * MIB, b'3' * MIB]");
    python("bucket.abort_multipart_upload(**bucket.start_upload('key', [b'4' * MIB])[0])");
    // The replaced object is kept, and so is its part.
    until("two parts are left", 2 * TOO_LONG, || (blocks(&cluster.up) == 2 * of_one_part).then_some(()));
    python("assert bucket.get('key') == b'2' * MIB");
    cluster.ctl.assert_clean();
}
