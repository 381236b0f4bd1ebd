//! Limits of the format and the protocol, tied together by const asserts.

use std::time::Duration;

/// Version of the wire protocol; a peer with another major is refused.
pub const PROTOCOL_VERSION: u32 = 3;
/// The newest format version of data directories that this build reads. A newer directory is refused and left
/// untouched. Directories start at version 2, and get the version of a feature level once the cluster can
/// switch to it ([`crate::level::FORMATS`]). Disks and snapshot files have their own versions.
pub const FORMAT_VERSION: u32 = 7;
/// The feature level that this build's replicas can apply, as reported to the registry. Daemons running 0.1.0
/// report nothing, which means 0.
///
/// Replicas that apply a command differently would diverge, so a command is sent only once the cluster has
/// switched to its level ([`crate::level`]). No release has level 6 yet, so further changes can be added to
/// it.
pub const LEVEL: u32 = LEVEL_0_6_0;
/// The feature level from which blocks of files that are being written can be replaced.
pub const LEVEL_MOVES_IN_WRITING: u32 = 1;
/// The feature level from which names, attributes and directories keep their history, publication can be
/// conditional, history is collected, and shards change two of their directories without the coordinator. A
/// shard uses the level that an entry of its own log has set (`SetLevel`).
pub const LEVEL_PAST: u32 = 2;
/// The feature level from which an empty file can reserve a name for its writer without becoming part of
/// history. 0.2.0 does not know this level.
pub const LEVEL_PLACEHOLDERS: u32 = 3;
/// The feature level from which files can share data, through shared ranges (pieces) and references to their
/// source files (loans).
pub const LEVEL_LOANS: u32 = LEVEL_PLACEHOLDERS;
/// The feature level from which spans can be in buckets, and directories can be exported.
pub const LEVEL_TIERS: u32 = LEVEL_PLACEHOLDERS;
/// The feature level from which the registry stores metric samples, events and the audit log.
pub const LEVEL_HISTORY: u32 = LEVEL_PLACEHOLDERS;
/// The feature level from which directories have totals and quotas, and deleted entries record who deleted
/// them.
pub const LEVEL_TOTALS: u32 = LEVEL_PLACEHOLDERS;
/// The cursor of the `MarkArea` request that clears a directory's own access area mark, after everything
/// below it. No key sorts after this cursor.
pub const MARK_ITSELF: &[u8] = &[0xff];
/// The feature level from which there are grants, access areas and access keys.
pub const LEVEL_AREAS: u32 = LEVEL_PLACEHOLDERS;
/// The feature level from which servers record what else depends on a version or a directory, and a
/// directory's settings outlive its contents. 0.3.0 does not know this level.
pub const LEVEL_0_4_0: u32 = 4;
/// The feature level from which layouts adapt to the drives. 0.4.0 does not know this level.
pub const LEVEL_0_5_0: u32 = 5;
/// The name of [`LEVEL_0_4_0`] in releases 0.4.0 and 0.5.0.
#[doc(hidden)]
pub const LEVEL_NEEDS: u32 = LEVEL_0_4_0;
/// The name of [`LEVEL_0_5_0`] in release 0.5.0.
#[doc(hidden)]
pub const LEVEL_DRIVES: u32 = LEVEL_0_5_0;
/// The feature level from which the registry stores the redundancy target and known damage, and contents can
/// wait in the metadata. 0.5.0 does not know this level.
pub const LEVEL_0_6_0: u32 = 6;
/// Minimum number of files, existing or deleted, for which a directory has an index of its names by time,
/// from feature level 4 on. Smaller directories are cheap to list.
pub const INDEXED_ENTRIES_MIN: u64 = 2048;
/// Maximum number of names that one listing can ask for. Each costs one seek among the current entries and
/// one among the deleted ones.
pub const LISTED_NAMES_MAX: usize = 256;

