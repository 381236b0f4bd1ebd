//! Tests for entries that are removed or moved after their parent was listed, but before they are read.

use std::fs;
use std::path::Path;
use std::sync::Once;
use std::time::{Duration, UNIX_EPOCH};

use eggs_client::{Client, CreateOptions, NewAttributes, Refusal, Replace};
use eggs_proto::Time;
use eggs_trees::{
    CopyOptions, Error, Event, FindOptions, Input, Location, PurgeOptions, SyncOptions, Trees, VerifyOptions,
};
use tokio::runtime::Handle;
use tokio::task::block_in_place;

use crate::{World, path};

const GONE: &str = "/d/gone";

/// Creates [`GONE`], and returns a `Trees` that removes it at the first event for which `is_due` returns
/// true.
async fn removing(world: &World, is_due: fn(Event<'_>) -> bool) -> Trees {
    world.client.mkdir(GONE, None).await.unwrap();
    let client = world.client.clone();
    let runtime = Handle::current();
    let once = Once::new();
    Trees::new(&world.client).observer(move |event: Event<'_>| {
        if is_due(event) {
            once.call_once(|| {
                block_in_place(|| runtime.block_on(client.rmdir(GONE))).unwrap();
            });
        }
    })
}

fn assert_missing(error: &Error) {
    assert_eq!(error.subject(), GONE, "{error}");
    assert_eq!(error.refusal(), Some(Refusal::NotFound), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn readers_skip_a_vanished_directory_unless_it_was_named() {
    let world = World::start().await;
    world.files(&["/d/a", "/d/stays/b"]).await;
    let view = world.client.at(Time::ZERO);
    let finds_it =
        |event: Event<'_>| matches!(event, Event::Matched { path, .. } if path.to_string() == GONE);

    let trees = removing(&world, finds_it).await;
    let found = trees.find(&view, &path("/d"), &FindOptions::new()).await.unwrap();
    assert_eq!(found.files, 2);
    assert!(!world.exists(GONE).await);

    let trees = removing(&world, |event| matches!(event, Event::Verified { .. })).await;
    let verified = trees.verify(&[path("/d")], &VerifyOptions::new().recursive(true)).await.unwrap();
    assert_eq!((verified.files, verified.refused), (2, 0));
    assert!(!world.exists(GONE).await);

    let trees = removing(&world, finds_it).await;
    let failed = trees.find(&view, &path(GONE), &FindOptions::new()).await.unwrap_err();
    assert_missing(failed.error());
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn copies_do_not_treat_vanished_directory_as_empty() {
    let world = World::start().await;
    world.files(&["/d/a", "/d/stays/b"]).await;
    let local = world.folder.path().join("copy");
    fs::create_dir_all(local.join("gone")).unwrap();
    fs::write(local.join("gone/kept"), "kept").unwrap();
    fs::write(local.join("a"), "other contents").unwrap();

    let trees = removing(&world, |event| matches!(event, Event::Overwriting(_))).await;
    let failed = trees.get(&[path("/d")], &local, &CopyOptions::new().recursive(true)).await.unwrap_err();
    assert_missing(failed.error());
    assert!(local.join("stays/b").exists());

    fs::remove_file(local.join("a")).unwrap();
    let trees = removing(&world, |event| matches!(event, Event::WouldSync { .. })).await;
    let source = Location::Cluster(path("/d"));
    let destination = Location::Local(local.clone());
    // Use a dry run, because only it emits an event at the right moment. It finds its removals in the same
    // way as a real run.
    let options = SyncOptions::new().delete(true).dry_run(true);
    let failed = trees.sync(&source, &destination, &options).await.unwrap_err();
    assert_missing(failed.error());
    assert_eq!(failed.summary().removed, 0);
    world.stop().await;
}

/// Creates the placeholder `/d/new`. Retries, because a new cluster creates ordinary files instead until it
/// has reached its level.
async fn make_placeholder(client: &Client) {
    let directory = client.directory("/d").await.unwrap();
    loop {
        let made = directory.put_placeholder("new", &CreateOptions::default()).await.unwrap();
        if directory.at(made.created_at).lookup("new").await.is_err_and(|error| error.is_not_found()) {
            return;
        }
        directory.unlink("new").await.unwrap();
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Returns a `Trees` that moves a file when `/d` has been listed, and its subdirectories have not.
fn moving(world: &World, from: &'static str, to: &'static str) -> Trees {
    changing(world, move |client| async move {
        client.rename(from, to, Replace::Refuse).await.unwrap();
    })
}

/// Returns a `Trees` that runs `change` when `/d` has been listed, and its subdirectories have not.
fn changing<F: Future<Output = ()>>(
    world: &World,
    change: impl Fn(Client) -> F + Send + Sync + 'static,
) -> Trees {
    let client = world.client.clone();
    let runtime = Handle::current();
    let once = Once::new();
    Trees::new(&world.client).observer(move |event: Event<'_>| {
        if let Event::Skipped(_) = event {
            once.call_once(|| block_in_place(|| runtime.block_on(change(client.clone()))));
        }
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn copies_notice_files_that_move_during_the_walk() {
    let world = World::start().await;
    world
        .files(&["/d/sub/a", "/d/sub/b", "/d/sub/c", "/d/sub/leaving", "/outside/arriving", "/outside/back"])
        .await;
    tokio::time::timeout(Duration::from_secs(60), make_placeholder(&world.client)).await.unwrap();
    let local = world.folder.path().join("copy");
    let source = Location::Cluster(path("/d"));
    let destination = Location::Local(local.clone());
    let delete = SyncOptions::new().delete(true);
    world.trees.sync(&source, &destination, &delete).await.unwrap();

    moving(&world, "/d/sub/a", "/d/a").sync(&source, &destination, &delete).await.unwrap();
    assert!(local.join("a").exists() && !local.join("sub/a").exists());

    // A name that the source gains after it was listed is not removed.
    fs::write(local.join("back"), "old").unwrap();
    moving(&world, "/outside/back", "/d/back").sync(&source, &destination, &delete).await.unwrap();
    assert!(local.join("back").exists());

    let recursive = CopyOptions::new().recursive(true);
    let failed = moving(&world, "/d/sub/b", "/d/b").get(&[path("/d")], &local, &recursive).await.unwrap_err();
    assert_eq!(failed.error().subject(), "/d/b");
    let trees = moving(&world, "/d/sub/c", "/d/c");
    let failed = trees.copy(&path("/d"), &path("/copy"), &recursive).await.unwrap_err();
    assert_eq!(failed.error().subject(), "/d/c");

    // A move is also noticed if the file is then saved under its new name.
    world.files(&["/d/sub/edited"]).await;
    let trees = changing(&world, |client| async move {
        client.rename("/d/sub/edited", "/d/edited", Replace::Refuse).await.unwrap();
        client.make("/d/edited").replace(Replace::File).file("new contents").await.unwrap();
    });
    trees.sync(&source, &destination, &delete).await.unwrap();
    assert_eq!(fs::read(local.join("edited")).unwrap(), b"new contents");

    // A placeholder that is named as a source does not become an empty copy.
    world.trees.get(&[path("/d/new")], &local.join("edited"), &recursive).await.unwrap_err();
    assert_eq!(fs::read(local.join("edited")).unwrap(), b"new contents");
    world.trees.copy(&path("/d/new"), &path("/empty"), &recursive).await.unwrap_err();

    // A move is also noticed if its history is gone.
    world.files(&["/d/sub/forgotten"]).await;
    world.trees.sync(&source, &destination, &delete).await.unwrap();
    let trees = changing(&world, |client| async move {
        client.rename("/d/sub/forgotten", "/d/forgotten", Replace::Refuse).await.unwrap();
        Trees::new(&client).purge(&path("/d/sub"), &PurgeOptions::new()).await.unwrap();
    });
    trees.sync(&source, &destination, &delete).await.unwrap();
    assert!(local.join("forgotten").exists() && !local.join("sub/forgotten").exists());

    // A file that enters or leaves the tree counts as created or removed.
    for (from, to) in [("/outside/arriving", "/d/arriving"), ("/d/sub/leaving", "/outside/leaving")] {
        moving(&world, from, to).get(&[path("/d")], &local, &recursive).await.unwrap();
    }
    world.stop().await;
}

/// Returns a `Trees` that moves a local file when `top` has been listed, and its subdirectories have not.
fn moving_local(world: &World, top: &Path, from: &str, to: &str) -> Trees {
    // A time that the cluster cannot store causes an event during the listing.
    let year_2300 = UNIX_EPOCH + Duration::from_secs(10_413_792_000);
    fs::File::create(top.join("future")).unwrap().set_modified(year_2300).unwrap();
    let from = top.join(from);
    let to = top.join(to);
    Trees::new(&world.client).observer(move |event: Event<'_>| {
        if matches!(event, Event::NotKept { .. }) && from.exists() {
            fs::create_dir_all(to.parent().unwrap()).unwrap();
            fs::rename(&from, &to).unwrap();
        }
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn copies_notice_local_files_that_move_during_the_walk() {
    let world = World::start().await;
    let local = world.folder.path().join("source");
    fs::create_dir_all(local.join("sub")).unwrap();
    for name in ["a", "b", "c", "leaving"] {
        fs::write(local.join("sub").join(name), name).unwrap();
    }
    let source = Location::Local(local.clone());
    let destination = Location::Cluster(path("/d"));
    let delete = SyncOptions::new().delete(true);
    world.trees.sync(&source, &destination, &delete).await.unwrap();

    for (from, to) in [("sub/a", "a"), ("sub/b", "new/b")] {
        moving_local(&world, &local, from, to).sync(&source, &destination, &delete).await.unwrap();
        assert!(world.exists(&format!("/d/{to}")).await, "{to}");
        assert!(!world.exists(&format!("/d/{from}")).await, "{from}");
    }

    let recursive = CopyOptions::new().recursive(true);
    let inputs = || vec![Input::Path(local.clone())];
    let trees = moving_local(&world, &local, "sub/c", "c");
    let failed = trees.put(inputs(), &path("/put"), &recursive).await.unwrap_err();
    assert_eq!(failed.error().subject(), local.join("c").display().to_string());
    // A file that leaves the tree counts as removed.
    let trees = moving_local(&world, &local, "sub/leaving", "../leaving");
    trees.put(inputs(), &path("/put"), &recursive).await.unwrap();
    world.stop().await;
}

async fn replace_and_purge(client: &Client, file: &str) {
    let attributes = Some(NewAttributes { mode: 0o600, uid: 0, gid: 0, mtime: None });
    let private = CreateOptions { attributes, ..CreateOptions::default() };
    client.unlink(file).await.unwrap();
    client.put_bytes(file, "secret".into(), &private).await.unwrap();
    client.purge(&client.deaths(file, Time::ZERO).await.unwrap()[0]).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn copy_uses_the_replacement_of_a_purged_file() {
    let world = World::start().await;
    world.files(&["/d/a"]).await;
    tokio::time::timeout(Duration::from_secs(60), make_placeholder(&world.client)).await.unwrap();
    let client = world.client.clone();
    let runtime = Handle::current();
    // The placeholder is reported after the listing, and before any file is opened.
    let trees = Trees::new(&world.client).observer(move |event: Event<'_>| {
        if let Event::Skipped(_) = event {
            block_in_place(|| runtime.block_on(replace_and_purge(&client, "/d/a")));
        }
    });
    trees.copy(&path("/d"), &path("/copy"), &CopyOptions::new().recursive(true)).await.unwrap();
    let copy = world.client.stat("/copy/a").await.unwrap();
    assert_eq!((copy.size, copy.mode & 0o777), (6, 0o600));
    world.stop().await;
}
