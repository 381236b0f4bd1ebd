//! Files whose contents are derived from their numbers, so that verifying a read only costs a comparison.

use std::fs::File;
use std::io::Write as _;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;

pub const MIB: u64 = 1 << 20;
const PAGE_BYTES: u64 = 4 << 10;
/// Contents repeat after this many bytes. It is odd, so that no two blocks or cells of a file are alike.
const PERIOD: u64 = 60 * MIB + 1;
/// Distance within the period between the starts of two consecutive files.
const STRIDE: u64 = 1_000_003;

/// One period, followed by a copy of its first MiB.
static RANDOM: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let random = crate::data::random_bytes();
    [&random[..PERIOD as usize], &random[..MIB as usize]].concat()
});

/// Files of one size, in a directory of their own.
#[derive(Debug, Clone, Copy)]
pub struct Files {
    pub directory: &'static str,
    pub count: u64,
    pub bytes: u64,
}

/// Returns the expected contents of a range of a file, of at most 1 MiB.
fn contents(number: u64, offset: u64, length: u64) -> &'static [u8] {
    &RANDOM[((number * STRIDE + offset) % PERIOD) as usize..][..length as usize]
}

fn check(file: &File, number: u64, offset: u64, buffer: &mut [u8]) -> Result<()> {
    file.read_exact_at(buffer, offset)?;
    ensure!(buffer == contents(number, offset, buffer.len() as u64), "wrong bytes at {offset}");
    Ok(())
}

impl Files {
    pub fn total_bytes(self) -> f64 {
        (self.count * self.bytes) as f64
    }

    fn path(self, root: &Path, number: u64) -> PathBuf {
        root.join(self.directory).join(format!("{number:06}"))
    }

    /// Returns the offset and length of each piece of a file.
    fn pieces(self) -> impl Iterator<Item = (u64, u64)> {
        (0..self.bytes).step_by(MIB as usize).map(move |offset| (offset, MIB.min(self.bytes - offset)))
    }

    /// Writes and syncs each file.
    pub fn write(self, root: &Path, threads: u32) -> Result<()> {
        std::fs::create_dir_all(root.join(self.directory))?;
        self.each(root, threads, |path, number| {
            let mut file = File::create_new(path)?;
            self.pieces()
                .try_for_each(|(offset, length)| file.write_all(contents(number, offset, length)))?;
            Ok(file.sync_all()?)
        })
    }

    /// Reads each file from beginning to end.
    pub fn read(self, root: &Path, threads: u32) -> Result<()> {
        self.each(root, threads, |path, number| {
            let file = File::open(path)?;
            let mut buffer = vec![0; MIB.min(self.bytes) as usize];
            self.pieces()
                .try_for_each(|(offset, length)| check(&file, number, offset, &mut buffer[..length as usize]))
        })
    }

    /// Reads random pages of the first file for `time`, and returns how many it read. It stops after a
    /// sixteenth of the pages, because the kernel caches them.
    pub fn read_at_random(self, root: &Path, time: Duration) -> Result<f64> {
        let file = File::open(self.path(root, 0))?;
        let pages = self.bytes / PAGE_BYTES;
        let began = Instant::now();
        let mut random = ChaCha8Rng::seed_from_u64(1);
        let mut done = 0;
        while done == 0 || done < pages / 16 && began.elapsed() < time {
            check(&file, 0, random.random_range(0..pages) * PAGE_BYTES, &mut [0; PAGE_BYTES as usize])?;
            done += 1;
        }
        Ok(done as f64)
    }

    fn each(self, root: &Path, threads: u32, work: impl Fn(&Path, u64) -> Result<()> + Sync) -> Result<()> {
        in_threads(0..u64::from(threads), |first| {
            (first..self.count).step_by(threads as usize).try_for_each(|number| {
                let path = self.path(root, number);
                work(&path, number).with_context(|| path.display().to_string())
            })
        })
    }
}

/// Runs `work` for every item, each in a thread of its own.
pub fn in_threads<T: Send>(
    items: impl IntoIterator<Item = T>,
    work: impl Fn(T) -> Result<()> + Sync,
) -> Result<()> {
    std::thread::scope(|scope| {
        let threads = items.into_iter().map(|item| scope.spawn(|| work(item))).collect::<Vec<_>>();
        threads
            .into_iter()
            .try_for_each(|thread| thread.join().unwrap_or_else(|_| Err(anyhow!("a thread failed"))))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn read_detects_a_corrupted_byte() {
        let root = tempfile::tempdir().unwrap();
        let files = Files { directory: "d", count: 3, bytes: MIB + 5 };
        files.write(root.path(), 2).unwrap();
        files.read(root.path(), 2).unwrap();
        let last = File::options().write(true).open(files.path(root.path(), 2)).unwrap();
        last.write_all_at(&[!contents(2, MIB + 4, 1)[0]], MIB + 4).unwrap();
        assert!(files.read(root.path(), 2).is_err());
    }
}