pub const SHARDS: u16 = 256;
/// Number of ids of each kind that are skipped when a Raft group is recovered from its last remaining
/// replica. The id counters have at least 49 bits.
pub const SKIPPED_NUMBERS: u64 = 1 << 40;
/// Number of ids of each kind that are skipped for each restore since a backup (BK-4).
pub const SKIPPED_BY_RESTORE: u64 = 1 << 42;
/// Number of directory ids that are skipped for each restore. A mount's inode numbers contain 41 bits of a
/// directory's counter, and identify the directory only while the counter fits into those bits.
pub const DIRECTORIES_SKIPPED_BY_RESTORE: u64 = 1 << 32;
/// Maximum number of restores of a cluster and its ancestors. The inode counters have capacity for 128, and
/// recoveries need some of that.
pub const RESTORES_MAX: u32 = 100;
/// The replica counts that can be configured for a group.
pub const REPLICAS: [u32; 3] = [1, 3, 5];
/// Maximum number of voters and learners in one group, including a membership change in progress.
pub const MEMBERS_MAX: usize = 9;

pub const NAME_BYTES_MAX: usize = 255;
/// Maximum length of a path, and of a symlink target.
pub const PATH_BYTES_MAX: usize = 4096;
/// Maximum number of components of each path in a walk request.
pub const WALK_COMPONENTS_MAX: usize = 256;
/// Maximum number of nested directories that one request creates.
pub const MKDIR_NAMES_MAX: usize = 256;
/// Maximum number of ancestors of a directory that directories are moved into. This bounds the walk to the
/// root that checks for loops. The moved tree may itself have any depth, so trees may be deeper.
pub const DEPTH_MAX: usize = 2048;

pub const SPAN_BYTES_MAX: u32 = 100 << 20;
/// Maximum number of bytes that one span stores in the metadata. This is also the largest file that stays in
/// the metadata.
pub const INLINE_BYTES_MAX: u32 = 16 << 10;
/// Maximum size of a file whose contents wait in the metadata until the janitor moves them to blocks.
pub const WAITING_FILE_BYTES_MAX: u32 = 128 << 10;
pub const DATA_BLOCKS_MAX: u32 = 16;
pub const PARITY_BLOCKS_MAX: u32 = 16;
pub const BLOCKS_PER_SPAN_MAX: u32 = DATA_BLOCKS_MAX + PARITY_BLOCKS_MAX;
pub const STRIPES_MAX: u32 = 256;
pub const CELL_BYTES_MIN: u32 = 4 << 10;
pub const CELL_BYTES_MAX: u32 = 16 << 20;
/// Maximum size of a block. A mirrored span is one block, and padding adds at most one cell.
pub const BLOCK_BYTES_MAX: u32 = 128 << 20;

