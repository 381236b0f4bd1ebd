//! Rounds of SIGKILL under load, sent to writing programs, to the mount process, and to every daemon. With
//! `--whole-files`, no file is ever partly present, and no file is lost once its `close` has returned.
//!
//! Every test run includes a short version. `EGGS_TEST_ROUNDS=50` selects the long one.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use eggs_tests::{
    Daemons, MountedDirectory, Process, TOO_LONG, Up, assert_same_tree, bytes, rng, rounds, scratch, until,
};
use rand::RngExt;
use rustix::process::{Pid, Signal, kill_process_group};

use super::two_mounts;

/// Script that repeatedly copies the files `0`, `1`, … of a directory to a few target files. After each copy,
/// it prints how many copies succeeded before that one.
const COPY: &str = r#"
n=0
while cp "$1/$((n % $3))" "$2-$((n % $4))"; do
    echo $n
    n=$((n + 1))
done"#;
/// Sizes of the source files. The last one is streamed to the cluster while it is written, and most kills
/// interrupt it.
const SIZES: [usize; 5] = [3_000, 20_000, 70_000, 600_000, 18_000_000];
/// Number of files that each program writes. Each copy to a file uses a different source.
const FILES: usize = 2;
const WRITERS: usize = 3;
const WORKING_MS_MAX: u64 = 500;

/// Files to be copied.
struct Sources {
    directory: PathBuf,
    contents: Vec<Vec<u8>>,
}

impl Sources {
    fn make(directory: PathBuf, sizes: &[usize]) -> Sources {
        fs::create_dir(&directory).unwrap();
        let contents: Vec<Vec<u8>> = sizes.iter().map(|&size| bytes(size, size as u64)).collect();
        for (n, contents) in contents.iter().enumerate() {
            fs::write(directory.join(n.to_string()), contents).unwrap();
        }
        Sources { directory, contents }
    }

    /// Starts programs that copy the source files into a mount.
    fn copy(&self, mount: &MountedDirectory, round: u32) -> Vec<Writer> {
        let writer = |n: usize| Writer::start(self, mount.path(), format!("round-{round}-writer-{n}"));
        (0..WRITERS).map(writer).collect()
    }
}

/// A shell that copies files, with its output.
struct Writer {
    process: Process,
    /// The name of the writer's files, without their numbers.
    name: String,
}

impl Writer {
    fn start(sources: &Sources, directory: &Path, name: String) -> Writer {
        let mut shell = Command::new("sh");
        shell.args(["-c", COPY, "sh"]).arg(&sources.directory).arg(directory.join(&name));
        shell.args([sources.contents.len(), FILES].map(|count| count.to_string()));
        // Use a separate process group, so that a signal also reaches `cp`.
        let process = Process::spawn(&name, shell.process_group(0));
        Writer { process, name }
    }

    /// Sends SIGKILL to the shell and `cp`, and returns when both are gone.
    fn kill(&mut self) {
        assert!(self.process.is_running(), "a copy has failed: {}", self.process.said());
        let group = i32::try_from(self.process.id()).ok().and_then(Pid::from_raw).expect("a process");
        kill_process_group(group, Signal::KILL).expect("kill");
        self.wait();
    }

    fn wait(&mut self) {
        self.process.wait(TOO_LONG);
        // Wait until no process writes to the shell's standard output any more.
        self.process.try_wait_for(TOO_LONG, |_| None::<()>);
    }

    /// Checks the writer's files through another mount. Each must match either the last successful copy or
    /// the next one, which was interrupted. Returns false if the interrupted copy has left a new, empty file.
    fn check(&self, sources: &Sources, directory: &Path) -> bool {
        let copies = self.process.said().lines().filter(|line| line.parse::<usize>().is_ok()).count();
        let mut is_settled = true;
        for file in 0..FILES {
            let path = directory.join(format!("{}-{file}", self.name));
            let found = match fs::read(&path) {
                Err(error) if error.kind() == ErrorKind::NotFound => None,
                found => Some(found.unwrap()),
            };
            let last = (0..copies).rev().find(|copy| copy % FILES == file);
            let next = Some(copies).filter(|copy| copy % FILES == file);
            let is_one_of_them = [last, next].into_iter().flatten().any(|copy| {
                found.as_ref().is_some_and(|found| *found == sources.contents[copy % sources.contents.len()])
            });
            let is_new = last.is_none() && found.as_ref().is_none_or(Vec::is_empty);
            let length = found.as_ref().map(Vec::len);
            assert!(is_one_of_them || is_new, "{}: {length:?} bytes after {copies} copies", path.display());
            is_settled &= length != Some(0);
        }
        is_settled
    }
}

