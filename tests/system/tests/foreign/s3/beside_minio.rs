//! Checks that the gateway and MinIO respond alike to the same random requests. The two scripts list the
//! known differences.

use std::process::Command;

use eggs_testkit::{BucketServer, Software};
use eggs_tests::{scratch, seed, sized};

use super::{Cluster, beside, passes};

/// Default seed. New seeds find MinIO's quirks as well as our bugs, so only longer runs use one.
const SEED: u64 = 1;

/// Sets the variables that `minio_variables` of `conftest.py` reads.
pub fn add_minio(python: &mut Command, minio: &BucketServer) {
    for (name, value) in minio.variables(minio.address()) {
        python.env(format!("MINIO_{name}"), value);
    }
}

#[test]
fn random_requests_get_the_same_responses_as_from_minio() {
    let folder = scratch();
    let minio = BucketServer::start(Software::Minio, folder.path());
    let cluster = Cluster::start().with_admin_key();
    let requests = sized("EGGS_TEST_REQUESTS", 200);
    let is_chosen =
        ["EGGS_TEST_SEED", "EGGS_TEST_REQUESTS"].iter().any(|name| std::env::var_os(name).is_some());
    let seed = if is_chosen { seed() } else { SEED };
    println!("EGGS_TEST_SEED={seed} EGGS_TEST_REQUESTS={requests} sends these requests again");
    for script in ["beside_minio.py", "beside_minio_versions.py"] {
        let mut python = cluster.python();
        add_minio(&mut python, &minio);
        passes(python.arg(beside(script)).args([seed.to_string(), requests.to_string()]));
    }
    cluster.ctl.assert_clean();
}
