//! Tests of recovery when a disk is reopened. A good copy of a block is never discarded for a worse one, and
//! nothing is discarded before its replacement is durable.

use super::incoming::StreamedRecord;
use super::*;

fn try_open(path: &Path, faults: Vec<Fault>) -> Result<Arc<Store>, OpenError> {
    Store::open(path, CLUSTER, Options { segment_bytes: Some(1 << 20), ..faulty(faults).0 })
}

/// Copies a disk, and replaces its journal with an earlier version.
fn copied_with(folder: &Path, journal: &[u8]) -> TempDir {
    let copy = copied(folder);
    fs::write(copy.path().join("journal"), journal).unwrap();
    copy
}

fn journal(folder: &Path) -> Vec<u8> {
    fs::read(folder.join("journal")).unwrap()
}

/// Returns a disk that crashed after a large block was moved: the original is marked as erased, and the
/// journal has no entry for the copy. Also returns the disk's blocks and the moved block's original location.
fn moved() -> (TempDir, Vec<(BlockId, Vec<u8>)>, Location) {
    let folder = closed_disk();
    let store = open_small(folder.path());
    let all = blocks(&[700_000, 900_000, 300_000]);
    write_all(&store, &all);
    let old_location = place(&store, all[0].0);
    let known = journal(folder.path());
    let file = segment_path(folder.path(), old_location.segment);
    let kept = folder.path().join("kept");
    fs::hard_link(&file, &kept).unwrap();
    assert!(store.compact(old_location.segment, &|| false).unwrap());
    assert_ne!(place(&store, all[0].0), old_location);
    let copy = copied_with(folder.path(), &known);
    fs::copy(kept, segment_path(copy.path(), old_location.segment)).unwrap();
    (copy, all, old_location)
}

#[test]
fn copy_without_checksums_does_not_replace_original() {
    let (folder, store) = disk();
    let all = blocks(&[300_000, 700_000]);
    write_all(&store, &all);
    let (id, bytes) = &all[1];
    let location = place(&store, *id);
    let mut copy = StreamedRecord::begin(&store, Record::block(*id, location.size, location.crc)).unwrap();
    copy.write(0, bytes).unwrap();
    for lose_journal in [false, true] {
        let stopped = copied(folder.path());
        if lose_journal {
            fs::remove_file(stopped.path().join("journal")).unwrap();
        }
        for _ in 0..2 {
            assert_holds_exactly(&open(stopped.path()), &all);
        }
    }
}

#[test]
fn copy_replaces_original_marked_as_erased() {
    let (folder, all, old_location) = moved();
    for _ in 0..2 {
        let store = open_small(folder.path());
        assert_holds_exactly(&store, &all);
        assert_ne!(place(&store, all[0].0), old_location);
    }
}

#[test]
fn change_counter_is_reset_only_if_blocks_are_really_lost() {
    let counter_at_opening = |folder: &Path| open_small(folder).counter().unwrap().at_opening;
    let (folder, all, old_place) = moved();
    fs::write(folder.path().join("counter"), eggs_blockd_core::counter::encode(7)).unwrap();
    // Simulate a power failure that persisted the removal of the compacted segment, but lost the journal
    // entries for the copies.
    fs::remove_file(segment_path(folder.path(), old_place.segment)).unwrap();
    assert_eq!(counter_at_opening(folder.path()), 7);

    let new_place = place(&open_small(folder.path()), all[0].0);
    fs::remove_file(segment_path(folder.path(), new_place.segment)).unwrap();
    for _ in 0..2 {
        assert_eq!(counter_at_opening(folder.path()), 0);
    }
    write_all(&open_small(folder.path()), &all);
    let store = open_small(folder.path());
    assert!(!store.has_uncounted_changes());
    store.start_counter();
    assert!(store.has_uncounted_changes());
}

#[test]
fn copy_is_synced_before_original_is_erased() {
    let (folder, all, old_location) = moved();
    let refused = try_open(folder.path(), vec![fault(Doing::Sync, ".seg", Some(Errno::IO), 1)]);
    assert!(refused.unwrap_err().problem.is_loss());
    let mut bytes = vec![0; old_location.size as usize];
    segment_of(folder.path(), old_location)
        .read_exact_at(&mut bytes, old_location.extent().data_at.into())
        .unwrap();
    assert!(bytes == all[0].1);
    assert_holds_exactly(&open_small(folder.path()), &all);
}

