//! Tests that compaction frees the space of mostly dead segments without losing data.

use super::*;

type Blocks = Vec<(BlockId, Vec<u8>)>;

fn never() -> bool {
    false
}

fn segments(folder: &Path) -> usize {
    fs::read_dir(folder.join("segments")).unwrap().count()
}

/// Returns a disk with several sealed segments of small and large blocks.
fn filled() -> (TempDir, Arc<Store>, Blocks) {
    let folder = closed_disk();
    let store = open_small(folder.path());
    let mut all = Vec::new();
    for n in 0..120 {
        let length = if n % 10 == 0 { 400_000 } else { 50_000 };
        let (id, bytes) = (block(n), contents(n, length));
        write(&store, id, &bytes).unwrap();
        all.push((id, bytes));
    }
    (folder, store, all)
}

#[test]
fn dead_segments_are_removed_and_half_dead_ones_compacted() {
    let (folder, store, mut all) = filled();
    let before = segments(folder.path());
    assert!(before > 8, "{before}");
    let mut n = 0;
    all.retain(|(id, _)| {
        n += 1;
        let keep = n % 4 == 0;
        if !keep {
            store.erase(*id).unwrap();
        }
        keep
    });
    let held = store.read(all[3].0).unwrap();
    store.maintain(&never).unwrap();
    assert_holds_exactly(&store, &all);
    assert!(segments(folder.path()) < before, "{before}");
    assert_eq!(held.read_at(0, 100).unwrap(), all[3].1[..100]);
    drop(held);
    assert!(store.counters.compacted_segments.load(Ordering::Relaxed) > 0);
    let totals = store.totals();
    drop(store);
    let store = open_small(folder.path());
    assert_holds_exactly(&store, &all);
    assert_eq!(store.totals().used_bytes, totals.used_bytes);
    drop(store);
    fs::remove_file(folder.path().join("journal")).unwrap();
    assert_holds_exactly(&open_small(folder.path()), &all);
    for (id, _) in &all {
        let store = open_small(folder.path());
        store.erase(*id).unwrap();
    }
    let store = open_small(folder.path());
    store.maintain(&never).unwrap();
    assert_eq!(store.totals().blocks, 0);
    assert!(segments(folder.path()) <= 2);
}

#[test]
fn an_open_segment_is_compacted_when_half_is_dead_or_the_disk_is_idle() {
    let (folder, store) = disk();
    let mut all = blocks(&[3000; 4000]);
    let written = store.write_many(all.iter().map(|(id, bytes)| wanted(*id, bytes)).collect());
    assert!(written.iter().all(Result::is_ok));
    let mut erase = |count: usize| {
        let ids = all.drain(..count).map(|(id, _)| id).collect::<Vec<_>>();
        assert!(store.erase_many(&ids).iter().all(Result::is_ok));
    };
    let dead_after_maintenance = || {
        store.maintain(&never).unwrap();
        store.totals().dead_bytes
    };
    erase(2400);
    assert_eq!(dead_after_maintenance(), 0);
    erase(400);
    assert!(dead_after_maintenance() > 1 << 20);
    assert_eq!(dead_after_maintenance(), 0);
    assert_eq!(segments(folder.path()), 1);
    assert_holds_exactly(&store, &all);
    let copy = copied(folder.path());
    assert_holds_exactly(&open(copy.path()), &all);
    fs::remove_file(copy.path().join("journal")).unwrap();
    assert_holds_exactly(&open(copy.path()), &all);
}

#[test]
fn segment_is_not_sealed_while_a_block_is_being_written_to_it() {
    let (_folder, store) = disk();
    let bytes = contents(1, 2 << 20);
    let mut arriving = begin(&store, block(1), &bytes);
    store.maintain(&never).unwrap();
    assert!(store.books.lock().index.segments().map(|(_, used)| used.sealed).eq([false]));
    for piece in bytes.chunks(100_000) {
        arriving.append(&Bytes::copy_from_slice(piece)).unwrap();
    }
    arriving.finish().unwrap();
    assert_eq!(read(&store, block(1)).unwrap(), bytes);
}

#[test]
fn early_seal_is_retried_after_disk_was_full() {
    let folder = closed_disk();
    let (store, faults) = open_faulty(folder.path());
    let all = blocks(&[3000; 500]);
    let written = store.write_many(all.iter().map(|(id, bytes)| wanted(*id, bytes)).collect());
    assert!(written.iter().all(Result::is_ok));
    assert!(store.erase_many(&listed(&store)).iter().all(Result::is_ok));
    faults.set(vec![fault(Doing::Write, ".seg", Some(Errno::NOSPC), 1)]);
    assert_eq!(code(store.maintain(&never)), Some(BlockError::NoSpace));
    store.maintain(&never).unwrap();
    assert_eq!(segments(folder.path()), 0);
}

#[test]
fn crash_during_compaction_neither_loses_nor_resurrects_blocks() {
    let (folder, store, all) = filled();
    for (id, _) in all.iter().step_by(2) {
        store.erase(*id).unwrap();
    }
    let kept: Vec<_> = all.iter().skip(1).step_by(2).cloned().collect();
    let victims: Vec<u32> = store
        .books
        .lock()
        .index
        .segments()
        .filter(|(_, used)| used.sealed)
        .map(|(number, _)| number)
        .collect();
    for (n, victim) in victims.into_iter().enumerate() {
        // Interrupt every other compaction after a few batches.
        let calls = std::cell::Cell::new(0);
        let stop = || {
            calls.set(calls.get() + 1);
            n % 2 == 0 && calls.get() > n
        };
        store.compact(victim, &stop).unwrap();
        let copy = copied(folder.path());
        assert_holds_exactly(&open_small(copy.path()), &kept);
        fs::remove_file(copy.path().join("journal")).unwrap();
        assert_holds_exactly(&open_small(copy.path()), &kept);
    }
    assert_holds_exactly(&store, &kept);
}

#[test]
fn damaged_block_stays_detectably_corrupt_after_compaction() {
    let (folder, store, all) = filled();
    let hurt = all[5].0;
    let location = place(&store, hurt);
    segment_of(folder.path(), location)
        .write_all_at(b"rot", (location.extent().data_at + 9000).into())
        .unwrap();
    store.compact(location.segment, &never).unwrap();
    assert_ne!(place(&store, hurt).segment, location.segment);
    assert_eq!(code(read(&store, hurt)), Some(BlockError::Corrupt));
    assert_eq!(store.read(hurt).unwrap().read_at(0, 8192).unwrap(), all[5].1[..8192]);
    let others: Vec<_> = all.iter().filter(|(id, _)| *id != hurt).cloned().collect();
    for (id, bytes) in &others {
        assert_eq!(&read(&store, *id).unwrap(), bytes);
    }
}

#[test]
fn maintenance_shrinks_the_journal() {
    let (folder, store) = disk();
    let ids: Vec<_> = (0..8000).map(block).collect();
    let all = || ids.iter().map(|id| wanted(*id, b"a few bytes")).collect();
    for _ in 0..5 {
        store.write_many(all()).into_iter().for_each(|result| assert_eq!(result.unwrap().len(), 16));
        store.erase_many(&ids).into_iter().for_each(|result| result.unwrap());
    }
    store.write_many(all()).into_iter().for_each(|result| assert_eq!(result.unwrap().len(), 16));
    let length = || fs::metadata(folder.path().join("journal")).unwrap().len();
    let before = length();
    store.maintain(&never).unwrap();
    assert!(length() < before / 4, "{before} {}", length());
    drop(store);
    assert_eq!(listed(&open(folder.path())).len(), ids.len());
}
