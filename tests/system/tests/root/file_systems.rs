//! One set of tests of drives, which runs on ext4, XFS and btrfs. To add a test, write a function that takes
//! the file system, and list it in `on_each_file_system!`.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use eggs_proto::pb::BlockServiceInfo;
use eggs_tests::{
    Ctl, FileSystem, LoopDrive, Process, TOO_LONG, Up, assert_same_tree, bytes, files_below, program,
    runtime, scratch, until,
};

use super::drives::health::{copy_disk, listed};

const MIB: u64 = 1 << 20;
/// Segments on a drive of this size have 64 MiB, so the tests do not fill one.
const DRIVE_BYTES: u64 = 4096 * MIB;

macro_rules! on_each_file_system {
    ($($test:ident),* $(,)?) => {
        on_each_file_system!(@module ext4, Ext4, $($test)*);
        on_each_file_system!(@module xfs, Xfs, $($test)*);
        on_each_file_system!(@module btrfs, Btrfs, $($test)*);
    };
    (@module $module:ident, $file_system:ident, $($test:ident)*) => {
        mod $module {
            $(
                #[test]
                fn $test() {
                    super::$test(eggs_tests::FileSystem::$file_system);
                }
            )*
        }
    };
}

on_each_file_system!(
    files_are_read_back_after_a_kill_and_a_remount,
    a_purge_frees_the_space_that_it_reports,
    shared_storage_is_counted_once_without_device_nodes,
    a_full_drive_rejects_files_until_a_purge,
    a_drive_that_returns_as_an_older_copy_is_repaired,
);

fn disk_flag(directory: &Path, class: &str) -> String {
    format!("--disk={}:{class}", directory.display())
}

fn start_with(eggsctl: Command, data: &Path, disk_flags: &[String]) -> Up {
    let mut options = vec!["--garbage-interval", "1s"];
    options.extend(disk_flags.iter().map(String::as_str));
    Up::ready(Process::spawn("up", &mut Up::command_of(eggsctl, data, &options)), data)
}

fn start(data: &Path, disk_flags: &[String]) -> Up {
    start_with(program("eggsctl"), data, disk_flags)
}

/// Stores files of these sizes as `/NAME/0`, `/NAME/1`, …, and keeps the originals in `folder/NAME`.
fn put_tree(ctl: &Ctl, folder: &Path, name: &str, sizes: &[usize]) {
    fs::create_dir(folder.join(name)).unwrap();
    for (number, &size) in sizes.iter().enumerate() {
        fs::write(folder.join(name).join(number.to_string()), bytes(size, number as u64)).unwrap();
    }
    let _ = ctl.in_folder(folder).run(["put", "-r", name, &format!("/{name}")]).code(0);
}

/// Deletes and purges these files of a tree, and returns the bytes that `purge` reports as freed.
fn purge(ctl: &Ctl, folder: &Path, name: &str, numbers: impl Iterator<Item = usize>) -> u64 {
    let mut command = vec!["rm".to_owned()];
    for number in numbers {
        fs::remove_file(folder.join(name).join(number.to_string())).unwrap();
        command.push(format!("/{name}/{number}"));
    }
    ctl.run(command).ok();
    ctl.ok(&format!("purge /{name} --yes --json")).json()["freed_bytes"].as_u64().unwrap()
}

fn assert_is_stored(ctl: &Ctl, folder: &Path, name: &str) {
    let copy = scratch();
    let _ = ctl.in_folder(copy.path()).run(["get", "-r", &format!("/{name}"), "copy"]).code(0);
    assert_same_tree(&folder.join(name), &copy.path().join("copy"));
}

fn files_are_read_back_after_a_kill_and_a_remount(file_system: FileSystem) {
    let scratch = scratch();
    let folder = scratch.path();
    let data = scratch.path().join("data");
    // Writes to hard disks use the page cache, while writes to flash bypass it.
    let classes = ["HDD", "FLASH"];
    let drives = classes.map(|class| LoopDrive::mount(file_system, &folder.join(class), DRIVE_BYTES));
    let flags = [0, 1].map(|number| disk_flag(&drives[number].make_directory("disk"), classes[number]));
    let sizes = [4097, 20_000, 65_536, 70_001, 400_001, 1 << 20, 5_000_001];

    let up = start(&data, &flags);
    put_tree(&up.ctl(), folder, "before", &sizes);
    assert_is_stored(&up.ctl(), folder, "before");
    up.kill();
    for drive in &drives {
        drive.unplug();
        drive.plug_in("rw");
    }

    let up = start(&data, &flags);
    put_tree(&up.ctl(), folder, "after", &sizes);
    assert_is_stored(&up.ctl(), folder, "before");
    assert_is_stored(&up.ctl(), folder, "after");
    // A read needs only one of the two copies, but this checks both.
    let _ = up.ctl().run(["verify", "-r", "/"]).code(0);
}

