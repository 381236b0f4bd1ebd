//! The history of client requests and replies, in the form that the checkers use.
//!
//! Every operation is recorded as claims about edges (names in directories): that an edge was created, died,
//! or was observed in some state. A claim has an exact instant if the reply included one, and otherwise lies
//! between two instants. If the client never learned the outcome of an operation, either all of its claims
//! are true or none are.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;

use bytes::Bytes;
use eggs_proto::{InodeId, Time, pb};

use crate::violation::{Check, Violation};

/// A name in a directory.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Edge {
    pub directory: InodeId,
    pub name: Bytes,
}

impl fmt::Debug for Edge {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.directory, self.name.escape_ascii())
    }
}

/// A dead version of an edge, as returned by a listing.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Death {
    pub edge: Edge,
    pub target: InodeId,
    pub created_at: Time,
    pub died_at: Time,
    pub owned: bool,
}

impl Death {
    pub fn listed(directory: InodeId, entry: &pb::Entry) -> Death {
        let edge = Edge { directory, name: entry.name.clone() };
        let target = InodeId(entry.target);
        let created_at = Time(entry.created_at);
        let died_at = Time(entry.died_at);
        Death { edge, target, created_at, died_at, owned: entry.owned }
    }
}

impl fmt::Debug for Death {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Death { edge, target, created_at, died_at, owned } = self;
        let owned = if *owned { "" } else { " (not owned)" };
        write!(f, "{edge:?} -> {target} from {} to {}{owned}", created_at.0, died_at.0)
    }
}

/// The observed target of an edge.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Expect {
    Absent,
    Present,
    Is(InodeId),
    /// Another inode, or nothing.
    IsNot(InodeId),
    Directory,
    File,
}

impl Expect {
    pub fn holds(self, target: Option<InodeId>) -> bool {
        match self {
            Expect::Absent => target.is_none(),
            Expect::Present => target.is_some(),
            Expect::Is(expected) => target == Some(expected),
            Expect::IsNot(other) => target != Some(other),
            Expect::Directory => target.is_some_and(InodeId::is_directory),
            Expect::File => target.is_some_and(|target| !target.is_directory()),
        }
    }
}

#[derive(Debug, Clone)]
pub(crate) enum Claim {
    /// The edge was created. If `target` is `None`, it points to the inode created by this operation.
    Born {
        edge: Edge,
        target: Option<InodeId>,
        at: Option<Time>,
    },
    /// The edge died. If `target` is `None`, the claim applies to whichever inode had the name.
    Died {
        edge: Edge,
        target: Option<InodeId>,
        at: Option<Time>,
        owned: bool,
    },
    /// The edge was observed at instant `at`, or at some point during the operation if `at` is `None`.
    Saw {
        edge: Edge,
        expect: Expect,
        at: Option<Time>,
    },
    /// The dead version appeared in a listing.
    Version(Death),
    /// The dead version was permanently removed. `maker` is the operation that created the inode that it
    /// owned.
    Purged {
        death: Death,
        maker: Option<u32>,
        /// Whether the shard was at the level at which a directory records since when its history is
        /// complete.
        noted: bool,
        /// Set if the collector did the purge: the instant at which it read the snapshots that it used.
        collected: Option<Time>,
    },
    /// A retention policy was set. It takes effect either immediately or a day later.
    Policy {
        directory: InodeId,
        kept: pb::Kept,
        now: bool,
    },
    /// A snapshot was created.
    Pinned {
        directory: InodeId,
        name: String,
        at: Time,
    },
    /// A snapshot was deleted.
    Unpinned {
        directory: InodeId,
        name: String,
    },
    /// The file is not collected for the next hour.
    Held(InodeId),
    /// The inode was purged along with the dead entry that owned it.
    PurgedInode(InodeId),
    /// The dead version no longer existed because it had been purged.
    NoDeath(Death),
    /// The dead version did not own its target, because the target was still alive or died later.
    NotOwned(Death),
    /// The directory contained a dead entry.
    HadDead(InodeId),
    /// The inode's mode was set to the operation's number.
    Set {
        inode: InodeId,
        at: Option<Time>,
        /// Whether the shard was at the level at which the previous mode is retained.
        kept: bool,
    },
    Mode {
        inode: InodeId,
        mode: u32,
    },
    /// The inode had this mode at the given instant.
    ModeAt {
        inode: InodeId,
        mode: u32,
        at: Time,
    },
    /// The edge's target at that instant has been purged.
    Lost {
        edge: Edge,
        at: Time,
    },
    /// The directory cannot be read at that instant any more.
    NotKept {
        directory: InodeId,
        at: Time,
    },
    /// One of the directories in `into` was below one of the directories in `moved`.
    Loop {
        moved: Vec<InodeId>,
        into: Vec<InodeId>,
    },
    /// The directory did not exist.
    Gone(InodeId),
    /// The directory had an entry.
    NotEmpty(InodeId),
    /// One or more of these claims holds.
    AnyOf(Vec<Claim>),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// The client was told that the operation took effect.
    Acknowledged,
    /// The client was told that the operation did not take effect.
    Refused,
    /// The client never learned the outcome.
    Unknown,
}

