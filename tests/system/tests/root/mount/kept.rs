//! Tests of what a mount caches in memory and prefetches, measured by counting its requests.

use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind, Read as _, Write as _};
use std::net::SocketAddr;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::Path;

use eggs_tests::{
    MountedDirectory, TOO_LONG, Up, bytes, get, reserve_port, runtime, scratch, until, until_upgraded,
    write_private,
};
use rustix::fs::OFlags;

use super::names;

const FILES: usize = 40;
/// Metric series, each given as its name and a substring of its labels.
const FETCHED: (&str, &str) = ("eggs_client_block_read_bytes_total", "");
const SHARD_READS: (&str, &str) = ("eggs_client_requests_total", "shard_read");
const FETCHES: (&str, &str) = ("eggs_client_requests_total", "block_fetch");
const KERNEL_READS: (&str, &str) = ("eggs_mount_requests_total", "\"read\"");
const AHEAD: (&str, &str) = ("eggs_mount_read_ahead_bytes_total", "");
const AHEAD_USED: (&str, &str) = ("eggs_mount_read_ahead_hit_bytes_total", "");

fn contents(n: usize) -> Vec<u8> {
    bytes([100, 9000, 30_000, 100_000][n % 4] + n, n as u64)
}

/// Returns how much `work` increases the given counters of a mount.
fn count<const N: usize>(metrics: SocketAddr, series: [(&str, &str); N], work: impl FnOnce()) -> [usize; N] {
    let values = || {
        let page = get(metrics, "/metrics").body;
        series.map(|(name, part)| {
            let lines = page.lines().filter(|line| line.starts_with(name) && line.contains(part));
            lines.map(|line| line.rsplit(' ').next().unwrap().parse::<usize>().unwrap()).sum::<usize>()
        })
    };
    let before = values();
    work();
    let after = values();
    std::array::from_fn(|n| after[n] - before[n])
}

/// Runs a test with the files `/d/00`, `/d/01` and so on, and a mount. Delegations are disabled, so that only
/// programs cause requests.
fn with_mount(test: impl FnOnce(&Up, &Path, SocketAddr)) {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    runtime().block_on(async {
        let client = up.client().await;
        until_upgraded(&client).await;
        let directory = client.make("/d").directory().await.unwrap();
        for n in 0..FILES {
            directory.make(format!("{n:02}")).file(contents(n)).await.unwrap();
        }
    });
    let metrics = reserve_port();
    let options = ["--no-holds", "--metrics", &metrics.to_string()];
    let mount = MountedDirectory::start(up.address(), &folder.path().join("m"), &options);
    test(&up, mount.path(), metrics);
    mount.stop();
    up.stop();
}

fn read_in_order(directory: &Path) {
    let names = names(directory);
    assert_eq!(names.len(), FILES);
    for (n, name) in names.iter().enumerate() {
        assert!(fs::read(directory.join(name)).unwrap() == contents(n), "{name}");
    }
}

#[test]
fn written_data_is_not_fetched_back_and_appends_read_nothing() {
    with_mount(|up, top, metrics| {
        fs::create_dir(top.join("new")).unwrap();
        for n in 0..FILES {
            let mut file = File::create(top.join(format!("new/{n:02}"))).unwrap();
            // Write like tar, which fills only a few pages per write.
            contents(n).chunks(5120).for_each(|part| file.write_all(part).unwrap());
        }
        assert_eq!(count(metrics, [FETCHED], || read_in_order(&top.join("new"))), [0]);

        let log = top.join("new/03");
        let mut expected = contents(3);
        let [fetched, reads] = count(metrics, [FETCHED, SHARD_READS], || {
            for n in 0..100 {
                let line = format!("line {n}\n");
                OpenOptions::new().append(true).open(&log).unwrap().write_all(line.as_bytes()).unwrap();
                expected.extend(line.as_bytes());
            }
            let file = OpenOptions::new().write(true).open(&log).unwrap();
            for at in [70_001, 5] {
                file.write_all_at(b"patch", at as u64).unwrap();
                file.sync_all().unwrap();
                expected[at..at + 5].copy_from_slice(b"patch");
            }
        });
        // Each open requests the newest version, and attributes are refreshed occasionally.
        assert!(fetched == 0 && reads < 200, "{fetched} bytes, {reads} requests");
        assert!(fs::read(&log).unwrap() == expected);
        assert!(up.ctl().ok("cat /new/03").stdout == expected);

        // MT-10
        let other = bytes(contents(2).len(), 99);
        up.ctl().run_with(["put", "-", "/new/02"], &other).ok();
        assert!(fs::read(top.join("new/02")).unwrap() == other);
    });
}

#[test]
fn sequential_reads_are_prefetched_and_history_is_fetched_once() {
    with_mount(|up, top, metrics| {
        let at = up.ctl().ok("snapshot create --json then /d").json()["at_ns"].to_string();
        let directory = top.join("d");
        assert_eq!(names(&directory).len(), FILES);
        let read = |n: usize| assert!(fs::read(directory.join(format!("{n:02}"))).unwrap() == contents(n));
        let at_random = || [17, 5, 33, 12, 26].into_iter().for_each(read);
        let [ahead] = count(metrics, [AHEAD], at_random);
        // Only pieces of the file that is being read are prefetched.
        assert!(ahead <= [17, 5, 33, 12, 26].into_iter().map(|n| contents(n).len()).sum(), "{ahead}");
        assert_eq!(count(metrics, [KERNEL_READS], at_random), [0], "the kernel keeps the pages");

        let past = top.join(format!(".eggs/at/{at}/d"));
        let [ahead, used] = count(metrics, [AHEAD, AHEAD_USED], || read_in_order(&past));
        let all: usize = (0..FILES).map(|n| contents(n).len()).sum();
        assert!(ahead > all / 2 && used > 0, "{ahead} and {used} of {all}");
        let [fetched, reads] = count(metrics, [FETCHED, SHARD_READS], || read_in_order(&past));
        // A few requests remain, because `.eggs` itself is looked up in the present.
        assert!(fetched == 0 && reads < FILES / 4, "{fetched} bytes, {reads} requests");
    });
}

