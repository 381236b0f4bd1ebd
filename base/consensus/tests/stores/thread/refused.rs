//! Tests that an operation rejected by the OS is not treated as damage. Starting on a read-only disk, or with
//! too few file descriptors, fails with an error and leaves the state in place. On a full disk, a store uses
//! the space of its ballast, and then the space of its state. A state that cannot be read is rebuilt.

use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

use bytes::Bytes;
use eggs_consensus::{ConsensusError, GroupId, spawn};
use eggs_proto::SessionId;
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::{crash, machine_of, options, row, start, write};

const GROUPS: [u16; 3] = [0, 3, 255];
/// The environment variable that passes the directory to the child process, which has a low open file limit.
const DIRECTORY: &str = "EGGS_TEST_DIRECTORY";

/// A small tmpfs that is unmounted when this value is dropped.
struct Disk(PathBuf);

impl Disk {
    fn mount(at: &Path) -> Disk {
        Disk::with_size(at, "size=64m")
    }

    fn with_size(at: &Path, size: &str) -> Disk {
        let mounted = Command::new("mount").args(["-t", "tmpfs", "-o", size, "tmpfs"]).arg(at).status();
        assert!(mounted.unwrap().success(), "cannot mount a tmpfs");
        Disk(at.to_owned())
    }

    fn remount(&self, options: &str) {
        let option = format!("remount,{options}");
        // Retry, because the previous run's threads may keep a file open for a moment.
        while !Command::new("mount").args(["-o", &option]).arg(&self.0).status().unwrap().success() {
            std::thread::yield_now();
        }
    }

    /// Fills the disk until at most `bytes` are free.
    fn fill_leaving(&self, bytes: u64) {
        let mut filler = File::options().create(true).append(true).open(self.filler()).unwrap();
        let full = loop {
            if let Err(error) = filler.write_all(&[1; 4096]) {
                break error;
            }
        };
        assert_eq!(full.kind(), ErrorKind::StorageFull);
        let length = filler.metadata().unwrap().len();
        filler.set_len(length.saturating_sub(bytes)).unwrap();
    }

    fn filler(&self) -> PathBuf {
        self.0.join("filler")
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(&self.0).status();
    }
}

/// Writes to some groups and simulates a crash. Returns the inode of the state, so that the caller can later
/// check whether the state was rebuilt.
async fn populate_and_crash(directory: &Path) -> u64 {
    fs::create_dir_all(directory).unwrap();
    let (handle, runner) = start(directory).await;
    for group in GROUPS {
        write(&handle, group, 1, b"a").await;
    }
    crash(runner, directory);
    inode(directory)
}

fn inode(directory: &Path) -> u64 {
    fs::metadata(directory.join("state/0")).unwrap().ino()
}

#[track_caller]
fn assert_refused(error: &ConsensusError, directory: &Path, why: &str) {
    let text = error.to_string();
    assert!(matches!(error, ConsensusError::Storage(_)), "{error:?}");
    assert!(text.contains(directory.to_str().unwrap()) && text.contains(why), "{text}");
    assert!(!text.contains('\n'), "{text}");
}

async fn assert_as_before(directory: &Path, state: u64) {
    let (handle, runner) = start(directory).await;
    for group in GROUPS {
        assert_eq!(row(&handle, group).await, "a");
    }
    runner.stop();
    assert_eq!(inode(directory), state, "the state was made again");
    assert!(!directory.join("state.damaged").exists());
}

