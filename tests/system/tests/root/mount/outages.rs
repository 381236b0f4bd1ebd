//! What programs get while the cluster or the disk of `--cache-dir` does not answer, and afterwards.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use eggs_client::Client;
use eggs_tests::{Daemons, MountedDirectory, SlowDisk, TOO_LONG, Up, bytes, run, runtime, scratch, until};
use rustix::io::Errno;
use rustix::process::Signal;

/// More than a mount keeps in memory of what is written to a file.
const STAGED: usize = 1 << 20;
/// Longer than a writer waits for room.
const OUTAGE: Duration = Duration::from_secs(7);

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
    let (file, mut read) = (File::open(mount.path().join("f")).unwrap(), vec![0; contents.len()]);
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
fn a_write_waits_for_the_disks_of_a_cluster_that_was_away_for_long() {
    let folder = scratch();
    let mut daemons = Daemons::start(folder.path());
    let (runtime, contents) = (runtime(), bytes(12_000, 1));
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

/// A file system on which every change waits, until this is dropped.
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

#[test]
fn a_dead_cache_directory_fails_only_the_writes_that_need_it() {
    let folder = scratch();
    let cache = folder.path().join("m.cache");
    let _disk = SlowDisk::mount(&cache, 64 << 20);
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    let mount = MountedDirectory::start(up.address(), &folder.path().join("m"), &["--grace", "2s"]);
    let contents = bytes(STAGED, 1);
    let write = |name: &str| {
        fs::write(mount.path().join(name), &contents).map_err(|error| Errno::from_io_error(&error))
    };
    let small_files_work = || {
        fs::write(mount.path().join("small"), "small").unwrap();
        assert_eq!(fs::read(mount.path().join("small")).unwrap(), b"small");
    };

    // People clear their caches.
    fs::remove_dir(cache.join("staging")).unwrap();
    write("cleared").unwrap();
    assert!(ctl.ok("cat /cleared").stdout == contents);

    // As a disk does after errors.
    let remount = |options: &str| {
        run(Command::new("mount").args(["-o", options]).arg(&cache), b"", TOO_LONG).code == Some(0)
    };
    until("a read-only disk", TOO_LONG, || remount("remount,ro").then_some(()));
    assert_eq!(write("refused"), Err(Some(Errno::IO)));
    small_files_work();
    assert!(remount("remount,rw"));

    let frozen = Frozen::new(&cache);
    assert_eq!(write("frozen"), Err(Some(Errno::TIMEDOUT)));
    small_files_work();
    drop(frozen);
    write("frozen").unwrap();
    assert!(ctl.ok("cat /frozen").stdout == contents);
    mount.stop();
    up.stop();
}
