//! Shares the work of a crowded turn among the cores, while the consensus thread waits (CS-12).

use std::sync::LazyLock;

use rayon::iter::{IntoParallelIterator as _, ParallelIterator as _};
use rayon::{ThreadPool, ThreadPoolBuilder};

/// Fewer commands or reads are done sooner than the crew has woken and returned.
pub(crate) const CROWD: usize = 32;
/// Further threads would mostly wait for the consensus thread's own part.
const THREADS_MAX: usize = 16;

thread_local! {
    /// The first crowded turn starts it. Each consensus thread has its own, because a thread must read only one [log](crate::log_files).
    /// `None`: the host has one core, or refuses threads.
    static POOL: Option<ThreadPool> = {
        let builder = ThreadPoolBuilder::new().num_threads(threads()).thread_name(|_| "meta-crew".to_owned());
        (threads() > 1).then(|| builder.build().ok()).flatten()
    };
}

pub(crate) fn threads() -> usize {
    static CORES: LazyLock<usize> =
        LazyLock::new(|| std::thread::available_parallelism().map_or(1, usize::from));
    CORES.min(THREADS_MAX)
}

/// Runs `work` for each part, and returns the results in their order. `operations` counts the commands or reads in all parts.
pub(crate) fn map<T: Send, R: Send>(
    parts: Vec<T>,
    operations: usize,
    work: impl Fn(T) -> R + Sync,
) -> Vec<R> {
    if operations >= CROWD { share(parts, work) } else { parts.into_iter().map(work).collect() }
}

/// As [`map`], for parts that are known to be a crowd.
pub(crate) fn share<T: Send, R: Send>(parts: Vec<T>, work: impl Fn(T) -> R + Sync) -> Vec<R> {
    if parts.len() < 2 {
        return parts.into_iter().map(work).collect();
    }
    POOL.with(|pool| match pool {
        Some(pool) => pool.install(|| parts.into_par_iter().map(&work).collect()),
        None => parts.into_iter().map(&work).collect(),
    })
}