#[tokio::test]
async fn full_disk_is_not_treated_as_damage() {
    let folder = tempfile::tempdir().unwrap();
    // On a disk of this size, the ballast is large enough for a new segment in each sled database and for the
    // log's preallocation.
    let disk = Disk::with_size(folder.path(), "size=256m");
    let directory = folder.path().join("store");
    let state = populate_and_crash(&directory).await;
    let ballast = fs::metadata(directory.join("ballast")).unwrap();
    assert!(ballast.len() == 0 && ballast.blocks() > 0, "a copy would contain the ballast: {ballast:?}");
    disk.fill_leaving(0);
    assert_as_before(&directory, state).await;
    assert!(!directory.join("ballast").exists());
    // The store now has no ballast, like a store created by an earlier version.
    for kib in [0, 4, 8, 16, 32, 64, 128, 256, 512, 1024, 2048] {
        disk.fill_leaving(kib << 10);
        match spawn(&options(&directory), machine_of, |_| {}) {
            Ok((_, runner)) => runner.stop(),
            Err(error) => assert_refused(&error, &directory, "nothing is lost: free some space"),
        }
        fs::remove_file(disk.filler()).unwrap();
    }
    let (handle, runner) = start(&directory).await;
    for group in GROUPS {
        assert_eq!(row(&handle, group).await, "a");
    }
    runner.stop();
    assert!(directory.join("ballast").exists() && !directory.join("state.damaged").exists());
}

/// Another program uses up all free space, and then also the space released by the ballast (CS-8, CS-9).
#[tokio::test]
async fn state_is_rebuilt_to_free_space_for_the_log() {
    let folder = tempfile::tempdir().unwrap();
    let disk = Disk::mount(folder.path());
    for snapshot_is in ["whole", "damaged", "gone"] {
        let is_snapshot_damaged = snapshot_is != "whole";
        let directory = folder.path().join(format!("store-{snapshot_is}"));
        fs::create_dir(&directory).unwrap();
        let (handle, runner) = start(&directory).await;
        write(&handle, GROUPS[0], 1, b"a").await;
        handle.snapshot(GroupId(GROUPS[0])).unwrap();
        let snapshot = directory.join("snapshots/00000.snap");
        while !snapshot.exists() {
            tokio::task::yield_now().await;
        }
        if snapshot_is == "gone" {
            // Wait until the log has been truncated, and then append an entry after the snapshot.
            while !handle.status().await.iter().any(|status| status.snapshot_index > 0) {}
            write(&handle, GROUPS[0], 2, b"b").await;
            fs::remove_file(&snapshot).unwrap();
        } else if is_snapshot_damaged {
            File::options().write(true).open(&snapshot).unwrap().write_all_at(b"?", 30).unwrap();
        }
        // This file simulates pages that sled no longer needs.
        let unneeded = directory.join("state/unneeded");
        fs::write(&unneeded, vec![1; 20 << 20]).unwrap();
        disk.fill_leaving(0);
        while directory.join("ballast").exists() {
            handle.status().await;
        }
        assert!(handle.is_almost_full());
        disk.fill_leaving(0);
        // Write more than the log has preallocated.
        let mut command = vec![0; 3 << 20];
        ChaCha8Rng::seed_from_u64(1).fill_bytes(&mut command);
        let written = loop {
            let command = Bytes::from(command.clone());
            match handle.write(GroupId(GROUPS[1]), SessionId(7), 1, move |_, _| Ok(command)).await {
                Err(ConsensusError::NotLeader { .. }) => {}
                written => break written,
            }
        };
        assert_eq!(
            (written.is_err(), unneeded.exists()),
            (is_snapshot_damaged, is_snapshot_damaged),
            "{written:?}"
        );
        if !is_snapshot_damaged {
            assert_eq!(row(&handle, GROUPS[0]).await, "a");
        }
        runner.stop();
        fs::remove_file(disk.filler()).unwrap();
        fs::remove_dir_all(directory).unwrap();
    }
}

