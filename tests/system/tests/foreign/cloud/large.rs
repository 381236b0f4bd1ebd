//! Tests that an export and the collector process a few changes in a large directory without listing all of
//! it (SH-28, GC-16).

use eggs_client::{Client, ListOptions, Replace, SmallFile};
use eggs_proto::limits::INDEXED_ENTRIES_MIN;
use eggs_testkit::Software;
use eggs_tests::{TOO_LONG, metric, runtime, until};

use super::Cloud;
use super::export::until_complete;
use super::tiers::put;

/// Number of files. With two versions of each, the directory is large enough to have an index.
const FILES: u64 = INDEXED_ENTRIES_MIN / 2 + 50;
/// Number of attempts. The first passes list everything, until the index reaches back far enough.
const TRIES: usize = 8;

async fn fill(client: &Client, contents: &'static str) {
    let file = |n| SmallFile {
        name: format!("f{n}").into(),
        contents: contents.into(),
        replace: Replace::File,
        ..SmallFile::default()
    };
    let directory = client.directory("/data").await.unwrap();
    assert!(directory.put_many((0..FILES).map(file).collect()).await.iter().all(Result::is_ok));
}

/// Counts the dead entries whose names start with `prefix`.
async fn deaths(client: &Client, prefix: &'static str) -> u64 {
    let directory = client.resolve("/data").await.unwrap();
    let options = ListOptions { dead: true, prefix: prefix.into(), ..ListOptions::default() };
    client.list_inode(directory, options).all().await.unwrap().len() as u64
}

#[test]
fn an_export_and_the_collector_read_only_what_has_changed() {
    let cloud = Cloud::start(Software::Minio);
    let runtime = runtime();
    let (up, ctl) = cloud.up_with(&[], &[]);
    let client = runtime.block_on(up.client());
    let dead = |prefix| runtime.block_on(deaths(&client, prefix));
    let listed = || metric(up.address(), "eggs_shard_listed_entries_total", "") as u64;
    ctl.ok("mkdir /data");
    ctl.ok("policy set /data keep=0s --now");
    runtime.block_on(fill(&client, "old"));
    let at = ctl.ok("snapshot create --json before /data").json()["at_ns"].as_u64().unwrap();
    runtime.block_on(fill(&client, "new"));
    ctl.ok("export add /data s3://eggs/mirror");
    until_complete(&ctl);
    assert!(listed() >= FILES);

    let mut expected = (0..FILES).map(|n| format!("f{n}")).collect::<Vec<_>>();
    let is_cheap = (1..=TRIES).any(|n| {
        let before = listed();
        put(&ctl, "/data/f0", format!("try {n}").as_bytes());
        put(&ctl, "/data/temporary", b"moved");
        ctl.ok(&format!("mv /data/temporary /data/moved-{n}"));
        ctl.ok(&format!("rm /data/f{n}"));
        expected.retain(|name| *name != format!("f{n}"));
        expected.push(format!("moved-{n}"));
        until_complete(&ctl);
        assert_eq!(cloud.rclone("cat :mirror/f0").text(), format!("try {n}"));
        until("the old name is collected", TOO_LONG, || (dead("temporary") == 0).then_some(()));
        listed() - before < FILES
    });
    assert!(is_cheap, "the whole directory was listed after each change");
    expected.sort();
    assert_eq!(cloud.keys("mirror"), expected);

    let in_snapshot = ctl.ok(&format!("ls --json /data --at {at}")).json();
    assert_eq!(in_snapshot.as_array().unwrap().len() as u64, FILES);
    assert_eq!(ctl.ok(&format!("cat /data/f1 --at {at}")).text(), "old");
    ctl.ok("snapshot rm before /data");
    // Recently read files are kept alive for an hour.
    until("its files are collected", TOO_LONG, || (dead("f") <= 2 * TRIES as u64 + 1).then_some(()));
    ctl.assert_clean();
    up.stop();
}
