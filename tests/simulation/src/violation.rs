//! The names of the checks, and what one of them has found.
//!
//! Each planted bug names the [`Check`] that must catch it, so a check that has stopped working cannot hide
//! behind another one.

use std::fmt;

/// A rule that every run must keep. Most have a file of their name in `check/`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Check {
    /// No core panics.
    Panic,
    /// A daemon starts, and stops only for a fault that was injected. A store also stops if its state differs
    /// from its leader's after a rebuild.
    Daemons,
    /// Clients finish, and the cluster settles once the faults have ended.
    Progress,
    /// A term has one leader, and an index has one committed entry (`oracle`).
    Consensus,
    /// One turn of a store restores a bounded number of rows (CO-14).
    TurnSize,
    /// Only the clocks of servers move the cluster's time.
    Clock,
    /// An answer is one that its request can have, and fits what its client has written.
    Answers,
    /// A repeated request gets its first answer again.
    Retries,
    /// A request goes to the leader that a replica has named.
    Routing,
    /// A full disk refuses only what needs space.
    FullDisk,
    /// Every file reads back as it was written.
    Contents,
    /// Roles, removals of users and invitations take effect.
    Access,
    /// A holder and other clients see the same directory (`client/holding`).
    Holds,
    /// An answer from a shared hold is what the shard has at that instant.
    Readers,
    /// Readers hold a write back no longer than their leases last (`nodes/shards/readers`).
    Writers,
    /// Leases, locks and keys keep LE-1 to LE-3.
    Leases,
    /// The holder of a mount's lock is alone, and reads what earlier holders have published.
    MountLocks,
    /// All hard links of a file lead to its last version, and are counted.
    Links,
    /// The janitor finishes, and a disk that it calls empty is empty.
    Repair,
    /// All rows can be decoded, and none is left of purged names and replaced placeholders (`check/facts`).
    Rows,
    /// The rows form a tree, no transaction is left, and fsck finds nothing.
    Tree,
    /// The stored versions of each name agree with every answer.
    Edges,
    /// The history of each name and mode is linearizable.
    Registers,
    /// The disks have every block of every file, and no other (`check/repaired`).
    Blocks,
    /// The bucket has every object that a span names, and no other.
    Tiers,
    /// Pieces and loans keep LN-1 to LN-3.
    Loans,
    /// A directory records since when its history is complete.
    Past,
    /// Garbage collection takes nothing that a policy, a snapshot or a reader keeps.
    Kept,
    /// A version that has a need can be read as that need reads it.
    Needs,
    /// No login removes what a locked snapshot has (BK-7, `check/needs`).
    LockedSnapshots,
    /// A version of a key stays until it is dropped or a rule ends it (S3-10).
    Versions,
    /// A key shows its newest version at every instant (S3-11, `check/versions`).
    Newest,
    /// Expiry removes only the version that was due (S3-12, `client/versioning`).
    Due,
    /// No login ends a locked version before its date (S3-13, `check/versions`).
    ObjectLocks,
    /// Garbage collection visits a directory when something in it is due.
    Looks,
    /// Stored totals agree with a recount (TO-2).
    Totals,
    /// All replicas of a group have the same rows.
    Replicas,
    /// Snapshot and log give the state that is served.
    Rebuild,
    /// The cluster can lose as much as the registry says.
    Safety,
    /// A writer that is alive keeps its file for hours.
    Silence,
    /// The file of a writer that is gone expires and is erased.
    Expiry,
    /// A frozen host delays only one span of a writer.
    LateBlocks,
    /// An idle cluster sleeps, and wakes in time.
    Rest,
    /// The cluster works during partial network failures.
    Cuts,
    /// A backup has all that was acknowledged before its round, and nothing later or uncommitted (BK-1).
    Backups,
    /// A backup is a whole filesystem once its transactions are over (BK-1, `check/backups/causes`).
    Causes,
    /// No block of a promised cut is listed to be erased (BK-2, `check/backups`).
    Horizon,
    /// The newest manifest of a place has all its files, and can be replayed (BK-3, `check/backups`).
    Places,
    /// No two clusters of a run give the same id (BK-4).
    Ids,
    /// The old cluster changes no disk after a restore (BK-5, `faults/disaster`).
    Fence,
    /// A bucket has the contents of the files that its manifests promise (BK-6, `check/backups/offsite`).
    Offsite,
    /// Spans without a policy survive what the cluster should (SH-32, JA-17, `check/fitted`).
    Fitted,
}

impl Check {
    pub(crate) fn violated(self, message: impl Into<String>) -> Violation {
        Violation { check: self, message: message.into() }
    }

    /// Runs `checker`, and adds its messages to `wrong` as violations of this check.
    pub(crate) fn run<T>(self, wrong: &mut Vec<Violation>, checker: impl FnOnce(&mut Vec<String>) -> T) -> T {
        let mut messages = Vec::new();
        let result = checker(&mut messages);
        wrong.extend(messages.into_iter().map(|message| self.violated(message)));
        result
    }
}

/// One thing that a check has found.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    pub check: Check,
    pub message: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}: {}", self.check, self.message)
    }
}
