//! Checks that copies of large files resume where they stopped after being killed or interrupted.

use std::fs::{self, File, Permissions};
use std::io::Write as _;
use std::os::unix::fs::{FileExt as _, PermissionsExt as _};
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use eggs_client::{Client, Metadata};
use eggs_proto::pb;
use eggs_tests::{Outcome, Process, TOO_LONG, Up, bytes, files_below, program, run, runtime, scratch, until};
use rustix::process::Signal;
use tokio::runtime::Runtime;

/// The root directory's shard, on which files in the root are created.
const ROOT_SHARD: u8 = 1;
const FILE_BYTES: usize = 160 << 20;
/// Number of copied bytes at which a copy is stopped. Most of the file still remains.
const STOPPED_AT: u64 = 8 << 20;
const LIMIT: Duration = Duration::from_secs(60);

/// A cluster, and a user with a separate state directory.
struct ResumeFixture {
    up: Up,
    runtime: Runtime,
    client: Client,
    folder: tempfile::TempDir,
}

/// Returns large contents that are quick to generate and in which every MiB is different.
fn large(number: u64) -> Vec<u8> {
    let mut contents = bytes(16 << 20, number).repeat(FILE_BYTES / (16 << 20));
    for (at, mib) in contents.chunks_mut(1 << 20).enumerate() {
        mib[..8].copy_from_slice(&(at as u64).to_le_bytes());
    }
    contents
}

impl ResumeFixture {
    /// Starts a cluster with 4 MiB spans, so that a copy makes visible progress early.
    fn start() -> ResumeFixture {
        let folder = scratch();
        let up = Up::start(&folder.path().join("data"));
        up.ctl().ok("policy set / span=4M:4+2");
        let runtime = runtime();
        let client = runtime.block_on(up.client());
        ResumeFixture { up, runtime, client, folder }
    }

    /// Starts a cluster in which `cp` copies all bytes instead of sharing them, so that it can be
    /// interrupted.
    fn without_sharing() -> ResumeFixture {
        let world = ResumeFixture::start();
        let root = || world.runtime.block_on(world.client.directory("/")).unwrap();
        until("the new cluster shares", LIMIT, || root().shares_contents().then_some(()));
        world.up.ctl().ok("policy set / share=off");
        world
    }

    fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    fn command(&self, words: &str) -> Command {
        let mut command = program("eggsctl");
        command.args(words.split(' ')).current_dir(self.folder.path());
        command.env("EGGS_SHUCKLE", self.up.address().to_string()).env("XDG_STATE_HOME", self.path("state"));
        command
    }

    fn run(&self, words: &str) -> Outcome {
        run(&mut self.command(words), b"", TOO_LONG)
    }

    fn in_writing(&self) -> Vec<pb::EdenFile> {
        self.in_writing_on(ROOT_SHARD)
    }

    fn in_writing_on(&self, shard: u8) -> Vec<pb::EdenFile> {
        let files = self.runtime.block_on(self.client.eden_files(shard)).unwrap();
        files.into_iter().filter(|file| !file.expired).collect()
    }

    fn metadata(&self, path: &str) -> Metadata {
        self.runtime.block_on(self.client.stat(path)).unwrap()
    }

    /// Starts a copy into the cluster, and returns once part of it has arrived.
    fn send(&self, words: &str) -> Process {
        let sent = || self.in_writing().iter().map(|file| file.size).sum::<u64>();
        let before = sent();
        let sending = Process::spawn("put", &mut self.command(words));
        until("some of it is sent", LIMIT, || (sent() >= before + STOPPED_AT).then_some(()));
        sending
    }

    /// Starts copying a directory to `/there`, and returns once part of a file has been sent.
    fn sync_there(&self, words: &str) -> Process {
        // The directory may be created on any shard, so look for the pending file on that shard.
        let copying = Process::spawn("sync", &mut self.command(words));
        let shard = until("the directory is there", LIMIT, || {
            self.runtime.block_on(self.client.resolve("/there")).ok().map(|found| found.shard().0)
        });
        until("some of it is sent", LIMIT, || {
            let files = self.runtime.block_on(self.client.eden_files(shard)).unwrap();
            files.iter().any(|file| file.size >= STOPPED_AT).then_some(())
        });
        copying
    }

