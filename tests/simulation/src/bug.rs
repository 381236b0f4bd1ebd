//! Bugs that are planted on purpose, to verify that the checkers find them. The code of the cores is never
//! changed: each bug is a store, shell, table or network that misbehaves.

pub(crate) mod backups;
mod drives;
mod holds;
mod leases;
mod links;
pub(crate) mod loans;
mod local;
mod tiers;
pub(crate) mod versions;
mod waiting;

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use eggs_client_core::needs::Need;
use eggs_machine::table::prefix_end;
use eggs_machine::{Machine, Outcome, Row, Table, TableError, Tx};
use eggs_proto::limits::{LEVEL, LEVEL_0_4_0, LEVEL_0_5_0, LEVEL_0_6_0, LEVEL_PAST, LEVEL_PLACEHOLDERS};
use eggs_proto::pb::write_op::Op;
use eggs_proto::{InodeId, Time, TransactionId, pb};
use eggs_shard_core::ShardMachine;
use eggs_shard_core::schema::{
    BLOCKS, DEAD, EDEN, Key, LIVING, LOAN, META_KEY, PAST_ATTRIBUTES, SPAN, Step, dead_key, directory_key,
    eden_key, file_key, id_key, past_attributes_key, transaction_key,
};
use prost::Message;

use crate::WorkloadKind;
use crate::check::placeholders;
use crate::violation::Check;

macro_rules! bugs {
    ($(
        $(#[$doc:meta])*
        $variant:ident = $name:literal, caught by $check:ident, seed $seed:literal $(of $workload:ident)?;
    )*) => {
        /// A bug to plant.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Bug { $($(#[$doc])* $variant,)* }

        impl Bug {
            /// Every bug, in the order they are documented.
            pub const ALL: &[Bug] = &[$(Bug::$variant,)*];

            /// Returns the name that selects the bug on the command line.
            pub fn name(self) -> &'static str {
                match self { $(Bug::$variant => $name,)* }
            }

            /// Returns the workload that triggers the bug.
            pub fn workload(self) -> WorkloadKind {
                match self { $(Bug::$variant => [$(WorkloadKind::$workload,)? WorkloadKind::Names][0],)* }
            }

            /// Returns the check that must catch the bug. Findings of other checks do not count.
            pub fn check(self) -> Check {
                match self { $(Bug::$variant => Check::$check,)* }
            }

            /// Returns a seed that, with the default options, caught the bug when the seed was recorded.
            pub fn seed(self) -> u64 {
                match self { $(Bug::$variant => $seed,)* }
            }
        }
    };
}

