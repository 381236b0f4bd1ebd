//! Files that are composed of new bytes, holes and ranges of other files.

use std::fs::{self, File};
use std::hash::{BuildHasher as _, RandomState};
use std::ops::Range;
use std::time::{Duration, Instant};

use bytes::Bytes;
use eggs_client::{
    Client, ClientError, Directory, FileReader, FileWriter, InodeId, Options, Policies, PolicyKind, Refusal,
    Time,
};
use eggs_proto::limits::{PIECES_MAX, WRITE_PIECES_MAX};
use eggs_proto::pb::{SpanPolicy, SpanRule, StripePolicy};

use super::{PATIENCE, World, bytes, kind, options};

impl World {
    /// Starts a cluster with `/a` and `/b` on different shards. Spans and cells are short, so that small
    /// files have several. The client is allowed to restripe.
    async fn sharing() -> (World, [Directory; 2]) {
        let mut world = World::start().await;
        let secret = eggs_embedded::load_secret(&world.cluster.data().join("secret")).ok();
        world.client = Client::connect(Options { secret, hedge: false, ..options(world.cluster.address()) })
            .await
            .unwrap();
        let client = &world.client;
        until(async || client.directory("/").await.unwrap().shares_contents()).await;
        let rule = |(max_size, data, parity)| SpanRule { max_size, data, parity };
        let span =
            Some(SpanPolicy { rules: [(4096, 0, 0), (1 << 16, 1, 2), (1 << 18, 4, 2)].map(rule).into() });
        let policies =
            Policies { span, stripe: Some(StripePolicy { cell_size: 1 << 14 }), ..Policies::default() };
        for kind in [PolicyKind::PolicySpan, PolicyKind::PolicyStripe] {
            client.set_policy("/", kind, Some(policies.clone())).await.unwrap();
        }
        let both =
            [client.make("/a").directory().await.unwrap(), client.make("/b").directory().await.unwrap()];
        assert_ne!(both[0].inode().shard(), both[1].inode().shard());
        (world, both)
    }

    async fn restripe(&self, file: InodeId, directory: &Directory) {
        let mut rewrite = self.client.rewrite(file, directory).await.unwrap();
        while let Some(bytes) = rewrite.read().await.unwrap() {
            rewrite.write(&bytes).await.unwrap();
        }
        rewrite.finish().await.unwrap();
    }

    async fn purge_old_versions(&self, path: &str) {
        for death in self.client.deaths(path, Time::ZERO).await.unwrap() {
            self.client.purge(&death).await.unwrap();
        }
    }

    async fn stop_clean(self) {
        let findings = self.client.fsck(|_| {}).await.unwrap().findings;
        assert!(findings.is_empty(), "{findings:?}");
        self.stop().await;
    }
}

