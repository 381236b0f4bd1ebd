//! Tests with disks that are missing, foreign, full, damaged or busy, and of the effect on the other disks.

use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use crate::support::*;
use eggs_blockd::store::{Doing, Fault, Faults, Options};
use eggs_blockd::{Config, DiskConfig, Service, known_cluster};
use eggs_proto::pb::write_block_request::Part;
use eggs_proto::{BlockError, ClusterId};
use rustix::io::Errno;
use tokio_stream::StreamExt;

/// The delay of an operation that hangs until the test clears the faults. It is longer than any wait for a
/// condition.
const HANGS: Duration = Duration::from_secs(120);

fn lost(stats: &[eggs_proto::pb::BlockServiceStats]) -> Vec<bool> {
    stats.iter().map(|disk| !disk.problem.is_empty()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn lost_disk_is_reported_and_recovers_while_others_serve() {
    let folder = tempfile::tempdir().unwrap();
    let paths = ["a", "b"].map(|name| folder.path().join(name));
    let daemon = Daemon::start(paths.iter().map(disk).collect()).await;
    let [a, b] = paths.each_ref().map(identity);
    let bytes = contents(1, 100_000);
    daemon.write(write(&a, block(1), &bytes)).await.unwrap();
    daemon.write(write(&b, block(1), &bytes)).await.unwrap();
    assert_eq!(lost(&daemon.stats().await), [false, false]);

    let away = folder.path().join("away");
    std::fs::rename(&paths[0], &away).unwrap();
    let stats = daemon.until(|stats| lost(stats) == [true, false]).await;
    assert_eq!((stats[0].id, stats[0].capacity_bytes), (a.service.0, 0));
    assert!(stats[0].problem.contains("gone"), "{}", stats[0].problem);
    assert_eq!(daemon.fetch(&a, block(1), 0, 1).await, Err(BlockError::DiskLost));
    assert_eq!(daemon.write(write(&a, block(2), &bytes)).await, Err(BlockError::DiskLost));
    assert_eq!(daemon.erase(erase(&a, block(1))).await, Err(BlockError::DiskLost));
    assert_eq!(daemon.fetch(&b, block(1), 0, 100_000).await, Ok(bytes.clone()));
    assert!(daemon.service.health()().is_ok());

    // Put an empty directory at the disk's path, as if the disk were not mounted. The service must not format
    // a new disk there.
    std::fs::create_dir(&paths[0]).unwrap();
    let looked_again = daemon.until(|stats| stats[0].problem.contains("not formatted")).await;
    assert_eq!(lost(&looked_again), [true, false]);
    assert_eq!(std::fs::read_dir(&paths[0]).unwrap().count(), 0);

    std::fs::remove_dir(&paths[0]).unwrap();
    std::fs::rename(&away, &paths[0]).unwrap();
    daemon.until(|stats| lost(stats) == [false, false] && stats[0].blocks == 1).await;
    assert_eq!(daemon.fetch(&a, block(1), 0, 100_000).await, Ok(bytes.clone()));
    daemon.write(write(&a, block(2), &bytes)).await.unwrap();
    daemon.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_disk_is_lost_at_the_first_failure() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("a");
    let daemon = Daemon::start(vec![disk(&path)]).await;
    let a = identity(&path);
    let bytes = contents(1, 100_000);
    daemon.write(write(&a, block(1), &bytes)).await.unwrap();
    std::fs::remove_dir_all(&path).unwrap();
    // The loss is detected without waiting for the monitor's next check.
    assert_eq!(daemon.write(write(&a, block(2), &bytes)).await, Err(BlockError::DiskLost));
    assert_eq!(daemon.fetch(&a, block(1), 0, 1).await, Err(BlockError::DiskLost));
    assert!(daemon.service.health()().is_err());
    assert!(!path.exists());
    daemon.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn missing_known_disk_is_lost_and_not_reformatted() {
    let folder = tempfile::tempdir().unwrap();
    let paths = ["a", "b"].map(|name| folder.path().join(name));
    let expected = |path: &std::path::PathBuf| eggs_blockd::DiskConfig {
        vacant: eggs_blockd::Vacant::Lost,
        ..disk(path)
    };
    open(paths.iter().map(disk).collect()).stop().await;
    let [a, b] = paths.each_ref().map(identity);
    let away = folder.path().join("away");
    std::fs::rename(&paths[0], &away).unwrap();

    let daemon = Daemon::start(paths.iter().map(expected).collect()).await;
    let bytes = contents(1, 1000);
    assert_eq!(daemon.fetch(&a, block(1), 0, 1).await, Err(BlockError::UnknownBlockService));
    daemon.write(write(&b, block(1), &bytes)).await.unwrap();
    assert_eq!(daemon.stats().await.len(), 1);
    assert!(!paths[0].exists());
    let report = daemon.service.registration("here:1");
    assert_eq!(report.block_services.len(), 1);

    std::fs::rename(&away, &paths[0]).unwrap();
    daemon.until(|stats| lost(stats) == [false, false]).await;
    daemon.write(write(&a, block(1), &bytes)).await.unwrap();
    daemon.stop().await;

    for damage in [b"".as_slice(), b"junk"] {
        std::fs::write(paths[0].join("identity"), damage).unwrap();
        let service = open(paths.iter().map(expected).collect());
        assert_eq!(service.registration("here:1").block_services.len(), 1);
        service.stop().await;
        // A damaged disk prevents startup if it is the only disk. Alongside a healthy disk it is treated as
        // lost.
        assert!(refusal(vec![disk(&paths[0])]).contains("damaged"));
        let service = open(paths.iter().map(disk).collect());
        assert_eq!(service.registration("here:1").block_services.len(), 1);
        service.stop().await;
        assert_eq!(std::fs::read(paths[0].join("identity")).unwrap(), damage);
    }
}

/// Returns every file under a directory, with its contents.
fn tree(path: &Path) -> Vec<(std::path::PathBuf, Vec<u8>)> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(path).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            found.push((path.clone(), Vec::new()));
            found.extend(tree(&path));
        } else {
            found.push((path.clone(), std::fs::read(&path).unwrap()));
        }
    }
    found.sort();
    found
}

