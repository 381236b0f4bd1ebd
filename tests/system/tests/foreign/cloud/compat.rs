//! Compatibility tests: a 0.3.0 cluster with a bucket as a disk and an export, and the backups that later
//! releases made of the same files. Each archive includes its MinIO data.

use std::path::Path;

use eggs_testkit::{BucketServer, Proxy, Software};
use eggs_tests::{Ctl, TOO_LONG, bytes, checkout, reserve_port, scratch, unpack, until};

use super::Cloud;
use super::encrypted::with_key;

/// The SHA-256 of each stored file. `/direct` was written directly to the bucket, `/copied` is also on the
/// disks, and `/moved` was moved off the disks.
const FILES: [(&str, &str); 7] = [
    ("/direct/small", "c7e20398bfea4b9a858aba3fc93aaa8abd22d76696604660d7144ed3c401bdc7"),
    ("/direct/large", "e5d773a7653ee363f08f33798046df1facb12075883fc29b2187bcce2e3365cd"),
    ("/copied/file", "eedc5ac092fc0ef913b96dbb90840b74c2f168adc04d5f4de932b95c1d6bdbe6"),
    ("/moved/file", "31c275ce64e878f47c9bc0aa9e38cc0d775e5ea61046622a8d7ca8de03bb286a"),
    ("/exported/stays", "f92e1b661edd1a383a702640505d641f4614d60fcd988bf7a9826463fc0dddd3"),
    ("/exported/goes", "d7ff9f2da628d4d45695eb4a7d83a87b3035e299f3092fc40b574619e196d706"),
    ("--at before /direct/large", "b609086a68d3d21e0e51d67bf0c58c00fc8569a10f81c594a3fbfcd878cc9c68"),
];
/// The example key that the backup is encrypted with.
const BACKUP_KEY: &str = "533cebce5ae4a538d34c33dc71b4e315e6923a7bec3af6c2fdc74110a663ab4b";

fn stored(archive: &Path) -> Cloud {
    let folder = scratch();
    unpack(archive, "minio", &folder.path().join("server/data"));
    let server = BucketServer::start(Software::Minio, &folder.path().join("server"));
    Cloud { proxy: Proxy::start(server.address()), server, folder }
}

fn assert_has_files(ctl: &Ctl) {
    for (file, sha256) in FILES {
        let found = ctl.ok(&format!("checksum -a sha256 {file}")).text();
        assert!(found.contains(sha256), "{file}: {found}");
    }
}

#[test]
fn cluster_from_0_3_0_reads_writes_and_exports_to_minio() {
    let archive = checkout().join("tests/compat/0.3.0/bucket.tar.zst");
    let cloud = stored(&archive);
    unpack(&archive, "data", &cloud.path("data"));
    let (up, ctl) = cloud.up_with(&["--disk=s3://cold/p:CLOUD"], &[]);
    assert_has_files(&ctl);
    ctl.ok("verify -r /");
    ctl.ok("fsck --buckets");

    let new = bytes(90_000, 1);
    ctl.run_with(["put", "-", "/direct/new"], &new).ok();
    assert_eq!(ctl.ok("stat --json /direct/new").json()["spans"][0]["class"], "CLOUD");
    assert!(ctl.ok("cat /direct/new").stdout == new);

    ctl.run_with(["put", "-", "/exported/new"], &new).ok();
    ctl.ok("rm /exported/goes");
    until("the export has both changes", TOO_LONG, || {
        (cloud.rclone("lsf -R server:mirror/e").text() == ".eggs-export/\nnew\nstays\n").then_some(())
    });
    for name in ["new", "stays"] {
        let object = cloud.rclone(&format!("cat server:mirror/e/{name}")).code(0);
        assert!(object.stdout == ctl.ok(&format!("cat /exported/{name}")).stdout, "{name}");
    }
    up.stop();
}

#[test]
fn an_encrypted_backup_of_0_4_0_is_restored_from_the_bucket_alone() {
    restore_from_bucket("0.4.0");
}

#[test]
fn an_encrypted_backup_of_0_5_0_is_restored_from_the_bucket_alone() {
    restore_from_bucket("0.5.0");
}

fn restore_from_bucket(release: &str) {
    let cloud = stored(&checkout().join(format!("tests/compat/{release}/backup.tar.zst")));
    let key = with_key(BACKUP_KEY);
    let no_cluster = cloud.ctl(&Ctl::new(reserve_port())).with_variables(&key);
    no_cluster.restore(&["s3://cold/p"], &cloud.path("data"), "--yes").ok();

    let (up, ctl) = cloud.up_with(&["--disk=s3://cold/p:CLOUD"], &key);
    assert_has_files(&ctl);
    let new = bytes(90_000, 1);
    ctl.run_with(["put", "-", "/direct/new"], &new).ok();
    assert!(ctl.ok("cat /direct/new").stdout == new);
    up.stop();
}
