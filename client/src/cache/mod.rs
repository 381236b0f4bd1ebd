//! The on-disk cache of file contents, shared by all programs of one local user on this host (ADR 0049).
//!
//! `files` manages the cache directory, `ledger` stores the settings and the byte count, and `prune` frees
//! space. These modules block, so this file runs them on threads that no read depends on (CA-2).
//! `contents/cached.rs` uses the cache for reads and writes.

mod files;
mod ledger;
mod prune;
mod threads;

use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use eggs_client_core::cache::{Cells, SpanFile, gets_in_during_scan};
use eggs_proto::BlockId;
use eggs_proto::limits::CLASS_FLASH;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use self::files::CacheDirectory;
use self::ledger::Ledger;
pub use self::prune::Pruned;
use self::threads::Threads;
use crate::metrics::{CacheMetrics, MetricCounter};

/// Number of threads that read the cache. If the cache's disk hangs, only these threads block.
const READERS: usize = 8;
/// Maximum number of bytes waiting to be written to the cache: slightly more than the largest span. Further
/// contents are dropped.
const WAITING_BYTES_MAX: usize = 128 << 20;
/// Time after which a cache lookup counts as late, and the read is also sent to the cluster.
const LATE_AFTER: Duration = Duration::from_millis(100);
/// How long a closing client waits for its pending contents to be written.
const FLUSH_WITHIN: Duration = Duration::from_secs(2);
/// How long the in-memory copy of the cache's settings and usage (the ledger) is trusted. Changes by other
/// programs are noticed after this time.
const LEDGER_TRUSTED_FOR: Duration = Duration::from_secs(5);

/// A local directory that caches the contents that clients read from or write to slow disks
/// ([`Client::use_cache`](crate::Client::use_cache)).
///
/// Every cached byte is verified against the metadata when it is read. The directory may therefore be damaged
/// or removed at any time, and any number of programs of one local user can share it. The methods block while
/// they access the directory.
#[derive(Debug, Clone)]
pub struct Cache(Arc<CacheInner>);

/// Changes to the settings of a [`Cache`]. Settings are stored in the cache directory, and apply to all
/// programs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct CacheSettings {
    /// Size limit in bytes, or 0 for no limit. The default is 10 GiB. The cache always leaves a tenth of its
    /// disk free.
    pub size: Option<u64>,
    /// Time after which unused contents are pruned. The default is 7 days.
    pub ttl: Option<Duration>,
    /// Whether contents stored on flash are cached too. The default is false.
    pub flash: Option<bool>,
}

/// The settings of a [`Cache`], and how full it is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct CacheUsage {
    /// The size limit, as in [`CacheSettings`].
    pub size: u64,
    pub ttl: Duration,
    pub flash: bool,
    /// Bytes that the cache uses on its disk. If files were removed by hand, the value is too high until the
    /// cache is pruned.
    pub used: u64,
    /// Bytes that the cache may currently use, given its size limit and the free space on its disk.
    pub capacity: u64,
}

#[derive(Debug)]
struct CacheInner {
    files: CacheDirectory,
    readers: Threads,
    writer: Threads,
    waiting: Arc<Semaphore>,
    /// When the cache's ledger file was last read, the usage at that time (`None` if there is no cache), and
    /// whether a large scan was evicting recently used contents.
    seen: Mutex<Option<(Instant, Option<CacheUsage>, bool)>>,
    /// A weak reference that can be upgraded as long as an overdue cache lookup is still running.
    late: Mutex<Weak<()>>,
    has_warned: AtomicBool,
    late_lookups: MetricCounter,
    written: MetricCounter,
    dropped: MetricCounter,
    evicted: MetricCounter,
    errors: MetricCounter,
}

/// The part of a cache that belongs to one cluster and one login.
#[derive(Debug, Clone)]
pub(crate) struct Partition {
    pub cache: Cache,
    folder: Arc<Path>,
    /// Whether all contents are cached, even while a large scan is evicting recently used contents. Set if
    /// everything that was read must stay available while the cluster is unreachable.
    pub takes_all: Arc<AtomicBool>,
}

