//! The examples of the manual that need `curl`, `aws` or a bucket.

use std::collections::BTreeMap;

use eggs_testkit::{BucketServer, Software};
use eggs_tests::manual::Reader;
use eggs_tests::{TOO_LONG, reserve_port, run, scratch};

#[test]
fn commands_in_the_cache_guide_work() {
    Reader::default().follow("docs/use/cache.md");
}

fn reader_with_aws() -> Reader {
    let mut reader = Reader::default();
    // Old versions of `aws` ignore the endpoint. A nonexistent proxy makes them fail instead of contacting
    // Amazon.
    reader.set("HTTPS_PROXY", format!("http://{}", reserve_port()));
    reader
}

#[test]
fn commands_in_the_s3_guide_work() {
    reader_with_aws().follow("docs/use/s3.md");
}

#[test]
fn commands_in_the_s3_versions_guide_work() {
    reader_with_aws().follow("docs/use/s3-versions.md");
}

#[test]
fn commands_in_the_s3_browsers_guide_work() {
    reader_with_aws().follow("docs/use/s3-browsers.md");
}

#[test]
fn commands_in_the_minio_migration_guide_work() {
    let directory = scratch();
    let server = BucketServer::start(Software::Minio, directory.path());
    let mut upload = server.rclone();
    upload.args(["rcat", &BucketServer::remote("hello")]);
    let uploaded = run(&mut upload, b"hello\n", TOO_LONG);
    assert_eq!(uploaded.code, Some(0), "{}", uploaded.stderr);

    let variables = BTreeMap::from_iter(server.variables(server.address()));
    let mut reader = reader_with_aws();
    reader.set("MINIO", format!("http://{}", server.address()));
    reader.set("MINIO_ROOT_USER", &variables["AWS_ACCESS_KEY_ID"]);
    reader.set("MINIO_ROOT_PASSWORD", BucketServer::SECRET);
    reader.follow("docs/start/from-minio.md");
}

#[test]
fn commands_in_the_cloud_guide_work() {
    let directory = scratch();
    let server = BucketServer::start(Software::Minio, directory.path());
    let mut reader = Reader::default();
    reader.set("BUCKET", format!("s3://{}", BucketServer::BUCKET));
    reader.set("AWS_ENDPOINT_URL", format!("http://{}", server.address()));
    for (name, value) in server.variables(server.address()) {
        reader.set(name, value);
    }
    reader.follow("docs/use/cloud.md");
}
