//! What the clients asked for and were told, in the terms of the checkers.
//!
//! Every operation becomes claims about edges (a name in a directory): it was born, it died, it was
//! seen so, at an exact instant when the reply told one, else between two. An operation whose outcome
//! its client never learned may have made its claims true, all of them or none.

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

/// A version of an edge that is dead, as it was listed.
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

/// What an edge was seen to lead to.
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
    /// `target` unknown: the inode made by this operation.
    Born {
        edge: Edge,
        target: Option<InodeId>,
        at: Option<Time>,
    },
    /// `target` unknown: whatever had the name.
    Died {
        edge: Edge,
        target: Option<InodeId>,
        at: Option<Time>,
        owned: bool,
    },
    /// At the instant, or at some moment of the operation.
    Saw {
        edge: Edge,
        expect: Expect,
        at: Option<Time>,
    },
    /// It was listed.
    Version(Death),
    /// It is gone for good; with the operation that made what it owned.
    Purged {
        death: Death,
        maker: Option<u32>,
        /// The shard had the level at which a directory says since when its past is whole.
        noted: bool,
        /// The collector took it, by snapshots that were read then.
        collected: Option<Time>,
    },
    /// A policy on how long the past is kept. It takes effect at once, or a day later.
    Policy {
        directory: InodeId,
        kept: pb::Kept,
        now: bool,
    },
    /// A snapshot was made, …
    Pinned {
        directory: InodeId,
        name: String,
        at: Time,
    },
    /// … and deleted.
    Unpinned {
        directory: InodeId,
        name: String,
    },
    /// The file is not collected for the next hour.
    Held(InodeId),
    /// The inode was purged with the death that owned it.
    PurgedInode(InodeId),
    /// It was purged.
    NoDeath(Death),
    /// Its target lived, or died later.
    NotOwned(Death),
    /// Something had died in the directory.
    HadDead(InodeId),
    /// The mode became the operation's number.
    Set {
        inode: InodeId,
        at: Option<Time>,
        /// The shard had the level at which the mode from before is kept.
        kept: bool,
    },
    Mode {
        inode: InodeId,
        mode: u32,
    },
    /// What the mode was at an instant.
    ModeAt {
        inode: InodeId,
        mode: u32,
        at: Time,
    },
    /// What the edge led to at that instant was purged.
    Lost {
        edge: Edge,
        at: Time,
    },
    /// The directory cannot be read at that instant any more.
    NotKept {
        directory: InodeId,
        at: Time,
    },
    /// One of the directories `into` was below one of those that were to be moved.
    Loop {
        moved: Vec<InodeId>,
        into: Vec<InodeId>,
    },
    /// The directory was not there.
    Gone(InodeId),
    /// The directory had an entry.
    NotEmpty(InodeId),
    /// One of them holds.
    AnyOf(Vec<Claim>),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// Its client was told that it happened.
    Acknowledged,
    /// Its client was told that it did not.
    Refused,
    /// Its client was not told.
    Unknown,
}

/// One operation of a client. Inodes it makes have its id as their user id.
#[derive(Debug, Clone)]
pub(crate) struct Operation {
    pub id: u32,
    pub client: usize,
    pub what: String,
    /// Virtual time.
    pub invoked: u64,
    pub returned: Option<u64>,
    /// The newest instant its client had seen when it asked.
    pub seen: Time,
    /// The newest instant its client had seen when it was told.
    pub heard: Time,
    pub outcome: Outcome,
    pub claims: Vec<Claim>,
    /// What it may bring about if its answer never comes.
    pub possible: Vec<Claim>,
    /// Size of the file it writes.
    pub size: u32,
    /// Directories it makes below the one whose birth it claims.
    pub below: usize,
    /// The directory it tries to remove.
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
    /// The contents of the files that operations have composed of others.
    pub composed: BTreeMap<u32, Vec<u8>>,
    /// What a client found wrong while it ran.
    pub failures: Vec<Violation>,
}

/// Ids begin here, so that no uid of genesis is one.
const FIRST: u32 = 1000;

impl History {
    pub fn begin(&mut self, client: usize, what: String, invoked: u64, seen: Time) -> u32 {
        let id = FIRST + self.operations.len() as u32;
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
        self.operations.get(id.checked_sub(FIRST)? as usize)
    }

    /// The operation that [`History::begin`] has given this id.
    pub fn begun(&mut self, id: u32) -> &mut Operation {
        &mut self.operations[(id - FIRST) as usize]
    }

    /// The contents of the file that an operation writes.
    pub fn contents(&self, seed: u64, id: u32) -> Option<Vec<u8>> {
        self.composed.get(&id).cloned().or_else(|| Some(contents(seed, id, self.get(id)?.size)))
    }

    /// Goes back to a backup that was made during `round`. What was answered before stays, what began after
    /// the cut has not happened, and the outcome of the rest is unknown again.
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

/// The contents of the file that operation `id` of a run writes: known from its name alone. A third of the
/// files begin with zeros.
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
