//! Tests of short files that are written to places reserved in advance (CL-21).

use std::time::{Duration, Instant};

use eggs_client::{Client, CreateOptions, Refusal, Replace};
use eggs_proto::{InodeId, flags};
use futures_util::FutureExt as _;

use crate::{PATIENCE, World, bytes, kind};

const SIZES: [usize; 3] = [5000, 50_000, 300_000];

fn count(client: &Client, kind: &str) -> u64 {
    client.metrics().requests.iter().find(|requests| requests.kind == kind).unwrap().count
}

/// Writes files until a file takes only a single write to the shard.
async fn warm_up(client: &Client, size: usize) {
    let options = CreateOptions { replace: Replace::File, ..CreateOptions::default() };
    let began = Instant::now();
    loop {
        let before = count(client, "shard_write");
        client.put_bytes("/warm", bytes(size, 0), &options).await.unwrap();
        if count(client, "shard_write") == before + 1 {
            return;
        }
        assert!(began.elapsed() < PATIENCE, "no places are reserved");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn short_file_needs_one_block_call_and_one_shard_write() {
    const FILES: u32 = 30;
    let world = World::start().await;
    let client = &world.client;
    let plain = CreateOptions::default();
    client.put_bytes("/first", bytes(5000, 0), &plain).await.unwrap();
    assert_eq!(count(client, "block_write"), 1);
    for size in SIZES {
        warm_up(client, size).await;
        let writes = count(client, "shard_write");
        let calls = count(client, "block_write");
        for n in 0..FILES {
            client.put_bytes(format!("/{size}-{n}"), bytes(size, n), &plain).await.unwrap();
        }
        // Some of the requests are reservations, and a stall of the machine makes a few files take the
        // regular path.
        let writes = count(client, "shard_write") - writes;
        let calls = count(client, "block_write") - calls;
        assert!(writes < u64::from(2 * FILES - 5), "{writes} writes for files of {size} bytes");
        assert!(calls < u64::from(FILES + 5), "{calls} calls for files of {size} bytes");
        for n in 0..FILES {
            let file = client.open(format!("/{size}-{n}")).await.unwrap();
            assert_eq!(file.read_all(u64::MAX).await.unwrap(), bytes(size, n));
        }
    }
    assert_eq!(client.eden_files(1).await.unwrap(), []);
    let report = client.fsck(|_| {}).await.unwrap();
    assert!(report.findings.is_empty(), "{:?}", report.findings);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn file_of_a_few_mib_needs_one_shard_write_on_a_single_host() {
    const SIZE: usize = 3 << 20;
    let world = World::start().await;
    warm_up(&world.client, SIZE).await;
    let file = world.client.open("/warm").await.unwrap();
    assert!(file.read_all(u64::MAX).await.unwrap() == bytes(SIZE, 0));
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn writer_survives_rejected_name_and_unwritable_reserved_disk() {
    let world = World::start().await;
    let client = &world.client;
    let plain = CreateOptions::default();
    warm_up(client, 5000).await;
    let mut writer = client.create("/taken", &plain).await.unwrap();
    let first = client.put_bytes("/taken", bytes(5000, 1), &plain).await.unwrap();
    writer.write(&bytes(5000, 2)).await.unwrap();
    assert_eq!(kind(writer.publish_as(Replace::Refuse, InodeId::NULL).await), Refusal::Exists);
    writer.publish(first.inode).await.unwrap();
    assert_eq!(client.open("/taken").await.unwrap().read_all(u64::MAX).await.unwrap(), bytes(5000, 2));

    // For a few seconds, the writer's cluster map is older than the shard's.
    let admin = world.cluster.client().connect().await.unwrap();
    let disk = admin.cluster_map().await.unwrap().block_services[0].id;
    admin.set_flags(&[disk], flags::NO_WRITE, 0).await.unwrap();
    for n in 0..40 {
        client.put_bytes(format!("/{n}"), bytes(5000, n), &plain).await.unwrap();
        assert_eq!(
            client.open(format!("/{n}")).await.unwrap().read_all(u64::MAX).await.unwrap(),
            bytes(5000, n)
        );
    }
    let report = client.fsck(|_| {}).await.unwrap();
    assert!(report.findings.is_empty(), "{:?}", report.findings);
    world.stop().await;
}

/// Dropping a publish future loses the reply to the request that it has sent. Each iteration drops the future
/// one step later.
#[tokio::test(flavor = "multi_thread")]
async fn writer_publishes_once_despite_lost_reply() {
    let world = World::start().await;
    let client = &world.client;
    let plain = CreateOptions::default();
    let other = world.cluster.client().connect().await.unwrap();
    let began = Instant::now();
    for (n, steps) in (0..).zip((1..=8).cycle()) {
        assert!(began.elapsed() < PATIENCE, "no answer to LinkEden was lost");
        warm_up(client, 5000).await;
        let path = format!("/{n}");
        let mut writer = client.create(&path, &plain).await.unwrap();
        writer.write(&bytes(5000, n)).await.unwrap();
        let mut publishing = writer.publish_as(Replace::Refuse, InodeId::NULL);
        let mut has_ended = false;
        let mut is_reserved = true;
        for _ in 0..steps {
            has_ended = has_ended || (&mut publishing).now_or_never().is_some();
            tokio::time::sleep(Duration::from_millis(30)).await;
            is_reserved &= other.eden_files(1).await.unwrap().iter().all(|file| file.expired);
        }
        drop(publishing);
        if has_ended || !is_reserved || writer.has_failed() {
            continue;
        }
        let linked = other.stat(&path).await.ok();
        let published = writer.publish_as(Replace::Refuse, InodeId::NULL).await.unwrap();
        assert_eq!(other.stat(&path).await.unwrap().inode, published.inode);
        assert_eq!(other.open(&path).await.unwrap().read_all(u64::MAX).await.unwrap(), bytes(5000, n));
        if let Some(linked) = linked {
            assert_eq!(linked.inode, published.inode);
            break;
        }
    }
    let report = client.fsck(|_| {}).await.unwrap();
    assert!(report.findings.is_empty(), "{:?}", report.findings);
    world.stop().await;
}
