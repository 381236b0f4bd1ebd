//! Tests for what programs see during and after an outage of the cluster or of the `--cache-dir` disk.

use std::fs::{self, File};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use eggs_client::Client;
use eggs_tests::{
    Daemons, MountedDirectory, SlowDisk, TOO_LONG, Up, bytes, get, reserve_port, run, runtime, scratch, until,
};
use rustix::fs::{AtFlags, CWD, linkat};
use rustix::io::Errno;
use rustix::process::Signal;

const STAGED: usize = 1 << 20;
/// Duration of the outage. This is longer than a writer waits for free space.
const OUTAGE: Duration = Duration::from_secs(7);

/// The kubelet unmounts a directory after EIO, but not after ETIMEDOUT.
#[test]
fn stat_fails_with_eio_while_cluster_is_unresponsive() {
    let folder = scratch();
    let mut up = Up::start(&folder.path().join("data"));
    up.ctl().ok("mkdir /d");
    let options = ["--grace", "1s", "--no-holds"];
    let mount = MountedDirectory::start(up.address(), &folder.path().join("m"), &options);
    let directory = File::open(mount.path().join("d")).unwrap();
    up.process().hold();
    let error = until("an error", TOO_LONG, || directory.metadata().err());
    up.process().signal(Signal::CONT);
    assert_eq!(Errno::from_io_error(&error), Some(Errno::IO));
    drop(directory);
    mount.stop();
}

#[test]
fn a_read_times_out_and_the_next_one_works() {
    let folder = scratch();
    let mut up = Up::start(&folder.path().join("data"));
    let contents = bytes(3 << 20, 1);
    up.ctl().run_with(["put", "-", "/f"], &contents).ok();
    let mount = MountedDirectory::start(
        up.address(),
        &folder.path().join("m"),
        &["--grace", "1s", "--meta-ttl", "1h"],
    );
    let file = File::open(mount.path().join("f")).unwrap();
    let mut read = vec![0; contents.len()];
    up.process().hold();
    let error = Errno::from_io_error(&file.read_exact_at(&mut read, 0).unwrap_err());
    assert!(matches!(error, Some(Errno::IO | Errno::TIMEDOUT)), "{error:?}");
    until("the error is shown", TOO_LONG, || {
        up.ctl().ok("mounts --here").text().contains("read of /f").then_some(())
    });
    up.process().signal(Signal::CONT);
    until("a read", TOO_LONG, || file.read_exact_at(&mut read, 0).ok());
    assert!(read == contents);
    drop(file);
    mount.stop();
    up.stop();
}

#[test]
fn write_waits_for_disks_after_long_cluster_outage() {
    let folder = scratch();
    let mut daemons = Daemons::start(folder.path());
    let runtime = runtime();
    let contents = bytes(12_000, 1);
    let connecting = Client::builder().address(daemons.shuckle()).timeout(TOO_LONG).connect();
    let client = runtime.block_on(connecting).unwrap();
    let root = runtime.block_on(client.directory("/")).unwrap();
    ["blockd-a", "blockd-b", "shard"].into_iter().for_each(|name| daemons.kill(name));
    let mut write = Box::pin(root.make("f").file(contents.clone()));
    let early = runtime.block_on(async { tokio::time::timeout(OUTAGE, &mut write).await });
    assert!(early.is_err(), "the write has stopped waiting");
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| runtime.block_on(write));
        daemons.launch("shard");
        daemons.ctl().ok("ls /");
        ["blockd-a", "blockd-b"].into_iter().for_each(|name| daemons.launch(name));
        writer.join().unwrap().unwrap();
    });
    assert!(daemons.ctl().ok("cat /f").stdout == contents);
}

/// Guard that keeps a filesystem frozen. All changes to the filesystem block until the guard is dropped.
pub struct Frozen<'a>(&'a Path);

impl Frozen<'_> {
    pub fn new(disk: &Path) -> Frozen<'_> {
        run(Command::new("fsfreeze").arg("--freeze").arg(disk), b"", TOO_LONG).ok();
        Frozen(disk)
    }
}

impl Drop for Frozen<'_> {
    fn drop(&mut self) {
        let _ = Command::new("fsfreeze").arg("--unfreeze").arg(self.0).status();
    }
}

/// Writes `contents` out of order, which forces the mount to stage the file on disk.
fn stage(file: &File, contents: &[u8]) -> std::io::Result<()> {
    file.write_all_at(&contents[1..], 1)?;
    file.write_all_at(&contents[..1], 0)
}

/// Writes a staged file through the mount, and verifies its contents directly in the cluster.
fn assert_stores(up: &Up, mount: &MountedDirectory, name: &str) {
    let contents = bytes(STAGED, 1);
    File::create(mount.path().join(name))
        .and_then(|file| stage(&file, &contents))
        .unwrap_or_else(|error| panic!("{name}: {error}"));
    assert!(up.ctl().ok(&format!("cat /{name}")).stdout == contents, "{name}");
}

