//! Upper bounds on counted quantities: fsyncs, waits, requests, memory and bytes sent.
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
    ("photos", "", [1.3, 3.7, 6.5, 37.0]),
    ("photos", FSYNC, [1.3, 3.7, 6.5, 37.0]),
    ("checkpoints", "", [7.0, 12.0, 14.0, 1100.0]),
    ("checkpoints", FSYNC, [7.0, 12.0, 14.0, 1100.0]),
    ("random_reads", "", [1.1, 0.1, 2.5, 7.0]),
];

/// For each operation of the suite `waits`: its name, and the bounds of its waits, its requests, and the
/// bytes that it sends per byte. The first two allow for noise, but not for one more wait or request.
const WRITE_BOUNDS: &[(&str, [f64; 3])] = &[
    ("create_1k", [1.7, 1.5, 1.6]),
    ("create_12k", [1.7, 1.5, 1.1]),
    ("create_100k", [1.7, 1.5, 1.1]),
    ("create_3m", [2.7, 3.5, 1.02]),
    ("exclusive_1k", [1.7, 1.5, 1.6]),
    ("exclusive_12k", [1.7, 1.5, 1.1]),
    ("exclusive_100k", [1.7, 1.5, 1.1]),
    ("exclusive_3m", [2.7, 3.5, 1.02]),
    ("s3_put_1k", [1.7, 3.5, 1.85]),
    ("s3_put_12k", [1.7, 3.5, 1.1]),
    ("s3_put_100k", [1.7, 3.5, 1.1]),
    ("s3_put_3m", [2.7, 4.5, 1.02]),
];

/// For each cold read of the suite `waits`: its name, and the bounds of its round trips and its requests.
const READ_BOUNDS: &[(&str, [f64; 2])] =
    &[("read_1k", [0.7, 0.5]), ("read_12k", [1.7, 2.5]), ("read_100k", [1.7, 4.5])];

/// Returns the upper bound for a row's median, if the row has one.
pub fn of(suite: &str, row: &str, clients: u32) -> Option<f64> {
    if suite == "jobs" {
        return of_job(row);
    }
    if suite == "waits" {
        return of_operation(WRITE_BOUNDS, ["waits", "requests", "sent"], row)
            .or_else(|| of_operation(READ_BOUNDS, ["round_trips", "requests"], row));
    }
    BOUNDS.iter().find(|bound| (bound.0, bound.1, bound.2) == (suite, row, clients)).map(|bound| bound.3)
}

/// Looks up the row `OPERATION_COUNT` in a table whose columns are `counts`.
fn of_operation<const N: usize>(table: &[(&str, [f64; N])], counts: [&str; N], row: &str) -> Option<f64> {
    table.iter().find_map(|(operation, bounds)| {
        let count = row.strip_prefix(*operation)?.strip_prefix('_')?;
        Some(bounds[counts.iter().position(|known| *known == count)?])
    })
}

fn of_job(row: &str) -> Option<f64> {
    JOB_BOUNDS.iter().find_map(|(job, suffix, bounds)| {
        let count = row.strip_prefix(*job)?.strip_prefix('_')?.strip_suffix(*suffix)?;
        Some(bounds[COUNTS.iter().position(|known| *known == count)?])
    })
}