bugs! {
    /// The shards' logs report entries as durable without syncing them.
    SkipFsync = "skip-fsync", caught by Consensus, seed 1;
    /// A shard answers a write before it is in the log.
    AckBeforeCommit = "ack-before-commit", caught by Edges, seed 1;
    /// Shards run a coordinator's step again when it is repeated.
    NoTransactionCheck = "no-transaction-check", caught by Tree, seed 1;
    /// Shards do not remember the last reply of a session (C rows).
    NoSessionCheck = "no-session-check", caught by Retries, seed 1;
    /// A replica that believes it is the leader serves reads without confirming this with the other replicas.
    StaleReads = "stale-reads", caught by Edges, seed 5;
    /// Stores do not persist their votes.
    ForgetVote = "forget-vote", caught by Consensus, seed 1;
    /// Restarted stores apply their last entries a second time.
    ApplyTwice = "apply-twice", caught by Daemons, seed 1;
    /// Snapshots omit the last reply of each session.
    SnapshotWithoutSessions = "snapshot-without-sessions", caught by Daemons, seed 1;
    /// A store with a damaged log truncates the log at the damage and continues under its old id.
    DamagedLogKept = "damaged-log-kept", caught by Consensus, seed 11;
    /// Stores trust their state after a power cut, as if only the process had been killed.
    BelieveAfterPowerCut = "believe-after-power-cut", caught by Daemons, seed 1;
    /// A store deletes all rows of a group in one turn, while its other groups wait.
    DeleteAtOnce = "delete-at-once", caught by TurnSize, seed 1;
    /// A log is rejected because it lacks files that an earlier version had purged.
    GapIsLoss = "gap-is-loss", caught by Daemons, seed 2;
    /// A log that has lost a file is opened as if an earlier version had purged it.
    LossIsGap = "loss-is-gap", caught by Daemons, seed 1;
    /// A directory that was moved still says it belongs to its old parent.
    NoSetOwner = "no-set-owner", caught by Tree, seed 1;
    /// An exchange changes only one of its two names. The other name is unlocked unchanged.
    HalfExchange = "half-exchange", caught by Edges, seed 2;
    /// A step that creates several directories omits the last one.
    HalfPath = "half-path", caught by Edges, seed 1;
    /// Now and then a shard loses an entry of the dead map.
    ForgetDeadMap = "forget-dead-map", caught by Edges, seed 1;
    /// A shard's clock now and then goes back.
    ClockGoesBack = "clock-goes-back", caught by Edges, seed 1;
    /// A dead entry still owns its inode after the inode was undeleted.
    UndeleteKeepsDeath = "undelete-keeps-death", caught by Tree, seed 2;
    /// Purging a file drops all records of its blocks.
    PurgeForgetsBlocks = "purge-forgets-blocks", caught by Blocks, seed 1;
    /// A purged name stays in the dead map.
    PurgeKeepsName = "purge-keeps-name", caught by Rows, seed 1;
    /// Readers trust a name that a move has locked.
    UnresolvedMoves = "unresolved-moves", caught by Edges, seed 1;
    /// Clients send servers the time of their own clocks.
    ClientClocks = "client-clocks", caught by Clock, seed 1;
    /// The coordinator's loop check treats every directory as a child of the root.
    UnclearedMoves = "uncleared-moves", caught by Tree, seed 1;
    /// The coordinator does not resume the transactions that it had begun before it stopped.
    NoRecovery = "no-recovery", caught by Tree, seed 1;
    /// A block service proves a block before it is durable.
    ProofBeforeSync = "proof-before-sync", caught by Blocks, seed 1;
    /// After each span, a client forgets which hosts are unresponsive.
    ForgetSilence = "forget-silence", caught by LateBlocks, seed 2;
    /// A reader accepts every cell without checking its CRC.
    IgnoreCellCrc = "ignore-cell-crc", caught by Contents, seed 4;
    /// Block copies are swapped in without checking that the span still has the blocks they replace.
    SwapBlindly = "swap-blindly", caught by Blocks, seed 34;
    /// Block copies that were never written are swapped in.
    SwapUnproven = "swap-unproven", caught by Blocks, seed 1;
    /// Blocks that were replaced by copies are not listed for erasure.
    SwapForgetsBlocks = "swap-forgets-blocks", caught by Blocks, seed 1;
    /// A shard forgets which blocks of an unpublished file were moved. The file's writer has no proofs for
    /// the copies.
    ForgetMoved = "forget-moved", caught by Answers, seed 1;
    /// A janitor reports a disk as empty as soon as the disk has no files from that janitor's own share.
    ShareIsDisk = "share-is-disk", caught by Repair, seed 1;
    /// A client does not tell the shards that it is still writing.
    SilentWriters = "silent-writers", caught by Silence, seed 1;
    /// A block of a live file is occasionally listed for erasure.
    EraseLive = "erase-live", caught by Blocks, seed 1;
    /// Upgraded stores use new behaviour before the group's log enables it.
    EarlyEffects = "early-effects", caught by Daemons, seed 2;
    /// Old releases open directories that they should refuse to open.
    OpenDirectories = "open-directories", caught by Daemons, seed 1;
    /// A shard creates an ordinary file when a placeholder is requested.
    PlaceholderStays = "placeholder-stays", caught by Rows, seed 1;
    /// Purging or collecting an entry does not record the instant from which the directory's history is
    /// complete.
    WholeSinceStays = "whole-since-stays", caught by Past, seed 1;
    /// Changing attributes does not keep their previous values.
    ForgetAttributes = "forget-attributes", caught by Edges, seed 1;
    /// The collector removes data that only a snapshot keeps.
    IgnorePin = "ignore-pin", caught by Kept, seed 1;
    /// The collector removes the names on the path to a snapshot's directory.
    ForgetWay = "forget-way", caught by Kept, seed 1;
    /// An inode is collected although one of its older names still exists.
    OwnerFirst = "owner-first", caught by Kept, seed 1;
    /// Only a directory's current location determines how long its history is kept. Former locations are
    /// ignored.
    OnlyTodaysPlace = "only-todays-place", caught by Kept, seed 5;
    /// A name whose old versions were collected is reported as not having existed then.
    ThinnedIsAbsent = "thinned-is-absent", caught by Edges, seed 3;
    /// A collection order claims that the snapshots were read later than they really were.
    LateOrder = "late-order", caught by Kept, seed 1;
    /// The collector visits a directory long after something in it is due.
    LateLooks = "late-looks", caught by Looks, seed 4;
    /// A shard collects a removed directory without the coordinator, although the directory still has dead
    /// entries.
    CollectFilled = "collect-filled", caught by Tree, seed 1;
    /// The blocks of a dead file are erased while the metadata still refers to them.
    BlocksFirst = "blocks-first", caught by Blocks, seed 2;
    /// A replica's leader hint is lost on its way to the client.
    LostHint = "lost-hint", caught by Routing, seed 1;
    /// Followers do not forward requests to the leader.
    NoPassingOn = "no-passing-on", caught by Cuts, seed 2;
    /// Clients reuse the sequence numbers of the previous write.
    ReusedSequence = "reused-sequence", caught by Answers, seed 1;
    /// The registry acknowledges the removal of a user without logging it.
    UserStays = "user-stays", caught by Access, seed 1;
    /// The registry does not tell the ports which users were removed.
    PassesStay = "passes-stay", caught by Access, seed 1;
    /// The registry admits a host without logging that its invitation number was used.
    NumberStays = "number-stays", caught by Access, seed 1;
    /// The registry does not remember its replies, so it executes a retried write again.
    RegistryForgetsAnswers = "registry-forgets-answers", caught by Retries, seed 1;
    /// Services ignore the user's role.
    IgnoreRoles = "ignore-roles", caught by Access, seed 1;
    /// A shard whose disk is almost full also rejects writes that need no space.
    FullRefusesAll = "full-refuses-all", caught by FullDisk, seed 10;
    /// A shard keeps its span counts when disks that hold blocks move to another failure domain.
    CountsStay = "counts-stay", caught by Tree, seed 1;
    /// The leader of a shard that is recounting its spans reports that it has no spans.
    UncountedIsSafe = "uncounted-is-safe", caught by Safety, seed 1;
    /// A store keeps its ballast when another program has filled its disk.
    KeepBallast = "keep-ballast", caught by Daemons, seed 1;
    /// A file is purged although other files borrow from it.
    PurgeIgnoresLoans = "purge-ignores-loans", caught by Loans, seed 1 of Loans;
    /// A writer publishes its file before the shards of its lenders have made the loans.
    LinkBeforeLend = "link-before-lend", caught by Loans, seed 1 of Loans;
    /// The loans of a purged file are returned while other files still borrow from it.
    ReturnEarly = "return-early", caught by Loans, seed 2 of Loans;
    /// The janitor forgets a loan without returning it.
    ReturnLost = "return-lost", caught by Loans, seed 2 of Loans;
    /// A piece begins one byte too early in its source.
    PieceOffByOne = "piece-off-by-one", caught by Contents, seed 1 of Loans;
    /// A restripe adds borrowed pieces to a published file.
    SwapBringsPieces = "swap-brings-pieces", caught by Loans, seed 3 of Loans;
    /// A shard-local rmdir removes a directory whose name a transaction has locked.
    RemoveLockedName = "remove-locked-name", caught by Tree, seed 4;
    /// Shard-local operations change directories that a transaction has locked.
    IgnoreDirectoryLock = "ignore-directory-lock", caught by Tree, seed 1;
    /// A directory is reported as not empty when all its entries are locked and may already be gone.
    LockedIsNotEmpty = "locked-is-not-empty", caught by Edges, seed 1;
    /// A shard-local rmdir removes a directory that is still owned by another parent.
    RemoveNotOwned = "remove-not-owned", caught by Answers, seed 1;
    /// After a shard-local rmdir, the dead entry does not own the removed directory.
    RemovedUnowned = "removed-unowned", caught by Tree, seed 1;
    /// A shard-local rmdir removes a directory that has entries.
    RemoveFilled = "remove-filled", caught by Tree, seed 9;
    /// A shard-local move changes the old name and the new name of a file one instant apart.
    MoveApart = "move-apart", caught by Tree, seed 1;
    /// The coordinator runs other transactions on a directory while it undeletes that directory.
    UndeleteShares = "undelete-shares", caught by Edges, seed 1;
    /// A move that finds a loop does not notice that its new parent is gone.
    OneLook = "one-look", caught by Edges, seed 1;
    /// After a timeout, or a rejection that was not logged, clients send the coordinator a request that they
    /// have already sent to a shard.
    AskBoth = "ask-both", caught by Edges, seed 1;
    /// Clients send commands, and shards log them, before all hosts can apply them.
    EarlyCommands = "early-commands", caught by Answers, seed 1;
    /// Followers also run lease timers, and a new leader keeps using these timers.
    OldTimers = "old-timers", caught by Leases, seed 1 of Leases;
    /// A shard grants a write delegation but lets other clients bypass it.
    HoldNotKept = "hold-not-kept", caught by Holds, seed 2 of Holds;
    /// A shard applies a queue whose lease has ended.
    LateQueue = "late-queue", caught by Holds, seed 2 of Holds;
    /// A shard continues to apply a queue after it has rejected one of the queue's operations.
    QueueGoesOn = "queue-goes-on", caught by Holds, seed 2 of Holds;
    /// A delegation holder links files to their names after an earlier change in its queue has failed.
    ReplayGoesOn = "replay-goes-on", caught by Holds, seed 2 of Holds;
    /// A delegation holder sends a late rename without its precondition.
    LateRenameWins = "late-rename-wins", caught by Holds, seed 2 of Holds;
    /// A delegation holder answers from memory without checking whether the delegation has expired.
    HoldsForEver = "holds-for-ever", caught by Holds, seed 3 of Holds;
    /// A delegation holder acknowledges a sync before its queue is durable.
    SyncSkipsQueue = "sync-skips-queue", caught by Holds, seed 2 of Holds;
    /// A delegation holder acknowledges a change before the change is in its journal.
    AnswerSkipsJournal = "answer-skips-journal", caught by Holds, seed 2 of Holds;
    /// A delegation holder sends journaled changes in an ordinary session, so its successor cannot tell which
    /// of them were applied.
    JournalSkipsSession = "journal-skips-session", caught by Holds, seed 2 of Holds;
    /// A leader recalls read delegations but proposes the write without waiting for the recall.
    WriteSkipsRecall = "write-skips-recall", caught by Readers, seed 1 of Readers;
    /// A new leader does not wait for the read delegations that the previous leader granted.
    NewLeaderForgetsReaders = "new-leader-forgets-readers", caught by Readers, seed 4 of Readers;
    /// A leader grants a read delegation on a directory with a change that is proposed but not yet applied.
    GrantInFlight = "grant-in-flight", caught by Readers, seed 4 of Readers;
    /// Changing attributes does not recall read delegations.
    AttributesWithoutRecall = "attributes-without-recall", caught by Readers, seed 6 of Readers;
    /// A reader measures the lifetime of its lease from the arrival of the renewal reply.
    ReaderTrustsLonger = "reader-trusts-longer", caught by Readers, seed 3 of Readers;
    /// A reader keeps a reply although a recall has overtaken it.
    OvertakenReplyKept = "overtaken-reply-kept", caught by Readers, seed 1 of Readers;
    /// A new leader starts timing the readers' leases one lease lifetime after its election.
    LateInheritance = "late-inheritance", caught by Writers, seed 6 of Readers;
    /// An anchor is removed together with its last living name.
    AnchorGoesEarly = "anchor-goes-early", caught by Links, seed 1 of Links;
    /// A mount releases a lock before it publishes the file.
    UnlockFirst = "unlock-first", caught by MountLocks, seed 1 of Locks;
    /// A mount grants a lock without moving the file to its newest version.
    NoRefresh = "no-refresh", caught by MountLocks, seed 1 of Locks;
    /// A mount locks the version that a program has opened, not the file.
    LocksByVersion = "locks-by-version", caught by MountLocks, seed 1 of Locks;
    /// A mount publishes files without attaching the expiry time of its lease.
    MountUnfenced = "mount-unfenced", caught by MountLocks, seed 2 of Locks;
    /// A lease expiry is applied although a renewal came first.
    EndIgnoresRenewal = "end-ignores-renewal", caught by Leases, seed 1 of Leases;
    /// A shard accepts a publication after its lease has ended.
    LatePublication = "late-publication", caught by Leases, seed 1 of Leases;
    /// Clients lock the version of a file, not its identity.
    GuardsByVersion = "guards-by-version", caught by Leases, seed 1 of Leases;
    /// A lease holder measures the lifetime of the lease from the reply to its renewal.
    TrustFromReply = "trust-from-reply", caught by Leases, seed 1 of Leases;
    /// The number of a key restarts at 1 after the key was removed.
    KeyNumberRestarts = "key-number-restarts", caught by Leases, seed 1 of Leases;
    /// A key is written without checking its expected number.
    KeyIgnoresCondition = "key-ignores-condition", caught by Leases, seed 1 of Leases;
    /// Reserved block locations that are released are assumed to be empty and are not listed for erasure.
    ReservedIsEmpty = "reserved-is-empty", caught by Blocks, seed 1 of Leases;
    /// A host proves an object before the bucket has it.
    ProofBeforePut = "proof-before-put", caught by Tiers, seed 1 of Tiers;
    /// The pending file of a repair also lists the span's bucket copy, which is then erased if the repair is
    /// abandoned.
    RepairTakesCopy = "repair-takes-copy", caught by Tiers, seed 1 of Tiers;
    /// A dropped bucket copy is not listed for erasure.
    DropForgetsCopy = "drop-forgets-copy", caught by Tiers, seed 1 of Tiers;
    /// The blocks that a span had on disks before it spilled to the bucket are not listed for erasure.
    SpillForgetsBlocks = "spill-forgets-blocks", caught by Blocks, seed 1 of Tiers;
    /// After a span has joined its file, the span's pending file still lists the blocks as garbage.
    JoinKeepsBlocks = "join-keeps-blocks", caught by Blocks, seed 1 of Wide;
    /// Totals are timestamped when they are sent, so old totals overwrite newer ones.
    OldTotalsWin = "old-totals-win", caught by Totals, seed 2;
    /// An inode counts as propagated as soon as its own directory has received its report.
    ToldAtParent = "told-at-parent", caught by Totals, seed 1;
    /// A file that is moved within a shard is not counted in its new directory.
    MoveLosesBytes = "move-loses-bytes", caught by Totals, seed 1;
    /// Purging the name that a file was moved away from also removes the file.
    PurgeTakesMoved = "purge-takes-moved", caught by Needs, seed 1 of Needs;
    /// The collector removes data that only the directory's retention keeps.
    IgnoreRetention = "ignore-retention", caught by Needs, seed 1 of Needs;
    /// A purge ends the retention of names that a file had in other directories.
    PurgeCoversOldNames = "purge-covers-old-names", caught by Needs, seed 1 of Needs;
    /// A purge counts only those hard links that have a living name.
    OnlyLivingLinks = "only-living-links", caught by Needs, seed 1 of Needs;
    /// A purged file that other files borrow from is removed instead of being kept without a name.
    NoNamelessLenders = "no-nameless-lenders", caught by Needs, seed 1 of Needs;
    /// A purge sees only the snapshots of its own directory.
    OnlyOwnSnapshots = "only-own-snapshots", caught by Needs, seed 1 of Needs;
    /// A shard does not record that a program has a file open.
    ForgetUse = "forget-use", caught by Needs, seed 1 of Needs;
    /// A purge overlooks the old name of a file whose move has not finished.
    OverlookMoves = "overlook-moves", caught by Needs, seed 2 of Needs;
    /// The collector removes former attributes that a snapshot needs.
    UnpinnedAttributes = "unpinned-attributes", caught by Needs, seed 2 of Needs;
    /// The coordinator sends `PurgeDeadEdge` without checking for locked snapshots.
    UncheckedPurgeDeadEdge = "unchecked-purge-dead-edge", caught by LockedSnapshots, seed 1 of Needs;
    /// A restore replays every group up to its last entry in the backup.
    CutAtLastEntry = "cut-at-last-entry", caught by Causes, seed 1 of Backups;
    /// The logs are not read again after the instant of a cut was taken.
    NoSecondPass = "no-second-pass", caught by Causes, seed 1 of Backups;
    /// The steps of a transaction do not carry the coordinator's clock.
    StepWithoutClock = "step-without-clock", caught by Causes, seed 1 of Backups;
    /// The requests of a writer carry no clock, so its file may be published at an instant before its loans.
    LendWithoutClock = "lend-without-clock", caught by Causes, seed 9 of Backups;
    /// A leader also gives a backup the entries that are not committed yet.
    UncommittedEntries = "uncommitted-entries", caught by Backups, seed 3 of Backups;
    /// A replica that believes it is the leader serves its log to a backup without confirming this with the
    /// other replicas.
    StaleLog = "stale-log", caught by Backups, seed 14 of Backups;
    /// The garbage horizon advances as soon as a backup round begins.
    HorizonBeforeManifest = "horizon-before-manifest", caught by Horizon, seed 1 of Backups;
    /// A swap does not record when the blocks that it replaced became garbage.
    SwapWithoutExpiry = "swap-without-expiry", caught by Horizon, seed 1 of Backups;
    /// A drained disk is reported as empty although its garbage is waiting for a backup.
    EmptyTooEarly = "empty-too-early", caught by Horizon, seed 22 of Backups;
    /// A manifest is written before its files.
    ManifestFirst = "manifest-first", caught by Places, seed 1 of Backups;
    /// A janitor that was superseded removes all files that its own manifest does not list.
    StaleJanitorDeletes = "stale-janitor-deletes", caught by Places, seed 1 of Backups;
    /// A backup destination overwrites a backup file that it already has.
    PutOverwrites = "put-overwrites", caught by Places, seed 1 of Backups;
    /// Every restore skips the same number of ids.
    FixedSkip = "fixed-skip", caught by Ids, seed 4 of Backups;
    /// A restore does not skip any area numbers.
    NoSkipForAreas = "no-skip-for-areas", caught by Ids, seed 1 of Backups;
    /// A restored cluster has the id of the old one.
    IdKept = "id-kept", caught by Fence, seed 1 of Backups;
    /// A janitor does not copy a purged file to the bucket, although others borrow from it.
    NamelessLenderLeftOut = "nameless-lender-left-out", caught by Offsite, seed 1 of Offsite;
    /// A restripe does not wait for the bucket's backup round.
    RestripeWithinRound = "restripe-within-round", caught by Offsite, seed 2 of Offsite;
    /// A janitor whose copies have failed treats a file as new if its attributes have changed since the last
    /// backup.
    ChangedFileIsNew = "changed-file-is-new", caught by Offsite, seed 1 of Offsite;
    /// A shard does not record when a file was restriped.
    RestripeWithoutTime = "restripe-without-time", caught by Offsite, seed 1 of Offsite;
    /// The collector removes the versions that only `noncurrent` keeps.
    IgnoreNoncurrent = "ignore-noncurrent", caught by Versions, seed 1 of Versions;
    /// The collector removes the versions in a removed directory, as if its former location had no
    /// `versioning`.
    RemovedLosesVersions = "removed-loses-versions", caught by Versions, seed 1 of Versions;
    /// Dropping the latest version and restoring the previous version are two separate commands.
    DropThenUndelete = "drop-then-undelete", caught by Newest, seed 1 of Versions;
    /// Expiry unlinks a name without saying which file it expects there.
    ExpireAnyVersion = "expire-any-version", caught by Due, seed 1 of Versions;
    /// A shard drops a version that is locked.
    DropIgnoresLock = "drop-ignores-lock", caught by ObjectLocks, seed 1 of Versions;
    /// The blocks that a span had before it was refitted are not listed for erasure.
    RefitForgetsBlocks = "refit-forgets-blocks", caught by Blocks, seed 1 of Drives;
    /// A new block of a refitted span is listed for erasure together with the old blocks.
    RefitErasesNew = "refit-erases-new", caught by Blocks, seed 1 of Drives;
    /// The gate lets the janitor forget garbage on a working disk instead of erasing it.
    GateForgetsGarbage = "gate-forgets-garbage", caught by Repair, seed 1 of Drives;
    /// A refitted span is marked as exact, so it never gets its parity back.
    RefitMakesExact = "refit-makes-exact", caught by Fitted, seed 1 of Drives;
    /// A cluster that is in doubt deletes old backups.
    ThinsInDoubt = "thins-in-doubt", caught by Places, seed 3 of Backups;
    /// A follower acknowledges entries that arrive during a sync, although only the next sync covers them.
    AckBeforeSync = "ack-before-sync", caught by Consensus, seed 1;
    /// A shard that moves waiting contents to blocks also lists those blocks as garbage.
    MoveErasesBlocks = "move-erases-blocks", caught by Blocks, seed 1001;
    /// Waiting contents are moved to blocks during the bucket's backup round.
    MoveWithinRound = "move-within-round", caught by Offsite, seed 1003 of Offsite;
}

