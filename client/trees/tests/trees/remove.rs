use eggs_client::Refusal;
use eggs_trees::{Hint, RemoveOptions};

use crate::{World, path};

#[tokio::test(flavor = "multi_thread")]
async fn removing_a_directory_requires_recursive() {
    let world = World::start().await;
    world.files(&["/d/a", "/d/e/b", "/d/e/f/c", "/other"]).await;
    let failed = world.trees.remove(&path("/d"), &RemoveOptions::new()).await.unwrap_err();
    assert_eq!(failed.error().hint(), Some(&Hint::RemoveRecursively));
    assert!(world.exists("/d/a").await);

    let recursive = RemoveOptions::new().recursive(true);
    let removed = world.trees.remove(&path("/d"), &recursive).await.unwrap();
    assert_eq!((removed.files, removed.directories), (3, 3));
    assert!(!world.exists("/d").await && world.exists("/other").await);

    let failed = world.trees.remove(&path("/d"), &recursive).await.unwrap_err();
    assert_eq!(failed.error().refusal(), Some(Refusal::NotFound));
    assert_eq!(world.trees.remove(&path("/d"), &recursive.ignore_missing(true)).await.unwrap().files, 0);
    assert!(world.refused.lock().is_empty());
    world.stop().await;
}