/// The damaged state is removed to free space for its replacement.
#[tokio::test]
async fn damaged_state_is_removed_when_space_is_short() {
    let folder = tempfile::tempdir().unwrap();
    let _disk = Disk::mount(folder.path());
    let directory = folder.path().join("store");
    for (bytes, kept) in [(1 << 20, true), (30 << 20, false)] {
        populate_and_crash(&directory).await;
        fs::write(directory.join("state/0/sled/conf"), vec![0xa5; bytes]).unwrap();
        let (handle, runner) = start(&directory).await;
        assert!(row(&handle, GROUPS[0]).await.starts_with(b"a"));
        assert_eq!(directory.join("state.damaged").exists(), kept, "{bytes} bytes");
        runner.stop();
    }
}

#[tokio::test]
async fn read_only_disk_is_not_treated_as_damage() {
    let folder = tempfile::tempdir().unwrap();
    let disk = Disk::mount(folder.path());
    let directory = folder.path().join("store");
    let state = populate_and_crash(&directory).await;
    disk.remount("ro");
    let error = spawn(&options(&directory), machine_of, |_| {}).unwrap_err();
    println!("{error}");
    assert_refused(&error, &directory, "Read-only file system");
    disk.remount("rw");
    assert_as_before(&directory, state).await;
}

/// Opens the store and stops it again, or prints why it cannot be opened.
#[tokio::test]
#[ignore = "runs in the process that may open few files"]
async fn open() {
    let Ok(directory) = std::env::var(DIRECTORY) else { return };
    println!("opening");
    match spawn(&options(Path::new(&directory)), machine_of, |_| {}) {
        Ok((_, runner)) => runner.stop(),
        Err(error) => println!("refused: {error}"),
    }
}

#[tokio::test]
async fn too_many_open_files_is_not_treated_as_damage() {
    let folder = tempfile::tempdir().unwrap();
    let directory = folder.path().join("store");
    let state = populate_and_crash(&directory).await;
    let mut refused = 0;
    let mut opened = 0;
    for limit in (8..64).step_by(2) {
        let output = Command::new("sh")
            .args(["-c", &format!("ulimit -n {limit}; exec \"$0\" \"$@\"")])
            .arg(std::env::current_exe().unwrap())
            .args(["thread::refused::open", "--exact", "--ignored", "--nocapture"])
            .env(DIRECTORY, &directory)
            .output()
            .unwrap();
        let said = String::from_utf8_lossy(&output.stdout);
        if let Some((_, why)) = said.split_once("refused: ") {
            let why = why.lines().next().unwrap();
            println!("{limit} descriptors: {why}");
            assert!(why.contains(directory.to_str().unwrap()), "{why}");
            refused += 1;
        } else if said.contains("opening") && output.status.success() {
            opened += 1;
        }
        assert_eq!(inode(&directory), state, "{limit} descriptors: the state was put aside");
    }
    assert!(refused > 0 && opened > 0, "{refused} refused, {opened} opened");
    assert_as_before(&directory, state).await;
}

/// Simulates a bad disk block under the state, while the log is intact.
#[tokio::test]
async fn unreadable_state_is_rebuilt() {
    let directory = tempfile::tempdir().unwrap();
    let before = populate_and_crash(directory.path()).await;
    // Opening a pseudo-terminal that is still locked fails with an I/O error.
    let terminal = File::options().read(true).write(true).open("/dev/ptmx").unwrap();
    let info = fs::read_to_string(format!("/proc/self/fdinfo/{}", terminal.as_raw_fd())).unwrap();
    let number = info.lines().find_map(|line| line.strip_prefix("tty-index:")).unwrap().trim();
    let db = directory.path().join("state/0/sled/db");
    fs::remove_file(&db).unwrap();
    symlink(format!("/dev/pts/{number}"), &db).unwrap();
    assert_eq!(File::open(&db).unwrap_err().raw_os_error(), Some(rustix::io::Errno::IO.raw_os_error()));

    let (handle, runner) = start(directory.path()).await;
    for group in GROUPS {
        assert_eq!(row(&handle, group).await, "a");
    }
    runner.stop();
    assert_ne!(inode(directory.path()), before);
    assert!(directory.path().join("state.damaged").exists());
}
