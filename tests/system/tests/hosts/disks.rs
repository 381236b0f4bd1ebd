//! Tests of disks that vanish, return corrupt data, or are full.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use eggs_blockd_core::{Extent, Identity};
use eggs_tests::{
    Ctl, Daemons, Process, StoredBlock, TOO_LONG, Up, assert_same_tree, bytes, json, remove_folder, rng,
    scratch, seed, stored_blocks, until,
};
use rand::RngExt as _;

/// Creates a local tree with files for every storage layout, many of them large enough for blocks.
fn local_tree(folder: &Path) -> PathBuf {
    let root = folder.join("source");
    fs::create_dir_all(root.join("below")).unwrap();
    for (n, size) in [0, 100, 5000, 66_000, 200_000, 1 << 20, 2_500_000].into_iter().enumerate() {
        for copy in 0..3 {
            let name = format!("{size}-{copy}");
            fs::write(root.join(&name), bytes(size, (n * 10 + copy) as u64)).unwrap();
            fs::write(root.join("below").join(&name), bytes(size, (n * 10 + copy + 500) as u64)).unwrap();
        }
    }
    root
}

/// Asserts that `/data` reads back correctly from `ctl`'s cluster.
fn check(ctl: &Ctl, folder: &Path, source: &Path, name: &str) {
    ctl.ok(&format!("get -r /data {name}"));
    assert_same_tree(source, &folder.join(name));
    remove_folder(folder.join(name));
}

/// Returns the folders of the lost disks, as reported by the API and by `eggsctl status`.
fn lost(up: &Up) -> (BTreeSet<String>, BTreeSet<String>) {
    let name = |path: &serde_json::Value| path.as_str().unwrap().rsplit('/').next().unwrap().to_owned();
    let disks = json(up.address(), "/api/v1/block-services")["block_services"].clone();
    let disks = disks.as_array().unwrap().iter().filter(|disk| disk["state"] == "lost");
    let api = disks.map(|disk| name(&disk["path"])).collect();
    let disks = up.ctl().ok("status --json").json()["disks"].clone();
    let disks = disks.as_array().unwrap().iter();
    let lost = disks.filter(|disk| disk["flags"].as_array().unwrap().contains(&"LOST".into()));
    (api, lost.map(|disk| name(&disk["path"])).collect())
}

fn wait_for_lost(up: &Up, expected: &[&str]) {
    let expected: BTreeSet<String> = expected.iter().map(|&name| name.to_owned()).collect();
    until("the lost disks are known", TOO_LONG, || {
        let (api, status) = lost(up);
        (api == expected && status == expected).then_some(())
    });
}

#[test]
fn files_stay_readable_when_two_disks_vanish_while_the_cluster_runs() {
    let folder = scratch();
    let source = local_tree(folder.path());
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl().in_folder(folder.path());
    ctl.ok("put -r source /data");
    for disk in ["02", "05"] {
        remove_folder(up.data().join("disks").join(disk));
    }
    // Read immediately, before the cluster can have noticed the loss.
    check(&ctl, folder.path(), &source, "back");
    ctl.run_with(["put", "-", "/new"], &bytes(3_000_000, 1)).ok();
    assert_eq!(ctl.ok("cat /new").stdout, bytes(3_000_000, 1));
    wait_for_lost(&up, &["02", "05"]);
    ctl.run_with(["put", "-", "/newer"], &bytes(3_000_000, 2)).ok();
    assert_eq!(ctl.ok("cat /newer").stdout, bytes(3_000_000, 2));
    check(&ctl, folder.path(), &source, "back");
    let status = ctl.run(["status", "--check"]).code(1);
    assert!(status.text().contains("degraded") && status.text().contains("disks/02"), "{}", status.text());
    assert_eq!(json(up.address(), "/api/v1/status")["health"]["state"], "degraded");
    assert_eq!(eggs_tests::get(up.address(), "/healthz").status, 200, "the process is well");
    ctl.assert_clean();
    // The missing disks are not recreated, either now or at the next start.
    let data = up.data().to_owned();
    up.stop();
    let up = Up::start(&data);
    wait_for_lost(&up, &["02", "05"]);
    assert!(!data.join("disks/02/identity").exists());
    check(&up.ctl().in_folder(folder.path()), folder.path(), &source, "back");
    up.stop();
}

