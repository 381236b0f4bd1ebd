//! The gateway and MinIO answer the same random requests alike. `beside_minio.py` lists the differences.

use std::process::Command;

use eggs_testkit::{BucketServer, Software};
use eggs_tests::{scratch, seed, sized};

use super::{Cluster, beside, passes};

/// Sets the variables that `minio_variables` of `conftest.py` reads.
pub fn add_minio(python: &mut Command, minio: &BucketServer) {
    for (name, value) in minio.variables(minio.address()) {
        python.env(format!("MINIO_{name}"), value);
    }
}

#[test]
fn random_requests_get_the_same_answers() {
    let folder = scratch();
    let minio = BucketServer::start(Software::Minio, folder.path());
    let cluster = Cluster::start();
    let requests = sized("EGGS_TEST_REQUESTS", 400);
    let mut python = cluster.python();
    add_minio(&mut python, &minio);
    passes(python.arg(beside("beside_minio.py")).args([seed().to_string(), requests.to_string()]));
    cluster.ctl.assert_clean();
}