#[test]
fn a_copy_that_was_never_durable_is_not_preferred() {
    let folder = closed_disk();
    let (store, faults) = open_faulty(folder.path());
    for (n, length) in [300, 300_000].into_iter().enumerate() {
        let (id, bytes) = (block(n as u64), contents(2, length));
        faults.set(vec![fault(Doing::Sync, ".seg", Some(Errno::IO), 1)]);
        assert_eq!(code(write(&store, id, &bytes)), Some(BlockError::Io));
        write(&store, id, &bytes).unwrap();
        for lose_journal in [false, true] {
            let copy = copied(folder.path());
            if lose_journal {
                fs::remove_file(copy.path().join("journal")).unwrap();
            }
            let again = open(copy.path());
            assert_eq!(place(&again, id), place(&store, id));
            assert_eq!(read(&again, id).unwrap(), bytes);
        }
    }
}

#[test]
fn interrupted_open_leaves_old_journal_unchanged() {
    let folder = closed_disk();
    let store = open_small(folder.path());
    let known = journal(folder.path());
    // Fill more than half a segment, so that opening the disk seals it.
    let all = blocks(&[200_000, 200_000, 200_000, 700_000]);
    write_all(&store, &all);
    let copy = copied_with(folder.path(), &known);
    let refused = try_open(copy.path(), vec![fault(Doing::Write, "journal.new", Some(Errno::IO), 1)]);
    assert!(refused.unwrap_err().problem.is_loss());
    assert!(journal(copy.path()) == known);
    // The segments are now sealed, but the journal does not record that.
    assert_holds_exactly(&open_small(copy.path()), &all);
}

#[test]
fn a_read_that_fails_while_a_disk_opens_erases_nothing() {
    let (folder, store) = disk();
    let known = journal(folder.path());
    let all = blocks(&[100, 5000, 300_000]);
    write_all(&store, &all);
    let mut opened = 0;
    for reads in 0.. {
        let copy = copied_with(folder.path(), &known);
        // The first `reads` reads succeed.
        let fine = fault(Doing::Read, ".seg", None, reads);
        let (options, faults) = faulty(vec![fine, fault(Doing::Read, ".seg", Some(Errno::IO), 1)]);
        let result = Store::open(copy.path(), CLUSTER, options);
        opened += u32::from(result.is_ok());
        drop(result);
        assert_holds_exactly(&open(copy.path()), &all);
        if faults.are_left() {
            break;
        }
    }
    assert!(opened > 5, "{opened}");
}

#[test]
fn full_disk_opens_and_recovers_once_space_is_free() {
    let (folder, store) = disk();
    let all = blocks(&[100, 5000, 300_000]);
    let known = journal(folder.path());
    write_all(&store, &all);
    let copy = copied_with(folder.path(), &known);
    let store =
        try_open(copy.path(), vec![fault(Doing::Write, "journal.new", Some(Errno::NOSPC), 1)]).unwrap();
    assert_holds_exactly(&store, &all);
    assert_eq!(code(store.erase(all[0].0)), Some(BlockError::Io));
    store.maintain(&|| false).unwrap();
    store.erase(all[0].0).unwrap();
    drop(store);
    assert_holds_exactly(&open(copy.path()), &all[1..]);
}

#[test]
fn journal_is_rewritten_after_its_directory_sync_fails() {
    let folder = closed_disk();
    let (store, faults) = open_faulty(folder.path());
    let all = blocks(&[100, 5000]);
    write(&store, all[0].0, &all[0].1).unwrap();
    faults.set(vec![fault(Doing::Sync, "the directory", Some(Errno::IO), 1)]);
    assert_eq!(code(store.rewrite_journal()), Some(BlockError::Io));
    // A journal without a durable name cannot prove an erasure.
    assert_eq!(code(store.erase(all[0].0)), Some(BlockError::Io));
    write(&store, all[1].0, &all[1].1).unwrap();
    store.maintain(&|| false).unwrap();
    store.erase(all[0].0).unwrap();
    assert_holds_exactly(&open(copied(folder.path()).path()), &all[1..]);
}

