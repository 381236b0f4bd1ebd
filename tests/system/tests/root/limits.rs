//! Tests that memory use under load is bounded. More data arrives than the slow disks can take, and requests
//! that do not fit are told to retry later.
//!
//! A slow disk is a file system that is stalled most of the time ([`SlowDisk`]). The page cache does not help
//! there, so a block service holds all accepted data in its own memory.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use eggs_blockd_core::Identity;
use eggs_client::{Client, CreateOptions, Directory, Options, Replace, SmallFile};
use eggs_proto::limits::PROTOCOL_VERSION;
use eggs_proto::pb;
use eggs_tests::{
    Connection, Daemons, MemoryCgroup, Process, SlowDisk, TOO_LONG, bytes, forget_peak, get, grpc_message,
    listening_address, peak_bytes, program, rng, runtime, scratch, seed, stored_blocks, until,
};
use prost::Message as _;
use rand::RngExt as _;

const MIB: u64 = 1 << 20;
const HOSTS: [&str; 2] = ["blockd-a", "blockd-b"];
/// Number of concurrent writers of large and small files. Two writers share a client, which gives 32
/// connections to each host.
const WRITERS: usize = 64;
const WRITERS_PER_CLIENT: usize = 2;
const READERS: usize = 8;
const LARGE_BYTES: usize = 16 << 20;
/// Number of small files per writer. Each is stored in three mirrored blocks.
const SMALL_FILES: usize = 256;
const SMALL_BYTES: usize = 16 << 10;

/// The memory limit that `blockd/src/limits.rs` gives for four disks and this number of clients.
const HOST_BYTES_MAX: u64 = {
    let clients = (WRITERS / WRITERS_PER_CLIENT + READERS + 1) as u64;
    let connections = clients * 8 * MIB;
    let writes = 4 * 32 * (2 + 2) * MIB;
    let reads = READERS as u64 * 4 * ((2 + 2) * MIB / 2 + 2 * MIB);
    let batches = 2 * 128 * MIB;
    let received = 32 * 4 * MIB;
    let rest = 64 * MIB;
    // Allow a quarter more for memory that the allocator has not returned.
    (connections + writes + reads + batches + received + rest) / 4 * 5
};

/// A writer fills one span of 64 MiB while it sends two others, because the cluster has two block services
/// (ADR 0087). Each span has 32 MiB of parity. The rest is for the requests in flight, and for the code of a
/// development build, which has 60 MiB.
const WRITER_BYTES_MAX: u64 = (3 * (64 + 32) + 64 + 64) * MIB;
/// A reader's buffers as `docs/internals/memory.md` states them, plus the program and the allocator's
/// overhead.
const READER_BYTES_MAX: u64 = {
    // A reader that keeps waiting widens its read-ahead to 24 MiB for each block service (ADR 0087).
    let read_ahead = HOSTS.len() as u64 * 24 * MIB;
    let segment_in_use = 8 * MIB;
    // The reader fetches parity when a block is late, and holds a second copy while it decodes.
    let buffers = (read_ahead + segment_in_use) * 3 / 2 * 2;
    let program = 64 * MIB;
    // The allocator returns freed pages to the kernel with a delay, so allow a quarter more.
    (buffers + program) / 4 * 5
};

/// Starts daemons whose disks are all on one slow file system.
fn on_slow_disks(root: &Path) -> (SlowDisk, Daemons) {
    let mount = root.join("slow");
    let disk = SlowDisk::mount(&mount, 8 << 30);
    let cluster = root.join("cluster");
    std::fs::create_dir(&cluster).unwrap();
    for host in HOSTS {
        std::fs::create_dir(mount.join(host)).unwrap();
        std::os::unix::fs::symlink(mount.join(host), cluster.join(host)).unwrap();
    }
    (disk, Daemons::start(&cluster))
}

/// Returns how many times a host has replied `Busy`.
fn busy(daemons: &Daemons, host: &str) -> u64 {
    let page = get(daemons.address(host), "/metrics").body;
    let lines =
        page.lines().filter(|line| line.starts_with("eggs_block_errors_total") && line.contains("Busy"));
    lines.filter_map(|line| line.rsplit(' ').next()?.parse::<u64>().ok()).sum()
}

async fn client(shuckle: &str) -> Client {
    Client::connect(Options::new(shuckle)).await.unwrap()
}

