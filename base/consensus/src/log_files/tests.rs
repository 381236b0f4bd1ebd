//! Tests that write, reopen, damage, purge and grow logs.

use std::fs;

use super::*;

fn entry(index: u64, term: u64, data: &'static [u8]) -> Entry {
    Entry { index, term, data: data.into(), ..Entry::default() }
}

pub(super) fn hard(term: u64) -> HardState {
    HardState { term, vote: 1, commit: 0, ..HardState::default() }
}

pub(super) fn write(group: GroupId, entries: Vec<Entry>) -> LogWrite {
    LogWrite { group, hard: None, entries, change: None }
}

fn change(group: GroupId, change: LogChange) -> LogWrite {
    LogWrite { group, hard: None, entries: Vec::new(), change: Some(change) }
}

fn labels() -> StoreLabels {
    StoreLabels::new("test", StoreId(1))
}

pub(super) fn open(directory: &Path) -> LogFiles {
    LogFiles::open(directory, labels(), true).unwrap()
}

/// Returns incompressible bytes.
pub(super) fn noise(bytes: usize) -> bytes::Bytes {
    let mut state = 1u64;
    let next = move || {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        state.to_le_bytes()
    };
    std::iter::repeat_with(next).take(bytes / 8).flatten().collect()
}

fn big_entry(index: u64, data: &bytes::Bytes) -> Entry {
    Entry { index, term: 1, data: data.clone(), ..Entry::default() }
}

/// Returns the first write of a new group.
pub(super) fn founded(group: GroupId, entries: Vec<Entry>) -> LogWrite {
    LogWrite { hard: Some(hard(7)), entries, ..change(group, LogChange::Found(vec![StoreId(1)])) }
}

#[test]
fn writes_survive_reopening() {
    let directory = tempfile::tempdir().unwrap();
    let group = GroupId(0);
    {
        let log = open(directory.path());
        assert_eq!(log.load(group).unwrap(), None);
        let entries = vec![entry(1, 1, b"a"), entry(2, 1, b"b"), entry(3, 1, b"c")];
        log.write(vec![LogWrite { hard: Some(hard(2)), ..write(group, entries) }]).unwrap();
        log.write(vec![write(group, vec![entry(3, 2, b"C")])]).unwrap();
    }
    let log = open(directory.path());
    assert_eq!(log.groups().unwrap(), [group]);
    let state = log.load(group).unwrap().unwrap();
    assert_eq!((state.first, state.last, state.hard.term), (1, 3, 2));
    let entries = log.entries(group, 2, 4, u64::MAX).unwrap();
    assert_eq!(entries, [entry(2, 1, b"b"), entry(3, 2, b"C")]);
    log.truncate(group, 3).unwrap();
    assert_eq!(log.load(group).unwrap().unwrap().first, 3);
}

#[test]
fn log_change_keeps_later_data_in_the_same_write() {
    let directory = tempfile::tempdir().unwrap();
    let [a, b, c] = [GroupId(0), GroupId(7), GroupId(257)];
    let voters = vec![StoreId(9), StoreId(u64::MAX)];
    let check = |log: &LogFiles, round: &str| {
        let state = log.load(a).unwrap().unwrap();
        assert_eq!((state.first, state.last, state.hard.term), (41, 42, 5), "{round}");
        assert_eq!((state.founding, state.removed), (vec![], false), "{round}");
        assert_eq!(log.entries(a, 41, 43, u64::MAX).unwrap().len(), 2, "{round}");
        let state = log.load(b).unwrap().unwrap();
        assert_eq!((state.hard.term, state.removed, state.last), (3, true, 0), "{round}");
        assert_eq!(state.founding, [], "{round}");
        let state = log.load(c).unwrap().unwrap();
        assert_eq!((state.founding, state.hard, state.last), (voters.clone(), HardState::default(), 0));
        assert_eq!(log.groups().unwrap(), [a, b, c]);
    };
    {
        let log = open(directory.path());
        let found = |group| change(group, LogChange::Found(voters.clone()));
        log.write(vec![found(a), found(b)]).unwrap();
        assert_eq!(log.load(a).unwrap().unwrap().founding, voters);
        let entries = || vec![entry(1, 1, b"a"), entry(2, 1, b"b"), entry(3, 1, b"c")];
        log.write(vec![
            LogWrite { hard: Some(hard(3)), ..write(a, entries()) },
            LogWrite { hard: Some(hard(3)), ..write(b, entries()) },
        ])
        .unwrap();
        let restart = LogWrite { hard: Some(hard(5)), ..change(a, LogChange::Restart { floor: (3, 9) }) };
        log.write(vec![
            LogWrite { entries: vec![entry(41, 5, b"x"), entry(42, 5, b"y")], ..restart },
            change(b, LogChange::Remove { floor: (3, 9) }),
            found(c),
        ])
        .unwrap();
        check(&log, "written");
    }
    for round in ["opened", "opened again"] {
        check(&open(directory.path()), round);
    }
    let log = open(directory.path());
    log.write(vec![change(b, LogChange::Restart { floor: (3, 9) })]).unwrap();
    let state = log.load(b).unwrap().unwrap();
    assert_eq!((state.hard.term, state.removed), (3, false));
}

