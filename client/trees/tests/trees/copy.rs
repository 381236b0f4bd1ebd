use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use eggs_client::Refusal;
use eggs_trees::{CopyOptions, ErrorKind, Event, Hint, Input, Location, Progress, SyncChange, SyncOptions};
use parking_lot::Mutex;
use rustix::fs::{Mode, OFlags, mkdirat, openat};

use crate::{World, path};

/// Creates a local directory with a link and two files that total 5 bytes.
fn photos(world: &World) -> PathBuf {
    let photos = world.folder.path().join("photos");
    fs::create_dir_all(photos.join("below")).unwrap();
    fs::write(photos.join("a"), "aa").unwrap();
    fs::write(photos.join("below/b"), "bbb").unwrap();
    symlink("a", photos.join("link")).unwrap();
    photos
}

#[tokio::test(flavor = "multi_thread")]
async fn put_copy_and_get_round_trip_a_tree() {
    let world = World::start().await;
    let photos = photos(&world);
    let back = world.folder.path().join("back");
    let plain = CopyOptions::new();
    let recursive = CopyOptions::new().recursive(true);
    let failed = world.trees.put(vec![Input::from(&photos)], &path("/p"), &plain).await.unwrap_err();
    assert_eq!(failed.error().hint(), Some(&Hint::CopyRecursively));

    let progress = Progress::new();
    let trees = world.trees.clone().progress(&progress);
    let put = trees.put(vec![Input::from(&photos)], &path("/p"), &recursive).await.unwrap();
    let copied = trees.copy(&path("/p"), &path("/q"), &recursive).await.unwrap();
    let got = trees.get(&[path("/q")], &back, &recursive).await.unwrap();
    assert_eq!([put, copied, got].map(|done| (done.files, done.bytes)), [(3, 5); 3]);
    assert_eq!(progress.counts().files, 9, "a summary is of one call, and the progress of all");
    assert_eq!(fs::read(back.join("below/b")).unwrap(), b"bbb");
    assert_eq!(fs::read_link(back.join("link")).unwrap(), Path::new("a"));

    fs::write(back.join("a"), "edited").unwrap();
    let overwritten = Arc::new(Mutex::new(Vec::new()));
    let seen = overwritten.clone();
    let watched = trees.observer(move |event: Event<'_>| {
        if let Event::Overwriting(local) = event {
            seen.lock().push(local.to_owned());
        }
    });
    let got = watched.get(&[path("/q")], &back, &recursive).await.unwrap();
    assert_eq!((overwritten.lock().clone(), got.overwritten_same), (vec![back.join("a")], 2));
    assert!(world.trees.copy(&path("/p"), &path("/p/below/p"), &recursive).await.is_err());
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn copy_continues_after_a_refused_path() {
    let world = World::start().await;
    world.files(&["/d/a"]).await;
    let photos = photos(&world);
    let keep = CopyOptions::new().no_clobber(true);
    let sources = ["missing", "a", "below/b"].map(|name| Input::from(photos.join(name)));
    let failed = world.trees.put(sources.into(), &path("/d"), &keep).await.unwrap_err();
    assert_eq!((failed.error().kind(), failed.summary().files), (ErrorKind::Incomplete, 1));
    let refused: Vec<_> = world.refused.lock().iter().map(eggs_trees::Error::refusal).collect();
    assert_eq!(refused, [None, Some(Refusal::Exists)]);

    let stream = Input::Stream("a text".to_owned(), Box::new(&b"text"[..]));
    assert_eq!(world.trees.put(vec![stream], &path("/d/text"), &keep).await.unwrap().bytes, 4);
    assert!(!world.trees.remove_unfinished(&path("/d/text")).await.unwrap());
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn sync_copies_and_removes_differing_entries() {
    let world = World::start().await;
    world.files(&["/p/a", "/p/old/x", "/p/kept.tmp"]).await;
    let source = Location::Local(photos(&world));
    let destination = Location::Cluster(path("/p"));
    let options = SyncOptions::new().delete(true).exclude("*.tmp".parse().unwrap());
    let plan = Arc::new(Mutex::new(Vec::new()));
    let seen = plan.clone();
    let watched = world.trees.clone().observer(move |event: Event<'_>| {
        if let Event::WouldSync { change, path, .. } = event {
            seen.lock().push((String::from_utf8_lossy(path).into_owned(), change));
        }
    });
    let planned = watched.sync(&source, &destination, &options.clone().dry_run(true)).await.unwrap();
    let add = SyncChange::Add;
    let update = SyncChange::Update;
    let remove = SyncChange::Remove;
    let expected = [("below", add), ("a", update), ("link", add), ("below/b", add), ("old", remove)];
    assert_eq!(*plan.lock(), expected.map(|(path, change)| (path.to_owned(), change)));
    assert!(world.exists("/p/old/x").await && !world.exists("/p/below").await);

    let synced = world.trees.sync(&source, &destination, &options).await.unwrap();
    assert_eq!(
        [planned, synced].map(|done| (done.copied.files, done.copied.bytes, done.removed)),
        [(3, 5, 1); 2]
    );
    assert!(world.exists("/p/kept.tmp").await && !world.exists("/p/old").await);
    let again = world.trees.sync(&source, &destination, &options).await.unwrap();
    assert_eq!((again.copied.files, again.same_files), (0, 3));

    let failed = world.trees.sync(&source, &source, &options).await.unwrap_err();
    assert_eq!((failed.error().kind(), failed.summary().has_started), (ErrorKind::Invalid, false));
    let empty = world.folder.path().join("empty");
    fs::create_dir(&empty).unwrap();
    let failed = world.trees.sync(&Location::Local(empty), &destination, &options).await.unwrap_err();
    assert_eq!(failed.error().hint(), Some(&Hint::RemoveInstead));
    assert!(world.exists("/p/a").await);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn sync_reads_local_paths_beyond_the_kernel_limit() {
    let world = World::start().await;
    let photos = photos(&world);
    let name = "n".repeat(200);
    let deep = (0..25).fold(fs::File::open(&photos).unwrap(), |above, _| {
        mkdirat(&above, &name, Mode::RWXU).unwrap();
        openat(&above, &name, OFlags::DIRECTORY, Mode::empty()).unwrap().into()
    });
    openat(&deep, "file", OFlags::CREATE | OFlags::WRONLY, Mode::RWXU).unwrap();
    let source = Location::Local(photos);
    let destination = Location::Cluster(path("/p"));
    let synced = world.trees.sync(&source, &destination, &SyncOptions::new()).await.unwrap();
    assert_eq!(synced.copied.files, 4);
    world.stop().await;
}
