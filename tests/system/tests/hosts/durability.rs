//! Injects rounds of faults under load: killed block services, deleted disks and flipped bits. After each
//! round the janitor repairs everything, and at the end every acknowledged file must be intact.
//!
//! Every test run includes a short run. Set `EGGS_TEST_ROUNDS=20` for the long one.

use std::collections::{BTreeMap, VecDeque};
use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;
use eggs_blockd_core::Identity;
use eggs_client::{Client, CreateOptions};
use eggs_tests::{
    Daemons, Process, TOO_LONG, bytes, program, remove_folder, rng, rounds, runtime, scratch, seed, until,
};
use rand::RngExt as _;
use rand::seq::IndexedRandom as _;

/// Default number of rounds.
const ROUNDS: u32 = 3;
const WRITERS: u64 = 4;
/// Number of files that a writer keeps. A writer removes its oldest file for each new one, so that verifying
/// all files takes equally long in every round.
const FILES_KEPT: usize = 60;
/// Time after which a missing disk is written off.
const LOST_AFTER: &str = "2s";
const SIZES: [usize; 6] = [700, 5_000, 60_000, 70_000, 600_000, 3_000_000];
const HOSTS: [&str; 2] = ["blockd-a", "blockd-b"];
const DISKS: usize = 4;

/// Files that must exist, with the size and seed of their contents.
type Acknowledged = Arc<Mutex<BTreeMap<String, (usize, u64)>>>;

#[test]
fn acknowledged_files_survive_kills_lost_disks_and_flipped_bits() {
    let rounds = rounds(ROUNDS);
    println!("seed {}", seed());
    let folder = scratch();
    let mut daemons = Daemons::start(&folder.path().join("cluster"));
    let janitor = janitor(&daemons);
    let runtime = runtime();
    let client = runtime.block_on(daemons.client());
    let acknowledged = Acknowledged::default();
    let written = Arc::new(AtomicU64::new(0));
    let stop = Arc::new(AtomicBool::new(false));
    runtime.block_on(client.mkdir("/load", None)).unwrap();
    let writers: Vec<_> = (0..WRITERS)
        .map(|writer| {
            let client = client.clone();
            let acknowledged = acknowledged.clone();
            runtime.spawn(write(client, writer, acknowledged, written.clone(), stop.clone()))
        })
        .collect();
    let mut random = rng("harm");
    for round in 0..rounds {
        // Removed files stay in history, and are repaired too. Without a purge, each lost disk would take
        // longer than the one before.
        if round > 0 && round % 3 == 0 {
            daemons.ctl().with_secret(daemons.secret()).ok("purge --yes /load");
        }
        let host = *HOSTS.choose(&mut random).unwrap();
        match round % 3 {
            0 => {
                println!("round {round}: {host} is killed");
                daemons.kill(host);
                daemons.launch(host);
            }
            1 => {
                let disk = daemons.disk(host, random.random_range(0..DISKS));
                println!("round {round}: {} is deleted", disk.display());
                let identity = fs::read(disk.join("identity")).unwrap();
                let identity = Identity::decode(&identity).unwrap().service.to_string();
                remove_folder(&disk);
                // Wait until the disk is found missing, written off and rebuilt from the others. Then put a
                // new disk in its place.
                whole(&daemons, &written);
                fs::create_dir(&disk).unwrap();
                until("it can be forgotten", 2 * TOO_LONG, || {
                    let ctl = daemons.ctl().with_secret(daemons.secret());
                    let forgotten = ctl.run(["disk", "forget", &identity]);
                    (forgotten.code == Some(0)).then_some(())
                });
                daemons.kill(host);
                daemons.launch(host);
            }
            _ => {
                let disk = daemons.disk(host, random.random_range(0..DISKS));
                let flips = flip_bits(&disk, &mut random);
                println!("round {round}: {flips} bits of {} are flipped", disk.display());
            }
        }
        whole(&daemons, &written);
    }
    stop.store(true, Ordering::Relaxed);
    for writer in writers {
        runtime.block_on(writer).unwrap();
    }
    // Files that were being written when bits were flipped have not been verified yet.
    wait_until_repaired(&daemons);
    // The writers remove their oldest files, so a damaged file may have gone without a repair. Now only the
    // janitor can help.
    until("a flipped bit damages a file", TOO_LONG, || {
        let host = *HOSTS.choose(&mut random).unwrap();
        flip_bits(&daemons.disk(host, random.random_range(0..DISKS)), &mut random);
        let verified = daemons.ctl().run(["verify", "-r", "/", "--json"]);
        let report: serde_json::Value = serde_json::from_slice(&verified.stdout).ok()?;
        (report["files_wrong"].as_u64()? > 0).then_some(())
    });
    wait_until_repaired(&daemons);
    daemons.ctl().assert_clean();
    let acknowledged = lock(&acknowledged).clone();
    let written = written.load(Ordering::Relaxed);
    assert!(written > 20 * u64::from(rounds) && acknowledged.len() > 20, "{written} files only");
    for (path, &(size, number)) in &acknowledged {
        let read = runtime.block_on(async { client.open(path).await?.read_all(1 << 30).await });
        assert!(read.unwrap() == bytes(size, number), "{path} is not what was written");
    }
    runtime.block_on(client.close());
    drop(janitor);
}

