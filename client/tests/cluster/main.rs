//! Tests of the client library against a whole cluster that runs in this process.

mod fanout;
mod large;
mod leaders;
mod metrics;
mod new_entry;
mod past;
mod pieces;
mod promised;
mod reserved;
mod resume;

use std::fs;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use eggs_client::{
    AttributeChanges, Client, ClientError, CreateOptions, ListOptions, Options, Policies, PolicyKind,
    Refusal, Replace, SmallFile,
};
use eggs_embedded::{Cluster, Config, JanitorSettings};
use eggs_proto::Time;
use eggs_proto::pb::{SpanPolicy, SpanRule};
use tempfile::TempDir;

eggs_testkit::isolate_process!();

/// Timeout after which a hanging test fails.
const PATIENCE: Duration = Duration::from_secs(60);

struct World {
    cluster: Cluster,
    client: Client,
    directory: TempDir,
}

fn config(data: &Path, port: u16) -> Config {
    let listen = ([127, 0, 0, 1], port).into();
    Config {
        data: data.to_owned(),
        listen,
        disks: None,
        replicas: None,
        read_lease: false,
        janitor: Some(JanitorSettings::default()),
    }
}

fn options(address: impl ToString) -> Options {
    Options { timeout: PATIENCE, ..Options::new(address.to_string()) }
}

impl World {
    async fn start() -> World {
        let directory = tempfile::tempdir().unwrap();
        let cluster =
            Cluster::start(config(&directory.path().join("cluster"), eggs_testkit::reserve_port().port()))
                .await
                .unwrap();
        let client = Client::connect(options(cluster.address())).await.unwrap();
        World { cluster, client, directory }
    }

    fn disks(&self) -> Vec<PathBuf> {
        let disks = self.directory.path().join("cluster/disks");
        let mut disks: Vec<PathBuf> =
            fs::read_dir(disks).unwrap().map(|entry| entry.unwrap().path()).collect();
        disks.sort();
        disks
    }

    async fn stop(self) {
        self.client.close().await;
        self.cluster.stop().await;
    }
}

fn bytes(size: usize, seed: u32) -> Bytes {
    (0..size as u32).map(|n| (n.wrapping_mul(2_654_435_761).wrapping_add(seed) >> 11) as u8).collect()
}

fn kind<T: std::fmt::Debug>(result: Result<T, ClientError>) -> Refusal {
    result.unwrap_err().refusal().unwrap()
}

/// Returns all files below a local directory.
fn files_under(folder: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    let mut folders = vec![folder.to_owned()];
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(folder).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() { folders.push(path) } else { files.push(path) }
        }
    }
    files
}

