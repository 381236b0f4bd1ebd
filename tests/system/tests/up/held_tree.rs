//! Tests for how many requests common programs need in a tree that was created under a write delegation.

use eggs_client::{AttributeChanges, Client, Directory, Durable, ListOptions, Replace};
use eggs_tests::{Up, runtime, scratch, until_hard_links_are_allowed, until_upgraded};

use crate::up::held::hold;

fn reads(client: &Client) -> u64 {
    client.metrics().requests.iter().filter(|of| of.kind == "shard_read").map(|of| of.count).sum()
}

fn chmod(mode: u32) -> AttributeChanges {
    AttributeChanges { mode: Some(mode), ..Default::default() }
}

/// Runs a test with a client that has a write delegation, the delegated directory `/d`, and a second client.
fn with_holder(test: impl AsyncFnOnce(&Client, &Directory, &Client)) {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    until_hard_links_are_allowed(&up);
    runtime().block_on(async {
        let other = up.client().await;
        until_upgraded(&other).await;
        let holder = up.client().await;
        holder.hold_directories("holder", Durable::AtSync);
        let top = holder.make("/d").directory().await.unwrap();
        hold(&holder, &top).await;
        Box::pin(test(&holder, &top, &other)).await;
        holder.release_directories().await.unwrap();
        assert!(holder.late_failures().is_empty());
    });
    up.ctl().assert_clean();
    up.stop();
}

#[test]
fn rsync_pattern_needs_no_reads_and_chmod_by_inode_recalls_delegation() {
    with_holder(async |holder, top, other| {
        let before = reads(holder);
        for n in 0..20 {
            let name = format!("file{n}");
            let file = top.make(".draft").file(name.clone()).await.unwrap().inode;
            assert_eq!(top.open(".draft").await.unwrap().read_all(99).await.unwrap(), name);
            holder.set_attributes_inode(file, chmod(0o640)).await.unwrap();
            top.rename_to(".draft", top, &name, Replace::File).await.unwrap();
        }
        assert_eq!(reads(holder), before);
        // The client does not know the attributes of files that were created before the delegation.
        let options = ListOptions { attributes: true, ..Default::default() };
        let listed = top.list(options).all().await.unwrap();
        assert_eq!(listed.iter().filter(|entry| entry.name.starts_with(b"file")).count(), 20);
        assert!(reads(holder) <= before + 1);

        holder.sync().await.unwrap();
        let file = top.lookup("file7").await.unwrap().inode;
        other.set_attributes_inode(file, chmod(0o600)).await.unwrap();
        assert_eq!(top.lookup("file7").await.unwrap().metadata.mode, 0o600);
    });
}

#[test]
fn purge_spares_small_file_just_opened_from_the_client_cache() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let running = runtime();
    let [holder, other] = [(); 2].map(|()| running.block_on(up.client()));
    let reader = running.block_on(async {
        until_upgraded(&other).await;
        until_upgraded(&holder).await;
        holder.hold_directories("holder", Durable::AtSync);
        let top = holder.make("/d").directory().await.unwrap();
        hold(&holder, &top).await;
        // A client with a delegation caches the contents of its most recent files.
        for n in 0..100 {
            top.make(n.to_string()).file("text").await.unwrap();
        }
        holder.sync().await.unwrap();
        let reader = top.lookup_and_open("0").await.unwrap().1.unwrap();
        other.unlink("/d/0").await.unwrap();
        reader
    });
    let purged = up.ctl().run(["purge", "--yes", "/d"]).text();
    assert!(purged.contains("a running program"), "{purged}");
    assert_eq!(running.block_on(reader.read_all(99)).unwrap(), "text");
    up.stop();
}

#[test]
fn queued_link_becomes_move_only_if_unlink_follows_immediately() {
    with_holder(async |holder, top, other| {
        let mut moves = 0;
        for n in 0..20 {
            let name = format!("object{n}");
            let file = top.make("tmp").file("object").await.unwrap().inode;
            top.queue_link((b"tmp", file), top, name.as_bytes()).await.unwrap().expect("it is queued");
            top.unlink("tmp").await.unwrap();
            let found = top.lookup(&name).await.unwrap().metadata;
            assert_eq!((found.inode, found.links()), (file, 1));
            moves += usize::from(found.anchor().is_none());
        }
        // On a busy machine, a link may be sent before its unlink is queued.
        assert!(moves >= 10, "{moves} moves");

        let file = top.make("one").file("linked").await.unwrap().inode;
        top.queue_link((b"one", file), top, b"two").await.unwrap().expect("it is queued");
        assert_eq!(holder.stat_inode(file).await.unwrap().links(), 2);
        assert_eq!(other.stat("/d/two").await.unwrap().inode, file);
        assert!(other.stat("/d/tmp").await.unwrap_err().is_not_found());
    });
}