fn a_purge_frees_the_space_that_it_reports(file_system: FileSystem) {
    let scratch = scratch();
    let folder = scratch.path();
    let drive = LoopDrive::mount(file_system, &folder.join("drive"), DRIVE_BYTES);
    let disk = drive.make_directory("disk");
    let up = start(&folder.join("data"), &[disk_flag(&disk, "HDD")]);
    let ctl = up.ctl();
    // Each purge adds to the backups of the metadata, which are on the same drive.
    let used_bytes = || {
        let backups = disk.join("backup");
        let files = if backups.exists() { files_below(&backups) } else { Vec::new() };
        let backup_blocks: u64 = files.iter().filter_map(|file| Some(file.metadata().ok()?.blocks())).sum();
        drive.used_bytes().saturating_sub(512 * backup_blocks)
    };

    // The file system's own metadata also changes, so accept up to a fifth less than reported.
    let until_freed = |before: u64, reported: u64| {
        until(&format!("{reported} bytes are free"), TOO_LONG, || {
            (before.saturating_sub(used_bytes()) >= reported / 10 * 8).then_some(())
        });
    };

    // Only compaction can free tiny blocks, and their segment is still open.
    put_tree(&ctl, folder, "tiny", &[7000; 320]);
    put_tree(&ctl, folder, "kept", &[60_000; 40]);
    let before = used_bytes();
    ctl.ok("rm -r /tiny");
    let reported = ctl.ok("purge / --yes --json").json()["freed_bytes"].as_u64().unwrap();
    assert_eq!(reported, 7000 * 320);
    until_freed(before, reported);

    // Too few of these blocks are purged for a compaction, so their holes must free the space. The medium
    // ones are written in batches, and the large ones are streamed.
    put_tree(&ctl, folder, "mixed", &[[400_000; 40].as_slice(), &[1_200_001; 10]].concat());
    let before = used_bytes();
    let reported = purge(&ctl, folder, "mixed", (0..50).step_by(10));
    assert_eq!(reported, 4 * 400_000 + 1_200_001);
    until_freed(before, reported);
    assert_is_stored(&ctl, folder, "kept");
    assert_is_stored(&ctl, folder, "mixed");
}

/// Runs `eggsctl` without the nodes of block devices, as `PrivateDevices=yes` and containers do.
fn eggsctl_without_device_nodes() -> Command {
    let eggsctl = program("eggsctl");
    let script = r#"mount -t tmpfs private /dev; mknod -m 666 /dev/null c 1 3; exec "$0" "$@""#;
    let mut command = Command::new("unshare");
    command.args(["--mount", "sh", "-ec", script]).arg(eggsctl.get_program());
    for (name, value) in eggsctl.get_envs() {
        match value {
            Some(value) => command.env(name, value),
            None => command.env_remove(name),
        };
    }
    command
}

/// Waits until each disk has reported its capacity, and returns the registry's view of the disks.
fn disks_of<const N: usize>(up: &Up, directories: &[PathBuf; N]) -> [BlockServiceInfo; N] {
    let runtime = runtime();
    let client = runtime.block_on(up.client());
    let reported = until("all disks have reported", TOO_LONG, || {
        let disks = runtime.block_on(client.cluster_map()).unwrap().block_services.clone();
        let disks = disks.into_iter().filter(|disk| disk.capacity_bytes > 0);
        let disks = disks.map(|disk| (PathBuf::from(&disk.path), disk)).collect::<BTreeMap<_, _>>();
        (disks.len() == N).then_some(disks)
    });
    directories.each_ref().map(|directory| reported[directory].clone())
}

