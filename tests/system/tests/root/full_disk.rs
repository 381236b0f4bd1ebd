//! Tests of full disks. When metadata has filled a disk, removing files must work and free the space, and the
//! service must keep running.
//!
//! The rounds are scaled by `EGGS_TEST_ROUNDS`, `EGGS_TEST_MIB` (the size of the file system) and
//! `EGGS_TEST_ROOM_MIB` (the space that a permanent filler file leaves for metadata).

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use eggs_tests::{Ctl, SlowDisk, TOO_LONG, Up, bytes, rounds, run, scratch, seed, sized, until};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

/// A disk size that is too small for a new store, although a store from an earlier version may be on such a
/// disk.
const DISK_BYTES: u64 = 256 << 20;
/// Files of this size are stored inline in the metadata.
const FILE_BYTES: usize = 4000;
const FILES: u64 = 500;
/// A disk counts as full once it has refused writes for this long. A store takes one step per second to free
/// space.
const REFUSING: Duration = Duration::from_secs(4);

/// Creates a tree of files that fills a disk quickly.
fn tree(folder: &Path) {
    let tree = folder.join("tree");
    fs::create_dir(&tree).unwrap();
    for n in 0..FILES {
        fs::write(tree.join(n.to_string()), bytes(FILE_BYTES, n)).unwrap();
    }
}

fn purge_all(ctl: &Ctl) {
    // Long runs have millions of files.
    let long = |words: [&str; 3]| drop(run(&mut ctl.command(words), b"", 20 * TOO_LONG).code(0));
    ctl.names("/").iter().for_each(|tree| long(["rm", "-r", &format!("/{tree}")]));
    long(["purge", "/", "--yes"]);
}

#[test]
fn new_cluster_refuses_a_too_small_disk() {
    let folder = scratch();
    let _disk = SlowDisk::mount(folder.path(), DISK_BYTES);
    let mut up = Up::spawn(&folder.path().join("data"), &[]);
    assert!(!up.wait(TOO_LONG).success());
    assert!(up.said().contains("on a file system of less than 1 GiB"), "{}", up.said());
}