fn janitor(daemons: &Daemons) -> Process {
    let mut command = program("eggs-janitor");
    command.args(["--listen", "127.0.0.1:0", "--shuckle", &daemons.shuckle().to_string()]);
    command.arg("--secret-file").arg(daemons.secret()).args(["--lost-after", LOST_AFTER]);
    Process::spawn("janitor", &mut command)
}

/// Writes files of all sizes and reads back earlier ones, until `stop` is set. A read may fail, but must
/// never return wrong data.
async fn write(
    client: Client,
    writer: u64,
    acknowledged: Acknowledged,
    written: Arc<AtomicU64>,
    stop: Arc<AtomicBool>,
) {
    let mut number = writer;
    let mut mine: VecDeque<(String, usize, u64)> = VecDeque::new();
    while !stop.load(Ordering::Relaxed) {
        number += WRITERS;
        let size = SIZES[number as usize / WRITERS as usize % SIZES.len()];
        let path = format!("/load/file-{number}");
        let contents = Bytes::from(bytes(size, number));
        // The write can fail while there are briefly too few disks. The file then does not count as
        // acknowledged.
        if client.put_bytes(&path, contents, &CreateOptions::default()).await.is_ok() {
            lock(&acknowledged).insert(path.clone(), (size, number));
            written.fetch_add(1, Ordering::Relaxed);
            mine.push_back((path, size, number));
        }
        if mine.len() > FILES_KEPT
            && let Some((oldest, ..)) = mine.pop_front()
        {
            lock(&acknowledged).remove(&oldest);
            client.unlink(&oldest).await.unwrap();
        }
        let Some((path, size, number)) = mine.get(mine.len() / 2) else { continue };
        let read = async { client.open(path).await?.read_all(1 << 30).await };
        if let Ok(read) = read.await {
            assert!(read == bytes(*size, *number), "{path} was read wrong");
        }
    }
}

/// Waits until every block of every file is present and correct. The verification itself reports damaged
/// blocks, which are then repaired.
fn wait_until_repaired(daemons: &Daemons) {
    until("everything is whole again", 2 * TOO_LONG, || {
        (daemons.ctl().run(["verify", "-r", "/"]).code == Some(0)).then_some(())
    });
}

/// Waits until everything is repaired and the writers make progress again.
fn whole(daemons: &Daemons, written: &AtomicU64) {
    let before = written.load(Ordering::Relaxed);
    wait_until_repaired(daemons);
    until("files go on being written", TOO_LONG, || (written.load(Ordering::Relaxed) > before).then_some(()));
}

/// Flips bits anywhere in the files a disk keeps its blocks in.
fn flip_bits(disk: &Path, random: &mut impl rand::RngExt) -> u32 {
    let mut files: Vec<(PathBuf, u64)> = eggs_tests::files_below(disk)
        .into_iter()
        .filter(|path| path.extension().is_some_and(|extension| extension == "seg"))
        .map(|path| (path.clone(), fs::metadata(path).unwrap().len()))
        .filter(|(_, length)| *length > 0)
        .collect();
    files.sort();
    // A new disk has no segment files in which to flip bits.
    let flips = if files.is_empty() { 0 } else { random.random_range(1..20) };
    for _ in 0..flips {
        let (path, length) = files.choose(random).unwrap();
        let file = File::options().read(true).write(true).open(path).unwrap();
        let at = random.random_range(0..*length);
        let bit = random.random_range(0..8);
        let mut byte = [0];
        file.read_exact_at(&mut byte, at).unwrap();
        file.write_all_at(&[byte[0] ^ (1 << bit)], at).unwrap();
    }
    flips
}

fn lock<T>(mutex: &Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
