//! mc, s3cmd, the AWS CLI, s3fs and the SDK for JavaScript, with their defaults. The tests themselves are in
//! the scripts that are named here.

use std::fs;

use eggs_tests::{MountedDirectory, Readiness};

use super::{Cluster, SUITE_TOO_LONG, beside, passes};

#[test]
fn command_line_clients_work() {
    let cluster = Cluster::start();
    passes(cluster.pytest().arg(beside("clients.py")));
    cluster.ctl.assert_clean();
}

#[test]
fn javascript_sdk_works() {
    let modules = std::env::var_os("EGGS_TEST_NODE_MODULES").expect("EGGS_TEST_NODE_MODULES has the SDK");
    let cluster = Cluster::start();
    passes(cluster.client("node").env("NODE_PATH", modules).arg(beside("javascript/sdk.cjs")));
}

#[test]
fn s3fs_moves_and_changes_large_files() {
    let cluster = Cluster::start();
    cluster.ctl.ok("mkdir /bucket");
    fs::create_dir(cluster.path("s3fs")).unwrap();
    let mountpoint = cluster.path("s3fs").canonicalize().unwrap();
    let options = format!("url=http://{},use_path_request_style", cluster.address);
    let mut s3fs = cluster.client("s3fs");
    s3fs.arg("bucket").arg(&mountpoint).args(["-f", "-o", &options]);
    // s3fs 1.90 only recognises these variable names.
    s3fs.env("AWSACCESSKEYID", &cluster.key.id).env("AWSSECRETACCESSKEY", &cluster.key.secret);
    let _mount = MountedDirectory::start_program(&mut s3fs, &mountpoint, Readiness::Answers, SUITE_TOO_LONG);
    passes(&mut cluster.client(beside("s3fs.sh")));
}