/// Writes hundreds of megabytes to a few groups, and restarts one group and removes another along the way.
/// Purging removes files and rewrites entries without losing anything.
#[test]
fn restarts_survive_purging() {
    let directory = tempfile::tempdir().unwrap();
    let [busy, slow, restarted, removed] = [0, 1, 2, 3].map(GroupId);
    let data = noise(4 << 20);
    let mut index = 0;
    for round in 0..4 {
        let log = open(directory.path());
        if round == 0 {
            let first = [slow, restarted, removed].map(|group| LogWrite {
                hard: Some(hard(7)),
                ..write(group, vec![entry(1, 1, b"a"), entry(2, 1, b"b")])
            });
            log.write(first.to_vec()).unwrap();
            log.write(vec![founded(busy, vec![])]).unwrap();
        }
        for _ in 0..30 {
            index += 1;
            log.write(vec![write(busy, vec![big_entry(index, &data)])]).unwrap();
            log.truncate(busy, index).unwrap();
        }
        if round == 1 {
            let restart = change(restarted, LogChange::Restart { floor: (3, 9) });
            let restart = LogWrite { entries: vec![entry(100, 7, b"x")], ..restart };
            log.write(vec![restart, change(removed, LogChange::Remove { floor: (3, 9) })]).unwrap();
        }
        log.purge(false).unwrap();
        if round >= 1 {
            for log in [log].into_iter().chain(std::iter::once_with(|| open(directory.path()))) {
                let state = log.load(restarted).unwrap().unwrap();
                assert_eq!((state.first, state.last, state.hard.term), (100, 100, 7), "round {round}");
                assert!(log.load(removed).unwrap().unwrap().removed, "round {round}");
                assert_eq!(log.entries(slow, 1, 3, u64::MAX).unwrap().len(), 2);
            }
        }
    }
    let (file, bytes) = check::moved(&directory.path().join("log"), (0, 0)).unwrap();
    assert!(file > 0 && bytes > 100, "nothing was moved: {file} {bytes}");
    let path = directory.path().join(format!("log/{file:016}.rewrite"));
    let good = fs::read(&path).unwrap();
    let written = fs::read(directory.path().join("log.written")).unwrap();
    for bad in [&good[..usize::try_from(bytes).unwrap() - 1], &good[..60], &flipped(&good, 150)] {
        fs::write(&path, bad).unwrap();
        fs::write(directory.path().join("log.written"), &written).unwrap();
        assert_damaged(directory.path(), "moved entries");
    }
}

pub(super) fn flipped(bytes: &[u8], at: usize) -> Vec<u8> {
    let mut flipped = bytes.to_vec();
    flipped[at] ^= 0x10;
    flipped
}

#[track_caller]
fn assert_damaged(directory: &Path, what: &str) {
    match LogFiles::open(directory, labels(), true) {
        Err(ConsensusError::Damaged(why)) => {
            let path = directory.join("log");
            assert!(why.contains(path.to_str().unwrap()) && !why.contains('\n'), "{what}: {why}");
        }
        Err(other) => panic!("{what}: {other:?}"),
        Ok(_) => panic!("{what}: opened"),
    }
}

