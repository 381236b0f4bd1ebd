//! Placeholders: empty files that hold a name for their writer, and that the past never has (SH-23).

use eggs_client::{Client, CreateOptions, Directory, ListOptions, NewAttributes, Replace};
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

/// As a mount does.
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
fn it_is_a_file_of_the_present_only() {
    with_cluster(async |up, client, directory| {
        let (ctl, made) = (up.ctl(), directory.put_placeholder("f", &exclusive()).await.unwrap());
        assert!(directory.put_placeholder("f", &exclusive()).await.unwrap_err().is_exists());
        assert_eq!(listed_at(&directory, Time::ZERO).await, [made.inode]);
        assert_eq!(listed_at(&directory, made.created_at).await, []);
        assert!(client.resolve_at("/d/f", made.created_at).await.unwrap_err().is_not_found());
        ctl.refused("rmdir /d", &["not empty"]);
        ctl.ok("cp -r /d /copy");
        assert_eq!(ctl.ok("cat /copy/f").text(), "");
        ctl.assert_clean();
        ctl.ok("rm -r /d");
        assert!(client.stat_inode(made.inode).await.unwrap_err().is_not_found());
        ctl.ok("undelete -r /d");
        assert_eq!(ctl.ok("ls /d").text(), "");
    });
}

#[test]
fn it_is_moved_exchanged_and_replaced_between_shards() {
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
fn a_copy_has_the_files_that_are_finished_while_it_runs() {
    const FILES: usize = 300;
    with_cluster(async |up, _, directory| {
        let local = scratch();
        let (get, ctl) = (format!("get -r /d {}/copy", local.path().display()), up.ctl());
        for (round, command) in ["cp -r /d /copy".to_owned(), get].into_iter().enumerate() {
            let names: Vec<String> = (0..FILES).map(|n| format!("{round}-{n}")).collect();
            for name in &names {
                directory.put_placeholder(name, &exclusive()).await.unwrap();
            }
            let ctl = ctl.clone();
            let copy = std::thread::spawn(move || drop(ctl.ok(&command)));
            let again = CreateOptions { replace: Replace::File, ..CreateOptions::default() };
            for name in names.iter().cycle().take_while(|_| !copy.is_finished()) {
                directory.put_placeholder(name, &again).await.unwrap();
            }
            copy.join().unwrap();
        }
        assert_eq!(ctl.ok("ls /copy").text().lines().count(), FILES);
        assert_eq!(std::fs::read_dir(local.path().join("copy")).unwrap().count(), 2 * FILES);
    });
}

#[test]
fn a_copy_has_the_attributes_of_the_file_that_it_has_read() {
    const FILES: usize = 300;
    with_cluster(async |up, client, directory| {
        let with_mode = |mode| {
            let attributes = Some(NewAttributes { mode, uid: 0, gid: 0, mtime: None });
            CreateOptions { attributes, ..CreateOptions::default() }
        };
        let names: Vec<String> = (0..FILES).map(|n| format!("{n:03}")).collect();
        let mut finished = Vec::new();
        for name in &names {
            let placeholder = directory.put_placeholder(name, &with_mode(0o644)).await.unwrap();
            let mut writer = directory.create(name, &with_mode(0o600)).await.unwrap();
            writer.write(b"secret").await.unwrap();
            finished.push(async move { writer.publish(placeholder.inode).await.unwrap() });
        }
        let ctl = up.ctl();
        let copy = std::thread::spawn(move || drop(ctl.ok("cp -r /d /copy")));
        while client.resolve("/copy/000").await.is_err() && !copy.is_finished() {}
        finished.into_iter().rev().collect::<tokio::task::JoinSet<_>>().join_all().await;
        copy.join().unwrap();
        for name in &names {
            let found = client.stat(format!("/copy/{name}")).await.unwrap();
            assert!(found.size == 0 || found.mode & 0o777 == 0o600, "{found:?}");
        }
    });
}

#[test]
fn purging_what_was_buried_leaves_the_past_whole() {
    with_cluster(async |up, client, directory| {
        let (kept, then) = (write_new(&directory, "kept", b"1").await, client.now());
        let mut writer = directory.create("f", &CreateOptions::default()).await.unwrap();
        writer.write(&vec![7; 100_000]).await.unwrap();
        let death = writer.bury("f".into()).await.unwrap();
        assert_eq!(listed_at(&directory, death.created_at).await, [kept]);
        up.ctl().ok("purge --yes /d");
        assert_eq!((dead(&directory).await, listed_at(&directory, then).await), (vec![], vec![kept]));
    });
}

#[test]
fn a_writer_without_bytes_is_buried() {
    with_cluster(async |up, _, directory| {
        let mut writer = directory.create("f", &CreateOptions::default()).await.unwrap();
        let death = writer.bury("f".into()).await.unwrap();
        assert_eq!(dead(&directory).await, [death.target]);
        up.ctl().ok("undelete /d/f");
        assert_eq!(up.ctl().ok("cat /d/f").text(), "");
    });
}
