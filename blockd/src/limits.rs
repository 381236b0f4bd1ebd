//! The limits of a block service (BL-9). A process with `n` disks uses this much memory:
//!
//! - connections: `CONNECTION_WINDOW` (8 MiB, `eggs_daemon::server`) for each connection that sends faster
//!   than the disks accept. Its requests wait there for a slot;
//! - blocks being written: min(32 `n`, [`WRITES_MAX`]) × ([`PIECES_QUEUED`] + 3) megabytes, for the pieces
//!   that are queued, being received, being aligned and being written. Our clients send smaller pieces. This
//!   includes small blocks that are being gathered (256 KiB each) and the checksums of large ones (128 KiB).
//!   The blocks of a streamed span have pieces of 256 KiB, which leaves space for the span's current row;
//! - blocks being read: min(32 `n`, [`READS_MAX`]) × ([`PIECES_QUEUED`] + 2) × [`READ_PIECE_BYTES`], and 2
//!   MiB for each stream that a connection has not sent yet;
//! - batch requests: [`BATCHES_BYTES_MAX`] of contents, doubled while they are arranged as records, and
//!   [`BATCHES_RECEIVED_MAX`] incomplete messages of 8 MiB (4 MiB from our clients);
//! - backup files: [`BACKUPS_RECEIVED_MAX`] of 4 MiB, tripled while they are encrypted or compared;
//! - a bucket: [`BUCKET_UPLOADS_BYTES_MAX`], and about a megabyte for each of [`BUCKET_REQUESTS_MAX`];
//! - compaction: twice [`COMPACTION_BATCH_BYTES`] for each disk;
//! - the index: at most 56 bytes for each block, and 128 while a journal is read or rewritten. [`blocks_max`]
//!   limits the number of blocks.
//!
//! These figures apply with 4 GiB of memory or more. With less, [`for_memory`] lowers the in-flight limits.
//!
//! `tests/system/tests/root/limits.rs` checks the sum, allowing a quarter more for memory that the allocator
//! has not returned. With four disks and 41 clients it measured 0.8 of 1.7 GiB. Transparent huge pages double
//! that, so the allocator of `eggs-blockd` turns them off.

use std::time::Duration;

use eggs_proto::limits::{HEARTBEAT_INTERVAL, STALE_AFTER};

/// Maximum factor by which the in-flight limits shrink when memory is scarce. This factor is reached at 512
/// MiB of memory, where each disk still allows four concurrent reads and four concurrent writes.
const SHRINK_MAX: usize = 8;

/// Scales a limit on requests or bytes in flight to the memory of this process. All limits shrink by the same
/// factor, so their ratios are preserved.
pub(crate) fn for_memory(full: usize) -> usize {
    eggs_daemon::memory::scaled(full).max(full / SHRINK_MAX)
}

/// Maximum number of concurrent block writes on one disk. More would not be faster, and each write is a
/// thread that mostly waits for the network. Sixteen clients, each with two spans of six blocks in flight
/// over eight disks, need 24.
pub const WRITES_PER_DISK_MAX: usize = 32;
/// Maximum number of concurrent block reads from one disk.
pub const READS_PER_DISK_MAX: usize = 32;
/// Maximum number of long reads that wait for the arm of one hard disk. The remaining read slots stay free
/// for short reads.
pub const LONG_READS_PER_DISK_MAX: usize = 24;
/// Maximum number of concurrent block writes on all disks. It takes six hung disks to occupy all slots, so
/// other disks keep working. Together with `READS_MAX` this stays below the runtime's limit on blocking
/// threads (512).
pub const WRITES_MAX: usize = 192;
/// Maximum number of concurrent block reads from all disks.
pub const READS_MAX: usize = 192;
/// Maximum number of requests that wait for a concurrency slot, counted separately for writes and reads.
/// Further requests are rejected as busy.
pub const WAITING_MAX: usize = 512;
/// Maximum time that a request waits for a concurrency slot. This is long enough for a burst of requests to
/// pass, but does not wait out a hung disk.
pub const WAIT_MAX: Duration = Duration::from_secs(2);

/// Number of data chunks (pieces) queued between the network and the disk's thread. With one more chunk being
/// handled on each side, both sides work concurrently.
pub const PIECES_QUEUED: usize = 2;
/// The size of the chunks in which a range of a block is read and sent.
pub const READ_PIECE_BYTES: u32 = 512 << 10;

/// Maximum time for receiving or sending a whole block. For the largest block this is one megabyte per
/// second.
pub const TRANSFER_MAX: Duration = Duration::from_secs(128);
/// Maximum time that a peer may be unresponsive during a transfer.
pub const SILENCE_MAX: Duration = Duration::from_secs(20);

