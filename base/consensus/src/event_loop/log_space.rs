//! Keeps the log near its size limit, and carries out the steps that [`Freeing`] chooses when the disk is low
//! on space. Requests new snapshots and log truncations, and reclaims space in a separate thread.
//!
//! Normally a group takes a snapshot and truncates its log when the log has outgrown the last snapshot by
//! some megabytes. With hundreds of groups that each write a little, the shared log would reach gigabytes
//! before that happens. So when the log gets too long, the groups' logs are truncated early, all in one
//! batch. Space is reclaimed only afterwards, because raft-engine has to rewrite the old entries that are
//! still needed.
//!
//! Entries that are held for backups have a separate limit, in addition to the log's limit. Neither a
//! snapshot nor a rewrite would free them, so they do not count when the log is compared with its limit.

use std::path::Path;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use eggs_consensus_core::space::{Freeing, Remedy};

use crate::labels::StoreLabels;
use crate::open::FileReplicas;
use crate::space::{StoreSpace, bytes_below};
use crate::state_files;

/// The log's size limit is at least the total snapshot size divided by this number. The log then has about a
/// quarter of the snapshots' bytes, and the snapshot cost per byte of log stays constant, however large the
/// snapshots are.
const SNAPSHOTS_SHARE: u64 = 16;
/// Unneeded log files are purged when `1 / PURGE_EVERY_SHARE` of the log's size limit has been written since
/// the last purge, or when logs were truncated.
const PURGE_EVERY_SHARE: u64 = 32;
/// While log truncations are pending, the purge of old log files waits for them until this multiple of the
/// log's size limit has been written. Otherwise raft-engine would copy all untruncated entries of groups that
/// have few entries, however large those entries are.
const WAIT_FOR_CUTS: u64 = 2;
/// Maximum size of the log entries that are kept only for backups, as a multiple of the log's size limit. For
/// scale, 10 s of 14,000 files per second with 4 KiB of inline data each is 570 MB.
const HELD_LIMITS: u64 = 4;
/// Time after startup at which the logs of all groups are truncated if they are too long, however little has
/// been written. The previous process may have exited before that truncation was due.
const SHORTEN_AFTER: Duration = Duration::from_secs(60);
/// Minimum interval between checks of the free space and the log size. The checks run at the start of an
/// event loop iteration.
const CHECK_INTERVAL: Duration = Duration::from_millis(20);
/// Delay after a write before the store's files are measured. Also the interval between measurements while
/// space is being freed.
const MEASURE_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) struct LogSpace {
    space: Arc<StoreSpace>,
    freeing: Freeing,
    /// Total size of the snapshots at the last measurement.
    snapshot_bytes: u64,
    checked_at: Instant,
    /// When the files were last measured, and the value of [`changes`] at that time. The value is `None` if
    /// another measurement is needed even without changes.
    measured: (Instant, Option<u64>),
    purging: Option<JoinHandle<()>>,
    /// The peak size of the log entries kept for backups since old log files were last purged. The log files
    /// may still contain that much.
    held_peak: u64,
    /// The number of bytes written to the log, and the truncation count ([`cuts`]), when old log files were
    /// last purged.
    purged_at: (u64, u64),
    started: Instant,
    /// The number of bytes written when the logs of all groups were last shortened, and the truncation count
    /// that will be reached when that shortening is complete.
    shortened_at: Option<(u64, u64)>,
}

/// Returns how many times logs have been truncated, either after a snapshot or when entries kept for backups
/// were released.
fn cuts(replicas: &FileReplicas) -> u64 {
    replicas.truncations() + replicas.releases()
}

/// Returns a counter that increases whenever the log is written or truncated.
fn changes(replicas: &FileReplicas) -> u64 {
    replicas.log().written_bytes() + cuts(replicas)
}

impl LogSpace {
    pub(crate) fn new(space: Arc<StoreSpace>) -> Self {
        LogSpace {
            space,
            freeing: Freeing::default(),
            snapshot_bytes: 0,
            checked_at: Instant::now(),
            measured: (Instant::now(), None),
            purging: None,
            held_peak: 0,
            purged_at: (0, 0),
            started: Instant::now(),
            shortened_at: None,
        }
    }

    pub(crate) fn directory(&self) -> &Path {
        &self.space.directory
    }

    pub(crate) fn record_metrics(&self, labels: &StoreLabels) {
        self.space.record_metrics(labels);
    }

    /// Returns when [`LogSpace::check`] must next be called even if the event loop has no other work. `now`
    /// is the monotonic time of the replicas.
    pub(crate) fn due(&self, replicas: &FileReplicas, now: Duration) -> Option<Instant> {
        let release = replicas
            .held_until()
            .map(|at| (Instant::now() + at.saturating_sub(now)).max(self.checked_at + CHECK_INTERVAL));
        self.measure_at(replicas).into_iter().chain(release).min()
    }

