//! Tests that `healthy` remains accurate after everyday hardware events (ADR 0090).

use std::fs;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use eggs_tests::{Ctl, TOO_LONG, Up, bytes, files_below, flip_block, run, scratch, stored_blocks, until};
use serde_json::Value;

use super::{Drive, Files, LARGE_BYTES, can_lose, layout, start, take_away, until_finding};

/// Flags that shorten the janitor's timeouts and intervals to seconds.
pub(super) const EAGER: [&str; 2] = ["--lost-after=1s", "--garbage-interval=1s"];

fn start_on<const N: usize>(folder: &Path, drives: &[Drive; N]) -> (Up, Ctl) {
    let flags = drives.iter().map(|drive| drive.flag("0")).chain(EAGER.map(str::to_owned));
    start(&folder.join("data"), &flags.collect::<Vec<_>>())
}

fn mount_drives<const N: usize>(folder: &Path, mib: [u64; N]) -> [Drive; N] {
    std::array::from_fn(|number| Drive::mount(folder.join(number.to_string()), mib[number]))
}

fn disk_of(drive: &Drive) -> PathBuf {
    drive.0.join("0")
}

pub(crate) fn listed(ctl: &Ctl, disk: &Path) -> Value {
    let disks = ctl.ok("disk ls --json").json();
    disks.as_array().unwrap().iter().find(|listed| listed["path"] == disk.to_str().unwrap()).unwrap().clone()
}

/// Makes `to` an exact copy of the directory `from`, which may be in use.
pub(crate) fn copy_disk(from: &Path, to: &Path) {
    let mut rsync = Command::new("rsync");
    let copied = run(rsync.args(["-a", "--checksum", "--delete"]).arg(from.join("")).arg(to), b"", TOO_LONG);
    // Exit code 24 means that a file vanished during the copy.
    assert!(matches!(copied.code, Some(0 | 24)), "{}", copied.stderr);
}

#[test]
fn drives_that_return_are_used_again_and_lose_no_space() {
    let folder = scratch();
    let drives = mount_drives(folder.path(), [256; 3]);
    let mut files = Files::default();
    let (up, ctl) = start_on(folder.path(), &drives);
    assert_eq!(files.add_two(&ctl), "2+1");

    let away = take_away(&ctl, &drives[..2]);
    until("the janitor's decision", TOO_LONG, || {
        listed(&ctl, &disk_of(&drives[0]))["repair"]
            .as_str()?
            .contains("nothing can be rebuilt")
            .then_some(())
    });
    let advice = ctl.run(["doctor"]).code(1).text();
    assert!(advice.contains("used again automatically") && !advice.contains("disk replace"), "{advice}");
    drop(away);
    assert_eq!((can_lose(&ctl, "devices"), layout(&ctl, "/0")), (1, "2+1".to_owned()));

    let old_blocks =
        stored_blocks(&disk_of(&drives[0])).into_iter().map(|block| block.id).collect::<Vec<_>>();
    let away = take_away(&ctl, &drives[..1]);
    files.until_all_are(&ctl, "mirror2");
    assert_eq!(can_lose(&ctl, "devices"), 1);
    assert!(listed(&ctl, &disk_of(&drives[0]))["flags"].to_string().contains("WRITTEN_OFF"));
    up.stop();
    let (_up, ctl) = start(&folder.path().join("data"), &EAGER.map(str::to_owned));
    drop(away);
    files.until_all_are(&ctl, "2+1");
    until("the end of the scrub", TOO_LONG, || {
        listed(&ctl, &disk_of(&drives[0]))["scrub"].is_null().then_some(())
    });
    until("the erasure of the blocks that were rebuilt elsewhere", TOO_LONG, || {
        // The small file may never have had a block there.
        stored_blocks(&disk_of(&drives[0])).iter().all(|block| !old_blocks.contains(&block.id)).then_some(())
    });
    assert_eq!(can_lose(&ctl, "devices"), 1);
    ctl.ok("verify -r /");
    files.read(&ctl);
}

#[test]
fn drive_rolled_back_to_an_older_copy_adds_no_redundancy_until_repaired() {
    let folder = scratch();
    let drives = mount_drives(folder.path(), [256; 3]);
    let mut files = Files::default();
    let (up, ctl) = start_on(folder.path(), &drives);
    files.add_two(&ctl);
    let copy = folder.path().join("copy");
    copy_disk(&disk_of(&drives[0]), &copy);
    files.add_two(&ctl);
    up.stop();
    copy_disk(&copy, &disk_of(&drives[0]));

    let (up, ctl) = start(&folder.path().join("data"), &["--no-janitor".to_owned()]);
    until_finding(&ctl, "disk_unverified");
    let counted = || ctl.run(["status", "--json"]).json()["can_lose"]["devices"].as_u64();
    assert_eq!(until("the counts", TOO_LONG, counted), 0);
    up.kill();

    let (_up, ctl) = start_on(folder.path(), &drives);
    assert_eq!(can_lose(&ctl, "devices"), 1);
    let _away = take_away(&ctl, &drives[1..2]);
    files.read(&ctl);
}

