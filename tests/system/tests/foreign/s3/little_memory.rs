//! Checks that a gateway in a small cgroup queues requests instead of being killed (S3-5).

use std::fs;

use eggs_tests::{MemoryCgroup, bytes, peak_bytes, reserve_port};

use super::{Cluster, passes};

const LIMIT_BYTES: u64 = 256 << 20;
const UPLOADS: usize = 10;
/// Size of each object. With the memory budget of a large host, each upload would be held entirely in memory,
/// with its parity.
const OBJECT_BYTES: usize = 24 << 20;

#[test]
fn parallel_transfers_fit_into_256_mib() {
    let cluster = Cluster::start();
    cluster.ctl.ok("mkdir /bucket");
    let contents = bytes(OBJECT_BYTES, 1);
    fs::write(cluster.path("object"), &contents).unwrap();
    let cgroup = MemoryCgroup::new(LIMIT_BYTES);
    let address = reserve_port();
    let mut gateway = Cluster::start_gateway(cgroup.confine(&mut cluster.gateway_command(address, &[])));

    let curl = |option: &str, file: &str| {
        let mut curl = cluster.client("curl");
        curl.args(["--silent", "--show-error", "--fail", "--parallel", "--parallel-immediate"]);
        curl.args(["--aws-sigv4", "aws:amz:us-east-1:s3", "--user"]);
        curl.arg(format!("{}:{}", cluster.key.id, cluster.key.secret));
        curl.args(["--header", "x-amz-content-sha256: UNSIGNED-PAYLOAD", option, file]);
        passes(curl.arg(format!("http://{address}/bucket/[1-{UPLOADS}]")));
    };
    curl("--upload-file", "object");
    curl("--output", "back-#1");
    for number in 1..=UPLOADS {
        assert!(fs::read(cluster.path(&format!("back-{number}"))).unwrap() == contents, "{number}");
    }

    let peak = peak_bytes(gateway.id()).unwrap();
    println!("the gateway took {} MiB", peak >> 20);
    assert!(peak < LIMIT_BYTES);
    gateway.stop();
}
