//! Errors in POSIX terms, each with the path that it concerns.

use std::fmt;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use eggs_proto::access::IN_AREA;
use eggs_proto::errors::{BlockError, CrossdirError, RegistryError, ServiceError, ShardError};
use eggs_proto::limits::EDEN_DEADLINE;
use eggs_proto::{InodeId, pb};
use eggs_wire_core::ask::shortened;

pub type Result<T, E = ClientError> = std::result::Result<T, E>;

const SHUT_OUT: &str =
    "permission denied: this cluster is closed; log in with `eggsctl login`, or ask an admin for a login";
const OTHER_CLUSTER: &str = "permission denied: the host that answers is not of the cluster of this";

/// The suffix of every reason which says that part of the history was purged or collected.
pub(crate) const NOT_KEPT: &str = "not kept any more";

pub(crate) use eggs_proto::credit::OVER_QUOTA;

/// Why an operation failed.
#[derive(Debug, Clone, thiserror::Error)]
pub enum ClientError {
    /// The cluster refused the operation. Retrying gives the same result until something changes.
    #[error("{reason}: {path}")]
    Refused {
        kind: Refusal,
        /// The reason in POSIX wording, such as "no such file or directory".
        reason: String,
        /// The subject of the refusal: a path, or an inode id.
        path: String,
    },
    /// There was no answer in time.
    #[error("cluster unreachable: {tried}; gave up after {:.1} s", after.as_secs_f64())]
    Unreachable {
        /// The addresses that were asked, and the result of each.
        tried: String,
        after: Duration,
    },
    /// Too many blocks of a span are missing or damaged.
    #[error("data lost: {path} ({file}), span at {offset}: {missing}")]
    DataLost { file: InodeId, path: String, offset: u64, missing: String },
    /// The bytes that were read do not match the checksum that was written, and the client cannot repair
    /// them.
    #[error("corrupt: {path} ({file}): {what}")]
    Corrupt { file: InodeId, path: String, what: String },
    /// A block could not be written anywhere.
    #[error("input/output error: {path}: {what}")]
    WriteFailed { path: String, what: String },
    /// The caller's argument is invalid.
    #[error("invalid argument: {0}")]
    Invalid(String),
    /// A server's answer is invalid.
    #[error("protocol error: {0}")]
    Protocol(String),
    /// Reading the input or writing the output on this host failed.
    #[error("{what}: {error}")]
    Local { what: String, error: Arc<std::io::Error> },
}

/// The kind of a refusal, for programs to act on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Refusal {
    NotFound,
    Exists,
    NotDirectory,
    IsDirectory,
    NotEmpty,
    InvalidName,
    NameTooLong,
    TooLarge,
    /// The name now refers to another inode.
    Changed,
    /// A directory operation kept the name locked until the deadline.
    Busy,
    NoAttribute,
    /// The inode of a deleted directory entry is still alive, because it was moved away or has been
    /// undeleted.
    NotOwned,
    /// The root directory cannot be moved or removed.
    IsRoot,
    /// A directory cannot be moved into itself.
    Loop,
    /// Too many levels of directories or of symbolic links.
    TooDeep,
    NoSpace,
    /// The writer was silent for so long that the cluster discarded the file. The writer's machine was
    /// suspended, or lost its connection.
    Expired,
    PermissionDenied,
    /// The cluster says that the request is invalid.
    Invalid,
    /// Any other refusal, such as a wrong version, a wrong cluster or an internal error.
    Other,
}

// `Refusal` is part of the released API and cannot get new variants. `is_not_kept`, `is_full` and similar
// methods therefore compare an error's `reason` text with the constant that this file built the text from. No
// other code inspects the text of an error.
impl ClientError {
    /// Why the cluster refused. `None` for all other errors.
    pub fn refusal(&self) -> Option<Refusal> {
        match self {
            ClientError::Refused { kind, .. } => Some(*kind),
            _ => None,
        }
    }

    pub fn is_not_found(&self) -> bool {
        self.refusal() == Some(Refusal::NotFound)
    }

    pub fn is_exists(&self) -> bool {
        self.refusal() == Some(Refusal::Exists)
    }