#[test]
fn damaged_or_missing_records_are_detected_and_torn_writes_tolerated() {
    let directory = tempfile::tempdir().unwrap();
    let group = GroupId(3);
    {
        let log = open(directory.path());
        for index in 1..=5 {
            let hard = Some(hard(index));
            log.write(vec![LogWrite { hard, ..write(group, vec![entry(index, 1, b"some data")]) }]).unwrap();
        }
    }
    let path = directory.path().join("log/0000000000000001.raftlog");
    let marks = directory.path().join("log.written");
    let lock = directory.path().join("log/LOCK");
    let good = fs::read(&path).unwrap();
    let written = fs::read(&marks).unwrap();
    let put = |bytes: &[u8]| {
        fs::write(&path, bytes).unwrap();
        fs::write(&marks, &written).unwrap();
        assert!(lock.exists());
    };
    // Skip the part of the file header that raft-engine does not use, because damage there is harmless.
    for at in (0..61).step_by(10).chain(69..good.len()) {
        put(&flipped(&good, at));
        assert_damaged(directory.path(), &format!("byte {at} flipped"));
    }
    for at in [0, 1, 60, 69, 100, good.len() / 2, good.len() - 1] {
        put(&good[..at]);
        assert_damaged(directory.path(), &format!("cut at {at}"));
    }
    fs::rename(directory.path().join("log"), directory.path().join("gone")).unwrap();
    fs::write(&marks, &written).unwrap();
    assert_damaged(directory.path(), "no log");
    fs::rename(directory.path().join("gone"), directory.path().join("log")).unwrap();

    for garbage in [&[0; 4096][..], &[0xa5; 300], &good[good.len() / 2..], &good[69..]] {
        put(&[&good[..], garbage].concat());
        let log = open(directory.path());
        assert_eq!(log.load(group).unwrap().unwrap().last, 5);
        log.write(vec![write(group, vec![entry(6, 1, b"more")])]).unwrap();
    }
    // The mark is not synced, so a power loss may destroy it.
    put(&good);
    fs::remove_file(&marks).unwrap();
    assert_eq!(open(directory.path()).load(group).unwrap().unwrap().hard.term, 5);
    assert!(marks.exists());
}

/// After a power loss the mark may be out of date. A damaged record is then detected from the records that
/// were written after it.
#[test]
fn damage_is_distinguished_from_a_torn_write_without_the_end_of_log_marker() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("log/0000000000000001.raftlog");
    let marks = directory.path().join("log.written");
    let mut ends = Vec::new();
    {
        let log = open(directory.path());
        log.write(vec![founded(GroupId(1), vec![])]).unwrap();
        for index in 2..=5 {
            ends.push(written_bytes(&path));
            log.write(vec![write(GroupId(1), vec![entry(index, 1, b"some data")])]).unwrap();
        }
    }
    let good = fs::read(&path).unwrap();
    let put = |bytes: &[u8]| {
        fs::write(&path, bytes).unwrap();
        let _ = fs::remove_file(&marks);
    };
    for at in (0..61).step_by(10).chain(69..ends[3]) {
        put(&flipped(&good, at));
        assert_damaged(directory.path(), &format!("byte {at} flipped"));
        assert!(fs::read(&path).unwrap() == flipped(&good, at), "byte {at}: the log was changed");
    }
    for at in ends[3]..good.len() {
        put(&flipped(&good, at));
        assert_eq!(open(directory.path()).load(GroupId(1)).unwrap().unwrap().last, 4, "byte {at}");
    }
}

/// Returns the length of a file without its preallocated space.
pub(super) fn written_bytes(path: &Path) -> usize {
    fs::read(path).unwrap().iter().rposition(|&byte| byte != 0).unwrap() + 1
}

/// A process that is killed while creating a file leaves it without a complete header. raft-engine then
/// rewrites the header in an older format version.
#[test]
fn file_with_truncated_header_is_usable() {
    let directory = tempfile::tempdir().unwrap();
    {
        let log = open(directory.path());
        log.write(vec![founded(GroupId(1), vec![entry(2, 1, b"a")])]).unwrap();
    }
    fs::write(directory.path().join("log/0000000000000002.raftlog"), b"RAFT").unwrap();
    for last in 3..6 {
        let log = open(directory.path());
        assert_eq!(log.load(GroupId(1)).unwrap().unwrap().last, last - 1);
        log.write(vec![write(GroupId(1), vec![entry(last, 1, b"b")])]).unwrap();
    }
}

#[test]
fn missing_file_is_detected() {
    let directory = tempfile::tempdir().unwrap();
    drop(open(directory.path()));
    let file = |n: u64| directory.path().join(format!("log/{n:016}.raftlog"));
    fs::copy(file(1), file(3)).unwrap();
    assert_damaged(directory.path(), "a file is missing");
}

