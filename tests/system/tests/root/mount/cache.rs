//! Tests of the cache on a host's disk: which reads it saves, how programs share it, and that no cache
//! problem can fail a read.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use eggs_client::{Cache, CacheSettings, Client};
use eggs_tests::{
    MountedDirectory, SlowDisk, TOO_LONG, Up, bytes, files_below, run, runtime, scratch, until,
};
use rustix::process::Signal;

use super::names;
use super::outages::Frozen;

const MIB: usize = 1 << 20;
/// File sizes that are stored mirrored, erasure-coded with padding, and in several stripes.
const SIZES: [usize; 3] = [9000, 300_001, 5 * MIB + 77];

/// Opens a cache that also stores data from flash, because the disks of `up` are flash.
fn open(directory: &Path, size: u64) -> Cache {
    let mut settings = CacheSettings::default();
    (settings.size, settings.flash) = (Some(size), Some(true));
    Cache::open(directory, settings).unwrap()
}

async fn client_with(up: &Up, cache: &Cache) -> Client {
    let client = up.client().await;
    client.use_cache(cache);
    client
}

/// Stores `/d/0`, `/d/1` and so on, bypassing any cache.
fn store(up: &Up, sizes: &[usize]) -> Vec<Vec<u8>> {
    let all: Vec<_> = (0..).zip(sizes).map(|(n, &size)| bytes(size, n)).collect();
    runtime().block_on(async {
        let directory = up.client().await.make("/d").directory().await.unwrap();
        for (n, contents) in all.iter().enumerate() {
            directory.make(n.to_string()).file(contents.clone()).await.unwrap();
        }
    });
    all
}

/// Reads all files, and waits until the cache has them.
async fn read_all(client: &Client, all: &[Vec<u8>]) {
    for (n, contents) in all.iter().enumerate() {
        let file = client.open(format!("/d/{n}")).await.unwrap();
        assert!(file.read_all(u64::MAX).await.unwrap() == *contents, "{n}");
        client.close().await;
    }
}

fn spans(directory: &Path) -> Vec<PathBuf> {
    let is_span = |path: &PathBuf| path.file_name().is_some_and(|name| name.len() == 16);
    files_below(directory).into_iter().filter(is_span).collect()
}

fn cached_bytes(directory: &Path) -> u64 {
    spans(directory).iter().map(|path| fs::metadata(path).unwrap().blocks() * 512).sum()
}

#[test]
fn data_read_or_written_by_one_client_is_cached_for_the_next() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let mut all = store(&up, &SIZES);
    let directory = folder.path().join("cache");
    runtime().block_on(async {
        let first = client_with(&up, &open(&directory, 0)).await;
        let mut batch = first.read_paths(&["/d/0", "/d/1"]).await;
        while batch.next().await.transpose().unwrap().is_some() {}
        all.push(bytes(3 * MIB, 9));
        first.make("/d/3").file(all[3].clone()).await.unwrap();
        first.close().await;
        until_true(|| cached_bytes(&directory) >= 3 * MIB as u64);
        // On a busy machine the cache is occasionally too slow, and then stores nothing from that read.
        while cached_bytes(&directory) < all.iter().map(|it| it.len() as u64).sum() {
            assert!(first.metrics().block_bytes_read < 1 << 30, "the cache is not filled");
            read_all(&first, &all).await;
        }

        let next = client_with(&up, &Cache::existing(&directory)).await;
        read_all(&next, &all).await;
        let mut batch = next.read_paths(&["/d/0", "/d/1"]).await;
        assert!(batch.next().await.unwrap().unwrap().contents.unwrap() == all[0]);
        let file = next.open("/d/2").await.unwrap();
        for at in [0, 262_000, 5 * MIB - 100] {
            assert!(
                file.read_part(at as u64, 1000).await.unwrap() == all[2][at..all[2].len().min(at + 1000)]
            );
        }
        let metrics = next.metrics();
        assert!(
            metrics.cache.hits > 0 && (metrics.block_bytes_read == 0 || metrics.cache.late > 0),
            "{metrics:?}"
        );
    });
    assert_eq!(fs::metadata(directory.join("spans")).unwrap().mode() & 0o777, 0o700);
    up.stop();
}

