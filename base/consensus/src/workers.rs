//! The worker threads that assist a process's consensus threads, and the amount of memory that each store may
//! use for its rows.
//!
//! Threads are started on demand. All workers except the readers run at a lower priority than the host's
//! other threads, so bulk work gets only the CPU time that short requests leave over.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock, OnceLock};
use std::time::Duration;

use eggs_consensus_core::StorageError;
use tokio::runtime::{Builder, Runtime};

/// Niceness of the bulk workers. A thread with this niceness gets a third of the CPU time of an ordinary
/// thread.
const BULK_NICENESS: i32 = 5;
/// Idle time after which a worker thread exits.
const IDLE_MAX: Duration = Duration::from_secs(3600);
/// A store uses `1 / HOST_MEMORY_SHARE` of the host's memory by default. The kernel uses the remaining free
/// memory to cache the store's files.
const HOST_MEMORY_SHARE: u64 = 8;
const DEFAULT_MEMORY_MIN: u64 = 128 << 20;
const MEMORY_MIN: u64 = 32 << 20;

/// The configured memory per store in bytes, or 0 if it has not been set.
static MEMORY: AtomicU64 = AtomicU64::new(0);

/// A callback that wakes the consensus thread to collect a worker's result.
pub(crate) type Wake = Arc<dyn Fn() + Send + Sync>;

/// Sets how many bytes of memory each store in this process uses for rows, with a minimum of 32 MiB. Does not
/// affect stores that are already open.
pub fn set_memory(bytes: u64) {
    MEMORY.store(bytes.max(MEMORY_MIN), Ordering::Relaxed);
}

pub(crate) fn memory() -> u64 {
    match MEMORY.load(Ordering::Relaxed) {
        0 => (eggs_daemon::memory::of_host() / HOST_MEMORY_SHARE).max(DEFAULT_MEMORY_MIN),
        bytes => bytes,
    }
}

/// Returns the number of cores, but at least two, so that one long job does not block all other jobs.
pub(crate) fn cores() -> usize {
    static CORES: LazyLock<usize> =
        LazyLock::new(|| std::thread::available_parallelism().map_or(2, |cores| cores.get().max(2)));
    *CORES
}

/// A pool of worker threads for one kind of job. Jobs are started in FIFO order.
pub(crate) struct MetaWorkerPool {
    name: &'static str,
    threads_per_core: usize,
    niceness: i32,
    /// A runtime of which only the blocking thread pool is used.
    runtime: OnceLock<Result<Runtime, StorageError>>,
}

/// The workers that apply long sequences of commands.
pub(crate) static APPLY: MetaWorkerPool = MetaWorkerPool::new("meta-apply", 1, BULK_NICENESS);
/// Runs listings and other long reads, which may wait for the disk.
pub(crate) static READ: MetaWorkerPool = MetaWorkerPool::new("meta-read", 2, 0);
/// The workers that verify and write the groups' stored rows, and take snapshots. Each kind of job has its
/// own concurrency limit, so the pool's thread limit is rarely reached.
pub(crate) static MAINTENANCE: MetaWorkerPool = MetaWorkerPool::new("meta-upkeep", 8, BULK_NICENESS);

impl MetaWorkerPool {
    const fn new(name: &'static str, threads_per_core: usize, niceness: i32) -> MetaWorkerPool {
        MetaWorkerPool { name, threads_per_core, niceness, runtime: OnceLock::new() }
    }

    pub(crate) fn run(&self, work: impl FnOnce() + Send + 'static) -> Result<(), StorageError> {
        let runtime = self.runtime.get_or_init(|| self.build()).as_ref().map_err(Clone::clone)?;
        drop(runtime.spawn_blocking(work));
        Ok(())
    }

    fn build(&self) -> Result<Runtime, StorageError> {
        let niceness = self.niceness;
        Builder::new_current_thread()
            .thread_name(self.name)
            .max_blocking_threads(self.threads_per_core * cores())
            .thread_keep_alive(IDLE_MAX)
            // On Linux, `nice` affects only the calling thread. If it fails, the thread runs at normal
            // priority.
            .on_thread_start(move || _ = rustix::process::nice(niceness))
            .build()
            .map_err(|error| StorageError::new(format!("cannot start the threads {}: {error}", self.name)))
    }
}