impl Bug {
    /// Returns the bug that destroys a version with this need, or `None` if the `needs` workload does not
    /// have that need.
    pub fn against(need: Need) -> Option<Bug> {
        Some(match need {
            Need::Name => Bug::PurgeTakesMoved,
            Need::Retention => Bug::IgnoreRetention,
            Need::OldName => Bug::PurgeCoversOldNames,
            Need::HardLink => Bug::OnlyLivingLinks,
            Need::Borrower => Bug::NoNamelessLenders,
            Need::LockedSnapshot => Bug::UncheckedPurgeDeadEdge,
            Need::Snapshot => Bug::OnlyOwnSnapshots,
            Need::InUse => Bug::ForgetUse,
            Need::ObjectLock => return None,
        })
    }

    /// Returns whether the bug concerns shard-local directory operations that race with the coordinator. To
    /// expose these bugs, the coordinator is slowed down and clients provoke races.
    pub(crate) fn is_local_directory_bug(self) -> bool {
        (Bug::RemoveLockedName..=Bug::EarlyCommands).contains(&self)
    }
}

impl fmt::Display for Bug {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl FromStr for Bug {
    type Err = String;

    fn from_str(name: &str) -> Result<Bug, String> {
        Bug::ALL.iter().copied().find(|bug| bug.name() == name).ok_or_else(|| {
            let names: Vec<&str> = Bug::ALL.iter().map(|bug| bug.name()).collect();
            format!("no such bug; there are {}", names.join(", "))
        })
    }
}

/// The shard's state machine, optionally wrapped in a bug.
#[derive(Debug, Clone, Copy)]
pub(crate) struct BuggyShard {
    pub machine: ShardMachine,
    pub bug: Option<Bug>,
    /// The highest feature level that the store's program can apply.
    pub program: u32,
}

impl Machine for BuggyShard {
    type Effect = eggs_shard_core::leases::Effect;

