//! boto3, DuckDB and Delta Lake. The tests themselves are in the Python files that are named here.

use eggs_tests::{MountedDirectory, reserve_port};

use super::{Cluster, beside, passes};

fn run_tests(cluster: &Cluster, file: &str) {
    let mut pytest = cluster.pytest();
    passes(pytest.arg(beside(file)));
    cluster.ctl.assert_clean();
}

#[test]
fn boto3_works_with_signed_bodies() {
    run_tests(&Cluster::start(), "objects.py");
}

/// Over TLS, boto3 sends bodies in chunks and their checksums in trailers.
#[test]
fn boto3_works_over_tls() {
    const CERTIFICATE: &str = "req -x509 -newkey rsa:2048 -nodes -subj /CN=eggs -addext subjectAltName=IP:127.0.0.1 \
                               -addext basicConstraints=CA:FALSE -keyout key.pem -out certificate.pem";
    let cluster = Cluster::start();
    let address = reserve_port();
    let mut openssl = cluster.client("openssl");
    let mut pytest = cluster.pytest();
    passes(openssl.args(CERTIFICATE.split(' ')));
    let _gateway = cluster.gateway(address, &["--tls-certificate=certificate.pem", "--tls-key=key.pem"]);
    pytest.env("AWS_ENDPOINT_URL", format!("https://{address}"));
    pytest.envs(["AWS_CA_BUNDLE", "REQUESTS_CA_BUNDLE"].map(|name| (name, cluster.path("certificate.pem"))));
    passes(pytest.arg(beside("objects.py")));
}

#[test]
fn access_key_has_the_permissions_of_its_user() {
    run_tests(&Cluster::start(), "rights.py");
}

#[test]
fn objects_have_versions() {
    run_tests(&Cluster::start(), "versioning.py");
}

#[test]
fn lifecycle_rules_map_to_policies() {
    run_tests(&Cluster::start_with(&["--tier-interval=200ms"], &[]), "lifecycle.py");
}

#[test]
fn objects_and_files_in_a_mount_show_the_same_data() {
    let cluster = Cluster::start();
    let mount = MountedDirectory::start_by(&cluster.ctl, &cluster.path("mount"), "/", &[]);
    passes(cluster.pytest().args(["files.py", "replacements.py", "object_lock.py"].map(beside)));
    cluster.ctl.assert_clean();
    mount.stop();
}

#[test]
fn objects_and_files_have_the_same_dates_folders_and_links() {
    let cluster = Cluster::start();
    let mount = MountedDirectory::start_by(&cluster.ctl, &cluster.path("mount"), "/", &[]);
    passes(cluster.pytest().arg(beside("same_files.py")));
    cluster.ctl.assert_clean();
    mount.stop();
}

#[test]
fn version_listings_work_with_boto3_rclone_and_s3fs() {
    let s3fs = std::env::var_os("EGGS_TEST_S3FS_PYTHON").expect("EGGS_TEST_S3FS_PYTHON names a Python");
    let cluster = Cluster::start().with_admin_key();
    let mount = MountedDirectory::start_by(&cluster.ctl, &cluster.path("mount"), "/", &[]);
    passes(cluster.pytest().env("EGGS_TEST_S3FS_PYTHON", s3fs).arg(beside("version_lists.py")));
    cluster.ctl.assert_clean();
    mount.stop();
}

#[test]
fn duckdb_and_delta_lake_can_store_tables() {
    run_tests(&Cluster::start(), "tables.py");
}