#[tokio::test(flavor = "multi_thread")]
async fn namespace_operations_and_their_errors() {
    let world = World::start().await;
    let client = &world.client;
    let plain = CreateOptions::default();
    client.mkdir_all("/a/b/c").await.unwrap();
    client.mkdir_all("/a/b/c").await.unwrap();
    assert_eq!(kind(client.mkdir("/a", None).await), Refusal::Exists);
    assert_eq!(kind(client.mkdir("/", None).await), Refusal::Exists);
    assert_eq!(kind(client.mkdir("/x/y", None).await), Refusal::NotFound);
    client.put_bytes("/a/f", "one".into(), &plain).await.unwrap();
    let error = client.put_bytes("/a/f", "two".into(), &plain).await.unwrap_err();
    assert_eq!(error.to_string(), "file exists: /a/f");
    let replacing = CreateOptions { replace: Replace::File, ..CreateOptions::default() };
    assert!(client.put_bytes("/a/f", "two".into(), &replacing).await.unwrap().replaced.is_some());
    let error = client.stat("/a/f/g").await.unwrap_err();
    assert_eq!(error.to_string(), "not a directory: /a/f/g");
    assert_eq!(client.stat("/a/no").await.unwrap_err().to_string(), "no such file or directory: /a/no");
    assert_eq!(kind(client.mkdir_all("/a/f").await), Refusal::Exists);
    assert_eq!(kind(client.mkdir_all("/a/f/g").await), Refusal::NotDirectory);
    assert_eq!(kind(client.unlink("/a/b").await), Refusal::IsDirectory);
    assert_eq!(kind(client.rmdir("/a/f").await), Refusal::NotDirectory);
    assert_eq!(kind(client.rmdir("/a/b").await), Refusal::NotEmpty);
    assert_eq!(kind(client.rmdir("/").await), Refusal::IsRoot);
    assert_eq!(kind(client.open("/a/b").await), Refusal::IsDirectory);
    let long = format!("/a/{}", "x".repeat(256));
    assert_eq!(kind(client.put_bytes(&long, Bytes::new(), &plain).await), Refusal::NameTooLong);
    assert!(matches!(client.stat("a").await, Err(ClientError::Invalid(_))));

    // Move within a directory and across directories, move a directory, and try to move a directory into
    // itself.
    client.rename("/a/f", "/a/g", Replace::Refuse).await.unwrap();
    client.rename("/a/g", "/a/b/g", Replace::Refuse).await.unwrap();
    client.rename("/a/b/c", "/c", Replace::Refuse).await.unwrap();
    assert_eq!(kind(client.rename("/a", "/a/b/a", Replace::Refuse).await), Refusal::Loop);
    assert_eq!(kind(client.rename("/no", "/b", Replace::Refuse).await), Refusal::NotFound);
    client.put_bytes("/c/g", Bytes::new(), &plain).await.unwrap();
    let error = client.rename("/a/b/g", "/c/g", Replace::Refuse).await.unwrap_err();
    assert_eq!(error.to_string(), "file exists: /c/g");
    assert!(client.rename("/a/b/g", "/c/g", Replace::File).await.unwrap().is_some());
    assert_eq!(client.open("/c/g").await.unwrap().read_all(100).await.unwrap(), "two");

    // Symbolic links are followed in intermediate components and on open.
    client.symlink("/a/link", "../c", &plain).await.unwrap();
    client.symlink("/absolute", "/a/link/g", &plain).await.unwrap();
    client.symlink("/circle", "circle", &plain).await.unwrap();
    assert_eq!(client.read_link("/a/link").await.unwrap(), "../c");
    assert!(client.stat("/a/link").await.unwrap().is_symlink());
    assert_eq!(client.open("/absolute").await.unwrap().read_all(100).await.unwrap(), "two");
    assert_eq!(client.list("/a/link", ListOptions::default()).await.unwrap().all().await.unwrap().len(), 1);
    assert_eq!(kind(client.open("/circle").await), Refusal::TooDeep);
    let a = client.directory("/a").await.unwrap();
    assert_eq!(a.directory("link").await.unwrap().inode(), client.resolve("/c").await.unwrap());

    // Read the dead map and history.
    let before = client.now();
    client.unlink("/c/g").await.unwrap();
    assert_eq!(kind(client.open("/c/g").await), Refusal::NotFound);
    assert_eq!(client.open_at("/c/g", before).await.unwrap().read_all(100).await.unwrap(), "two");
    let dead = ListOptions { dead: true, attributes: true, ..ListOptions::default() };
    let dead = client.list("/c", dead).await.unwrap().all().await.unwrap();
    assert_eq!(dead.len(), 2, "the replaced one and the removed one");
    assert!(dead.iter().all(|entry| entry.owned && entry.died_at.is_some() && entry.metadata.is_some()));
    let since = ListOptions { dead: true, since: before, ..ListOptions::default() };
    assert_eq!(client.list("/c", since).await.unwrap().all().await.unwrap().len(), 1);
    client.rmdir("/c").await.unwrap();

    let report = client.fsck(|_| {}).await.unwrap();
    assert!(report.findings.is_empty(), "{:?}", report.findings);
    assert_eq!((report.shards_checked, report.directories, report.directories_reached), (256, 4, 3));
    assert_eq!(report.orphans, 0);
    world.stop().await;
}