#[tokio::test(flavor = "multi_thread")]
async fn unusable_disk_is_rejected_unmodified_with_one_line_error() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("a");
    let fresh = folder.path().join("fresh");
    let service = open(vec![disk(&path)]);
    assert!(refusal(vec![disk(&path)]).contains("in use"));
    service.stop().await;
    assert_eq!(known_cluster(&[disk(&path), disk(&fresh)]), Some(CLUSTER));
    assert_eq!(known_cluster(&[disk(&fresh)]), None);

    let before = tree(folder.path());
    let both = || vec![disk(&fresh), disk(&path)];
    let other = Service::open(Config { cluster: ClusterId([9; 16]), disks: both() }).unwrap_err().to_string();
    assert!(other.contains("another cluster") && other.contains(path.to_str().unwrap()), "{other}");
    assert!(!other.contains('\n'));
    let twice = vec![disk(&path), disk(folder.path().join("./a"))];
    assert!(refusal(twice).contains("given twice"));
    let flash = eggs_blockd::DiskConfig { storage_class: 2, ..disk(&path) };
    assert!(refusal(vec![flash]).contains("storage class"));
    assert_eq!(tree(folder.path()), before);

    let mut newer = std::fs::read(path.join("identity")).unwrap();
    newer[8] = 99;
    let good = std::fs::read(path.join("identity")).unwrap();
    std::fs::write(path.join("identity"), newer).unwrap();
    assert!(refusal(vec![disk(&path)]).contains("newer"));
    std::fs::write(path.join("identity"), good).unwrap();

    let copy = folder.path().join("copy");
    std::fs::create_dir_all(copy.join("segments")).unwrap();
    std::fs::copy(path.join("identity"), copy.join("identity")).unwrap();
    let before = tree(&copy);
    let service = open(vec![disk(&path), disk(&copy)]);
    assert_eq!(service.registration("here:1").block_services[0].path, path.display().to_string());
    assert_eq!((service.registration("here:1").block_services.len(), tree(&copy)), (1, before));
    service.stop().await;

    let full = folder.path().join("full");
    std::fs::create_dir(&full).unwrap();
    std::fs::write(full.join("letter"), b"dear").unwrap();
    let before = tree(&full);
    assert!(refusal(vec![disk(&full)]).contains("neither empty nor an EggsFS disk"));
    assert_eq!(tree(&full), before);
    let file = full.join("letter");
    assert!(!refusal(vec![disk(&file)]).contains('\n'));
}