/// Maximum number of operations in one write request.
pub const BATCH_OPS_MAX: usize = 512;
/// Maximum number of spans in either file when contents are swapped. They all move in one batch, which blocks
/// every group of the host for a few milliseconds per thousand spans. The limit corresponds to a file of 1
/// TiB with the usual span size.
pub const SWAP_SPANS_MAX: usize = 1 << 14;
/// Maximum number of spans in either file when contents are swapped below [`LEVEL_LOANS`].
pub const SWAP_SPANS_BEFORE_LOANS: usize = 1024;
/// Maximum number of shared ranges (pieces) in one file. That many take about 2 MB, which one command deletes
/// and one page of fsck reads.
pub const PIECES_MAX: usize = 1 << 16;
/// Maximum number of shared ranges (pieces) and references to their source files in one write request.
pub const WRITE_PIECES_MAX: usize = 1 << 14;
/// Maximum number of source files whose data one file shares, all of which its row lists. This also limits
/// the shared references in one operation.
pub const LENDERS_MAX: usize = 1024;
/// Maximum size of one encoded metadata request or reply.
pub const MESSAGE_BYTES_MAX: usize = 8 << 20;
/// Maximum size of a request on a stream of calls. A longer one would delay the others.
pub const ENVELOPE_BYTES_MAX: usize = 64 << 10;
/// Maximum number of outstanding requests on one stream of calls. Further requests use ordinary calls.
pub const STREAM_CALLS_MAX: usize = 64;
/// Maximum number of bytes that are fetched as part of a cell.
pub const CELL_PART_BYTES_MAX: u32 = 128 << 10;
/// Maximum number of requests in one call of `StepService`.
pub const STEPS_MAX: usize = 64;
/// Maximum size of one call of `StepService`. Most of the transaction steps in it take about 150 bytes.
pub const STEPS_BYTES_MAX: usize = 64 << 10;
/// Size of one data message of a block stream.
pub const DATA_MESSAGE_BYTES: usize = 1 << 20;
/// Maximum time that one disk may hold up the other blocks of a span that is streamed to its host. The host
/// then continues without that disk's block.
pub const SPAN_LAG_MAX: Duration = Duration::from_secs(2);
/// Maximum number of entries or spans in one page of a listing.
pub const PAGE_ENTRIES_MAX: u32 = 4096;
pub const XATTR_NAME_BYTES_MAX: usize = 255;
pub const XATTR_BYTES_MAX: usize = 64 << 10;
/// Number of changes to an inode's attributes that stay in its history regardless of age. Earlier changes are
/// kept for the grace period and for snapshots.
pub const PAST_ATTRIBUTES_MAX: usize = 16;
/// Maximum number of former parents kept for one directory. If there were more, the oldest entry also stands
/// for all earlier ones.
pub const FORMER_PARENTS_MAX: usize = 16;
/// Maximum number of former retention policies of one directory that still apply alongside the new one.
pub const FORMER_KEPT_MAX: usize = 8;
/// Maximum number of old versions of a name that a policy can count. The collector keeps that many deleted
/// entries in memory.
pub const VERSIONS_MAX: u32 = 10_000;
/// Maximum number of distinct instants among a cluster's snapshots. Every request that removes history lists
/// them all.
pub const PINS_MAX: usize = 1024;
/// Maximum number of snapshots in a cluster. Snapshots taken for policies mostly share the same instants.
pub const SNAPSHOTS_MAX: usize = 8192;
/// Maximum total size of all snapshots' records, which one reply lists.
pub const SNAPSHOTS_BYTES_MAX: usize = MESSAGE_BYTES_MAX / 4 * 3;
/// How many unique numbers one `TakeNumbers` operation allocates.
pub const NUMBERS_TAKEN: u64 = 1 << 24;
/// Upper bound of the unique numbers that `TakeNumbers` allocates. The ids that clients compute for other
/// files are above it.
pub const NUMBER_END: u64 = 1 << 52;
pub const NOTE_BYTES_MAX: usize = 1024;
pub const FAILURE_DOMAIN_BYTES_MAX: usize = 64;
pub const USER_NAME_BYTES_MAX: usize = 64;
pub const USERS_MAX: usize = 10_000;
/// Maximum number of grants of one user, or of one group.
pub const GRANTS_MAX: usize = 32;
/// Maximum number of access areas in which a user has a role, including through its groups. Every request
/// carries all of them in its access token (pass).
pub const PASS_GRANTS_MAX: usize = 64;
/// Maximum number of directories on the path to one access area.
pub const WAY_MAX: usize = 64;
/// Maximum number of ancestor directories of access areas in one access token (pass), which must fit into a
/// header.
pub const PASS_WAYS_MAX: usize = 512;
/// The registry stores the paths of access areas, and of the root directories of access keys, up to this
/// length.
pub const GRANT_PATH_BYTES_MAX: usize = 1024;
/// Maximum lifetime of a share link.
pub const SHARE_LINK_LIFETIME_MAX: std::time::Duration = std::time::Duration::from_secs(366 * 24 * 3600);
/// Maximum stored length of the janitor's message about the files in an access area that cannot be rewritten.
pub const UNCHECKED_TEXT_BYTES_MAX: usize = 256;
/// Maximum number of unused invitations for new hosts.
pub const INVITATIONS_MAX: usize = 100;
/// How long an invitation can be used.
pub const INVITATION_TTL: Duration = Duration::from_secs(3600);
/// The length of an epoch, which is how often the registry expires the oldest access tokens
/// ([`crate::pass`]).
pub const EPOCH: Duration = Duration::from_secs(900);
/// Maximum number of block services in one cluster map.
pub const BLOCK_SERVICES_MAX: usize = 65_536;

/// The storage class of spans that are all zeros. Like `CLASS_INLINE`, it is not a kind of disk.
pub const CLASS_EMPTY: u8 = 0;
pub const CLASS_INLINE: u8 = 1;
pub const CLASS_HDD: u8 = 2;
pub const CLASS_FLASH: u8 = 3;
pub const CLASS_CLOUD: u8 = 255;

