//! Keeps the log near its limit, and frees the space of what was removed when the disk is almost full. It has
//! new snapshots taken and the logs of groups cut, and gives back space in a thread of its own.
//!
//! A group takes a snapshot, and its log is cut, when the log has outgrown the last snapshot by some
//! megabytes. Hundreds of groups that write a little each would make a log of gigabytes before that. So when
//! the log gets too long, their logs are cut earlier, all in a row. Only then is space given back, because
//! raft-engine moves old entries that are still needed out of the way, and for each of them it reads
//! everything that was written in the same turn.

use std::path::PathBuf;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use eggs_daemon::space;
use eggs_machine::Machine;

use crate::open::FileReplicas;

/// Space is given back when `1 / PURGE_EVERY_SHARE` of the log's limit was written since the last time, or
/// when logs were cut.
const PURGE_EVERY_SHARE: u64 = 32;
/// While cuts are on their way, giving back space waits for them until this many times the limit was written:
/// raft-engine would copy all that is not cut yet of groups with few entries, however large these are.
const WAIT_FOR_CUTS: u64 = 2;
/// This soon after a start, the logs of all groups are shortened if they are too long, however little was
/// written: the last run may have ended before it was time.
const SHORTEN_AFTER: Duration = Duration::from_secs(60);
/// The free space on the disk is checked this long after something was written, and this often while there is
/// little.
const DISK_INTERVAL: Duration = Duration::from_secs(1);

/// Snapshots that found no room are tried again this often while the disk is almost full, and at most this often
/// because it is not any more: one that fills the disk and is dropped makes room itself. A group that may have
/// shrunk does not wait for that.
const ROOM_INTERVAL: Duration = Duration::from_secs(60);

pub(crate) struct LogSpace {
    directory: PathBuf,
    /// When the disk was last checked, and how many bytes had been written by then.
    disk_looked: (Instant, u64),
    /// Set while the disk is almost full, and until the snapshots that failed because of it have been tried with
    /// room: when that began, or when they were last tried.
    short_since: Option<Instant>,
    /// When the disk last had room again.
    emptied: Option<Instant>,
    purging: Option<JoinHandle<()>>,
    /// Bytes written, and how many times logs had been cut, when space was last given back.
    purged_at: (u64, u64),
    started: Instant,
    /// Bytes written when the logs of all groups were last shortened, and how many times logs will have been
    /// cut when that is done.
    shortened_at: Option<(u64, u64)>,
}

impl LogSpace {
    /// For the store in `directory`.
    pub(crate) fn new(directory: PathBuf) -> Self {
        LogSpace {
            directory,
            disk_looked: (Instant::now(), 0),
            short_since: None,
            emptied: None,
            purging: None,
            purged_at: (0, 0),
            started: Instant::now(),
            shortened_at: None,
        }
    }

    /// When [`LogSpace::look`] has something to do without a turn.
    pub(crate) fn due<M: Machine>(&self, replicas: &FileReplicas<M>) -> Option<Instant> {
        let (looked, written) = self.disk_looked;
        (self.short_since.is_some() || replicas.log().written_bytes() != written)
            .then(|| looked + DISK_INTERVAL)
    }

    /// Call this after a turn, and when it is due.
    pub(crate) fn look<M: Machine>(&mut self, replicas: &mut FileReplicas<M>, name: &str) {
        let (written, limit) = (replicas.log().written_bytes(), replicas.log().limit());
        let truncations = replicas.truncations();
        if self.due(replicas).is_some_and(|at| at <= Instant::now()) {
            self.disk_looked = (Instant::now(), written);
            self.look_at_disk(replicas);
        }
        let times = replicas.log().times_long();
        let (since, cut) = self.shortened_at.unwrap_or_default();
        let cutting = truncations < cut && written - since < WAIT_FOR_CUTS * limit;
        let soon = self.shortened_at.is_none() && self.started.elapsed() >= SHORTEN_AFTER;
        if times > 0 && !cutting && (soon || written - since >= limit / 4) {
            self.shortened_at = Some((written, truncations + replicas.shorten_logs(times)));
        }
        let grown = written - self.purged_at.0;
        let due = grown >= limit / PURGE_EVERY_SHARE || truncations != self.purged_at.1;
        let cut = self.shortened_at.map_or(0, |(_, cut)| cut);
        let early = truncations < cut && grown < WAIT_FOR_CUTS * limit;
        if !due || early || self.purging.as_ref().is_some_and(|purging| !purging.is_finished()) {
            return;
        }
        let log = Arc::clone(replicas.log());
        let purging = std::thread::Builder::new().name(format!("{name}-log-purge")).spawn(move || {
            if let Err(error) = log.purge() {
                tracing::warn!(%error, "log space could not be given back");
            }
        });
        if let Ok(purging) = purging {
            (self.purging, self.purged_at) = (Some(purging), (written, truncations));
        }
    }

    fn look_at_disk<M: Machine>(&mut self, replicas: &mut FileReplicas<M>) {
        let is_long_ago = |at: Instant| at.elapsed() >= ROOM_INTERVAL;
        if !space::is_almost_full(&self.directory) {
            if self.short_since.is_some() && self.emptied.is_none_or(is_long_ago) {
                (self.short_since, self.emptied) = (None, Some(Instant::now()));
                replicas.retry_snapshots();
            }
        } else if is_long_ago(*self.short_since.get_or_insert_with(Instant::now)) {
            self.short_since = Some(Instant::now());
            replicas.retry_snapshots();
        } else {
            replicas.renew_snapshots();
        }
    }

    /// Waits for the purge that is under way.
    pub(crate) fn finish(&mut self) {
        if let Some(purging) = self.purging.take() {
            let _ = purging.join();
        }
    }
}