#[test]
fn a_drive_with_missing_or_shortened_segments_is_checked_without_a_command() {
    let folder = scratch();
    let drives = mount_drives(folder.path(), [256; 3]);
    let mut files = Files::default();
    let (mut up, ctl) = start_on(folder.path(), &drives);
    files.add_two(&ctl);
    let remove: fn(&Path) = |segment| fs::remove_file(segment).unwrap();
    let shorten: fn(&Path) =
        |segment| fs::File::options().write(true).open(segment).unwrap().set_len(4096).unwrap();
    for damage in [remove, shorten] {
        up.stop();
        files_below(&disk_of(&drives[0]).join("segments")).iter().for_each(|segment| damage(segment));
        let (unrepaired, ctl) = start(&folder.path().join("data"), &["--no-janitor".to_owned()]);
        until_finding(&ctl, "disk_unverified");
        unrepaired.kill();

        let ctl;
        (up, ctl) = start_on(folder.path(), &drives);
        assert_eq!(can_lose(&ctl, "devices"), 1);
        ctl.ok("verify -r /");
    }
}

#[test]
fn drive_without_free_inodes_is_reported_as_full() {
    let folder = scratch();
    let drives = mount_drives(folder.path(), [256; 2]);
    let (_up, ctl) = start_on(folder.path(), &drives);
    let remounted = Command::new("mount").args(["-o", "remount,nr_inodes=64"]).arg(&drives[0].0).status();
    assert!(remounted.unwrap().success());
    let other = drives[0].0.join("other");
    fs::create_dir(&other).unwrap();
    let mut names = 0..;
    until("status names the drive", TOO_LONG, || {
        while fs::write(other.join(names.next().unwrap().to_string()), "").is_ok() {}
        let named = format!("all inodes of host-1:{}", disk_of(&drives[0]).display());
        ctl.run(["status"]).text().contains(&named).then_some(())
    });
    fs::remove_dir_all(other).unwrap();
    drop(ctl.run(["status", "--wait"]).code(0));
}

#[test]
fn oversized_drain_asks_for_confirmation_and_doctor_reports_actual_layout() {
    let folder = scratch();
    let drives = mount_drives(folder.path(), [64; 3]);
    let (_up, ctl) = start_on(folder.path(), &drives);
    let free_bytes = || ctl.ok("df --json").json()["can_store"]["bytes"].as_u64().unwrap();
    let capacity = free_bytes();
    for number in 0..capacity * 2 / 3 / LARGE_BYTES as u64 {
        ctl.run_with(["put", "-", &format!("/{number}")], &bytes(LARGE_BYTES, number)).ok();
    }
    until("the drives report their use", TOO_LONG, || (free_bytes() < capacity * 2 / 5).then_some(()));
    let disk = disk_of(&drives[0]);
    let asked = ctl.at_terminal(&format!("disk drain {}", disk.display()), 0, "n\n").code(1).text();
    assert!(asked.contains("do not fit on the other drives"), "{asked}");
    let asked = ctl.at_terminal("disk set-losses 3", 0, "n\n").code(1).text();
    assert!(asked.contains("would not fit"), "{asked}");
    assert!(asked.contains("too few drives to survive 3 losses"), "{asked}");

    let _away = take_away(&ctl, &drives[..1]);
    until("doctor names the layout", TOO_LONG, || {
        let written = ctl.run(["doctor", "--write", "--json"]).json()["written"].to_string();
        (written.contains("mirror2 on") && !written.contains("2+1")).then_some(())
    });
}

#[test]
fn data_loss_found_by_scrub_is_reported_until_purged() {
    let folder = scratch();
    let drives = mount_drives(folder.path(), [256]);
    let disk = disk_of(&drives[0]);
    let (up, ctl) = start_on(folder.path(), &drives);
    ctl.run_with(["put", "-", "/f"], &bytes(LARGE_BYTES, 1)).ok();
    flip_block(&stored_blocks(&disk)[0]);
    let scrubbed = ctl.run(["scrub", "--wait", disk.to_str().unwrap()]).code(0).text();
    assert!(scrubbed.contains("all blocks are checked") && scrubbed.contains("1 bad block"), "{scrubbed}");
    until("the verdict", TOO_LONG, || {
        let status = ctl.run(["status", "--json"]).json()["reasons"].to_string();
        (status.contains("data_lost") && !status.contains("bad_blocks")).then_some(())
    });
    up.kill();

    let (up, ctl) = start(&folder.path().join("data"), &["--no-janitor".to_owned()]);
    assert!(ctl.run(["status", "--json"]).json()["reasons"].to_string().contains("data_lost"));
    let advice = ctl.run(["doctor"]).code(1).text();
    assert!(advice.contains("eggsctl purge") && !advice.contains("bring back"), "{advice}");
    up.stop();

    let (_up, ctl) = start_on(folder.path(), &drives);
    ctl.run_with(["put", "-", "/f"], &bytes(LARGE_BYTES, 1)).ok();
    let _ = ctl.run(["purge", "--yes", "/f"]).code(0);
    let _ = ctl.run(["status", "--wait"]).code(0);
}

