//! Tests of writing, reading, damaging and erasing blocks.

use super::*;

#[test]
fn blocks_read_back_over_a_restart() {
    let (folder, store) = disk();
    let all = blocks(&LENGTHS);
    for (id, bytes) in &all {
        assert_eq!(write(&store, *id, bytes).unwrap(), admission(*id, bytes).proof);
    }
    let totals = store.totals();
    assert_holds_exactly(&store, &all);
    drop(store);
    let store = open(folder.path());
    assert_holds_exactly(&store, &all);
    assert_eq!(store.totals().used_bytes, totals.used_bytes);
    for (id, bytes) in &all {
        let block = store.read(*id).unwrap();
        assert_eq!(block.read_at(0, 0).unwrap(), Bytes::new());
        assert_eq!(block.read_at(block.size() - 1, 1).unwrap(), bytes[bytes.len() - 1..]);
        let from = bytes.len() / 3;
        let to = bytes.len() - bytes.len() / 4;
        assert_eq!(block.read_at(from as u32, (to - from) as u32).unwrap(), bytes[from..to]);
    }
    let used: u64 = all.iter().map(|(id, _)| place(&store, *id).extent().bytes()).sum();
    assert_eq!((totals.blocks, totals.used_bytes), (all.len() as u64, used));
}

#[test]
fn block_with_wrong_size_or_crc_is_not_stored() {
    for length in [5000, 400_000] {
        let (folder, store) = disk();
        let (id, bytes) = (block(1), Bytes::from(contents(1, length)));

        let mut short = begin(&store, id, &bytes);
        short.append(&bytes.slice(..length - 1)).unwrap();
        assert_eq!(code(short.finish()), Some(BlockError::WrongSize));

        let mut long = begin(&store, id, &bytes);
        long.append(&bytes).unwrap();
        assert_eq!(code(long.append(&Bytes::from_static(b"x"))), Some(BlockError::WrongSize));
        drop(long);

        let mut flipped = begin(&store, id, &bytes);
        let mut wrong = bytes.to_vec();
        wrong[2500] ^= 1;
        flipped.append(&wrong.clone().into()).unwrap();
        assert_eq!(code(flipped.finish()), Some(BlockError::WrongCrc));

        let many = Wanted { admission: admission(id, &bytes), data: wrong.into() };
        assert_eq!(code(store.write_many(vec![many]).remove(0)), Some(BlockError::WrongCrc));

        assert_eq!(code(store.read(id)), Some(BlockError::UnknownBlock));
        assert_eq!(store.totals().blocks, 0);
        assert_eq!(store.promised.load(Ordering::Relaxed), 0);
        write(&store, id, &bytes).unwrap();
        drop(store);
        assert_eq!(read(&open(folder.path()), id).unwrap(), bytes);
    }
}

#[test]
fn repeated_write_is_idempotent_and_different_contents_are_rejected() {
    let (_folder, store) = disk();
    let (id, bytes) = (block(1), contents(1, 5000));
    let proof = write(&store, id, &bytes).unwrap();
    match store.begin(admission(id, &bytes)).unwrap() {
        Begun::Stored(again) => assert_eq!(again, proof),
        Begun::Arriving(_) => panic!("written twice"),
    }
    assert_eq!(store.write_many(vec![wanted(id, &bytes)]).remove(0).unwrap(), proof);
    assert_eq!(code(store.begin(admission(id, &contents(2, 5000)))), Some(BlockError::WrongCrc));
    assert_eq!(code(store.begin(admission(id, &contents(1, 4999)))), Some(BlockError::WrongCrc));
    assert_eq!(read(&store, id).unwrap(), bytes);
    assert_eq!(store.totals().blocks, 1);
}

#[test]
fn many_blocks_share_one_sync() {
    let (folder, store) = disk();
    write(&store, block(9999), b"opens the segment").unwrap();
    let all: Vec<_> = (0..1000).map(|n| (block(n), contents(n, 1 + 7 * n as usize))).collect();
    let before = store.counters.syncs.load(Ordering::Relaxed);
    let results = store.write_many(all.iter().map(|(id, bytes)| wanted(*id, bytes)).collect());
    for ((id, bytes), result) in all.iter().zip(results) {
        assert_eq!(result.unwrap(), admission(*id, bytes).proof);
    }
    assert_eq!(store.counters.syncs.load(Ordering::Relaxed), before + 1);
    let crashed = open(copied(folder.path()).path());
    for (id, bytes) in &all {
        assert_eq!(&read(&store, *id).unwrap(), bytes);
        assert_eq!(&read(&crashed, *id).unwrap(), bytes);
    }
    // Erasing all blocks also takes only one sync.
    let before = store.counters.syncs.load(Ordering::Relaxed);
    let ids: Vec<_> = all.iter().map(|(id, _)| *id).collect();
    store.erase_many(&ids).into_iter().for_each(|result| result.unwrap());
    assert_eq!(store.counters.syncs.load(Ordering::Relaxed), before + 1);
    assert_eq!(listed(&store), [block(9999)]);
    assert_eq!(listed(&open(copied(folder.path()).path())), [block(9999)]);
}