/// How often each disk's health is checked.
pub const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum duration of a disk check. If a check takes longer, the disk counts as lost.
pub const CHECK_MAX: Duration = Duration::from_secs(5);
/// Maximum duration of a write or a sync before the disk counts as lost. This is needed because a disk that
/// no longer writes may still answer checks from memory.
pub const UNDERWAY_MAX: Duration = Duration::from_secs(20);
/// Maximum time that startup waits for all disks to open. A disk that was shut down cleanly takes a second or
/// two.
pub const OPEN_MAX: Duration = Duration::from_secs(20);
/// The pause before a disk is opened again, after this process had no file descriptors or memory for it.
pub const SHORTAGE_PAUSE: Duration = Duration::from_secs(1);
/// Maximum time that a heartbeat waits for new disks to be formatted. The heartbeat interval plus this wait
/// is still short enough that the registry does not mark the host's other disks as stale.
pub const MAKE_MAX: Duration = Duration::from_secs(2);
/// How long heartbeats omit a disk that the cluster has rejected. A heartbeat that included the disk would be
/// rejected as a whole.
pub const REFUSED_PAUSE: Duration = Duration::from_secs(2);
/// How long requests in flight may take when the service stops.
pub const DRAIN_MAX: Duration = Duration::from_secs(10);

/// Maximum number of segments that each disk keeps open.
pub const OPEN_SEGMENTS_MAX: usize = 128;
/// Number of segments that each disk may keep open even if the process has many disks and a low limit on open
/// files.
const OPEN_SEGMENTS_MIN: usize = 4;

/// Returns how many segments each disk keeps open, in a process with `disks` disks that may open
/// `descriptors` files. All disks together use a quarter of the descriptors; connections may use half.
pub fn open_segments_max(disks: usize, descriptors: usize) -> usize {
    (descriptors / 4 / disks.max(1)).clamp(OPEN_SEGMENTS_MIN, OPEN_SEGMENTS_MAX)
}

/// Returns how many blocks each disk accepts, in a process with `disks` disks. `budget` is the setting
/// `--index-memory`.
pub fn blocks_max(budget: Option<u64>, disks: usize) -> usize {
    eggs_blockd_core::index::blocks_max(budget, eggs_daemon::memory::of_host(), disks)
}

/// Number of bytes that compaction moves in one batch. A batch may exceed this by one large block.
pub const COMPACTION_BATCH_BYTES: u64 = 4 << 20;
/// Number of bytes that compaction moves per second. This takes a tenth of a slow disk's time.
pub const COMPACTION_BYTES_PER_SECOND: u64 = 32 << 20;
/// How often to check whether a disk needs compaction.
pub const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(2);
/// The pause after disk maintenance has failed.
pub const MAINTENANCE_PAUSE: Duration = Duration::from_secs(60);

/// Maximum number of blocks or ranges in one request: as many of the smallest blocks as fit in a message.
pub const BATCH_BLOCKS_MAX: usize = 8192;
/// Maximum total size of the blocks in one batch request.
pub const BATCH_BYTES_MAX: usize = 8 << 20;
/// Maximum total memory, in bytes, that all batch requests in progress may reserve. Further requests are
/// rejected as busy.
pub const BATCHES_BYTES_MAX: usize = 128 << 20;
/// Maximum number of batch requests with block contents that are received or handled concurrently. Further
/// requests wait unread.
pub const BATCHES_RECEIVED_MAX: usize = 32;
/// Maximum number of blocks of one disk that are checked concurrently. It is low because a scrub must not
/// starve the disk's readers.
pub const CHECKS_PER_DISK_MAX: usize = 2;
/// Time after which a request to check blocks is answered with the results so far.
pub const CHECK_REQUEST_MAX: Duration = Duration::from_secs(5);

/// Maximum number of backup requests that are received or handled concurrently. A janitor sends one for each
/// disk or bucket that stores backups.
pub const BACKUPS_RECEIVED_MAX: usize = 16;
/// Maximum number of names in one page of a disk's backup listing, which keeps the page below a megabyte.
pub const BACKUP_NAMES_MAX: usize = 16 << 10;

/// Maximum total size of the blocks that wait for upload to one bucket: a dozen spans of the usual size.
pub const BUCKET_UPLOADS_BYTES_MAX: usize = 512 << 20;
/// Maximum number of concurrent requests to one bucket. A single batch request may use `BUCKET_BATCH_MAX` of
/// them.
pub const BUCKET_REQUESTS_MAX: usize = 256;
pub const BUCKET_BATCH_MAX: usize = 64;

const _: () = {
    assert!(WRITES_MAX + READS_MAX < 512 - 64);
    assert!(WRITES_PER_DISK_MAX * 2 <= WRITES_MAX && READS_PER_DISK_MAX * 2 <= READS_MAX);
    assert!(MAKE_MAX.as_millis() + HEARTBEAT_INTERVAL.as_millis() < STALE_AFTER.as_millis());
    assert!(READ_PIECE_BYTES as usize <= eggs_proto::limits::DATA_MESSAGE_BYTES);
};
