//! Tells whether the disk with a service's own data has room.
//!
//! A service stops when its log cannot be written, and with it even reads. So operations that add data are refused
//! while there is still room for those that remove data.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};
use std::{fs, io};

/// The disk is almost full if less than this is free …
const RESERVE_BYTES: u64 = 64 << 20;
/// … or on a small file system less than this share; …
const RESERVE_SHARE: u64 = 8;
/// … and also if less than this share of what the service has stored there is free. Removing everything adds to logs,
/// and makes snapshots and a new state, before any space is given back.
const STORED_SHARE: u64 = 4;
/// The most that this share can be. On file systems of 132 GiB or more, block services leave more free than both
/// together.
const STORED_RESERVE_MAX: u64 = 2 << 30;
/// Measuring takes a few microseconds. Callers that ask more often get the last result.
const LOOK_INTERVAL: Duration = Duration::from_millis(20);
/// The sizes of the stored files are added up at most this often, since there are hundreds of them.
const STORED_INTERVAL_MS: u64 = 1000;

/// The last bytes are kept for logs. What can be rebuilt from logs, and frees no space, is written only while more than
/// this is free …
const LOG_BYTES: u64 = 16 << 20;
/// … or on a small file system more than this share.
const LOG_SHARE: u64 = 32;

/// The free space of one file system. It is measured only when a caller asks.
#[derive(Debug)]
pub struct Space {
    directory: PathBuf,
    full: AtomicBool,
    made: Instant,
    /// The time of the last measurement, in milliseconds after `made`.
    looked_ms: AtomicU64,
    /// The bytes of the service's own files, and until when this number is new enough.
    stored: AtomicU64,
    stored_until_ms: AtomicU64,
}

impl Space {
    /// For the file system that holds `directory`.
    pub fn new(directory: PathBuf) -> Space {
        let space = Space {
            directory,
            full: AtomicBool::new(false),
            made: Instant::now(),
            looked_ms: AtomicU64::new(0),
            stored: AtomicU64::new(0),
            stored_until_ms: AtomicU64::new(0),
        };
        space.look(0);
        space
    }

    /// Whether nothing more should be added.
    pub fn is_almost_full(&self) -> bool {
        let now = u64::try_from(self.made.elapsed().as_millis()).unwrap_or(u64::MAX);
        let looked = self.looked_ms.load(Ordering::Relaxed);
        let due = u128::from(now.saturating_sub(looked)) >= LOOK_INTERVAL.as_millis();
        // Of several callers at once, only one measures.
        if due && self.looked_ms.compare_exchange(looked, now, Ordering::Relaxed, Ordering::Relaxed).is_ok() {
            self.look(now);
        }
        self.full.load(Ordering::Relaxed)
    }

    fn look(&self, now_ms: u64) {
        let full = match almost_full(&self.directory, || self.stored(now_ms)) {
            Ok(full) => full,
            Err(error) => {
                tracing::warn!(path = %self.directory.display(), %error, "cannot ask for free space");
                return;
            }
        };
        if self.full.swap(full, Ordering::Relaxed) != full {
            let path = self.directory.display();
            if full {
                tracing::warn!(%path, "the disk is almost full: refusing what adds data");
            } else {
                tracing::info!(%path, "the disk has room again");
            }
        }
    }

    fn stored(&self, now_ms: u64) -> u64 {
        if now_ms >= self.stored_until_ms.load(Ordering::Relaxed) {
            self.stored_until_ms.store(now_ms + STORED_INTERVAL_MS, Ordering::Relaxed);
            self.stored.store(bytes_below(&self.directory), Ordering::Relaxed);
        }
        self.stored.load(Ordering::Relaxed)
    }
}

/// Whether there is room for this many bytes that can be rebuilt from logs: states and snapshots. Logs need the last
/// bytes, because a service stops when its log cannot be written.
pub fn has_room(directory: &Path, bytes: u64) -> bool {
    leaves_for_logs(directory, bytes, 1)
}

/// The same for bytes that free more space than they take, but later. They may use half of what is kept for logs.
pub fn has_room_to_free(directory: &Path, bytes: u64) -> bool {
    leaves_for_logs(directory, bytes, 2)
}

/// Whether `1 / share` of what is kept for logs stays free.
fn leaves_for_logs(directory: &Path, bytes: u64, share: u64) -> bool {
    let room = free_and_capacity(directory);
    room.is_ok_and(|(free, capacity)| {
        free > bytes.saturating_add(LOG_BYTES.min(capacity / LOG_SHARE) / share)
    })
}

/// Whether so little is free that services refuse to add data. `directory` has the files of the service.
pub fn is_almost_full(directory: &Path) -> bool {
    almost_full(directory, || bytes_below(directory)).unwrap_or(false)
}

fn almost_full(directory: &Path, stored: impl FnOnce() -> u64) -> io::Result<bool> {
    let (free, capacity) = free_and_capacity(directory)?;
    // The files are added up only if the result depends on how much of the used space is the service's own.
    let may_be = free < reserve(capacity, capacity.saturating_sub(free));
    Ok(may_be && free < reserve(capacity, stored()))
}

/// How much must stay free.
fn reserve(capacity: u64, stored: u64) -> u64 {
    RESERVE_BYTES.min(capacity / RESERVE_SHARE) + STORED_RESERVE_MAX.min(stored / STORED_SHARE)
}

/// The space of the files below a directory, without those that cannot be read or are removed meanwhile.
fn bytes_below(directory: &Path) -> u64 {
    let (mut bytes, mut waiting) = (0, vec![directory.to_owned()]);
    while let Some(directory) = waiting.pop() {
        let Ok(entries) = fs::read_dir(directory) else { continue };
        for entry in entries.flatten() {
            let Ok(metadata) = entry.metadata() else { continue };
            bytes += metadata.blocks() * 512;
            if metadata.is_dir() {
                waiting.push(entry.path());
            }
        }
    }
    bytes
}

/// The free bytes and the size of the file system that holds `directory`. One that does not tell counts as endless.
pub fn free_and_capacity(directory: &Path) -> io::Result<(u64, u64)> {
    let stat = rustix::fs::statvfs(directory)?;
    if stat.f_blocks == 0 {
        return Ok((u64::MAX, u64::MAX));
    }
    Ok((stat.f_bavail.saturating_mul(stat.f_frsize), stat.f_blocks.saturating_mul(stat.f_frsize)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reserve_grows_with_what_is_stored() {
        let directory = tempfile::tempdir().unwrap();
        let below = directory.path().join("log/files");
        fs::create_dir_all(&below).unwrap();
        let before = bytes_below(directory.path());
        fs::write(below.join("file"), vec![1; 1 << 20]).unwrap();
        let stored = bytes_below(directory.path());
        assert!(stored >= before + (1 << 20), "{before}, then {stored}");
        let gib = 1 << 30;
        assert_eq!(reserve(1000 * gib, 0), RESERVE_BYTES);
        assert_eq!(reserve(1000 * gib, 4 * gib), RESERVE_BYTES + gib);
        assert_eq!(reserve(1000 * gib, 500 * gib), RESERVE_BYTES + 2 * gib);
        assert_eq!(reserve(gib / 4, gib / 16), gib / 32 + gib / 64);
    }
}
