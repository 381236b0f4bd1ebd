//! Tests of point-in-time views of the tree, and of the version history of a name.

use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use eggs_client::key_versions::{Kind, VersionId};
use eggs_client::{
    AttributeChanges, Came, Client, CreateOptions, Dropped, LifetimeChange, ListOptions, Made,
    MoreAttributes, NewAttributes, OtherName, Refusal, Replace, SmallFile, VersioningChange, Went, file_time,
    system_time,
};
use eggs_proto::{Device, InodeId, SpecialFile, Time};

use super::{World, kind};

async fn put(client: &Client, path: &str, contents: &'static str) {
    let options = CreateOptions { replace: Replace::File, ..CreateOptions::default() };
    client.put_bytes(path, contents.into(), &options).await.unwrap();
}

fn attribute(name: &'static str, value: &'static str) -> (Bytes, Bytes) {
    (name.into(), value.into())
}

async fn set_mode(client: &Client, path: &str, mode: u32) {
    let changes = AttributeChanges { mode: Some(mode), ..AttributeChanges::default() };
    client.set_attributes(path, changes).await.unwrap();
}

/// Waits until the shard of `directory` keeps attribute history. Shards start doing so once they know that
/// all hosts support it, which takes a moment in a new cluster.
async fn wait_for_attribute_history(client: &Client, directory: &str) {
    let began = Instant::now();
    loop {
        set_mode(client, directory, 0o700).await;
        let then = client.now();
        set_mode(client, directory, 0o755).await;
        if client.at(then).stat(directory).await.unwrap().mode == 0o700 {
            return;
        }
        assert!(began.elapsed() < Duration::from_secs(30), "{directory} does not remember what it was");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn all_reading_calls_see_the_same_instant() {
    let world = World::start().await;
    let client = &world.client;
    client.mkdir_all("/a/b").await.unwrap();
    put(client, "/a/f", "one").await;
    put(client, "/a/b/g", "two").await;
    client.symlink("/a/link", "b/g", &CreateOptions::default()).await.unwrap();
    let file = client.resolve("/a/f").await.unwrap();
    let then = client.now();
    // Replace, delete or move every entry.
    put(client, "/a/f", "another").await;
    client.unlink("/a/link").await.unwrap();
    client.rename("/a/b", "/c", Replace::Refuse).await.unwrap();
    client.unlink("/c/g").await.unwrap();
    client.rename("/a", "/d", Replace::Refuse).await.unwrap();

    let view = client.at(then);
    assert_eq!(view.time(), then);
    assert_eq!(view.resolve("/a/f").await.unwrap(), file);
    assert_eq!(view.stat("/a/f").await.unwrap().size, 3);
    assert_eq!(
        view.lookup("/a/f").await.unwrap().inode,
        client.resolve_at("/a/f", then).await.unwrap().inode
    );
    assert_eq!(view.open("/a/link").await.unwrap().read_all(9).await.unwrap(), "two");
    assert_eq!(view.read_link("/a/link").await.unwrap(), "b/g");
    assert_eq!(view.real_path("/a/link").await.unwrap(), b"/a/b/g");
    assert_eq!(kind(view.stat("/d").await), Refusal::NotFound);
    let names = |entries: Vec<eggs_client::Entry>| -> Vec<Bytes> {
        entries.into_iter().map(|entry| entry.name).collect()
    };
    let listing = view.list("/a", ListOptions::default()).await.unwrap();
    assert_eq!(names(listing.all().await.unwrap()), ["b", "f", "link"]);

    let directory = view.directory("/a").await.unwrap();
    let below = directory.directory("b").await.unwrap();
    assert_eq!(names(below.list(ListOptions::default()).all().await.unwrap()), ["g"]);
    assert_eq!(below.open("g").await.unwrap().read_all(9).await.unwrap(), "two");
    assert_eq!(directory.read_link("link").await.unwrap(), "b/g");
    // Opening the directory by its current name yields the same directory.
    let same = client.directory("/d").await.unwrap().at(then);
    assert_eq!((same.inode(), same.lookup("f").await.unwrap().inode), (directory.inode(), file));

    let found = view.find_many(&["/a/f", "/d/f", "/a/b/g"]).await;
    assert!(found[0].is_ok() && found[1].is_err() && found[2].is_ok(), "{found:?}");
    let mut reader = view.read_paths(&["/a/b/g", "/a/f"]).await;
    for contents in ["two", "one"] {
        assert_eq!(reader.next().await.unwrap().unwrap().contents.unwrap(), contents);
    }

    // An unset instant means the present at the time of each call.
    let present = client.at(Time::ZERO);
    assert_eq!(kind(present.stat("/a").await), Refusal::NotFound);
    assert_eq!(present.stat("/d/f").await.unwrap().size, 7);
    put(client, "/new", "").await;
    assert!(present.stat("/new").await.is_ok());
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn view_returns_historical_attributes() {
    let world = World::start().await;
    let client = &world.client;
    client.mkdir("/d", None).await.unwrap();
    wait_for_attribute_history(client, "/d").await;
    put(client, "/d/f", "one").await;
    let changes = |mode, value: &'static str| AttributeChanges {
        mode: Some(mode),
        set_xattrs: vec![("user.a".into(), value.into())],
        ..AttributeChanges::default()
    };
    client.set_attributes("/d/f", changes(0o640, "old")).await.unwrap();
    client.set_attributes("/d", changes(0o750, "old")).await.unwrap();
    let then = client.now();
    client.set_attributes("/d/f", changes(0o600, "new")).await.unwrap();
    client.set_attributes("/d", changes(0o700, "new")).await.unwrap();

    let view = client.at(then);
    let old = vec![(Bytes::from("user.a"), Bytes::from("old"))];
    for (path, mode) in [("/d/f", 0o640), ("/d", 0o750)] {
        let by_path = view.stat(path).await.unwrap();
        assert_eq!((by_path.mode, &by_path.xattrs), (mode, &old), "{path}");
        let by_inode = view.stat_inode(by_path.inode).await.unwrap();
        assert_eq!((by_inode.mode, &by_inode.xattrs), (mode, &old), "{path}");
    }
    for (path, mode) in [("/d", 0o640), ("/", 0o750)] {
        let options = ListOptions { attributes: true, ..ListOptions::default() };
        let entries = view.list(path, options).await.unwrap().all().await.unwrap();
        assert_eq!(entries[0].metadata.as_ref().unwrap().mode, mode, "in {path}");
    }
    assert_eq!(client.stat("/d/f").await.unwrap().mode, 0o600);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn versions_report_how_they_were_created_and_removed() {
    let world = World::start().await;
    let client = &world.client;
    let directory = client.mkdir("/d", None).await.unwrap();
    let elsewhere = client.mkdir("/e", None).await.unwrap();
    for path in ["/d", "/e"] {
        wait_for_attribute_history(client, path).await;
    }
    put(client, "/d/f", "1").await;
    put(client, "/d/f", "22").await;
    client.unlink("/d/f").await.unwrap();
    let death = client.death_of("/d/f", Time::ZERO).await.unwrap();
    client.undelete(&death, directory, "f").await.unwrap();
    client.rename("/d/f", "/e/g", Replace::Refuse).await.unwrap();
    put(client, "/d/f", "333").await;
    // Longer names with the same prefix must not be listed as versions.
    put(client, "/d/f2", "").await;

    let name = |directory, name: &'static str| OtherName { directory, name: name.into() };
    let mut versions = client.versions("/d/f").await.unwrap();
    let mut told = Vec::new();
    while let Some(version) = versions.next().await.unwrap() {
        assert_eq!(version.died_at.is_none(), told.is_empty(), "{version:?}");
        told.push((version.metadata.map(|metadata| metadata.size), version.came, version.went));
    }
    let expected = [
        (Some(3), Came::Created, None),
        (Some(2), Came::Undeleted, Some(Went::To(name(elsewhere, "g")))),
        (Some(2), Came::Replaced, Some(Went::Deleted)),
        (Some(1), Came::Created, Some(Went::Replaced)),
    ];
    assert_eq!(told, expected);
    let mut moved = client.versions("/e/g").await.unwrap();
    assert_eq!(moved.next().await.unwrap().unwrap().came, Came::From(name(directory, "f")));
    assert!(moved.next().await.unwrap().is_none());
    assert!(client.versions("/d/never").await.unwrap().next().await.unwrap().is_none());
    assert_eq!(kind(client.versions("/no/f").await), Refusal::NotFound);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn all_versions_are_listed_across_pages() {
    /// Enough versions to fill several pages.
    const VERSIONS: u64 = 700;
    let world = World::start().await;
    let client = &world.client;
    let options = CreateOptions { replace: Replace::File, ..CreateOptions::default() };
    for n in 0..VERSIONS {
        client.put_bytes("/f", vec![0_u8; n as usize].into(), &options).await.unwrap();
    }
    let mut versions = client.versions("/f").await.unwrap();
    for n in (0..VERSIONS).rev() {
        let version = versions.next().await.unwrap().unwrap();
        assert_eq!(version.metadata.unwrap().size, n);
    }
    assert!(versions.next().await.unwrap().is_none());
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn key_versions_are_found_and_dropped_in_removed_directory() {
    /// More versions than fit in the first page.
    const VERSIONS: usize = 40;
    let world = World::start().await;
    let client = &world.client;
    client.mkdir_all("/bucket/d").await.unwrap();
    client.set_lifetimes("/bucket", &LifetimeChange::new().versioning(VersioningChange::On)).await.unwrap();
    let mut ids = Vec::new();
    for _ in 0..VERSIONS {
        put(client, "/bucket/d/f", "old").await;
        ids.insert(0, VersionId::Inode(client.resolve("/bucket/d/f").await.unwrap()));
    }
    let bucket = client.directory("/bucket").await.unwrap();
    let path = [Bytes::from("d")];
    let name = Bytes::from("f");
    let directory = bucket.directory("d").await.unwrap();
    let marked = directory.delete_with_markers(std::slice::from_ref(&name), NewAttributes::default()).await;
    let marker = marked[0].as_ref().unwrap().id;
    bucket.rmdir("d").await.unwrap();

    let removed = bucket.key_place(&path).await.unwrap();
    let mut versions = client.key_versions(&removed.place, &name, Some(marker));
    for &id in &ids {
        assert_eq!(versions.next().await.unwrap().map(|version| version.id), Some(id));
    }
    assert_eq!(versions.next().await.unwrap(), None);
    let top = client.find_version(&removed.place, &name, None).await.unwrap().unwrap();
    assert_eq!((top.id, top.kind), (marker, Kind::Marker));
    let oldest = client.find_version(&removed.place, &name, ids.last().copied()).await.unwrap().unwrap();
    assert_eq!(client.version_metadata(&oldest).await.unwrap().size, 3);
    let refused = client.drop_version(&removed.place, &name, marker, None).await.unwrap();
    assert_eq!(refused, Dropped::NeedsDirectory(directory.inode()));

    for (_, death) in removed.way_to(directory.inode()) {
        client.undelete(&death, death.directory, &death.name).await.unwrap();
    }
    let place = bucket.key_place(&path).await.unwrap().place;
    // Each of these concurrent drops either restores the next version, or removes a version that the other
    // drops were about to restore.
    let all = [marker].into_iter().chain(ids[..VERSIONS - 1].iter().copied()).collect::<Vec<_>>();
    let drops = all.iter().map(|&id| client.drop_version(&place, &name, id, None)).collect::<Vec<_>>();
    for dropped in futures_util::future::join_all(drops).await {
        assert!(matches!(dropped, Ok(Dropped::Done(_))), "{dropped:?}");
    }
    let of_another_file =
        client.drop_version(&place, &name, oldest.id, Some(InodeId(top.entry.target))).await;
    assert_eq!(of_another_file.unwrap(), Dropped::Missing);
    assert_eq!(VersionId::Inode(client.resolve("/bucket/d/f").await.unwrap()), oldest.id);
    assert_eq!(client.drop_version(&place, &name, marker, None).await.unwrap(), Dropped::Missing);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn exchange_expected_fails_if_targets_changed() {
    let world = World::start().await;
    let client = &world.client;
    client.mkdir("/d", None).await.unwrap();
    for path in ["/d/a", "/d/b", "/c"] {
        put(client, path, "old").await;
    }
    for other in ["/d/b", "/c"] {
        let one = client.resolve("/d/a").await.unwrap();
        let two = client.resolve(other).await.unwrap();
        client.exchange_expected("/d/a", other, (one, two)).await.unwrap();
        assert_eq!(client.resolve("/d/a").await.unwrap(), two);
        let again = client.exchange_expected("/d/a", other, (one, two)).await;
        assert_eq!(kind(again), Refusal::Changed, "{other}");
        assert_eq!(client.resolve("/d/a").await.unwrap(), two);
    }
    world.stop().await;
}

/// Creation calls return the new inode's timestamps, so that a mount does not need to request them again.
#[tokio::test(flavor = "multi_thread")]
async fn creation_calls_return_the_inode_timestamps() {
    let world = World::start().await;
    let client = &world.client;
    client.mkdir("/d", None).await.unwrap();
    wait_for_attribute_history(client, "/d").await;
    let directory = client.directory("/d").await.unwrap();
    let options = CreateOptions::default();
    let made = [
        directory.mknod("pipe", SpecialFile::Fifo, Device::default(), &options).await.unwrap(),
        directory.make_link("link", "target", &options).await.unwrap(),
        directory.make_directory("below", None, MoreAttributes::default()).await.unwrap(),
    ];
    for Made { inode, at } in made {
        let found = client.stat_inode(inode).await.unwrap();
        let times = [found.created_at, found.mtime, found.atime, found.changed_at];
        assert_eq!(times, [at.unwrap(); 4], "{:?}", found.kind);
    }
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn new_files_keep_xattrs_and_pre_1970_mtimes() {
    let world = World::start().await;
    let client = &world.client;
    let before = SystemTime::UNIX_EPOCH - Duration::from_millis(1_500);
    let attributes =
        NewAttributes { mode: 0o600, mtime: Some(file_time(before).0), ..NewAttributes::default() };
    let options = CreateOptions { attributes: Some(attributes), ..CreateOptions::default() };
    // Extended attributes need not be sorted.
    let more = || MoreAttributes {
        xattrs: vec![attribute("user.b", "2"), attribute("user.a", "1")],
        ..MoreAttributes::default()
    };
    let root = client.directory("/").await.unwrap();
    root.mkdir_with("directory", Some(attributes), more()).await.unwrap();
    for (path, size) in [("/written", 10), ("/longer", 300_000)] {
        let mut writer = client.create(path, &options).await.unwrap().with(more());
        writer.write(&vec![7_u8; size]).await.unwrap();
        writer.finish().await.unwrap();
    }
    let files = [("short", 10), ("middle", 100_000)].map(|(name, size)| {
        let contents = vec![7_u8; size].into();
        let file =
            SmallFile { name: name.into(), contents, attributes: Some(attributes), replace: Replace::Refuse };
        (file, more())
    });
    assert!(root.put_many_with(files.into()).await.iter().all(Result::is_ok));

    let expected =
        [("user.a", "1"), ("user.b", "2")].map(|(name, value)| (Bytes::from(name), Bytes::from(value)));
    for path in ["/directory", "/written", "/longer", "/short", "/middle"] {
        let metadata = client.stat(path).await.unwrap();
        assert_eq!(metadata.xattrs, expected, "{path}");
        assert_eq!(system_time(metadata.mtime), Some(before), "{path}");
    }
    world.stop().await;
}

/// The coordinator replies before its last step, so each round races with that step.
#[tokio::test(flavor = "multi_thread")]
async fn old_name_is_listed_in_history_once_move_is_acknowledged() {
    let world = World::start().await;
    let client = &world.client;
    client.mkdir_all("/d").await.unwrap();
    let directory = client.resolve("/d").await.unwrap();
    for round in 0..300 {
        let name = format!("{round:03}");
        let old = format!("/d/{name}");
        let new = format!("/{name}");
        let is_directory = round % 2 == 0;
        let exchanges = round % 3 == 0;
        if is_directory {
            client.mkdir_all(&old).await.unwrap();
        } else {
            put(client, &old, "old").await;
        }
        if exchanges {
            put(client, &new, "new").await;
            client.exchange(&old, &new).await.unwrap();
        } else {
            client.rename(&old, &new, Replace::Refuse).await.unwrap();
        }
        let options = ListOptions { dead: true, prefix: name.into(), ..ListOptions::default() };
        assert_eq!(client.list_inode(directory, options).all().await.unwrap().len(), 1, "{old}");
    }
    world.stop().await;
}