#[test]
fn blocks_in_a_batch_succeed_or_fail_independently() {
    let (_folder, store) = disk();
    let bytes = contents(1, 5000);
    write(&store, block(1), &bytes).unwrap();
    let arriving = begin(&store, block(2), &bytes);
    let results = store.write_many(vec![
        wanted(block(1), &bytes),
        wanted(block(1), b"other"),
        wanted(block(2), &bytes),
        wanted(block(3), &bytes),
        wanted(block(3), &bytes),
    ]);
    let codes: Vec<_> = results.into_iter().map(code).collect();
    use BlockError::{Busy, WrongCrc};
    assert_eq!(codes, [None, Some(WrongCrc), Some(Busy), None, Some(Busy)]);
    let results = store.erase_many(&[block(1), block(1), block(2), block(4)]);
    assert_eq!(results.into_iter().map(code).collect::<Vec<_>>(), [None, None, Some(Busy), None]);
    drop(arriving);
    assert_eq!(listed(&store), [block(3)]);
}

#[test]
fn repeated_write_repairs_damaged_block() {
    for length in [5000, 400_000] {
        let (folder, store) = disk();
        let (id, bytes) = (block(1), contents(1, length));
        write(&store, block(2), b"before").unwrap();
        write(&store, id, &bytes).unwrap();
        // Damage the block's data, its header and its checksums in turn.
        let damages: [fn(Extent) -> u32; 3] =
            [|extent| extent.data_at + 77, |extent| extent.offset + 20, |extent| extent.sums_at()];
        for damage in damages {
            let location = place(&store, id);
            segment_of(folder.path(), location)
                .write_all_at(b"?!", damage(location.extent()).into())
                .unwrap();
            assert_eq!(code(read(&store, id)), Some(BlockError::Corrupt));
            write(&store, id, &bytes).unwrap();
            assert_eq!(read(&store, id).unwrap(), bytes);
            assert_ne!(place(&store, id), location);
            assert_eq!(store.totals().blocks, 2);
        }
        drop(store);
        fs::remove_file(folder.path().join("journal")).unwrap();
        let store = open(folder.path());
        assert_eq!(read(&store, id).unwrap(), bytes);
        assert_eq!(store.totals().blocks, 2);
    }
}

#[test]
fn any_damage_to_a_block_is_detected() {
    let (folder, store) = disk();
    let (id, bytes) = (block(1), contents(1, 300));
    write(&store, id, &bytes).unwrap();
    write(&store, block(2), &bytes).unwrap();
    let extent = place(&store, id).extent();
    let segment = segment_of(folder.path(), place(&store, id));
    for at in u64::from(extent.offset)..u64::from(extent.data_at) + 300 {
        let mut byte = [0];
        segment.read_exact_at(&mut byte, at).unwrap();
        segment.write_all_at(&[byte[0] ^ (1 << (at % 8))], at).unwrap();
        assert_eq!(code(read(&store, id)), Some(BlockError::Corrupt), "byte {at}");
        segment.write_all_at(&byte, at).unwrap();
    }
    assert_eq!(read(&store, id).unwrap(), bytes);
    // Only the damaged page is unreadable.
    let (id, bytes) = (block(3), contents(3, 20_000));
    write(&store, id, &bytes).unwrap();
    let at = place(&store, id).extent().data_at + 5000;
    segment.write_all_at(b"rot", at.into()).unwrap();
    let damaged = store.read(id).unwrap();
    assert_eq!(damaged.read_at(0, 4096).unwrap(), bytes[..4096]);
    assert_eq!(code(damaged.read_at(4000, 97)), Some(BlockError::Corrupt));
    assert_eq!(code(damaged.read_at(8191, 1)), Some(BlockError::Corrupt));
    assert_eq!(damaged.read_at(8192, 20_000 - 8192).unwrap(), bytes[8192..]);
    assert_eq!(code(damaged.check(20_000, crc32fast::hash(&bytes))), Some(BlockError::Corrupt));
    // Another block's record at this block's location is not mistaken for this block.
    let other = place(&store, block(2)).extent();
    let mut record = vec![0; other.bytes() as usize];
    segment.read_exact_at(&mut record, other.offset.into()).unwrap();
    segment.write_all_at(&record, extent.offset.into()).unwrap();
    assert_eq!(code(store.read(block(1)).unwrap().read_at(0, 300)), Some(BlockError::Corrupt));
    segment.set_len(10).unwrap();
    assert_eq!(code(read(&store, block(2))), Some(BlockError::Corrupt));
}

#[test]
fn check_distinguishes_wrong_size_from_wrong_crc() {
    let (_folder, store) = disk();
    let bytes = contents(1, 100_000);
    write(&store, block(1), &bytes).unwrap();
    let (found, crc) = (store.read(block(1)).unwrap(), crc32fast::hash(&bytes));
    found.check(100_000, crc).unwrap();
    assert_eq!(code(found.check(99_999, crc)), Some(BlockError::WrongSize));
    assert_eq!(code(found.check(100_000, crc ^ 1)), Some(BlockError::WrongCrc));
}

