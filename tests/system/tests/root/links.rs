//! Tests of hosts whose network links are the bottleneck (ADR 0087).

use std::sync::Arc;
use std::time::{Duration, Instant};

use eggs_client::{Client, CreateOptions};
use eggs_proto::{InodeId, pb};
use eggs_tests::{Hosts, HostsConfig, Network, TOO_LONG, bytes, runtime, scratch, until_upgraded};
use rustix::process::Signal;

const HOSTS: usize = 4;
const MBIT: f64 = 8.0;
const LAST: usize = HOSTS - 1;

#[test]
fn saturated_links_avoid_duplicate_reads_and_slow_host_is_skipped() {
    let folder = scratch();
    let network = Arc::new(Network::new(HOSTS));
    let config = HostsConfig { network: Some(Arc::clone(&network)), replicas: 3, ..HostsConfig::new(HOSTS) };
    let mut hosts = Hosts::start(folder.path(), config);
    network.on_client(|| {
        hosts.ctl().ok("mkdir /short");
        hosts.ctl().ok("policy set /short span=1M:4+2");
        runtime().block_on(async {
            let client = hosts.client().await;
            until_upgraded(&client).await;
            let contents = bytes(12 << 20, 1);
            write_many_spans(&client, &contents).await;
            client.make("/file").file(contents.clone()).await.unwrap();
            (0..HOSTS).for_each(|host| network.limit(host, "eth0", MBIT));

            // Each block takes seconds.
            let before = network.received(None);
            assert!(read(&client, "/file").await == contents);
            let fetched = (network.received(None) - before) as f64 / contents.len() as f64;
            assert!(fetched < 1.25, "{fetched} bytes for each");

            // The hung block service's host stays reachable, so only a hedge can end the wait for it.
            let hung = host_of_block(&client, &hosts, client.stat("/file").await.unwrap().inode).await[0];
            let client = hosts.client().await;
            hosts.process(hung, "blockd").hold();
            assert!(read(&client, "/file").await == contents);
            assert!(client.metrics().hedges > 0);
            hosts.process(hung, "blockd").signal(Signal::CONT);
        });
        (0..HOSTS).for_each(|host| network.limit(host, "eth0", 10.0 * MBIT));
        hosts.wait_until_whole();
        runtime().block_on(async {
            let client = hosts.client().await;
            // On a busy machine, a host could fall behind while its connection opens.
            client.block_stats().await.unwrap();
            network.limit(LAST, "eth0", MBIT / 8.0);
            let contents = bytes(16 << 20, 2);
            let file = client.make("/other").file(contents.clone()).await.unwrap().inode;
            network.limit(LAST, "eth0", 10.0 * MBIT);
            let mut places = host_of_block(&client, &hosts, file).await;
            places.sort_unstable();
            assert_eq!(places, [0, 0, 1, 1, 2, 2]);
            assert!(read(&client, "/other").await == contents);
        });
        hosts.ctl().assert_clean();
    });
}

#[test]
fn three_hosts_write_around_a_slow_one_and_add_the_missing_blocks_later() {
    let folder = scratch();
    let network = Arc::new(Network::new(3));
    let config = HostsConfig { network: Some(Arc::clone(&network)), ..HostsConfig::new(3) };
    let mut hosts = Hosts::start(folder.path(), config);
    network.on_client(|| {
        runtime().block_on(async {
            let client = hosts.client().await;
            until_upgraded(&client).await;
            // On a busy machine, a host could fall behind while its connection opens.
            client.block_stats().await.unwrap();
            network.limit(2, "eth0", MBIT / 8.0);
            let contents = bytes(16 << 20, 3);
            let file = client.make("/file").file(contents.clone()).await.unwrap().inode;
            let mut places = host_of_block(&client, &hosts, file).await;
            places.sort_unstable();
            assert_eq!(places, [0, 0, 1, 1]);
            assert_eq!(client.spans(file).await.unwrap()[0].blocks.as_ref().unwrap().parity, 2);
            assert!(read(&client, "/file").await == contents);

            network.limit(2, "eth0", 100.0 * MBIT);
            hosts.launch(0, "janitor");
            let began = Instant::now();
            while host_of_block(&client, &hosts, file).await.len() < 6 {
                assert!(began.elapsed() < TOO_LONG, "the span is still narrow");
                tokio::time::sleep(Duration::from_millis(200)).await;
            }
            assert!(read(&client, "/file").await == contents);
        });
        hosts.ctl().assert_clean();
    });
}

#[test]
fn sequential_small_file_writer_stops_using_a_slow_host() {
    let folder = scratch();
    let network = Arc::new(Network::new(HOSTS));
    let config = HostsConfig { network: Some(Arc::clone(&network)), replicas: 3, ..HostsConfig::new(HOSTS) };
    let hosts = Hosts::start(folder.path(), config);
    network.on_client(|| {
        runtime().block_on(async {
            let client = hosts.client().await;
            until_upgraded(&client).await;
            network.limit(LAST, "eth0", MBIT / 2.0);
            let began = Instant::now();
            let mut without = 0;
            for number in 0.. {
                let path = format!("/{number}");
                let contents = bytes(600 << 10, number);
                let file = client.make(&path).file(contents.clone()).await.unwrap().inode;
                let has_left = !host_of_block(&client, &hosts, file).await.contains(&LAST);
                without = if has_left { without + 1 } else { 0 };
                if without == 20 {
                    return assert!(read(&client, &path).await == contents);
                }
                assert!(began.elapsed() < TOO_LONG, "file {number} is still on the slow host");
            }
        });
        network.limit(LAST, "eth0", 100.0 * MBIT);
        hosts.ctl().assert_clean();
    });
}

/// Writes a file whose spans are attached to it during a pause, around an all-zero span, and at the end.
async fn write_many_spans(client: &Client, contents: &[u8]) {
    let contents = [&contents[..6 << 20], &vec![0; 1 << 20], &contents[..3_500_000]].concat();
    let mut writer = client.create("/short/file", &CreateOptions::default()).await.unwrap();
    for part in contents.chunks(4_500_000) {
        writer.write(part).await.unwrap();
        tokio::time::sleep(Duration::from_millis(1500)).await;
    }
    let file = writer.finish().await.unwrap().inode;
    assert_eq!(client.spans(file).await.unwrap().len(), 11);
    assert!(read(client, "/short/file").await == contents);
}

async fn read(client: &Client, path: &str) -> Vec<u8> {
    client.open(path).await.unwrap().read_all(u64::MAX).await.unwrap().to_vec()
}

/// Returns the host of each block in a file's first span.
async fn host_of_block(client: &Client, hosts: &Hosts, file: InodeId) -> Vec<usize> {
    let disks = client.cluster_map().await.unwrap().block_services;
    let host = |block: &pb::Block| {
        let disk = disks.iter().find(|disk| disk.id == block.block_service).unwrap();
        (0..HOSTS).find(|&host| hosts.name(host) == disk.host).unwrap()
    };
    client.spans(file).await.unwrap()[0].all_blocks().map(host).collect()
}