fn small_files(random: &Bytes, writer: usize) -> Vec<SmallFile> {
    let file = |n: usize| SmallFile {
        name: format!("{writer}-small-{n}").into(),
        contents: random.slice((writer + n) * 4096..(writer + n) * 4096 + SMALL_BYTES),
        attributes: None,
        replace: Replace::Refuse,
    };
    (0..SMALL_FILES).map(file).collect()
}

fn large_file(random: &Bytes, writer: usize) -> Bytes {
    random.slice(writer * 4096..writer * 4096 + LARGE_BYTES)
}

async fn write(client: &Client, random: &Bytes, writer: usize) {
    let directory: Directory = client.directory("/").await.unwrap();
    let options = CreateOptions::default();
    let large = directory.put_bytes(format!("{writer}-large"), large_file(random, writer), &options);
    let (large, small) = tokio::join!(large, directory.put_many(small_files(random, writer)));
    large.unwrap();
    for file in small {
        file.unwrap();
    }
}

async fn check(client: &Client, random: &Bytes, writer: usize) {
    let large = client.open(format!("/{writer}-large")).await.unwrap();
    assert!(large.read_all(LARGE_BYTES as u64).await.unwrap() == large_file(random, writer), "{writer}");
    let small = small_files(random, writer);
    let paths: Vec<String> =
        small.iter().map(|file| format!("/{}", String::from_utf8_lossy(&file.name))).collect();
    let mut read = client.read_paths(&paths).await;
    for file in small {
        let found = read.next().await.unwrap().unwrap();
        assert!(found.contents.as_ref() == Some(&file.contents), "{:?}", file.name);
    }
}

#[test]
fn block_service_memory_is_bounded_with_slow_disks() {
    seed();
    let folder = scratch();
    let (mut disk, mut daemons) = on_slow_disks(folder.path());
    let shuckle = daemons.shuckle().to_string();
    let random = Bytes::from(bytes(LARGE_BYTES + (WRITERS + SMALL_FILES) * 4096, 1));
    let hosts = HOSTS.map(|host| daemons.process(host).id());
    let before = hosts.map(|host| peak_bytes(host).unwrap());
    hosts.into_iter().for_each(forget_peak);
    runtime().block_on(async {
        let first = client(&shuckle).await;
        first.put_bytes("/read", large_file(&random, 0), &CreateOptions::default()).await.unwrap();
        disk.slow_down("0.5", "0.05");
        let began = Instant::now();
        let over = Arc::new(AtomicBool::new(false));
        let reads = Arc::new(AtomicU64::new(0));
        let mut readers = tokio::task::JoinSet::new();
        for reader in 0..READERS {
            let client = client(&shuckle).await;
            let random = random.clone();
            let over = Arc::clone(&over);
            let reads = Arc::clone(&reads);
            let mut rng = rng(&format!("reader {reader}"));
            readers.spawn(async move {
                let file = client.open("/read").await.unwrap();
                while !over.load(Ordering::Relaxed) {
                    let at = rng.random_range(0..LARGE_BYTES - (1 << 20));
                    let read = file.read_at(at as u64, 1 << 20).await.unwrap();
                    assert!(read == random[at..at + (1 << 20)], "at {at}");
                    reads.fetch_add(1, Ordering::Relaxed);
                }
            });
        }
        let mut writers = tokio::task::JoinSet::new();
        let mut clients = Vec::new();
        for writer in 0..WRITERS {
            if writer % WRITERS_PER_CLIENT == 0 {
                clients.push(client(&shuckle).await);
            }
            let client = clients[writer / WRITERS_PER_CLIENT].clone();
            let random = random.clone();
            writers.spawn(async move { write(&client, &random, writer).await });
        }
        let mut written = 0;
        while let Some(writer) = tokio::time::timeout(3 * TOO_LONG, writers.join_next()).await.unwrap() {
            writer.unwrap();
            written += 1;
            if written == WRITERS / 2 {
                println!("half after {:?}", began.elapsed());
            }
        }
        println!("written after {:?}", began.elapsed());
        over.store(true, Ordering::Relaxed);
        while let Some(reader) = readers.join_next().await {
            reader.unwrap();
        }
        disk.speed_up();
        let peaks = hosts.map(|host| peak_bytes(host).unwrap());
        let told = HOSTS.map(|host| busy(&daemons, host));
        println!(
            "before {:?} MiB, peaks {:?} MiB, told to come back {told:?}, reads {}",
            before.map(|bytes| bytes / MIB),
            peaks.map(|bytes| bytes / MIB),
            reads.load(Ordering::Relaxed)
        );
        assert!(peaks.into_iter().all(|peak| peak <= HOST_BYTES_MAX), "at most {} MiB", HOST_BYTES_MAX / MIB);
        assert!(told.into_iter().sum::<u64>() > 0, "nobody was told to come back");
        for writer in 0..WRITERS {
            check(&first, &random, writer).await;
        }
        println!("checked after {:?}", began.elapsed());
    });
    daemons.ctl().assert_clean();
}

