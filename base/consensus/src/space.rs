//! The free space of a store's disk, and `DIR/ballast`, the part of it that the store owns ([`Disk`] decides how much).
//!
//! The ballast has blocks and no length, so copies of the directory do not contain it. A file system that cannot allocate ahead
//! gives it no blocks: there the store only leaves as much free.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};

use eggs_consensus_core::space::Disk;
use eggs_daemon::directory::free_and_capacity;
use rustix::fs::{FallocateFlags, fallocate};

use crate::labels::Labels;

#[derive(Debug, Default)]
pub(crate) struct Space {
    pub(crate) directory: PathBuf,
    is_full: AtomicBool,
    /// Bytes of the ballast, and of the other files, when they were last measured.
    held: AtomicU64,
    stored: AtomicU64,
    /// How many parts of the state in this directory were found damaged, and are rebuilt.
    repairs: AtomicU64,
}

impl Space {
    pub(crate) fn new(directory: &Path) -> Arc<Space> {
        Arc::new(Space { directory: directory.to_owned(), ..Space::default() })
    }

    /// Whether the store refuses what adds data.
    pub(crate) fn is_full(&self) -> bool {
        self.is_full.load(Relaxed)
    }

    pub(crate) fn count_repair(&self) {
        self.repairs.fetch_add(1, Relaxed);
    }

    pub(crate) fn record_metrics(&self, labels: &Labels) {
        metrics::counter!("eggs_consensus_state_repairs_total", labels.iter())
            .absolute(self.repairs.load(Relaxed));
        let Ok((free, capacity)) = free_and_capacity(&self.directory) else { return };
        metrics::gauge!("eggs_consensus_disk_available_bytes", labels.iter()).set(free as f64);
        metrics::gauge!("eggs_consensus_disk_capacity_bytes", labels.iter()).set(capacity as f64);
    }

    /// Asks for the free space, which takes microseconds, and gives up the ballast if there is too little.
    pub(crate) fn look(&self) -> Disk {
        let (free, capacity) = free_and_capacity(&self.directory).unwrap_or((u64::MAX, u64::MAX));
        let free = free.saturating_add(self.held.load(Relaxed));
        let disk = Disk { capacity, free, stored: self.stored.load(Relaxed) };
        if disk.is_full(false) {
            self.run_out();
        }
        disk
    }

    /// Adds up the files, and makes the ballast fit them if there is room.
    pub(crate) fn measure(&self) -> Disk {
        let ballast = self.directory.join("ballast");
        self.held.store(bytes_below(&ballast), Relaxed);
        self.stored.store(bytes_below(&self.directory).saturating_sub(self.held.load(Relaxed)), Relaxed);
        let disk = self.look();
        if disk.is_full(self.is_full()) {
            return disk;
        }
        let held = allocate(&ballast, self.held.load(Relaxed), disk.ballast());
        self.held.store(bytes_below(&ballast), Relaxed);
        if held.is_err_and(|error| matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded))
        {
            self.run_out();
        } else if self.is_full.swap(false, Relaxed) {
            tracing::info!(path = %self.directory.display(), "the disk has room again");
        }
        disk
    }

    /// Gives up the ballast, until [`Space::measure`] finds room for it.
    pub(crate) fn run_out(&self) {
        if self.held.swap(0, Relaxed) > 0 {
            // What cannot be removed is found by the next measurement.
            let _ = fs::remove_file(self.directory.join("ballast"));
        }
        if !self.is_full.swap(true, Relaxed) {
            tracing::warn!(path = %self.directory.display(), "the disk is almost full: refusing what adds data");
        }
    }
}

/// Makes a file that has `held` bytes of blocks have `wanted`, or a little more.
fn allocate(path: &Path, held: u64, wanted: u64) -> io::Result<()> {
    if !(wanted..=wanted + wanted.min(16 << 20)).contains(&held) {
        let file = File::options().write(true).create(true).truncate(held > wanted).open(path)?;
        fallocate(file, FallocateFlags::KEEP_SIZE, 0, wanted)?;
    }
    Ok(())
}

/// The space that a file or folder takes, without what cannot be read or is removed meanwhile.
pub(crate) fn bytes_below(path: &Path) -> u64 {
    let Ok(metadata) = fs::metadata(path) else { return 0 };
    let entries = metadata.is_dir().then(|| fs::read_dir(path)).into_iter().flatten().flatten().flatten();
    metadata.blocks() * 512 + entries.map(|entry| bytes_below(&entry.path())).sum::<u64>()
}
