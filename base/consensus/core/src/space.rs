//! Decides when a metadata daemon's disk is full, how much space the daemon reserves, and in which order it
//! frees space (CO-13, ADR 0039).
//!
//! Every way of freeing space needs some space first. The daemon therefore reserves that space in a ballast
//! file, which it removes when the disk is full.

/// A metadata daemon adds data only while this much space is free in addition to its reserved space
/// (ballast), because some writes are always in flight. All other thresholds derive from this one.
const SPARE_BYTES: u64 = 64 << 20;
/// Maximum size of the file that reserves disk space (the ballast). Below this limit, the ballast is a
/// quarter of the sum of the free-space margin and the stored bytes, to leave space for logging removals and
/// for new snapshots.
const BALLAST_BYTES_MAX: u64 = 2 << 30;
/// The state file is replaced when it is this many times as large as the keys and values in it.
pub const STATE_FACTOR: u64 = 8;
/// A newly copied state file is up to this many times as large as the keys and values in it.
pub const COPY_FACTOR: u64 = 4;
/// Freeing space continues for this many disk checks after the disk was last almost full. Otherwise it would
/// stop too early: snapshots and the log rewrite free some space before the state file is due to be compacted
/// by copying, which frees the most.
const CHECKS_AFTER_TIGHT: u8 = 10;

/// Space usage of a store's file system, in bytes.
#[derive(Debug, Clone, Copy, Default)]
pub struct Disk {
    pub capacity: u64,
    /// Free space, including the space that the store's own reserve file (ballast) occupies.
    pub free: u64,
    /// Size of the store's files, excluding the file that reserves space (the ballast).
    pub stored: u64,
}

impl Disk {
    /// Returns the margin of free space to maintain. The margin is lower on small file systems, which
    /// metadata daemons set up with earlier versions may use.
    fn spare(self) -> u64 {
        SPARE_BYTES.min(self.capacity / 8).max(8)
    }

    /// Returns the space that only the log may use.
    fn log_reserve(self) -> u64 {
        self.spare() / 8
    }

    /// Returns the size of the file that reserves space (the ballast), which exists unless the disk is full.
    /// The size grows in steps, so that the file has few extents.
    pub fn ballast(self) -> u64 {
        BALLAST_BYTES_MAX.min((self.spare() + self.stored) / 4 / self.log_reserve() * self.log_reserve())
    }

    /// Returns whether the store must release its reserved space (ballast) and refuse writes that add data.
    /// Leaving the full state takes a little more free space than entering it.
    pub fn is_full(self, was_full: bool) -> bool {
        self.free < self.ballast() + self.spare() + if was_full { self.log_reserve() } else { 0 }
    }

    /// Returns whether the store should free all the space it can. Freeing begins before the disk is full,
    /// because the disk may already be full for another store that shares it.
    pub fn is_tight(self) -> bool {
        self.free < self.ballast() + 2 * self.spare()
    }

    /// Returns whether `bytes` of state or snapshots may be written. Ordinary writes must leave half of the
    /// reserved space (ballast) for writes that free space, for which `frees` is true.
    pub fn has_room(self, bytes: u64, frees: bool) -> bool {
        self.free >= bytes.saturating_add(if frees { self.log_reserve() } else { self.ballast() / 2 })
    }
}

/// The space that the replicas of a store need, regardless of the actual size of their files.
#[derive(Debug, Clone, Copy, Default)]
pub struct Needs {
    pub snapshot_bytes: u64,
    /// Size of the log entries after the snapshots.
    pub log_bytes: u64,
    /// Whether some group's log may have deleted much of the data in its snapshot.
    pub has_shrunk: bool,
    pub is_taking_snapshots: bool,
    pub truncations: u64,
}

/// One way to free space.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Remedy {
    /// Take new snapshots of groups that may have shrunk, with
    /// [`Replicas::renew_snapshots`](crate::Replicas::renew_snapshots).
    RenewSnapshots,
    /// Retry the snapshots that failed for lack of space, with
    /// [`Replicas::retry_snapshots`](crate::Replicas::retry_snapshots).
    RetrySnapshots,
    /// Move the log entries that are still needed to new files, and remove the old files.
    RewriteLog,
    /// Compact the state file by replacing it with a fresh copy of its rows.
    CopyState,
    /// Remove the state and reopen the store. The store serves no requests in the meantime, so this is the
    /// last resort.
    RebuildState,
}

/// Records which ways of freeing disk space have been tried, so that none is repeated in vain.
#[derive(Debug, Default)]
pub struct Freeing {
    checks_left: u8,
    /// The lowest free space seen since snapshots were last retried.
    least_free: Option<u64>,
    /// [`Needs::truncations`] at the last rewrite of the log, and at the last copy of the state.
    rewritten_at: Option<u64>,
    copied_at: Option<u64>,
    /// Size of the rows in bytes when the state was last rebuilt. Cleared once the disk is no longer almost
    /// full.
    rebuilt_with: Option<u64>,
}

impl Freeing {
    /// Returns whether another step to free disk space may become due even if nothing is written.
    pub fn goes_on(&self) -> bool {
        self.checks_left > 0
    }

    /// Resets the recorded truncation counts. Called when the replicas are reopened and count from 0 again.
    pub fn forget_truncations(&mut self) {
        (self.rewritten_at, self.copied_at) = (None, None);
    }

    /// Returns the next step to free disk space. Must not be called while the log is being rewritten. `log`
    /// and `state` are the sizes of their files in bytes. Snapshots make the log obsolete, and snapshots and
    /// log together show how much of the state file is needed.
    pub fn next(&mut self, disk: Disk, needs: Needs, log: u64, state: u64) -> Option<Remedy> {
        if needs.is_taking_snapshots {
            return None;
        }
        let rows = needs.snapshot_bytes + needs.log_bytes;
        let now = Some(needs.truncations);
        let least = *self.least_free.insert(self.least_free.unwrap_or(u64::MAX).min(disk.free));
        let held = if disk.is_full(false) { 0 } else { disk.ballast() };
        self.rebuilt_with.take_if(|_| !disk.is_tight());
        self.checks_left =
            if disk.is_tight() { CHECKS_AFTER_TIGHT } else { self.checks_left.saturating_sub(1) };
        let is_long = state >= STATE_FACTOR * rows + disk.log_reserve();
        let fits = disk.has_room(COPY_FACTOR * rows, false);
        if disk.free - least > least / 4 + disk.log_reserve() {
            self.least_free = None;
            Some(Remedy::RetrySnapshots)
        } else if !self.goes_on() {
            None
        } else if is_long && fits && std::mem::replace(&mut self.copied_at, now) != now {
            // Compact the state file first, because the log rewrite and new snapshots keep becoming due as
            // long as anything is written.
            Some(Remedy::CopyState)
        } else if log > 2 * needs.log_bytes + disk.log_reserve()
            && disk.free > held + needs.log_bytes + disk.log_reserve() / 8
            && std::mem::replace(&mut self.rewritten_at, now) != now
        {
            Some(Remedy::RewriteLog)
        } else if needs.has_shrunk {
            Some(Remedy::RenewSnapshots)
        } else if is_long
            && !fits
            && disk.free < disk.ballast() + disk.spare() * 3 / 2
            && self.rebuilt_with.is_none_or(|before| rows < before / 2)
        {
            // Free space is so low that this store refuses writes, or a smaller store on the same disk does.
            self.rebuilt_with = Some(rows);
            Some(Remedy::RebuildState)
        } else {
            None
        }
    }
}