    /// Returns whether the error concerns a time whose history was purged or collected, so that the cluster
    /// does not know what existed then.
    pub fn is_not_kept(&self) -> bool {
        matches!(self, ClientError::Refused { kind: Refusal::Other, reason, .. } if reason.ends_with(NOT_KEPT))
    }

    /// Returns whether a disk is full. [`Refusal::NoSpace`] alone can also mean that too few disks accept
    /// blocks, perhaps only because they are down.
    pub fn is_full(&self) -> bool {
        let full = ShardError::NoSpace.to_string();
        matches!(self, ClientError::Refused { kind: Refusal::NoSpace, reason, .. } if reason.starts_with(&full))
    }

    /// Returns whether the change would exceed a [`Quota`](crate::Quota). The refusal is
    /// [`Refusal::NoSpace`].
    pub fn is_over_quota(&self) -> bool {
        matches!(self, ClientError::Refused { kind: Refusal::NoSpace, reason, .. } if reason.starts_with(OVER_QUOTA))
    }

    /// Returns whether the operation failed because the lease on a lock or key had ended.
    pub fn is_lease_lost(&self) -> bool {
        let ended = ShardError::LeaseEnded.to_string();
        matches!(self, ClientError::Refused { kind: Refusal::Expired, reason, .. } if *reason == ended)
    }

    /// Returns whether a name cannot be moved or linked because the target directory is in different access
    /// areas, as with `EXDEV`. Copying to that directory is still possible.
    pub fn is_other_area(&self) -> bool {
        matches!(self, ClientError::Refused { reason, .. } if *reason == ShardError::OtherArea.to_string())
    }

    /// Returns whether the user's grants forbid the operation on this inode, although they allow it
    /// elsewhere.
    pub fn is_outside_grants(&self) -> bool {
        matches!(self, ClientError::Refused { kind: Refusal::PermissionDenied, reason, .. } if reason.ends_with(IN_AREA))
    }

    /// Whether an object lock or a legal hold forbids the change, as with `EPERM`. The refusal is
    /// [`Refusal::PermissionDenied`].
    pub fn is_object_locked(&self) -> bool {
        let locked = ShardError::ObjectLocked.to_string();
        matches!(self, ClientError::Refused { kind: Refusal::PermissionDenied, reason, .. } if reason.starts_with(&locked))
    }

    /// Returns whether the operation failed because a source file of shared data (a lender) was purged.
    pub(crate) fn is_lender_gone(&self) -> bool {
        matches!(self, ClientError::Refused { reason, .. } if *reason == ShardError::NoLender.to_string())
    }

    /// Whether the cluster did not answer in time. A change may or may not have happened.
    pub fn is_unreachable(&self) -> bool {
        matches!(self, ClientError::Unreachable { .. })
    }

    pub(crate) fn refused(kind: Refusal, reason: impl fmt::Display, path: impl fmt::Display) -> ClientError {
        ClientError::Refused { kind, reason: reason.to_string(), path: path.to_string() }
    }

    /// Creates the refusal that a shard would return, for a condition that the client detects itself.
    pub(crate) fn of(code: ShardError, path: impl fmt::Display) -> ClientError {
        ClientError::from_shard(&code.bare(), path)
    }

    pub(crate) fn not_found(path: impl fmt::Display) -> ClientError {
        ClientError::of(ShardError::NotFound, path)
    }

    pub(crate) fn local(what: impl fmt::Display, error: std::io::Error) -> ClientError {
        ClientError::Local { what: what.to_string(), error: Arc::new(error) }
    }

    pub(crate) fn protocol(what: impl fmt::Display) -> ClientError {
        ClientError::Protocol(what.to_string())
    }

    /// Creates the error for an unauthenticated caller of a closed cluster.
    pub(crate) fn shut_out() -> ClientError {
        ClientError::refused(Refusal::PermissionDenied, SHUT_OUT, "cluster")
    }

    pub(crate) fn is_shut_out(&self) -> bool {
        matches!(self, ClientError::Refused { reason, .. } if reason == SHUT_OUT)
    }