#[test]
fn a_journal_is_rewritten_in_spite_of_a_failed_segment() {
    let folder = closed_disk();
    let (store, faults) = open_faulty(folder.path());
    let all = blocks(&[100, 5000, 7000]);
    write(&store, all[0].0, &all[0].1).unwrap();
    write(&store, all[1].0, &all[1].1).unwrap();
    let old_location = place(&store, all[0].0);
    let mut header = [0; 64];
    segment_of(folder.path(), old_location).read_exact_at(&mut header, old_location.offset.into()).unwrap();
    faults.set(vec![fault(Doing::Sync, ".seg", Some(Errno::IO), 1)]);
    assert_eq!(code(write(&store, all[2].0, &all[2].1)), Some(BlockError::Io));
    store.erase(all[0].0).unwrap();
    for _ in 0..2 {
        store.rewrite_journal().unwrap();
        // Simulate a power failure in which the header's erasure mark never became durable.
        let copy = copied(folder.path());
        segment_of(copy.path(), old_location).write_all_at(&header, old_location.offset.into()).unwrap();
        assert_holds_exactly(&open(copy.path()), &all[1..2]);
    }
}

#[test]
fn compaction_skips_unreadable_large_block() {
    let folder = closed_disk();
    let (options, faults) = faulty(Vec::new());
    let store = open_with(folder.path(), Options { segment_bytes: Some(1 << 20), ..options });
    let all = blocks(&[500_000, 600_000, 300_000]);
    write_all(&store, &all);
    let old_location = place(&store, all[0].0);
    assert_eq!(place(&store, all[1].0).segment, old_location.segment);
    faults.set(vec![fault(Doing::Read, ".seg", Some(Errno::IO), 1)]);
    assert!(!store.compact(old_location.segment, &|| false).unwrap());
    assert_eq!(place(&store, all[0].0), old_location);
    assert_ne!(place(&store, all[1].0).segment, old_location.segment);
    assert_holds_exactly(&store, &all);
}

#[test]
fn duplicate_blocks_in_erase_batch_share_one_result() {
    let folder = closed_disk();
    let (store, faults) = open_faulty(folder.path());
    let named = [block(1), block(1), block(2), block(1)];
    for id in &named {
        write(&store, *id, b"contents").unwrap();
    }
    faults.set(vec![fault(Doing::Sync, "journal", Some(Errno::IO), 1)]);
    for result in store.erase_many(&named) {
        assert_eq!(code(result), Some(BlockError::Io));
    }
    store.maintain(&|| false).unwrap();
    store.erase_many(&named).into_iter().for_each(|result| result.unwrap());
}

#[test]
fn a_block_that_moves_while_it_is_checked_is_not_corrupt() {
    let (_folder, store) = disk();
    let bytes = contents(1, 300_000);
    write(&store, block(1), &bytes).unwrap();
    let checked = store.read(block(1)).unwrap();
    let location = place(&store, block(1));
    let mut copy =
        StreamedRecord::begin(&store, Record::block(block(1), location.size, location.crc)).unwrap();
    copy.write(0, &bytes).unwrap();
    let mut sums = eggs_blockd_core::record::PageSums::new(block(1), location.size);
    sums.push(&bytes);
    copy.finish(&sums.finish()).unwrap();
    store.placed(&[(block(1), copy.place)]);
    assert_eq!(code(checked.verify()), Some(BlockError::Busy));
    assert_eq!(read(&store, block(1)).unwrap(), bytes);
}

#[test]
fn totals_are_available_while_disk_hangs() {
    let (_folder, store) = disk();
    write(&store, block(1), b"contents").unwrap();
    let before = store.totals();
    assert_eq!(before.blocks, 1);
    let _hangs = store.books.lock();
    assert_eq!(store.totals(), before);
}

#[test]
fn open_fails_early_after_many_read_errors() {
    let (folder, store) = disk();
    write(&store, block(1), &contents(1, 6_000_000)).unwrap();
    let copy = copied(folder.path());
    fs::remove_file(copy.path().join("journal")).unwrap();
    let (options, faults) = faulty(vec![fault(Doing::Read, ".seg", Some(Errno::IO), 1000)]);
    assert!(Store::open(copy.path(), CLUSTER, options).unwrap_err().problem.is_loss());
    assert!(faults.are_left());
}