fn shared_storage_is_counted_once_without_device_nodes(file_system: FileSystem) {
    let scratch = scratch();
    let folder = scratch.path();
    let first = LoopDrive::mount(file_system, &folder.join("first"), 512 * MIB);
    let same_drive = first.add_volume(&folder.join("same"), 384 * MIB);
    let other_drive = LoopDrive::mount(file_system, &folder.join("other"), 512 * MIB);
    let directories = [(&first, "a"), (&first, "b"), (&same_drive, "a"), (&other_drive, "a")]
        .map(|(volume, name)| volume.make_directory(name));
    let flags = directories.each_ref().map(|directory| disk_flag(directory, "HDD"));
    let up = start_with(eggsctl_without_device_nodes(), &folder.join("data"), &flags);

    let half = first.capacity_bytes() / 2;
    let capacities = [half, half, same_drive.capacity_bytes(), other_drive.capacity_bytes()];
    until(&format!("the capacities are {capacities:?}"), TOO_LONG, || {
        (disks_of(&up, &directories).map(|disk| disk.capacity_bytes) == capacities).then_some(())
    });
    let devices = disks_of(&up, &directories).map(|disk| disk.device);
    assert_eq!(devices.map(|device| device == devices[0]), [true, true, true, false]);
    let df = up.ctl().ok("df").text();
    assert!(df.contains("2 drives"), "{df}");
}

fn a_full_drive_rejects_files_until_a_purge(file_system: FileSystem) {
    let scratch = scratch();
    let folder = scratch.path();
    let drive = LoopDrive::mount(file_system, &folder.join("drive"), 1024 * MIB);
    let flags = [disk_flag(&drive.make_directory("disk"), "HDD")];
    let up = start(&folder.join("data"), &flags);
    let ctl = up.ctl();
    put_tree(&ctl, folder, "files", &[900_000; 20]);
    drive.fill(eggs_blockd_core::admission::reserve(drive.capacity_bytes()) + 6 * MIB);

    let contents = bytes(4 * MIB as usize, 1);
    let put = |number: usize| ctl.run_with(["put", "-", &format!("/{number}")], &contents);
    let rejected = (0..3).map(put).find(|outcome| outcome.code != Some(0)).expect("the drive becomes full");
    assert!(rejected.stderr.contains("space"), "{}", rejected.stderr);
    assert_is_stored(&ctl, folder, "files");

    // Less than half is purged, and each purged file has a neighbour that stays.
    let before = drive.used_bytes();
    let reported = purge(&ctl, folder, "files", (0..20).filter(|number| number % 5 % 2 == 1));
    until("the space is free", TOO_LONG, || {
        (before.saturating_sub(drive.used_bytes()) >= reported / 10 * 8).then_some(())
    });
    until("the cluster knows of the free space", TOO_LONG, || {
        let available_bytes = ctl.ok("df --json").json()["disks"][0]["available_bytes"].as_u64().unwrap();
        (available_bytes >= reported / 10 * 8).then_some(())
    });
    put(3).ok();
    assert!(ctl.ok("cat /3").stdout == contents);
    assert_is_stored(&ctl, folder, "files");
}

/// Starts a cluster that mirrors across two drives. Returns the drives, their disks and the cluster.
fn mirror(file_system: FileSystem, folder: &Path) -> ([LoopDrive; 2], [PathBuf; 2], Up) {
    let drives = ["a", "b"].map(|name| LoopDrive::mount(file_system, &folder.join(name), 512 * MIB));
    let disks = drives.each_ref().map(|drive| drive.make_directory("disk"));
    let up = start(&folder.join("data"), &disks.each_ref().map(|disk| disk_flag(disk, "HDD")));
    (drives, disks, up)
}

fn until_state(ctl: &Ctl, disk: &Path, state: &str) {
    until(state, TOO_LONG, || (listed(ctl, disk)["state"] == state).then_some(()));
}

fn a_drive_that_returns_as_an_older_copy_is_repaired(file_system: FileSystem) {
    let scratch = scratch();
    let folder = scratch.path();
    let (drives, disks, up) = mirror(file_system, folder);
    let ctl = up.ctl();
    put_tree(&ctl, folder, "before", &[20_000, 400_000]);
    copy_disk(&disks[0], &folder.join("copy"));
    put_tree(&ctl, folder, "after", &[20_000, 400_000]);
    up.stop();
    copy_disk(&folder.join("copy"), &disks[0]);
    drives[0].unplug();

    let up = start(&folder.join("data"), &[]);
    let ctl = up.ctl();
    until_state(&ctl, &disks[0], "lost");
    drives[0].plug_in("rw");
    let _ = ctl.run(["status", "--wait"]).code(0);
    drives[1].unplug();
    until_state(&ctl, &disks[1], "lost");
    assert_is_stored(&ctl, folder, "before");
    assert_is_stored(&ctl, folder, "after");
}

