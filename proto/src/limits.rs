//! Limits of the format and the protocol, tied together by const asserts.

use std::time::Duration;

/// Version of the wire protocol; a peer with another major is refused.
pub const PROTOCOL_VERSION: u32 = 3;
/// The newest version of data directories that this build reads; a newer one is refused untouched.
/// Directories begin with version 2, and get the version of a level once the cluster can switch to it
/// ([`crate::level::FORMATS`]). Disks and snapshot files have versions of their own.
pub const FORMAT_VERSION: u32 = 7;
/// What the replicas of a store can apply, as it tells the registry; stores of 0.1.0 tell nothing, which
/// is 0. Replicas that apply a command differently are no copies any more: a command is sent only when the
/// cluster has switched to its level ([`crate::level`]). No release has level 6 yet, so further changes can
/// join it.
pub const LEVEL: u32 = LEVEL_TARGETS;
/// Blocks of files in writing are replaced.
pub const LEVEL_MOVES_IN_WRITING: u32 = 1;
/// Names, attributes and directories remember what they were, publication has conditions, the past is
/// collected, and shards change two of their directories without the coordinator. A shard goes by the level
/// that an entry of its own log has set (`SetLevel`).
pub const LEVEL_PAST: u32 = 2;
/// An empty file can hold a name for its writer without becoming part of the past. 0.2.0 does not know this
/// level.
pub const LEVEL_PLACEHOLDERS: u32 = 3;
/// Files have pieces and loans.
pub const LEVEL_LOANS: u32 = LEVEL_PLACEHOLDERS;
/// Spans are in buckets, and directories are exported.
pub const LEVEL_TIERS: u32 = LEVEL_PLACEHOLDERS;
/// The registry stores samples, events and the audit log.
pub const LEVEL_HISTORY: u32 = LEVEL_PLACEHOLDERS;
/// From this level on, directories have totals and quotas, and dead entries name who has ended them.
pub const LEVEL_TOTALS: u32 = LEVEL_PLACEHOLDERS;
/// The cursor of the `MarkArea` that clears a directory, after all that is below it. No key comes after it.
pub const MARK_ITSELF: &[u8] = &[0xff];
/// From this level on there are grants, areas and access keys.
pub const LEVEL_AREAS: u32 = LEVEL_PLACEHOLDERS;
/// Servers keep what is still needed, and what is set on a directory outlives its contents. 0.3.0 does not
/// know this level.
pub const LEVEL_NEEDS: u32 = 4;
/// Layouts follow the drives. 0.4.0 does not know this level.
pub const LEVEL_DRIVES: u32 = 5;
/// The registry stores the redundancy target and known damage. 0.5.0 does not know this level.
pub const LEVEL_TARGETS: u32 = 6;
/// From level 4 on, a directory with this many files, living or dead, has an index of its names by time.
/// Smaller ones are cheap to list.
pub const INDEXED_ENTRIES_MIN: u64 = 2048;
/// The most names that one listing can ask for. Each costs a seek in both maps.
pub const LISTED_NAMES_MAX: usize = 256;

pub const SHARDS: u16 = 256;
/// So many ids of each kind are left out when a group continues with its last copy. Their counters have 49
/// bits and more.
pub const SKIPPED_NUMBERS: u64 = 1 << 40;
/// The ids of each kind that are left out for each restore since a backup (BK-4).
pub const SKIPPED_BY_RESTORE: u64 = 1 << 42;
/// The same for directories. A mount's numbers have 41 bits of their counters, and tell the directory only as
/// long as that is all of it.
pub const DIRECTORIES_SKIPPED_BY_RESTORE: u64 = 1 << 32;
/// The highest count of restores of a cluster and its ancestors. The counters of inodes have room for 128,
/// and recoveries need some.
pub const RESTORES_MAX: u32 = 100;
/// How many replicas a group may be asked to have.
pub const REPLICAS: [u32; 3] = [1, 3, 5];
/// Voters and learners of one group, a change in progress included.
pub const MEMBERS_MAX: usize = 9;

