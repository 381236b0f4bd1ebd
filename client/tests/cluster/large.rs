//! Tests of large files: buffer reuse between writers, and small reads.

use std::os::unix::fs::FileExt as _;

use eggs_client::{Cache, CacheSettings, CreateOptions};

use crate::{World, bytes};

const MIB: usize = 1 << 20;

/// Checks CL-8. The later files are slightly shorter, so their padding lies where the earlier files had data.
#[tokio::test(flavor = "multi_thread")]
async fn reused_buffer_does_not_leak_into_next_file() {
    let world = World::start().await;
    let mut settings = CacheSettings::default();
    settings.flash = Some(true);
    let cache = Cache::open(world.directory.path().join("cache"), settings).unwrap();
    let mut files = Vec::new();
    for (n, size) in [5 * MIB, 5 * MIB - 10_000, 5 * MIB - 100_001].into_iter().enumerate() {
        let path = format!("/{n}");
        let contents = bytes(size, n as _);
        world.client.put_bytes(&path, contents.clone(), &CreateOptions::default()).await.unwrap();
        files.push((world.client.open(&path).await.unwrap(), contents));
    }
    // The cache stores no padding, so it accepts a file only if the CRCs of its cells match with zero
    // padding.
    world.client.use_cache(&cache);
    for (file, contents) in files {
        file.warm_cache(0..file.size()).await.unwrap();
        assert_eq!(file.cached(0..file.size()).await.unwrap().cached, file.size());
        assert!(file.read_all(u64::MAX).await.unwrap() == contents);
    }
    world.stop().await;
}

/// Checks CA-1.
#[tokio::test(flavor = "multi_thread")]
async fn small_cache_read_needs_only_its_own_page() {
    let world = World::start().await;
    let client = &world.client;
    let contents = bytes(2 * MIB, 1);
    client.put_bytes("/f", contents.clone(), &CreateOptions::default()).await.unwrap();
    let mut settings = CacheSettings::default();
    settings.flash = Some(true);
    let mut path = world.directory.path().join("cache");
    client.use_cache(&Cache::open(&path, settings).unwrap());
    let file = client.open("/f").await.unwrap();
    file.warm_cache(0..file.size()).await.unwrap();
    path.push("spans");
    // Descend through the directories for the cluster, the user and the folder to the cached file.
    for depth in 0..4 {
        let mut entries = std::fs::read_dir(&path).unwrap().map(|entry| entry.unwrap().path());
        path = entries.find(|entry| depth == 3 || entry.is_dir()).unwrap();
    }
    std::fs::File::options().write(true).open(path).unwrap().write_all_at(b"damaged", 100).unwrap();

    assert_eq!(file.read_part(8192, 4096).await.unwrap(), contents[8192..12_288]);
    let cache = client.metrics().cache;
    assert!(cache.misses == 0 && cache.hits + cache.late > 0, "{cache:?}");
    assert_eq!(file.read_part(0, 4096).await.unwrap(), contents[..4096]);
    assert_eq!(client.metrics().cache.hits, cache.hits, "the damaged page is no hit");
    world.stop().await;
}