#[test]
fn disks_that_vanish_while_the_cluster_is_down_are_used_again_on_return() {
    let folder = scratch();
    let source = local_tree(folder.path());
    let data = folder.path().join("data");
    let up = Up::start(&data);
    up.ctl().in_folder(folder.path()).ok("put -r source /data");
    up.kill();
    for disk in ["00", "07"] {
        fs::rename(data.join("disks").join(disk), folder.path().join(disk)).unwrap();
    }
    let up = Up::start(&data);
    let ctl = up.ctl().in_folder(folder.path());
    wait_for_lost(&up, &["00", "07"]);
    check(&ctl, folder.path(), &source, "back");
    ctl.run_with(["put", "-", "/new"], &bytes(3_000_000, 1)).ok();
    assert_eq!(ctl.ok("cat /new").stdout, bytes(3_000_000, 1));
    // Put the disks back without restarting the cluster.
    for disk in ["00", "07"] {
        let _ = fs::remove_dir_all(data.join("disks").join(disk));
        fs::rename(folder.path().join(disk), data.join("disks").join(disk)).unwrap();
    }
    wait_for_lost(&up, &[]);
    check(&ctl, folder.path(), &source, "back");
    ctl.assert_clean();
    up.stop();
}

#[test]
fn losing_three_disks_is_reported_as_data_loss() {
    let folder = scratch();
    let up = Up::start_with(&folder.path().join("data"), &["--disks", "6"]);
    let ctl = up.ctl();
    ctl.run_with(["put", "-", "/f"], &bytes(1_000_000, 1)).ok();
    for disk in ["00", "01", "02"] {
        remove_folder(up.data().join("disks").join(disk));
    }
    // Open segment files remain readable until the loss is noticed.
    wait_for_lost(&up, &["00", "01", "02"]);
    ctl.refused("cat /f", &["/f", "input/output error", "data lost"]);
    ctl.ok("stat /f");
    ctl.run_with(["put", "-", "/narrower"], &bytes(1_000_000, 3)).ok();
    // Small files need no disk. Large files with an exact layout cannot be placed, and the error says so.
    let _ = ctl.run(["policy", "set", "/", "span=4K:inline,64M:4+2"]).code(0);
    ctl.run_with(["put", "-", "/small"], b"small").ok();
    ctl.run_with(["put", "-", "/large"], &bytes(1_000_000, 2)).refused(&[
        "/large",
        "4+2 needs",
        "FLASH disk",
        "blocks, there are",
    ]);
    ctl.refused("stat /large", &["no such file or directory"]);
    ctl.assert_clean();
    up.stop();
}

#[derive(Debug, Clone, Copy)]
enum BlockDamage {
    /// Flips one bit in the block's data.
    Flip,
    /// Flips one bit in the block's checksums.
    FlipSums,
    /// Zeroes the second half of the block.
    Half,
    Zero,
    /// Zeroes the block's whole extent.
    Wipe,
}

fn harm(block: &StoredBlock, kind: BlockDamage, rng: &mut impl rand::RngExt) {
    let file = fs::File::options().read(true).write(true).open(&block.file).unwrap();
    let Extent { offset, data_at, end } = block.extent;
    let mut flip = |from: u32, to: u32| {
        let at = u64::from(rng.random_range(from..to));
        let mut byte = [0];
        file.read_exact_at(&mut byte, at).unwrap();
        file.write_all_at(&[byte[0] ^ (1 << rng.random_range(0..8))], at).unwrap();
    };
    let zero = |from: u32, length: u32| {
        file.write_all_at(&vec![0; length as usize], u64::from(from)).unwrap();
    };
    match kind {
        BlockDamage::Flip => flip(data_at, data_at + block.size),
        BlockDamage::FlipSums => flip(block.extent.sums_at(), block.extent.sums_at() + 4),
        BlockDamage::Half => zero(data_at + block.size / 2, block.size - block.size / 2),
        BlockDamage::Zero => zero(data_at + (block.size - 100) / 2, 100),
        BlockDamage::Wipe => zero(offset, end - offset),
    }
}

