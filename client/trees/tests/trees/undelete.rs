use std::sync::Arc;

use eggs_client::{Refusal, RemovalState, Replace};
use eggs_proto::Time;
use eggs_trees::{ErrorKind, Event, Hint, RemoveOptions, Trees, UndeleteOptions, UndeletedContents};
use parking_lot::Mutex;

use crate::{World, path};

#[tokio::test(flavor = "multi_thread")]
async fn undelete_restores_tree_as_dry_run_predicts() {
    let world = World::start().await;
    world.files(&["/d/a", "/d/e/b"]).await;
    world.trees.remove(&path("/d"), &RemoveOptions::new().recursive(true)).await.unwrap();
    let failed = world.trees.undelete(&path("/d/a"), &UndeleteOptions::new()).await.unwrap_err();
    assert_eq!((failed.error().hint(), failed.summary().inode), (Some(&Hint::UndeleteParent), None));
    for (typed, hint) in [("/d/e/b", Some(&Hint::UndeleteParent)), ("/typo/e/b", None)] {
        let failed = world.trees.undelete(&path(typed), &UndeleteOptions::new()).await.unwrap_err();
        assert_eq!(failed.error().hint(), hint, "{typed}");
    }

    let events = Arc::new(Mutex::new(Vec::new()));
    let seen = events.clone();
    let trees = Trees::new(&world.client).observer(move |event: Event<'_>| {
        if let Event::Undeleted { path, .. } = event {
            seen.lock().push(path.to_string());
        }
    });
    let recursive = UndeleteOptions::new().recursive(true);
    let planned = trees.undelete(&path("/d"), &recursive.clone().dry_run(true)).await.unwrap();
    assert_eq!(*events.lock(), ["/d", "/d/a", "/d/e", "/d/e/b"]);
    assert!(matches!(planned.contents, Some(UndeletedContents::Removed { .. })));
    assert!(!world.exists("/d").await);

    let undeleted = trees.undelete(&path("/d"), &recursive).await.unwrap();
    assert_eq!((undeleted.directories, undeleted.files, undeleted), (2, 2, planned));
    assert!(world.exists("/d/e/b").await);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn directory_is_restored_by_inode_regardless_of_its_path() {
    let world = World::start().await;
    let client = &world.client;
    let recursive = RemoveOptions::new().recursive(true);
    for case in ["taken", "swapped", "parent", "empty"] {
        let [top, old, aside, back] = ["", "/d", "/aside", "-back"].map(|end| format!("/{case}{end}"));
        world.files(&[&format!("{old}/e/f")]).await;
        let found = client.resolve_at(&old, Time::ZERO).await.unwrap();
        // Simulate a refused removal, which leaves this mark on the directory.
        client.begin_removal(&found).await.unwrap();
        assert_eq!(client.removal_state(found.inode).await.unwrap(), RemovalState::Begun);
        let removed = match case {
            "swapped" => client.rename(&old, &aside, Replace::Refuse).await.map(|_| &aside).unwrap(),
            "parent" => &top,
            _ => &old,
        };
        world.trees.remove(&path(removed), &recursive).await.unwrap();
        assert_eq!(client.removal_state(found.inode).await.unwrap(), RemovalState::Gone);
        // Make the most recent deletion at this path belong to another directory.
        world.files(&[&format!("{old}/other")]).await;
        world.trees.remove(&path(&old), &recursive).await.unwrap();

        let options = UndeleteOptions::new().inode(Some(found.inode));
        if case == "empty" {
            world.trees.undelete(&path(&back), &options).await.unwrap();
        }
        let options = options.recursive(true);
        world.trees.undelete(&path(&back), &options).await.unwrap();
        assert_eq!(client.resolve(&back).await.unwrap(), found.inode, "{case}");
        assert!(world.exists(&format!("{back}/e/f")).await, "{case}");
        world.trees.undelete(&path("/twice"), &options).await.unwrap_err();
    }
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn restoring_taken_or_moved_names_requires_options() {
    let world = World::start().await;
    world.files(&["/d/taken", "/d/moved"]).await;
    let then = UndeleteOptions::new().recursive(true).at(world.client.now());
    world.client.unlink("/d/taken").await.unwrap();
    world.files(&["/d/taken"]).await;
    world.client.rename("/d/moved", "/away", Replace::Refuse).await.unwrap();

    let failed = world.trees.undelete(&path("/d"), &then).await.unwrap_err();
    let summary = failed.summary();
    assert_eq!((failed.error().kind(), summary.refused, summary.elsewhere), (ErrorKind::Incomplete, 1, 1));
    assert_eq!(world.refused.lock()[0].refusal(), Some(Refusal::Exists));

    let undeleted = world.trees.undelete(&path("/d"), &then.replace(true).copy_moved(true)).await.unwrap();
    assert_eq!((undeleted.files, undeleted.copied), (1, 1));
    assert!(world.exists("/d/moved").await && world.exists("/away").await);
    world.stop().await;
}
