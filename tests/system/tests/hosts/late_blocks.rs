//! Tests of writes while a host is unresponsive: its blocks go elsewhere, and later files do not wait for it
//! (CL-20). The first file's delay is only printed here. The simulation checks it.

use std::collections::BTreeSet;
use std::net::TcpListener;
use std::time::Instant;

use bytes::Bytes;
use eggs_client::{Client, ClusterSecret, CreateOptions, Options, Published, SmallFile};
use eggs_daemon::Secret;
use eggs_proto::{InodeId, flags, pb};
use eggs_tests::{
    Daemons, Hosts, HostsConfig, PARTS, Process, TOO_LONG, bytes, runtime, scratch, seed, until,
};
use rustix::process::Signal;

/// Sizes of a mirrored file and an erasure-coded file.
const SIZES: [usize; 2] = [5000, 200_000];
const FILES: usize = 12;

fn contents(n: usize) -> Vec<u8> {
    bytes(SIZES[n % SIZES.len()], n as u64)
}

async fn one_by_one(client: &Client, prefix: &str) -> Vec<Published> {
    let mut files = Vec::new();
    let mut took = Vec::new();
    for n in 0..FILES {
        let began = Instant::now();
        let mut writer = client.create(format!("/{prefix}-{n}"), &CreateOptions::default()).await.unwrap();
        writer.write(&contents(n)).await.unwrap();
        files.push(writer.finish().await.unwrap());
        took.push(began.elapsed());
    }
    println!("{prefix}: {took:.2?}");
    files
}

async fn put_batch(client: &Client, prefix: &str) -> Vec<Published> {
    let file = |n| SmallFile {
        name: format!("{prefix}-{n}").into(),
        contents: Bytes::from(contents(n)),
        ..SmallFile::default()
    };
    let began = Instant::now();
    let files = client.directory("/").await.unwrap().put_many((0..FILES).map(file).collect()).await;
    println!("{prefix}: {:.2?}", began.elapsed());
    files.into_iter().map(Result::unwrap).collect()
}

async fn blocks(client: &Client, file: InodeId) -> Vec<pb::Block> {
    client.spans(file).await.unwrap().remove(0).blocks.unwrap().blocks
}

/// Reads the files, which must have no block on `away`. Returns how many of them had blocks placed twice. A
/// shard numbers the blocks of a span consecutively, and a block that is placed again gets a new number.
async fn placed_twice(client: &Client, files: &[Published], away: &BTreeSet<u64>) -> usize {
    let mut reader = client.read_many(files.iter().map(|file| file.inode));
    let mut count = 0;
    for (n, file) in files.iter().enumerate() {
        assert!(reader.next().await.unwrap().unwrap().contents.is_some_and(|read| read == contents(n)));
        let blocks = blocks(client, file.inode).await;
        assert!(blocks.iter().all(|block| !away.contains(&block.block_service)));
        count += usize::from(blocks.windows(2).any(|pair| pair[0].block + 1 != pair[1].block));
    }
    count
}

/// Returns the writable disks at `address`.
async fn disks_at(client: &Client, address: &str) -> BTreeSet<u64> {
    let disks = client.cluster_map().await.unwrap().block_services.into_iter();
    disks.filter(|disk| disk.address == address && flags::writable(disk.flags)).map(|disk| disk.id).collect()
}

#[test]
fn frozen_host_delays_one_write_and_is_used_again_later() {
    seed();
    let folder = scratch();
    let runtime = runtime();
    let mut hosts = Hosts::start(folder.path(), HostsConfig::new(3));
    let [writer, batcher] = [(); 2].map(|()| runtime.block_on(hosts.client()));
    let frozen = runtime.block_on(disks_at(&writer, &hosts.address(2, "blockd").to_string()));
    runtime.block_on(one_by_one(&writer, "before"));
    PARTS.into_iter().for_each(|part| hosts.process(2, part).hold());
    runtime.block_on(async {
        let (single, batch) =
            tokio::join!(one_by_one(&writer, "frozen"), put_batch(&batcher, "frozen-batch"));
        assert!(placed_twice(&writer, &single, &frozen).await <= 1);
        placed_twice(&batcher, &batch, &frozen).await;
        assert_eq!(placed_twice(&batcher, &put_batch(&batcher, "next-batch").await, &frozen).await, 0);
    });
    PARTS.into_iter().for_each(|part| hosts.process(2, part).signal(Signal::CONT));
    let mut rounds = 0..;
    until("the host gets blocks again", TOO_LONG, || {
        let file = runtime.block_on(put_batch(&writer, &format!("after-{}", rounds.next()?)))[0].inode;
        runtime
            .block_on(blocks(&writer, file))
            .into_iter()
            .find(|block| frozen.contains(&block.block_service))
    });
}

/// The host still reports to the registry, so the shards keep placing blocks there.
#[test]
fn client_tries_an_unreachable_host_only_once() {
    seed();
    let folder = scratch();
    let runtime = runtime();
    let daemons = Daemons::start(folder.path());
    // This port accepts connections but never replies.
    let deaf = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = deaf.local_addr().unwrap().to_string();
    let _host = Process::spawn("blockd-c", daemons.command("blockd-c").args(["--advertise", &address]));
    let secret = Some(ClusterSecret::new(Secret::load(&daemons.secret()).unwrap().to_bytes()));
    let options = Options { secret, ..Options::new(daemons.shuckle().to_string()) };
    let connect = || runtime.block_on(Client::connect(options.clone())).unwrap();
    let mut rounds = 0..;
    let (client, away) = until("the shards place blocks on the host", TOO_LONG, || {
        let client = connect();
        let away = runtime.block_on(disks_at(&client, &address));
        let files = runtime.block_on(put_batch(&client, &format!("first-{}", rounds.next()?)));
        (away.len() == 4 && runtime.block_on(placed_twice(&client, &files, &away)) > 0)
            .then_some((client, away))
    });
    let other = connect();
    runtime.block_on(async {
        assert_eq!(placed_twice(&other, &one_by_one(&other, "single").await, &away).await, 1);
        let files = put_batch(&client, "next").await;
        assert_eq!(placed_twice(&client, &files, &away).await, 0);

        // A repair avoids the host too, although its failure domain has no block of the span.
        let file = files[0].inode;
        let blocks = vec![blocks(&client, file).await[0].block];
        let repair = pb::PlaceReplacements { file: file.0, indexes: vec![0], blocks, ..Default::default() };
        let only_there = pb::PlaceReplacements { only: away.iter().copied().collect(), ..repair.clone() };
        let placed = client.place_replacements(file.shard(), vec![repair, only_there]).await.unwrap();
        let is_away =
            placed.into_iter().map(|placed| away.contains(&placed.unwrap().blocks[0].block_service));
        assert_eq!(is_away.collect::<Vec<_>>(), [false, true]);
    });
}
