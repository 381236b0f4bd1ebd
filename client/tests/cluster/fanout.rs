//! Tests that a client sends each byte once to a host that takes all blocks of a span (ADR 0095).

use std::fs;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use eggs_client::{Client, CreateOptions, SmallFile};
use eggs_proto::limits::LEVEL_0_6_0;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio_util::task::AbortOnDropHandle;

use crate::{PATIENCE, World, bytes, options};

/// A forwarded port that counts the bytes that clients send through it.
struct CountingPort {
    address: SocketAddr,
    sent: Arc<AtomicUsize>,
    _task: AbortOnDropHandle<()>,
}

impl CountingPort {
    async fn to(server: SocketAddr) -> CountingPort {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let sent = Arc::<AtomicUsize>::default();
        let counter = Arc::clone(&sent);
        let task = tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(forward(client, server, Arc::clone(&counter)));
            }
        });
        CountingPort { address, sent, _task: AbortOnDropHandle::new(task) }
    }

    /// Returns the bytes that were sent since the last call.
    fn take_sent(&self) -> usize {
        self.sent.swap(0, Ordering::Relaxed)
    }
}

async fn forward(mut client: TcpStream, server: SocketAddr, sent: Arc<AtomicUsize>) -> std::io::Result<()> {
    let mut server = TcpStream::connect(server).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let (mut from_client, mut to_client) = client.split();
    let (mut from_server, mut to_server) = server.split();
    let upstream = async {
        let mut buffer = vec![0; 256 << 10];
        while let length @ 1.. = from_client.read(&mut buffer).await? {
            sent.fetch_add(length, Ordering::Relaxed);
            to_server.write_all(&buffer[..length]).await?;
        }
        Ok(())
    };
    tokio::select! {
        ended = upstream => ended,
        ended = tokio::io::copy(&mut from_server, &mut to_client) => ended.map(drop),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn each_byte_is_sent_once_and_survives_the_loss_of_two_disks() {
    let world = World::start().await;
    let upgraded = world.client.wait_for(PATIENCE, |map| (map.level >= LEVEL_0_6_0).then_some(()));
    upgraded.await.unwrap().expect("the cluster switches to its level");
    let port = CountingPort::to(world.cluster.address()).await;
    let client = Client::connect(options(port.address)).await.unwrap();
    let plain = CreateOptions::default();
    let mut files: Vec<(String, Bytes)> = Vec::new();

    // The first files of a size are placed by the shard, and later ones use reserved blocks. The cheapest file
    // counts, because other requests and the retries of a stalled machine only add bytes.
    for (size, count) in [(12 << 10, 14), (100 << 10, 14), (1_100_000, 14), (5_000_000, 2)] {
        let mut sent = Vec::new();
        for seed in 0..count {
            let path = format!("/{size}-{seed}");
            let contents = bytes(size, seed);
            port.take_sent();
            client.put_bytes(&path, contents.clone(), &plain).await.unwrap();
            sent.push(port.take_sent());
            files.push((path, contents));
        }
        for half in sent.chunks(sent.len().div_ceil(2).max(2)) {
            let least = *half.iter().min().unwrap();
            assert!((size..size + size / 10).contains(&least), "files of {size} bytes took {sent:?}");
        }
    }

    let root = client.directory("/").await.unwrap();
    for round in 0.. {
        let file = |n: u32| SmallFile {
            name: format!("batch-{round}-{n}").into(),
            contents: bytes([12 << 10, 100 << 10, 300_001][n as usize % 3], n),
            ..SmallFile::default()
        };
        let batch: Vec<SmallFile> = (0..18).map(file).collect();
        let size: usize = batch.iter().map(|file| file.contents.len()).sum();
        let path = |file: &SmallFile| format!("/{}", String::from_utf8_lossy(&file.name));
        files.extend(batch.iter().map(|file| (path(file), file.contents.clone())));
        port.take_sent();
        assert!(root.put_many(batch).await.iter().all(Result::is_ok));
        let sent = port.take_sent();
        if sent < size + size / 10 {
            break;
        }
        assert!(round < 3, "a batch of {size} bytes took {sent}");
    }

    for disk in &world.disks()[..2] {
        fs::remove_dir_all(disk).unwrap();
    }
    for (path, contents) in files {
        let read = world.client.open(&path).await.unwrap().read_all(u64::MAX).await.unwrap();
        assert!(read == contents, "{path}");
    }
    client.close().await;
    world.stop().await;
}
