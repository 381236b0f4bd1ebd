//! What shards and clients both know of leases, locks and keys: their bounds, where a lock is, and when two
//! conflict.

use std::time::Duration;

use crate::{InodeId, ShardId, pb};

/// After a recall, a directory is not held for this long, so that hosts that share it do not pass it back and
/// forth.
pub const HOLD_PAUSE: Duration = Duration::from_secs(10);
/// The lease of a holder is not renewed while a recall is older than this (HO-6).
pub const RECALL_GRACE: Duration = Duration::from_secs(1);
/// Inode ids that one operation reserves.
pub const RESERVED_MAX: u32 = 4096;
/// The lifetime of a lease unless its holder asks for another.
pub const LEASE: Duration = Duration::from_secs(30);
pub const LEASE_MIN: Duration = Duration::from_secs(1);
pub const LEASE_MAX: Duration = Duration::from_secs(7 * 24 * 3600);
pub const HOLDER_BYTES_MAX: usize = 128;
/// The longest that a leader keeps an `AwaitChange`. Clients, and replicas that pass it on, wait longer for
/// an answer.
pub const AWAIT_MAX: Duration = Duration::from_secs(10);
/// A queued request for a lock is sent again this often, or it loses its place.
pub const ASK_AGAIN: Duration = Duration::from_secs(5);

/// The lifetime of a reader's lease: the longest that a dead reader delays a writer.
pub const READER_LEASE: Duration = Duration::from_secs(5);
/// A reader trusts its shared holds for this long after it has sent an `AwaitRecall` that was answered. The
/// rest of the lifetime allows for clocks that run at different rates.
pub const READER_TRUST: Duration = Duration::from_secs(4);
/// The longest that a leader keeps an `AwaitRecall`. Two in a row end well within [`READER_TRUST`].
pub const AWAIT_RECALL_MAX: Duration = Duration::from_millis(1500);
/// Readers' leases of one shard. They do not count towards [`LEASES_MAX`].
pub const READER_LEASES_MAX: u32 = 8192;
/// Directories of one shard that one reader holds, including recalled ones that it has not acknowledged.
pub const READER_HOLDS_MAX: usize = 16_384;
/// Directories that one read asks to hold.
pub const SHARE_MAX: usize = 64;

/// Leases of one shard. Its leader has a timer for each. Keys can take only half of them.
pub const LEASES_MAX: u32 = 2 * KEYS_MAX;
/// Ranges that are held or asked for on one shard.
pub const CLAIMS_MAX: u32 = 65_536;
/// The same of one file and kind. They share a row.
pub const FILE_CLAIMS_MAX: u32 = 4096;
/// Files that one lease locks or waits for. One command frees them all when it ends.
pub const LEASE_FILES_MAX: u32 = 4096;
/// Keys of one shard.
pub const KEYS_MAX: u32 = 16_384;
pub const VALUE_BYTES_MAX: usize = 4096;

/// The shard that has the locks of a file. The identity is the id of its first version as a rule, so a file
/// that was never moved has its locks beside it.
pub fn shard_of(identity: u64) -> ShardId {
    InodeId(identity).shard()
}

impl pb::AwaitChange {
    pub fn kept_for(&self) -> Duration {
        Duration::from_millis(self.wait_ms.into()).min(AWAIT_MAX)
    }
}

impl pb::AwaitRecall {
    pub fn kept_for(&self) -> Duration {
        Duration::from_millis(self.wait_ms.into()).min(AWAIT_RECALL_MAX)
    }
}

impl pb::shard_request::Op {
    /// For how long a leader may keep the request, so that its silence means nothing.
    pub fn kept_for(&self) -> Duration {
        match self {
            Self::AwaitChange(op) => op.kept_for(),
            Self::AwaitRecall(op) => op.kept_for(),
            _ => Duration::ZERO,
        }
    }
}

impl pb::LockRange {
    /// All of a file, as flock(2) locks it.
    pub fn whole(exclusive: bool) -> Self {
        pb::LockRange { first: 0, last: u64::MAX, exclusive, any_byte: false }
    }

    pub fn overlaps(self, other: Self) -> bool {
        self.first <= other.last && other.first <= self.last
    }

    /// Whether two leases cannot hold these together.
    pub fn conflicts(self, other: Self) -> bool {
        (self.exclusive || other.exclusive) && self.overlaps(other)
    }
}
