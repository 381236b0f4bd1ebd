//! Decides when a store's disk is full, how much ballast the store holds, and what it frees in which order
//! (CO-13, ADR 0039).
//!
//! Every way to free space needs space first. So a store owns that space, as a file that it removes when the
//! disk is full.

/// A store adds data only while this much is free besides its ballast, because some writes are always on
/// their way. All other amounts follow from this one.
const SPARE_BYTES: u64 = 64 << 20;
/// The ballast is a quarter of what is spare and stored, for the log of removals and for new snapshots, but
/// at most this much.
const BALLAST_BYTES_MAX: u64 = 2 << 30;
/// The state's file is replaced when it is this many times as long as the keys and values in it.
pub const STATE_FACTOR: u64 = 8;
/// A new file is up to this many times as long as they are.
pub const COPY_FACTOR: u64 = 4;
/// Freeing goes on for this many looks after the disk was tight. Snapshots and the log make room before the
/// copy of the state is due, and that copy frees the most.
const LOOKS_AFTER_TIGHT: u8 = 10;

/// A store's file system, in bytes.
#[derive(Debug, Clone, Copy, Default)]
pub struct Disk {
    pub capacity: u64,
    /// Includes the ballast that the store holds.
    pub free: u64,
    /// The store's files, without the ballast.
    pub stored: u64,
}

impl Disk {
    /// Less on the small file systems that stores of earlier versions may have.
    fn spare(self) -> u64 {
        SPARE_BYTES.min(self.capacity / 8).max(8)
    }

    /// What only the log may use.
    fn last_bytes(self) -> u64 {
        self.spare() / 8
    }

    /// What the store holds unless the disk is full. It grows in steps, so that its file has few extents.
    pub fn ballast(self) -> u64 {
        BALLAST_BYTES_MAX.min((self.spare() + self.stored) / 4 / self.last_bytes() * self.last_bytes())
    }

    /// Whether the store must do without ballast, and refuse what adds data. It takes a little more room to
    /// end that.
    pub fn is_full(self, was_full: bool) -> bool {
        self.free < self.ballast() + self.spare() + if was_full { self.last_bytes() } else { 0 }
    }

    /// Whether the store frees all it can. This begins before the disk is full, because it may be full for
    /// another store on it.
    pub fn is_tight(self) -> bool {
        self.free < self.ballast() + 2 * self.spare()
    }

    /// Whether `bytes` of state or snapshots may be written. They leave half of the ballast's space to what
    /// `frees` space.
    pub fn has_room(self, bytes: u64, frees: bool) -> bool {
        self.free >= bytes.saturating_add(if frees { self.last_bytes() } else { self.ballast() / 2 })
    }
}

/// What the replicas of a store need, whatever their files take.
#[derive(Debug, Clone, Copy, Default)]
pub struct Needs {
    pub snapshot_bytes: u64,
    /// Of the entries after the snapshots.
    pub log_bytes: u64,
    /// Whether a log may have removed much of what its snapshot holds.
    pub has_shrunk: bool,
    pub is_taking_snapshots: bool,
    pub truncations: u64,
}

/// One way to free space.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Remedy {
    /// [`Replicas::renew_snapshots`](crate::Replicas::renew_snapshots)
    RenewSnapshots,
    /// [`Replicas::retry_snapshots`](crate::Replicas::retry_snapshots)
    RetrySnapshots,
    /// Move the entries that are needed to new files, and remove all others.
    RewriteLog,
    /// Replace the state by a copy of its rows.
    CopyState,
    /// Remove the state, and open the store again. It answers nothing meanwhile, so this is the last resort.
    RebuildState,
}

/// Remembers what was tried, so that no step is repeated in vain.
#[derive(Debug, Default)]
pub struct Freeing {
    looks_left: u8,
    /// The least that was free since snapshots were last retried.
    least_free: Option<u64>,
    /// [`Needs::truncations`] at the last rewrite of the log, and at the last copy of the state.
    rewritten_at: Option<u64>,
    copied_at: Option<u64>,
    /// The bytes of rows at the last rebuild, while the disk is tight.
    rebuilt_with: Option<u64>,
}

impl Freeing {
    /// Whether there may be a next step although nothing is written.
    pub fn goes_on(&self) -> bool {
        self.looks_left > 0
    }

    /// The replicas were opened again, and count from 0.
    pub fn forget_truncations(&mut self) {
        (self.rewritten_at, self.copied_at) = (None, None);
    }

    /// The next step, once the log is not being rewritten. `log` and `state` are the bytes of their files.
    /// Snapshots make the log unneeded, and both show how much of the state is needed.
    pub fn next(&mut self, disk: Disk, needs: Needs, log: u64, state: u64) -> Option<Remedy> {
        if needs.is_taking_snapshots {
            return None;
        }
        let rows = needs.snapshot_bytes + needs.log_bytes;
        let now = Some(needs.truncations);
        let least = *self.least_free.insert(self.least_free.unwrap_or(u64::MAX).min(disk.free));
        let held = if disk.is_full(false) { 0 } else { disk.ballast() };
        self.rebuilt_with.take_if(|_| !disk.is_tight());
        self.looks_left = if disk.is_tight() { LOOKS_AFTER_TIGHT } else { self.looks_left.saturating_sub(1) };
        let is_long = state >= STATE_FACTOR * rows + disk.last_bytes();
        let fits = disk.has_room(COPY_FACTOR * rows, false);
        if disk.free - least > least / 4 + disk.last_bytes() {
            self.least_free = None;
            Some(Remedy::RetrySnapshots)
        } else if !self.goes_on() {
            None
        } else if is_long && fits && std::mem::replace(&mut self.copied_at, now) != now {
            // This comes first, because the next two steps are due again and again while anything is written.
            Some(Remedy::CopyState)
        } else if log > 2 * needs.log_bytes + disk.last_bytes()
            && disk.free > held + needs.log_bytes + disk.last_bytes() / 8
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
            // With so little, this store refuses, or a small one on the same disk does.
            self.rebuilt_with = Some(rows);
            Some(Remedy::RebuildState)
        } else {
            None
        }
    }
}
