//! The kinds of findings. Programs go by them; the texts are for people, and change.

use serde::Serialize;

/// What a [`Reason`](crate::Reason) of the registry, or a finding of `eggsctl doctor`, is about. JSON has the
/// name in snake case.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Kind {
    HostDown,
    /// A host is down and has lost its votes, as after `eggsctl recover`.
    HostWithoutVote,
    ServiceDown,
    /// A store reports a problem of its own.
    StoreProblem,
    DrainingHost,
    DrainedHost,
    ClockOff,
    /// The cluster's time is ahead of the clocks of its hosts.
    ClockAhead,
    /// Two hosts run, and do not reach each other.
    NetworkCut,
    /// A daemon has registered a loopback address.
    LocalAddress,
    /// The machine that asks does not reach a service.
    NotReached,
    /// Groups wait for enough hosts.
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
    /// A host answers, and all of its disks are lost.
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
    /// Files would be lost with one failure domain.
    Exposed,
    /// Files may be exposed: they are still being counted.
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
    /// The cluster answers everybody.
    Open,
    /// A mount cannot tell which process closes a file.
    ClosersUnknown,
    WriteFailed,
    /// Of a reason that was made as in 0.2.0, which had no kinds.
    #[doc(hidden)]
    Other,
    /// An export fails. As a note: its first copy has not finished, or it has left names out.
    ExportBehind,
    /// The directory of an export, a grant, an access key or a mount was removed.
    DirectoryLost,
    /// A bucket keeps erased blocks as old versions. As a note: it is not known whether they expire.
    ErasedBlocksKept,
    /// A disk or the bucket should have a newer backup.
    BackupLate,
    /// No disk has got a backup for an hour.
    BackupOverdue,
    /// Fewer disks have backups than could.
    BackupPlaces,
    /// The bucket of the backups lacks contents. As a note: its first copy has not finished.
    BackupIncomplete,
    /// The last `eggsctl backup verify` has failed.
    DrillFailed,
    /// The cluster was restored, and waits for an admin to resume collection.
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
    /// The policies of `/` have no room for a large file.
    Full,
    /// Files without a policy `span` survive fewer losses than they should, until the janitor has coded them
    /// again.
    LowParity,
    /// Files with an exact layout survive less than the drives would allow.
    LayoutTooWide,
    /// The cluster has too few drives for one loss, or for the losses that people have chosen.
    TooFewDrives,
    SlowDisk,
    /// Clocks have jumped, and the cluster has not followed.
    ClockLeap,
    /// The cluster has just started after a long time, and waits for its clocks to be corrected.
    ClockSettling,
    /// The cluster runs from a copy of its data directories.
    Copy,
    /// A backup has changes that the cluster lacks.
    NewerBackup,
    /// `sync --follow` does not run for a copy here, or completes no round.
    FollowerStopped,
    /// A disk is an older copy of itself, or has more bad blocks than are recorded, and its scrub has not
    /// finished.
    DiskUnverified,
    /// The cluster cannot meet its target without a disk that was written off, or that an earlier release has
    /// closed.
    DiskNeeded,
    /// The drives allow more redundancy than the target asks for.
    ParityOffered,
    /// The cluster rejects the login of a mount on the machine that asks.
    LoginRejected,
}

impl Kind {
    /// Whether people have asked for it.
    pub fn is_planned(self) -> bool {
        matches!(self, Kind::DrainingHost | Kind::DrainingDisk)
    }
}