/// Reads a file in small steps, bypassing the kernel's cache.
fn read_uncached(path: &Path) -> Vec<u8> {
    let mut file =
        OpenOptions::new().read(true).custom_flags(OFlags::DIRECT.bits().cast_signed()).open(path).unwrap();
    let (mut contents, mut buffer) = (Vec::new(), vec![0; 16 << 10]);
    while let length @ 1.. = file.read(&mut buffer).unwrap() {
        contents.extend(&buffer[..length]);
    }
    contents
}

#[test]
fn small_files_read_in_random_order_cost_one_round_of_fetches() {
    const COUNT: usize = 10;
    // An inline file has no blocks, a mirrored file needs one, and a striped file needs four concurrently.
    const SIZES_AND_FETCHES: [(usize, usize); 3] = [(1 << 10, 0), (12 << 10, 1), (200 << 10, 4)];
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    runtime().block_on(async {
        let client = up.client().await;
        until_upgraded(&client).await;
        client.make("/d").directory().await.unwrap();
        for (size, _) in SIZES_AND_FETCHES {
            let directory = client.make(format!("/d/{size}")).directory().await.unwrap();
            for n in 0..COUNT {
                directory.make(n.to_string()).file(bytes(size, n as u64)).await.unwrap();
            }
        }
    });
    let metrics = reserve_port();
    let mount =
        MountedDirectory::start(up.address(), &folder.path().join("m"), &["--metrics", &metrics.to_string()]);
    for (size, fetches) in SIZES_AND_FETCHES {
        let directory = mount.path().join(format!("d/{size}"));
        assert_eq!(names(&directory).len(), COUNT);
        let path = |n: usize| directory.join((n * 3 % COUNT).to_string());
        let read = |n: usize| assert!(read_uncached(&path(n)) == bytes(size, (n * 3 % COUNT) as u64), "{n}");
        // A burst of opens takes the read delegation, and a few reads start the prefetch of spans. A hedged
        // fetch or a lease renewal can add to the counts of any single read.
        until(&format!("a read of {size} bytes without a request to a shard"), TOO_LONG, || {
            (0..5 * COUNT).for_each(|n| drop(File::open(path(n)).unwrap()));
            (0..COUNT / 2).for_each(read);
            let is_cheap = |n| count(metrics, [SHARD_READS, FETCHES], || read(n)) == [0, fetches];
            (COUNT / 2..COUNT).any(is_cheap).then_some(())
        });
    }
    mount.stop();
    up.stop();
}

/// Reads `f` in an open directory, and lists the directory. Using the descriptor avoids path lookups that
/// could fail first.
fn read_and_list(directory: &File) -> [io::Result<()>; 2] {
    let path = format!("/proc/self/fd/{}", directory.as_raw_fd());
    let listed = fs::read_dir(&path).and_then(Iterator::collect::<io::Result<Vec<_>>>);
    [fs::read(format!("{path}/f")).map(drop), listed.map(drop)]
}

#[test]
fn cached_history_is_dropped_with_its_grant_or_snapshot() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    runtime().block_on(async { until_upgraded(&up.client().await).await });
    let ctl = up.ctl();
    ctl.ok("mkdir /d");
    ctl.run_with(["put", "-", "/d/f"], &contents(1)).ok();
    let login = folder.path().join("ann");
    write_private(&login, &ctl.add_user("ann", "none"));
    ctl.ok("grant ann /d reader");
    ctl.ok("snapshot create then /d");
    let mounts = [
        MountedDirectory::start_by(&ctl.with_login(login), &folder.path().join("granted"), "/", &[]),
        MountedDirectory::start_by(&ctl, &folder.path().join("purged"), "/", &[]),
    ];
    let [granted, purged] =
        mounts.each_ref().map(|mount| File::open(mount.path().join(".eggs/at/then/d")).unwrap());
    for directory in [&granted, &purged, &granted, &purged] {
        assert!(read_and_list(directory).iter().all(Result::is_ok));
    }

    ctl.ok("revoke ann /d");
    let is_denied = |result: &io::Result<()>| {
        result.as_ref().is_err_and(|error| error.kind() == ErrorKind::PermissionDenied)
    };
    until("the grant has ended", TOO_LONG, || read_and_list(&granted).iter().all(is_denied).then_some(()));

    ctl.ok("rm /d/f");
    ctl.ok("snapshot rm then /d");
    until("the file is purged", TOO_LONG, || {
        (ctl.run(["purge", "/d/f", "--yes"]).code == Some(0)).then_some(())
    });
    until("the past has ended", TOO_LONG, || read_and_list(&purged).iter().all(Result::is_err).then_some(()));
    drop((granted, purged));
    for mount in mounts {
        mount.stop();
    }
    up.stop();
}
