//! Tests that a client with read delegations sends no requests for an unchanged tree, and sees every change
//! immediately (CL-50).

use std::collections::BTreeSet;
use std::fs;
use std::time::Instant;

use eggs_client::{AttributeChanges, Client, Directory, Durable, FileReader, ListOptions, Login, Replace};
use eggs_tests::{
    TOO_LONG, Up, bytes, runtime, scratch, stored_blocks, until, until_hard_links_are_allowed, until_upgraded,
};

use crate::up::held::hold;

const FILES: usize = 20;

fn reads(client: &Client) -> u64 {
    client.metrics().requests.iter().find(|requests| requests.kind == "shard_read").unwrap().count
}

/// Creates `top` with files, a subdirectory, a symlink, and a hard link that is the only remaining name of
/// its file.
async fn fill(client: &Client, top: &str) {
    let directory = client.make(top).directory().await.unwrap();
    directory.make("sub").directory().await.unwrap();
    directory.make("link").symlink("0").await.unwrap();
    for n in 0..FILES {
        directory.make(n.to_string()).file("text").await.unwrap();
    }
    directory.make("first").file("object").await.unwrap();
    client.hard_link(format!("{top}/first"), format!("{top}/object")).await.unwrap();
    directory.unlink("first").await.unwrap();
}

/// Returns everything that a listing, `stat` and `open` report about a directory, including some names that
/// may not exist.
async fn observe(client: &Client, top: &str) -> Vec<String> {
    let options = ListOptions { attributes: true, ..ListOptions::default() };
    let entries = client.list(top, options).await.unwrap().all().await.unwrap();
    let mut seen = vec![format!("{:?}", client.stat(top).await.unwrap().mtime)];
    for entry in entries {
        let it = entry.metadata.unwrap();
        seen.push(format!("{:?} {:?} {:o} {:?}", entry.name, it.inode, it.mode, it.changed_at));
    }
    for name in (0..FILES).map(|n| n.to_string()).chain(["new", "object", "sub", "sub/new"].map(String::from))
    {
        let path = format!("{top}/{name}");
        let found = client.stat(&path).await.ok().map(|it| (it.inode, it.size, it.mode, it.changed_at));
        seen.push(format!("{name} {found:?} {}", client.open(&path).await.is_ok()));
    }
    seen
}

async fn until_served_from_cache(reader: &Client, top: &str) {
    let began = Instant::now();
    loop {
        let before = reads(reader);
        observe(reader, top).await;
        if reads(reader) == before {
            return;
        }
        assert!(began.elapsed() < TOO_LONG, "{top} still costs {} reads", reads(reader) - before);
    }
}

const CHANGES: [&str; 10] =
    ["new", "replace", "chmod", "chmod link", "link", "rename", "rename sub", "unlink", "rmdir", "below"];

async fn change(client: &Client, top: &str, what: &str) {
    let directory = client.directory(top).await.unwrap();
    let mode = AttributeChanges { mode: Some(0o600), ..AttributeChanges::default() };
    match what {
        "new" => _ = directory.make("new").file("new").await.unwrap(),
        "replace" => _ = directory.make("1").replace(Replace::File).file("longer").await.unwrap(),
        "chmod" => client.set_attributes(format!("{top}/1"), mode).await.unwrap(),
        "chmod link" => client.set_attributes(format!("{top}/object"), mode).await.unwrap(),
        "link" => client.hard_link(format!("{top}/object"), format!("{top}/sub/new")).await.unwrap(),
        "rename" => _ = directory.rename_to("1", &directory, "2", Replace::File).await.unwrap(),
        "rename sub" => _ = directory.rename_to("sub", &directory, "other", Replace::Refuse).await.unwrap(),
        "unlink" => directory.unlink("1").await.unwrap(),
        "rmdir" => _ = directory.rmdir("sub").await.unwrap(),
        _ => _ = client.make(format!("{top}/sub/new")).file("new").await.unwrap(),
    }
}

#[test]
fn idle_tree_needs_no_requests_and_every_change_is_seen() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    until_hard_links_are_allowed(&up);
    runtime().block_on(async {
        let other = up.client().await;
        until_upgraded(&other).await;
        other.make("/d").directory().await.unwrap();
        // After a recall, a directory is not delegated again for a while, so each change uses its own
        // directory.
        let tops = |who| CHANGES.map(|what| (format!("/d/{who} {what}"), what));
        for (top, _) in tops("own").into_iter().chain(tops("other")) {
            fill(&other, &top).await;
        }
        let reader = up.client().await;
        reader.share_directories("reader");
        for (who, writer) in [("own", &reader), ("other", &other)] {
            for (top, what) in tops(who) {
                until_served_from_cache(&reader, &top).await;
                change(writer, &top, what).await;
                assert_eq!(observe(&reader, &top).await, observe(&other, &top).await, "{top}");
            }
        }
        until_served_from_cache(&reader, "/d/own chmod").await;
        let opened = reader.open("/d/own chmod/3").await.unwrap();
        assert_eq!(opened.read_all(100).await.unwrap(), "text");
        reader.end_shared_holds().await;
    });
    up.ctl().assert_clean();
    up.stop();
}