pub const NAME_BYTES_MAX: usize = 255;
/// Also the longest symlink target.
pub const PATH_BYTES_MAX: usize = 4096;
/// Components of each path in a walk request.
pub const WALK_COMPONENTS_MAX: usize = 256;
/// Directories one request makes, each in the one before.
pub const MKDIR_NAMES_MAX: usize = 256;
/// Directories above one that directories are moved to: bounds the walk to the root of the no-loops check.
/// What is moved may be of any depth itself, so trees may be deeper.
pub const DEPTH_MAX: usize = 2048;

pub const SPAN_BYTES_MAX: u32 = 100 << 20;
/// Bytes in the metadata of one span; also the largest file that is created in one request.
pub const INLINE_BYTES_MAX: u32 = 16 << 10;
pub const DATA_BLOCKS_MAX: u32 = 16;
pub const PARITY_BLOCKS_MAX: u32 = 16;
pub const BLOCKS_PER_SPAN_MAX: u32 = DATA_BLOCKS_MAX + PARITY_BLOCKS_MAX;
pub const STRIPES_MAX: u32 = 256;
pub const CELL_BYTES_MIN: u32 = 4 << 10;
pub const CELL_BYTES_MAX: u32 = 16 << 20;
/// A mirrored span is one block; padding makes it at most one cell longer.
pub const BLOCK_BYTES_MAX: u32 = 128 << 20;

/// Operations in one write request.
pub const BATCH_OPS_MAX: usize = 512;
/// Spans either file may have when contents are swapped. They all move in one batch, which holds up every
/// group of the host for as long: a few milliseconds for each thousand. These are files of 1 TiB in spans of
/// the usual size.
pub const SWAP_SPANS_MAX: usize = 1 << 14;
/// The same below [`LEVEL_LOANS`].
pub const SWAP_SPANS_BEFORE_LOANS: usize = 1024;
/// Pieces of one file: some 2 MB, which one command deletes and one page of fsck reads.
pub const PIECES_MAX: usize = 1 << 16;
/// Pieces and loans in one write request.
pub const WRITE_PIECES_MAX: usize = 1 << 14;
/// Files that one file borrows from, which its row lists. Also the loans that one operation names.
pub const LENDERS_MAX: usize = 1024;
/// Bytes of one encoded metadata request or reply.
pub const MESSAGE_BYTES_MAX: usize = 8 << 20;
/// A request on a stream of calls. A longer one would delay the others.
pub const ENVELOPE_BYTES_MAX: usize = 64 << 10;
/// Requests of one stream of calls that are not answered yet. Further ones are ordinary calls.
pub const STREAM_CALLS_MAX: usize = 64;
/// The most bytes that are fetched as part of a cell.
pub const CELL_PART_BYTES_MAX: u32 = 128 << 10;
/// Requests in one call of `StepService` …
pub const STEPS_MAX: usize = 64;
/// … and its bytes. Most steps have some 150.
pub const STEPS_BYTES_MAX: usize = 64 << 10;
/// Bytes of one data message of a block stream.
pub const DATA_MESSAGE_BYTES: usize = 1 << 20;
/// Entries or spans in one page of a listing.
pub const PAGE_ENTRIES_MAX: u32 = 4096;
pub const XATTR_NAME_BYTES_MAX: usize = 255;
pub const XATTR_BYTES_MAX: usize = 64 << 10;
/// Changes of an inode's attributes that stay in its history however old they are. Earlier ones stay for the
/// grace and for snapshots.
pub const PAST_ATTRIBUTES_MAX: usize = 16;
/// Former parents that are kept of one directory. The oldest stands for all before it, too, when there were
/// more.
pub const FORMER_PARENTS_MAX: usize = 16;
/// Former policies of one directory on how long its past is kept that still hold beside the new one.
pub const FORMER_KEPT_MAX: usize = 8;
/// Old versions of a name that a policy can count. The collector holds that many deaths in memory.
pub const VERSIONS_MAX: u32 = 10_000;
/// Different instants of a cluster's snapshots. Everything that removes something from the past names them
/// all.
pub const PINS_MAX: usize = 1024;
/// Snapshots of a cluster. Those that policies ask for mostly have the same instants.
pub const SNAPSHOTS_MAX: usize = 8192;
/// Bytes of all of them, which one reply lists.
pub const SNAPSHOTS_BYTES_MAX: usize = MESSAGE_BYTES_MAX / 4 * 3;
/// How many numbers one `TakeNumbers` takes.
pub const NUMBERS_TAKEN: u64 = 1 << 24;
/// All numbers are below this: ids that clients compute for other files are above.
pub const NUMBER_END: u64 = 1 << 52;
pub const NOTE_BYTES_MAX: usize = 1024;
pub const FAILURE_DOMAIN_BYTES_MAX: usize = 64;
pub const USER_NAME_BYTES_MAX: usize = 64;
pub const USERS_MAX: usize = 10_000;
/// Grants of one user, or of one group.
pub const GRANTS_MAX: usize = 32;
/// Areas in which a user has a role, together with its groups. Every request carries all of them in its pass.
pub const PASS_GRANTS_MAX: usize = 64;
/// Directories on the way of one area …
pub const WAY_MAX: usize = 64;
/// … and on all ways of one pass, which must fit into a header.
pub const PASS_WAYS_MAX: usize = 512;
/// The registry keeps the paths of areas and of the roots of access keys up to this length.
pub const GRANT_PATH_BYTES_MAX: usize = 1024;
/// The longest life of a share link.
pub const SHARE_LINK_LIFETIME_MAX: std::time::Duration = std::time::Duration::from_secs(366 * 24 * 3600);
/// It keeps this much of what the janitor says about the files of an area that cannot be rewritten.
pub const UNCHECKED_TEXT_BYTES_MAX: usize = 256;
/// Numbers of new hosts that were not used yet …
pub const INVITATIONS_MAX: usize = 100;
/// … and how long each can be used.
pub const INVITATION_TTL: Duration = Duration::from_secs(3600);
/// How often the registry ends the passes of the oldest epoch ([`crate::pass`]).
pub const EPOCH: Duration = Duration::from_secs(900);
/// Block services one cluster map carries.
pub const BLOCK_SERVICES_MAX: usize = 65_536;

