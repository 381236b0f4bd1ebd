//! Which rows a start trusts: those of an orderly stop and of a killed process, not those of a power cut. And
//! how it recovers if it trusted wrong ones.

use std::fs;
use std::path::Path;

use eggs_consensus::{GroupId, Handle};

use super::{crash, row, start, write};

const GROUP: u16 = 3;

/// Changes the row of the group without its hash.
fn falsify(directory: &Path) {
    let db = loop {
        // The threads of the last run hold the file for a moment.
        if let Ok(db) = sled::open(directory.join("state")) {
            break db;
        }
        std::thread::yield_now();
    };
    let key = [&GROUP.to_be_bytes()[..], b"row"].concat();
    assert!(db.insert(key, "false").unwrap().is_some());
}

/// A directory whose last run wrote "a" and crashed, and whose row was then falsified.
async fn falsified() -> tempfile::TempDir {
    let directory = tempfile::tempdir().unwrap();
    let (handle, runner) = start(directory.path()).await;
    write(&handle, GROUP, 1, b"a").await;
    crash(runner, directory.path());
    falsify(directory.path());
    directory
}

async fn snapshot_fails(handle: &Handle) -> String {
    handle.snapshot(GroupId(GROUP)).unwrap();
    handle.stopped().await.expect("the rows do not have their hash")
}

#[tokio::test]
async fn after_a_kill_rows_are_trusted_until_a_snapshot_finds_them_wrong() {
    let directory = falsified().await;
    let (handle, runner) = start(directory.path()).await;
    assert_eq!(row(&handle, GROUP).await, "false");
    let why = snapshot_fails(&handle).await;
    assert!(why.contains("hash"), "{why}");
    runner.stop();
    assert!(!directory.path().join("state.clean").exists());
    let (handle, runner) = start(directory.path()).await;
    assert_eq!(row(&handle, GROUP).await, "a");
    write(&handle, GROUP, 2, b"b").await;
    runner.stop();
    let (handle, runner) = start(directory.path()).await;
    assert_eq!(row(&handle, GROUP).await, "ab");
    runner.stop();
}

#[tokio::test]
async fn after_a_power_cut_rows_are_verified() {
    let directory = falsified().await;
    let mark = directory.path().join("written.boot");
    let before = fs::read_to_string(&mark).unwrap();
    fs::write(&mark, before.replacen("boot ", "boot 0", 1)).unwrap();
    let (handle, runner) = start(directory.path()).await;
    assert_eq!(row(&handle, GROUP).await, "a");
    assert_eq!(fs::read_to_string(&mark).unwrap(), before);
    runner.stop();
}

/// Directories of earlier versions have no mark.
#[tokio::test]
async fn without_a_mark_rows_are_verified() {
    let directory = falsified().await;
    fs::remove_file(directory.path().join("written.boot")).unwrap();
    let (handle, runner) = start(directory.path()).await;
    assert_eq!(row(&handle, GROUP).await, "a");
    runner.stop();
}