    fn measure_at(&self, replicas: &FileReplicas) -> Option<Instant> {
        (self.measured.1 != Some(changes(replicas))).then(|| self.measured.0 + MEASURE_INTERVAL)
    }

    /// Checks the free space and the log size, and frees space if needed. Call this before each event loop
    /// iteration and at the time that `due` returns. `now` is the monotonic time of the replicas. Returns
    /// whether the state must be rebuilt.
    pub(crate) fn check(&mut self, replicas: &mut FileReplicas, name: &str, now: Duration) -> bool {
        let is_due = self.measure_at(replicas).is_some_and(|at| at <= Instant::now());
        if !is_due && self.checked_at.elapsed() < CHECK_INTERVAL {
            return false;
        }
        self.checked_at = Instant::now();
        if self.purging.take_if(|purging| purging.is_finished()).is_some() {
            self.held_peak = 0;
        }
        let disk = if is_due { self.space.measure() } else { self.space.check() };
        if is_due {
            self.measured = (self.checked_at, Some(changes(replicas)));
            self.snapshot_bytes = replicas.needs().snapshot_bytes;
        }
        if replicas.starting() > 0 {
            // The space requirements of the groups that are still starting are not known yet.
            self.measured.1 = None;
            return false;
        }
        let is_freeing = disk.is_tight() || self.freeing.goes_on();
        let grown_limit = if is_freeing { 1 } else { self.snapshot_bytes / SNAPSHOTS_SHARE };
        let limit = replicas.log().limit.max(grown_limit).max(1);
        // Limit the log entries that are kept for backups before freeing space, because the steps that free
        // space do not expect to rewrite such entries.
        replicas.hold_at_most(if is_freeing { 0 } else { HELD_LIMITS * limit }, now);
        let held = replicas.held_bytes();
        self.held_peak = self.held_peak.max(held);
        self.measured.1.take_if(|_| is_freeing || self.space.is_full() || self.purging.is_some());
        let (appended, log) = replicas.log().bytes();
        if is_due && self.purging.is_none() {
            state_files::remove_damaged_if_low_on_space(&self.space);
            let state = if is_freeing { bytes_below(&self.space.directory.join("state")) } else { 0 };
            match self.freeing.next(disk, replicas.needs(), log, state) {
                Some(Remedy::RenewSnapshots) => _ = replicas.renew_snapshots(),
                Some(Remedy::RetrySnapshots) => replicas.retry_snapshots(),
                Some(Remedy::RewriteLog) => self.purge(replicas, name, true),
                Some(Remedy::CopyState) => replicas.state_mut().free_space(),
                Some(Remedy::RebuildState) => return true,
                None => {}
            }
        }
        let written = replicas.log().written_bytes();
        let truncations = replicas.truncations();
        let (since, cut) = self.shortened_at.unwrap_or_default();
        let cutting = truncations < cut && written - since < WAIT_FOR_CUTS * limit;
        let soon = self.shortened_at.is_none() && self.started.elapsed() >= SHORTEN_AFTER;
        let times = log.saturating_sub(self.held_peak) / limit;
        if times > 0 && !cutting && (soon || written - since >= limit / 4) {
            self.shortened_at = Some((written, truncations + replicas.shorten_logs(times)));
        }
        let grown = written - self.purged_at.0;
        let due = grown >= limit / PURGE_EVERY_SHARE || cuts(replicas) != self.purged_at.1;
        let cut = self.shortened_at.map_or(0, |(_, cut)| cut);
        let early = truncations < cut && grown < WAIT_FOR_CUTS * limit;
        // The files of rewritten entries count towards the log's size limit only once most of their entries
        // are no longer needed. Otherwise they would cause all other entries to be rewritten early too.
        let is_long = || appended >= limit + held || log >= limit.max(3 * replicas.needs().log_bytes) + held;
        // A full disk may have no space for the entries that a purge rewrites.
        if due && !early && !self.space.is_full() && self.purging.is_none() && is_long() {
            self.purge(replicas, name, false);
        }
        false
    }

    fn purge(&mut self, replicas: &FileReplicas, name: &str, all: bool) {
        let log = Arc::clone(replicas.log());
        self.purged_at = (log.written_bytes(), cuts(replicas));
        let purging = std::thread::Builder::new().name(format!("{name}-log-purge")).spawn(move || {
            if let Err(error) = log.purge(all) {
                tracing::warn!(%error, "log space could not be reclaimed");
            }
        });
        self.purging = purging.ok();
    }

    /// Waits for any purge in progress, and resets the counters that refer to the current log.
    pub(crate) fn finish(&mut self) {
        (self.purged_at, self.shortened_at) = ((0, 0), None);
        self.freeing.forget_truncations();
        if let Some(purging) = self.purging.take() {
            let _ = purging.join();
        }
    }
}