/// Storage classes (u8): what is not a kind of disk.
pub const CLASS_EMPTY: u8 = 0;
pub const CLASS_INLINE: u8 = 1;
pub const CLASS_HDD: u8 = 2;
pub const CLASS_FLASH: u8 = 3;
pub const CLASS_CLOUD: u8 = 255;

/// The part of a disk that is kept free, as long as others have room, is one of so many: room for what is on
/// other disks when one is lost, and for compaction.
pub const DISK_RESERVE_SHARE: u64 = 20;
/// The longest block that a reserved place takes.
pub const RESERVED_BLOCK_BYTES_MAX: u32 = 1 << 20;
/// The most entries of `NewBlocks.busy` that count.
pub const BUSY_DISKS_MAX: usize = 256;
/// Every change of an eden file pushes its deadline this far out.
pub const EDEN_DEADLINE: Duration = Duration::from_secs(3600);
/// What died stays for this long, whatever policies say; clusters can be founded with another time.
pub const GRACE: Duration = Duration::from_secs(3600);
/// A policy that keeps less does so after this time, unless people say otherwise: a mistake can be mended
/// until then.
pub const POLICY_DELAY: Duration = Duration::from_secs(24 * 3600);
/// How long new clusters keep the past, until people say something else.
pub const KEPT_AT_FIRST: Duration = Duration::from_secs(30 * 24 * 3600);
/// How long `HoldFiles` holds a file.
pub const HOLD: Duration = Duration::from_secs(3600);
/// A file counts as open for this long after its client has last said so. A killed program delays a purge no
/// longer.
pub const IN_USE: Duration = Duration::from_secs(120);
/// A session not used this long may be forgotten; a retry must come before.
pub const SESSION_TTL: Duration = Duration::from_secs(24 * 3600);
/// A host whose wall clock is further from the others' than this does not lead.
pub const CLOCK_OFFSET_MAX: Duration = Duration::from_millis(500);
/// A clock further ahead than this is not believed.
pub const CLOCK_AHEAD_MAX: Duration = Duration::from_secs(60);
/// The cluster's time may be this far ahead of the hosts' clocks before health says so: more than those may
/// differ.
pub const CLOCK_LEAD_MAX: Duration = Duration::from_secs(1);
/// A transaction that takes longer than this is shown, …
pub const SLOW_TRANSACTION: Duration = Duration::from_secs(2);
/// … but not more of them than this, the oldest, each in so many bytes.
pub const SLOW_TRANSACTIONS_MAX: usize = 32;
pub const TRANSACTION_STEP_BYTES_MAX: usize = 512;
/// The `least_redundancy` of a janitor's task that has nothing left to do: no span it is about can be named.
pub const NOTHING_AT_RISK: u32 = u32::MAX;
/// Daemons register this often …
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(1500);
/// … and are stale when not heard of for this long.
pub const STALE_AFTER: Duration = Duration::from_secs(5);
/// Mounts register this often: there may be thousands, and nothing depends on it …
pub const MOUNT_HEARTBEAT: Duration = Duration::from_secs(10);
/// … and are away when not heard of for this long.
pub const MOUNT_AWAY_AFTER: Duration = Duration::from_secs(35);
/// A client that reports its activity does so this often while it is busy.
pub const ACTIVITY_PERIOD: Duration = Duration::from_secs(2);
/// Longest text that a mount registers with ([`crate::names::mount_text`]).
pub const MOUNT_TEXT_BYTES_MAX: usize = 384;
/// The most events, or entries of the audit log, in one answer.
pub const HISTORY_PAGE_MAX: u32 = 500;
/// Paths of unfinished files in one report of a mount.
pub const UNFINISHED_MAX: usize = 8;

