//! The kinds of findings. Programs should rely on these, because the human-readable texts may change.

use serde::Serialize;

/// The subject of a registry [`Reason`](crate::Reason) or an `eggsctl doctor` finding. JSON uses the name in
/// snake case.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Kind {
    HostDown,
    /// A host is down and is no longer a voter in its groups, as after `eggsctl recover`.
    HostWithoutVote,
    ServiceDown,
    /// A metadata daemon reports a problem of its own.
    StoreProblem,
    DrainingHost,
    DrainedHost,
    ClockOff,
    /// The cluster's time is ahead of the clocks of its hosts.
    ClockAhead,
    /// Two hosts are running, but cannot reach each other.
    NetworkCut,
    /// A daemon has registered a loopback address.
    LocalAddress,
    /// The machine running the check cannot reach a service.
    NotReached,
    /// Consensus groups have not been created yet, because there are not enough hosts.
    NotCreated,
    QuorumLost,
    NoLeader,
    /// The leader of the registry does not know the state of the cluster yet.
    NewLeader,
    UnderReplicated,
    SingleReplica,
    SlowTransaction,
    RootUnreadable,
    /// No disk can be written to.
    NoDisks,
    DisksLost,
    DisksDown,
    /// A host responds, but all of its disks are lost.
    HostReplaced,
    DiskErrors,
    DisksReadOnly,
    BadBlocks,
    DrainingDisk,
    DrainedDisk,
    RepairingDisk,
    RepairStuck,
    DataLost,
    NoRedundancy,
    /// Files would be lost if a single failure domain failed.
    Exposed,
    /// Spans are still being counted, so it is unknown whether files depend on a single failure domain.
    SpreadUnknown,
    /// A policy needs more disks than there are, so its files cannot be written.
    TooFewDisks,
    TooFewDomains,
    NearlyFull,
    MetadataFull,
    UnfinishedFiles,
    CollectionBehind,
    CollectionPaused,
    SnapshotsMissing,
    NoJanitor,
    MixedVersions,
    EarlierVersion,
    /// The cluster is open, so it serves any caller.
    Open,
    /// A mount cannot tell which process closes a file.
    ClosersUnknown,
    WriteFailed,
    /// The kind of a reason that was created as in 0.2.0, which had no kinds.
    #[doc(hidden)]
    Other,
    /// An export is failing. If this is only a note, its first copy has not finished, or it has skipped some
    /// names.
    ExportBehind,
    /// The directory of an export, a grant, an access key or a mount was removed.
    DirectoryLost,
    /// A bucket keeps erased blocks as old versions. If this is only a note, it is unknown whether they
    /// expire.
    ErasedBlocksKept,
    /// A disk or the bucket should have a newer backup.
    BackupLate,
    /// No disk has received a backup for an hour.
    BackupOverdue,
    /// Backups are on fewer disks than they could be.
    BackupPlaces,
    /// The backup bucket lacks some file contents. If this is only a note, its first copy has not finished.
    BackupIncomplete,
    /// The last `eggsctl backup verify` has failed.
    DrillFailed,
    /// The cluster was restored, and waits for an admin to resume garbage collection.
    Restored,
    /// A host is checking its replicas after a start.
    CheckingShards,
    /// A shard has far more requests or names than the others.
    HotShard,
    /// A disk has nearly as many blocks as the memory of its host allows.
    BlockLimit,
    /// A directory has used 90 % of its quota.
    QuotaNearlyFull,
    /// Files were stored without parity.
    WithoutParity,
    /// There is not enough free space for a large file under the policies of `/`.
    Full,
    /// Files without a `span` policy survive fewer losses than they should, until the janitor has re-encoded
    /// them.
    LowParity,
    /// Files with a fixed (exact) layout survive fewer losses than the drives would allow.
    LayoutTooWide,
    /// The cluster has too few drives to survive one loss, or the number of losses that an admin has chosen.
    TooFewDrives,
    SlowDisk,
    /// Clocks have jumped, and the cluster has not accepted the new time.
    ClockLeap,
    /// The cluster has just started after a long downtime, and is waiting for its clocks to be corrected.
    ClockSettling,
    /// The cluster runs from a copy of its data directories.
    Copy,
    /// A backup has changes that the cluster lacks.
    NewerBackup,
    /// `sync --follow` is not running for a copy in this cluster, or is not completing any rounds.
    FollowerStopped,
    /// A disk is an older copy of itself, or has more bad blocks than are recorded, and its scrub has not
    /// finished.
    DiskUnverified,
    /// The cluster cannot meet its redundancy target without a disk that was written off, or that an earlier
    /// release took out of use.
    DiskNeeded,
    /// The drives allow more redundancy than the target asks for.
    ParityOffered,
    /// The cluster rejects the login of a mount on the machine running the check.
    LoginRejected,
    /// The disks will be full within a week if they keep filling at the current rate.
    FillingUp,
}

impl Kind {
    /// Returns whether an admin requested this condition.
    pub fn is_planned(self) -> bool {
        matches!(self, Kind::DrainingHost | Kind::DrainingDisk)
    }
}
