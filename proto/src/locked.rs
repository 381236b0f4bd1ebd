//! Locked snapshots (BK-7, ADR 0061) and object locks (ADR 0081): which requests a lock affects, and the
//! messages with which all services refuse them.

use crate::pb::{self, crossdir_request, shard_request, write_op};
use crate::time::{Date, Time};
use crate::{ServiceError, ShardError};

/// The words with which refusal messages describe a purge that [`breaks_locks`].
pub const BREAKING_LOCKS: &str = "purging locked files";

/// Returns whether a purge also removes locked versions.
pub fn breaks_locks(removal: Option<&pb::Removal>) -> bool {
    removal.is_some_and(|removal| removal.breaks_locks)
}

impl pb::VersionState {
    /// Returns a human-readable description of the lock that protects the version at `now`, if any.
    pub fn lock_text(&self, now: Date) -> Option<String> {
        if now.0 < self.locked_until {
            return Some(format!(
                "the file is locked until {}",
                crate::text::utc_minute(Time(self.locked_until))
            ));
        }
        self.has_legal_hold.then(|| "the file has a legal hold".to_owned())
    }

    /// Checks that the version is not locked at `now`.
    ///
    /// # Errors
    /// Returns the refusal for a change that the lock forbids.
    pub fn check_unlocked(&self, now: Date) -> Result<(), pb::Error> {
        let code = ShardError::ObjectLocked;
        self.lock_text(now)
            .map_or(Ok(()), |lock| Err(pb::Error { message: format!("{code}: {lock}"), ..code.bare() }))
    }
}

impl pb::Pin {
    /// Returns whether the snapshot was locked when the registry listed it.
    pub fn is_locked(&self) -> bool {
        self.locked_until != 0
    }

    /// Returns the end of the snapshot's lock as human-readable text.
    pub fn lock_ends(&self) -> String {
        crate::text::utc_minute(Time(self.locked_until))
    }

    /// Describes the snapshot's lock, for [`needs_secret`].
    pub fn lock_text(&self) -> String {
        format!("the snapshot {} is locked until {}", self.name, self.lock_ends())
    }
}

impl pb::PutPin {
    pub fn locks(&self) -> bool {
        self.pin.as_ref().is_some_and(pb::Pin::is_locked)
    }
}

/// Returns the message that explains why a login is refused an action that it could otherwise perform.
/// `purpose` is what the request is for, and `lock` describes what is locked.
pub fn needs_secret(purpose: &str, lock: &str) -> String {
    format!("permission denied: {purpose} needs the cluster secret (--secret-file), because {lock}")
}

impl write_op::Op {
    /// Returns whether the shard has to trust the sender's claim that a file no longer shares another file's
    /// data.
    pub fn ends_loans(&self) -> bool {
        matches!(self, Self::ReturnLoans(_) | Self::TrustLoans(_))
    }
}

impl shard_request::Op {
    /// Returns whether a client that has the cluster secret includes it in this request. That is the only way
    /// in which an open cluster recognizes its janitor.
    pub fn shows_secret(&self) -> bool {
        let ends_loans = |op: &pb::WriteOp| op.op.as_ref().is_some_and(write_op::Op::ends_loans);
        self.needs().secret || matches!(self, Self::Write(write) if write.ops.iter().any(ends_loans))
    }
}

impl crossdir_request::Op {
    /// Returns whether a client that has the cluster secret includes it in this request, like
    /// [`shard_request::Op::shows_secret`]. Including the secret saves a request to the registry for each of
    /// the collector's removals.
    pub fn shows_secret(&self) -> bool {
        let collects = |removal: &pb::Removal| removal.pins_read_at != 0;
        self.needs().secret
            || matches!(self, Self::PurgeInode(op) if op.removal.as_ref().is_some_and(collects))
    }
}
