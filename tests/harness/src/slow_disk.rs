//! Simulates a slow disk with a separate file system that is frozen most of the time. Writers wait in the
//! kernel until it thaws, as they would for an overloaded device, and EggsFS is unaware of the simulation.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};

use rustix::fs::{FallocateFlags, fallocate};
use rustix::ioctl::{Opcode, Setter, ioctl, opcode};

/// A script that freezes and thaws the file system only while the test is alive, so that a killed test does
/// not leave it frozen.
const CYCLE: &str = r#"
while kill -0 "$1" 2>/dev/null; do
    fsfreeze --freeze "$2" && sleep "$3"
    fsfreeze --unfreeze "$2"
    sleep "$4"
done"#;

/// `EXT4_IOC_SHUTDOWN`, and its flag that skips flushing both the data and the journal.
const SHUTDOWN: Opcode = opcode::read::<u32>(b'X', 125);
const NO_LOG_FLUSH: u32 = 2;

/// Number of disks created by this process.
static DISKS: AtomicU32 = AtomicU32::new(0);

/// A file system that can be slowed down. It stays mounted until it is dropped.
#[derive(Debug)]
pub struct SlowDisk {
    image: PathBuf,
    at: PathBuf,
    cycle: Option<Child>,
}

impl SlowDisk {
    /// Mounts a file system of at most `bytes` at `at`. It is initially as fast as memory, and reserves no
    /// space for root.
    ///
    /// # Panics
    /// Without root, a loop device or enough free space.
    pub fn mount(at: &Path, bytes: u64) -> SlowDisk {
        let memory = Path::new("/dev/shm");
        let folder = if memory.is_dir() { memory.to_owned() } else { std::env::temp_dir() };
        let number = DISKS.fetch_add(1, Ordering::Relaxed);
        let image = folder.join(format!("eggs-slow-disk-{}-{number}", std::process::id()));
        std::fs::File::create(&image).and_then(|file| file.set_len(bytes)).expect("an image");
        std::fs::create_dir_all(at).expect("a folder");
        let disk = SlowDisk { image, at: at.to_owned(), cycle: None };
        must_succeed(
            Command::new("mkfs.ext4").args(["-q", "-F", "-m", "0", "-E", "nodiscard"]).arg(&disk.image),
        );
        must_succeed(Command::new("mount").args(["-o", "loop"]).arg(&disk.image).arg(at));
        must_succeed(Command::new("fsfreeze").arg("--freeze").arg(at));
        must_succeed(Command::new("fsfreeze").arg("--unfreeze").arg(at));
        disk
    }

    /// The reads, writes and flushes that have reached its device.
    ///
    /// # Panics
    /// When it is not mounted any more.
    pub fn requests(&self) -> [u64; 3] {
        let device = std::fs::metadata(&self.at).expect("its root").dev();
        let path = format!("/sys/dev/block/{}:{}/stat", rustix::fs::major(device), rustix::fs::minor(device));
        let text = std::fs::read_to_string(path).expect("its counts");
        let counts: Vec<u64> = text.split_whitespace().map(|count| count.parse().expect("a count")).collect();
        // The kernel counts a flush as a write, too.
        [counts[0], counts[4].saturating_sub(counts[15]), counts[15]]
    }

    /// The bytes that are free.
    ///
    /// # Panics
    /// When it is not mounted any more.
    pub fn free(&self) -> u64 {
        eggs_daemon::directory::free_and_capacity(&self.at).expect("free space").0
    }

    /// Creates a file in the root directory that leaves at most `left` bytes free. This takes no time and no
    /// memory.
    ///
    /// # Panics
    /// If the file cannot be created.
    pub fn fill(&self, name: &str, left: u64) {
        let file = std::fs::File::create(self.at.join(name)).expect("a filler");
        // Ignore a failure, because other processes allocate and free space concurrently.
        let _ = fallocate(&file, FallocateFlags::empty(), 0, self.free().saturating_sub(left));
    }

    /// Starts alternating between being frozen for `frozen` seconds and working for `thawed` seconds.
    ///
    /// # Panics
    /// If the shell cannot be started.
    pub fn slow_down(&mut self, frozen: &str, thawed: &str) {
        let parent = std::process::id().to_string();
        let mut shell = Command::new("sh");
        shell.args(["-c", CYCLE, "sh", &parent]).arg(&self.at).args([frozen, thawed]);
        shell.stdin(Stdio::null()).stderr(Stdio::null());
        self.cycle = Some(shell.spawn().expect("a shell"));
    }

    /// Makes the device fail every request. The page cache still accepts writes for a while.
    ///
    /// # Panics
    /// If the device cannot be changed.
    pub fn kill(&self) {
        let script = r#"truncate -s 0 "$1" && losetup --set-capacity "$(findmnt -no SOURCE -M "$2")""#;
        must_succeed(Command::new("sh").args(["-c", script, "sh"]).arg(&self.image).arg(&self.at));
    }

    /// Simulates a power cut: discards everything that has not reached the device, and mounts what is left.
    /// All programs that use the disk must have exited.
    ///
    /// # Panics
    /// If it is no longer mounted, or cannot be mounted again.
    pub fn cut_power(&self) {
        let root = std::fs::File::open(&self.at).expect("its root");
        let above = std::fs::metadata(self.at.join("..")).expect("the folder above");
        assert_ne!(
            root.metadata().expect("its root").dev(),
            above.dev(),
            "only this file system may be shut down"
        );
        // SAFETY: this request reads one `u32`, and writes nothing.
        unsafe { ioctl(&root, Setter::<SHUTDOWN, u32>::new(NO_LOG_FLUSH)) }.expect("a shutdown");
        drop(root);
        // A mount namespace of another test may keep the dead file system, and with it the image. So a copy
        // is mounted.
        let script = r#"umount -l "$2" && cp --sparse=always "$1" "$1.cut" && mv "$1.cut" "$1" && mount -o loop "$1" "$2""#;
        must_succeed(Command::new("sh").args(["-c", script, "sh"]).arg(&self.image).arg(&self.at));
    }

    /// Stops the slowdown, making the disk as fast as memory again.
    pub fn speed_up(&mut self) {
        let Some(mut cycle) = self.cycle.take() else { return };
        let _ = cycle.kill();
        let _ = cycle.wait();
        // Thaw twice, because a freeze that was in progress when the script was killed may still take effect.
        for _ in 0..2 {
            let _ = Command::new("fsfreeze").arg("--unfreeze").arg(&self.at).stderr(Stdio::null()).status();
            std::thread::sleep(std::time::Duration::from_millis(50));
        }
    }
}

impl Drop for SlowDisk {
    fn drop(&mut self) {
        self.speed_up();
        let _ = Command::new("umount").arg("-l").arg(&self.at).stderr(Stdio::null()).status();
        let _ = std::fs::remove_file(&self.image);
    }
}

pub(crate) fn must_succeed(command: &mut Command) {
    drop(crate::run(command, b"", crate::TOO_LONG).code(0));
}