    /// Creates the error for an unauthenticated caller of a closed cluster, when the login in `file` is for
    /// another cluster.
    pub(crate) fn login_elsewhere(addresses: &[String], file: &Path) -> ClientError {
        let reason = format!(
            "permission denied: this cluster is closed; your login is for another cluster at {}, or predates a change of the cluster secret, so {} was not sent; log in with `eggsctl login`",
            addresses.join(", "),
            file.display()
        );
        ClientError::refused(Refusal::PermissionDenied, reason, "cluster")
    }

    /// Creates the error for an unauthenticated caller of a closed cluster, when the process has no home
    /// directory in which to find a login.
    pub(crate) fn login_without_home() -> ClientError {
        let reason = "permission denied: this cluster is closed, and HOME is not set (mount(8) removes it), so what `eggsctl login` has stored is not found; name the login's file in EGGS_LOGIN_FILE";
        ClientError::refused(Refusal::PermissionDenied, reason, "cluster")
    }

    /// Creates the error for a login that a closed cluster does not accept.
    pub(crate) fn login_refused(name: &str) -> ClientError {
        let reason = format!(
            "permission denied: this cluster is closed and does not accept the login of {name}, which has expired or was revoked; ask an admin for a new one and run `eggsctl login`, or remove it with `eggsctl logout`"
        );
        ClientError::refused(Refusal::PermissionDenied, reason, "cluster")
    }

    /// Extends the message of an `Unreachable` error to say that a user's access token (pass) has expired and
    /// could not be renewed.
    #[must_use]
    pub(crate) fn without_pass(mut self, name: &str) -> ClientError {
        if let ClientError::Unreachable { tried, .. } = &mut self {
            *tried = format!("the pass of {name} has expired and cannot be renewed: {tried}");
        }
        self
    }

    /// Creates the error for hosts that do not belong to the cluster that issued a login or an invitation.
    pub(crate) fn other_cluster(given: &str) -> ClientError {
        let reason =
            format!("{OTHER_CLUSTER} {given}, or the cluster has a new secret; ask for a new {given}");
        ClientError::refused(Refusal::PermissionDenied, reason, "cluster")
    }

    pub(crate) fn is_other_cluster(&self) -> bool {
        matches!(self, ClientError::Refused { reason, .. } if reason.starts_with(OTHER_CLUSTER))
    }

    /// Replaces the error's `path` with `on`.
    #[must_use]
    pub(crate) fn on(mut self, on: impl fmt::Display) -> ClientError {
        match &mut self {
            ClientError::Refused { path, .. }
            | ClientError::DataLost { path, .. }
            | ClientError::Corrupt { path, .. }
            | ClientError::WriteFailed { path, .. } => *path = on.to_string(),
            _ => {}
        }
        self
    }

    pub(crate) fn from_shard(error: &pb::Error, path: impl fmt::Display) -> ClientError {
        use ShardError as E;
        let Some(code) = E::from_code(error.code) else { return ClientError::unknown(error, path) };
        let kind = match code {
            E::NotFound => Refusal::NotFound,
            E::Exists => Refusal::Exists,
            E::NotDirectory => Refusal::NotDirectory,
            E::IsDirectory => Refusal::IsDirectory,
            E::NotEmpty => Refusal::NotEmpty,
            E::InvalidName => Refusal::InvalidName,
            E::NameTooLong => Refusal::NameTooLong,
            E::TooLarge => Refusal::TooLarge,
            E::LeaseEnded | E::Fenced => Refusal::Expired,
            E::TooMany => return ClientError::refused(Refusal::TooLarge, shortened(&error.message), path),
            E::Changed => Refusal::Changed,
            E::Locked | E::Busy => Refusal::Busy,
            E::NoLender | E::OtherArea => Refusal::Other,
            E::NoAttribute => Refusal::NoAttribute,
            E::NotOwned => Refusal::NotOwned,
            E::IsRoot => Refusal::IsRoot,
            // An expired file may be gone entirely, in which case the shard no longer knows its writer.
            E::Expired | E::NotWriter => {
                let hours = EDEN_DEADLINE.as_secs_f64() / 3600.0;
                let reason = format!(
                    "the writer was unreachable for {hours} h, so the cluster discarded the unfinished file"
                );
                return ClientError::refused(Refusal::Expired, reason, path);
            }
            E::NoBlockServices => {
                // Keep the shard's message, which says which disks are lacking and why. The cause may not be
                // free space.
                let code = format!(": {code}");
                let reason = shortened(error.message.strip_suffix(&code).unwrap_or(&error.message));
                return ClientError::refused(Refusal::NoSpace, reason, path);
            }
            E::NoSpace if error.message.contains(OVER_QUOTA) => return ClientError::over_quota(error, path),
            E::NoSpace => {
                // Include which host is full, if the shard said so.
                let said = error.message.strip_suffix(&format!(": {code}")).unwrap_or_default();
                let reason = match said.split_once(": ") {
                    Some((_, what)) => format!("{code} ({})", shortened(what)),
                    None => code.to_string(),
                };
                return ClientError::refused(Refusal::NoSpace, reason, path);
            }
            E::Unauthorized => return ClientError::unauthorized(error, code, path),
            E::ObjectLocked => return ClientError::object_locked(error, path),
            E::Collected => {
                return ClientError::collected(error.oldest, path);
            }
            E::Malformed => {
                return ClientError::refused(Refusal::Invalid, shortened(&error.message), path);
            }
            _ => return ClientError::unknown(error, path),
        };
        ClientError::refused(kind, code, path)
    }