/// Requests each block of a disk more times than any disk has read slots, and never reads the replies.
fn stall_readers(service: SocketAddr, disk: &Path) -> Connection {
    let identity = Identity::decode(&std::fs::read(disk.join("identity")).unwrap()).unwrap();
    let cluster_id = identity.cluster.0.to_vec().into();
    let header = Some(pb::RequestHeader { version: PROTOCOL_VERSION, cluster_id, ..Default::default() });
    let mut connection = Connection::open(service);
    for block in stored_blocks(disk) {
        let request = pb::FetchBlockRequest {
            header: header.clone(),
            block_service: identity.service.0,
            block: block.id,
            offset: 0,
            length: block.size,
        };
        for _ in 0..40 {
            connection.post("/eggs.v1.BlockService/Fetch", &grpc_message(&request.encode_to_vec())).unwrap();
        }
    }
    connection
}

#[test]
fn a_block_service_with_stalled_readers_fits_into_a_small_cgroup() {
    const LIMIT_BYTES: u64 = 256 * MIB;
    let folder = scratch();
    let mut daemons = Daemons::start(folder.path());
    let cgroup = MemoryCgroup::new(LIMIT_BYTES);
    let host = HOSTS[0];
    daemons.stop(host);
    let mut service = Process::spawn(host, cgroup.confine(&mut daemons.command(host)));
    service.wait_for("its address", TOO_LONG, listening_address);
    daemons.wait_until_healthy();
    let random = Bytes::from(bytes(2 * LARGE_BYTES, 1));
    daemons.ctl().run_with(["put", "-", "/read"], &random).ok();

    let stalled = [0, 1, 2, 3].map(|disk| stall_readers(daemons.address(host), &daemons.disk(host, disk)));
    until("a reader that is told to come back", TOO_LONG, || (busy(&daemons, host) > 0).then_some(()));
    let shuckle = daemons.shuckle().to_string();
    runtime().block_on(async {
        let client = client(&shuckle).await;
        tokio::join!(write(&client, &random, 0), write(&client, &random, 1));
        drop(stalled);
        tokio::join!(check(&client, &random, 0), check(&client, &random, 1));
    });
    let peak = peak_bytes(service.id()).expect("a running block service");
    println!("the block service took {} MiB", peak / MIB);
    assert!(peak < LIMIT_BYTES);
    service.stop();
}

/// Runs a command, which must succeed, and returns its peak memory use.
fn peak_of(arguments: &[&str], shuckle: &str) -> u64 {
    let mut command = program("eggsctl");
    let mut process = Process::spawn("eggsctl", command.env("EGGS_SHUCKLE", shuckle).args(arguments));
    let mut peak = 0;
    let began = Instant::now();
    while let Some(bytes) = peak_bytes(process.id()) {
        peak = peak.max(bytes);
        assert!(began.elapsed() < TOO_LONG, "{arguments:?}");
        std::thread::sleep(Duration::from_millis(5));
    }
    let status = process.wait(TOO_LONG);
    assert!(status.success(), "{arguments:?}: {}", process.said());
    peak
}

#[test]
fn client_memory_is_bounded_with_slow_disks() {
    let folder = scratch();
    let (mut disk, daemons) = on_slow_disks(folder.path());
    let shuckle = daemons.shuckle().to_string();
    let local = folder.path().join("local");
    let back = folder.path().join("back");
    std::fs::write(&local, bytes(512 << 20, 1)).unwrap();
    disk.slow_down("0.2", "0.05");
    let began = Instant::now();
    let written = peak_of(&["put", local.to_str().unwrap(), "/file"], &shuckle);
    let took = began.elapsed();
    let read = peak_of(&["get", "/file", back.to_str().unwrap()], &shuckle);
    println!("written {} MiB in {took:?}, read {} MiB {:?}", written / MIB, read / MIB, began.elapsed());
    disk.speed_up();
    assert!(written <= WRITER_BYTES_MAX, "at most {} MiB", WRITER_BYTES_MAX / MIB);
    assert!(read <= READER_BYTES_MAX, "at most {} MiB", READER_BYTES_MAX / MIB);
    assert!(std::fs::read(&local).unwrap() == std::fs::read(&back).unwrap());
}
