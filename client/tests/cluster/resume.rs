//! Tests of resuming transfers that another client has started.

use std::fs::{self, File};
use std::io::Seek as _;
use std::os::unix::fs::FileExt as _;

use eggs_client::{Client, CreateOptions, Directory, Policies, PolicyKind, Refusal};
use eggs_proto::pb::{SpanPolicy, SpanRule};

use super::{World, bytes, kind, options};

const MIB: usize = 1 << 20;

impl World {
    /// Starts a cluster whose root policy splits files into spans of 1 MiB.
    async fn with_short_spans() -> World {
        let world = World::start().await;
        let rules = vec![SpanRule { max_size: MIB as u32, data: 4, parity: 2 }];
        let policies = Policies { span: Some(SpanPolicy { rules }), ..Policies::default() };
        world.client.set_policy("/", PolicyKind::PolicySpan, Some(policies)).await.unwrap();
        world
    }

    async fn another_client(&self) -> (Client, Directory) {
        let client = Client::connect(options(self.cluster.address())).await.unwrap();
        let root = client.directory("/").await.unwrap();
        (client, root)
    }

    fn local(&self, name: &str, contents: &[u8]) -> File {
        let path = self.directory.path().join(name);
        fs::write(&path, contents).unwrap();
        File::options().read(true).write(true).open(path).unwrap()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn another_writer_resumes_an_upload() {
    let world = World::with_short_spans().await;
    let plain = bytes(5 * MIB + 777, 1);
    let source = world.local("source", &plain);
    let other = world.local("other", &bytes(plain.len(), 2));
    let how = CreateOptions::default();
    let (first, root) = world.another_client().await;
    let mut writer = root.create("f", &how).await.unwrap();
    let unfinished = writer.leave().await.unwrap();
    writer.write(&plain[..2 * MIB + 5]).await.unwrap();
    // Shut down like a command that is asked to terminate.
    drop(writer);
    first.give_up().await;
    first.close().await;

    let (second, root) = world.another_client().await;
    assert_eq!(kind(root.resume("f", unfinished, &other, &how).await), Refusal::Changed);
    assert_eq!((&other).stream_position().unwrap(), 0, "it can be written from its beginning");
    let mut writer = root.resume("f", unfinished, &source, &how).await.unwrap();
    assert_eq!(writer.written(), 2 * MIB as u64, "what was in no span yet is written again");
    writer.write(&plain[2 * MIB..3 * MIB + 9]).await.unwrap();
    drop(writer);

    let mut writer = root.resume("f", unfinished, &source, &how).await.unwrap();
    let mut seen = 0;
    writer.write_file(source.try_clone().unwrap(), &mut |bytes| seen = bytes).await.unwrap();
    assert_eq!(seen, plain.len() as u64);
    let published = writer.finish().await.unwrap();
    assert_eq!(
        (published.inode, published.size, published.crc),
        (unfinished.file, plain.len() as u64, crc32fast::hash(&plain))
    );
    assert!(second.open("/f").await.unwrap().read_all(1 << 30).await.unwrap() == plain);
    assert_eq!(kind(root.resume("f", unfinished, &source, &how).await), Refusal::Expired);

    // A file that was started but not written resumes from the beginning. An abandoned file cannot be
    // resumed.
    let unfinished = root.create("g", &how).await.unwrap().leave().await.unwrap();
    let writer = root.resume("g", unfinished, &source, &how).await.unwrap();
    assert_eq!(writer.written(), 0);
    assert_eq!(writer.finish().await.unwrap().size, 0);
    let unfinished = root.create("h", &how).await.unwrap().leave().await.unwrap();
    second.abandon(unfinished).await;
    assert_eq!(kind(root.resume("h", unfinished, &source, &how).await), Refusal::Expired);
    second.close().await;
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn another_writer_resumes_a_copy_within_the_cluster() {
    let world = World::with_short_spans().await;
    let plain = bytes(5 * MIB + 777, 4);
    let how = CreateOptions::default();
    let mut other = plain.to_vec();
    other[5] ^= 1;
    world.client.put_bytes("/f", plain.clone(), &how).await.unwrap();
    world.client.put_bytes("/other", other.into(), &how).await.unwrap();
    let source = world.client.open("/f").await.unwrap();
    let other = world.client.open("/other").await.unwrap();

    let root = world.client.directory("/").await.unwrap();
    let mut writer = root.create("copy", &how).await.unwrap();
    let unfinished = writer.leave().await.unwrap();
    writer.write(&plain[..2 * MIB + 5]).await.unwrap();
    drop(writer);

    let writer = root.resume_copy("copy", unfinished, &source, &how).await.unwrap();
    assert_eq!(writer.written(), 2 * MIB as u64);
    drop(writer);
    // Only the first span differs.
    let mut writer = root.resume_copy("copy", unfinished, &other, &how).await.unwrap();
    assert_eq!(kind(writer.write_copy_rest(&other, &mut |_| ()).await), Refusal::Changed);
    assert!(writer.finish().await.is_err(), "it is a mixture");

    let mut writer = root.resume_copy("copy", unfinished, &source, &how).await.unwrap();
    let mut seen = 0;
    writer.write_copy_rest(&source, &mut |bytes| seen = bytes).await.unwrap();
    assert_eq!(seen, plain.len() as u64);
    assert_eq!(writer.finish().await.unwrap().crc, crc32fast::hash(&plain));
    assert!(world.client.open("/copy").await.unwrap().read_all(1 << 30).await.unwrap() == plain);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn download_resumes_after_its_verified_prefix() {
    let world = World::with_short_spans().await;
    let plain = bytes(5 * MIB + 777, 3);
    world.client.put_bytes("/f", plain.clone(), &CreateOptions::default()).await.unwrap();
    let file = world.client.open("/f").await.unwrap();
    let partial = world.local("partial", &plain[..3 * MIB + 100]);
    let right =
        async |as_written| file.beginning_in(&partial, as_written).await.unwrap().bytes() / MIB as u64;
    assert_eq!((right(true).await, right(false).await), (3, 3));
    partial.write_all_at(b"no", 2 * MIB as u64 + 5).unwrap();
    assert_eq!((right(true).await, right(false).await), (2, 2), "the last span is wrong");

    let beginning = file.beginning_in(&partial, true).await.unwrap();
    let mut seen = Vec::new();
    let output = partial.try_clone().unwrap();
    let copied = file.copy_rest_to_file(output, beginning, &mut |bytes| seen.push(bytes)).await.unwrap();
    assert_eq!((copied, seen.last()), (plain.len() as u64, Some(&copied)));
    assert!(seen[0] > 2 * MIB as u64);
    assert!(fs::read(world.directory.path().join("partial")).unwrap() == plain);

    // Check a complete local copy, and then a copy whose first span is damaged.
    let whole = file.beginning_in(&partial, false).await.unwrap();
    assert_eq!(whole.bytes(), plain.len() as u64);
    partial.write_all_at(b"no", 5).unwrap();
    assert_eq!(
        (right(true).await, right(false).await),
        (5, 0),
        "what was written is believed but for its end"
    );
    world.stop().await;
}
