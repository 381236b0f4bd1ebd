//! Tracks the free space on a store's disk, and manages `DIR/ballast`, the space that the store reserves for
//! itself ([`Disk`] decides how much).
//!
//! The ballast file has allocated blocks but zero length, so copies of the directory do not include that
//! space. On a file system without preallocation it gets no blocks, and the store just leaves the same amount
//! free.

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

use crate::labels::StoreLabels;

#[derive(Debug, Default)]
pub(crate) struct StoreSpace {
    pub(crate) directory: PathBuf,
    is_full: AtomicBool,
    /// Size of the file that reserves disk space (the ballast) at the last measurement. `stored` is the size
    /// of the other files.
    held: AtomicU64,
    stored: AtomicU64,
    /// The free space at the last check.
    free: AtomicU64,
    /// Number of parts of the state in this directory that were found damaged and had to be rebuilt.
    repairs: AtomicU64,
}

impl StoreSpace {
    pub(crate) fn new(directory: &Path) -> Arc<StoreSpace> {
        Arc::new(StoreSpace { directory: directory.to_owned(), ..StoreSpace::default() })
    }

    /// Returns whether the disk is so full that the store rejects requests that add data.
    pub(crate) fn is_full(&self) -> bool {
        self.is_full.load(Relaxed)
    }

    pub(crate) fn free_bytes(&self) -> u64 {
        self.free.load(Relaxed)
    }

    pub(crate) fn count_repair(&self) {
        self.repairs.fetch_add(1, Relaxed);
    }

    pub(crate) fn record_metrics(&self, labels: &StoreLabels) {
        metrics::counter!("eggs_consensus_state_repairs_total", labels.iter())
            .absolute(self.repairs.load(Relaxed));
        let Ok((free, capacity)) = free_and_capacity(&self.directory) else { return };
        metrics::gauge!("eggs_consensus_disk_available_bytes", labels.iter()).set(free as f64);
        metrics::gauge!("eggs_consensus_disk_capacity_bytes", labels.iter()).set(capacity as f64);
    }

    /// Queries the free space, which takes microseconds. If too little is left, releases the reserved space
    /// (ballast).
    pub(crate) fn check(&self) -> Disk {
        let (free, capacity) = free_and_capacity(&self.directory).unwrap_or((u64::MAX, u64::MAX));
        self.free.store(free, Relaxed);
        let free = free.saturating_add(self.held.load(Relaxed));
        let disk = Disk { capacity, free, stored: self.stored.load(Relaxed) };
        if disk.is_full(false) {
            self.mark_full();
        }
        disk
    }

    /// Measures the total size of the store's files, and resizes the file that reserves space (the ballast)
    /// accordingly if there is enough free space.
    pub(crate) fn measure(&self) -> Disk {
        let ballast = self.directory.join("ballast");
        self.held.store(bytes_below(&ballast), Relaxed);
        self.stored.store(bytes_below(&self.directory).saturating_sub(self.held.load(Relaxed)), Relaxed);
        let disk = self.check();
        if disk.is_full(self.is_full()) {
            return disk;
        }
        let held = allocate(&ballast, self.held.load(Relaxed), disk.ballast());
        self.held.store(bytes_below(&ballast), Relaxed);
        if held.is_err_and(|error| matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded))
        {
            self.mark_full();
        } else if self.is_full.swap(false, Relaxed) {
            tracing::info!(path = %self.directory.display(), "the disk has free space again");
        }
        disk
    }

    /// Marks the disk as full and releases the reserved space (ballast), until [`StoreSpace::measure`] finds
    /// enough free space to reserve it again.
    pub(crate) fn mark_full(&self) {
        if self.held.swap(0, Relaxed) > 0 {
            // If the file that reserves space cannot be removed, the next measurement finds it again.
            let _ = fs::remove_file(self.directory.join("ballast"));
        }
        if !self.is_full.swap(true, Relaxed) {
            tracing::warn!(path = %self.directory.display(), "the disk is almost full: refusing requests that add data");
        }
    }
}

/// Changes the allocation of a file that currently has `held` bytes allocated, so that it has `wanted` bytes
/// or slightly more.
fn allocate(path: &Path, held: u64, wanted: u64) -> io::Result<()> {
    if !(wanted..=wanted + wanted.min(16 << 20)).contains(&held) {
        let file = File::options().write(true).create(true).truncate(held > wanted).open(path)?;
        fallocate(file, FallocateFlags::KEEP_SIZE, 0, wanted)?;
    }
    Ok(())
}

/// Returns the disk space that a file or directory tree uses. Skips entries that cannot be read or are
/// removed concurrently.
pub(crate) fn bytes_below(path: &Path) -> u64 {
    let Ok(metadata) = fs::metadata(path) else { return 0 };
    let entries = metadata.is_dir().then(|| fs::read_dir(path)).into_iter().flatten().flatten().flatten();
    metadata.blocks() * 512 + entries.map(|entry| bytes_below(&entry.path())).sum::<u64>()
}
