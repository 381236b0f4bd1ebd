//! Tests of disks that are full or read-only.

use super::*;

#[test]
fn full_disk_rejects_writes_and_stays_consistent() {
    let tmpfs = Tmpfs::mount("size=8m");
    format(tmpfs.0.path(), &identity()).unwrap();
    let store = open(tmpfs.0.path());
    let bytes = contents(1, 1 << 20);
    let mut written = 0;
    let refused = loop {
        match write(&store, block(written), &bytes) {
            Ok(_) => written += 1,
            Err(error) => break error.code(),
        }
    };
    assert_eq!(refused, BlockError::NoSpace);
    // The usable space is 8 MiB, minus the reserve of 2 MiB and the journal.
    assert!((4..=5).contains(&written), "{written}");
    // Space is reserved for a block that is still arriving.
    store.erase(block(0)).unwrap();
    let arriving = begin(&store, block(100), &bytes);
    assert_eq!(code(store.begin(admission(block(101), &bytes))), Some(BlockError::NoSpace));
    drop(arriving);
    write(&store, block(101), &bytes).unwrap();

    // Another program fills the file system while a block arrives. The block's space is already allocated.
    store.erase(block(1)).unwrap();
    let mut arriving = begin(&store, block(102), &bytes);
    let hog = tmpfs.0.path().join("lost+found");
    let _ = fs::write(&hog, vec![1; 8 << 20]);
    assert_eq!(store.space().unwrap().available_bytes(), 0);
    assert_eq!(code(store.begin(admission(block(103), b"x"))), Some(BlockError::NoSpace));
    arriving.append(&bytes.clone().into()).unwrap();
    arriving.finish().unwrap();
    assert_eq!(read(&store, block(2)).unwrap(), bytes);
    // Blocks can be erased even with no free space at all.
    store.erase(block(2)).unwrap();
    fs::remove_file(&hog).unwrap();
    write(&store, block(103), &bytes).unwrap();
    let left = listed(&store);
    drop(store);
    assert_eq!(listed(&open(tmpfs.0.path())), left);
}

#[test]
fn enospc_despite_reserve_leaves_no_partial_block() {
    for size in [300, 5000, 300_000] {
        let tmpfs = Tmpfs::mount("size=8m");
        format(tmpfs.0.path(), &identity()).unwrap();
        let (store, faults) = open_faulty(tmpfs.0.path());
        let bytes = contents(1, size);
        write(&store, block(1), &bytes).unwrap();
        for on in [Doing::Write, Doing::Allocate] {
            faults.set(vec![fault(on, ".seg", Some(Errno::NOSPC), 1)]);
            let result = code(write(&store, block(2), &bytes));
            // Small blocks do not allocate their space in advance, so their write may succeed.
            if result.is_some() {
                assert_eq!(result, Some(BlockError::NoSpace));
                assert_eq!(listed(&store), [block(1)]);
            }
            faults.set(Vec::new());
            write(&store, block(2), &bytes).unwrap();
            store.erase(block(2)).unwrap();
        }
        drop(store);
        let store = open(tmpfs.0.path());
        assert_eq!(read(&store, block(1)).unwrap(), bytes);
        assert_eq!(listed(&store), [block(1)]);
    }
}

#[test]
fn read_only_disk_reports_no_space_but_serves_reads() {
    let tmpfs = Tmpfs::mount("size=8m");
    format(tmpfs.0.path(), &identity()).unwrap();
    let store = open(tmpfs.0.path());
    write(&store, block(1), b"kept").unwrap();
    // The kernel cannot remount read-only while a file is open for writing.
    drop(store);
    let remount = |how| Command::new("mount").args(["-o", how]).arg(tmpfs.0.path()).status();
    assert!(remount("remount,ro").unwrap().success());
    let store = open(tmpfs.0.path());
    assert!(store.is_read_only() && store.mounted_read_only());
    assert_eq!(store.space().unwrap().available_bytes(), 0);
    assert_eq!(code(store.begin(admission(block(2), b"more"))), Some(BlockError::NoSpace));
    let refused = store.erase(block(1)).unwrap_err();
    assert!(
        matches!(refused, StoreError::Refused(BlockError::ReadOnly)),
        "nothing is wrong with the disk: {refused}"
    );
    assert_eq!(super::io_error("write")(rustix::io::Errno::ROFS).code(), BlockError::ReadOnly);
    assert_eq!(read(&store, block(1)).unwrap(), b"kept");
    store.maintain(&|| false).unwrap();
    store.check().unwrap();
    assert!(remount("remount,rw").unwrap().success());
    assert!(store.check().unwrap_err().to_string().contains("reopened"));
}

#[test]
fn a_disk_beyond_its_limit_of_blocks_opens_and_serves() {
    let folder = closed_disk();
    let limited =
        |blocks| open_with(folder.path(), Options { blocks_max: Some(blocks), ..Options::default() });
    let bytes = contents(1, 100);
    let store = limited(3);
    for number in 1..=3 {
        write(&store, block(number), &bytes).unwrap();
    }
    assert_eq!(code(write(&store, block(4), &bytes)), Some(BlockError::NoSpace));
    drop(store);
    let store = limited(2);
    assert_eq!(read(&store, block(3)).unwrap(), bytes);
    store.erase(block(1)).unwrap();
    assert_eq!(code(write(&store, block(4), &bytes)), Some(BlockError::NoSpace));
    store.erase(block(2)).unwrap();
    write(&store, block(4), &bytes).unwrap();
}
