//! Tests of the builders for connections and for new files, directories and links.

use std::time::{Duration, SystemTime};

use bytes::Bytes;
use eggs_client::{Client, Refusal, system_time};

use crate::{PATIENCE, World, bytes, kind};

#[tokio::test(flavor = "multi_thread")]
async fn builder_options_apply_to_files_directories_and_links() {
    let world = World::start().await;
    let builder = Client::builder().address(world.cluster.address()).timeout(PATIENCE).hedge(None);
    let client = builder.connect().await.unwrap();
    assert_eq!((client.options().timeout, client.options().hedge), (PATIENCE, false));

    let time = SystemTime::UNIX_EPOCH + Duration::from_secs(1000);
    let make = |path: &str| client.make(path).owner(7, 8).modified(time).xattr("user.a", "b");
    make("/small").file("x").await.unwrap();
    make("/large").mode(0o600).file(bytes(1 << 20, 1)).await.unwrap();
    let directory = make("/d").directory().await.unwrap();
    for (path, mode) in [("/small", 0o644), ("/large", 0o600), ("/d", 0o755)] {
        let has = client.stat(path).await.unwrap();
        assert_eq!((has.mode, has.uid, has.gid, system_time(has.mtime)), (mode, 7, 8, Some(time)), "{path}");
        assert_eq!(has.xattrs, [(Bytes::from("user.a"), Bytes::from("b"))], "{path}");
    }

    let source = client.open("/large").await.unwrap();
    let mut taken = 0;
    let copy = directory.make("copy").progress(|bytes| taken = bytes).copy_of(&source).await.unwrap();
    assert_eq!((taken, Some(copy.crc)), (1 << 20, source.metadata().crc));
    directory.make("link").symlink("copy").await.unwrap();
    assert_eq!(client.stat("/d/link").await.unwrap().mode, 0o777);

    assert_eq!(kind(client.make("/small").file("y").await), Refusal::Exists);
    assert_eq!(kind(client.make("/").directory().await), Refusal::Exists);
    assert_eq!(kind(client.make("/no/f").writer().await), Refusal::NotFound);
    assert_eq!(kind(directory.make("a/b").file("y").await), Refusal::InvalidName);
    client.close().await;
    world.stop().await;
}