/// Both paths of a move are looked up with one request, and are then resolved independently.
#[tokio::test(flavor = "multi_thread")]
async fn rename_follows_symlinks_and_reports_the_failing_path() {
    let world = World::start().await;
    let client = &world.client;
    let plain = CreateOptions::default();
    client.mkdir_all("/a/deep").await.unwrap();
    client.mkdir("/b", None).await.unwrap();
    for (link, target) in [("/to-a", "a"), ("/a/to-b", "/b"), ("/circle", "circle")] {
        client.symlink(link, target, &plain).await.unwrap();
    }
    let mut inode = client.put_bytes("/a/f", "f".into(), &plain).await.unwrap().inode;
    let mut at = "/a/f";
    for to in ["/a/g", "/b/f", "/f", "/to-a/deep/f", "/a/to-b/f", "/to-a/to-b/g", "/a/f"] {
        client.rename(at, to, Replace::Refuse).await.unwrap();
        assert_eq!(client.resolve(to).await.unwrap(), inode, "{at} -> {to}");
        assert_eq!(kind(client.resolve(at).await), Refusal::NotFound, "{at} -> {to}");
        at = to;
    }
    for (from, to, expected) in [
        ("/a/no", "/b/f", "no such file or directory: /a/no"),
        ("/a/f", "/no/f", "no such file or directory: /no/f"),
        ("/a/f/g", "/b/f", "not a directory: /a/f/g"),
        ("/a/f", "/a/f/g", "not a directory: /a/f/g"),
        ("/a/f", "/circle/f", "too many levels of symbolic links: /circle/f"),
    ] {
        let error = client.rename(from, to, Replace::Refuse).await.unwrap_err();
        assert_eq!(error.to_string(), expected, "{from} -> {to}");
    }
    let mut other = client.put_bytes("/b/g", "g".into(), &plain).await.unwrap().inode;
    for (one, two) in [("/a/f", "/b/g"), ("/to-a/f", "/a/to-b/g")] {
        client.exchange(one, two).await.unwrap();
        (inode, other) = (other, inode);
        let found = (client.resolve("/a/f").await.unwrap(), client.resolve("/b/g").await.unwrap());
        assert_eq!(found, (inode, other), "{one} <-> {two}");
    }
    assert_eq!(kind(client.exchange("/a/f", "/b/no").await), Refusal::NotFound);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn directory_cannot_replace_a_file() {
    let world = World::start().await;
    let client = &world.client;
    client.mkdir_all("/a").await.unwrap();
    client.put_bytes("/file", Bytes::new(), &CreateOptions::default()).await.unwrap();
    for directory in ["/b", "/a/b"] {
        client.mkdir(directory, None).await.unwrap();
        let error = client.rename(directory, "/file", Replace::File).await.unwrap_err();
        assert!(error.to_string().ends_with(": /file"), "{error}");
    }
    assert!(client.stat("/file").await.unwrap().is_file());
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn batch_operations_listings_attributes_and_policies_work() {
    let world = World::start().await;
    let client = &world.client;
    client.mkdir("/d", None).await.unwrap();
    let directory = client.directory("/d").await.unwrap();
    let mut files: Vec<SmallFile> = (0..1500)
        .map(|n| SmallFile {
            name: format!("{n:05}").into(),
            contents: bytes(n, n as u32),
            ..SmallFile::default()
        })
        .collect();
    files.push(SmallFile { name: "large".into(), contents: bytes(100_000, 1), ..SmallFile::default() });
    files.push(SmallFile { name: "00000".into(), ..SmallFile::default() });
    let answers = directory.put_many(files).await;
    // When two files have the same name, the first to arrive gets it.
    let refused: Vec<ClientError> = answers.into_iter().filter_map(Result::err).collect();
    assert_eq!(refused.iter().map(ClientError::refusal).collect::<Vec<_>>(), [Some(Refusal::Exists)]);
    assert_eq!(client.open("/d/large").await.unwrap().read_all(1 << 20).await.unwrap(), bytes(100_000, 1));
    directory.mkdir("sub", None).await.unwrap();
    let paged = ListOptions { page: 100, attributes: true, ..ListOptions::default() };
    let entries = directory.list(paged).all().await.unwrap();
    assert_eq!(entries.len(), 1502);
    assert!(entries.iter().all(|entry| entry.metadata.is_some()));
    assert!(entries.is_sorted_by(|a, b| a.name < b.name));
    let some = ListOptions { prefix: "0149".into(), ..ListOptions::default() };
    assert_eq!(directory.list(some).all().await.unwrap().len(), 10);
    let after = ListOptions { after: "01499".into(), ..ListOptions::default() };
    assert_eq!(directory.list(after).all().await.unwrap().len(), 2);
    assert_eq!(directory.open("01234").await.unwrap().read_all(1 << 20).await.unwrap(), bytes(1234, 1234));

    let changes = AttributeChanges {
        mode: Some(0o600),
        mtime: Some(Time(5)),
        set_xattrs: vec![("user.a".into(), "b".into())],
        ..AttributeChanges::default()
    };
    client.set_attributes("/d/00007", changes).await.unwrap();
    let metadata = client.stat("/d/00007").await.unwrap();
    assert_eq!((metadata.mode, metadata.mtime, metadata.xattrs.len()), (0o600, Time(5), 1));
    assert_eq!(client.stat_inode(metadata.inode).await.unwrap(), metadata);

    // From here on, files are mirrored in small spans.
    let rule = SpanRule { max_size: 10_000, data: 1, parity: 1 };
    let policies = Policies { span: Some(SpanPolicy { rules: vec![rule] }), ..Policies::default() };
    client.set_policy("/d", PolicyKind::PolicySpan, Some(policies.clone())).await.unwrap();
    let found = client.policies("/d/sub").await.unwrap();
    assert_eq!((found.own, found.effective.span), (Policies::default(), policies.span));
    let published =
        client.put_bytes("/d/sub/mirrored", bytes(25_000, 3), &CreateOptions::default()).await.unwrap();
    let spans = client.spans(published.inode).await.unwrap();
    assert_eq!(spans.iter().map(|span| span.size).collect::<Vec<_>>(), [10_000, 10_000, 5000]);
    assert!(spans.iter().all(|span| span.blocks.as_ref().unwrap().blocks.len() == 2));
    let reader = client.open("/d/sub/mirrored").await.unwrap();
    assert_eq!(reader.read_at(9_999, 10_002).await.unwrap(), bytes(25_000, 3).slice(9_999..20_001));
    client.set_policy("/d", PolicyKind::PolicySpan, None).await.unwrap();
    assert_eq!(client.policies("/d").await.unwrap().own, Policies::default());

    let names = (0..1500).map(|n| Bytes::from(format!("{n:05}"))).collect();
    assert!(directory.unlink_many(names).await.iter().all(Result::is_ok));
    assert_eq!(directory.list(ListOptions::default()).all().await.unwrap().len(), 2);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn files_of_all_sizes_are_written_and_read_back() {
    let world = World::start().await;
    let client = &world.client;
    let folder = world.directory.path().join("local");
    fs::create_dir(&folder).unwrap();
    // Use short spans, so that a few megabytes need many spans.
    let rules = [(4096, 0, 0), (65_536, 1, 2), (1 << 20, 4, 2)];
    let rules = rules.map(|(max_size, data, parity)| SpanRule { max_size, data, parity });
    let policies = Policies { span: Some(SpanPolicy { rules: rules.to_vec() }), ..Policies::default() };
    client.set_policy("/", PolicyKind::PolicySpan, Some(policies)).await.unwrap();
    for size in [0, 1, 4096, 4097, 65_536, 65_537, 1 << 20, (1 << 20) + 1, 5_000_000, 4 << 20] {
        let plain = bytes(size, size as u32);
        let by_stream = format!("/s{size}");
        let by_file = format!("/f{size}");
        let mut seen = 0;
        let options = CreateOptions::default();
        let published = client.put(&by_stream, &mut &plain[..], &options, &mut |n| seen = n).await.unwrap();
        assert_eq!(
            (published.size, published.crc, seen),
            (size as u64, crc32fast::hash(&plain), size as u64)
        );
        let local = folder.join("in");
        fs::write(&local, &plain).unwrap();
        client.put_file(&by_file, &local, &options, &mut |n| seen = n).await.unwrap();
        assert_eq!(seen, size as u64);
        for path in [&by_stream, &by_file] {
            let reader = client.open(path).await.unwrap();
            assert_eq!(reader.read_all(1 << 30).await.unwrap(), plain, "{path}");
            let mut out = Vec::new();
            assert_eq!(reader.copy_to(&mut out, &mut |_| {}).await.unwrap(), size as u64);
            assert_eq!(out, plain);
            let local = fs::File::create(folder.join("out")).unwrap();
            reader.copy_to_file(local, &mut |_| {}).await.unwrap();
            assert_eq!(fs::read(folder.join("out")).unwrap(), plain);
            for (at, length) in
                [(0, 1), (size / 2, 100), (size.saturating_sub(1), 10), (size, 5), (size / 3, size / 2)]
            {
                let end = (at + length).min(size);
                assert_eq!(reader.read_at(at as u64, length).await.unwrap(), plain.slice(at..end.max(at)));
            }
        }
    }
    client.copy("/s5000000", "/copy", &CreateOptions::default(), &mut |_| {}).await.unwrap();
    assert_eq!(
        client.open("/copy").await.unwrap().read_all(1 << 30).await.unwrap(),
        bytes(5_000_000, 5_000_000)
    );

    let zeros =
        client.put_bytes("/zeros", vec![0; 3_000_000].into(), &CreateOptions::default()).await.unwrap();
    assert!(client.spans(zeros.inode).await.unwrap().iter().all(|span| span.storage_class == 0));
    assert_eq!(client.open("/zeros").await.unwrap().read_all(1 << 30).await.unwrap(), vec![0; 3_000_000]);

    let test = client.create_test_file("/hello.txt").await.unwrap();
    assert_eq!(
        client.open("/hello.txt").await.unwrap().read_all(100).await.unwrap(),
        &b"hello, world\0\0\0\0\0\0\0\0\0\0"[..]
    );
    let classes: Vec<u32> =
        client.spans(test.inode).await.unwrap().iter().map(|span| span.storage_class).collect();
    assert_eq!(classes, [1, 3, 0]);

    // A dropped writer leaves nothing behind, not even an unfinished file.
    let mut writer = client.create("/dropped", &CreateOptions::default()).await.unwrap();
    writer.write(&bytes(3_000_000, 1)).await.unwrap();
    drop(writer);
    client.close().await;
    assert_eq!(kind(client.stat("/dropped").await), Refusal::NotFound);
    let eden = client.eden_files(1).await.unwrap();
    assert!(eden.iter().all(|file| file.expired), "{eden:?}");
    let report = client.fsck(|_| {}).await.unwrap();
    assert!(report.findings.is_empty(), "{:?}", report.findings);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn reads_survive_lost_and_corrupt_blocks_until_parity_is_exhausted() {
    let world = World::start().await;
    let client = &world.client;
    let plain = bytes(10_000_000, 9);
    client.put_bytes("/f", plain.clone(), &CreateOptions::default()).await.unwrap();
    client.put_bytes("/mirrored", plain.slice(..50_000), &CreateOptions::default()).await.unwrap();
    // Flip bits in every block on one disk, and delete another disk completely.
    let disks = world.disks();
    for path in files_under(&disks[0].join("segments")) {
        let mut contents = fs::read(&path).unwrap();
        contents.chunks_mut(16 << 10).for_each(|piece| piece[piece.len() / 2] ^= 1);
        // Overwrite in place, because the daemon has the file open.
        let file = fs::File::options().write(true).open(&path).unwrap();
        file.write_all_at(&contents, 0).unwrap();
    }
    fs::remove_dir_all(&disks[1]).unwrap();
    for _ in 0..3 {
        let reader = client.open("/f").await.unwrap();
        assert_eq!(reader.read_all(1 << 30).await.unwrap(), plain);
        assert_eq!(reader.read_at(1_234_567, 1_000_000).await.unwrap(), plain.slice(1_234_567..2_234_567));
        let reader = client.open("/mirrored").await.unwrap();
        assert_eq!(reader.read_all(1 << 30).await.unwrap(), plain.slice(..50_000));
    }
    // Losing further whole disks exceeds the redundancy.
    client.close().await;
    let map = client.cluster_map().await.unwrap();
    let reported: u64 = map.block_services.iter().map(|service| service.reported_blocks).sum();
    let inode = client.resolve("/f").await.unwrap();
    let spans = client.spans(inode).await.unwrap();
    let holders: Vec<u64> =
        spans[0].blocks.as_ref().unwrap().blocks.iter().map(|block| block.block_service).collect();
    let hit = map.block_services.iter().filter(|service| {
        let path = Path::new(&service.path);
        holders[..4].contains(&service.id) && path.ends_with(disks[0].file_name().unwrap())
    });
    assert!(reported >= hit.count() as u64, "what readers found is reported");
    disks[2..6].iter().for_each(|disk| fs::remove_dir_all(disk).unwrap());
    // Open files stay readable until the daemon checks its disks.
    let deadline = Instant::now() + Duration::from_secs(30);
    let error = loop {
        match client.open("/f").await.unwrap().read_all(1 << 30).await {
            Err(error) => break error,
            Ok(read) => assert!(read == plain && Instant::now() < deadline, "never lost"),
        }
    };
    assert!(matches!(&error, ClientError::DataLost { path, .. } if path == "/f"), "{error}");
    assert!(error.to_string().contains("blocks are needed"), "{error}");
    // An incomplete copy is not published.
    let lost = client.open("/f").await.unwrap();
    let mut copy = client.create("/copy", &CreateOptions::default()).await.unwrap();
    copy.write_copy(&lost, &mut |_| ()).await.unwrap_err();
    copy.finish().await.unwrap_err();
    assert!(client.resolve("/copy").await.unwrap_err().is_not_found());
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn disks_that_die_while_writing_are_replaced() {
    let world = World::start().await;
    let client = &world.client;
    let rule = SpanRule { max_size: 1 << 20, data: 4, parity: 2 };
    let policies = Policies { span: Some(SpanPolicy { rules: vec![rule] }), ..Policies::default() };
    client.set_policy("/", PolicyKind::PolicySpan, Some(policies)).await.unwrap();
    let mut writer = client.create("/f", &CreateOptions::default()).await.unwrap();
    let plain = bytes(20 << 20, 4);
    for (n, piece) in plain.chunks(1 << 20).enumerate() {
        if n == 5 || n == 10 {
            fs::remove_dir_all(&world.disks()[0]).unwrap();
        }
        writer.write(piece).await.unwrap();
    }
    writer.finish().await.unwrap();
    assert!(client.open("/f").await.unwrap().read_all(1 << 30).await.unwrap() == plain);
    // Six disks are left, which is what a span needs. With five, the file cannot be stored.
    fs::remove_dir_all(&world.disks()[0]).unwrap();
    let error = client.put_bytes("/g", plain.slice(..1 << 20), &CreateOptions::default()).await.unwrap_err();
    assert_eq!(error.refusal(), Some(Refusal::NoSpace), "{error}");
    assert_eq!(kind(client.stat("/g").await), Refusal::NotFound);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn operations_survive_cluster_restart() {
    let world = World::start().await;
    let World { cluster, client, directory } = world;
    let port = cluster.address().port();
    let data = directory.path().join("cluster");
    let mut writer = client.create("/f", &CreateOptions::default()).await.unwrap();
    let plain = bytes(70 << 20, 4);
    writer.write(&plain[..65 << 20]).await.unwrap();
    cluster.stop().await;
    let making = tokio::spawn({
        let client = client.clone();
        async move { client.mkdir("/made", None).await }
    });
    let cluster = Cluster::start(config(&data, port)).await.unwrap();
    making.await.unwrap().unwrap();
    writer.write(&plain[65 << 20..]).await.unwrap();
    writer.finish().await.unwrap();
    assert!(client.open("/f").await.unwrap().read_all(1 << 30).await.unwrap() == plain);
    client.close().await;
    cluster.stop().await;
}

/// Each of three hosts is stopped in turn while clients write. No acknowledged write is lost or applied
/// twice, and every client keeps making progress while a host is offline.
#[tokio::test(flavor = "multi_thread")]
async fn writes_continue_while_any_one_host_is_down() {
    let directory = tempfile::tempdir().unwrap();
    let config = Config {
        replicas: Some(3),
        ..config(
            &directory.path().join("cluster"),
            eggs_testkit::reserve_ports([127, 0, 0, 1].into(), 3).port(),
        )
    };
    let mut cluster = Cluster::start(config).await.unwrap();
    let shuckle = cluster.addresses().iter().map(ToString::to_string).collect();
    let options = Options { shuckle, timeout: PATIENCE, ..Options::default() };
    let client = Client::connect(options).await.unwrap();
    client.mkdir_all("/a/b").await.unwrap();
    let stop = Arc::new(AtomicBool::new(false));
    let rounds = Arc::new([0; 4].map(AtomicU32::new));
    let writers: Vec<_> = (0..rounds.len())
        .map(|writer| {
            let client = client.clone();
            let stop = stop.clone();
            let rounds = rounds.clone();
            tokio::spawn(async move {
                while !stop.load(Ordering::Relaxed) {
                    let made = rounds[writer].load(Ordering::Relaxed);
                    let file = format!("/a/{writer}-{made}");
                    client.put_bytes(&file, file.clone().into(), &CreateOptions::default()).await.unwrap();
                    client.rename(&file, format!("/a/b/{writer}-{made}"), Replace::Refuse).await.unwrap();
                    client.mkdir(&file, None).await.unwrap();
                    rounds[writer].fetch_add(1, Ordering::Relaxed);
                }
            })
        })
        .collect();
    let all_go_on = async || {
        let deadline = Instant::now() + PATIENCE;
        for made in rounds.iter() {
            let wanted = made.load(Ordering::Relaxed) + 5;
            while made.load(Ordering::Relaxed) < wanted {
                assert!(Instant::now() < deadline, "a writer is stuck: {rounds:?}");
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        }
    };
    for host in 0..3 {
        all_go_on().await;
        cluster.stop_host(host).await;
        all_go_on().await;
        cluster.start_host(host).await.unwrap();
        let settled = |map: &eggs_proto::pb::ClusterMapReply| {
            let alive =
                map.stores.iter().all(|store| store.alive) && map.groups.iter().all(|group| group.alive);
            alive.then_some(())
        };
        client.wait_for(PATIENCE, settled).await.unwrap().unwrap();
    }
    stop.store(true, Ordering::Relaxed);
    for (writer, done) in writers.into_iter().enumerate() {
        done.await.unwrap();
        for n in 0..rounds[writer].load(Ordering::Relaxed) {
            let contents =
                client.open(format!("/a/b/{writer}-{n}")).await.unwrap().read_all(100).await.unwrap();
            assert_eq!(contents, format!("/a/{writer}-{n}"));
            assert!(client.stat(format!("/a/{writer}-{n}")).await.unwrap().is_directory());
        }
    }
    let report = client.fsck(|_| {}).await.unwrap();
    assert!(report.findings.is_empty() && report.orphans == 0, "{:?}", report.findings);
    client.close().await;
    cluster.stop().await;
}

#[tokio::test]
async fn connect_to_closed_port_reports_unreachable() {
    let address = format!("127.0.0.1:{}", eggs_testkit::reserve_port().port());
    let options = Options { timeout: Duration::from_secs(2), ..options(&address) };
    let error = Client::connect(options).await.unwrap_err();
    assert!(error.is_unreachable(), "{error}");
    assert!(error.to_string().contains(&address), "{error}");
    assert!(error.to_string().to_lowercase().contains("refused"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn small_files_are_written_and_read_in_batches() {
    let world = World::start().await;
    let client = &world.client;
    client.mkdir_all("/many/below").await.unwrap();
    let directory = client.directory("/many").await.unwrap();
    // The files are inline, mirrored, erasure-coded, all zeros, or too large to be batched.
    let sizes = [0, 1, 1000, 4096, 4097, 65_536, 65_537, 300_000, 1 << 20, (1 << 20) + 1];
    let contents = |n: usize| match n % 7 {
        6 => Bytes::from(vec![0; 10_000]),
        _ => bytes(sizes[n % sizes.len()], n as u32),
    };
    let file = |n: usize| SmallFile {
        name: format!("f{n:03}").into(),
        contents: contents(n),
        ..SmallFile::default()
    };
    let mut files: Vec<SmallFile> = (0..120).map(file).collect();
    files.push(SmallFile { name: "a/b".into(), contents: bytes(70_000, 1), ..SmallFile::default() });
    files.push(file(5));
    let published = directory.put_many(files).await;
    for (n, published) in published[..120].iter().enumerate().filter(|(n, _)| *n != 5) {
        let published = published.as_ref().unwrap_or_else(|error| panic!("{n}: {error}"));
        assert_eq!(published.size, contents(n).len() as u64, "{n}");
        assert_eq!(published.crc, crc32fast::hash(&contents(n)), "{n}");
    }
    assert_eq!(published[120].as_ref().unwrap_err().refusal(), Some(Refusal::InvalidName));
    let twice = [&published[5], &published[121]];
    assert_eq!(twice.iter().filter(|published| published.is_ok()).count(), 1, "{twice:?}");
    let refused = twice.iter().find_map(|published| published.as_ref().err());
    assert_eq!(refused.unwrap().refusal(), Some(Refusal::Exists));

    let paths: Vec<String> = (0..120).rev().map(|n| format!("/many/f{n:03}")).collect();
    let check = async |what: &str| {
        let mut reader = client.read_paths(&paths).await;
        for n in (0..120).rev() {
            let read = reader.next().await.unwrap().unwrap_or_else(|error| panic!("{what} {n}: {error}"));
            match read.contents {
                Some(found) => assert_eq!(found, contents(n), "{what} {n}"),
                None => assert!(contents(n).len() > 1 << 20, "{what} {n}"),
            }
        }
        assert!(reader.next().await.is_none());
    };
    check("all there").await;
    let verified = client.verify(published[7].as_ref().unwrap().inode, true, &mut |_| {}).await.unwrap();
    assert!(verified.findings.is_empty() && verified.blocks == 6, "{verified:?}");
    fs::remove_dir_all(&world.disks()[3]).unwrap();
    check("without a disk").await;
    let again = SmallFile { replace: Replace::File, ..file(8) };
    assert!(directory.put_many(vec![again]).await[0].is_ok(), "placed elsewhere");

    client.symlink("/many/below/link", "/many/f001", &CreateOptions::default()).await.unwrap();
    let mut mixed = client.read_paths(&["/many/below/link", "/many/none", "/many", "/many/f002"]).await;
    assert_eq!(mixed.next().await.unwrap().unwrap().contents.unwrap(), contents(1));
    assert_eq!(kind(mixed.next().await.unwrap()), Refusal::NotFound);
    assert_eq!(kind(mixed.next().await.unwrap()), Refusal::IsDirectory);
    assert_eq!(mixed.next().await.unwrap().unwrap().contents.unwrap(), contents(2));
    assert!(mixed.next().await.is_none());
    // No unfinished files are left.
    client.close().await;
    for shard in 0..=255 {
        assert!(client.eden_files(shard).await.unwrap().iter().all(|file| file.expired), "shard {shard}");
    }
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn sequential_reads_with_read_ahead_return_correct_bytes() {
    let world = World::start().await;
    let contents = bytes(9_000_000, 7);
    world.client.put_bytes("/f", contents.clone(), &CreateOptions::default()).await.unwrap();
    let file = world.client.open("/f").await.unwrap();
    let mut at = 0;
    while at < contents.len() {
        // Read pieces of many lengths, with an occasional read at another offset.
        let length = 1 + at % 70_000;
        let piece = file.read_at(at as u64, length).await.unwrap();
        assert_eq!(piece, contents.slice(at..(at + length).min(contents.len())), "{at}");
        at += length;
        if at % 11 == 0 {
            assert_eq!(file.read_at(123, 9).await.unwrap(), contents.slice(123..132));
        }
        // A read that is cancelled halfway does not affect the next read.
        if at % 5 == 0 {
            let _ = tokio::time::timeout(Duration::from_micros(1), file.read_at(at as u64, 100_000)).await;
        }
    }
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn symlink_resolves_the_same_by_directory_and_by_path() {
    let world = World::start().await;
    let client = &world.client;
    client.mkdir_all("/a/b").await.unwrap();
    for path in ["/x", "/a/x", "/a/b/x"] {
        client.put_bytes(path, path.into(), &CreateOptions::default()).await.unwrap();
    }
    let directory = client.directory("/a/b").await.unwrap();
    let links =
        [("x", "/a/b/x"), ("../x", "/a/x"), ("../b/1", "/a/x"), ("../../../x", "/x"), ("/a/b/1", "/a/x")];
    for (name, (target, file)) in links.into_iter().enumerate() {
        client.make(format!("/a/b/{name}")).symlink(target).await.unwrap();
        let by_path = client.open(format!("/a/b/{name}")).await.unwrap();
        for reader in [by_path, directory.open(name.to_string()).await.unwrap()] {
            assert_eq!(reader.read_at(0, 100).await.unwrap(), file, "{target}");
        }
    }
    assert_eq!(kind(directory.at(client.now()).open("1").await), Refusal::Invalid);
    client.make("/a/b/loop").symlink("../b/loop").await.unwrap();
    assert_eq!(kind(directory.open("loop").await), Refusal::TooDeep);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_with_a_short_timeout_can_wait_for_the_map() {
    let world = World::start().await;
    let address = world.cluster.address();
    let started = Instant::now();
    let hasty = loop {
        match Client::builder().address(address).timeout(Duration::from_millis(150)).connect().await {
            Ok(client) => break client,
            Err(error) => assert!(started.elapsed() < PATIENCE, "{error}"),
        }
    };
    assert_eq!(hasty.wait_for(PATIENCE, |map| Some(map.stores.len())).await.unwrap(), Some(3));
    world.stop().await;
}
