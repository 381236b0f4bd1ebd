//! Tests SIGKILL of all processes, or a power cut, after a load heavy enough that the log was purged. The
//! cluster must restart with all acknowledged data intact.
//!
//! Every test run includes a short version on a small disk, where logs are short. `EGGS_TEST_ROUNDS=30`
//! selects the long version, which is meant for a release build.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use eggs_client::{Client, ListOptions, SmallFile};
use eggs_tests::{SlowDisk, Up, bytes, files_below, program, rng, run, runtime, scratch, seed};
use rand::RngExt as _;
use tokio::task::JoinHandle;

/// The largest file size that is stored inline in the metadata, so all of its bytes go through the log.
const FILE_BYTES: usize = 4000;
/// File size used before a power cut. Many such files share one page of the state.
const SMALL_FILE_BYTES: usize = 1000;
const FILES_PER_BATCH: u64 = 256;
const WRITERS: u64 = 4;
/// Number of files per directory at which the directories are spread over many shards.
const SPREAD: u64 = 8 * FILES_PER_BATCH;
/// Number of files per directory at which each writer fills a single directory. A few shards then have large
/// snapshots, and their logs may grow long as well.
const TOGETHER: u64 = 1 << 40;
/// Number of rounds that fill one cluster before a new one is created.
const ROUNDS_PER_CLUSTER: u32 = 3;
/// Number of log purges to wait for before the kill in a long run.
const PURGES: usize = 2;
/// Size of the small disk.
const DISK_BYTES: u64 = 2 << 30;
/// Size limit of a shard's log at rest. On a small disk, the limit is `1 / LOG_SHARE` of the disk.
const LOG_BYTES: u64 = 256 << 20;
const LOG_SHARE: u64 = 32;
/// Under the load of these rounds, the log stays within this multiple of its limit at rest.
const LOG_TIMES_MAX: u64 = 6;
/// Minimum time for each batch when large directories fill the small disk. The log keeps its entries until the
/// next backup, so a fast machine would otherwise fill that disk before the log can be purged twice.
const BATCH_TIME_MIN: Duration = Duration::from_millis(250);
/// Timeout for the load, long enough for any machine.
const LOAD_MAX: Duration = Duration::from_secs(600);
/// Timeout for verifying hundreds of thousands of files, long enough for any machine.
const VERIFY_MAX: Duration = Duration::from_secs(600);

/// The way in which the cluster is crashed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum CrashKind {
    Kill,
    /// A kill after which the file system also loses all unsynced data.
    PowerCut,
}

/// The files acknowledged to one writer in its directories, numbered from 0.
#[derive(Debug, Default)]
struct WriterProgress {
    writer: String,
    per_directory: u64,
    file_bytes: usize,
    batch_time_min: Duration,
    acknowledged: AtomicU64,
}

impl WriterProgress {
    /// Returns the directory that holds file `number`.
    fn directory(&self, number: u64) -> String {
        format!("{}-{}", self.writer, number / self.per_directory)
    }
}

#[test]
fn one_replica_starts_after_a_kill_under_heavy_load() {
    rounds(&[], "one replica", SPREAD, CrashKind::Kill);
}

#[test]
fn three_replicas_start_after_a_kill_under_heavy_load() {
    rounds(&["--replicas", "3"], "three replicas", SPREAD, CrashKind::Kill);
}

#[test]
fn large_directories_survive_a_kill_and_log_stays_short() {
    rounds(&[], "large directories", TOGETHER, CrashKind::Kill);
}

#[test]
fn one_replica_loses_nothing_in_a_power_cut() {
    rounds(&[], "one replica without power", SPREAD, CrashKind::PowerCut);
}

/// Short blocks are written through the page cache, and long ones bypass it. The metadata is on another file
/// system, so only the block writes sync this one.
#[test]
fn blocks_of_every_length_outlive_a_power_cut() {
    const SIZES: [usize; 4] = [12_345, 300_000, 3 << 20, (9 << 20) + 1];
    let folder = scratch();
    let data = folder.path().join("data");
    let drive = folder.path().join("drive");
    let disk = SlowDisk::mount(&drive, DISK_BYTES);
    let option = format!("--disk={}/blocks:FLASH", drive.display());
    for size in SIZES {
        let up = Up::start_with(&data, &[&option]);
        fs::write(folder.path().join("file"), bytes(size, 1)).unwrap();
        std::thread::scope(|scope| {
            for writer in 0..WRITERS {
                let ctl = up.ctl().in_folder(folder.path());
                scope.spawn(move || drop(ctl.ok(&format!("put file /{size}-{writer}"))));
            }
        });
        up.kill();
        disk.cut_power();
    }
    let up = Up::start_with(&data, &[&option]);
    for (size, writer) in SIZES.into_iter().flat_map(|size| (0..WRITERS).map(move |writer| (size, writer))) {
        assert!(up.ctl().ok(&format!("cat /{size}-{writer}")).stdout == bytes(size, 1), "{size}-{writer}");
    }
    up.ctl().ok("verify -r /");
    up.stop();
}