/// The result of a cache lookup.
#[derive(Debug)]
pub(crate) enum CacheLookup {
    Hit(Bytes),
    /// The cells are not cached, but the cache would accept them.
    Miss,
    Unwanted,
}

impl Cache {
    /// Creates a cache in `directory`, or changes the settings of the existing cache. If the cache is removed
    /// later, it is recreated.
    ///
    /// # Errors
    /// Fails if the directory cannot be written, or belongs to another user.
    pub fn open(directory: impl Into<PathBuf>, settings: CacheSettings) -> io::Result<Cache> {
        let cache = Cache::of(CacheDirectory::new(directory.into(), true));
        cache.0.files.change_ledger(|ledger| ledger.set(settings))?;
        Ok(cache)
    }

    /// Returns a handle that uses the cache in `directory` whenever it exists, but never creates it. Does not
    /// access the disk.
    pub fn existing(directory: impl Into<PathBuf>) -> Cache {
        Cache::of(CacheDirectory::new(directory.into(), false))
    }

    fn of(files: CacheDirectory) -> Cache {
        Cache(Arc::new(CacheInner {
            files,
            readers: Threads::new("eggs-cache-read", READERS),
            writer: Threads::new("eggs-cache-fill", 1),
            waiting: Arc::new(Semaphore::new(eggs_wire::memory::scaled(WAITING_BYTES_MAX))),
            seen: Mutex::default(),
            late: Mutex::default(),
            has_warned: AtomicBool::new(false),
            late_lookups: MetricCounter::default(),
            written: MetricCounter::default(),
            dropped: MetricCounter::default(),
            evicted: MetricCounter::default(),
            errors: MetricCounter::default(),
        }))
    }

    /// # Errors
    /// Returns `NotFound` if there is no cache, and any error from reading the disk.
    pub fn usage(&self) -> io::Result<CacheUsage> {
        self.0.files.usage(&self.0.files.ledger()?)
    }

    /// Recounts the cache's size, and removes contents that have outlived the TTL. If the cache is full, also
    /// removes the least recently used contents.
    ///
    /// # Errors
    /// See [`Cache::usage`].
    pub fn prune(&self) -> io::Result<Pruned> {
        self.0.prune(prune::PruneGoal::Tidy)
    }

    /// Removes all contents, and keeps the settings.
    ///
    /// # Errors
    /// As [`Cache::usage`].
    pub fn clear(&self) -> io::Result<Pruned> {
        self.0.prune(prune::PruneGoal::Empty)
    }

    /// Starts a lowest-priority thread that prunes the cache whenever no program has done so for `period`.
    /// The thread exits after the last clone of this handle is dropped. A full cache frees space even without
    /// the thread.
    ///
    /// # Errors
    /// Fails if the thread cannot be started.
    pub fn prune_every(&self, period: Duration) -> io::Result<()> {
        self.prune_with_nice(period, 19)
    }

    /// Like [`Cache::prune_every`], but with the given nice value.
    ///
    /// # Errors
    /// Fails if the thread cannot be started.
    pub fn prune_with_nice(&self, period: Duration, nice: u8) -> io::Result<()> {
        let cache = Arc::downgrade(&self.0);
        let work = move || {
            // On Linux, this affects only the calling thread.
            let _ = rustix::process::setpriority_process(None, nice.into());
            while let Some(cache) = cache.upgrade() {
                let since = |ledger: Ledger| ledger.pruned_at.elapsed().unwrap_or(period);
                let left = period.saturating_sub(cache.files.ledger().map_or(Duration::ZERO, since));
                if left.is_zero() {
                    cache.tolerate(cache.prune(prune::PruneGoal::Tidy));
                }
                drop(cache);
                std::thread::sleep(if left.is_zero() { period } else { left });
            }
        };
        std::thread::Builder::new().name("eggs-cache-tidy".to_owned()).spawn(work).map(drop)
    }