/// Creates a log in small files, as earlier versions wrote it: with raft-engine keeping old files for reuse.
/// Simulates a process that was killed after `rounds` purges.
fn log_with_gaps(rounds: u64) -> tempfile::TempDir {
    let directory = tempfile::tempdir().unwrap();
    let killed = tempfile::tempdir().unwrap();
    let config = Config {
        dir: directory.path().join("log").to_str().unwrap().to_owned(),
        target_file_size: ReadableSize(1 << 16),
        purge_threshold: ReadableSize(1 << 18),
        ..Config::default()
    };
    let engine = Engine::open(config).unwrap();
    let busy = region(GroupId(1));
    let slow = region(GroupId(2));
    let data = noise(1 << 13);
    let mut index = 0;
    for round in 0..rounds {
        for _ in 0..100 {
            index += 1;
            let mut batch = LogBatch::default();
            if index == 1 {
                batch.put_message(slow, HARD_STATE.to_vec(), &hard(5)).unwrap();
                batch.add_entries::<RaftEntry>(slow, &[entry(1, 1, b"slow")]).unwrap();
            }
            batch.put_message(busy, HARD_STATE.to_vec(), &hard(index)).unwrap();
            batch.add_entries::<RaftEntry>(busy, &[big_entry(index, &data)]).unwrap();
            batch.put(WRITES, SEQUENCE.to_vec(), index.to_le_bytes().to_vec()).unwrap();
            engine.write(&mut batch, true).unwrap();
        }
        engine.compact_to(busy, index - round);
        engine.purge_expired_files().unwrap();
    }
    // Copy the files as a killed process would leave them, because dropping the engine cleans them up.
    fs::create_dir(killed.path().join("log")).unwrap();
    for file in fs::read_dir(directory.path().join("log")).unwrap() {
        let file = file.unwrap();
        fs::copy(file.path(), killed.path().join("log").join(file.file_name())).unwrap();
    }
    let moved = check::moved(&killed.path().join("log"), (0, 0)).unwrap();
    LogMarkFile::create(killed.path(), LogMark { end: End { sequence: index, moved }, may_have_gaps: true })
        .unwrap();
    killed
}

fn log_numbers(directory: &Path) -> Vec<u64> {
    let files = fs::read_dir(directory.join("log")).unwrap().map(|file| file.unwrap().file_name());
    let numbers = files.filter_map(|name| name.to_str()?.strip_suffix(".raftlog")?.parse().ok());
    let mut numbers: Vec<u64> = numbers.collect();
    numbers.sort_unstable();
    numbers
}

#[test]
fn legacy_log_with_gaps_opens_and_has_no_gaps_afterwards() {
    for rounds in [1, 2, 5] {
        let killed = log_with_gaps(rounds);
        let before = log_numbers(killed.path());
        assert!(before.windows(2).any(|pair| pair[1] != pair[0] + 1), "{rounds}: no gap in {before:?}");
        let check = |log: &LogFiles| {
            let busy = log.load(GroupId(1)).unwrap().unwrap();
            assert_eq!((busy.hard.term, busy.last), (rounds * 100, rounds * 100));
            assert_eq!(
                log.entries(GroupId(1), busy.first, busy.last + 1, u64::MAX).unwrap().len() as u64,
                rounds
            );
            assert_eq!(log.entries(GroupId(2), 1, 2, u64::MAX).unwrap(), [entry(1, 1, b"slow")]);
        };
        let log = open(killed.path());
        check(&log);
        let stale = log.stale.clone();
        assert!(!stale.is_empty());
        drop(log);
        // Simulate a crash after each step of the removal.
        for path in &stale[..stale.len() - 1] {
            fs::remove_file(path).unwrap();
            check(&open(killed.path()));
        }
        let log = open(killed.path());
        log.remove_stale().unwrap();
        log.write(vec![write(GroupId(1), vec![entry(rounds * 100 + 1, 1, b"more")])]).unwrap();
        drop(log);
        let after = log_numbers(killed.path());
        assert!(after.windows(2).all(|pair| pair[1] == pair[0] + 1), "{after:?}");
        assert!(stale.iter().all(|path| !path.exists()));
        assert_eq!(open(killed.path()).load(GroupId(1)).unwrap().unwrap().last, rounds * 100 + 1);
        // From now on, a gap counts as data loss.
        let file = |n: u64| killed.path().join(format!("log/{n:016}.raftlog"));
        let newest = after[after.len() - 1];
        fs::rename(file(newest), file(newest + 1)).unwrap();
        assert_damaged(killed.path(), "a gap");
    }
}

