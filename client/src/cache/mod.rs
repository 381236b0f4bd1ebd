//! The cache of contents on this host's disk, which all programs of one local user share (ADR 0049).
//!
//! `files` is the directory, `ledger` its settings and its count of bytes, and `prune` frees room. They block, so this file runs them on
//! threads that no read depends on (CA-2). `contents/cached.rs` uses it for reads and writes.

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

use self::files::Files;
use self::ledger::Ledger;
pub use self::prune::Pruned;
use self::threads::Threads;
use crate::metrics::{CacheMetrics, Counter};

/// Threads that read the cache. If its disk hangs, they are all that hangs.
const READERS: usize = 8;
/// Contents that wait to be written to the cache: a span of the largest size, and a little more. Further ones are dropped.
const WAITING_BYTES_MAX: usize = 128 << 20;
/// A look that takes longer is late, and the cluster is asked, too.
const LATE_AFTER: Duration = Duration::from_millis(100);
/// A client that closes waits this long for its contents to be written.
const FLUSH_WITHIN: Duration = Duration::from_secs(2);
/// What other programs have done to the directory is noticed after this time.
const LEDGER_TRUSTED_FOR: Duration = Duration::from_secs(5);

/// A directory that keeps what clients read from slow disks or write there ([`Client::use_cache`](crate::Client::use_cache)).
///
/// Every cached byte is checked against the metadata when it is read. So the directory may be damaged or removed at any time, and any
/// number of programs of one local user can share it. Its methods block while they work on the directory.
#[derive(Debug, Clone)]
pub struct Cache(Arc<Inner>);

/// Changes of the settings of a [`Cache`]. The directory remembers them, and they hold for all programs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct CacheSettings {
    /// In bytes; 0 is no limit. A new cache has 10 GiB. It always leaves a tenth of its disk free.
    pub size: Option<u64>,
    /// Contents that were not used for this long are pruned. A new cache has 7 days.
    pub ttl: Option<Duration>,
    /// Whether contents on flash are cached, too. In a new cache they are not.
    pub flash: Option<bool>,
}

/// The settings of a [`Cache`], and how full it is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct CacheUsage {
    /// As in [`CacheSettings`].
    pub size: u64,
    pub ttl: Duration,
    pub flash: bool,
    /// Bytes on its disk. After files were removed by hand, it is too high until the cache is pruned.
    pub used: u64,
    /// The bytes that it may have now, by its size and the room on its disk.
    pub capacity: u64,
}

#[derive(Debug)]
struct Inner {
    files: Files,
    readers: Threads,
    writer: Threads,
    waiting: Arc<Semaphore>,
    /// When the ledger was read, and what it said. `None` inside: there is no cache.
    seen: Mutex<Option<(Instant, Option<CacheUsage>, bool)>>,
    /// Lives while a late look has not ended.
    late: Mutex<Weak<()>>,
    has_warned: AtomicBool,
    late_looks: Counter,
    written: Counter,
    dropped: Counter,
    evicted: Counter,
    errors: Counter,
}

/// The part of a cache that belongs to one cluster and one login.
#[derive(Debug, Clone)]
pub(crate) struct Partition {
    pub cache: Cache,
    folder: Arc<Path>,
    /// What was read must be there when the cluster is not, also during a scan.
    pub takes_all: Arc<AtomicBool>,
}

/// What a look has found.
#[derive(Debug)]
pub(crate) enum Lookup {
    Hit(Bytes),
    /// The cache would take these cells.
    Miss,
    Unwanted,
}

impl Cache {
    /// Creates a cache in `directory`, or changes the settings of the one that is there. If it is removed later, it is created again.
    ///
    /// # Errors
    /// If the directory cannot be written, or belongs to another user.
    pub fn open(directory: impl Into<PathBuf>, settings: CacheSettings) -> io::Result<Cache> {
        let cache = Cache::of(Files::new(directory.into(), true));
        cache.0.files.change_ledger(|ledger| ledger.set(settings))?;
        Ok(cache)
    }

    /// Uses the cache in `directory` whenever there is one, and creates none. This does not touch the disk.
    pub fn existing(directory: impl Into<PathBuf>) -> Cache {
        Cache::of(Files::new(directory.into(), false))
    }