/// The write delegation leaves lookups of hard links to the read delegation, which then prefetches the
/// directory listing.
#[test]
fn client_does_not_recall_its_own_write_delegation() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    until_hard_links_are_allowed(&up);
    runtime().block_on(async {
        let client = up.client().await;
        until_upgraded(&client).await;
        let directory = client.make("/d").directory().await.unwrap();
        directory.make("0").file("text").await.unwrap();
        for n in 1..FILES {
            client.hard_link("/d/0", format!("/d/{n}")).await.unwrap();
        }
        client.hold_directories("both", Durable::AtSync);
        client.share_directories("both");
        hold(&client, &directory).await;
        let mut are_queued = Vec::new();
        for n in 0..200 {
            directory.lookup((n % FILES).to_string()).await.unwrap();
            directory.make(format!("new{n}")).file("text").await.unwrap();
            are_queued.push(!client.unsynced().is_empty());
        }
        assert!(client.has_shared_hold(directory.inode()));
        assert!(are_queued[180..].contains(&true), "{are_queued:?}");
        client.release_directories().await.unwrap();
        client.end_shared_holds().await;
    });
    up.stop();
}

/// Returns the contents of a file that is inline, mirrored or striped.
fn small_file(n: usize) -> Vec<u8> {
    bytes([1 << 10, 12 << 10, 200 << 10][n % 3], n as u64)
}

/// Reads the files of a directory in a scattered order, and returns the number of requests to shards.
async fn read_small_files(reader: &Client, directory: &Directory) -> u64 {
    let before = reads(reader);
    for n in (0..FILES).map(|n| n * 7 % FILES) {
        let file = directory.open(n.to_string()).await.unwrap();
        assert!(file.read_all(1 << 20).await.unwrap() == small_file(n), "{n}");
    }
    reads(reader) - before
}

fn blocks_on_disks(up: &Up) -> BTreeSet<u64> {
    let disks = fs::read_dir(up.data().join("disks")).unwrap();
    disks.flat_map(|disk| stored_blocks(&disk.unwrap().path())).map(|block| block.id).collect()
}

#[test]
fn prefetched_spans_save_all_requests_and_respect_restripes_and_grants() {
    let folder = scratch();
    let up = Up::start_to_collect(&folder.path().join("data"));
    let (ctl, runtime) = (up.ctl(), runtime());
    let old_blocks = runtime.block_on(async {
        let writer = up.client().await;
        until_upgraded(&writer).await;
        let directory = writer.make("/d").directory().await.unwrap();
        let mut blocks = BTreeSet::new();
        for n in 0..FILES {
            let file = directory.make(n.to_string()).file(small_file(n)).await.unwrap();
            let spans = writer.spans(file.inode).await.unwrap();
            blocks.extend(
                spans.iter().flat_map(|span| &span.blocks).flat_map(|it| &it.blocks).map(|it| it.block),
            );
        }
        blocks
    });
    // Change the policy first, because that would recall the directory.
    ctl.ok("policy set /d span=4K:inline,64M:3+2");
    let login = Login::parse(&ctl.add_user("ann", "none")).unwrap();
    ctl.ok("grant ann /d reader");
    let reader = runtime.block_on(async {
        let reader = Client::builder().login(login).connect().await.unwrap();
        reader.share_directories("reader");
        reader
    });
    // A user can hold only directories within their grants, so a path from the root always costs a request.
    let directory = runtime.block_on(reader.directory("/d")).unwrap();
    let until_no_requests = || {
        runtime.block_on(async {
            let began = Instant::now();
            while read_small_files(&reader, &directory).await > 0 {
                assert!(began.elapsed() < TOO_LONG, "reads still cost requests to shards");
            }
        });
    };
    until_no_requests();

    let _job = ctl.run(["restripe", "/d", "--wait"]).code(0);
    until("the old blocks are erased", TOO_LONG, || {
        blocks_on_disks(&up).is_disjoint(&old_blocks).then_some(())
    });
    until_no_requests();

    let unread = ["0", "1"].map(|name| {
        until("an open from memory", TOO_LONG, || {
            Some(runtime.block_on(directory.open(name)).unwrap()).filter(FileReader::is_from_memory)
        })
    });
    ctl.ok("revoke ann /d");
    until("the grant has ended", TOO_LONG, || runtime.block_on(directory.open("0")).err());
    for file in unread {
        assert!(runtime.block_on(file.read_all(1 << 20)).is_err());
    }
    runtime.block_on(reader.end_shared_holds());
    up.stop();
}