fn until_true(is_true: impl Fn() -> bool) {
    until("the cache's threads are done", TOO_LONG, || is_true().then_some(()));
}

/// Guard that stops the readers when dropped, even after a panic.
struct StopReadersGuard<'a>(&'a AtomicBool);

impl Drop for StopReadersGuard<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// CA-1, CA-2
#[test]
fn cache_files_damaged_during_reads_count_as_misses() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let all = store(&up, &[9000, 9000, 300_001, 300_001, 2 * MIB]);
    let directory = folder.path().join("cache");
    let is_over = AtomicBool::new(false);
    let read = || {
        runtime().block_on(async {
            let client = client_with(&up, &open(&directory, 0)).await;
            while !is_over.load(Ordering::Relaxed) {
                read_all(&client, &all).await;
            }
            client.metrics().cache
        })
    };
    open(&directory, 0);
    let metrics = std::thread::scope(|scope| {
        let over = StopReadersGuard(&is_over);
        let readers = [(); 4].map(|()| scope.spawn(read));
        for round in 0..40 {
            let is_full = |files: &Vec<PathBuf>| files.len() == all.len();
            let files = until("all spans", TOO_LONG, || Some(spans(&directory)).filter(is_full));
            let one = &files[round % 5];
            let other = &files[(round + 1) % 5];
            let file = File::options().write(true).open(one).unwrap();
            match round % 6 {
                0 => file.write_all_at(b"flipped", 100 * round as u64).unwrap(),
                1 => file.set_len(file.metadata().unwrap().len() / 2).unwrap(),
                2 => fs::rename(one, other).unwrap(),
                3 => fs::write(directory.join("spans/ledger"), "damaged")
                    .map(|()| drop(open(&directory, 0)))
                    .unwrap(),
                4 => drop(Command::new("rm").arg("-rf").arg(&directory).output().unwrap()),
                _ => fs::remove_file(one).unwrap(),
            }
            until("a directory", TOO_LONG, || directory.exists().then_some(()));
            std::thread::sleep(Duration::from_millis(20));
        }
        drop(over);
        readers.map(|reader| reader.join().unwrap())
    });
    let (hits, misses) = metrics.iter().fold((0, 0), |sum, it| (sum.0 + it.hits, sum.1 + it.misses));
    assert!(hits > 0 && misses > 30, "{metrics:?}");
    up.stop();
}

/// CA-2
#[test]
fn frozen_full_or_read_only_cache_disk_never_fails_a_read() {
    let folder = scratch();
    let directory = folder.path().join("cache");
    let disk = SlowDisk::mount(&directory, 64 << 20);
    let up = Up::start(&folder.path().join("data"));
    let all = store(&up, &SIZES);
    let cache = open(&directory, 0);
    runtime().block_on(async {
        let client = client_with(&up, &cache).await;
        while spans(&directory).len() < 2 {
            read_all(&client, &all[..2]).await;
        }
        // A hit on these old files records their use, which blocks on the disk.
        let long_ago = SystemTime::now() - Duration::from_secs(600);
        spans(&directory).iter().for_each(|path| File::open(path).unwrap().set_modified(long_ago).unwrap());
        let frozen = Frozen::new(&directory);
        for _ in 0..10 {
            for (n, contents) in all.iter().enumerate() {
                assert!(
                    client.open(format!("/d/{n}")).await.unwrap().read_all(u64::MAX).await.unwrap()
                        == *contents
                );
            }
        }
        assert!(client.metrics().cache.late > 0);
        drop(frozen);
        client.close().await;

        cache.clear().unwrap();
        disk.fill("filler", 4 << 20);
        read_all(&client, &all).await;
        assert!(disk.free() >= 3 << 20, "less than a tenth is free, so nothing is added");

        fs::remove_file(directory.join("filler")).unwrap();
        let remount = || run(Command::new("mount").args(["-o", "remount,ro"]).arg(&directory), b"", TOO_LONG);
        until("a read-only disk", TOO_LONG, || (remount().code == Some(0)).then_some(()));
        let client = client_with(&up, &Cache::existing(&directory)).await;
        read_all(&client, &all).await;
        until_true(|| client.metrics().cache.errors > 0);
    });
    up.stop();
}