/// One operation of a client. The inodes that it creates have its id as their user id.
#[derive(Debug, Clone)]
pub(crate) struct Operation {
    pub id: u32,
    pub client: usize,
    pub what: String,
    /// Virtual time at which the operation started.
    pub invoked: u64,
    pub returned: Option<u64>,
    /// The newest instant that the client had seen when it sent the request.
    pub seen: Time,
    /// The newest instant that the client had seen when it received the reply.
    pub heard: Time,
    pub outcome: Outcome,
    pub claims: Vec<Claim>,
    /// The possible effects of the operation if its reply never arrives.
    pub possible: Vec<Claim>,
    /// Size of the file that the operation writes.
    pub size: u32,
    /// Number of directories that the operation creates below the one in its claim.
    pub below: usize,
    /// The directory that the operation tries to remove.
    pub removes: Option<InodeId>,
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Operation { id, client, what, invoked, returned, outcome, claims, .. } = self;
        let seconds = |at: u64| at as f64 / 1e9;
        let returned = returned.map_or(f64::INFINITY, seconds);
        let invoked = seconds(*invoked);
        write!(
            f,
            "operation {id} of {client}, {invoked:.6} to {returned:.6}: {what}: {outcome:?}: {claims:?}"
        )
    }
}

/// All operations of a run, by id.
#[derive(Debug, Default)]
pub(crate) struct History {
    pub operations: Vec<Operation>,
    /// The contents of files that were composed from other files, by operation id.
    pub composed: BTreeMap<u32, Vec<u8>>,
    /// Violations that clients found while running.
    pub failures: Vec<Violation>,
}

/// The first operation id, chosen so that no uid used at genesis is also an operation id.
const FIRST_OPERATION_ID: u32 = 1000;

impl History {
    pub fn begin(&mut self, client: usize, what: String, invoked: u64, seen: Time) -> u32 {
        let id = FIRST_OPERATION_ID + self.operations.len() as u32;
        self.operations.push(Operation {
            id,
            client,
            what,
            invoked,
            returned: None,
            seen,
            heard: Time::MAX,
            outcome: Outcome::Unknown,
            claims: Vec::new(),
            possible: Vec::new(),
            size: 0,
            below: 0,
            removes: None,
        });
        id
    }

    pub fn get(&self, id: u32) -> Option<&Operation> {
        self.operations.get(id.checked_sub(FIRST_OPERATION_ID)? as usize)
    }

    /// Returns the operation to which [`History::begin`] assigned this id.
    pub fn begun(&mut self, id: u32) -> &mut Operation {
        &mut self.operations[(id - FIRST_OPERATION_ID) as usize]
    }

    /// Returns the contents of the file that an operation writes.
    pub fn contents(&self, seed: u64, id: u32) -> Option<Vec<u8>> {
        self.composed.get(&id).cloned().or_else(|| Some(contents(seed, id, self.get(id)?.size)))
    }

    /// Rolls the history back to a backup that was made during `round`. Operations that completed before the
    /// round are kept, those that began after the cut count as refused, and the outcome of the rest becomes
    /// unknown again.
    pub fn cut(&mut self, round: Range<u64>, cut: Time) {
        let is_open = |operation: &&mut Operation| operation.returned.is_none_or(|at| at >= round.start);
        for operation in self.operations.iter_mut().filter(is_open) {
            // The registry is read after the cut.
            let is_of_registry =
                matches!(operation.possible[..], [Claim::Pinned { .. } | Claim::Unpinned { .. }]);
            if operation.invoked <= round.end && (operation.seen <= cut || is_of_registry) {
                operation.outcome = Outcome::Unknown;
                operation.claims.clone_from(&operation.possible);
                operation.returned = None;
                operation.heard = Time::MAX;
            } else {
                operation.outcome = Outcome::Refused;
                operation.claims.clear();
                operation.returned = Some(operation.invoked);
                operation.removes = None;
            }
        }
    }

    pub fn fail(&mut self, check: Check, what: String) {
        if self.failures.iter().filter(|failure| failure.check == check).count() < 50 {
            self.failures.push(check.violated(what));
        }
    }
}

/// Returns the contents of the file that operation `id` writes, derived only from the seed and the id. A
/// third of the files start with zeros.
pub(crate) fn contents(seed: u64, id: u32, size: u32) -> Vec<u8> {
    let mut state = (seed ^ (u64::from(id) << 32)).wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    let mut bytes = Vec::with_capacity(size as usize + 8);
    while bytes.len() < size as usize {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        bytes.extend_from_slice(&state.to_le_bytes());
    }
    bytes.truncate(size as usize);
    if id.is_multiple_of(3) {
        let zeros = bytes.len().min(64 << 10) / 2;
        bytes[..zeros].fill(0);
    }
    bytes
}