    /// Creates the error for a name whose history is gone. `oldest` is the first instant that can still be
    /// read, in nanoseconds, or 0 if that is unknown.
    pub(crate) fn collected(oldest: u64, path: impl fmt::Display) -> ClientError {
        if oldest == 0 {
            let reason = format!("that version is {NOT_KEPT}");
            return ClientError::refused(Refusal::Other, reason, path);
        }
        // Round up to a whole second, in a format that users can pass back to a command.
        let oldest = Duration::from_secs(oldest.div_ceil(1_000_000_000));
        let oldest = humantime::format_rfc3339_seconds(SystemTime::UNIX_EPOCH + oldest);
        ClientError::refused(Refusal::Other, format_args!("history before {oldest} is {NOT_KEPT}"), path)
    }

    pub(crate) fn from_crossdir(error: &pb::Error, path: impl fmt::Display) -> ClientError {
        use CrossdirError as E;
        let Some(code) = E::from_code(error.code) else { return ClientError::unknown(error, path) };
        let kind = match code {
            E::NoSpace if error.message.contains(OVER_QUOTA) => return ClientError::over_quota(error, path),
            E::NoSpace => Refusal::NoSpace,
            E::Unauthorized => return ClientError::unauthorized(error, code, path),
            E::NotOwned => Refusal::NotOwned,
            E::NotFound => Refusal::NotFound,
            E::Exists => Refusal::Exists,
            E::NotDirectory => Refusal::NotDirectory,
            E::IsDirectory => Refusal::IsDirectory,
            E::NotEmpty => Refusal::NotEmpty,
            E::InvalidName => Refusal::InvalidName,
            E::NameTooLong => Refusal::NameTooLong,
            E::Changed => Refusal::Changed,
            E::Busy | E::InProgress => Refusal::Busy,
            E::IsRoot => Refusal::IsRoot,
            E::Loop => Refusal::Loop,
            E::TooDeep => Refusal::TooDeep,
            E::OtherArea => Refusal::Other,
            E::ObjectLocked => return ClientError::object_locked(error, path),
            _ => return ClientError::unknown(error, path),
        };
        ClientError::refused(kind, code, path)
    }

    /// Converts a server's quota refusal. The server's message names the limit in parentheses.
    fn over_quota(error: &pb::Error, path: impl fmt::Display) -> ClientError {
        let said = error.message.find(OVER_QUOTA).map_or(OVER_QUOTA, |at| &error.message[at..]);
        let reason = said.split_inclusive(')').next().unwrap_or(OVER_QUOTA);
        ClientError::refused(Refusal::NoSpace, shortened(reason), path)
    }

    /// Converts an object lock refusal. The server's message says until when the file is locked.
    fn object_locked(error: &pb::Error, path: impl fmt::Display) -> ClientError {
        ClientError::refused(Refusal::PermissionDenied, shortened(&error.message), path)
    }