/// One part in this many of each disk is kept free, as long as other disks have free space. The reserve takes
/// the blocks of a lost disk, and is used for compaction.
pub const DISK_RESERVE_SHARE: u64 = 20;
/// Maximum size of a block that was reserved before its contents were known.
pub const RESERVED_BLOCK_BYTES_MAX: u32 = 1 << 20;
/// Maximum number of entries of `NewBlocks.busy` that are considered.
pub const BUSY_DISKS_MAX: usize = 256;
/// Every change to a pending (unpublished) file moves its deadline this far into the future.
pub const EDEN_DEADLINE: Duration = Duration::from_secs(3600);
/// Deleted entries are retained for at least this long, regardless of policies. A cluster can be created with
/// a different grace period.
pub const GRACE: Duration = Duration::from_secs(3600);
/// A policy that retains less history takes effect after this delay, unless the user overrides it. A mistake
/// can be corrected until then.
pub const POLICY_DELAY: Duration = Duration::from_secs(24 * 3600);
/// How long new clusters keep history, until a user sets another policy.
pub const KEPT_AT_FIRST: Duration = Duration::from_secs(30 * 24 * 3600);
/// How long `HoldFiles` keeps a file alive.
pub const HOLD: Duration = Duration::from_secs(3600);
/// A file counts as open for this long after its client last reported it as open. A killed program therefore
/// delays a purge by at most this time.
pub const IN_USE: Duration = Duration::from_secs(120);
/// A session that is unused for this long may be forgotten, so a retry must arrive earlier.
pub const SESSION_TTL: Duration = Duration::from_secs(24 * 3600);
/// A host whose wall clock differs from the others' by more than this does not become a leader.
pub const CLOCK_OFFSET_MAX: Duration = Duration::from_millis(500);
/// A clock that is further ahead than this is not trusted.
pub const CLOCK_AHEAD_MAX: Duration = Duration::from_secs(60);
/// The cluster's time may be this far ahead of the hosts' clocks before the health report warns. This is more
/// than the hosts' clocks may differ.
pub const CLOCK_LEAD_MAX: Duration = Duration::from_secs(1);
/// A transaction that takes longer than this is reported as slow.
pub const SLOW_TRANSACTION: Duration = Duration::from_secs(2);
/// Maximum number of slow transactions that are reported, oldest first. The text that describes each one's
/// current step is limited to `TRANSACTION_STEP_BYTES_MAX`.
pub const SLOW_TRANSACTIONS_MAX: usize = 32;
pub const TRANSACTION_STEP_BYTES_MAX: usize = 512;
/// The `least_redundancy` of a janitor's task that has nothing left to do, and so has no span to report on.
pub const NOTHING_AT_RISK: u32 = u32::MAX;
/// Interval at which daemons register.
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(1500);
/// A daemon is stale when it has not registered for this long.
pub const STALE_AFTER: Duration = Duration::from_secs(5);
/// Interval at which mounts register. It is long because there may be thousands of mounts, and nothing
/// depends on their registration.
pub const MOUNT_HEARTBEAT: Duration = Duration::from_secs(10);
/// A mount is offline when it has not registered for this long.
pub const MOUNT_AWAY_AFTER: Duration = Duration::from_secs(35);
/// A client that reports its activity does so this often while it is busy.
pub const ACTIVITY_PERIOD: Duration = Duration::from_secs(2);
/// Longest text that a mount registers with ([`crate::names::mount_text`]).
pub const MOUNT_TEXT_BYTES_MAX: usize = 384;
/// Maximum number of events, or audit log entries, in one reply.
pub const HISTORY_PAGE_MAX: u32 = 500;
/// Maximum number of paths of unfinished files in one report from a mount.
pub const UNFINISHED_MAX: usize = 8;

const _: () = {
    assert!(SHARDS as u32 == 1 << 8);
    assert!((RESTORES_MAX as u64 + 1) * SKIPPED_BY_RESTORE < crate::InodeId::COUNTER_MAX);
    // A shard's weight is computed from its id counters modulo `SKIPPED_NUMBERS`.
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