    /// Starts a copy out of the cluster, and returns once part of it has arrived below `to`.
    fn fetch(&self, words: &str, to: &str) -> Process {
        let fetching = Process::spawn("get", &mut self.command(words));
        until("some of it is here", LIMIT, || {
            // Files may disappear while `find` runs, so ignore its exit code.
            let mut find = Command::new("find");
            let found =
                run(find.arg(self.path(to)).args(["-name", ".eggsctl-*", "-printf", "%s\n"]), b"", LIMIT);
            let here: u64 = found.text().lines().map(|size| size.parse::<u64>().unwrap()).sum();
            (here >= STOPPED_AT).then_some(())
        });
        fetching
    }

    fn notes(&self) -> usize {
        let notes = self.path("state/eggsfs/transfers");
        if notes.exists() { files_below(&notes).len() } else { 0 }
    }

    fn assert_is(&self, path: &str, contents: &[u8]) {
        let file = self.runtime.block_on(self.client.open(path)).unwrap();
        assert_eq!(file.metadata().crc, Some(crc32fast::hash(contents)), "{path}");
        assert!(self.runtime.block_on(file.read_all(1 << 30)).unwrap() == contents, "{path}");
    }

    fn assert_no_partial_files(&self, below: &str) {
        let is_partial = |path: &PathBuf| path.to_string_lossy().ends_with(".partial");
        assert_eq!(files_below(&self.path(below)).into_iter().find(is_partial), None);
    }
}

/// Returns the offset in a `… resumed at 143.2 GiB` message, in MiB.
fn resumed_at(outcome: &Outcome) -> f64 {
    outcome.says(&["resumed at", "MiB"]);
    let at = outcome.stderr.split("resumed at ").nth(1).unwrap();
    at.split(' ').next().unwrap().parse().unwrap()
}

#[test]
fn put_resumes_after_a_kill_or_interrupt() {
    let world = ResumeFixture::start();
    let contents = large(1);
    fs::write(world.path("big"), &contents).unwrap();
    fs::set_permissions(world.path("big"), Permissions::from_mode(0o640)).unwrap();

    world.send("put big /big").kill();
    assert_eq!(world.notes(), 1);
    // Resume the copy, and interrupt it again.
    let mut put = world.send("put big /big");
    put.signal(Signal::INT);
    assert_eq!(put.wait(LIMIT).code(), Some(130));
    let words = "run the same command within an hour to continue";
    put.wait_for("how to go on", LIMIT, |line| line.contains(words).then_some(()));
    assert_eq!(world.in_writing().len(), 1, "it is kept");

    let put = world.run("put big /big").code(0);
    assert!(resumed_at(&put) >= 16.0, "{}", put.stderr);
    world.assert_is("/big", &contents);
    assert_eq!(world.up.ctl().ok("stat --json /big").json()["mode"], "0640");
    world.up.ctl().ok("verify /big");
    assert_eq!((world.in_writing().len(), world.notes()), (0, 0), "nothing is left to go on with");

    // A further copy starts from the beginning.
    world.run("put big /big").ok();
    world.up.ctl().assert_clean();
    world.up.stop();
}

#[test]
fn put_restarts_when_the_source_changed_or_the_unfinished_file_expired() {
    let world = ResumeFixture::start();
    let mut contents = large(2);
    fs::write(world.path("big"), &contents).unwrap();
    world.send("put big /big").kill();
    let source = File::options().write(true).open(world.path("big")).unwrap();
    source.write_all_at(b"changed", 5).unwrap();
    contents[5..12].copy_from_slice(b"changed");
    world
        .run("put big /big")
        .code(0)
        .says(&["/big", "the local file was changed or replaced; starting over"]);
    world.assert_is("/big", &contents);
    assert_eq!(world.in_writing(), [], "what was sent before is given up");

    world.send("put big /again").kill();
    let left = world.in_writing().remove(0);
    let note = files_below(&world.path("state")).remove(0);
    let note: serde_json::Value = serde_json::from_slice(&fs::read(note).unwrap()).unwrap();
    assert_eq!(note["put"]["file"], left.file);
    let cookie = note["put"]["cookie"].as_u64().unwrap();
    let unfinished = eggs_client::Unfinished { file: eggs_proto::InodeId(left.file), cookie };
    world.runtime.block_on(world.client.abandon(unfinished));
    world.run("put big /again").code(0).says(&["/again", "the unfinished copy has expired; starting over"]);
    world.assert_is("/again", &contents);
    world.up.stop();
}