#[tokio::test(flavor = "multi_thread")]
async fn foreign_disk_does_not_block_other_disks() {
    let folder = tempfile::tempdir().unwrap();
    let [foreign, right] = ["foreign", "right"].map(|name| folder.path().join(name));
    let elsewhere = Config { cluster: ClusterId([9; 16]), disks: vec![disk(&foreign)] };
    Service::open(elsewhere).unwrap().stop().await;
    open(vec![disk(&right)]).stop().await;
    let before = tree(&foreign);
    assert_eq!(known_cluster(&[disk(&foreign), disk(&right)]), None);

    let daemon = Daemon::start(vec![disk(&foreign), disk(&right)]).await;
    let reports = daemon.service.registration("here:1").block_services;
    assert_eq!((reports.len(), reports[0].path.as_str()), (1, right.to_str().unwrap()));
    let bytes = contents(1, 100);
    daemon.write(write(&identity(&right), block(1), &bytes)).await.unwrap();
    assert!(daemon.service.health()().is_ok());
    daemon.stop().await;
    assert_eq!(tree(&foreign), before);
}

#[tokio::test(flavor = "multi_thread")]
async fn inspect_reports_journaled_blocks_missing_from_segments() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("disk");
    let small = eggs_blockd::store::Options { segment_bytes: Some(4 << 20), ..Default::default() };
    let daemon = Daemon::start(vec![eggs_blockd::DiskConfig { options: small, ..disk(&path) }]).await;
    let identity = identity(&path);
    let bytes = contents(1, 1 << 20);
    for n in 1..=9 {
        daemon.write(write(&identity, block(n), &bytes)).await.unwrap();
    }
    let (cut, _) = daemon.place(&identity, block(1));
    let (gone, _) = daemon.place(&identity, block(9));
    assert_ne!(cut, gone);
    daemon.stop().await;
    let inspect = |paths: &[&Path]| {
        let inspect = std::process::Command::new(env!("CARGO_BIN_EXE_eggs-blockd"))
            .arg("inspect")
            .args(paths)
            .output()
            .unwrap();
        let text = |bytes| String::from_utf8(bytes).unwrap();
        (inspect.status.code(), text(inspect.stdout), text(inspect.stderr))
    };
    let (code, blocks, stderr) = inspect(&[&path]);
    assert_eq!((code, blocks.matches(" good").count(), stderr.as_str()), (Some(0), 9, ""), "{blocks}");

    std::fs::File::options().write(true).open(cut).unwrap().set_len(4096).unwrap();
    std::fs::remove_file(gone).unwrap();
    let (code, blocks, stderr) = inspect(&[folder.path(), &path]);
    let bad = blocks.matches(" damaged").count() + blocks.matches(" missing").count();
    assert_eq!((code, blocks.matches(" good").count() + bad), (Some(1), 9), "{blocks}");
    assert!(blocks.contains(" missing") && stderr.contains(" missing: in the journal"), "{blocks}{stderr}");
    assert!(stderr.contains("not an EggsFS disk: no file 'identity'"), "{stderr}");

    // Reads of the missing blocks fail, but the disk is served.
    let daemon = Daemon::start(vec![disk(&path)]).await;
    for n in [1, 9] {
        let refusal = daemon.fetch(&identity, block(n), 0, 1 << 20).await.unwrap_err();
        assert!(matches!(refusal, BlockError::Corrupt | BlockError::UnknownBlock), "{refusal:?}");
    }
    daemon.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn damaged_data_is_never_returned_as_valid() {
    let folder = tempfile::tempdir().unwrap();
    let daemon = Daemon::start(vec![disk(folder.path())]).await;
    let identity = identity(folder.path());
    let bytes = contents(1, 2 << 20);
    daemon.write(write(&identity, block(1), &bytes)).await.unwrap();
    let (path, extent) = daemon.place(&identity, block(1));
    let file = std::fs::File::options().write(true).open(path).unwrap();
    file.write_all_at(b"rot", u64::from(extent.data_at) + 1_500_000).unwrap();
    assert_eq!(daemon.fetch(&identity, block(1), 0, 2 << 20).await, Err(BlockError::Corrupt));
    // Every page has its own checksum, so only reads of the damaged parts fail.
    assert_eq!(daemon.fetch(&identity, block(1), 1 << 20, 1 << 20).await, Err(BlockError::Corrupt));
    assert_eq!(daemon.fetch(&identity, block(1), 0, 1 << 20).await.unwrap(), bytes.slice(..1 << 20));
    file.set_len(u64::from(extent.end) - 100).unwrap();
    assert_eq!(daemon.fetch(&identity, block(1), (2 << 20) - 1, 1).await, Err(BlockError::Corrupt));
    // A corrupt block does not make the disk lost.
    assert_eq!(lost(&daemon.stats().await), [false]);
    daemon.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn saturated_disk_does_not_block_other_disks() {
    let folder = tempfile::tempdir().unwrap();
    let paths = ["a", "b"].map(|name| folder.path().join(name));
    let daemon = Daemon::start(paths.iter().map(disk).collect()).await;
    let [a, b] = paths.each_ref().map(identity);
    let bytes = contents(1, 1000);
    let mut writers = tokio::task::JoinSet::new();
    for n in 0..eggs_blockd::limits::WRITES_PER_DISK_MAX as u64 {
        let start = start(&a, block(n), 1000, crc32fast::hash(&bytes));
        let messages = tokio_stream::iter([message(Part::Start(start))]).chain(tokio_stream::pending());
        let mut client = daemon.client.clone();
        writers.spawn(async move { client.write(messages).await.map(drop) });
    }
    while daemon.service.arriving(a.service) < eggs_blockd::limits::WRITES_PER_DISK_MAX {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    let busy = daemon.write(write(&a, block(100), &bytes));
    let (busy, other) = tokio::join!(busy, daemon.write(write(&b, block(100), &bytes)));
    assert_eq!(busy, Err(BlockError::Busy));
    assert_eq!(other, Ok(proof(&b, block(100), &bytes)));
    writers.shutdown().await;
    assert_eq!(daemon.write(write(&a, block(100), &bytes)).await, Ok(proof(&a, block(100), &bytes)));
    daemon.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn disk_with_hung_write_is_lost_until_write_completes() {
    let folder = tempfile::tempdir().unwrap();
    let paths = ["a", "b"].map(|name| folder.path().join(name));
    let faults = Arc::new(Faults::default());
    let underway_max = Some(Duration::from_millis(500));
    let options = Options { faults: Some(Arc::clone(&faults)), underway_max, ..Options::default() };
    let daemon = Daemon::start(vec![DiskConfig { options, ..disk(&paths[0]) }, disk(&paths[1])]).await;
    let [a, b] = paths.each_ref().map(identity);
    let bytes = contents(1, 1000);
    daemon.write(write(&a, block(1), &bytes)).await.unwrap();
    faults.set(vec![Fault { on: Doing::Sync, file: ".seg", delay: HANGS, error: None, times: 1 }]);
    let hung = daemon.write(write(&a, block(2), &bytes));
    let meanwhile = async {
        let stats = daemon.until(|stats| lost(stats) == [true, false]).await;
        assert!(stats[0].problem.contains("write to it is stalled"), "{}", stats[0].problem);
        // Requests for this disk would wait behind the hung write, so they are rejected immediately and can
        // go to another disk.
        assert_eq!(daemon.write(write(&a, block(3), &bytes)).await, Err(BlockError::DiskLost));
        assert_eq!(daemon.write(write(&b, block(3), &bytes)).await, Ok(proof(&b, block(3), &bytes)));
        faults.clear();
    };
    let (hung, ()) = tokio::join!(hung, meanwhile);
    assert_eq!(hung, Ok(proof(&a, block(2), &bytes)));
    daemon.until(|stats| lost(stats) == [false, false]).await;
    daemon.write(write(&a, block(3), &bytes)).await.unwrap();
    daemon.stop().await;
}

/// Returns the settings of a disk that hangs while reading its journal during opening, until the faults are
/// cleared.
fn hangs_in_opening(path: &Path, open_max: Duration) -> (DiskConfig, Arc<Faults>) {
    let faults = Arc::new(Faults::default());
    faults.set(vec![Fault { on: Doing::Read, file: "journal", delay: HANGS, error: None, times: 1 }]);
    let options =
        Options { faults: Some(Arc::clone(&faults)), open_max: Some(open_max), ..Options::default() };
    (DiskConfig { options, ..disk(path) }, faults)
}

#[tokio::test(flavor = "multi_thread")]
async fn startup_continues_without_slow_disk() {
    let folder = tempfile::tempdir().unwrap();
    let paths = ["a", "b"].map(|name| folder.path().join(name));
    let daemon = Daemon::start(paths.iter().map(disk).collect()).await;
    let [a, b] = paths.each_ref().map(identity);
    let bytes = contents(1, 1000);
    daemon.write(write(&a, block(1), &bytes)).await.unwrap();
    daemon.stop().await;

    let (slow, faults) = hangs_in_opening(&paths[0], Duration::from_millis(200));
    let daemon = Daemon::start(vec![slow, disk(&paths[1])]).await;
    // On a busy machine, startup may also continue without the healthy disk, so wait for it.
    daemon.until(|stats| lost(stats) == [false, false] && !stats[1].read_only).await;
    daemon.write(write(&b, block(1), &bytes)).await.unwrap();
    let reports = daemon.service.registration("here:1").block_services;
    let opening = |disk: &eggs_proto::pb::BlockServiceReport| (disk.id, disk.opening, disk.read_only);
    assert_eq!(
        reports.iter().map(opening).collect::<Vec<_>>(),
        [(a.service.0, true, true), (b.service.0, false, false)]
    );
    assert_eq!(lost(&daemon.stats().await), [false, false], "it is there");
    assert_eq!(daemon.fetch(&a, block(1), 0, 1000).await, Err(BlockError::DiskLost));
    faults.clear();
    daemon.until(|stats| !stats[0].read_only).await;
    assert_eq!(daemon.fetch(&a, block(1), 0, 1000).await, Ok(bytes));
    daemon.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_disks_are_opened_at_the_same_time() {
    let folder = tempfile::tempdir().unwrap();
    let paths = ["a", "b", "c", "d"].map(|name| folder.path().join(name));
    open(paths.iter().map(disk).collect()).stop().await;
    let (disks, faults): (Vec<_>, Vec<_>) = paths.iter().map(|path| hangs_in_opening(path, HANGS)).unzip();
    let opening = tokio::task::spawn_blocking(|| open(disks));
    let all_hang = async {
        while faults.iter().any(|faults| faults.are_left()) {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    let all_hang = tokio::time::timeout(HANGS / 2, all_hang).await;
    faults.iter().for_each(|faults| faults.clear());
    all_hang.expect("a disk waits for the opening of another one");
    let service = opening.await.unwrap();
    assert!(service.registration("here:1").block_services.iter().all(|disk| !disk.opening));
    service.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn resource_shortage_does_not_count_as_disk_error() {
    let folder = tempfile::tempdir().unwrap();
    let faults = Arc::new(Faults::default());
    let options = Options { faults: Some(Arc::clone(&faults)), ..Options::default() };
    let daemon = Daemon::start(vec![DiskConfig { options, ..disk(folder.path()) }]).await;
    let identity = identity(folder.path());
    let bytes = contents(1, 1000);
    for error in [Errno::MFILE, Errno::NFILE, Errno::NOMEM] {
        let delay = Duration::ZERO;
        faults.set(vec![Fault { on: Doing::Write, file: ".seg", delay, error: Some(error), times: 1 }]);
        assert_eq!(daemon.write(write(&identity, block(1), &bytes)).await, Err(BlockError::Busy), "{error}");
        assert!(!faults.are_left());
    }
    daemon.write(write(&identity, block(1), &bytes)).await.unwrap();
    let stats = daemon.stats().await;
    assert_eq!((lost(&stats), stats[0].io_errors), (vec![false], 0));
    daemon.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn descriptor_shortage_delays_opening_without_losing_disk() {
    let folder = tempfile::tempdir().unwrap();
    open(vec![disk(folder.path())]).stop().await;
    // Removing the journal forces it to be rewritten when the disk is opened.
    std::fs::remove_file(folder.path().join("journal")).unwrap();
    let faults = Arc::new(Faults::default());
    let delay = Duration::ZERO;
    let error = Some(Errno::MFILE);
    let fail = |times| faults.set(vec![Fault { on: Doing::Write, file: "journal", delay, error, times }]);
    fail(u32::MAX);
    let open_max = Some(Duration::from_millis(200));
    let options = Options { faults: Some(Arc::clone(&faults)), open_max, ..Options::default() };
    let daemon = Daemon::start(vec![DiskConfig { options, ..disk(folder.path()) }]).await;
    let stats = daemon.until(|stats| lost(stats) == [false]).await;
    assert!(stats[0].read_only, "it was opened at once");
    fail(1);
    let stats = daemon.until(|stats| {
        assert_eq!(lost(stats), [false]);
        !stats[0].read_only
    });
    stats.await;
    assert!(!faults.are_left());
    daemon.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn disks_on_one_file_system_share_its_space() {
    let folder = tempfile::tempdir().unwrap();
    let one = Daemon::start(vec![disk(folder.path().join("a"))]).await;
    let whole = one.stats().await[0].capacity_bytes;
    one.stop().await;
    let paths = ["a", "b", "c", "d"].map(|name| folder.path().join(name));
    let four = Daemon::start(paths.iter().map(disk).collect()).await;
    for stats in four.stats().await {
        assert_eq!(stats.capacity_bytes, whole / 4);
    }
    let registration = four.service.registration("here:1");
    assert_eq!((registration.address.as_str(), registration.block_services.len()), ("here:1", 4));
    assert_eq!(registration.block_services[0].key.len(), 32);
    four.stop().await;
}