/// Since Linux 6.12, ext4 stays mounted for writing after such an error.
#[test]
fn ext4_that_stops_writing_is_reported_and_stays_readable() {
    let scratch = scratch();
    let folder = scratch.path();
    let (drives, disks, up) = mirror(FileSystem::Ext4, folder);
    put_tree(&up.ctl(), folder, "before", &[400_000]);
    let remounted =
        Command::new("mount").args(["-o", "remount,errors=remount-ro"]).arg(drives[0].path()).status();
    assert!(remounted.unwrap().success());
    fs::write(format!("/sys/fs/ext4/{}/trigger_fs_error", drives[0].device_name()), "test").unwrap();

    let assert_is_named = |ctl: &Ctl| {
        until("a finding", TOO_LONG, || {
            let status = ctl.run(["status"]).text();
            (status.contains("read-only") && status.contains(disks[0].to_str().unwrap())).then_some(())
        });
        let _ = ctl.run(["verify", "-r", "/"]).code(0);
    };
    assert_is_named(&up.ctl());
    // Earlier kernels set the mount's read-only flag instead, which does not count as a disk error.
    if !rustix::fs::statvfs(drives[0].path()).unwrap().f_flag.contains(rustix::fs::StatVfsMountFlags::RDONLY)
    {
        let metrics = eggs_tests::get(up.address(), "/metrics").body;
        let mut errors = metrics.lines().filter(|line| line.starts_with("eggs_disk_io_errors_total"));
        assert!(errors.any(|line| !line.ends_with(" 0")), "{metrics}");
    }
    let put =
        || (up.ctl().run_with(["put", "-", "/after"], &bytes(400_000, 1)).code == Some(0)).then_some(());
    until("a write to the other drive", TOO_LONG, put);
    up.stop();
    let up = start(&folder.join("data"), &[]);
    assert_is_named(&up.ctl());
}

/// A mergerfs, which stays mounted until this is dropped.
struct Union {
    at: PathBuf,
    _process: Process,
}

impl Union {
    fn mount(at: PathBuf, branches: [&Path; 2]) -> Union {
        fs::create_dir(&at).unwrap();
        let mut mergerfs = Command::new("mergerfs");
        mergerfs.args(["-f", "-o", "minfreespace=1M"]);
        mergerfs.arg(format!("{}:{}", branches[0].display(), branches[1].display())).arg(&at);
        let union = Union { at, _process: Process::spawn("mergerfs", &mut mergerfs) };
        until("mergerfs is mounted", TOO_LONG, || union.at.join(".mergerfs").exists().then_some(()));
        union
    }
}

impl Drop for Union {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(&self.at).status();
    }
}

#[test]
fn mergerfs_mount_and_its_underlying_disk_count_as_one_drive() {
    let scratch = scratch();
    let folder = scratch.path();
    let drives =
        ["a", "b", "c"].map(|name| LoopDrive::mount(FileSystem::Ext4, &folder.join(name), 256 * MIB));
    let union = Union::mount(folder.join("union"), [drives[0].path(), drives[1].path()]);
    fs::create_dir(union.at.join("merged")).unwrap();
    let directories =
        [union.at.join("merged"), drives[1].make_directory("disk"), drives[2].make_directory("disk")];
    let up =
        start(&folder.join("data"), &directories.each_ref().map(|directory| disk_flag(directory, "HDD")));

    let total_bytes: u64 = drives.iter().map(LoopDrive::capacity_bytes).sum();
    let disks = until("no drive is counted twice", TOO_LONG, || {
        let disks = disks_of(&up, &directories);
        (disks.iter().map(|disk| disk.capacity_bytes).sum::<u64>() <= total_bytes).then_some(disks)
    });
    assert_eq!(disks[0].device, disks[1].device);
    assert_ne!(disks[0].device, disks[2].device);
}
