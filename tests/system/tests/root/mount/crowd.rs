//! Tests a hundred readers and writers of the same files, half of them in a second mount. No thread may wait
//! forever: after a timeout the mounts are aborted, and any thread that still waits gets an error.

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::ScopedJoinHandle;
use std::time::{Duration, Instant};

use eggs_tests::{Up, bytes, rounds, scratch};

use super::{names, two_mounts};

const READERS: usize = 50;
const WRITERS: usize = 50;
/// Number of files shared by all readers and writers.
const FILES: usize = 10;
/// Number of file versions that each writer creates.
const VERSIONS: usize = 4;
/// The longest that a thread may spend in a single uninterruptible wait.
const STUCK: Duration = Duration::from_secs(10);

/// The `/proc` directories of the reader and writer threads.
type Threads = Mutex<Vec<PathBuf>>;

/// Returns file contents that start with their version number, so that a partial file or a mixture of two
/// versions is detected.
fn version(number: u64) -> Vec<u8> {
    let mut contents = number.to_be_bytes().to_vec();
    contents.extend(bytes(1000 << (number % 8), number));
    contents
}

fn is_whole(contents: &[u8]) -> bool {
    contents.first_chunk().is_some_and(|number| version(u64::from_be_bytes(*number)) == contents)
}

#[test]
fn a_hundred_readers_and_writers_do_not_block_each_other() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    for _ in 0..rounds(1) {
        let mounts = two_mounts(up.address(), folder.path(), &[]);
        let directories = mounts.each_ref().map(|mount| mount.path().join("crowd"));
        fs::create_dir(&directories[0]).unwrap();
        for file in 0..FILES {
            fs::write(directories[0].join(format!("shared-{file}")), version(0)).unwrap();
        }
        let stop = AtomicBool::new(false);
        let threads = Threads::default();
        std::thread::scope(|scope| {
            let directories = &directories;
            let stop = &stop;
            let threads = &threads;
            scope.spawn(move || watch(threads, stop));
            for reader in 0..READERS {
                scope.spawn(move || {
                    join(threads);
                    read(&directories[reader % 2], stop);
                });
            }
            let begin = |writer: usize| {
                scope.spawn(move || {
                    join(threads);
                    write(&directories[writer % 2], writer);
                })
            };
            let writers: Vec<_> = (0..WRITERS).map(begin).collect();
            let ended: Vec<_> = writers.into_iter().map(ScopedJoinHandle::join).collect();
            // Stop the readers even if a writer has failed, or they would run forever.
            stop.store(true, Ordering::Relaxed);
            ended.into_iter().for_each(Result::unwrap);
        });

        let log = fs::read_to_string(directories[0].join("log")).unwrap();
        let mut lines: Vec<&str> = log.lines().collect();
        lines.sort_unstable();
        let mut expected: Vec<String> =
            (0..WRITERS).flat_map(|writer| (0..VERSIONS).map(move |n| format!("{writer} {n}"))).collect();
        expected.sort_unstable();
        assert_eq!(lines, expected);
        fs::remove_dir_all(&directories[0]).unwrap();
        for mount in mounts {
            mount.stop();
        }
    }
    up.ctl().assert_clean();
    up.stop();
}

/// Registers the current thread with [`watch`].
fn join(threads: &Threads) {
    let this = fs::read_link("/proc/thread-self").unwrap();
    threads.lock().unwrap().push(Path::new("/proc").join(this));
}

/// Fails when a thread is in state D, and has not run, for [`STUCK`].
fn watch(threads: &Threads, stop: &AtomicBool) {
    let mut waiting = BTreeMap::<PathBuf, (String, Instant)>::new();
    while !stop.load(Ordering::Relaxed) {
        std::thread::sleep(Duration::from_millis(500));
        let now = Instant::now();
        let look = |thread: &PathBuf| {
            let status = fs::read_to_string(thread.join("status")).ok()?;
            let runs = status.lines().find(|line| line.starts_with("voluntary_ctxt_switches"))?.to_owned();
            let since =
                waiting.get(thread).filter(|(before, _)| *before == runs).map_or(now, |(_, since)| *since);
            status.contains("\nState:\tD").then(|| (thread.clone(), (runs, since)))
        };
        let found = threads.lock().unwrap().iter().filter_map(look).collect();
        waiting = found;
        assert!(waiting.values().all(|(_, since)| since.elapsed() < STUCK), "in state D: {waiting:?}");
    }
}

/// Replaces one shared file after another, and records each replacement in a log.
fn write(directory: &Path, writer: usize) {
    for n in 0..VERSIONS {
        let new = directory.join(format!("new-{writer}"));
        fs::write(&new, version((writer * VERSIONS + n) as u64)).unwrap();
        fs::rename(&new, directory.join(format!("shared-{}", (writer + n) % FILES))).unwrap();
        let mut log = append(&directory.join("log"));
        log.write_all(format!("{writer} {n}\n").as_bytes()).unwrap();
    }
}

/// Opens the log for appending. This may fail a few times if programs in the other mount keep saving the log
/// concurrently (`docs/reference/known-issues.md`).
fn append(log: &Path) -> File {
    let mut tries = (0..100).map(|_| OpenOptions::new().append(true).create(true).open(log));
    let is_final = |opened: &io::Result<File>| {
        opened.as_ref().err().is_none_or(|error| error.kind() != ErrorKind::StaleNetworkFileHandle)
    };
    tries.find(is_final).expect("an open that is not refused").unwrap()
}

/// Reads the shared files, and checks that they always exist and are always complete.
fn read(directory: &Path, stop: &AtomicBool) {
    while !stop.load(Ordering::Relaxed) {
        let shared: Vec<String> =
            names(directory).into_iter().filter(|name| name.starts_with("shared-")).collect();
        assert_eq!(shared.len(), FILES, "{shared:?}");
        for name in shared {
            let contents = fs::read(directory.join(&name)).unwrap();
            assert!(is_whole(&contents), "{name} has {} bytes that nobody wrote so", contents.len());
        }
    }
}