    fn genesis<T: Table + ?Sized>(&self, tx: &mut Tx<'_, T>) -> Result<(), TableError> {
        self.machine.genesis(tx)
    }

    fn apply<T: Table + ?Sized>(
        &self,
        tx: &mut Tx<'_, T>,
        time: Time,
        command: &[u8],
    ) -> Result<Outcome<Self::Effect>, TableError> {
        let mut time = time;
        let logged = command;
        let mut command = Cow::Borrowed(command);
        if self.program < LEVEL {
            command = as_old_program(tx, &command, self.program)?.into();
        }
        match self.bug {
            Some(Bug::PlaceholderStays) => command = as_known_at(LEVEL_PAST, &command).into(),
            Some(bug @ (Bug::NoSetOwner | Bug::HalfExchange | Bug::HalfPath)) => {
                command = half_of_command(&command, bug).into();
            }
            Some(Bug::EarlyEffects) if self.program == LEVEL => {
                edit(tx, META_KEY, |meta: &mut pb::ShardMetaRow| meta.level = meta.level.max(LEVEL))?;
            }
            Some(bug @ (Bug::EndIgnoresRenewal | Bug::LatePublication | Bug::KeyIgnoresCondition)) => {
                command = leases::unchecked(&command, bug).into();
            }
            Some(bug @ (Bug::LateQueue | Bug::QueueGoesOn)) => {
                command = holds::misread(tx, &command, bug)?.into();
            }
            Some(Bug::NoSessionCheck) => delete_all(tx, &[0, b'C'])?,
            Some(Bug::ClockGoesBack) if time.0.is_multiple_of(8) => time = Time(time.0 - 20_000_000),
            _ => {}
        }
        let mut hidden = Vec::new();
        if let Some(bug) = self.bug {
            for op in ops_of(&command).flatten() {
                spoil_before(bug, tx, &op)?;
                hidden.extend(local::hide(bug, tx, &op)?);
            }
        }
        let counted =
            meta(tx)?.and_then(|meta| meta.counted_until).filter(|_| self.bug == Some(Bug::CountsStay));
        let mut outcome = self.machine.apply(tx, time, &command)?;
        if let Some(meta) = meta(tx)?.filter(|meta| counted.is_some() && meta.counted_until.is_none()) {
            tx.put(META_KEY, pb::ShardMetaRow { counted_until: counted, ..meta }.encode_to_vec())?;
        }
        placeholders::record(tx, meta(tx)?.map_or(0, |meta| meta.level), logged, &outcome.reply)?;
        if let Some(bug) = self.bug {
            local::show(tx, hidden)?;
            // Each operation has an instant of its own.
            for (at, op) in (time.0..).zip(ops_of(&command)) {
                let Some(op) = op else { continue };
                local::spoil(bug, tx, Time(at), &op)?;
                leases::spoil(bug, tx, Time(at), &op)?;
                holds::spoil(bug, tx, &op)?;
                drives::spoil(bug, tx, &op)?;
                tiers::spoil(bug, tx, &op)?;
                waiting::spoil(bug, tx, &op)?;
                backups::spoil(bug, tx, &op)?;
                spoil_after(bug, tx, time, &op)?;
            }
        }
        if self.bug == Some(Bug::LockedIsNotEmpty) {
            outcome.reply = local::rewrite_reply(tx, &command, outcome.reply)?;
        }
        // A state machine must be deterministic, so the command's time decides when the bug triggers.
        if self.bug == Some(Bug::ForgetDeadMap)
            && time.0.is_multiple_of(8)
            && let Some((key, _)) = rows(tx, &[DEAD])?.into_iter().next()
        {
            tx.delete(key)?;
        }
        Ok(outcome)
    }
}

/// Returns the command as an older release would decode it. Fails if the group's state has a higher level
/// than that release, which would then treat the state differently from the other replicas.
fn as_old_program<T: Table + ?Sized>(
    tx: &Tx<'_, T>,
    command: &[u8],
    level: u32,
) -> Result<Vec<u8>, TableError> {
    if meta(tx)?.is_some_and(|meta| meta.level > level) {
        return Err(TableError("an old program has got a shard of a new level".to_owned()));
    }
    Ok(as_known_at(level, command))
}

/// Strips from a command everything that a release at `level` does not know.
///
/// Release 0.1.0 does not know `SetLevel` or the operations of level 2. Placeholders were added in 0.3.0,
/// file holders and the collection of attributes in 0.4.0, fitted spans in 0.5.0, and waiting contents in
/// 0.6.0.
fn as_known_at(level: u32, command: &[u8]) -> Vec<u8> {
    let mut command = pb::ShardCommand::decode(command).unwrap_or_default();
    for op in command.ops.iter_mut().filter_map(|op| op.op.as_mut()) {
        op.op.take_if(|op| level < LEVEL_PAST && (is_local(op) || matches!(op, Op::SetLevel(_))));
        match &mut op.op {
            Some(Op::PutSmall(put)) => {
                put.placeholder &= level >= LEVEL_PLACEHOLDERS;
                put.moves_to.take_if(|_| level < LEVEL_0_6_0);
            }
            Some(Op::MoveToBlocks(_)) if level < LEVEL_0_6_0 => op.op = None,
            Some(Op::HoldFiles(hold)) if level < LEVEL_0_4_0 => hold.holder = 0,
            Some(Op::CollectAttributes(_)) if level < LEVEL_0_4_0 => op.op = None,
            Some(
                Op::StartEden(pb::StartEden { span: Some(span), .. })
                | Op::ExtendEden(pb::ExtendEden { span: Some(span), .. }),
            ) if level < LEVEL_0_5_0 => {
                if let Some(pb::new_span::Body::Blocks(blocks)) = &mut span.body {
                    blocks.fitting = None;
                }
            }
            _ => {}
        }
    }
    command.encode_to_vec()
}

/// Returns the operations of a command, with `None` for each one that the leader has rejected.
fn ops_of(command: &[u8]) -> impl Iterator<Item = Option<Op>> {
    pb::ShardCommand::decode(command).unwrap_or_default().ops.into_iter().map(|op| op.op?.op)
}

/// Returns whether `op` is a shard-local directory operation. Shards use these once all hosts support them.
fn is_local(op: &Op) -> bool {
    matches!(op, Op::LocalMkdir(_) | Op::LocalRmdir(_) | Op::LocalMove(_) | Op::LocalExchange(_))
}

fn row<R: Message + Default, T: Table + ?Sized>(tx: &Tx<'_, T>, key: &[u8]) -> Result<Option<R>, TableError> {
    Ok(tx.get(key)?.and_then(|row| R::decode(row).ok()))
}

fn rows<T: Table + ?Sized>(tx: &Tx<'_, T>, prefix: &[u8]) -> Result<Vec<Row>, TableError> {
    tx.page(prefix, &prefix_end(prefix), ROWS_MAX)
}

/// Applies `change` to a row if it exists. The row is written only if it has changed.
fn edit<R: Message + Default + Clone + PartialEq, T: Table + ?Sized>(
    tx: &mut Tx<'_, T>,
    key: &[u8],
    change: impl FnOnce(&mut R),
) -> Result<(), TableError> {
    let Some(old) = row::<R, _>(tx, key)? else { return Ok(()) };
    let mut new = old.clone();
    change(&mut new);
    if new == old { Ok(()) } else { tx.put(key.to_vec(), new.encode_to_vec()) }
}

fn delete_all<T: Table + ?Sized>(tx: &mut Tx<'_, T>, prefix: &[u8]) -> Result<(), TableError> {
    rows(tx, prefix)?.into_iter().try_for_each(|(key, _)| tx.delete(key))
}

fn meta<T: Table + ?Sized>(tx: &Tx<'_, T>) -> Result<Option<pb::ShardMetaRow>, TableError> {
    row(tx, META_KEY)
}

/// Changes the rows that an operation is about to read.
fn spoil_before<T: Table + ?Sized>(bug: Bug, tx: &mut Tx<'_, T>, op: &Op) -> Result<(), TableError> {
    let mut forget_older_name = |directory, name: &[u8], died_at| {
        let key = dead_key(InodeId(directory), name, Time(died_at));
        let Some(row) = row(tx, &key)? else { return Ok(()) };
        tx.put(key, pb::DeadEdgeRow { came_from: None, ..row }.encode_to_vec())
    };
    match (bug, op) {
        (Bug::AnchorGoesEarly, Op::Purge(_) | Op::PurgeFile(_) | Op::Collect(_)) => {
            links::count_only_names(tx)
        }
        (Bug::MoveLosesBytes, Op::LocalMove(op)) => {
            edit(tx, &directory_key(InodeId(op.new_directory)), |row: &mut pb::DirectoryRow| {
                row.tally.iter_mut().flat_map(|tally| &mut tally.own).for_each(|own| own.bytes = 0);
            })
        }
        (Bug::DropIgnoresLock, Op::DropVersion(op)) => versions::unlock(tx, op),
        (Bug::NoTransactionCheck, op) => forget_step(tx, op),
        (Bug::PurgeIgnoresLoans, Op::Purge(op)) if op.owned => delete_all(tx, &id_key(LOAN, op.target)),
        (Bug::SwapBlindly, Op::SwapBlocks(swap)) => bless_swap(tx, swap),
        (Bug::OwnerFirst, Op::PurgeDeadEdge(op)) => forget_older_name(op.directory, &op.name, op.died_at),
        (Bug::OwnerFirst, Op::Collect(op)) => {
            op.deaths.iter().try_for_each(|death| forget_older_name(op.directory, &death.name, death.died_at))
        }
        _ => Ok(()),
    }
}

/// Undoes part of an operation's effect. `time` is the time of the operation's command.
fn spoil_after<T: Table + ?Sized>(
    bug: Bug,
    tx: &mut Tx<'_, T>,
    time: Time,
    op: &Op,
) -> Result<(), TableError> {
    match (bug, op) {
        (Bug::WholeSinceStays, Op::Purge(pb::Purge { directory, .. }))
        | (Bug::WholeSinceStays, Op::Collect(pb::Collect { directory, .. }))
        | (Bug::WholeSinceStays, Op::PurgeDeadEdge(pb::PurgeDeadEdge { directory, .. })) => {
            edit(tx, &directory_key(InodeId(*directory)), |row: &mut pb::DirectoryRow| row.whole_since = 0)?;
        }
        // Clear the mark that older versions were collected from every name in the directory.
        (Bug::ThinnedIsAbsent, Op::Collect(pb::Collect { directory, .. }))
        | (Bug::ThinnedIsAbsent, Op::PurgeDeadEdge(pb::PurgeDeadEdge { directory, .. })) => {
            for (key, _) in rows(tx, &id_key(LIVING, *directory))? {
                edit(tx, &key, |row: &mut pb::EdgeRow| row.thinned = false)?;
            }
            for (key, _) in rows(tx, &id_key(DEAD, *directory))? {
                edit(tx, &key, |row: &mut pb::DeadEdgeRow| row.thinned = false)?;
            }
        }
        (Bug::ForgetAttributes, Op::SetAttributes(op)) => {
            let from = past_attributes_key(InodeId(op.inode), time);
            let end = prefix_end(&id_key(PAST_ATTRIBUTES, op.inode));
            for (key, _) in tx.page(&from, &end, ROWS_MAX)? {
                tx.delete(key)?;
            }
        }
        (Bug::PurgeTakesMoved, Op::Purge(op)) if !op.owned => tx.delete(file_key(InodeId(op.target)))?,
        (Bug::NoNamelessLenders, Op::Purge(op)) if op.owned => tx.delete(file_key(InodeId(op.target)))?,
        (Bug::ForgetUse, Op::HoldFiles(op)) => {
            for &file in &op.files {
                edit(tx, &file_key(InodeId(file)), |row: &mut pb::FileRow| row.uses.clear())?;
            }
        }
        // The pending file of a swap lists the replaced blocks.
        (Bug::SwapForgetsBlocks, Op::SwapBlocks(swap)) => {
            let key = eden_key(InodeId(swap.eden));
            if row(tx, &key)?.is_some_and(|row: pb::EdenRow| row.expired && row.replacement.is_none()) {
                tx.delete(key)?;
            }
        }
        (Bug::JoinKeepsBlocks, &Op::ExtendEden(pb::ExtendEden { file, cookie, joins: Some(joined), .. })) => {
            let pending =
                rows(tx, &id_key(SPAN, joined.file))?.pop().and_then(|(_, span)| pb::Span::decode(span).ok());
            let key = eden_key(InodeId(file));
            if tx.get(&key)?.is_none() {
                tx.put(
                    key,
                    pb::EdenRow { cookie, pending, expired: true, ..Default::default() }.encode_to_vec(),
                )?;
            }
        }
        (Bug::SwapBringsPieces, Op::SwapContents(swap)) => loans::borrow_back(tx, InodeId(swap.file))?,
        (Bug::ForgetMoved, Op::SwapBlocks(_)) => {
            for (key, _) in rows(tx, &[EDEN])? {
                edit(tx, &key, |row: &mut pb::EdenRow| row.moved.clear())?;
            }
        }
        (Bug::ReservedIsEmpty, Op::AbandonEden(op)) => {
            let key = eden_key(InodeId(op.file));
            if row::<pb::EdenRow, _>(tx, &key)?.is_some_and(|row| row.expired && row.reserved.is_some()) {
                tx.delete(key)?;
            }
        }
        (Bug::PurgeForgetsBlocks, Op::Purge(pb::Purge { target: file, .. }))
        | (Bug::PurgeForgetsBlocks, Op::PurgeFile(pb::PurgeFile { file, .. }))
            if tx.get(&eden_key(InodeId(*file)))?.is_some() =>
        {
            delete_all(tx, &eden_key(InodeId(*file)))?;
            delete_all(tx, &id_key(SPAN, *file))?;
            let counts = rows(tx, &[BLOCKS])?;
            for (key, _) in counts.into_iter().filter(|(key, _)| key.ends_with(&file.to_be_bytes())) {
                tx.delete(key)?;
            }
        }
        _ => {}
    }
    Ok(())
}

/// Makes a swap expect whichever blocks the span currently has, so that its precondition always holds.
fn bless_swap<T: Table + ?Sized>(tx: &mut Tx<'_, T>, swap: &pb::SwapBlocks) -> Result<(), TableError> {
    let key = eden_key(InodeId(swap.eden));
    let Some(mut row) = row::<pb::EdenRow, _>(tx, &key)? else { return Ok(()) };
    let Some(replacement) = &mut row.replacement else { return Ok(()) };
    let spans = rows(tx, &id_key(SPAN, replacement.file))?;
    let mut spans = spans.into_iter().filter_map(|(_, span)| pb::Span::decode(span).ok());
    let there = spans.find(|span| span.offset == replacement.offset);
    let Some(blocks) = there.and_then(|span| span.blocks) else { return Ok(()) };
    for (index, block) in replacement.indexes.iter().zip(&mut replacement.blocks) {
        *block = blocks.blocks.get(*index as usize).map_or(*block, |there| there.block);
    }
    tx.put(key, row.encode_to_vec())
}

/// Implements [`Bug::SwapUnproven`]: the leader accepts every proof of a swap as valid.
pub(crate) fn believe_swaps(view: &dyn Table, asked: pb::Write, command: &mut pb::ShardCommand) {
    for (asked, chosen) in asked.ops.into_iter().zip(&mut command.ops) {
        let Some(Op::SwapBlocks(swap)) = &asked.op else { continue };
        let row = view.get(&eden_key(InodeId(swap.eden))).ok().flatten();
        let pending = row.and_then(|row| pb::EdenRow::decode(row).ok()).and_then(|row| row.pending);
        let Some(blocks) = pending.and_then(|span| span.blocks) else { continue };
        chosen.refused = None;
        chosen.proven_blocks = blocks.blocks.iter().map(|block| block.block).collect();
        chosen.op = Some(asked);
    }
}

/// Implements [`Bug::EarlyCommands`]: the leader logs operations that it should have rejected.
pub(crate) fn log_early(asked: pb::Write, command: &mut pb::ShardCommand) {
    for (asked, chosen) in asked.ops.into_iter().zip(&mut command.ops) {
        if asked.op.as_ref().is_some_and(is_local) {
            (chosen.refused, chosen.op) = (None, Some(asked));
        }
    }
}

/// Returns a block to erase too early. For [`Bug::EraseLive`] the block belongs to a published file, and for
/// [`Bug::BlocksFirst`] to a dead file that has not been collected yet.
pub(crate) fn early_garbage(view: &dyn Table, bug: Bug) -> Option<pb::GarbageBlock> {
    let spans = view.page(&[SPAN], &prefix_end(&[SPAN]), ROWS_MAX).ok()?;
    let dead = view.page(&[DEAD], &prefix_end(&[DEAD]), ROWS_MAX).ok()?;
    let dead = dead.into_iter().filter_map(|(_, row)| pb::DeadEdgeRow::decode(row).ok());
    let dead: BTreeSet<u64> = dead.filter(|row| row.owned).map(|row| row.target).collect();
    spans.into_iter().find_map(|(key, value)| {
        let Some(Key::Span(file, _)) = Key::parse(&key) else { return None };
        if bug == Bug::BlocksFirst && !dead.contains(&file.0) {
            return None;
        }
        view.get(&file_key(file)).ok()??;
        let block = pb::Span::decode(value).ok()?.blocks?.blocks.into_iter().next()?;
        Some(pb::GarbageBlock {
            file: file.0,
            block_service: block.block_service,
            block: block.block,
            ..Default::default()
        })
    })
}

/// A row limit larger than any table in a simulation run.
const ROWS_MAX: usize = 1 << 20;

/// Deletes the outcome of a step that is about to be repeated.
fn forget_step<T: Table + ?Sized>(tx: &mut Tx<'_, T>, op: &Op) -> Result<(), TableError> {
    let (transaction, step) = match op {
        Op::CreateDirectory(op) => (op.transaction, Step::CreateDirectory),
        Op::DiscardDirectory(op) => (op.transaction, Step::DiscardDirectory),
        Op::LockDirectory(op) => (op.transaction, Step::LockDirectory),
        Op::UnlockDirectory(op) => (op.transaction, Step::UnlockDirectory),
        Op::LockEdge(op) => (op.transaction, Step::LockEdge),
        Op::UnlockEdge(op) => (op.transaction, Step::UnlockEdge),
        Op::LinkEdge(op) => (op.transaction, Step::LinkEdge),
        Op::UnlinkEdge(op) => (op.transaction, Step::UnlinkEdge),
        Op::SetOwner(op) => (op.transaction, Step::SetOwner),
        Op::RemoveDirectory(op) => (op.transaction, Step::RemoveDirectory),
        Op::CreateDirectories(op) => (op.transaction, Step::CreateDirectories),
        Op::DiscardDirectories(op) => (op.transaction, Step::DiscardDirectories),
        Op::ExchangeEdge(op) => (op.transaction, Step::ExchangeEdge),
        Op::SettleEdge(op) => (op.transaction, Step::SettleEdge),
        Op::SetOwners(op) => (op.transaction, Step::SetOwners),
        Op::ReviveDirectory(op) => (op.transaction, Step::ReviveDirectory),
        Op::UndeleteEdge(op) => (op.transaction, Step::UndeleteEdge),
        Op::LockDeadEdge(op) => (op.transaction, Step::LockDeadEdge),
        Op::FreeDeadEdge(op) => (op.transaction, Step::FreeDeadEdge),
        Op::PurgeDeadEdge(op) => (op.transaction, Step::PurgeDeadEdge),
        Op::PurgeFile(op) => (op.transaction, Step::PurgeFile),
        Op::PurgeDirectory(op) => (op.transaction, Step::PurgeDirectory),
        _ => return Ok(()),
    };
    tx.delete(transaction_key(TransactionId(transaction), step))
}

/// Returns the command with part of its work removed.
fn half_of_command(command: &[u8], bug: Bug) -> Vec<u8> {
    let nothing = |inode| Some(Op::SetAttributes(pb::SetAttributes { inode, ..Default::default() }));
    let mut command = pb::ShardCommand::decode(command).unwrap_or_default();
    for op in command.ops.iter_mut().filter_map(|op| op.op.as_mut()) {
        match (&mut op.op, bug) {
            (Some(Op::SetOwner(set)), Bug::NoSetOwner) => op.op = nothing(set.directory),
            (Some(Op::SetOwners(set)), Bug::NoSetOwner) => {
                op.op = nothing(set.owners.first().map_or(0, |owner| owner.directory));
            }
            (Some(Op::SettleEdge(step)), Bug::HalfExchange) => {
                let transaction = step.transaction;
                let directory = step.directory;
                let name = std::mem::take(&mut step.name);
                op.op = Some(Op::UnlockEdge(pb::UnlockEdge { transaction, directory, name }));
            }
            (Some(Op::CreateDirectories(step)), Bug::HalfPath) => drop(step.names.pop()),
            _ => {}
        }
    }
    command.encode_to_vec()
}
