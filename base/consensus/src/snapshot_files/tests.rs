//! Tests for taking, sending, receiving and installing snapshots, including that every byte of a file is
//! verified.

use eggs_consensus_core::{AppliedRow, Membership};
use eggs_machine::hash::StateHash;
use eggs_machine::{Batch, MemoryTable};
use eggs_proto::StoreId;

use super::*;

const GROUP: GroupId = GroupId(3);

fn open(directory: &Path) -> SnapshotFiles {
    SnapshotFiles::open(directory.to_owned(), StoreSpace::new(directory)).unwrap()
}

fn rows(n: u32) -> Vec<Row> {
    (0..n).map(|n| (Bytes::from(format!("key{n:05}")), Bytes::from(vec![7; n as usize % 50]))).collect()
}

fn meta(index: u64, rows: &[Row]) -> SnapshotMeta {
    let mut hash = StateHash::default();
    for (key, value) in rows {
        hash.insert(key, value);
    }
    let membership = Membership { voters: vec![StoreId(1), StoreId(u64::MAX)], learners: vec![], index: 4 };
    SnapshotMeta { index, term: 2, hash, bytes: 9, membership }
}

fn try_take(files: &SnapshotFiles, index: u64, rows: &[Row]) -> Result<SnapshotMeta, StorageError> {
    let meta = meta(index, rows);
    let mut writer = files.writer(GROUP, 0)?;
    rows.chunks(200).try_for_each(|page| writer.add(page))?;
    writer.end(&meta)?;
    writer.put_in_place(&meta).map(|()| meta)
}

fn take(files: &mut SnapshotFiles, index: u64, rows: &[Row]) -> SnapshotMeta {
    try_take(files, index, rows).unwrap()
}

fn taking(group: u16, rows: Vec<Row>) -> Taking {
    let SnapshotMeta { index, term, hash, membership, .. } = meta(u64::from(group) + 1, &rows);
    let mut table = MemoryTable::default();
    table.apply(Batch { changes: rows.into_iter().map(|(key, value)| (key, Some(value))).collect() });
    Taking::new(GroupId(group), AppliedRow { index, term, hash, membership }, Box::new(table))
}

fn try_read(files: &SnapshotFiles) -> Result<Vec<Row>, StorageError> {
    let mut read = Vec::new();
    let mut at = 0;
    loop {
        let (rows, next) = files.page(GROUP, at)?;
        read.extend(rows);
        match next {
            Some(next) => at = next,
            None => return Ok(read),
        }
    }
}

fn read(files: &SnapshotFiles) -> Vec<Row> {
    try_read(files).unwrap()
}

fn install(files: &mut SnapshotFiles, at: SnapshotPosition) -> Result<SnapshotMeta, StorageError> {
    loop {
        if let Some(meta) = files.install(GROUP, at)? {
            return Ok(meta);
        }
        std::thread::yield_now();
    }
}

#[test]
fn snapshot_round_trips_and_replaces_the_older_one() {
    let directory = tempfile::tempdir().unwrap();
    let mut files = open(&directory.path().join("snapshots"));
    assert_eq!(files.latest(GROUP).unwrap(), None);
    for index in [10, 20] {
        let rows = rows(500 + u32::try_from(index).unwrap());
        let meta = take(&mut files, index, &rows);
        assert_eq!(files.latest(GROUP).unwrap(), Some(meta));
        assert_eq!(read(&files), rows);
    }
    // Simulate a local snapshot that finishes after a newer snapshot from another store has arrived.
    assert!(try_take(&files, 15, &[]).is_err());
    assert_eq!(files.latest(GROUP).unwrap().unwrap().index, 20);
    files.remove(GROUP).unwrap();
    assert_eq!(files.latest(GROUP).unwrap(), None);
    assert_eq!(fs::read_dir(directory.path().join("snapshots")).unwrap().count(), 0);
}

#[test]
fn concurrent_snapshots_complete_except_for_a_removed_group() {
    let directory = tempfile::tempdir().unwrap();
    let mut files = open(directory.path());
    for group in 0..100 {
        files.take(taking(group, rows(10 * u32::from(group))), 0).unwrap();
    }
    files.remove(GROUP).unwrap();
    let mut taken = Vec::new();
    while taken.len() < 99 {
        taken.extend(files.taken());
        std::thread::yield_now();
    }
    for (group, result) in taken {
        let result = result.unwrap();
        assert_eq!(result.hash, meta(0, &rows(10 * u32::from(group.0))).hash);
        assert_eq!(files.verified(group).unwrap(), Some(result));
    }
    assert_eq!(files.latest(GROUP).unwrap(), None);
    drop(files);
    assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 99);
    fs::write(directory.path().join("00007.taking"), b"half").unwrap();
    open(directory.path());
    assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 99);
}

/// Simulates a snapshot that was abandoned on a full disk, followed by another after space was freed.
#[test]
fn abandoned_snapshot_does_not_corrupt_the_next_one() {
    let directory = tempfile::tempdir().unwrap();
    let mut files = open(directory.path());
    let mut given_up = files.writer(GROUP, 0).unwrap();
    given_up.add(&rows(3000)).unwrap();
    let few = rows(5);
    let meta = take(&mut files, 10, &few);
    drop(given_up);
    assert_eq!(files.latest(GROUP).unwrap(), Some(meta));
    assert_eq!(read(&files), few);
}