/// CA-3
#[test]
fn concurrent_clients_respect_size_limit_and_scans_still_get_hits() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let all = store(&up, &[100_000; 160]);
    let directory = folder.path().join("cache");
    let size = 8_000_000;
    let pass = || {
        runtime().block_on(async {
            let client = client_with(&up, &open(&directory, size)).await;
            read_all(&client, &all).await;
            client.metrics().cache.hits
        })
    };
    let hits = [(); 3].map(|()| pass());
    assert!(hits[2] > 40, "{hits:?} hits in passes over twice the size; plain LRU has none");
    open(&directory, size).clear().unwrap();
    std::thread::scope(|scope| (0..8).for_each(|_| _ = scope.spawn(pass)));
    assert!(
        (size / 4..size + 8 * 110_000).contains(&cached_bytes(&directory)),
        "{}",
        cached_bytes(&directory)
    );
    up.stop();
}

#[test]
fn commands_warm_list_drop_and_prune_the_cache() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let all = store(&up, &SIZES);
    let directory = folder.path().join("cache");
    let ctl = up.ctl();
    let run =
        |words: &str| run(ctl.command(words.split(' ')).env("EGGS_CACHE_DIR", &directory), b"", TOO_LONG);
    let json = |words: &str| run(&format!("{words} --json")).code(0).json();
    assert!(run("cat /d/1").ok().stdout == all[1] && !directory.exists());
    run("cache ls").refused(&["there is no cache"]);
    run("cache warm /d").code(0).says(&["--cache all"]);
    assert_eq!(json("cache set --cache all --cache-size 1G --cache-ttl 1h")["size_bytes"], 1 << 30);
    ctl.ok("mkdir /links");
    ctl.ok("ln -s ../d/1 /links/file");
    ctl.ok("ln -s /d /links/directory");
    ctl.ok("ln -s circle /links/circle");
    assert_eq!(json("cache warm /links")["cached_bytes"], SIZES[1]);
    let said = run("cache warm /links").code(0).stderr;
    assert!(said.contains("/links/directory: skipped") && said.contains("/links/circle"), "{said}");
    assert_eq!(json("cache warm /d")["cached_bytes"], SIZES.iter().sum::<usize>());
    assert_eq!(json("cache ls")["used_bytes"], cached_bytes(&directory));
    assert_eq!(json("why /d/1")["read"]["cached_bytes"], SIZES[1]);
    assert!(json("cache drop /d/1")["freed_bytes"].as_u64().unwrap() >= SIZES[1] as u64);
    assert_eq!(json("cache ls /d/1")[0]["cached_bytes"], 0);
    assert!(run("cache ls /d").ok().text().contains("100 %"));

    let [old, foreign] = [spans(&directory)[0].clone(), spans(&directory)[0].with_extension("txt")];
    File::open(&old).unwrap().set_modified(SystemTime::now() - Duration::from_secs(7200)).unwrap();
    fs::write(&foreign, "not ours").unwrap();
    assert_eq!(json("cache prune")["used_bytes"], cached_bytes(&directory));
    assert!(!old.exists() && spans(&directory).len() == 1);
    assert_eq!(json("cache drop --all")["used_bytes"], 0);
    assert!(foreign.exists());

    run("cache set --cache-size 5M").ok();
    run("cache warm /d").code(1).says(&["fit into the cache"]);
    fs::set_permissions(directory.join("spans"), fs::Permissions::from_mode(0o777)).unwrap();
    run("cache ls").refused(&["other users can write"]);
    assert!(run("cat /d/2").code(0).stdout == all[2]);
    up.stop();
}

