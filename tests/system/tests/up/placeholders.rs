//! Tests for placeholders: empty files that reserve a name for their writer and never appear in history
//! (SH-23).

use eggs_client::{Client, CreateOptions, Directory, ListOptions, Replace};
use eggs_proto::{InodeId, Time};
use eggs_tests::{Up, runtime, scratch, until_upgraded};

fn with_cluster(test: impl AsyncFnOnce(&Up, Client, Directory)) {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    runtime().block_on(async {
        let client = up.client().await;
        until_upgraded(&client).await;
        up.ctl().ok("mkdir /d");
        let directory = client.directory("/d").await.unwrap();
        test(&up, client, directory).await;
    });
    up.ctl().assert_clean();
    up.stop();
}

fn exclusive() -> CreateOptions {
    CreateOptions { replace: Replace::Refuse, ..CreateOptions::default() }
}

async fn listed(directory: &Directory, options: ListOptions) -> Vec<InodeId> {
    directory.list(options).all().await.unwrap().iter().map(|entry| entry.target).collect()
}

async fn listed_at(directory: &Directory, at: Time) -> Vec<InodeId> {
    listed(directory, ListOptions { at, ..ListOptions::default() }).await
}

async fn dead(directory: &Directory) -> Vec<InodeId> {
    listed(directory, ListOptions { dead: true, ..ListOptions::default() }).await
}

/// Writes a new file the way a mount does, starting with a placeholder.
async fn write_new(directory: &Directory, name: &str, contents: &[u8]) -> InodeId {
    let placeholder = directory.put_placeholder(name, &exclusive()).await.unwrap();
    let mut writer = directory.create(name, &CreateOptions::default()).await.unwrap();
    writer.write(contents).await.unwrap();
    writer.publish(placeholder.inode).await.unwrap().inode
}

#[test]
fn undelete_returns_the_former_contents() {
    with_cluster(async |up, _, directory| {
        let first = write_new(&directory, "f", b"first").await;
        directory.unlink("f").await.unwrap();
        write_new(&directory, "f", &vec![7; 100_000]).await;
        assert_eq!(dead(&directory).await, [first]);
        up.ctl().ok("mv /d/f /d/second");
        up.ctl().ok("undelete /d/f");
        assert_eq!(up.ctl().ok("cat /d/f").text(), "first");
    });
}

#[test]
fn placeholder_never_appears_in_history() {
    with_cluster(async |up, client, directory| {
        let ctl = up.ctl();
        let made = directory.put_placeholder("f", &exclusive()).await.unwrap();
        assert!(directory.put_placeholder("f", &exclusive()).await.unwrap_err().is_exists());
        assert_eq!(listed_at(&directory, Time::ZERO).await, [made.inode]);
        assert_eq!(listed_at(&directory, made.created_at).await, []);
        assert!(client.resolve_at("/d/f", made.created_at).await.unwrap_err().is_not_found());
        ctl.refused("rmdir /d", &["not empty"]);
        assert_eq!(ctl.ok("cat /d/f").text(), "");
        ctl.assert_clean();
        ctl.ok("rm -r /d");
        assert!(client.stat_inode(made.inode).await.unwrap_err().is_not_found());
        ctl.ok("undelete -r /d");
        assert_eq!(ctl.ok("ls /d").text(), "");
    });
}

#[test]
fn placeholder_is_moved_exchanged_and_replaced_across_shards() {
    with_cluster(async |up, client, here| {
        let mut there = here.clone();
        for n in (0..1000).map(|n| format!("/{n}")) {
            up.ctl().ok(&format!("mkdir {n}"));
            there = client.directory(&n).await.unwrap();
            if there.inode().shard() != here.inode().shard() {
                up.ctl().ok(&format!("mv {n} /e"));
                break;
            }
        }
        let moved = here.put_placeholder("a", &exclusive()).await.unwrap().inode;
        let replaced = there.put_placeholder("a", &exclusive()).await.unwrap().inode;
        let exchanged = here.put_placeholder("b", &exclusive()).await.unwrap();
        here.rename_to("a", &there, "a", Replace::File).await.unwrap();
        assert_eq!(listed_at(&there, client.now()).await, [moved]);
        assert!(client.stat_inode(replaced).await.unwrap_err().is_not_found());
        client.exchange("/d/b", "/e/a").await.unwrap();
        assert_eq!(listed_at(&here, client.now()).await, [moved]);
        assert_eq!(listed_at(&there, client.now()).await, [exchanged.inode]);
        assert_eq!(listed_at(&here, exchanged.created_at).await, []);
        assert_eq!((dead(&here).await, dead(&there).await), (vec![], vec![moved]));
    });
}

#[test]
fn tree_copies_skip_placeholder_and_keep_earlier_copy() {
    with_cluster(async |up, _, directory| {
        let ctl = up.ctl();
        let folder = scratch();
        let local = folder.path().display();
        write_new(&directory, "again", b"earlier").await;
        ctl.ok("mkdir /cp");
        let commands = [
            "cp -r /d /cp/".to_owned(),
            "sync --delete eggs:/d eggs:/sync".to_owned(),
            format!("get -r /d {local}/get"),
            format!("sync --delete eggs:/d {local}/sync"),
        ];
        for command in &commands {
            ctl.ok(command);
        }
        directory.unlink("again").await.unwrap();
        write_new(&directory, "empty", b"").await;
        for name in ["again", "new"] {
            directory.put_placeholder(name, &exclusive()).await.unwrap();
        }
        for command in &commands {
            let copied = ctl.run(command.split(' ')).code(0);
            assert!(copied.stderr.contains("/d/new: skipped"), "{command}: {}", copied.stderr);
        }
        for copy in ["/cp/d", "/sync"] {
            assert_eq!(ctl.names(copy), ["again", "empty"]);
            assert_eq!(ctl.ok(&format!("cat {copy}/again")).text(), "earlier");
        }
        for copy in ["get", "sync"].map(|name| folder.path().join(name)) {
            assert_eq!(["empty", "new"].map(|name| copy.join(name).exists()), [true, false]);
            assert_eq!(std::fs::read(copy.join("again")).unwrap(), b"earlier");
        }
    });
}

#[test]
fn purging_a_file_stored_directly_as_deleted_keeps_history_complete() {
    with_cluster(async |up, client, directory| {
        let kept = write_new(&directory, "kept", b"1").await;
        let then = client.now();
        let mut writer = directory.create("f", &CreateOptions::default()).await.unwrap();
        writer.write(&vec![7; 100_000]).await.unwrap();
        let death = writer.bury("f".into()).await.unwrap();
        assert_eq!(listed_at(&directory, death.created_at).await, [kept]);
        up.ctl().ok("purge --yes /d");
        assert_eq!((dead(&directory).await, listed_at(&directory, then).await), (vec![], vec![kept]));
    });
}

#[test]
fn empty_unfinished_file_can_be_stored_as_deleted_and_then_undeleted() {
    with_cluster(async |up, _, directory| {
        let mut writer = directory.create("f", &CreateOptions::default()).await.unwrap();
        let death = writer.bury("f".into()).await.unwrap();
        assert_eq!(dead(&directory).await, [death.target]);
        up.ctl().ok("undelete /d/f");
        assert_eq!(up.ctl().ok("cat /d/f").text(), "");
    });
}