#[test]
fn damaged_blocks_are_read_around_and_reported() {
    seed();
    let mut rng = rng("harm");
    let folder = scratch();
    let source = local_tree(folder.path());
    // Run without a janitor, so that reported damage is not repaired.
    let up = Up::start_with(&folder.path().join("data"), &["--no-janitor"]);
    let ctl = up.ctl().in_folder(folder.path());
    ctl.ok("put -r source /data");
    let status = || json(up.address(), "/api/v1/status");
    assert_eq!(status()["health"]["state"], "healthy");
    // Damage every block on two disks, so that no span loses more blocks than it can tolerate.
    let mut harmed = 0;
    for disk in ["01", "04"] {
        let blocks = stored_blocks(&up.data().join("disks").join(disk));
        assert!(blocks.len() > 5, "{} blocks", blocks.len());
        for (block, kind) in blocks.iter().zip(
            [
                BlockDamage::Flip,
                BlockDamage::FlipSums,
                BlockDamage::Half,
                BlockDamage::Zero,
                BlockDamage::Wipe,
                BlockDamage::Flip,
            ]
            .iter()
            .cycle(),
        ) {
            harm(block, *kind, &mut rng);
            harmed += 1;
        }
    }
    for _ in 0..2 {
        check(&ctl, folder.path(), &source, "back");
    }
    let reported = |disks: &serde_json::Value| -> BTreeSet<String> {
        let bad = disks.as_array().unwrap().iter().filter(|disk| disk["reported_blocks"].as_u64() > Some(0));
        bad.map(|disk| disk["path"].as_str().unwrap().rsplit('/').next().unwrap().to_owned()).collect()
    };
    let expected: BTreeSet<String> = ["01", "04"].map(str::to_owned).into();
    until("the damage is reported", TOO_LONG, || {
        (reported(&json(up.address(), "/api/v1/block-services")["block_services"]) == expected).then_some(())
    });
    let text = ctl.run(["status", "--check"]).code(1).text();
    assert!(text.contains("degraded") && text.contains("bad blocks reported"), "{harmed} harmed: {text}");
    assert_eq!(reported(&ctl.ok("status --json").json()["disks"]), expected);
    let state = status();
    assert_eq!(state["health"]["state"], "degraded");
    assert!(state["health"]["reasons"].to_string().contains("missing or corrupt"), "{state}");
    // Partial reads also work, at any offset.
    let whole = fs::read(source.join("2500000-1")).unwrap();
    for _ in 0..10 {
        let offset = rng.random_range(0..whole.len());
        let length = rng.random_range(1..300_000);
        let part = ctl.ok(&format!("cat --offset {offset} --length {length} /data/2500000-1")).stdout;
        assert!(part == whole[offset..whole.len().min(offset + length)], "{offset} {length}");
    }
    up.stop();
}

/// Returns the problems that the cluster reports.
fn health_reasons(daemons: &Daemons) -> String {
    json(daemons.shuckle(), "/api/v1/status")["health"]["reasons"].to_string()
}

#[test]
fn the_folder_of_a_disk_that_is_not_mounted_is_left_alone() {
    let folder = scratch();
    let mut daemons = Daemons::start(folder.path());
    let ctl = daemons.ctl().with_secret(daemons.secret());
    ctl.run_with(["put", "-", "/f"], &bytes(3_000_000, 1)).ok();
    let disk = daemons.disk("blockd-a", 1);
    let away = folder.path().join("away");
    let identity = fs::read(disk.join("identity")).unwrap();
    // Simulate booting with the disk not mounted, which leaves an empty mount point.
    daemons.stop("blockd-a");
    fs::rename(&disk, &away).unwrap();
    fs::create_dir(&disk).unwrap();
    daemons.launch("blockd-a");
    until("it is missed", TOO_LONG, || {
        health_reasons(&daemons).contains("disk-1 (it is not formatted, but disk 0x").then_some(())
    });
    assert!(
        health_reasons(&daemons).contains("is it mounted?")
            && health_reasons(&daemons).contains("1 disk lost"),
        "{}",
        health_reasons(&daemons)
    );
    ctl.run_with(["put", "-", "/g"], &bytes(3_000_000, 2)).ok();
    assert!(ctl.ok("cat /f").stdout == bytes(3_000_000, 1));
    assert_eq!(fs::read_dir(&disk).unwrap().count(), 0);
    // Simulate mounting the disk.
    fs::remove_dir(&disk).unwrap();
    fs::rename(&away, &disk).unwrap();
    daemons.wait_until_healthy();
    assert_eq!(fs::read(disk.join("identity")).unwrap(), identity);

    // The disk is lost permanently. Once its data is repaired and an operator runs `disk forget`, a new disk
    // is created.
    let id = |identity: &[u8]| Identity::decode(identity).unwrap().service.to_string();
    remove_folder(&disk);
    fs::create_dir(&disk).unwrap();
    daemons.launch("janitor");
    until("it can be forgotten", 3 * TOO_LONG, || {
        let forgotten = ctl.run(["disk", "forget", &id(&identity)]);
        (forgotten.code == Some(0)).then_some(())
    });
    daemons.wait_until_healthy();
    let second = fs::read(disk.join("identity")).unwrap();
    assert_ne!(id(&second), id(&identity));

    // Alternatively, the operator declares the replacement immediately with `--replaced`. That flag has no
    // effect the next time the disk is missing.
    daemons.stop("janitor");
    daemons.stop("blockd-a");
    remove_folder(&disk);
    let start = |daemons: &Daemons| {
        Process::spawn("blockd-a", daemons.command("blockd-a").args(["--replaced", &id(&second)]))
    };
    let replaced = start(&daemons);
    until("a new disk", TOO_LONG, || fs::read(disk.join("identity")).ok());
    until("it is known", TOO_LONG, || {
        let disks = ctl.ok("disk ls --json").json();
        (disks.as_array().unwrap().len() == 9).then_some(())
    });
    drop(replaced);
    remove_folder(&disk);
    let _running = start(&daemons);
    until("the third is missed", TOO_LONG, || {
        health_reasons(&daemons).contains("there is no such directory, but disk").then_some(())
    });
    assert!(!disk.exists());
}

