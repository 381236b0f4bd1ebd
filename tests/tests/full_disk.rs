//! Full disks. Of one that metadata has filled: removing works, gives the space back, and the service lives through it.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use eggs_tests::{SlowDisk, TOO_LONG, Up, bytes, scratch, until};

const DISK_BYTES: u64 = 256 << 20;
/// They are stored in the metadata.
const FILE_BYTES: usize = 4000;
const FILES: u64 = 500;
/// So many refusals: the disk is full.
const REFUSED: u32 = 5;

/// Files that fill a disk quickly.
fn tree(folder: &Path) {
    let tree = folder.join("tree");
    fs::create_dir(&tree).unwrap();
    for n in 0..FILES {
        fs::write(tree.join(n.to_string()), bytes(FILE_BYTES, n)).unwrap();
    }
}

#[test]
fn what_does_not_fit_on_a_disk_of_this_host_is_named_by_its_path() {
    let folder = scratch();
    let Some(_disk) = SlowDisk::mount(&folder.path().join("disk"), 16 << 20) else { return };
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl().in_folder(folder.path());
    ctl.ok("mkdir /d");
    ctl.run_with(["put", "-", "/d/large"], &bytes(24 << 20, 1)).ok();
    for command in ["sync eggs:/d disk/synced", "get -r /d disk/got", "get /d/large disk/large"] {
        let refused = ctl.run(command.split(' ')).code(1);
        assert!(refused.stderr.contains("/large: no space left on device"), "{command}: {}", refused.stderr);
        assert!(!refused.stderr.contains("inode"), "{command}: {}", refused.stderr);
        assert!(!refused.stderr.contains("purge"), "it is not the cluster: {command}: {}", refused.stderr);
    }
    up.stop();
}

/// What is added goes to all replicas.
#[test]
fn the_smallest_disk_of_three_hosts_is_not_filled_by_the_others() {
    let folder = scratch();
    tree(folder.path());
    let data = folder.path().join("data");
    Up::start_with(&data, &["--replicas", "3"]).stop();
    let (shard, moved) = (data.join("host-2/shard"), data.join("host-2/moved"));
    fs::rename(&shard, &moved).unwrap();
    let Some(_disk) = SlowDisk::mount(&shard, DISK_BYTES) else { return };
    for entry in fs::read_dir(&moved).unwrap() {
        let from = entry.unwrap().path();
        let copied = Command::new("cp").arg("-a").args([&from, &shard]).status().unwrap();
        assert!(copied.success(), "{}", from.display());
    }
    let up = Up::start(&data);
    let ctl = up.ctl().in_folder(folder.path());
    let refusal = (0..1000).find_map(|tree| {
        let put = ctl.run(["put", "-r", "tree", &format!("/{tree}")]);
        (put.code != Some(0)).then_some(put)
    });
    let refusal = refusal.expect("a full disk");
    assert!(refusal.stderr.contains("no space left on device"), "{}", refusal.stderr);
    // The coordinator, whose own disks have room, makes these.
    let mut made = 0..;
    until("refused directories", TOO_LONG, || {
        let number = made.next()?;
        // A disk gets room again when the logs on it are cut.
        drop(ctl.run(["put", "-r", "tree", &format!("/more-{number}")]));
        let mkdir = ctl.run(["mkdir", &format!("/new-{number}")]);
        mkdir.stderr.contains("no space left on device").then_some(())
    });
    for tree in ctl.names("/") {
        drop(ctl.run(["rm", "-r", &format!("/{tree}")]).code(0));
    }
    drop(ctl.run(["purge", "/", "--yes"]).code(0));
    until("room, and all three hosts", TOO_LONG, || {
        let (put, status) = (ctl.run(["put", "-r", "tree", "/again"]), ctl.run(["status", "--check"]));
        // Seen if the test fails.
        eprintln!("{}{}", put.stderr, status.text());
        (put.code == Some(0) && status.code == Some(0)).then_some(())
    });
    up.stop();
}

/// Another program has taken nearly all of the reserve. What is left is needed for the log of the removals.
#[test]
fn a_disk_with_only_the_room_for_logs_is_freed_by_a_purge() {
    const LEFT_BYTES: u64 = 7 << 20;
    let folder = scratch();
    tree(folder.path());
    let disk = folder.path().join("disk");
    let Some(_disk) = SlowDisk::mount(&disk, DISK_BYTES) else { return };
    let mut up = Up::start(&disk.join("data"));
    let ctl = up.ctl().in_folder(folder.path());
    for tree in 0..20 {
        ctl.ok(&format!("put -r tree /{tree}"));
    }
    let taken = eggs_daemon::space::free_and_capacity(&disk).unwrap().0 - LEFT_BYTES;
    let mut other = Command::new("fallocate");
    assert!(other.args(["-l", &taken.to_string()]).arg(disk.join("other")).status().unwrap().success());
    for tree in ctl.names("/") {
        drop(ctl.run(["rm", "-r", &format!("/{tree}")]).code(0));
    }
    // No snapshot can free space yet. Seldom, a log that was cut a moment ago makes room for all of them.
    up.process().try_wait_for(Duration::from_secs(20), |said| said.find("a snapshot could not be taken"));
    drop(ctl.run(["purge", "/", "--yes"]).code(0));
    until("room", TOO_LONG, || (ctl.run(["put", "-r", "tree", "/again"]).code == Some(0)).then_some(()));
    up.stop();
}

#[test]
fn what_is_purged_from_a_full_disk_can_be_written_again() {
    let folder = scratch();
    tree(folder.path());
    let disk = folder.path().join("disk");
    let Some(_disk) = SlowDisk::mount(&disk, DISK_BYTES) else { return };
    let up = Up::start(&disk.join("data"));
    let ctl = up.ctl().in_folder(folder.path());
    let mut fitted = Vec::new();
    for round in 0..3 {
        let (mut trees, mut refused) = (0, 0);
        while refused < REFUSED {
            let put = ctl.run(["put", "-r", "tree", &format!("/{round}-{trees}-{refused}")]);
            if put.code == Some(0) {
                trees += 1;
                continue;
            }
            for words in
                ["no space left on device", "`eggsctl gc status`", "`eggsctl purge` removes them at once"]
            {
                assert!(put.stderr.contains(words), "no {words} in: {}", put.stderr);
            }
            refused += 1;
            // What went a moment ago may still be on its way out.
            std::thread::sleep(Duration::from_secs(3));
        }
        fitted.push(trees);
        assert!(trees > 5 && trees >= fitted[0] * 3 / 4, "trees that fitted each time: {fitted:?}");
        for tree in ctl.names("/") {
            drop(ctl.run(["rm", "-r", &format!("/{tree}")]).code(0));
        }
        drop(ctl.run(["purge", "/", "--yes"]).code(0));
        until("room", TOO_LONG, || {
            let put = ctl.run(["put", "-r", "tree", &format!("/{round}-again")]);
            (put.code == Some(0)).then_some(())
        });
    }
    up.stop();
}
