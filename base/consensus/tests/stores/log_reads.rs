//! Tests log and snapshot reads for backups, through the consensus thread and on real files.

use std::fs;
use std::time::{Duration, Instant};

use bytes::Bytes;
use eggs_consensus::{Event, GroupId, Handle, Options, Role, spawn};
use eggs_proto::{SessionId, StoreId, pb};
use tokio::sync::mpsc;

use crate::log_space::Count;

const GROUP: GroupId = GroupId(0);
const TOO_LONG: Duration = Duration::from_secs(120);

async fn entries_after_founding(handle: &Handle) -> usize {
    let groups = vec![pb::LogCursor { group: 0, index: 1, term: 1 }];
    let op = pb::ReadLog { groups, reader: 1, ..Default::default() };
    handle.read_log(GROUP, op).await.unwrap().parts[0].entries.len()
}

/// Polls until a snapshot is available, and returns its first part.
async fn snapshot(handle: &Handle) -> pb::SnapshotPart {
    let cursor = pb::SnapshotCursor { index_min: 1, ..Default::default() };
    let op = pb::ReadLog { snapshot: Some(cursor), ..Default::default() };
    let began = Instant::now();
    loop {
        if let Some(part) = handle.read_log(GROUP, op.clone()).await.unwrap().snapshot {
            return part;
        }
        assert!(began.elapsed() < TOO_LONG, "no snapshot is taken");
    }
}

#[tokio::test]
async fn log_reader_retains_entries_and_damaged_snapshot_is_replaced() {
    let directory = tempfile::tempdir().unwrap();
    let options = Options {
        name: "test",
        directory: directory.path().to_owned(),
        store: StoreId(7),
        lease: false,
        snapshot_bytes_per_second: 64 << 20,
    };
    let (sender, mut events) = mpsc::unbounded_channel();
    let (handle, runner) = spawn(&options, |_| Some(Count), move |event| drop(sender.send(event))).unwrap();
    handle.found(vec![(GROUP, vec![StoreId(7)])]);
    while !matches!(events.recv().await.unwrap(), Event::Role(_, Role::Leader { .. })) {}
    handle.write(GROUP, SessionId(0), 0, |_, _| Ok(Bytes::from_static(b"one"))).await.unwrap();
    assert_eq!(entries_after_founding(&handle).await, 2);

    let whole = snapshot(&handle).await;
    assert!(whole.index == 3 && whole.next.is_empty() && whole.rows.iter().any(|row| row.key == "count"));
    assert_eq!(entries_after_founding(&handle).await, 2);

    let path = directory.path().join("snapshots/00000.snap");
    let mut bytes = fs::read(&path).unwrap();
    // Corrupt a byte in the first page.
    bytes[28] ^= 1;
    fs::write(&path, bytes).unwrap();
    assert_eq!(snapshot(&handle).await, whole);
    runner.stop();
}
