//! Upper bounds on counted quantities: fsyncs, requests, memory and bytes sent.
//!
//! Times, rates, CPU and their ratios have no bounds. They depend on the machine, so healthy code would
//! exceed a bound on a slow or busy one.

use super::jobs::{COUNTS, FSYNC};

/// Upper bounds as `(suite, row, clients, bound)`.
const BOUNDS: &[(&str, &str, u32, f64)] = &[
    ("start", "idle_rss_mib", 0, 250.0),
    ("start", "rebuild_million_rss_mib", 0, 600.0),
    ("meta", "mkdir_fsyncs", 1, 1.1),
    ("replicated", "create_fsyncs", 64, 0.2),
    ("links", "many_writers_wire", 3, 1.2),
    ("links", "many_writers_wire", 6, 1.2),
    ("links", "many_writers_wire", 12, 1.2),
    ("links", "many_readers_wire", 3, 1.2),
    ("links", "many_readers_wire", 6, 1.3),
    ("links", "many_readers_wire", 12, 1.3),
    ("links", "one_writer_wire", 12, 1.1),
    ("links", "one_reader_wire", 12, 1.1),
    ("links", "mount_four_readers_wire", 12, 1.1),
    ("links", "slow_host_writers_wire", 12, 1.2),
    ("links", "repair_wire", 12, 1.5),
    ("links", "idle_wire", 12, 25.0),
    ("seeks", "128kib_writes", 0, 3.5),
    ("seeks", "128kib_flushes", 0, 7.0),
    ("seeks", "128kib_reads", 0, 1.2),
    ("seeks", "3mib_reads", 0, 7.0),
    ("tiers", "four_hosts_sent", 4, 1.2),
];

/// For each job: its name, the suffix of its rows, and the bounds of its [`COUNTS`] (shard reads, shard
/// writes, block calls and FUSE requests). The bounds are tuned for Debian's Python 3.11 standard library,
/// with a margin for requests that a slow machine repeats. The bounds for `random_reads` assume enough memory
/// for the kernel to cache the first pass.
const JOB_BOUNDS: &[(&str, &str, [f64; 4])] = &[
    ("untar", "", [0.1, 2.4, 0.8, 16.0]),
    ("untar", FSYNC, [0.1, 0.2, 0.15, 16.0]),
    ("list", "", [0.05, 0.05, 0.05, 2.8]),
    ("list", FSYNC, [0.05, 0.05, 0.05, 2.8]),
    ("grep", "", [0.15, 0.05, 0.1, 13.0]),
    ("grep", FSYNC, [0.15, 0.05, 0.1, 13.0]),
    ("imports", "", [0.15, 0.05, 0.05, 6.5]),
    ("imports", FSYNC, [0.15, 0.05, 0.05, 6.5]),
    ("copy", "", [0.1, 2.4, 0.8, 19.0]),
    ("copy", FSYNC, [0.1, 0.5, 0.2, 19.0]),
    ("rsync", "", [0.2, 5.5, 0.8, 22.0]),
    ("rsync", FSYNC, [0.2, 0.35, 0.2, 22.0]),
    ("git_add", "", [1.0, 5.0, 0.6, 26.0]),
    ("git_add", FSYNC, [0.3, 0.5, 0.25, 26.0]),
    ("git_status", "", [0.1, 0.05, 0.05, 4.0]),
    ("git_status", FSYNC, [0.1, 0.05, 0.05, 4.0]),
    ("git_clone", "", [1.5, 6.0, 1.3, 44.0]),
    ("git_clone", FSYNC, [0.3, 0.6, 0.3, 42.0]),
    ("sqlite", "", [1.2, 5.5, 2.2, 50.0]),
    ("sqlite", FSYNC, [1.2, 4.6, 2.2, 50.0]),
    ("appends", "", [0.1, 1.1, 0.05, 5.3]),
    ("appends", FSYNC, [0.1, 0.7, 0.05, 5.3]),
    ("remove", "", [0.1, 7.2, 0.05, 22.0]),
    ("remove", FSYNC, [0.1, 0.2, 0.05, 21.0]),
    ("random_reads", "", [1.1, 0.1, 2.5, 7.0]),
];

/// Returns the upper bound for a row's median, if the row has one.
pub fn of(suite: &str, row: &str, clients: u32) -> Option<f64> {
    if suite == "jobs" {
        return of_job(row);
    }
    BOUNDS.iter().find(|bound| (bound.0, bound.1, bound.2) == (suite, row, clients)).map(|bound| bound.3)
}

fn of_job(row: &str) -> Option<f64> {
    JOB_BOUNDS.iter().find_map(|(job, suffix, bounds)| {
        let count = row.strip_prefix(*job)?.strip_prefix('_')?.strip_suffix(*suffix)?;
        Some(bounds[COUNTS.iter().position(|known| *known == count)?])
    })
}
