//! The limits of a block service (BL-9). Memory, in a process with `n` disks:
//!
//! - connections: `CONNECTION_WINDOW` (8 MiB, `eggs_daemon::server`) for each that sends more than the disks take. Its
//!   requests wait there for a place;
//! - blocks being written: min(32 `n`, [`WRITES_MAX`]) × ([`PIECES_QUEUED`] + 3) megabytes, for the pieces that are
//!   queued, being received, being aligned and being written. Pieces of our clients are shorter. This includes small blocks that are
//!   being gathered (256 KiB each) and the checksums of large ones (128 KiB);
//! - blocks being read: min(32 `n`, [`READS_MAX`]) × ([`PIECES_QUEUED`] + 2) × [`READ_PIECE_BYTES`], and 2 MiB for each
//!   stream that a connection has not sent yet;
//! - requests about several blocks: [`BATCHES_BYTES_MAX`] of contents, twice while they are arranged as records, and
//!   [`BATCHES_RECEIVED_MAX`] incomplete messages of 8 MiB (4 MiB from our clients);
//! - files of backups: [`BACKUPS_RECEIVED_MAX`] of 4 MiB, three times while they are encrypted or compared;
//! - a bucket: [`BUCKET_UPLOADS_BYTES_MAX`], and about a megabyte for each of [`BUCKET_REQUESTS_MAX`];
//! - compaction: [`COMPACTION_BATCH_BYTES`] for each disk, twice;
//! - the index: at most 56 bytes for each block, and 128 while a journal is read or rewritten. [`blocks_max`] limits the blocks.
//!
//! These are the figures with 4 GiB of memory or more. With less, [`for_memory`] lowers the limits of what is in flight.
//!
//! `tests/system/tests/root/limits.rs` checks the sum, with a quarter more for memory that the allocator has not returned. With four
//! disks and 41 clients it has measured 0.8 of 1.7 GiB. Transparent huge pages double that, so `eggs-blockd` turns them off.

use std::time::Duration;

use eggs_proto::limits::{HEARTBEAT_INTERVAL, STALE_AFTER};

/// With little memory, the limits of what is in flight shrink at most by this factor, which they reach at 512 MiB. A disk then still has
/// four places in each direction.
const SHRINK_MAX: usize = 8;

/// Scales a limit of requests or bytes in flight to the memory of this process. All limits shrink alike, so their ratios hold.
pub(crate) fn for_memory(full: usize) -> usize {
    eggs_daemon::memory::scaled(full).max(full / SHRINK_MAX)
}

/// Blocks that are being written on one disk. More would not make it faster, and each is a thread that mostly waits for
/// the network. Sixteen clients with two spans of six blocks in flight over eight disks make 24.
pub const WRITES_PER_DISK_MAX: usize = 32;
/// Blocks being read from one disk.
pub const READS_PER_DISK_MAX: usize = 32;
/// Those of them on a hard disk that are long, and wait for its arm. The other places stay free for short reads.
pub const LONG_READS_PER_DISK_MAX: usize = 24;
/// Blocks that are being written on all disks. Six hung disks can hold this many, so others still work. Together with
/// the reads it stays below the runtime's limit of blocking threads (512).
pub const WRITES_MAX: usize = 192;
/// Blocks being read from all disks.
pub const READS_MAX: usize = 192;
/// Requests that wait for one of these places, counted separately for writes and reads. More are refused as busy.
pub const WAITING_MAX: usize = 512;
/// How long they wait. A burst is over by then, a hung disk is not.
pub const WAIT_MAX: Duration = Duration::from_secs(2);

/// Pieces between the network and the disk's thread. With one being handled on either side, the two work at the same
/// time.
pub const PIECES_QUEUED: usize = 2;
/// The size of the pieces in which a range is read and sent.
pub const READ_PIECE_BYTES: u32 = 512 << 10;

/// The longest time in which a whole block may arrive or leave: a megabyte per second for the largest.
pub const TRANSFER_MAX: Duration = Duration::from_secs(128);
/// The longest time that a peer may be silent in between.
pub const SILENCE_MAX: Duration = Duration::from_secs(20);