#[test]
fn space_of_an_interrupted_put_can_be_freed() {
    let world = ResumeFixture::start();
    fs::write(world.path("big"), large(8)).unwrap();
    let mut put = world.send("put big /big");
    world.run("rm --unfinished /big").refused(&["/big", "in progress"]);
    put.kill();
    assert_eq!(world.in_writing().len(), 1);
    world.run("rm --unfinished /big").ok();
    assert_eq!((world.in_writing().len(), world.notes()), (0, 0));
    world.run("rm --unfinished /big").refused(&["/big", "no interrupted copy"]);
    world.up.stop();
}

#[test]
fn cp_resumes_after_a_kill_or_interrupt() {
    let world = ResumeFixture::without_sharing();
    let contents = large(10);
    fs::write(world.path("big"), &contents).unwrap();
    fs::set_permissions(world.path("big"), Permissions::from_mode(0o640)).unwrap();
    world.run("put big /big").ok();
    world.run("touch -d 2020-01-02 /big").ok();

    world.send("cp -p /big /copy").kill();
    assert_eq!(world.notes(), 1);
    let mut cp = world.send("cp -p /big /copy");
    cp.signal(Signal::INT);
    assert_eq!(cp.wait(LIMIT).code(), Some(130));
    let words = "run the same command within an hour to continue";
    cp.wait_for("how to go on", LIMIT, |line| line.contains(words).then_some(()));
    assert_eq!(world.in_writing().len(), 1, "it is kept");

    let cp = world.run("cp -p /big /copy").code(0);
    assert!(resumed_at(&cp) >= 16.0, "{}", cp.stderr);
    world.assert_is("/copy", &contents);
    let source = world.metadata("/big");
    let copy = world.metadata("/copy");
    assert_eq!((copy.mtime, copy.atime, copy.mode), (source.mtime, source.atime, source.mode));
    assert_eq!((world.in_writing().len(), world.notes()), (0, 0), "nothing is left to go on with");

    // The second run must not copy into the directory that the first one has made.
    world.run("mkdir /d").ok();
    world.run("mv /copy /d/big").ok();
    let mut cp = world.sync_there("cp -r /d /there");
    cp.signal(Signal::INT);
    assert_eq!(cp.wait(LIMIT).code(), Some(130));
    let words = "run the same command with -T within an hour to continue";
    cp.wait_for("how to go on", LIMIT, |line| line.contains(words).then_some(()));
    assert!(resumed_at(&world.run("cp -rT /d /there").code(0)) >= 8.0);
    world.assert_is("/there/big", &contents);

    world.send("cp /big /other").kill();
    world.run("rm --unfinished /other").ok();
    assert_eq!((world.in_writing().len(), world.notes()), (0, 0));
    world.up.ctl().assert_clean();
    world.up.stop();
}

#[test]
fn cp_restarts_when_source_or_attributes_changed() {
    let world = ResumeFixture::without_sharing();
    let old = large(11);
    let new = large(12);
    fs::write(world.path("big"), &old).unwrap();
    world.run("put big /big").ok();
    world.assert_is("/big", &old);
    let then = world.client.now();

    world.send("cp /big /copy").kill();
    fs::write(world.path("big"), &new).unwrap();
    world.run("put big /big").ok();
    let changed = ["/copy", "the source was replaced, or its attributes have changed; starting over"];
    world.run("cp /big /copy").code(0).says(&changed);
    world.assert_is("/copy", &new);
    assert_eq!(world.in_writing(), [], "what was copied before is given up");

    world.send("cp /big /kept").kill();
    world.run("cp -p /big /kept").code(0).says(&["/kept", changed[1]]);
    assert_eq!(world.metadata("/kept").mtime, world.metadata("/big").mtime);

    // A past version is the same file in every run, so the copy resumes.
    let cp = format!("cp --at {} /big /old", then.0);
    world.send(&cp).kill();
    assert!(resumed_at(&world.run(&cp).code(0)) >= 8.0);
    world.assert_is("/old", &old);
    assert_eq!((world.in_writing().len(), world.notes()), (0, 0));
    world.up.stop();
}