#[test]
fn small_drive_adds_space_and_unsafe_commands_ask_for_confirmation() {
    let folder = scratch();
    let [a, b, c, small] = mount_drives(folder.path(), [128, 128, 128, 16]);
    let drives = [a, b, c];
    let mut files = Files::default();
    let (up, ctl) = start_on(folder.path(), &drives);
    files.add_two(&ctl);
    let free_bytes = |ctl: &Ctl| ctl.ok("df --json").json()["can_store"]["bytes"].as_u64().unwrap();
    can_lose(&ctl, "devices");
    let before = free_bytes(&ctl);
    up.stop();
    let (_up, ctl) = start(&folder.path().join("data"), &[small.flag("0")]);
    assert_eq!(can_lose(&ctl, "devices"), 1);
    assert!(free_bytes(&ctl) > before);
    let offer = ctl.run(["doctor"]).text();
    assert!(offer.contains("loss of 2 drives: the free space would fall from"), "{offer}");

    let paths =
        [&drives[0], &drives[1], &drives[2], &small].map(|drive| disk_of(drive).display().to_string());
    ctl.refused(&format!("disk drain --yes {}", paths.join(" ")), &["stop all writes"]);
    let too_wide = ctl.at_terminal("policy set / span=10+4", 0, "n\n").code(1).text();
    assert!(too_wide.contains("needs 14") && too_wide.contains("Go on?"), "{too_wide}");
    assert!(!ctl.at_terminal("policy set / stripe=1M", 0, "").code(0).text().contains("Go on?"));
    ctl.ok("mkdir /scratch /scratch/kept");
    ctl.ok("policy set /scratch span=mirror1");
    ctl.ok("policy set /scratch/kept span=mirror2");
    let drain = format!("disk drain {}", paths[1..].join(" "));
    for (command, answer, code) in [
        (&drain[..], "n\n", 1),
        ("disk set-losses 0", "\n", 1),
        ("policy set / span=1M:mirror1,64M:2+1", "n\n", 1),
        ("policy unset /scratch/kept span", "n\n", 1),
        (&drain, "y\n", 0),
    ] {
        assert_eq!(can_lose(&ctl, "devices"), 1);
        let asked = ctl.at_terminal(command, 0, answer).code(code).text();
        assert!(asked.contains("only one copy") && asked.contains("Go on?"), "{asked}");
    }
    files.until_all_are(&ctl, "mirror1");
}

#[test]
fn drain_waits_for_an_upload_whose_stripes_need_more_drives_than_would_remain() {
    let folder = scratch();
    let drives = mount_drives(folder.path(), [384; 3]);
    let (_up, ctl) = start_on(folder.path(), &drives);
    // This is more than one span, so the first span is stored while the upload still waits for input.
    let contents = bytes(70 << 20, 1);
    let mut put = ctl.command(["put", "-", "/upload"]).stdin(Stdio::piped()).spawn().unwrap();
    let mut input = put.stdin.take().unwrap();
    input.write_all(&contents).unwrap();
    let disk = disk_of(&drives[0]);
    until("the first span", TOO_LONG, || (listed(&ctl, &disk)["blocks"].as_u64() > Some(0)).then_some(()));
    ctl.ok(&format!("disk drain --yes {}", disk.display()));
    until("status names the upload", TOO_LONG, || {
        ctl.run(["status"]).text().contains("the file is unfinished").then_some(())
    });

    drop(input);
    assert!(put.wait().unwrap().success());
    assert_eq!(can_lose(&ctl, "devices"), 1);
    let _away = take_away(&ctl, &drives[..2]);
    assert!(ctl.run(["cat", "/upload"]).code(0).stdout == contents);
}

/// The rate limit makes repairs wait between their choice of blocks and the shard's choice of disks.
#[test]
fn drain_finishes_if_a_lost_drive_returns_during_a_repair() {
    let folder = scratch();
    let drives = mount_drives(folder.path(), [256; 4]);
    let mut flags = drives.iter().map(|drive| drive.flag("0")).collect::<Vec<_>>();
    flags.extend(EAGER.into_iter().chain(["--repair-rate=1"]).map(str::to_owned));
    let (_up, ctl) = start(&folder.path().join("data"), &flags);
    let mut files = Files::default();
    for _ in 0..8 {
        assert_eq!(files.add_two(&ctl), "2+2");
    }
    // The files must keep their parity, so they cannot be stored on the two drives that will remain.
    ctl.ok("quota set / --min-parity 2");
    let drained = disk_of(&drives[1]);
    ctl.ok(&format!("disk drain --yes {}", drained.display()));
    let away = take_away(&ctl, &drives[..1]);
    until("a round of repairs has failed, unless the drain has finished first", TOO_LONG, || {
        let has_failed = ctl.run(["status"]).text().contains("to be retried");
        (has_failed || listed(&ctl, &drained)["blocks"] == 0).then_some(())
    });

    drop(away);
    files.until_all_are(&ctl, "mirror3");
    files.read(&ctl);
}