    fn of(files: Files) -> Cache {
        Cache(Arc::new(Inner {
            files,
            readers: Threads::new("eggs-cache-read", READERS),
            writer: Threads::new("eggs-cache-fill", 1),
            waiting: Arc::new(Semaphore::new(eggs_wire::memory::scaled(WAITING_BYTES_MAX))),
            seen: Mutex::default(),
            late: Mutex::default(),
            has_warned: AtomicBool::new(false),
            late_looks: Counter::default(),
            written: Counter::default(),
            dropped: Counter::default(),
            evicted: Counter::default(),
            errors: Counter::default(),
        }))
    }

    /// # Errors
    /// Returns `NotFound` if there is no cache, and any error from reading the disk.
    pub fn usage(&self) -> io::Result<CacheUsage> {
        self.0.files.usage(&self.0.files.ledger()?)
    }

    /// Counts the cache again, and removes what has outlived the TTL. If it is full, this also removes what was used longest ago.
    ///
    /// # Errors
    /// As [`Cache::usage`].
    pub fn prune(&self) -> io::Result<Pruned> {
        self.0.prune(prune::Goal::Tidy)
    }

    /// Removes all contents, and keeps the settings.
    ///
    /// # Errors
    /// As [`Cache::usage`].
    pub fn clear(&self) -> io::Result<Pruned> {
        self.0.prune(prune::Goal::Empty)
    }

    /// Starts a thread of the lowest priority, which prunes the cache whenever no program has done so for `period`. It ends after the last
    /// clone of this is dropped. A full cache makes room without it.
    ///
    /// # Errors
    /// If no thread can be started.
    pub fn prune_every(&self, period: Duration) -> io::Result<()> {
        self.prune_with_nice(period, 19)
    }

    /// As [`Cache::prune_every`], with another priority.
    ///
    /// # Errors
    /// If no thread can be started.
    pub fn prune_with_nice(&self, period: Duration, nice: u8) -> io::Result<()> {
        let cache = Arc::downgrade(&self.0);
        let work = move || {
            // On Linux this concerns the calling thread alone.
            let _ = rustix::process::setpriority_process(None, nice.into());
            while let Some(cache) = cache.upgrade() {
                let since = |ledger: Ledger| ledger.pruned_at.elapsed().unwrap_or(period);
                let left = period.saturating_sub(cache.files.ledger().map_or(Duration::ZERO, since));
                if left.is_zero() {
                    cache.tolerate(cache.prune(prune::Goal::Tidy));
                }
                drop(cache);
                std::thread::sleep(if left.is_zero() { period } else { left });
            }
        };
        std::thread::Builder::new().name("eggs-cache-tidy".to_owned()).spawn(work).map(drop)
    }