    /// Returns the cache's metrics, except for the ones that each client counts itself.
    pub(crate) fn metrics(&self) -> CacheMetrics {
        let usage = self.0.seen.lock().and_then(|(_, usage, _)| usage);
        CacheMetrics {
            late: self.0.late_lookups.get(),
            written_bytes: self.0.written.get(),
            dropped_bytes: self.0.dropped.get(),
            evicted_bytes: self.0.evicted.get(),
            errors: self.0.errors.get(),
            used_bytes: usage.map_or(0, |usage| usage.used),
            capacity_bytes: usage.map_or(0, |usage| usage.capacity),
            ..CacheMetrics::default()
        }
    }

    pub(crate) fn partition(&self, cluster: &str, user: &str) -> Partition {
        Partition {
            cache: self.clone(),
            folder: self.0.files.folder(cluster, user).into(),
            takes_all: Arc::default(),
        }
    }
}

impl CacheInner {
    fn prune(&self, goal: prune::PruneGoal) -> io::Result<Pruned> {
        let pruned = prune::run(&self.files, goal)?;
        self.evicted.add(pruned.removed_bytes);
        Ok(pruned)
    }

    /// Counts an I/O error in the cache directory, and logs the first such error.
    fn tolerate<T>(&self, result: io::Result<T>) -> Option<T> {
        if let Err(error) = &result
            && error.kind() != io::ErrorKind::NotFound
        {
            self.errors.add(1);
            if !self.has_warned.swap(true, Ordering::Relaxed) {
                let directory = self.files.root().display();
                tracing::warn!(%directory, %error, "the cache is failing; reads go to the cluster");
            }
        }
        result.ok()
    }

    /// Returns the cache's usage and whether a large scan is evicting recently used contents, if the ledger
    /// file was read recently enough.
    fn recent_usage(&self) -> Option<(Option<CacheUsage>, bool)> {
        let (at, usage, is_scanned) = (*self.seen.lock())?;
        (at.elapsed() < LEDGER_TRUSTED_FOR).then_some((usage, is_scanned))
    }

    fn refresh_usage(&self) -> (Option<CacheUsage>, bool) {
        let ledger = self.tolerate(self.files.ledger());
        let usage = ledger.and_then(|ledger| self.tolerate(self.files.usage(&ledger)));
        let is_scanned = ledger.zip(usage).is_some_and(|(ledger, usage)| ledger.is_scanned(usage.capacity));
        *self.seen.lock() = Some((Instant::now(), usage, is_scanned));
        (usage, is_scanned)
    }

    /// Returns whether a cache file may be created for this block, or `None` if contents of this storage
    /// class are not cached.
    fn admits(&self, block: BlockId, class: u8) -> Option<bool> {
        let (usage, is_scanned) = self.recent_usage().unwrap_or_else(|| self.refresh_usage());
        let usage = usage.filter(|usage| usage.takes(class))?;
        Some(usage.capacity.max(usage.used) > 0 && (!is_scanned || gets_in_during_scan(block)))
    }

    /// Writes bytes of a span, and frees space as needed (CA-3).
    fn store(&self, path: &Path, span: SpanFile, offset: u32, bytes: &[u8]) -> io::Result<()> {
        for (step, at) in bytes.chunks(files::STEP_BYTES).zip((offset..).step_by(files::STEP_BYTES)) {
            let ledger = self.files.ledger()?;
            let usage = self.files.usage(&ledger)?;
            let wanted = step.len() as u64;
            if wanted > usage.capacity {
                // Other data has filled the cache's disk.
                if usage.used > usage.capacity {
                    self.prune(prune::PruneGoal::Tidy)?;
                }
                return Err(io::Error::new(
                    io::ErrorKind::StorageFull,
                    "there is no free space for the cache",
                ));
            }
            if !ledger.is_counted() || usage.used + wanted > usage.capacity {
                self.prune(prune::PruneGoal::SpaceFor(wanted))?;
            }
            self.files.write(path, span, at, step)?;
            self.written.add(wanted);
        }
        self.refresh_usage();
        Ok(())
    }
}

impl CacheUsage {
    pub(crate) fn takes(&self, class: u8) -> bool {
        self.flash || class != CLASS_FLASH
    }
}

impl Partition {
    fn path(&self, block: BlockId) -> PathBuf {
        files::path(&self.folder, block)
    }

    /// Returns false if the cache is known to hold nothing of this storage class.
    pub fn may_have(&self, class: u8) -> bool {
        self.cache.0.recent_usage().is_none_or(|(usage, _)| usage.is_some_and(|usage| usage.takes(class)))
    }