const _: () = {
    assert!(SHARDS as u32 == 1 << 8);
    assert!((RESTORES_MAX as u64 + 1) * SKIPPED_BY_RESTORE < crate::InodeId::COUNTER_MAX);
    // The weight of a shard is the remainder of its counters.
    assert!((RESTORES_MAX as u64 + 1) * DIRECTORIES_SKIPPED_BY_RESTORE < SKIPPED_NUMBERS / 2);
    assert!(SKIPPED_BY_RESTORE.is_multiple_of(SKIPPED_NUMBERS));
    assert!(INLINE_BYTES_MAX < SPAN_BYTES_MAX);
    assert!(SPAN_BYTES_MAX < BLOCK_BYTES_MAX);
    assert!(CELL_BYTES_MAX as u64 * STRIPES_MAX as u64 >= BLOCK_BYTES_MAX as u64);
    assert!(CELL_BYTES_MIN <= CELL_BYTES_MAX);
    // reed-solomon-erasure's GF(2^8) has 256 shards at most.
    assert!(BLOCKS_PER_SPAN_MAX <= 256);
    assert!(XATTR_BYTES_MAX < MESSAGE_BYTES_MAX);
    assert!(DATA_MESSAGE_BYTES < MESSAGE_BYTES_MAX);
    // One request can carry a good batch of the largest inline files.
    assert!(64 * INLINE_BYTES_MAX as usize <= MESSAGE_BYTES_MAX);
    // The cell CRCs of the largest span fit a message with room to spare.
    assert!((BLOCKS_PER_SPAN_MAX * STRIPES_MAX * 4) as usize * 8 <= MESSAGE_BYTES_MAX);
    assert!(HEARTBEAT_INTERVAL.as_millis() * 3 < STALE_AFTER.as_millis());
    assert!(MOUNT_HEARTBEAT.as_millis() * 3 < MOUNT_AWAY_AFTER.as_millis());
};