/// Earlier versions could leave extra bytes after the end of a snapshot.
#[test]
fn bytes_after_a_complete_snapshot_are_truncated() {
    let directory = tempfile::tempdir().unwrap();
    let mut files = open(directory.path());
    for rows in [Vec::new(), rows(5), rows(3000)] {
        let meta = take(&mut files, 10, &rows);
        let path = files.path(GROUP);
        let whole = fs::read(&path).unwrap();
        for rest in [&[0_u8; 5][..], &[7; 5000]] {
            fs::write(&path, [&whole[..], rest].concat()).unwrap();
            assert_eq!(files.latest(GROUP).unwrap().as_ref(), Some(&meta));
            assert!(fs::read(&path).unwrap() == whole);
        }
    }
}

#[test]
fn any_flipped_or_missing_byte_is_detected() {
    let directory = tempfile::tempdir().unwrap();
    let mut files = open(directory.path());
    let at = (1, 2);
    take(&mut files, 1, &rows(5));
    let path = files.path(GROUP);
    let incoming = files.incoming_path(GROUP, at);
    let good = fs::read(&path).unwrap();
    let whole = |files: &SnapshotFiles| files.latest(GROUP).and_then(|_| try_read(files));
    whole(&files).unwrap();
    let check = |files: &mut SnapshotFiles, bad: &[u8], what: &str| {
        fs::write(&path, bad).unwrap();
        assert!(whole(files).is_err(), "{what}");
        fs::remove_file(&path).unwrap();
        fs::write(&incoming, bad).unwrap();
        let error = install(files, at).unwrap_err();
        assert!(error.is_of_state(), "{what}: {error}");
        assert!(!incoming.exists() && !path.exists(), "{what}");
    };
    for at in 0..good.len() {
        let mut bad = good.clone();
        bad[at] ^= 0x10;
        check(&mut files, &bad, &format!("byte {at} flipped"));
        check(&mut files, &good[..at], &format!("cut at {at}"));
    }
    fs::write(&incoming, [&good[..], &[0]].concat()).unwrap();
    assert!(install(&mut files, at).unwrap_err().is_of_state(), "longer");
    fs::write(&incoming, &good).unwrap();
    install(&mut files, at).unwrap();
    whole(&files).unwrap();
}

#[test]
fn other_format_versions_are_rejected_with_a_clear_error() {
    let directory = tempfile::tempdir().unwrap();
    let mut files = open(directory.path());
    take(&mut files, 1, &rows(5));
    let path = files.path(GROUP);
    for version in [1, 3] {
        let mut bytes = fs::read(&path).unwrap();
        bytes[8] = version;
        fs::write(&path, bytes).unwrap();
        let error = files.latest(GROUP).unwrap_err().to_string();
        assert!(error.contains(&format!("version {version}, but this build reads version 2")), "{error}");
    }
}

#[test]
fn snapshot_transfer_resumes_after_a_restart() {
    let here = tempfile::tempdir().unwrap();
    let there = tempfile::tempdir().unwrap();
    let mut from = open(here.path());
    let mut to = open(there.path());
    let rows = rows(3000);
    let meta = take(&mut from, 77, &rows);
    let at = (77, 2);
    assert_eq!(from.piece(GROUP, (77, 3), 0, 100).unwrap(), None);
    assert_eq!(from.piece(GroupId(4), at, 0, 100).unwrap(), None);
    // This partly received older snapshot should be removed when the newer one arrives.
    to.receive(GROUP, (5, 1), 0, b"old").unwrap();
    let mut pieces = 0;
    loop {
        let offset = to.received(GROUP, at).unwrap();
        let piece = from.piece(GROUP, at, offset, 10_000).unwrap().unwrap();
        if offset == piece.total {
            break;
        }
        to.receive(GROUP, at, offset, &piece.bytes).unwrap();
        for wrong in [offset, offset + 1] {
            if wrong != 0 {
                assert!(to.receive(GROUP, at, wrong, b"x").unwrap_err().is_of_state());
            }
        }
        pieces += 1;
        if pieces == 3 {
            to = open(there.path());
            assert_eq!(to.received(GROUP, at).unwrap(), 30_000);
            assert_eq!(to.received(GROUP, (5, 1)).unwrap(), 0);
        }
    }
    assert!(pieces > 3);
    assert_eq!(to.latest(GROUP).unwrap(), None);
    assert_eq!(install(&mut to, at).unwrap(), meta);
    assert_eq!(install(&mut to, at).unwrap(), meta);
    assert_eq!(to.latest(GROUP).unwrap(), Some(meta));
    assert_eq!(read(&to), rows);
    assert!(to.receive(GROUP, (78, 2), 10, b"x").unwrap_err().is_of_state());
    assert!(install(&mut to, (78, 2)).unwrap_err().is_of_state());
    to.receive(GROUP, (78, 2), 0, b"x").unwrap();
    to.remove(GROUP).unwrap();
    assert_eq!(fs::read_dir(there.path()).unwrap().count(), 0);
}