#[test]
fn erase_is_idempotent_and_frees_space() {
    let (folder, store) = disk();
    let (id, bytes) = (block(1), contents(1, 3_000_000));
    store.erase(id).unwrap();
    write(&store, block(2), &bytes[..300_000]).unwrap();
    write(&store, id, &bytes).unwrap();
    assert_eq!(store.totals().blocks, 2);
    let on_disk = || {
        use std::os::unix::fs::MetadataExt;
        let entries = fs::read_dir(folder.path().join("segments")).unwrap();
        entries.map(|entry| entry.unwrap().metadata().unwrap().blocks() * 512).sum::<u64>()
    };
    let full = on_disk();
    let held = store.read(id).unwrap();
    store.erase(id).unwrap();
    store.erase(id).unwrap();
    assert_eq!(code(held.read_at(0, 100)), Some(BlockError::UnknownBlock));
    assert_eq!(code(store.read(id)), Some(BlockError::UnknownBlock));
    assert!(on_disk() <= full - 2_900_000, "{full} {}", on_disk());
    let totals = store.totals();
    assert_eq!(totals.blocks, 1);
    assert!(totals.dead_bytes < 20_000, "{totals:?}");
    drop(held);
    drop(store);
    assert_eq!(listed(&open(folder.path())), [block(2)]);
}

#[test]
fn block_being_written_is_busy_for_writes_and_erases() {
    let (_folder, store) = disk();
    for length in [5000, 400_000] {
        let (id, bytes) = (block(length as u64), contents(1, length));
        let incoming = begin(&store, id, &bytes);
        assert_eq!(code(store.begin(admission(id, &bytes))), Some(BlockError::Busy));
        assert_eq!(code(store.erase(id)), Some(BlockError::Busy));
        begin(&store, block(2), &bytes);
        drop(incoming);
        write(&store, id, &bytes).unwrap();
    }
}

#[test]
fn concurrent_writers_do_not_interfere() {
    let (folder, store) = disk();
    std::thread::scope(|scope| {
        for thread in 0..8 {
            let store = &store;
            scope.spawn(move || {
                for n in 0..20 {
                    let (id, bytes) = (block(thread * 100 + n), contents(n, 3000 + n as usize));
                    write(store, id, &bytes).unwrap();
                    assert_eq!(read(store, id).unwrap(), bytes);
                    if n % 2 == 0 {
                        store.erase(id).unwrap();
                    }
                }
            });
        }
    });
    let totals = store.totals();
    assert_eq!(totals.blocks, 80);
    let waiters = store.counters.sync_waiters.load(Ordering::Relaxed);
    assert!(store.counters.syncs.load(Ordering::Relaxed) <= waiters);
    let left = listed(&store);
    drop(store);
    let store = open(folder.path());
    assert_eq!(listed(&store), left);
    assert_eq!(store.totals().used_bytes, totals.used_bytes);
}

#[test]
fn partial_cell_read_returns_crcs_of_the_rest() {
    const CELL: usize = 5 * 4096;
    let (_folder, store) = disk();
    let (id, bytes) = (block(1 << 40 | 9), contents(1, 3 * CELL + 100));
    write(&store, id, &bytes).unwrap();
    let stored = store.read(id).unwrap();
    let read = |offset: usize, length: usize, cell: usize| {
        stored.read_in_cell(offset as u32, length as u32, cell as u32).unwrap()
    };
    for cell in [0, 2 * CELL] {
        for (from, to) in [(0, 1), (0, CELL), (4096, 8192), (4095, 4097), (9000, 17_000), (CELL - 1, CELL)] {
            let (data, rest) = read(cell + from, to - from, CELL).unwrap();
            assert_eq!(data, bytes[cell + from..cell + to]);
            assert_eq!(rest.before, crc32fast::hash(&bytes[cell..cell + from]));
            assert_eq!(rest.after, crc32fast::hash(&bytes[cell + to..cell + CELL]));
        }
    }
    for (offset, length, cell) in
        [(0, 1, 0), (0, 1, 5000), (CELL - 1, 2, CELL), (3 * CELL, 1, CELL), (0, 0, CELL)]
    {
        assert!(read(offset, length, cell).is_none(), "{length} at {offset} in cells of {cell}");
    }
}

#[test]
fn direct_and_cached_long_reads_return_correct_data_and_crcs() {
    const SIZE: usize = (3 << 20) + 100;
    let (_folder, store) = disk();
    let id = block(1 << 40 | 9);
    let bytes = contents(1, SIZE);
    write(&store, id, &bytes).unwrap();
    for range in [0..1 << 20, 4096..2 << 20, 5000..700_000, 2 << 20..SIZE] {
        store.read(id).unwrap().forget_cached();
        for _ in 0..2 {
            let stored = store.read(id).unwrap();
            let offset = range.start as u32;
            let length = range.len() as u32;
            stored.will_read(offset, length);
            let (read, crc) =
                stored.read_summed(offset, length, crc32fast::hash(&bytes[..range.start])).unwrap();
            assert!(read == bytes[range.clone()], "{range:?}");
            assert_eq!(crc, crc32fast::hash(&bytes[..range.end]), "{range:?}");
        }
    }
}
