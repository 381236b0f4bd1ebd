//! Keeps the log near its limit, and does what [`Freeing`] says when the disk is tight. It has new snapshots taken and the logs
//! of groups cut, and gives back space in a thread of its own.
//!
//! A group takes a snapshot, and its log is cut, when the log has outgrown the last snapshot by some
//! megabytes. Hundreds of groups that write a little each would make a log of gigabytes before that. So when
//! the log gets too long, their logs are cut earlier, all in a row. Only then is space given back, because
//! raft-engine moves old entries that are still needed out of the way.
//!
//! Entries that are held for backups come on top of the limit, and have one of their own. Neither a snapshot nor a move would free them,
//! so they do not count when the log is compared with its limit.

use std::path::Path;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use eggs_consensus_core::space::{Freeing, Remedy};

use crate::labels::Labels;
use crate::open::FileReplicas;
use crate::space::{Space, bytes_below};
use crate::state_files;

/// The limit is at least this part of the snapshots. The log then has about a quarter of their bytes, and they cost the same for each byte
/// of it, however large they are.
const SNAPSHOTS_SHARE: u64 = 16;
/// Space is given back when `1 / PURGE_EVERY_SHARE` of the log's limit was written since the last time, or
/// when logs were cut.
const PURGE_EVERY_SHARE: u64 = 32;
/// While cuts are on their way, giving back space waits for them until this many times the limit was written:
/// raft-engine would copy all that is not cut yet of groups with few entries, however large these are.
const WAIT_FOR_CUTS: u64 = 2;
/// Up to this many times the limit is held for backups: 10 s of 14,000 files a second, with 4 KiB inline in each, are 570 MB.
const HELD_LIMITS: u64 = 4;
/// This soon after a start, the logs of all groups are shortened if they are too long, however little was
/// written: the last run may have ended before it was time.
const SHORTEN_AFTER: Duration = Duration::from_secs(60);
/// The free space and the log are looked at before a turn, but at most this often.
const LOOK_INTERVAL: Duration = Duration::from_millis(20);
/// The files are added up this long after something was written, and this often while space is being freed.
const MEASURE_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) struct LogSpace {
    space: Arc<Space>,
    freeing: Freeing,
    /// When the files were last added up.
    snapshot_bytes: u64,
    looked: Instant,
    /// When the files were last added up, and [`changes`] by then; `None` if there is more to do anyway.
    measured: (Instant, Option<u64>),
    purging: Option<JoinHandle<()>>,
    /// The most that was held since space was last given back. The files may still have it.
    held_most: u64,
    /// Bytes written, and [`cuts`], when space was last given back.
    purged_at: (u64, u64),
    started: Instant,
    /// Bytes written when the logs of all groups were last shortened, and how many times logs will have been
    /// cut when that is done.
    shortened_at: Option<(u64, u64)>,
}

/// How many times logs were cut, at a snapshot or later.
fn cuts(replicas: &FileReplicas) -> u64 {
    replicas.truncations() + replicas.releases()
}

/// A number that grows when the log is written or cut.
fn changes(replicas: &FileReplicas) -> u64 {
    replicas.log().written_bytes() + cuts(replicas)
}

impl LogSpace {
    pub(crate) fn new(space: Arc<Space>) -> Self {
        LogSpace {
            space,
            freeing: Freeing::default(),
            snapshot_bytes: 0,
            looked: Instant::now(),
            measured: (Instant::now(), None),
            purging: None,
            held_most: 0,
            purged_at: (0, 0),
            started: Instant::now(),
            shortened_at: None,
        }
    }

    pub(crate) fn directory(&self) -> &Path {
        &self.space.directory
    }

    pub(crate) fn record_metrics(&self, labels: &Labels) {
        self.space.record_metrics(labels);
    }

    /// When [`LogSpace::look`] has something to do without a turn. `now` is the monotonic time of the replicas.
    pub(crate) fn due(&self, replicas: &FileReplicas, now: Duration) -> Option<Instant> {
        let release = replicas
            .held_until()
            .map(|at| (Instant::now() + at.saturating_sub(now)).max(self.looked + LOOK_INTERVAL));
        self.measure_at(replicas).into_iter().chain(release).min()
    }

    fn measure_at(&self, replicas: &FileReplicas) -> Option<Instant> {
        (self.measured.1 != Some(changes(replicas))).then(|| self.measured.0 + MEASURE_INTERVAL)
    }

    /// Call this before a turn, and when it is due. `now` is the monotonic time of the replicas. Returns whether the state must be
    /// rebuilt.
    pub(crate) fn look(&mut self, replicas: &mut FileReplicas, name: &str, now: Duration) -> bool {
        let is_due = self.measure_at(replicas).is_some_and(|at| at <= Instant::now());
        if !is_due && self.looked.elapsed() < LOOK_INTERVAL {
            return false;
        }
        self.looked = Instant::now();
        if self.purging.take_if(|purging| purging.is_finished()).is_some() {
            self.held_most = 0;
        }
        let disk = if is_due { self.space.measure() } else { self.space.look() };
        if is_due {
            self.measured = (self.looked, Some(changes(replicas)));
            self.snapshot_bytes = replicas.needs().snapshot_bytes;
        }
        if replicas.starting() > 0 {
            // What the other groups need is not known yet.
            self.measured.1 = None;
            return false;
        }
        let is_freeing = disk.is_tight() || self.freeing.goes_on();
        let grown_limit = if is_freeing { 1 } else { self.snapshot_bytes / SNAPSHOTS_SHARE };
        let limit = replicas.log().limit.max(grown_limit).max(1);
        // This comes before the remedies, which do not expect to move held entries.
        replicas.hold_at_most(if is_freeing { 0 } else { HELD_LIMITS * limit }, now);
        let held = replicas.held_bytes();
        self.held_most = self.held_most.max(held);
        self.measured.1.take_if(|_| is_freeing || self.space.is_full() || self.purging.is_some());
        let (appended, log) = replicas.log().bytes();
        if is_due && self.purging.is_none() {
            state_files::make_room(&self.space);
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
        let times = log.saturating_sub(self.held_most) / limit;
        if times > 0 && !cutting && (soon || written - since >= limit / 4) {
            self.shortened_at = Some((written, truncations + replicas.shorten_logs(times)));
        }
        let grown = written - self.purged_at.0;
        let due = grown >= limit / PURGE_EVERY_SHARE || cuts(replicas) != self.purged_at.1;
        let cut = self.shortened_at.map_or(0, |(_, cut)| cut);
        let early = truncations < cut && grown < WAIT_FOR_CUTS * limit;
        // Entries that were moved count only once most of them are not needed, or else all others would be moved early too.
        let is_long = || appended >= limit + held || log >= limit.max(3 * replicas.needs().log_bytes) + held;
        // On a full disk there may be no room for what is moved.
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
                tracing::warn!(%error, "log space could not be given back");
            }
        });
        self.purging = purging.ok();
    }

    /// Waits for the purge that is under way, and forgets the counts of this log.
    pub(crate) fn finish(&mut self) {
        (self.purged_at, self.shortened_at) = ((0, 0), None);
        self.freeing.forget_truncations();
        if let Some(purging) = self.purging.take() {
            let _ = purging.join();
        }
    }
}
