//! Tests that corrupt rows are never served, and that only the affected group is rebuilt.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::Path;

use bytes::Bytes;
use eggs_consensus::{GroupId, Handle, spawn};
use eggs_proto::SessionId;
use rand::{Rng as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;

use super::{machine_of, options, row, start, write};

/// Two groups that are stored in the same sled database.
const GROUPS: [u16; 2] = [3, 7];

fn noise(bytes: usize, group: u16) -> Bytes {
    let mut noise = vec![0; bytes];
    ChaCha8Rng::seed_from_u64(group.into()).fill_bytes(&mut noise);
    noise.into()
}

async fn fill(handle: &Handle, group: u16, bytes: usize) {
    handle.write(GroupId(group), SessionId(0), 0, move |_, _| Ok(noise(bytes, group))).await.unwrap();
}

fn pages(directory: &Path, group: u16) -> File {
    File::options().write(true).open(directory.join(format!("state/pages/{group:05}.0"))).unwrap()
}

/// Returns the row of a group, retrying until it can be read.
async fn served_row(handle: &Handle, group: u16) -> Bytes {
    loop {
        let read = move |views: &eggs_consensus::Views<'_>, _| views.get(GroupId(group))?.get(b"row").ok()?;
        if let Ok(Some(row)) = handle.read_briefly(vec![GroupId(group)], read).await {
            return row;
        }
    }
}

#[tokio::test]
async fn row_that_does_not_match_the_state_hash_is_not_served() {
    let directory = tempfile::tempdir().unwrap();
    let (handle, runner) = start(directory.path()).await;
    write(&handle, 3, 1, b"a").await;
    runner.stop();
    let db = loop {
        // Retry, because the previous run's threads keep the file locked for a moment.
        if let Ok(db) = sled::open(directory.path().join("state/3/sled")) {
            break db;
        }
        std::thread::yield_now();
    };
    assert!(db.insert(b"\0\x03\x02row", "\x01false").unwrap().is_some());
    drop(db);
    let (handle, runner) = start(directory.path()).await;
    assert_eq!(row(&handle, 3).await, "a");
    runner.stop();
}

#[tokio::test]
async fn damaged_page_rebuilds_only_its_group_at_startup_or_runtime() {
    for is_running in [false, true] {
        let directory = tempfile::tempdir().unwrap();
        let (handle, runner) = start(directory.path()).await;
        for group in GROUPS {
            fill(&handle, group, 100_000).await;
        }
        runner.stop();
        let [damaged, whole] = GROUPS.map(|group| pages(directory.path(), group));
        let damage = || damaged.write_all_at(b"damage", 50_000).unwrap();
        if !is_running {
            damage();
        }
        let (handle, runner) = start(directory.path()).await;
        damage();
        for group in GROUPS {
            assert!(served_row(&handle, group).await == noise(100_000, group));
        }
        runner.stop();
        assert_eq!([damaged, whole].map(|file| file.metadata().unwrap().nlink()), [0, 1]);
        assert!(!directory.path().join("state.damaged").exists());
    }
}

/// The groups of a large store start only after `spawn` has returned.
#[tokio::test]
async fn requests_wait_for_the_groups_of_a_large_store() {
    const BYTES: usize = 3 << 20;
    let directory = tempfile::tempdir().unwrap();
    let (handle, runner) = start(directory.path()).await;
    for group in 200..224 {
        fill(&handle, group, BYTES).await;
    }
    runner.stop();
    for is_state_lost in [false, true] {
        if is_state_lost {
            fs::remove_dir_all(directory.path().join("state")).unwrap();
        }
        let (handle, runner) = spawn(&options(directory.path()), machine_of, |_| {}).unwrap();
        let read = |views: &eggs_consensus::Views<'_>, _| super::row_of(views, 223);
        assert!(handle.read_briefly(vec![GroupId(223)], read).await.unwrap() == noise(BYTES, 223));
        while handle.unchecked() > 0 {
            handle.status().await;
        }
        assert!(handle.status().await.iter().filter(|status| status.leader).count() == 256);
        runner.stop();
    }
}