#[test]
fn three_replicas_lose_nothing_in_a_power_cut() {
    rounds(&["--replicas", "3"], "three replicas without power", SPREAD, CrashKind::PowerCut);
}

/// All shards write in the same turns, and each must find its own log entries without reading the other
/// shards' entries.
#[test]
fn restart_after_kill_reads_each_file_only_a_few_times() {
    const BATCH: u64 = 8;
    let files = std::env::var("EGGS_TEST_FILES").ok().and_then(|text| text.parse().ok()).unwrap_or(8192_u64);
    let folder = scratch();
    let runtime = runtime();
    let data = folder.path().join("data");
    let up = Up::start(&data);
    let client = runtime.block_on(up.client());
    let fill = |writer: u64| {
        let client = client.clone();
        runtime.spawn(async move {
            client.mkdir(format!("/{writer}"), None).await.unwrap();
            let directory = client.directory(format!("/{writer}")).await.unwrap();
            for first in (writer * BATCH..files).step_by(256 * BATCH as usize) {
                let batch = (first..first + BATCH).map(|number| small_file(number, FILE_BYTES)).collect();
                assert!(directory.put_many(batch).await.iter().all(Result::is_ok));
            }
        })
    };
    let writers: Vec<_> = (0..256).map(fill).collect();
    writers.into_iter().for_each(|writer| runtime.block_on(writer).unwrap());
    up.kill();
    let [log, state, snapshots] = ["log", "state", "snapshots"].map(|part| {
        let files = files_below(&data.join("shard").join(part));
        files.iter().map(|path| fs::metadata(path).unwrap().len()).sum::<u64>() >> 20
    });
    let mut up = Up::start(&data);
    let counts = fs::read_to_string(format!("/proc/{}/io", up.process().id())).unwrap();
    let read =
        counts.lines().find_map(|line| line.strip_prefix("rchar: ")?.parse::<u64>().ok()).unwrap() >> 20;
    println!(
        "{read} MiB were read for {log} MiB of log, {state} MiB of state and {snapshots} MiB of snapshots"
    );
    // The log is verified, sampled and applied; sled reads its file, and then the pages that change.
    assert!(read <= 4 * log + 2 * state + snapshots + 16);
    up.stop();
}

fn small_file(number: u64, length: usize) -> SmallFile {
    let name = format!("{number:08}").into();
    let contents = bytes(length, number).into();
    SmallFile { name, contents, ..SmallFile::default() }
}

fn rounds(options: &[&str], name: &str, per_directory: u64, end: CrashKind) {
    let asked = std::env::var("EGGS_TEST_ROUNDS").ok().and_then(|text| text.parse().ok());
    let rounds = asked.unwrap_or(1);
    let is_small_disk = asked.is_none() || end == CrashKind::PowerCut;
    let file_bytes = if end == CrashKind::PowerCut { SMALL_FILE_BYTES } else { FILE_BYTES };
    // Only the large-directory case needs a second purge to show that the log stays short.
    let purges = if !is_small_disk || per_directory == TOGETHER { PURGES } else { 1 };
    let is_paced = is_small_disk && per_directory == TOGETHER;
    let batch_time_min = if is_paced { BATCH_TIME_MIN } else { Duration::ZERO };
    seed();
    let mut chance = rng(name);
    let mut cluster = None;
    for round in 0..rounds {
        if round % ROUNDS_PER_CLUSTER == 0 {
            // Unmount and remove the previous cluster first.
            drop(cluster.take());
            let folder = scratch();
            let disk = folder.path().join("disk");
            let mounted = is_small_disk.then(|| SlowDisk::mount(&disk, DISK_BYTES));
            cluster = Some((mounted, folder, Vec::new()));
        }
        let (disk, folder, written) = cluster.as_mut().expect("a cluster");
        let data = folder.path().join("disk/data");
        let up = Up::start_with(&data, options);
        let started = Instant::now();
        let runtime = runtime();
        let writers: Vec<_> = (0..WRITERS)
            .map(|writer| {
                let writer = format!("/round-{round}-writer-{writer}");
                let mine = Arc::new(WriterProgress {
                    writer,
                    per_directory,
                    file_bytes,
                    batch_time_min,
                    ..WriterProgress::default()
                });
                written.push(Arc::clone(&mine));
                let client = runtime.block_on(up.client());
                runtime.spawn(write(client, mine))
            })
            .collect();
        let log_bytes = wait_for_purges(&data, purges, || writers.iter().all(JoinHandle::is_finished));
        let moment = Duration::from_millis(chance.random_range(0..2000));
        std::thread::sleep(moment);
        up.kill();
        if let (CrashKind::PowerCut, Some(disk)) = (end, disk) {
            cut_power(disk, &data);
        }
        let load = started.elapsed();
        for writer in writers {
            writer.abort();
            if let Err(error) = runtime.block_on(writer)
                && error.is_panic()
            {
                std::panic::resume_unwind(error.into_panic());
            }
        }
        let again = Instant::now();
        let up = Up::start_with(&data, options);
        let ready = again.elapsed();
        for written in &*written {
            runtime.block_on(async { check_acknowledged(&up.client().await, written).await });
        }
        up.ctl().assert_clean();
        // After a cluster's last round, verify that the files of all its rounds still exist.
        if round + 1 == rounds || (round + 1) % ROUNDS_PER_CLUSTER == 0 {
            let mut verify = program("eggsctl");
            verify.env("EGGS_SHUCKLE", up.address().to_string()).args(["verify", "-r", "/"]);
            drop(run(&mut verify, b"", VERIFY_MAX).code(0));
        }
        up.stop();
        let files: u64 = written.iter().map(|written| written.acknowledged.load(Ordering::Relaxed)).sum();
        let log = log_bytes >> 20;
        println!(
            "{name}, round {round}: killed after {load:.1?}, ready in {ready:.2?}, {files} files, log up to {log} MiB"
        );
        let limit = if is_small_disk { LOG_BYTES.min(DISK_BYTES / LOG_SHARE) } else { LOG_BYTES };
        assert!(log_bytes <= LOG_TIMES_MAX * limit, "a log of {log} MiB, {} is its limit", limit >> 20);
    }
}

