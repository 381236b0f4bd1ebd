//! Purging, publishing, policies, snapshots and the history of a name.

use std::time::Duration;

use eggs_client::{Came, Client, PublishError};
use eggs_proto::Time;
use eggs_trees::policy::{self, PolicyChange};
use eggs_trees::{
    ErrorKind, Hint, KeptUntil, PurgeOnly, PurgeOptions, RemoveOptions, SnapshotOf, SnapshotOptions, Trees,
};

use crate::{World, path};

/// GC-14. Every round after the first begins just after this client has read the snapshots.
#[tokio::test(flavor = "multi_thread")]
async fn purge_respects_snapshot_just_created_by_another_client() {
    let world = World::start().await;
    let client = &world.client;
    let other = Trees::new(&Client::connect(client.options().clone()).await.unwrap());
    let files = ["/a/f", "/b/f", "/c/f"];
    world.files(&files).await;
    let before = SnapshotOptions::new().at(client.now());
    for file in files {
        world.trees.remove(&path(file), &RemoveOptions::new()).await.unwrap();
    }
    for file in files {
        let snapshot = other.create_snapshot("s", &path(file).parent(), &before).await.unwrap();
        if file == "/c/f" {
            world.trees.purge(&path(file), &PurgeOptions::new()).await.unwrap_err();
        } else {
            client.purge(&client.death_of(file, Time::ZERO).await.unwrap()).await.unwrap_err();
        }
        client.at(snapshot.instant).stat(file).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn purge_respects_age_limit_and_snapshots() {
    let world = World::start().await;
    let trees = &world.trees;
    let all = PurgeOptions::new();
    let recursive = RemoveOptions::new().recursive(true);
    world.files(&["/d/a", "/d/e/b", "/kept/f"]).await;
    let snapshot = trees.create_snapshot("before", &path("/kept"), &SnapshotOptions::new()).await.unwrap();
    trees.remove(&path("/d"), &recursive).await.unwrap();
    trees.remove(&path("/kept/f"), &recursive).await.unwrap();
    world.files(&["/d/new"]).await;

    let failed = trees.purge(&path("/d"), &all).await.unwrap_err();
    assert_eq!(failed.error().hint(), Some(&Hint::PurgeOnly));
    let name = all.clone().only(Some(PurgeOnly::Name));
    trees.purge(&path("/d"), &name.clone().older_than(Some(Duration::from_secs(3600)))).await.unwrap_err();
    let counted = trees.purge(&path("/d"), &name.clone().dry_run(true)).await.unwrap();
    assert_eq!((counted.files, counted.directories), (2, 2));
    assert_eq!(trees.purge(&path("/d"), &name).await.unwrap(), counted);
    assert!(world.exists("/d/new").await && world.refused.lock().is_empty());

    let failed = trees.purge(&path("/kept"), &all).await.unwrap_err();
    assert_eq!((failed.error().kind(), failed.summary().refused), (ErrorKind::Incomplete, 1));
    assert_eq!(world.refused.lock()[0].subject(), "/kept/f");
    let listed = trees.snapshots(Some(&path("/kept"))).await.unwrap();
    assert_eq!(listed.iter().map(|listed| listed.instant).collect::<Vec<_>>(), [snapshot.instant]);
    trees.remove_snapshot("other", &SnapshotOf::Path(path("/kept"))).await.unwrap_err();
    trees.remove_snapshot("before", &SnapshotOf::Inode(snapshot.directory)).await.unwrap();
    assert!(trees.snapshots(Some(&path("/kept"))).await.unwrap().is_empty());
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn keep_policy_determines_how_long_versions_are_kept() {
    let world = World::start().await;
    let trees = &world.trees;
    let directory = path("/d");
    let file = path("/d/f");
    world.files(&["/d/f"]).await;
    world.client.unlink(&file).await.unwrap();
    let mut history = trees.history(&file, Time::ZERO).await.unwrap();
    let deleted = history.next().await.unwrap().unwrap();
    assert!(deleted.can_undelete && deleted.version.came == Came::Created);
    assert!(history.next().await.unwrap().is_none());
    trees.history(&path("/d/never"), Time::ZERO).await.unwrap_err();
    let no_directory = trees.history(&path("/none/f"), Time::ZERO).await.unwrap_err();
    assert_eq!(no_directory.hint(), Some(&Hint::LookEarlier));

    let change = PolicyChange::new().set("keep=2h".parse().unwrap()).unwrap();
    let changed = trees.change_policies(&directory, &change.clone().at_once(true)).await.unwrap();
    let keep = policy::lines(&changed.policies).into_iter().find(|line| line.name == "keep").unwrap();
    assert!(keep.is_own && keep.text == "2h" && changed.shortages.is_none());
    assert_eq!(changed.collectable.unwrap().names, 0);
    let until = deleted.version.died_at.unwrap().saturating_add(Duration::from_secs(2 * 3600));
    let kept = trees.kept_until(&file, deleted.version.created_at).await.unwrap();
    assert_eq!(kept, Some(KeptUntil::Time(until)));
    let due = trees.collectable(&directory).await.unwrap();
    assert_eq!((due.names, due.next), (0, Some(until)));

    // A policy that keeps less takes effect after a day, and by then the file is due.
    let less = PolicyChange::new().set("keep=1s".parse().unwrap()).unwrap();
    assert_eq!(trees.change_policies(&directory, &less).await.unwrap().collectable.unwrap().names, 1);
    assert_eq!(trees.former_policies(&directory).await.unwrap()[0].text, "2h");
    assert_eq!(change.set("keep=3h".parse().unwrap()).unwrap_err().kind(), ErrorKind::Invalid);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_published_tree_has_a_fixed_path() {
    let world = World::start().await;
    world.files(&["/next/f"]).await;
    let published = world.trees.publish(&path("/next"), &path("/site")).await.unwrap();
    assert!(published.fixed_path.starts_with(b".eggs/at/2") && published.fixed_path.ends_with(b"Z/site"));
    assert!(world.exists("/site/f").await);
    let again = world.trees.publish(&path("/next"), &path("/site")).await;
    assert!(matches!(again, Err(PublishError::NotStaged { since: Some(_) })));
    world.stop().await;
}
