//! The threads that work beside the consensus threads of a process, and the memory that each store may use for its rows.
//!
//! Threads are started when they are needed. All but those of reads yield to the other threads of the host, so bulk work gets what
//! short requests leave of the cores.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock, OnceLock};
use std::time::Duration;

use eggs_consensus_core::StorageError;
use tokio::runtime::{Builder, Runtime};

/// A thread with this niceness gets a third of the time of an ordinary one.
const BULK_NICENESS: i32 = 5;
/// A thread ends when it has had no work for this long.
const IDLE_MAX: Duration = Duration::from_secs(3600);
/// By default a store uses this part of the host's memory. The kernel's cache of its files uses what is free.
const HOST_MEMORY_SHARE: u64 = 8;
const DEFAULT_MEMORY_MIN: u64 = 128 << 20;
const MEMORY_MIN: u64 = 32 << 20;

/// 0 until it is set.
static MEMORY: AtomicU64 = AtomicU64::new(0);

/// Makes the consensus thread look at what a worker has done.
pub(crate) type Wake = Arc<dyn Fn() + Send + Sync>;

/// Sets the bytes of memory in which each store of this process keeps rows, at least 32 MiB. It has no effect on stores that are open.
pub fn set_memory(bytes: u64) {
    MEMORY.store(bytes.max(MEMORY_MIN), Ordering::Relaxed);
}

pub(crate) fn memory() -> u64 {
    match MEMORY.load(Ordering::Relaxed) {
        0 => (eggs_daemon::memory::of_host() / HOST_MEMORY_SHARE).max(DEFAULT_MEMORY_MIN),
        bytes => bytes,
    }
}

/// At least two, so that one long piece of work does not hold up all others.
pub(crate) fn cores() -> usize {
    static CORES: LazyLock<usize> =
        LazyLock::new(|| std::thread::available_parallelism().map_or(2, |cores| cores.get().max(2)));
    *CORES
}

/// Threads of one kind, which take work in the order in which it came.
pub(crate) struct Pool {
    name: &'static str,
    threads_per_core: usize,
    niceness: i32,
    /// Only its blocking threads are used.
    runtime: OnceLock<Result<Runtime, StorageError>>,
}

/// Applies long runs of commands.
pub(crate) static APPLY: Pool = Pool::new("meta-apply", 1, BULK_NICENESS);
/// Runs listings and other long reads, which may wait for the disk.
pub(crate) static READ: Pool = Pool::new("meta-read", 2, 0);
/// Checks and writes states, and takes snapshots. Each kind of work has a limit of its own, so this one is seldom reached.
pub(crate) static UPKEEP: Pool = Pool::new("meta-upkeep", 8, BULK_NICENESS);

impl Pool {
    const fn new(name: &'static str, threads_per_core: usize, niceness: i32) -> Pool {
        Pool { name, threads_per_core, niceness, runtime: OnceLock::new() }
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
            // On Linux this concerns only the calling thread. If it is refused, the thread works as any other.
            .on_thread_start(move || _ = rustix::process::nice(niceness))
            .build()
            .map_err(|error| StorageError::new(format!("cannot start the threads {}: {error}", self.name)))
    }
}
