//! Definitions of leases, locks and keys that shards and clients share: their limits, the shard of a lock,
//! and when two locks conflict.

use std::time::Duration;

use crate::{InodeId, ShardId, pb};

/// After a recall, a directory is not delegated again for this long, so that hosts that share it do not pass
/// it back and forth.
pub const HOLD_PAUSE: Duration = Duration::from_secs(10);
/// The lease of a delegation's holder is not renewed while a recall is older than this (HO-6).
pub const RECALL_GRACE: Duration = Duration::from_secs(1);
/// Maximum number of inode ids that one operation reserves.
pub const RESERVED_MAX: u32 = 4096;
/// The lifetime of a lease unless its holder asks for another.
pub const LEASE: Duration = Duration::from_secs(30);
pub const LEASE_MIN: Duration = Duration::from_secs(1);
pub const LEASE_MAX: Duration = Duration::from_secs(7 * 24 * 3600);
pub const HOLDER_BYTES_MAX: usize = 128;
/// The longest time that a leader keeps an `AwaitChange` pending. Clients, and replicas that forward it, wait
/// longer for a reply.
pub const AWAIT_MAX: Duration = Duration::from_secs(10);
/// A queued request for a lock must be sent again this often, or it loses its position in the queue.
pub const ASK_AGAIN: Duration = Duration::from_secs(5);

/// The lifetime of a reader's lease: the longest that a dead reader delays a writer.
pub const READER_LEASE: Duration = Duration::from_secs(5);
/// A reader trusts its read delegations for this long after sending an `AwaitRecall` that got a reply. The
/// rest of the lease's lifetime allows for clocks that run at different rates.
pub const READER_TRUST: Duration = Duration::from_secs(4);
/// The longest time that a leader keeps an `AwaitRecall` pending. Two in a row end well within
/// [`READER_TRUST`].
pub const AWAIT_RECALL_MAX: Duration = Duration::from_millis(1500);
/// Maximum number of reader leases per shard. They do not count towards [`LEASES_MAX`].
pub const READER_LEASES_MAX: u32 = 8192;
/// Maximum number of read delegations per reader and shard, including recalled ones that the reader has not
/// acknowledged.
pub const READER_HOLDS_MAX: usize = 16_384;
/// Maximum number of directories for which one read requests a read delegation.
pub const SHARE_MAX: usize = 64;

/// Maximum number of leases per shard. The leader has a timer for each. Keys can use only half of them.
pub const LEASES_MAX: u32 = 2 * KEYS_MAX;
/// Maximum number of lock ranges that are held or requested on one shard.
pub const CLAIMS_MAX: u32 = 65_536;
/// Maximum number of lock ranges of one kind that are held or requested on one file. They share a row.
pub const FILE_CLAIMS_MAX: u32 = 4096;
/// Maximum number of files that one lease locks or waits for. A single command frees them all when the lease
/// ends.
pub const LEASE_FILES_MAX: u32 = 4096;
/// Maximum number of keys per shard.
pub const KEYS_MAX: u32 = 16_384;
pub const VALUE_BYTES_MAX: usize = 4096;

/// Returns the shard that has the locks of a file. The identity is usually the id of the file's first
/// version, so a file that was never moved has its locks on its own shard.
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
    /// Returns how long a leader may keep the request pending, during which the lack of a reply does not
    /// indicate a failure.
    pub fn kept_for(&self) -> Duration {
        match self {
            Self::AwaitChange(op) => op.kept_for(),
            Self::AwaitRecall(op) => op.kept_for(),
            _ => Duration::ZERO,
        }
    }
}

impl pb::LockRange {
    /// Returns the range of a whole file, as flock(2) locks it.
    pub fn whole(exclusive: bool) -> Self {
        pb::LockRange { first: 0, last: u64::MAX, exclusive, any_byte: false }
    }

    pub fn overlaps(self, other: Self) -> bool {
        self.first <= other.last && other.first <= self.last
    }

    /// Whether these two lock ranges cannot be held by different leases at the same time.
    pub fn conflicts(self, other: Self) -> bool {
        (self.exclusive || other.exclusive) && self.overlaps(other)
    }
}