#[test]
fn get_resumes_after_a_kill() {
    let world = ResumeFixture::start();
    let contents = large(3);
    fs::write(world.path("big"), &contents).unwrap();
    world.run("put big /big").ok();
    fs::create_dir(world.path("to")).unwrap();

    world.fetch("get /big to/big", "to").kill();
    assert!(!world.path("to/big").exists());
    let get = world.run("get /big to/big").code(0);
    assert!(resumed_at(&get) >= 8.0, "{}", get.stderr);
    assert!(fs::read(world.path("to/big")).unwrap() == contents);
    world.assert_no_partial_files("to");

    // Corrupt the partial file.
    fs::remove_file(world.path("to/big")).unwrap();
    world.fetch("get /big to/big", "to").kill();
    let partial = files_below(&world.path("to")).remove(0);
    let length = fs::metadata(&partial).unwrap().len();
    File::options().write(true).open(&partial).unwrap().write_all(&vec![1; length as usize]).unwrap();
    world.run("get /big to/big").code(0).says(&["/big", "the partial file cannot be used; starting over"]);
    assert!(fs::read(world.path("to/big")).unwrap() == contents);

    // Replace the source file in the cluster.
    world.fetch("get /big to/other", "to").kill();
    let other = large(4);
    fs::write(world.path("big"), &other).unwrap();
    world.run("put big /big").ok();
    world
        .run("get /big to/other")
        .code(0)
        .says(&["/big", "the file in the cluster was replaced; starting over"]);
    assert!(fs::read(world.path("to/other")).unwrap() == other);
    world.assert_no_partial_files("to");
    assert_eq!(world.notes(), 0);
    world.up.stop();
}

#[test]
fn interrupted_tree_get_is_completed_by_a_second_run() {
    let world = ResumeFixture::start();
    let tree = world.path("tree");
    fs::create_dir_all(tree.join("below")).unwrap();
    fs::write(tree.join("below/big"), large(5)).unwrap();
    for n in 0..200 {
        fs::write(tree.join(format!("below/{n}")), bytes(100_000, n)).unwrap();
    }
    for (directory, mode) in [("below", 0o751), ("", 0o755)] {
        fs::set_permissions(tree.join(directory), Permissions::from_mode(mode)).unwrap();
    }
    world.run("put -r tree /tree").ok();

    world.fetch("get -r /tree back", "back").kill();
    let mode = |name: &str| fs::metadata(world.path(name)).unwrap().permissions().mode() & 0o7777;
    assert_eq!(mode("back"), 0o700, "it is not filled yet");
    // Simulate a partial small file left by the killed run. Its name contains the start of the boot id.
    let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap();
    let left = format!("back/below/.eggsctl-{}-0123456789abcdef.partial", &boot[..8]);
    fs::write(world.path(&left), "half").unwrap();

    let mut get = world.run("get -r /tree back").code(0);
    // The output also counts any small files that the first run had finished.
    get.stderr = get.stderr.split_inclusive('\n').filter(|line| !line.contains("overwritten: ")).collect();
    assert!(resumed_at(&get) >= 8.0, "{}", get.stderr);
    assert_eq!((mode("back"), mode("back/below")), (0o755, 0o751));
    eggs_tests::assert_same_tree(&tree, &world.path("back"));
    world.assert_no_partial_files("back");
    assert_eq!(world.notes(), 0);

    // A directory that the user created keeps its permissions.
    fs::create_dir(world.path("own")).unwrap();
    fs::set_permissions(world.path("own"), Permissions::from_mode(0o700)).unwrap();
    world.run("get -r /tree own").ok();
    assert_eq!(mode("own"), 0o700);
    world.up.stop();
}

#[test]
fn sync_resumes_in_both_directions() {
    let world = ResumeFixture::start();
    fs::create_dir(world.path("here")).unwrap();
    let contents = large(6);
    fs::write(world.path("here/big"), &contents).unwrap();
    world.sync_there("sync --bwlimit 64M here eggs:/there").kill();
    let sync = world.run("sync here eggs:/there").code(0);
    assert!(resumed_at(&sync) >= 8.0, "{}", sync.stderr);
    world.assert_is("/there/big", &contents);

    world.fetch("sync --bwlimit 64M eggs:/there back", "back").kill();
    let sync = world.run("sync eggs:/there back").code(0);
    assert!(resumed_at(&sync) >= 8.0, "{}", sync.stderr);
    eggs_tests::assert_same_tree(&world.path("here"), &world.path("back"));
    assert_eq!(world.notes(), 0);
    world.up.stop();
}