/// The log is allowed to have gaps, but the missing file contained needed data.
#[test]
fn data_loss_that_resembles_a_legacy_gap_is_detected() {
    let directory = tempfile::tempdir().unwrap();
    let data = noise(4 << 20);
    {
        let log = open(directory.path());
        log.write(vec![founded(GroupId(1), vec![]), founded(GroupId(2), vec![entry(2, 1, b"slow")])])
            .unwrap();
        for index in 2..30 {
            log.write(vec![LogWrite {
                hard: Some(hard(9)),
                ..write(GroupId(1), vec![big_entry(index, &data)])
            }])
            .unwrap();
        }
        let mut written = log.written.lock();
        let mark = LogMark { may_have_gaps: true, ..written.mark() };
        written.save(mark).unwrap();
    }
    let files = log_numbers(directory.path());
    assert!(files.len() > 3, "{files:?}");
    fs::remove_file(directory.path().join(format!("log/{:016}.raftlog", files[1]))).unwrap();
    assert_damaged(directory.path(), "all of a group is lost");
}

#[test]
fn failed_sync_is_recorded_for_the_next_start() {
    let directory = tempfile::tempdir().unwrap();
    let log = open(directory.path());
    let believed = directory.path().join("written.boot");
    fs::write(&believed, "").unwrap();
    log.write(vec![founded(GroupId(1), vec![])]).unwrap();
    // Point the next file at `/dev/null`, which accepts all writes but cannot be synced.
    std::os::unix::fs::symlink("/dev/null", directory.path().join("log/0000000000000002.raftlog")).unwrap();
    let data = noise(4 << 20);
    let written = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
        for index in 2..20 {
            assert!(believed.exists());
            log.write(vec![write(GroupId(1), vec![big_entry(index, &data)])]).unwrap();
        }
    }));
    assert!(written.is_err());
    assert!(!believed.exists());
    drop(log);
    fs::remove_file(directory.path().join("log/0000000000000002.raftlog")).unwrap();
    // Reopen the log from the disk, which has everything that was acknowledged.
    let log = LogFiles::open(directory.path(), labels(), false).unwrap();
    assert!(log.load(GroupId(1)).unwrap().unwrap().last >= 8);
}

/// The files are larger than raft-engine assumes, and a normal purge would keep the newest file.
#[test]
fn full_purge_reclaims_all_unneeded_space() {
    let directory = tempfile::tempdir().unwrap();
    let slow = GroupId(1);
    let busy = GroupId(2);
    let data = noise(16 << 20);
    open(directory.path()).write(vec![founded(slow, vec![]), founded(busy, vec![])]).unwrap();
    for round in 0..3 {
        let log = open(directory.path());
        let entries = (round * 100 + 1..=round * 100 + 100).map(|index| entry(index, 1, b"slow"));
        log.write(vec![write(slow, entries.collect()), write(busy, vec![big_entry(round + 1, &data)])])
            .unwrap();
        // In one round, the big entry is rewritten before it is truncated.
        if round == 1 {
            log.purge(true).unwrap();
        }
        log.truncate(busy, round + 2).unwrap();
        assert!(log.bytes().1 > 16 << 20);
        log.purge(true).unwrap();
        assert!(log.bytes().1 < 5 << 20, "round {round}: {:?}", log.bytes());
    }
    assert_eq!(open(directory.path()).entries(slow, 1, 301, u64::MAX).unwrap().len(), 300);
}

/// A purge rewrites the entries of a slow group and removes their file while they are being read.
#[test]
fn entries_are_readable_while_a_purge_rewrites_them() {
    const ENTRIES: u64 = 1000;
    let directory = tempfile::tempdir().unwrap();
    let log = open(directory.path());
    let slow = GroupId(1);
    let busy = GroupId(2);
    log.write(vec![founded(slow, vec![]), founded(busy, vec![])]).unwrap();
    for index in 1..=ENTRIES {
        log.write(vec![write(slow, vec![entry(index, 1, b"slow")])]).unwrap();
    }
    let data = noise(16 << 20);
    for index in 1..24 {
        log.write(vec![write(busy, vec![big_entry(index, &data)])]).unwrap();
        log.truncate(busy, index).unwrap();
    }
    let done = std::sync::atomic::AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            // raft-engine asks for the group to be truncated nine times before it rewrites the entries.
            for _ in 0..10 {
                log.purge(false).unwrap();
            }
            done.store(true, Ordering::Relaxed);
        });
        while !done.load(Ordering::Relaxed) {
            let entries = log.entries(slow, 1, ENTRIES + 1, u64::MAX).unwrap();
            assert_eq!(entries.len() as u64, ENTRIES);
        }
    });
    assert!(log_numbers(directory.path())[0] > 1, "the file was not removed");
}
