//! Tests for a few changes in a large directory.

use std::time::Duration;

use bytes::Bytes;
use eggs_client::{AttributeChanges, ListOptions, Replace, SmallFile, SomeNames};
use eggs_proto::limits::INDEXED_ENTRIES_MIN;
use eggs_proto::{InodeId, InodeType, ShardId, Time};

use crate::{World, path};

#[tokio::test(flavor = "multi_thread")]
async fn diff_reads_only_changed_names() {
    let world = World::start().await;
    let client = &world.client;
    // Shards refuse keep-alives until they have switched to the cluster's level.
    let switched = async {
        for shard in ShardId::all() {
            while client.hold_files(&[InodeId::new(InodeType::File, shard, 1 << 39)]).await.is_err() {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        }
    };
    tokio::time::timeout(Duration::from_secs(60), switched).await.unwrap();
    world.files(&["/d/sub/f"]).await;
    let directory = client.resolve("/d").await.unwrap();
    let names = (0..INDEXED_ENTRIES_MIN + 1).map(|n| Bytes::from(format!("f{n}"))).collect::<Vec<_>>();
    let file = |name: &Bytes| SmallFile {
        name: name.clone(),
        contents: Bytes::new(),
        attributes: None,
        replace: Replace::File,
    };
    let handle = client.directory_inode(directory).await.unwrap();
    assert!(handle.put_many(names.iter().map(file).collect()).await.iter().all(Result::is_ok));
    let since = client.now();

    world.files(&["/d/new", "/d/sub/g"]).await;
    client.unlink("/d/f7").await.unwrap();
    let census = client.patient_census(client.now()).await.unwrap();
    let changes = census.changes(directory, since).await.unwrap().unwrap();
    let changed = census.changed_names(directory, since, &changes).await.unwrap().unwrap();
    assert_eq!(Vec::from_iter(changed), ["f7", "new", "sub"]);
    let found = world.trees.diff(&path("/d"), since, Time::ZERO).await.unwrap();
    assert_eq!((found.added, found.removed, found.modified), (2, 1, 0));

    // Listing this many names takes several requests.
    let some = SomeNames::new(names.iter().step_by(3).cloned().collect());
    let listing = client.at(since).list_inode(directory, ListOptions::default()).only(Some(some));
    assert_eq!(listing.all().await.unwrap().len(), names.len().div_ceil(3));

    // The index does not record this file's change, so the whole directory is listed.
    let mode = AttributeChanges { mode: Some(0o600), ..AttributeChanges::default() };
    client.set_attributes("/d/f8", mode).await.unwrap();
    assert_eq!(world.trees.diff(&path("/d"), since, Time::ZERO).await.unwrap().modified, 1);
    world.stop().await;
}
