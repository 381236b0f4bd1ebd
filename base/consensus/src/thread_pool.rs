//! A thread pool that spreads the work of a busy event loop iteration across the cores while the consensus
//! thread waits (CS-12).

use std::sync::LazyLock;

use rayon::iter::{IntoParallelIterator as _, ParallelIterator as _};
use rayon::{ThreadPool, ThreadPoolBuilder};

/// Minimum number of commands or reads for which the thread pool is used. Fewer take less time than waking
/// the pool and collecting its results.
pub(crate) const PARALLEL_OPS_MIN: usize = 32;
/// Maximum size of the thread pool. More threads would mostly wait for the serial part of an event loop
/// iteration, which runs on the consensus thread.
const THREADS_MAX: usize = 16;

thread_local! {
    /// The thread pool, started when it is first needed. Each consensus thread has its own pool, because a
    /// thread must read only one [log](crate::log_files). `None` if the host has only one core, or the
    /// threads cannot be spawned.
    static POOL: Option<ThreadPool> = {
        let builder = ThreadPoolBuilder::new().num_threads(threads()).thread_name(|_| "meta-pool".to_owned());
        (threads() > 1).then(|| builder.build().ok()).flatten()
    };
}

pub(crate) fn threads() -> usize {
    static CORES: LazyLock<usize> =
        LazyLock::new(|| std::thread::available_parallelism().map_or(1, usize::from));
    CORES.min(THREADS_MAX)
}

/// Runs `work` for each part, in parallel if that is worthwhile, and returns the results in order.
/// `operations` is the total number of commands or reads in all parts.
pub(crate) fn map<T: Send, R: Send>(
    parts: Vec<T>,
    operations: usize,
    work: impl Fn(T) -> R + Sync,
) -> Vec<R> {
    if operations >= PARALLEL_OPS_MIN {
        map_parallel(parts, work)
    } else {
        parts.into_iter().map(work).collect()
    }
}

/// Like [`map`], for parts that are already known to contain enough work for the thread pool.
pub(crate) fn map_parallel<T: Send, R: Send>(parts: Vec<T>, work: impl Fn(T) -> R + Sync) -> Vec<R> {
    if parts.len() < 2 {
        return parts.into_iter().map(work).collect();
    }
    POOL.with(|pool| match pool {
        Some(pool) => pool.install(|| parts.into_par_iter().map(&work).collect()),
        None => parts.into_iter().map(&work).collect(),
    })
}