    /// All but what a client counts itself.
    pub(crate) fn metrics(&self) -> CacheMetrics {
        let usage = self.0.seen.lock().and_then(|(_, usage, _)| usage);
        CacheMetrics {
            late: self.0.late_looks.get(),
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

impl Inner {
    fn prune(&self, goal: prune::Goal) -> io::Result<Pruned> {
        let pruned = prune::run(&self.files, goal)?;
        self.evicted.add(pruned.removed_bytes);
        Ok(pruned)
    }

    /// Counts a failure of the directory, and logs the first one.
    fn tolerate<T>(&self, result: io::Result<T>) -> Option<T> {
        if let Err(error) = &result
            && error.kind() != io::ErrorKind::NotFound
        {
            self.errors.add(1);
            if !self.has_warned.swap(true, Ordering::Relaxed) {
                let directory = self.files.root().display();
                tracing::warn!(%directory, %error, "the cache fails; reads go to the cluster");
            }
        }
        result.ok()
    }

    /// What the ledger has said lately: the usage, and whether the cache is being scanned.
    fn seen_lately(&self) -> Option<(Option<CacheUsage>, bool)> {
        let (at, usage, is_scanned) = (*self.seen.lock())?;
        (at.elapsed() < LEDGER_TRUSTED_FOR).then_some((usage, is_scanned))
    }

    fn see(&self) -> (Option<CacheUsage>, bool) {
        let ledger = self.tolerate(self.files.ledger());
        let usage = ledger.and_then(|ledger| self.tolerate(self.files.usage(&ledger)));
        let is_scanned = ledger.zip(usage).is_some_and(|(ledger, usage)| ledger.is_scanned(usage.capacity));
        *self.seen.lock() = Some((Instant::now(), usage, is_scanned));
        (usage, is_scanned)
    }

    /// `None`: contents of this class are not cached. Otherwise whether a file for this block may be created.
    fn admits(&self, block: BlockId, class: u8) -> Option<bool> {
        let (usage, is_scanned) = self.seen_lately().unwrap_or_else(|| self.see());
        let usage = usage.filter(|usage| usage.takes(class))?;
        Some(usage.capacity.max(usage.used) > 0 && (!is_scanned || gets_in_during_scan(block)))
    }

    /// Writes bytes of a span, and makes room as needed (CA-3).
    fn store(&self, path: &Path, span: SpanFile, offset: u32, bytes: &[u8]) -> io::Result<()> {
        for (step, at) in bytes.chunks(files::STEP_BYTES).zip((offset..).step_by(files::STEP_BYTES)) {
            let ledger = self.files.ledger()?;
            let usage = self.files.usage(&ledger)?;
            let wanted = step.len() as u64;
            if wanted > usage.capacity {
                // Others have filled its disk.
                if usage.used > usage.capacity {
                    self.prune(prune::Goal::Tidy)?;
                }
                return Err(io::Error::new(io::ErrorKind::StorageFull, "there is no room for the cache"));
            }
            if !ledger.is_counted() || usage.used + wanted > usage.capacity {
                self.prune(prune::Goal::RoomFor(wanted))?;
            }
            self.files.write(path, span, at, step)?;
            self.written.add(wanted);
        }
        self.see();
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

    /// False if it is known that the cache has nothing of this class.
    pub fn may_have(&self, class: u8) -> bool {
        self.cache.0.seen_lately().is_none_or(|(usage, _)| usage.is_some_and(|usage| usage.takes(class)))
    }

    /// Reads a range inside these cells. `is_late` is called once if that takes long, or at once if an earlier look still does.
    pub async fn look(&self, cells: Cells, range: Range<u32>, class: u8, is_late: impl FnOnce()) -> Lookup {
        let inner = Arc::clone(&self.cache.0);
        let path = self.path(cells.block);
        let running = Arc::new(());
        let this = Arc::downgrade(&running);
        let takes_all = self.takes_all.load(Ordering::Relaxed);
        let mut looking = self.cache.0.readers.run(move || {
            let _running = running;
            let Some(is_admitted) = inner.admits(cells.block, class) else { return Lookup::Unwanted };
            match inner.tolerate(files::read(&path, &cells, &range, SystemTime::now())) {
                Some(Some(bytes)) => Lookup::Hit(bytes),
                Some(None) => Lookup::Miss,
                None if is_admitted || takes_all => Lookup::Miss,
                None => Lookup::Unwanted,
            }
        });
        if self.cache.0.late.lock().strong_count() == 0 {
            match tokio::time::timeout(LATE_AFTER, &mut looking).await {
                Ok(looked) => return looked.unwrap_or(Lookup::Unwanted),
                Err(_) => *self.cache.0.late.lock() = this,
            }
        }
        self.cache.0.late_looks.add(1);
        is_late();
        looking.await.unwrap_or(Lookup::Unwanted)
    }

    /// Adds whole cells of a span in the background, unless too many are waiting.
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

    /// Adds whole cells, also during a scan, and waits until they are written.
    pub async fn store(&self, span: SpanFile, offset: u32, bytes: Bytes) -> io::Result<()> {
        let inner = Arc::clone(&self.cache.0);
        let path = self.path(span.block);
        self.cache.0.writer.finish(move || inner.store(&path, span, offset, &bytes)).await
    }

    /// Whether the cache has these cells, intact. That does not count as a use of them.
    pub async fn has(&self, cells: Cells) -> io::Result<bool> {
        let path = self.path(cells.block);
        let read = move || files::read(&path, &cells, &cells.range, SystemTime::UNIX_EPOCH);
        match self.cache.0.readers.finish(read).await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            read => read.map(|bytes| bytes.is_some()),
        }
    }

    /// Removes all of a span, and returns the bytes that this has freed.
    pub async fn remove(&self, block: BlockId) -> io::Result<u64> {
        let inner = Arc::clone(&self.cache.0);
        let path = self.path(block);
        self.cache.0.writer.finish(move || inner.files.remove(&path)).await
    }

    pub async fn usage(&self) -> io::Result<CacheUsage> {
        let cache = self.cache.clone();
        self.cache.0.readers.finish(move || cache.usage()).await
    }

    /// Waits a short while for what was offered.
    pub async fn flush(&self) {
        let all = self.cache.0.waiting.acquire_many(eggs_wire::memory::scaled(WAITING_BYTES_MAX) as u32);
        let _ = tokio::time::timeout(FLUSH_WITHIN, all).await;
    }
}
