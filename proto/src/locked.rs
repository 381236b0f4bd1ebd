//! Locked snapshots (BK-7, ADR 0061) and object locks (ADR 0081): which requests a lock concerns, and the
//! words in which all services refuse them.

use crate::pb::{self, crossdir_request, shard_request, write_op};
use crate::time::{Date, Time};
use crate::{ServiceError, ShardError};

/// What a purge that [`breaks_locks`] is for, in refusals.
pub const BREAKING_LOCKS: &str = "purging locked files";

/// Whether a purge takes locked versions, too.
pub fn breaks_locks(removal: Option<&pb::Removal>) -> bool {
    removal.is_some_and(|removal| removal.breaks_locks)
}

impl pb::VersionState {
    /// What keeps the version `now`, for people.
    pub fn lock_text(&self, now: Date) -> Option<String> {
        if now.0 < self.locked_until {
            return Some(format!(
                "the file is locked until {}",
                crate::text::utc_minute(Time(self.locked_until))
            ));
        }
        self.has_legal_hold.then(|| "the file has a legal hold".to_owned())
    }

    /// # Errors
    /// The refusal of a change that its lock forbids `now`.
    pub fn check_unlocked(&self, now: Date) -> Result<(), pb::Error> {
        let code = ShardError::ObjectLocked;
        self.lock_text(now)
            .map_or(Ok(()), |lock| Err(pb::Error { message: format!("{code}: {lock}"), ..code.bare() }))
    }
}

impl pb::Pin {
    /// Whether it was locked when the registry listed it.
    pub fn is_locked(&self) -> bool {
        self.locked_until != 0
    }

    /// The end of its lock, for people.
    pub fn lock_ends(&self) -> String {
        crate::text::utc_minute(Time(self.locked_until))
    }

    /// Its lock, for [`needs_secret`].
    pub fn lock_text(&self) -> String {
        format!("the snapshot {} is locked until {}", self.name, self.lock_ends())
    }
}

impl pb::PutPin {
    pub fn locks(&self) -> bool {
        self.pin.as_ref().is_some_and(pb::Pin::is_locked)
    }
}

/// Why a login is refused what it may otherwise do. `purpose` is what the request is for, and `lock` says
/// what is locked.
pub fn needs_secret(purpose: &str, lock: &str) -> String {
    format!("permission denied: {purpose} needs the cluster secret (--secret-file), because {lock}")
}

impl write_op::Op {
    /// Whether a shard must take the sender's word that no file borrows from another one any more.
    pub fn ends_loans(&self) -> bool {
        matches!(self, Self::ReturnLoans(_) | Self::TrustLoans(_))
    }
}

impl shard_request::Op {
    /// Whether a client that has the cluster secret sends it along. Only by that does an open cluster know
    /// its janitor.
    pub fn shows_secret(&self) -> bool {
        let ends_loans = |op: &pb::WriteOp| op.op.as_ref().is_some_and(write_op::Op::ends_loans);
        self.needs().secret || matches!(self, Self::Write(write) if write.ops.iter().any(ends_loans))
    }
}

impl crossdir_request::Op {
    /// As [`shard_request::Op::shows_secret`]. It spares each removal of the collector a request to the
    /// registry.
    pub fn shows_secret(&self) -> bool {
        let collects = |removal: &pb::Removal| removal.pins_read_at != 0;
        self.needs().secret
            || matches!(self, Self::PurgeInode(op) if op.removal.as_ref().is_some_and(collects))
    }
}