/// Simulates a power cut. A kill syncs nothing, so cutting the power right after it loses the same data as a
/// cut at the instant of the kill.
fn cut_power(disk: &SlowDisk, data: &Path) {
    let files = files_below(data);
    disk.cut_power();
    for part in ["shard/snapshots/", "shard/state/pages/"] {
        assert!(
            files.iter().any(|path| path.to_string_lossy().contains(part)),
            "the load has left nothing in {part}"
        );
    }
}

/// Fills the writer's own directories until the cluster is gone.
async fn write(client: Client, written: Arc<WriterProgress>) {
    loop {
        let next_batch_at = tokio::time::Instant::now() + written.batch_time_min;
        let first = written.acknowledged.load(Ordering::Relaxed);
        let path = written.directory(first);
        if first.is_multiple_of(written.per_directory) && client.mkdir(&path, None).await.is_err() {
            return;
        }
        let Ok(directory) = client.directory(&path).await else { return };
        let files = (first..first + FILES_PER_BATCH).map(|number| small_file(number, written.file_bytes));
        let answers = directory.put_many(files.collect()).await;
        // Files that were acknowledged in a partly failed batch may exist, but are not counted.
        if answers.iter().any(Result::is_err) {
            return;
        }
        written.acknowledged.fetch_add(FILES_PER_BATCH, Ordering::Relaxed);
        tokio::time::sleep_until(next_batch_at).await;
    }
}

/// Checks that every acknowledged name exists, and that the last files have the right contents.
async fn check_acknowledged(client: &Client, written: &WriterProgress) {
    let acknowledged = written.acknowledged.load(Ordering::Relaxed);
    for first in (0..acknowledged).step_by(written.per_directory as usize) {
        let directory = written.directory(first);
        let listing = client.list(&directory, ListOptions::default()).await.unwrap();
        let names: BTreeSet<Bytes> =
            listing.all().await.unwrap().into_iter().map(|entry| entry.name).collect();
        let here = first..acknowledged.min(first + written.per_directory);
        let missing: Vec<u64> =
            here.filter(|number| !names.contains(format!("{number:08}").as_bytes())).collect();
        let count = missing.len();
        assert!(missing.is_empty(), "{directory}: {count} of {acknowledged} missing: {:?}", missing.first());
    }
    for number in acknowledged.saturating_sub(FILES_PER_BATCH)..acknowledged {
        let path = format!("{}/{number:08}", written.directory(number));
        let read = client.open(&path).await.unwrap().read_all(1 << 20).await;
        assert!(read.unwrap() == bytes(written.file_bytes, number), "{path} is not what was written");
    }
}

/// Waits until the oldest files of a shard's log have been removed `purges` times. Returns the size in bytes
/// of the longest log seen until then.
fn wait_for_purges(data: &Path, purges: usize, given_up: impl Fn() -> bool) -> u64 {
    let deadline = Instant::now() + LOAD_MAX;
    let mut oldest = 1;
    let mut seen = 0;
    let mut longest = 0;
    while seen < purges {
        assert!(Instant::now() < deadline, "the log was purged {seen} times within {LOAD_MAX:?}");
        assert!(!given_up(), "all writers were refused");
        std::thread::sleep(Duration::from_millis(50));
        let (mut logs, mut first) = (BTreeMap::<&Path, u64>::new(), None);
        let files = files_below(data);
        for path in files.iter().filter(|path| path.components().any(|part| part.as_os_str() == "shard")) {
            let extension = path.extension().and_then(OsStr::to_str);
            if extension == Some("raftlog") {
                let number = path.file_stem().and_then(OsStr::to_str).and_then(|name| name.parse().ok());
                first = first.into_iter().chain(number).min();
            }
            if matches!(extension, Some("raftlog" | "rewrite")) {
                *logs.entry(path.parent().unwrap_or(path)).or_default() +=
                    fs::metadata(path).map_or(0, |file| file.len());
            }
        }
        longest = longest.max(logs.into_values().max().unwrap_or(0));
        let now = first.unwrap_or(1);
        if now > oldest {
            (oldest, seen) = (now, seen + 1);
        }
    }
    longest
}
