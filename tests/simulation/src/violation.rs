//! The names of the checks, and the violations that they report.
//!
//! Each planted bug names the [`Check`] that must catch it, so that a broken check cannot be masked by
//! another one.

use std::fmt;

/// An invariant that every run must satisfy. Most are implemented in a file of the same name in `check/`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Check {
    /// No core crate panics.
    Panic,
    /// Every daemon starts, and stops only because of an injected fault. This also catches a store that stops
    /// because its state differs from its leader's after a rebuild.
    Daemons,
    /// Clients finish, and the cluster settles once the faults have ended.
    Progress,
    /// Each term has at most one leader, and each index at most one committed entry (`oracle`). A store
    /// acknowledges only durable entries (CO-1).
    Consensus,
    /// One turn of a store restores a bounded number of rows (CO-14).
    TurnSize,
    /// Only server clocks advance the cluster's time.
    Clock,
    /// Every reply is valid for its request, and consistent with what the client has written.
    Answers,
    /// A repeated request gets its first answer again.
    Retries,
    /// A request goes to the leader that a replica has named.
    Routing,
    /// A full disk refuses only requests that need space.
    FullDisk,
    /// Every file reads back as it was written.
    Contents,
    /// Roles, removals of users and invitations take effect.
    Access,
    /// The holder of a write delegation and other clients see the same directory contents (`client/holding`).
    Holds,
    /// A read served under a read delegation matches the shard's state at that instant.
    Readers,
    /// Readers delay a write for no longer than their leases last (`nodes/shards/readers`).
    Writers,
    /// Leases, locks and keys satisfy LE-1 to LE-3.
    Leases,
    /// A mount's lock is exclusive, and its holder reads what earlier holders have published.
    MountLocks,
    /// All hard links of a file lead to its last version, and are counted.
    Links,
    /// The janitor finishes, and any disk that it reports as empty really is empty.
    Repair,
    /// All rows can be decoded, and no rows remain for purged names or replaced placeholders (`check/facts`).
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
    /// Pieces and loans (shared references) satisfy LN-1 to LN-3.
    Loans,
    /// A directory records since when its history is complete.
    Past,
    /// Garbage collection removes nothing that a policy, a snapshot or a reader retains.
    Kept,
    /// A version that is still needed stays readable in the way that its need requires.
    Needs,
    /// No user can remove data that is in a locked snapshot (BK-7, `check/needs`).
    LockedSnapshots,
    /// A version of a key stays until it is dropped or a rule ends it (S3-10).
    Versions,
    /// A key shows its newest version at every instant (S3-11, `check/versions`).
    Newest,
    /// Expiry removes only the version that was due (S3-12, `client/versioning`).
    Due,
    /// No user can remove a locked version before its lock expires (S3-13, `check/versions`).
    ObjectLocks,
    /// Garbage collection visits a directory when something in it is due.
    Looks,
    /// Stored totals agree with a recount (TO-2).
    Totals,
    /// All replicas of a group have the same rows.
    Replicas,
    /// The snapshot and log reproduce the state that is being served.
    Rebuild,
    /// The cluster tolerates as many losses as the registry claims.
    Safety,
    /// A writer that is alive keeps its file for hours.
    Silence,
    /// The file of a writer that is gone expires and is erased.
    Expiry,
    /// A frozen host delays only one span of a writer.
    LateBlocks,
    /// An idle cluster sleeps, and wakes in time.
    Rest,
    /// The cluster keeps working during partial network failures.
    Cuts,
    /// A backup contains everything acknowledged before its round, and nothing later or uncommitted (BK-1).
    Backups,
    /// A backup is a consistent filesystem once its transactions have finished (BK-1,
    /// `check/backups/causes`).
    Causes,
    /// No block of a cut that is guaranteed to be restorable is listed for erasure (BK-2, `check/backups`).
    Horizon,
    /// The newest manifest of a place has all its files, and can be replayed (BK-3, `check/backups`).
    Places,
    /// No two clusters in a run allocate the same id (BK-4).
    Ids,
    /// The old cluster changes no disk after a restore (BK-5, `faults/disaster`).
    Fence,
    /// A bucket has the contents of the files that its manifests promise (BK-6, `check/backups/offsite`).
    Offsite,
    /// Spans without a policy survive as many losses as the cluster is meant to tolerate (SH-32, JA-17,
    /// `check/fitted`).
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

/// A problem found by a check.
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