/// Waits until each writer has copied something, and then for a random time.
fn let_work(writers: &[Writer], random: &mut impl RngExt) {
    for writer in writers {
        writer.process.wait_for("a copy", TOO_LONG, |line| line.parse::<usize>().ok());
    }
    std::thread::sleep(Duration::from_millis(random.random_range(0..WORKING_MS_MAX)));
}

/// Kills the writers, and waits until they have left only complete files.
fn kill_writers(mut writers: Vec<Writer>, sources: &Sources, other: &MountedDirectory) {
    writers.iter_mut().for_each(Writer::kill);
    until("nothing is left of new files that were cut off", TOO_LONG, || {
        // Check all writers on every attempt, without stopping at the first unsettled one.
        let settled = writers.iter().filter(|writer| writer.check(sources, other.path())).count();
        (settled == writers.len()).then_some(())
    });
}

#[test]
fn killing_programs_while_they_write_leaves_only_complete_files() {
    let folder = scratch();
    let sources = Sources::make(folder.path().join("sources"), &SIZES);
    let up = Up::start(&folder.path().join("data"));
    let mut random = rng("killed programs");
    for round in 0..rounds(2) {
        let [mount, other] = two_mounts(up.address(), folder.path(), &["--whole-files"]);
        let writers = sources.copy(&mount, round);
        let_work(&writers, &mut random);
        kill_writers(writers, &sources, &other);
        mount.stop();
        other.stop();
    }
    up.ctl().assert_clean();
    up.stop();
}

#[test]
fn killing_the_mount_process_during_writes_corrupts_no_files() {
    let folder = scratch();
    let sources = Sources::make(folder.path().join("sources"), &SIZES);
    let up = Up::start(&folder.path().join("data"));
    let mut random = rng("killed mounts");
    for round in 0..rounds(2) {
        let [mut mount, other] = two_mounts(up.address(), folder.path(), &[]);
        let mut writers = sources.copy(&mount, round);
        let_work(&writers, &mut random);
        mount.process().kill();
        // The writers get errors and exit.
        writers.iter_mut().for_each(Writer::wait);
        for writer in &writers {
            writer.check(&sources, other.path());
        }
        drop(mount);
        other.stop();
    }
    up.ctl().assert_clean();
    up.stop();
}

#[test]
fn reads_and_writes_succeed_while_every_daemon_is_killed() {
    let folder = scratch();
    let mut daemons = Daemons::start(&folder.path().join("cluster"));
    let sources = Sources::make(folder.path().join("sources"), &SIZES[..3]);
    let tree = folder.path().join("tree");
    fs::create_dir(&tree).unwrap();
    for n in 0..40 {
        fs::write(tree.join(n.to_string()), bytes(1000 << (n % 11), n as u64)).unwrap();
    }
    daemons.ctl().in_folder(folder.path()).ok("put -r tree /tree");
    for round in 0..rounds(1) {
        let [mount, other] =
            two_mounts(daemons.shuckle(), folder.path(), &["--meta-ttl", "0", "--whole-files"]);
        let writers = sources.copy(&mount, round);
        let mounted = mount.path().join("tree");
        let stop = AtomicBool::new(false);
        std::thread::scope(|scope| {
            let reading = scope.spawn(|| {
                let mut times = 0;
                while !stop.load(Ordering::Relaxed) {
                    assert_same_tree(&tree, &mounted);
                    times += 1;
                }
                times
            });
            for name in Daemons::names() {
                daemons.kill(name);
                daemons.launch(name);
                daemons.wait_until_healthy();
            }
            stop.store(true, Ordering::Relaxed);
            assert!(reading.join().unwrap() > 0);
        });
        // This also asserts that no copy has failed.
        kill_writers(writers, &sources, &other);
        mount.stop();
        other.stop();
    }
    daemons.ctl().assert_clean();
}