    /// Converts an authorization refusal. A closed cluster's message says which role is missing.
    fn unauthorized(error: &pb::Error, code: impl fmt::Display, path: impl fmt::Display) -> ClientError {
        let code = code.to_string();
        let is_plain = error.message.is_empty() || error.message.ends_with(&code);
        let reason = if is_plain { code } else { shortened(&error.message) };
        ClientError::refused(Refusal::PermissionDenied, reason, path)
    }

    pub(crate) fn from_registry(error: &pb::Error) -> ClientError {
        let kind = match RegistryError::from_code(error.code) {
            Some(RegistryError::NotFound) => Refusal::NotFound,
            Some(RegistryError::Unauthorized) => Refusal::PermissionDenied,
            _ => Refusal::Other,
        };
        ClientError::refused(kind, shortened(&error.message), "registry")
    }

    /// Creates the error for a reply whose kind does not match the request.
    pub(crate) fn other_reply(what: &str) -> ClientError {
        ClientError::Protocol(format!("{what}: unexpected reply"))
    }

    fn unknown(error: &pb::Error, path: impl fmt::Display) -> ClientError {
        let reason = format!("{} (code {})", shortened(&error.message), error.code);
        ClientError::refused(Refusal::Other, reason, path)
    }
}

/// Turns "not found" into `None`.
pub(crate) fn if_found<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(error) if error.is_not_found() => Ok(None),
        result => result.map(Some),
    }
}

/// Returns a human-readable message for an error from a block service.
pub(crate) fn block_error_message(error: &pb::Error) -> String {
    match BlockError::from_code(error.code) {
        Some(code) => code.to_string(),
        None => format!("{} (code {})", shortened(&error.message), error.code),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_names_the_kind_of_disks_that_are_lacking() {
        let few = ShardError::NoBlockServices.with("4+2 needs 6 FLASH disks that take blocks, there are 4");
        let error = ClientError::from_shard(&few, "/f");
        assert_eq!(error.refusal(), Some(Refusal::NoSpace));
        assert_eq!(error.to_string(), "4+2 needs 6 FLASH disks that take blocks, there are 4: /f");
        let bare = ClientError::from_shard(&ShardError::NoBlockServices.bare(), "/f");
        assert_eq!(bare.to_string(), "not enough disks take blocks: /f");
        assert!(!error.is_full() && !bare.is_full());
        assert!(ClientError::from_shard(&ShardError::NoSpace.with("shard 7: h is full"), "/f").is_full());
        assert!(ClientError::from_crossdir(&CrossdirError::NoSpace.bare(), "/f").is_full());
        for (said, reason) in [
            ("shard 7", "no space left on device: /f"),
            ("shard 7: the disk of h is full", "no space left on device (the disk of h is full): /f"),
        ] {
            assert_eq!(ClientError::from_shard(&ShardError::NoSpace.with(said), "/f").to_string(), reason);
        }
    }

    #[test]
    fn error_names_the_missing_role() {
        let message = "permission denied: purging needs the role admin, and ann is a writer";
        let refused = pb::Error { message: message.to_owned(), ..ShardError::Unauthorized.bare() };
        let error = ClientError::from_shard(&refused, "/f");
        assert_eq!(error.refusal(), Some(Refusal::PermissionDenied));
        assert_eq!(error.to_string(), format!("{message}: /f"));
    }

    #[test]
    fn error_names_the_oldest_readable_time() {
        let collected = pb::Error { oldest: 1_700_000_000_000_000_001, ..ShardError::Collected.bare() };
        let error = ClientError::from_shard(&collected, "/d");
        assert_eq!(error.refusal(), Some(Refusal::Other));
        assert_eq!(error.to_string(), "history before 2023-11-14T22:13:21Z is not kept any more: /d");
        assert!(error.is_not_kept() && ClientError::collected(0, "/d").is_not_kept());
        // A refusal for another reason is not about lost history, whatever its message says.
        let internal =
            ClientError::from_shard(&ShardError::Internal.with("the row is not kept any more"), "/d");
        assert!(!internal.is_not_kept() && !ClientError::not_found("/d").is_not_kept());
    }
}
