//! A disk that is slow: a file system of its own that is frozen most of the time. What writes to it waits in
//! the kernel until it thaws, as for a device that does not keep up; nothing of ours knows.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};

use rustix::fs::{FallocateFlags, fallocate};
use rustix::ioctl::{Opcode, Setter, ioctl, opcode};

/// Freezes and thaws for as long as the test lives: a killed test must not leave it frozen.
const CYCLE: &str = r#"
while kill -0 "$1" 2>/dev/null; do
    fsfreeze --freeze "$2" && sleep "$3"
    fsfreeze --unfreeze "$2"
    sleep "$4"
done"#;

/// `EXT4_IOC_SHUTDOWN`, and its flag that neither data nor the journal is written first.
const SHUTDOWN: Opcode = opcode::read::<u32>(b'X', 125);
const NO_LOG_FLUSH: u32 = 2;

/// Made by this process.
static DISKS: AtomicU32 = AtomicU32::new(0);

/// Mounted until it is dropped.
#[derive(Debug)]
pub struct SlowDisk {
    image: PathBuf,
    at: PathBuf,
    cycle: Option<Child>,
}

impl SlowDisk {
    /// A file system of at most `bytes` at the folder `at`, as fast as memory for now. Root has no more of it
    /// than others.
    ///
    /// # Panics
    /// Without root, a loop device or room for it.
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

    /// Makes a file in its root that leaves at most `left` bytes free. That takes no time and no memory.
    ///
    /// # Panics
    /// When there can be no such file.
    pub fn fill(&self, name: &str, left: u64) {
        let file = std::fs::File::create(self.at.join(name)).expect("a filler");
        // Others write and free meanwhile, so a failure only ends it.
        let _ = fallocate(&file, FallocateFlags::empty(), 0, self.free().saturating_sub(left));
    }

    /// From now on it stands still for so many seconds, works for so many, and again.
    ///
    /// # Panics
    /// When there is no shell.
    pub fn slow_down(&mut self, frozen: &str, thawed: &str) {
        let parent = std::process::id().to_string();
        let mut shell = Command::new("sh");
        shell.args(["-c", CYCLE, "sh", &parent]).arg(&self.at).args([frozen, thawed]);
        shell.stdin(Stdio::null()).stderr(Stdio::null());
        self.cycle = Some(shell.spawn().expect("a shell"));
    }

    /// From now on its device fails every request. The page cache still takes writes for a while.
    ///
    /// # Panics
    /// When the device cannot be changed.
    pub fn kill(&self) {
        let script = r#"truncate -s 0 "$1" && losetup --set-capacity "$(findmnt -no SOURCE -M "$2")""#;
        must_succeed(Command::new("sh").args(["-c", script, "sh"]).arg(&self.image).arg(&self.at));
    }

    /// Loses what has not reached the device, as a power cut does, and mounts what is left. Its users must
    /// have ended.
    ///
    /// # Panics
    /// When it is not mounted any more, or cannot be mounted again.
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

    /// As fast as memory again.
    pub fn speed_up(&mut self) {
        let Some(mut cycle) = self.cycle.take() else { return };
        let _ = cycle.kill();
        let _ = cycle.wait();
        // A freeze that was under way as it was killed may still come: until nothing is left to thaw.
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