#[test]
fn full_local_disk_error_names_the_local_path() {
    let folder = scratch();
    let _disk = SlowDisk::mount(&folder.path().join("disk"), 16 << 20);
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

/// New metadata is written to all replicas.
#[test]
fn the_smallest_disk_of_three_hosts_is_not_filled_by_the_others() {
    let folder = scratch();
    tree(folder.path());
    let data = folder.path().join("data");
    Up::start_with(&data, &["--replicas", "3"]).stop();
    let shard = data.join("host-2/shard");
    let moved = data.join("host-2/moved");
    fs::rename(&shard, &moved).unwrap();
    let _disk = SlowDisk::mount(&shard, DISK_BYTES);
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
    // Directories are created by the coordinator, whose own disks have free space.
    let mut made = 0..;
    until("refused directories", TOO_LONG, || {
        let number = made.next()?;
        // A disk regains free space when its logs are truncated.
        drop(ctl.run(["put", "-r", "tree", &format!("/more-{number}")]));
        let mkdir = ctl.run(["mkdir", &format!("/new-{number}")]);
        mkdir.stderr.contains("no space left on device").then_some(())
    });
    purge_all(&ctl);
    until("room, and all three hosts", TOO_LONG, || {
        let put = ctl.run(["put", "-r", "tree", "/again"]);
        let status = ctl.run(["status", "--check"]);
        // This output is shown if the test fails.
        eprintln!("{}{}", put.stderr, status.text());
        (put.code == Some(0) && status.code == Some(0)).then_some(())
    });
    up.stop();
}

/// Adds trees until the cluster has refused them for a while, or `most` trees exist, and returns their
/// number. While there are fewer than `least`, it retries for longer, because a store may still be freeing
/// space from the last purge.
fn fill(ctl: &Ctl, round: u32, least: u64, most: u64) -> u64 {
    let mut trees = 0;
    let mut accepted_at = Instant::now();
    for attempt in 0.. {
        if trees == most || accepted_at.elapsed() > if trees < least { TOO_LONG } else { REFUSING } {
            break;
        }
        // Put all trees below one directory, so that one command removes them.
        let put = ctl.run(["put", "-r", "tree", &format!("/{round}/{attempt}")]);
        if put.code == Some(0) {
            (trees, accepted_at) = (trees + 1, Instant::now());
            continue;
        }
        for words in
            ["no space left on device", "`eggsctl gc status`", "`eggsctl purge` removes them immediately"]
        {
            assert!(put.stderr.contains(words), "no {words} in: {}", put.stderr);
        }
        std::thread::sleep(REFUSING / 8);
    }
    trees
}

/// Runs rounds of filling, removing and purging. With `is_shared`, another file takes all free space when the
/// disk is half full, and stays until the cluster has free space again. Every second round kills the cluster
/// before the removal, and again at a random moment after the purge.
fn fill_and_purge(is_shared: bool) {
    let folder = scratch();
    tree(folder.path());
    let at = folder.path().join("disk");
    let room = sized("EGGS_TEST_ROOM_MIB", if is_shared { 400 } else { 280 }) << 20;
    let disk = SlowDisk::mount(&at, sized("EGGS_TEST_MIB", 1024) << 20);
    disk.fill("stays", room);
    let data = at.join("data");
    let room = disk.free();
    let mut up = Up::start(&data);
    let restart = |up: Up| {
        up.kill();
        Up::start(&data)
    };
    let ctl = |up: &Up| up.ctl().in_folder(folder.path());
    // The state, the snapshots and three backups each take about as many bytes as a tree. One copy of the
    // trees is less than the 72 MiB that a store wants free, so the backups must free space too.
    let most = if is_shared { room / 2 / (4 * FILES * FILE_BYTES as u64) } else { u64::MAX };
    let mut fitted = Vec::new();
    let mut random = ChaCha8Rng::seed_from_u64(seed());
    for round in 0..rounds(2) {
        let began = Instant::now();
        let kills = round % 2 == 1;
        until("room for a directory", TOO_LONG, || {
            (ctl(&up).run(["mkdir", "--spread", &format!("/{round}")]).code == Some(0)).then_some(())
        });
        let least = fitted.first().map_or(6, |first| first * 2 / 3);
        let trees = fill(&ctl(&up), round, least, most);
        fitted.push(trees);
        assert!(trees >= least, "trees that fitted each time: {fitted:?}");
        // On a fast machine, the trees are written before any snapshot or backup has them. A purge would then free
        // less than the stores need.
        for more in (0..).take_while(|_| is_shared && disk.free() > room / 2) {
            ctl(&up).ok(&format!("put -r tree /{round}/more-{more}"));
        }
        if kills {
            up.kill();
            if is_shared {
                disk.fill("other", 0);
            }
            up = Up::start(&data);
        } else if is_shared {
            disk.fill("other", 0);
        }
        until("a status that says so", TOO_LONG, || {
            ctl(&up).run(["status"]).text().contains("almost full").then_some(()).or_else(|| {
                // The disk may have regained free space from the log, or from another store's ballast.
                fill(&ctl(&up), round, 0, u64::MAX);
                None
            })
        });
        let filled = began.elapsed();
        let free = disk.free();
        assert_eq!(ctl(&up).run(["cat", &format!("/{round}/0/7")]).ok().stdout, bytes(FILE_BYTES, 7));
        purge_all(&ctl(&up));
        let purged = began.elapsed();
        if kills {
            std::thread::sleep(Duration::from_millis(random.random_range(0..4000)));
            up = restart(up);
        }
        until("room", TOO_LONG, || {
            let has_room = !ctl(&up).run(["status"]).text().contains("almost full");
            (has_room && ctl(&up).run(["put", "-r", "tree", &format!("/{round}-again")]).code == Some(0))
                .then_some(())
        });
        println!(
            "round {round}: {} files fill it in {filled:.1?} and leave {} MiB; purged in {:.1?}; {:.1?} later it takes files, with {} MiB free",
            trees * FILES,
            free >> 20,
            purged - filled,
            began.elapsed() - purged,
            disk.free() >> 20
        );
        let _ = fs::remove_file(at.join("other"));
    }
    up.stop();
}

#[test]
fn space_purged_from_a_full_disk_can_be_reused() {
    fill_and_purge(false);
}

#[test]
fn a_disk_that_another_program_has_filled_is_freed_by_a_purge() {
    fill_and_purge(true);
}