#[test]
fn sync_within_the_cluster_resumes() {
    let world = ResumeFixture::without_sharing();
    fs::create_dir(world.path("here")).unwrap();
    let contents = large(13);
    fs::write(world.path("here/big"), &contents).unwrap();
    world.run("put -r here /here").ok();

    world.sync_there("sync --bwlimit 64M eggs:/here eggs:/there").kill();
    let mut sync = world.sync_there("sync --bwlimit 8M eggs:/here eggs:/there");
    sync.wait_for("that it goes on", LIMIT, |line| line.contains("resumed at").then_some(()));
    sync.signal(Signal::INT);
    assert_eq!(sync.wait(LIMIT).code(), Some(130));
    let words = "run the same command within an hour to continue";
    sync.wait_for("how to go on", LIMIT, |line| line.contains(words).then_some(()));

    let sync = world.run("sync eggs:/here eggs:/there").code(0);
    assert!(resumed_at(&sync) >= 8.0, "{}", sync.stderr);
    world.assert_is("/there/big", &contents);
    assert_eq!(world.metadata("/there/big").mtime, world.metadata("/here/big").mtime);
    let shard = world.metadata("/there").inode.shard().0;
    assert_eq!((world.in_writing_on(shard).len(), world.notes()), (0, 0));
    world.up.stop();
}

/// Copies that are waiting for their turn must stop immediately, before the timers that they would use next
/// are shut down.
#[test]
fn rate_limited_sync_stops_cleanly_on_interrupt() {
    let world = ResumeFixture::start();
    fs::create_dir(world.path("here")).unwrap();
    fs::write(world.path("here/one"), large(9)).unwrap();
    fs::copy(world.path("here/one"), world.path("here/two")).unwrap();
    world.run("put -r here /there").ok();
    let mut sync = world.fetch("sync --bwlimit 8M eggs:/there back", "back");
    sync.signal(Signal::INT);
    assert_eq!(sync.wait(LIMIT).code(), Some(130));
    let panicked = sync.try_wait_for(LIMIT, |line| line.contains("panicked").then_some(()));
    assert_eq!(panicked, None, "{}", sync.said());
    assert!(sync.said().contains("run the same command to continue"), "{}", sync.said());
    world.up.stop();
}

/// While three of eight disks are offline, nothing can be stored and hardly anything can be read.
#[test]
fn copy_resumes_after_too_many_disks_were_offline() {
    let world = ResumeFixture::start();
    fs::create_dir(world.path("here")).unwrap();
    let contents = large(7);
    fs::write(world.path("here/big"), &contents).unwrap();
    let disk = |name: &str| world.up.data().join("disks").join(name);
    let fails_without_disks = |mut copying: Process| {
        for name in ["00", "01", "02"] {
            fs::rename(disk(name), world.path(name)).unwrap();
        }
        assert_eq!(copying.wait(LIMIT).code(), Some(1), "{}", copying.said());
        for name in ["00", "01", "02"] {
            fs::rename(world.path(name), disk(name)).unwrap();
        }
        drop(world.run("status --wait --timeout 50s").code(0));
        copying.wait_for("how to go on", LIMIT, |line| line.contains("to continue").then_some(()));
    };

    // Limit the bandwidth, so that the missing disks are noticed before the copy ends.
    fails_without_disks(world.sync_there("sync --bwlimit 8M here eggs:/there"));
    let sync = world.run("sync here eggs:/there").code(0);
    assert!(resumed_at(&sync) >= 8.0, "{}", sync.stderr);
    world.assert_is("/there/big", &contents);

    fails_without_disks(world.fetch("sync --bwlimit 8M eggs:/there back", "back"));
    let sync = world.run("sync eggs:/there back").code(0);
    assert!(resumed_at(&sync) >= 8.0, "{}", sync.stderr);
    eggs_tests::assert_same_tree(&world.path("here"), &world.path("back"));
    assert_eq!(world.notes(), 0);
    world.up.stop();
}