#[test]
fn offline_mount_serves_cached_data_and_keeps_its_own_changes() {
    let folder = scratch();
    let mut up = Up::start(&folder.path().join("data"));
    let all = store(&up, &[SIZES[0], SIZES[1], SIZES[2], 5]);
    let settings = folder.path().join("mount.toml");
    fs::write(&settings, "offline = true\ncache = \"all\"\ncache_size = \"1G\"\ngrace = \"1h\"\n").unwrap();
    let options = ["--config", settings.to_str().unwrap(), "--grace=5s"];
    let mount = MountedDirectory::start(up.address(), &folder.path().join("m"), &options);
    let top = mount.path().join("d");
    // Small files that are read only once, after a listing.
    up.ctl().ok("mkdir -p /once/a/b");
    (0..8).for_each(|n| drop(up.ctl().run_with(["put", "-", &format!("/once/a/b/{n}")], b"text").ok()));
    let read_small = || {
        let directory = mount.path().join("once/a/b");
        names(&directory)
            .iter()
            .map(|name| fs::read_to_string(directory.join(name)).unwrap())
            .collect::<Vec<_>>()
    };
    assert_eq!(read_small(), ["text"; 8]);
    let read = |n: usize| {
        let mut file = File::open(top.join(n.to_string()))?;
        rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed)?;
        let mut read = Vec::new();
        std::io::Read::read_to_end(&mut file, &mut read).map(|_| read == all[n])
    };
    (0..4).for_each(|n| assert!(read(n).unwrap()));
    fs::remove_file(top.join("3")).unwrap();
    // The requests that take and release a write delegation must not make the mount forget anything.
    fs::create_dir(mount.path().join("held")).unwrap();
    until("a full cache", TOO_LONG, || {
        (0..3).for_each(|n| assert!(read(n).unwrap()));
        (cached_bytes(&folder.path().join("m.cache")) >= SIZES.iter().sum::<usize>() as u64).then_some(())
    });
    assert_eq!(names(&top), ["0", "1", "2"]);
    (0..8).for_each(|n| fs::write(mount.path().join(format!("held/{n}")), "").unwrap());
    // A read delegation on the root must not do so either. That delegation does not cover subdirectories on
    // other shards.
    (0..500).for_each(|n| assert!(!mount.path().join(format!("none-{n}")).exists()));

    up.process().hold();
    (0..3).for_each(|n| assert!(read(n).unwrap()));
    assert_eq!(names(&top), ["0", "1", "2"]);
    assert!(read(3).is_err());
    assert_eq!(read_small(), ["text"; 8]);
    up.process().signal(Signal::CONT);
    up.ctl().ok("rm /d/0");
    until("the cluster's answers", TOO_LONG, || (names(&top) == ["1", "2"]).then_some(()));
    mount.stop();
    up.stop();
}

#[test]
fn a_mount_takes_settings_from_a_file_and_from_variables() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl().in_folder(folder.path());
    let mount = super::InBackground::new(&ctl, folder.path());
    let settings =
        "cache-dir = \"c\"\ncache-size = \"1G\"\ncache-ttl = \"1h\"\ncache = \"slow\"\nlog = \"log\"\n";
    fs::write(folder.path().join("mount.toml"), settings).unwrap();
    let start = |size: &str| {
        let mut command = ctl.command(["mount", "--cache=all"]);
        // The harness sets this variable, which would override the file.
        command.env_remove("EGGS_CACHE_DIR");
        command.env("EGGS_MOUNT_CONFIG", "mount.toml").env("EGGS_MOUNT_CACHE_SIZE", size);
        run(command.arg(&mount.mountpoint), b"", TOO_LONG)
    };
    start("much").code(2).says(&["EGGS_MOUNT_CACHE_SIZE", "not a valid size"]);
    start("2G").ok();
    let cache = until("the cache", TOO_LONG, || Cache::existing(folder.path().join("c")).usage().ok());
    assert_eq!((cache.size, cache.ttl.as_secs(), cache.flash), (2 << 30, 3600, true));
    ctl.with("umount", &[mount.mountpoint.as_os_str()]).ok();
    ctl.with("mount --config mount.toml --no-cache", &[mount.mountpoint.as_os_str()]).ok();
    ctl.with("umount", &[mount.mountpoint.as_os_str()]).ok();
    up.stop();
}