/// How often a disk is checked.
pub const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A disk is lost if a check takes this long …
pub const CHECK_MAX: Duration = Duration::from_secs(5);
/// … or if a write or a sync takes this long, since a disk may still answer checks from memory when it does not write
/// any more.
pub const UNDERWAY_MAX: Duration = Duration::from_secs(20);
/// How long a start waits for all of its disks to open. A disk that was stopped in order takes a second or two.
pub const OPEN_MAX: Duration = Duration::from_secs(20);
/// The pause before a disk is opened again, after this process had no file descriptors or memory for it.
pub const SHORTAGE_PAUSE: Duration = Duration::from_secs(1);
/// How long a heartbeat waits for new disks to be made. Even with the pause before it, it then comes before the other
/// disks are stale.
pub const MAKE_MAX: Duration = Duration::from_secs(2);
/// How long heartbeats leave out a disk that the cluster has refused. With it, they would be refused as a whole.
pub const REFUSED_PAUSE: Duration = Duration::from_secs(2);
/// How long requests in flight may take when the service stops.
pub const DRAIN_MAX: Duration = Duration::from_secs(10);

/// The most segments that each disk keeps open …
pub const OPEN_SEGMENTS_MAX: usize = 128;
/// … and the fewest, if the process has many disks and may open few files.
const OPEN_SEGMENTS_MIN: usize = 4;

/// How many segments each disk keeps open, in a process with this many disks that may open `descriptors` files. All
/// disks together use a quarter of the files; connections may use half.
pub fn open_segments_max(disks: usize, descriptors: usize) -> usize {
    (descriptors / 4 / disks.max(1)).clamp(OPEN_SEGMENTS_MIN, OPEN_SEGMENTS_MAX)
}

/// How many blocks each disk takes, in a process with this many disks. `budget` is the setting `--index-memory`.
pub fn blocks_max(budget: Option<u64>, disks: usize) -> usize {
    eggs_blockd_core::index::blocks_max(budget, eggs_daemon::memory::of_host(), disks)
}

/// How many bytes compaction moves at once, in addition to one larger block …
pub const COMPACTION_BATCH_BYTES: u64 = 4 << 20;
/// … and in one second: a tenth of a slow disk's time.
pub const COMPACTION_BYTES_PER_SECOND: u64 = 32 << 20;
/// How often to check whether a disk needs compaction …
pub const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(2);
/// … and the pause after a failure.
pub const MAINTENANCE_PAUSE: Duration = Duration::from_secs(60);

/// The most blocks or ranges in one request: as many of the smallest as fit in a message.
pub const BATCH_BLOCKS_MAX: usize = 8192;
/// The most bytes of all blocks in one such request.
pub const BATCH_BYTES_MAX: usize = 8 << 20;
/// The most bytes that all such requests may hold together. More are refused as busy.
pub const BATCHES_BYTES_MAX: usize = 128 << 20;
/// Requests with the contents of several blocks that are received or handled at the same time. Others wait unread.
pub const BATCHES_RECEIVED_MAX: usize = 32;
/// Blocks of one disk that are checked at the same time, since a scrub must leave the disk to its readers.
pub const CHECKS_PER_DISK_MAX: usize = 2;
/// A request for checks is answered after this time, with the results so far.
pub const CHECK_REQUEST_MAX: Duration = Duration::from_secs(5);

/// Requests about backups that are received or handled at the same time. A janitor sends one for each place.
pub const BACKUPS_RECEIVED_MAX: usize = 16;
/// The names in one page of a disk's backups: less than a megabyte.
pub const BACKUP_NAMES_MAX: usize = 16 << 10;

/// Bytes of blocks that wait for one bucket: a dozen spans of the usual size.
pub const BUCKET_UPLOADS_BYTES_MAX: usize = 512 << 20;
/// Requests to one bucket at a time, and those of them that are for one request about several blocks.
pub const BUCKET_REQUESTS_MAX: usize = 256;
pub const BUCKET_BATCH_MAX: usize = 64;

const _: () = {
    assert!(WRITES_MAX + READS_MAX < 512 - 64);
    assert!(WRITES_PER_DISK_MAX * 2 <= WRITES_MAX && READS_PER_DISK_MAX * 2 <= READS_MAX);
    assert!(MAKE_MAX.as_millis() + HEARTBEAT_INTERVAL.as_millis() < STALE_AFTER.as_millis());
    assert!(READ_PIECE_BYTES as usize <= eggs_proto::limits::DATA_MESSAGE_BYTES);
};