    /// Reads a range within these cells. Calls `is_late` once if the lookup is slow, or immediately if an
    /// earlier slow lookup is still running.
    pub async fn lookup(
        &self,
        cells: Cells,
        range: Range<u32>,
        class: u8,
        is_late: impl FnOnce(),
    ) -> CacheLookup {
        let inner = Arc::clone(&self.cache.0);
        let path = self.path(cells.block);
        let running = Arc::new(());
        let this = Arc::downgrade(&running);
        let takes_all = self.takes_all.load(Ordering::Relaxed);
        let mut looking = self.cache.0.readers.run(move || {
            let _running = running;
            let Some(is_admitted) = inner.admits(cells.block, class) else { return CacheLookup::Unwanted };
            match inner.tolerate(files::read(&path, &cells, &range, SystemTime::now())) {
                Some(Some(bytes)) => CacheLookup::Hit(bytes),
                Some(None) => CacheLookup::Miss,
                None if is_admitted || takes_all => CacheLookup::Miss,
                None => CacheLookup::Unwanted,
            }
        });
        if self.cache.0.late.lock().strong_count() == 0 {
            match tokio::time::timeout(LATE_AFTER, &mut looking).await {
                Ok(looked) => return looked.unwrap_or(CacheLookup::Unwanted),
                Err(_) => *self.cache.0.late.lock() = this,
            }
        }
        self.cache.0.late_lookups.add(1);
        is_late();
        looking.await.unwrap_or(CacheLookup::Unwanted)
    }

    /// Adds whole cells of a span in the background, unless too many bytes are already waiting.
    pub fn offer(&self, span: SpanFile, class: u8, offset: u32, bytes: Bytes) {
        let inner = Arc::clone(&self.cache.0);
        let path = self.path(span.block);
        let length = bytes.len() as u32;
        let takes_all = self.takes_all.load(Ordering::Relaxed);
        let Ok(room) = Arc::clone(&inner.waiting).try_acquire_many_owned(length.max(files::PAGE_BYTES))
        else {
            return inner.dropped.add(length.into());
        };
        drop(self.cache.0.writer.run(move || {
            let _room = room;
            if inner
                .admits(span.block, class)
                .is_some_and(|is_admitted| is_admitted || takes_all || path.exists())
            {
                inner.tolerate(inner.store(&path, span, offset, &bytes));
            }
        }));
    }

    /// Adds whole cells to the cache, even while a large scan is evicting recently used contents, and waits
    /// until they are written.
    pub async fn store(&self, span: SpanFile, offset: u32, bytes: Bytes) -> io::Result<()> {
        let inner = Arc::clone(&self.cache.0);
        let path = self.path(span.block);
        self.cache.0.writer.finish(move || inner.store(&path, span, offset, &bytes)).await
    }

    /// Returns whether the cache has an intact copy of these cells. This does not count as a use of the
    /// cells.
    pub async fn has(&self, cells: Cells) -> io::Result<bool> {
        let path = self.path(cells.block);
        let read = move || files::read(&path, &cells, &cells.range, SystemTime::UNIX_EPOCH);
        match self.cache.0.readers.finish(read).await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            read => read.map(|bytes| bytes.is_some()),
        }
    }

    /// Removes a whole span from the cache, and returns the number of bytes freed.
    pub async fn remove(&self, block: BlockId) -> io::Result<u64> {
        let inner = Arc::clone(&self.cache.0);
        let path = self.path(block);
        self.cache.0.writer.finish(move || inner.files.remove(&path)).await
    }

    pub async fn usage(&self) -> io::Result<CacheUsage> {
        let cache = self.cache.clone();
        self.cache.0.readers.finish(move || cache.usage()).await
    }

    /// Waits up to `FLUSH_WITHIN` for the background writes to finish.
    pub async fn flush(&self) {
        let all = self.cache.0.waiting.acquire_many(eggs_wire::memory::scaled(WAITING_BYTES_MAX) as u32);
        let _ = tokio::time::timeout(FLUSH_WITHIN, all).await;
    }
}