/// A small file system, unmounted when dropped.
struct SmallTmpfs(PathBuf);

impl SmallTmpfs {
    fn mount(at: &Path, bytes: u64) -> SmallTmpfs {
        let mut mount = std::process::Command::new("mount");
        mount.args(["-t", "tmpfs", "-o", &format!("size={bytes}"), "tmpfs"]).arg(at);
        eggs_tests::run(&mut mount, b"", TOO_LONG).ok();
        SmallTmpfs(at.to_owned())
    }
}

impl Drop for SmallTmpfs {
    fn drop(&mut self) {
        let _ = std::process::Command::new("umount").arg("-l").arg(&self.0).status();
    }
}

#[test]
fn full_disk_is_skipped_for_new_blocks() {
    const ROOM: u64 = 96 << 20;
    let folder = scratch();
    let data = folder.path().join("data");
    Up::start_with(&data, &["--disks", "7"]).stop();
    // Move disk 03 to its own file system, and the other disks to a second one of the same size, so that all
    // disks look alike.
    let (disks, disk) = (data.join("disks"), data.join("disks/03"));
    let aside = folder.path().join("aside");
    fs::rename(&disks, &aside).unwrap();
    fs::create_dir(&disks).unwrap();
    let _others = SmallTmpfs::mount(&disks, ROOM);
    fs::create_dir(&disk).unwrap();
    let _small = SmallTmpfs::mount(&disk, ROOM);
    let copy = std::process::Command::new("cp").arg("-a").arg(aside.join(".")).arg(&disks).status().unwrap();
    assert!(copy.success());

    let up = Up::start(&data);
    let ctl = up.ctl();
    // The default policy would refuse to put all blocks on the other drive.
    let _ = ctl.run(["policy", "set", "/", "span=1M:4+2"]).code(0);
    let mut files = 0;
    let mut put = |count: u64| {
        for _ in 0..count {
            ctl.run_with(["put", "-", &format!("/{files}")], &bytes(600_000, files)).ok();
            files += 1;
        }
        files
    };
    let blocks = || stored_blocks(&disk).len();
    // The disk receives its share of the blocks.
    put(5);
    assert!(blocks() > 0);
    // Fill the disk suddenly. For a second, only its host knows that it is full.
    let room = rustix::fs::statvfs(&disk).unwrap();
    let filler = usize::try_from(room.f_bavail * room.f_frsize - (64 << 10)).unwrap();
    fs::write(disk.join("filler"), vec![1; filler]).unwrap();
    let before = blocks();
    put(10);
    assert_eq!(blocks(), before, "nothing more goes there");
    let available = || {
        let disks = json(up.address(), "/api/v1/block-services")["block_services"].clone();
        let mut disks = disks.as_array().unwrap().iter();
        disks.find(|disk| disk["path"].as_str().unwrap().ends_with("03")).unwrap()["available_bytes"].clone()
    };
    until("the registry knows that it is full", TOO_LONG, || (available() == 0).then_some(()));
    let files = put(5);
    assert_eq!(blocks(), before);
    for n in 0..files {
        assert!(ctl.ok(&format!("cat /{n}")).stdout == bytes(600_000, n), "/{n}");
    }
    // Once space is freed, the disk is used again.
    fs::remove_file(disk.join("filler")).unwrap();
    until("the registry knows that it is not", TOO_LONG, || (available() != 0).then_some(()));
    let mut more = files;
    until("it is used again", TOO_LONG, || {
        ctl.run_with(["put", "-", &format!("/{more}")], &bytes(600_000, more)).ok();
        more += 1;
        // The shards learn of the free space later. Pause so that the other disks do not fill up in the
        // meantime.
        std::thread::sleep(Duration::from_millis(200));
        (blocks() > before).then_some(())
    });
    ctl.assert_clean();
    up.stop();
}
