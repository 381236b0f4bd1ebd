//! Drives with real file systems, on loop devices. They need root.
//!
//! The cluster follows a loop device to the device of its image. So each drive keeps its images in a tmpfs of
//! its own, and counts as separate hardware.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;

use rustix::fs::{FallocateFlags, fallocate};

use crate::slow_disk::must_succeed;

/// The file systems that are supported for drives.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FileSystem {
    Ext4,
    Xfs,
    Btrfs,
}

impl FileSystem {
    fn mkfs(self) -> Command {
        let (program, options): (&str, &[&str]) = match self {
            FileSystem::Ext4 => ("mkfs.ext4", &["-q", "-F", "-m", "0", "-b", "4096"]),
            FileSystem::Xfs => ("mkfs.xfs", &["-q"]),
            FileSystem::Btrfs => ("mkfs.btrfs", &["-q"]),
        };
        let mut command = Command::new(program);
        command.args(options);
        command
    }
}

/// A tmpfs for the images of one drive.
#[derive(Debug)]
struct Medium(tempfile::TempDir);

impl Drop for Medium {
    fn drop(&mut self) {
        unmount(self.0.path());
    }
}

/// A file system that stays mounted until this is dropped.
#[derive(Debug)]
pub struct LoopDrive {
    file_system: FileSystem,
    at: PathBuf,
    image: tempfile::NamedTempFile,
    medium: Arc<Medium>,
}

impl LoopDrive {
    /// Mounts a new drive at `at`. Its image is sparse. XFS needs at least 300 MiB.
    ///
    /// # Panics
    /// Without root, a loop device or the file system's mkfs.
    pub fn mount(file_system: FileSystem, at: &Path, bytes: u64) -> LoopDrive {
        let medium = Medium(crate::scratch());
        must_succeed(Command::new("mount").args(["-t", "tmpfs", "tmpfs"]).arg(medium.0.path()));
        LoopDrive::format(file_system, at, bytes, Arc::new(medium))
    }

    /// Mounts another file system that is on the same drive, like a second partition.
    ///
    /// # Panics
    /// As [`LoopDrive::mount`].
    pub fn add_volume(&self, at: &Path, bytes: u64) -> LoopDrive {
        LoopDrive::format(self.file_system, at, bytes, Arc::clone(&self.medium))
    }

    fn format(file_system: FileSystem, at: &Path, bytes: u64, medium: Arc<Medium>) -> LoopDrive {
        let image = tempfile::NamedTempFile::new_in(medium.0.path()).expect("an image");
        image.as_file().set_len(bytes).expect("the image's size");
        must_succeed(file_system.mkfs().arg(image.path()));
        fs::create_dir_all(at).expect("a mount point");
        let drive = LoopDrive { file_system, at: at.to_owned(), image, medium };
        drive.plug_in("rw");
        drive
    }

    /// The mount point.
    pub fn path(&self) -> &Path {
        &self.at
    }

    /// The kernel's name of the loop device, such as `loop3`.
    ///
    /// # Panics
    /// When the drive is not mounted.
    pub fn device_name(&self) -> String {
        let mut findmnt = Command::new("findmnt");
        findmnt.args(["--noheadings", "--output", "SOURCE", "--mountpoint"]).arg(&self.at);
        let source = crate::run(&mut findmnt, b"", crate::TOO_LONG).code(0).text();
        source.trim().trim_start_matches("/dev/").to_owned()
    }

    /// Makes a directory for a disk, and returns its path. On btrfs it is a subvolume, which has its own
    /// device number.
    ///
    /// # Panics
    /// When it cannot be made.
    pub fn make_directory(&self, name: &str) -> PathBuf {
        let path = self.at.join(name);
        match self.file_system {
            FileSystem::Btrfs => must_succeed(Command::new("btrfs").args(["subvolume", "create"]).arg(&path)),
            FileSystem::Ext4 | FileSystem::Xfs => fs::create_dir(&path).expect("a directory"),
        }
        path
    }

    /// Unmounts the drive, keeping its contents.
    pub fn unplug(&self) {
        unmount(&self.at);
    }

    /// Mounts an unplugged drive with these options, such as `rw` or `errors=remount-ro`.
    ///
    /// # Panics
    /// When it cannot be mounted.
    pub fn plug_in(&self, options: &str) {
        let options = format!("loop,{options}");
        must_succeed(Command::new("mount").args(["-o", &options]).arg(self.image.path()).arg(&self.at));
    }

    /// The size of the file system.
    pub fn capacity_bytes(&self) -> u64 {
        let space = self.space();
        space.f_blocks * space.f_frsize
    }

    /// The bytes that are in use, as the system's `df` shows them.
    pub fn used_bytes(&self) -> u64 {
        let space = self.space();
        (space.f_blocks - space.f_bfree) * space.f_frsize
    }

    /// Adds a file that leaves about `left` bytes free. The file takes no memory.
    ///
    /// # Panics
    /// When the file cannot be made.
    pub fn fill(&self, left: u64) {
        let space = self.space();
        let file = fs::File::create(self.at.join("filler")).expect("a filler");
        let bytes = space.f_bavail * space.f_frsize - left;
        fallocate(&file, FallocateFlags::empty(), 0, bytes).expect("space for the filler");
    }

    /// Syncs first, because btrfs counts freed space only after a commit.
    fn space(&self) -> rustix::fs::StatVfs {
        let root = fs::File::open(&self.at).expect("the drive's root");
        let above = fs::metadata(self.at.join("..")).expect("the directory above");
        assert_ne!(root.metadata().expect("the drive's root").dev(), above.dev(), "the drive is unplugged");
        rustix::fs::syncfs(&root).expect("a sync");
        rustix::fs::fstatvfs(&root).expect("the drive's space")
    }
}

impl Drop for LoopDrive {
    fn drop(&mut self) {
        self.unplug();
    }
}

fn unmount(at: &Path) {
    let _ = Command::new("umount").arg("--lazy").arg(at).stderr(Stdio::null()).status();
}