async fn until(is_so: impl AsyncFn() -> bool) {
    let began = Instant::now();
    while !is_so().await {
        assert!(began.elapsed() < PATIENCE * 3);
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// A file, and its expected contents.
#[derive(Clone)]
struct Version {
    reader: FileReader,
    bytes: Vec<u8>,
}

enum Part<'a> {
    New(Bytes),
    Zeros(usize),
    Of(&'a Version, Range<usize>),
}

async fn compose(directory: &Directory, name: &str, parts: &[Part<'_>]) -> (FileWriter, Vec<u8>) {
    let mut writer = directory.make(name).writer().await.unwrap();
    let mut bytes = Vec::new();
    for part in parts {
        match part {
            Part::New(new) => {
                writer.write(new).await.unwrap();
                bytes.extend_from_slice(new);
            }
            Part::Zeros(length) => {
                writer.write_zeros(*length as u64).await.unwrap();
                bytes.resize(bytes.len() + length, 0);
            }
            Part::Of(source, range) => {
                writer
                    .write_range(&source.reader, range.start as u64..range.end as u64, &mut drop)
                    .await
                    .unwrap();
                bytes.extend_from_slice(&source.bytes[range.clone()]);
            }
        }
        assert_eq!(writer.written(), bytes.len() as u64);
    }
    (writer, bytes)
}

impl Version {
    async fn new(directory: &Directory, name: &str, parts: &[Part<'_>]) -> Version {
        let (writer, bytes) = compose(directory, name, parts).await;
        writer.finish().await.unwrap();
        Version { reader: directory.open(name).await.unwrap(), bytes }
    }

    /// Publishes the next version of the file `f`, with `range` replaced by `part`.
    async fn change(&self, directory: &Directory, range: Range<usize>, part: Part<'_>) -> Version {
        let parts = [Part::Of(self, 0..range.start), part, Part::Of(self, range.end..self.bytes.len())];
        let (mut writer, bytes) = compose(directory, "f", &parts).await;
        writer.only_appends(range.start == self.bytes.len());
        let published = writer.publish(self.reader.inode()).await.unwrap();
        assert_eq!((published.size, published.crc), (bytes.len() as u64, crc32fast::hash(&bytes)));
        Version { reader: writer.reader(&published).await.unwrap(), bytes }
    }

    async fn check_every_way_to_read(&self, world: &World) {
        let client = &world.client;
        let file = self.reader.inode();
        let size = self.bytes.len();
        assert!(self.reader.read_all(u64::MAX).await.unwrap() == self.bytes);
        let fresh = client.open_inode(file).await.unwrap();
        for (n, expected) in self.bytes.chunks(50_000).enumerate() {
            assert!(fresh.read_at(n as u64 * 50_000, 50_000).await.unwrap() == expected);
        }
        let many = client.read_many([file]).next().await.unwrap().unwrap();
        assert!(many.contents.map_or(size > 1 << 20, |contents| contents == self.bytes));
        let verified = client.verify(file, false, &mut drop).await.unwrap();
        assert!(verified.findings.is_empty() && verified.bytes == size as u64, "{verified:?}");
        let local = world.directory.path().join("local");
        fresh.copy_to_file(File::create(&local).unwrap(), &mut drop).await.unwrap();
        assert!(fs::read(&local).unwrap() == self.bytes);
        assert_eq!(
            fresh.beginning_in(&File::open(&local).unwrap(), false).await.unwrap().bytes(),
            size as u64
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn random_changes_match_a_model_while_files_are_restriped_and_purged() {
    let number = |name| std::env::var(name).ok().map(|text| text.parse::<u64>().unwrap());
    let mut state = number("EGGS_TEST_SEED").unwrap_or_else(|| RandomState::new().hash_one(0));
    println!("EGGS_TEST_SEED={state}");
    let mut up_to = |max: usize| {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (state >> 33) as usize % (max + 1)
    };
    let (world, directories) = World::sharing().await;
    let mut files = Vec::new();
    for (seed, directory) in (0..).zip(&directories) {
        files.push(Version::new(directory, "f", &[Part::New(bytes(600_000, seed << 20))]).await);
    }
    for round in 0..60 * number("EGGS_TEST_ROUNDS").unwrap_or(1) as u32 {
        let n = up_to(1);
        let other = &files[up_to(1)];
        let size = files[n].bytes.len();
        let scale = [50, 3000, 3000, 40_000, 300_000][up_to(4)];
        let at = up_to(size + size / 8).min(size);
        let length = up_to(scale);
        let from = up_to(other.bytes.len());
        let part = match up_to(5) {
            0 => Part::Zeros(length),
            1 => Part::Of(other, from..other.bytes.len().min(from + length)),
            _ => Part::New(bytes(length, round << 12)),
        };
        let end = if up_to(30) == 0 { size } else { size.min(at + length) };
        files[n] = files[n].change(&directories[n], at..end, part).await;
        let file = &files[n];
        let path = ["/a/f", "/b/f"][n];
        match up_to(19) {
            0 => world.restripe(file.reader.inode(), &directories[n]).await,
            1 | 2 => world.purge_old_versions(path).await,
            3 => file.check_every_way_to_read(&world).await,
            4 => assert_eq!(world.client.explain(path, 0, u64::MAX).await.unwrap().crc_right, Some(true)),
            _ => {}
        }
        let near = at.saturating_sub(up_to(9000))..file.bytes.len().min(end + up_to(9000));
        assert!(
            file.reader.read_part(near.start as u64, near.len()).await.unwrap() == file.bytes[near],
            "round {round}"
        );
    }
    for file in files {
        file.check_every_way_to_read(&world).await;
    }
    world.stop_clean().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn cost_of_successive_versions_is_proportional_to_changes() {
    const CHANGES: u64 = 70;
    let (world, [a, _]) = World::sharing().await;
    let counts = || {
        let metrics = world.client.metrics();
        let count = |kind| metrics.requests.iter().find(|requests| requests.kind == kind).unwrap().count;
        [count("shard_read"), metrics.block_bytes_read, metrics.block_bytes_written]
    };
    let since = |before: [u64; 3]| [0, 1, 2].map(|n| counts()[n] - before[n]);
    let mut file = Version::new(&a, "f", &[Part::New(bytes(1 << 20, 1))]).await;
    let first = file.reader.inode();
    let before = counts();
    for line in 0..CHANGES as u32 {
        file = file.change(&a, file.bytes.len()..file.bytes.len(), Part::New(bytes(100, line << 12))).await;
    }
    let [asked, read, written] = since(before);
    assert!(asked <= CHANGES + 5 && read == 0 && written <= 4 * 100 * CHANGES, "{asked} {read} {written}");
    assert_eq!(file.reader.grows_from(), first);

    let before = counts();
    for at in (0..CHANGES as usize).map(|page| page * 4096) {
        file = file.change(&a, at..at + 4096, Part::New(bytes(4096, at as u32))).await;
    }
    let [asked, read, written] = since(before);
    assert!(
        asked <= CHANGES + 5 && read <= 3 * 4096 * CHANGES && written <= 5 * 4096 * CHANGES,
        "{asked} {read} {written}"
    );
    assert_ne!(file.reader.grows_from(), first);

    let before = counts();
    assert!(a.open("f").await.unwrap().read_all(u64::MAX).await.unwrap() == file.bytes);
    let [asked, read, _] = since(before);
    assert!(asked <= 16 && read <= 5 << 18, "{asked} {read}");
    world.stop_clean().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn readers_and_writers_survive_restripe_that_frees_their_shared_data() {
    let (world, [a, b]) = World::sharing().await;
    let first = Version::new(&a, "f", &[Part::New(bytes(600_000, 1))]).await;
    let second = first.change(&a, 100..200, Part::New(bytes(100, 2))).await;
    let open = async || {
        let reader = a.open("f").await.unwrap();
        reader.read_part(0, 1).await.unwrap();
        Version { reader, ..second.clone() }
    };
    let stale = [open().await, open().await];
    let unread = a.open("f").await.unwrap();
    let (orphan, _) = compose(&a, "orphan", &[Part::Of(&first, 0..600_000)]).await;
    world.restripe(second.reader.inode(), &a).await;
    world.purge_old_versions("/a/f").await;
    until(async || world.client.stat_inode(first.reader.inode()).await.is_err()).await;

    assert!(unread.read_all(u64::MAX).await.unwrap() == second.bytes);
    for (directory, source) in [&a, &b].into_iter().zip(&stale) {
        let longer =
            Version::new(directory, "g", &[Part::Of(source, 0..600_000), Part::New(bytes(9, 3))]).await;
        let pieces = world.client.pieces(longer.reader.inode()).await.unwrap();
        assert_eq!((pieces.len(), pieces[0].source), (2, Some((second.reader.inode(), 0))));
        longer.check_every_way_to_read(&world).await;
    }
    second.check_every_way_to_read(&world).await;
    assert_eq!(kind(orphan.finish().await), Refusal::Other);
    assert!(a.lookup("orphan").await.unwrap_err().is_not_found());
    world.stop_clean().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn holes_are_not_stored_with_or_without_sharing() {
    let (world, [a, _]) = World::sharing().await;
    world.client.set_sharing("/b", Some(false)).await.unwrap();
    let b = world.client.directory("/b").await.unwrap();
    let sparse = Version::new(
        &a,
        "f",
        &[Part::New(bytes(10, 1 << 15)), Part::Zeros(700_000), Part::New(bytes(10, 1 << 16))],
    )
    .await;
    let plain = Version::new(&b, "f", &[Part::Of(&sparse, 0..700_020)]).await;
    for (file, pieces) in [(&sparse, 3), (&plain, 0)] {
        assert_eq!(world.client.pieces(file.reader.inode()).await.unwrap().len(), pieces);
        assert_eq!(file.reader.next_hole(0).await.unwrap(), 10);
        assert_eq!(file.reader.next_data(10).await.unwrap(), 700_010);
        assert_eq!(file.reader.next_hole(700_010).await.unwrap(), 700_020);
        file.check_every_way_to_read(&world).await;
    }
    b.make("copy").copy_of(&sparse.reader).await.unwrap();
    assert_eq!(world.client.metrics().block_bytes_written, 0);

    let (mut huge, _) = compose(&a, "huge", &[Part::Of(&sparse, 0..700_020)]).await;
    assert!(matches!(
        huge.write_range(&sparse.reader, 1..700_021, &mut drop).await,
        Err(ClientError::Invalid(_))
    ));
    assert!(matches!(huge.leave().await, Err(ClientError::Invalid(_))));
    assert_eq!(kind(huge.write_zeros(u64::MAX).await), Refusal::TooLarge);
    huge.write_zeros(1 << 40).await.unwrap();
    assert_eq!(kind(huge.publish(sparse.reader.inode()).await), Refusal::Changed);
    assert!(matches!(huge.write(b"late").await, Err(ClientError::Invalid(_))));
    let buried = world.client.open_inode(huge.bury("huge".into()).await.unwrap().target).await.unwrap();
    assert_eq!(buried.next_data(700_020).await.unwrap(), 700_020 + (1 << 40));
    world.stop_clean().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn file_with_more_changes_than_the_shared_range_limit_reads_back_correctly() {
    let (world, [a, b]) = World::sharing().await;
    let first = Version::new(&a, "f", &[Part::New(bytes(600_000, 1))]).await;
    let change = |n: usize| [Part::Of(&first, n * 8..n * 8 + 7), Part::New("x".into())];
    let parts =
        (0..PIECES_MAX / 2).flat_map(change).chain([Part::Of(&first, 300_000..600_000)]).collect::<Vec<_>>();
    let before = world.client.metrics().block_bytes_read;
    let second = Version::new(&b, "f", &parts).await;
    assert!(world.client.metrics().block_bytes_read - before < 4 << 20, "cells are not read for each range");
    let pieces = world.client.pieces(second.reader.inode()).await.unwrap();
    assert!(pieces.len() > WRITE_PIECES_MAX);
    assert_eq!(pieces.last().unwrap().source, Some((first.reader.inode(), 300_000)));
    assert!(second.reader.read_all(u64::MAX).await.unwrap() == second.bytes);
    world.stop_clean().await;
}