#[test]
fn cache_disk_is_reused_after_being_frozen_read_only_or_full() {
    let folder = scratch();
    let cache = folder.path().join("m.cache");
    let disk = SlowDisk::mount(&cache, 64 << 20);
    let up = Up::start(&folder.path().join("data"));
    let start = |options: &[&str]| MountedDirectory::start(up.address(), &folder.path().join("m"), options);
    let remount =
        |options: &str| run(Command::new("mount").args(["-o", options]).arg(&cache), b"", TOO_LONG).ok();

    remount("remount,ro");
    let mount = start(&[]);
    assert_stores(&up, &mount, "read-only");
    mount.stop();
    remount("remount,rw");

    let mount = start(&[]);
    disk.fill("filler", 256 << 10);
    assert_stores(&up, &mount, "full");
    mount.stop();
    fs::remove_file(cache.join("filler")).unwrap();

    // A write blocks for half of the grace period, and the mount retries the disk after the full period.
    let mut mount = start(&["--grace", "24s"]);
    // Simulate a user who clears the cache directory.
    fs::remove_dir(cache.join("staging")).unwrap();
    let file = File::create(mount.path().join("late")).unwrap();
    stage(&file, &vec![b'a'; STAGED]).unwrap();
    assert!(cache.join("staging").exists());
    let frozen = Frozen::new(&cache);
    // This write reaches the disk only after the next write to the same range.
    file.write_all_at(b"bb", 1).unwrap();
    file.write_all_at(b"c", 2).unwrap();
    assert_stores(&up, &mount, "frozen");
    drop(frozen);
    until("the disk is used again", TOO_LONG, || {
        std::thread::sleep(Duration::from_secs(1));
        assert_stores(&up, &mount, "thawed");
        mount.process().said().contains("works again").then_some(())
    });
    file.sync_all().unwrap();
    assert_eq!(up.ctl().ok("cat /late").stdout[..4], *b"abca");
    drop(file);
    mount.stop();
    up.stop();
}

#[test]
fn dead_cache_disk_fails_only_files_staged_on_it() {
    let folder = scratch();
    let disk = SlowDisk::mount(&folder.path().join("m.cache"), 64 << 20);
    let up = Up::start(&folder.path().join("data"));
    let metrics = reserve_port();
    let start = || {
        MountedDirectory::start(
            up.address(),
            &folder.path().join("m"),
            &["--metrics", &metrics.to_string(), "--staging-size=256M"],
        )
    };
    let mut mount = start();
    assert_stores(&up, &mount, "kept");
    let doomed = File::create(mount.path().join("kept")).unwrap();
    stage(&doomed, &bytes(STAGED, 2)).unwrap();
    disk.kill();
    // Dirty a page, because the kernel may have flushed the other pages before the disk died.
    doomed.write_all_at(b"dirty", 0).unwrap();
    drop(run(Command::new("sync").arg("-f").arg(folder.path().join("m.cache")), b"", TOO_LONG).code(1));
    assert_eq!(Errno::from_io_error(&doomed.sync_all().unwrap_err()), Some(Errno::IO));
    drop(doomed);
    until("the log says why", TOO_LONG, || {
        mount.process().said().contains("lost on the --cache-dir disk").then_some(())
    });
    assert!(up.ctl().ok("cat /kept").stdout == bytes(STAGED, 1));

    // One program interleaves writes to more files than there are streams. The last file is unnamed and is
    // written backwards.
    let contents = bytes(19 * STAGED, 3);
    let parts = (0..).step_by(STAGED).zip(contents.chunks(STAGED)).collect::<Vec<_>>();
    let names = ["a", "b", "c", "d"];
    let files = names.map(|name| File::create(mount.path().join(name)).unwrap());
    let unnamed = tempfile::tempfile_in(mount.path()).unwrap();
    for (&(at, part), &(back_at, back_part)) in parts.iter().zip(parts.iter().rev()) {
        files.iter().for_each(|file| file.write_all_at(part, at).unwrap());
        unnamed.write_all_at(back_part, back_at).unwrap();
        let page = get(metrics, "/metrics").body;
        let in_memory =
            page.lines().find_map(|line| line.strip_prefix(r#"eggs_mount_staged_bytes{medium="memory"} "#));
        assert!(in_memory.unwrap().parse::<f64>().unwrap() <= f64::from((64 + 8) << 20), "{in_memory:?}");
    }
    let link = format!("/proc/self/fd/{}", unnamed.as_raw_fd());
    linkat(CWD, link, CWD, mount.path().join("named"), AtFlags::SYMLINK_FOLLOW).unwrap();
    drop(unnamed);
    files.into_iter().for_each(|file| file.sync_all().unwrap());
    for name in names.into_iter().chain(["named"]) {
        assert!(up.ctl().ok(&format!("cat /{name}")).stdout == contents, "{name}");
    }
    mount.stop();

    let mount = start();
    assert_stores(&up, &mount, "restarted");
    mount.stop();
    up.ctl().assert_clean();
    up.stop();
}
