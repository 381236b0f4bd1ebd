//! Errors of tree operations. Each has a subject (the path that it concerns) and a reason in POSIX wording.

use std::sync::Arc;
use std::{fmt, io};

use eggs_client::{Client, ClientError, Refusal};
use eggs_proto::InodeId;

pub type Result<T = (), E = Error> = std::result::Result<T, E>;

/// An error for a whole operation, or for one path in it.
#[derive(Debug, Clone)]
pub struct Error {
    kind: ErrorKind,
    subject: Box<str>,
    reason: Box<str>,
    hint: Option<Hint>,
    cause: Option<Arc<ClientError>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum ErrorKind {
    /// The cluster or this host has refused one path.
    Refused,
    /// The arguments contradict each other.
    Invalid,
    /// The cluster did not reply in time.
    Unreachable,
    /// A bucket cannot be used, or did not reply in time.
    Bucket,
    /// The operation finished except for some paths, which were reported to the observer as
    /// [`Event::Refused`](crate::Event::Refused).
    Incomplete,
    /// The observer has stopped the operation.
    Stopped,
}

/// A suggestion for resolving an error. Programs should phrase it in terms of their own options.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Hint {
    /// Use [`RemoveOptions::recursive`](crate::RemoveOptions::recursive).
    RemoveRecursively,
    /// Look the name up in the list of snapshots.
    ListSnapshots,
    /// Use [`VerifyOptions::recursive`](crate::VerifyOptions::recursive).
    VerifyRecursively,
    /// Use [`PurgeOptions::only`](crate::PurgeOptions::only).
    PurgeOnly,
    /// If the directory was deleted, look for it at an instant before the deletion.
    LookEarlier,
    /// Use [`UndeleteOptions::copy_moved`](crate::UndeleteOptions::copy_moved).
    CopyMoved,
    /// Use [`UndeleteOptions::recursive`](crate::UndeleteOptions::recursive).
    UndeleteRecursively,
    /// The directory exists. [`UndeleteOptions::at`](crate::UndeleteOptions::at) restores what was deleted in
    /// it.
    UndeleteAt,
    /// Undelete the parent directory first, or specify both a new path and an instant at which the parent
    /// existed.
    UndeleteParent,
    /// The source is a directory. Use [`CopyOptions::recursive`](crate::CopyOptions::recursive).
    CopyRecursively,
    /// The source is a socket. [`CopyOptions::recursive`](crate::CopyOptions::recursive) copies it as such.
    CopySocketItself,
    /// Both paths are in the cluster. Use [`Trees::copy`](crate::Trees::copy).
    CopyWithinCluster,
    /// The source of a sync is a file. Use `put`, `get` or `copy`.
    CopyFile,
    /// Use [`Location::Cluster`](crate::Location::Cluster).
    NameClusterPath,
    /// [`SyncOptions::delete`](crate::SyncOptions::delete) would remove the source. [`Hint::SkipMounts`] may
    /// help, too.
    DoNotDelete { or_skip_mounts: bool },
    /// Sync with [`SyncOptions::one_file_system`](crate::SyncOptions::one_file_system).
    SkipMounts,
    /// A sync never empties its destination. Use [`Trees::remove`](crate::Trees::remove).
    RemoveInstead,
    /// The watch cannot continue. Read the whole tree at some instant, and watch from that instant with a new
    /// cursor file.
    WatchAfresh,
    /// Call [`Follower::confirm`](crate::Follower::confirm) to let the follower replace the destination's
    /// contents.
    ConfirmFollow,
    /// Start a new follower, which makes a new copy.
    FollowAfresh,
    /// The file has lost data. [`CopyOptions::salvage`](crate::CopyOptions::salvage) copies the rest of it.
    Salvage,
    /// To copy only the included names, exclude `*` and include `*/`.
    ExcludeTheRest,
}

impl Error {
    fn new(kind: ErrorKind, subject: impl fmt::Display, reason: impl fmt::Display) -> Error {
        let subject = subject.to_string().into();
        let reason = reason.to_string().into();
        Error { kind, subject, reason, hint: None, cause: None }
    }

    pub(crate) fn refused(subject: impl fmt::Display, reason: impl fmt::Display) -> Error {
        Error::new(ErrorKind::Refused, subject, reason)
    }

    pub(crate) fn invalid(reason: impl fmt::Display) -> Error {
        Error::new(ErrorKind::Invalid, "", reason)
    }

    /// Creates an error for a local file or directory that could not be read or written.
    pub(crate) fn io(subject: impl fmt::Display, error: &io::Error) -> Error {
        Error::refused(subject, posix_words(error))
    }

    pub(crate) fn of_bucket(bucket: impl fmt::Display, error: &eggs_cloud::Error) -> Error {
        Error::new(ErrorKind::Bucket, bucket, error)
    }

    /// Creates an error for a task that panicked or whose runtime is shutting down.
    pub(crate) fn of_task(error: tokio::task::JoinError) -> Error {
        Error::refused("", format!("a task ended early: {error}"))
    }

    /// Creates a summary error for refusals that have already been reported.
    pub(crate) fn incomplete() -> Error {
        Error::new(ErrorKind::Incomplete, "", "some paths were refused")
    }

    pub(crate) fn incomplete_with(first: Error, count: u64) -> Error {
        let reason = match count {
            1 => first.reason,
            _ => format!("{} (and {} more)", first.reason, count - 1).into(),
        };
        Error { kind: ErrorKind::Incomplete, reason, ..first }
    }

    pub(crate) fn stopped() -> Error {
        Error::new(ErrorKind::Stopped, "", "cancelled by the caller")
    }

    /// Rewrites the reason of a refusal. Other errors do not concern the path and are returned unchanged.
    pub(crate) fn reworded(self, words: impl FnOnce(&str) -> String) -> Error {
        match self.kind {
            ErrorKind::Refused => Error { reason: words(&self.reason).into(), ..self },
            _ => self,
        }
    }

    pub(crate) fn with_hint(self, hint: Hint) -> Error {
        Error { hint: Some(hint), ..self }
    }

    /// Converts a client error about `subject`. If the error carries its own path, that path becomes the
    /// subject, because it may be an ancestor directory.
    pub fn of(subject: impl fmt::Display, error: ClientError) -> Error {
        let failed =
            |what: &dyn fmt::Display| Error::refused(&subject, format!("input/output error: {what}"));
        let described = match &error {
            ClientError::Refused { reason, path, .. } if path.starts_with('/') => {
                Error::refused(path, reason)
            }
            ClientError::Refused { reason, .. } => Error::refused(&subject, reason),
            ClientError::Unreachable { .. } => Error::new(ErrorKind::Unreachable, "", &error),
            ClientError::Local { what, error } => Error::io(what, error),
            ClientError::DataLost { file, offset, missing, .. } => {
                failed(&format_args!("data lost in {file}, span at {offset}: {missing}"))
                    .with_hint(Hint::Salvage)
            }
            ClientError::Corrupt { file, what, .. } => failed(&format_args!("{file} is corrupt: {what}")),
            ClientError::WriteFailed { what, .. } => failed(what),
            ClientError::Invalid(_) | ClientError::Protocol(_) => Error::refused(&subject, &error),
        };
        Error { cause: Some(Arc::new(error)), ..described }
    }

    /// Converts a client error from a copy between the cluster and this host. Local failures get `local` as
    /// their subject.
    pub(crate) fn of_copy(local: impl fmt::Display, subject: impl fmt::Display, error: ClientError) -> Error {
        match error {
            ClientError::Local { error, .. } => Error::io(local, &error),
            error => Error::of(subject, error),
        }
    }

    /// Converts a client error from reading a file's contents. If only this file's blocks are unreachable,
    /// the resulting error does not abort the whole operation.
    pub(crate) async fn of_contents(
        client: &Client,
        file: InodeId,
        subject: impl fmt::Display,
        error: ClientError,
    ) -> Error {
        match error {
            ClientError::Unreachable { tried, .. } if client.stat_inode(file).await.is_ok() => {
                Error::refused(subject, format!("input/output error: {tried}")).with_hint(Hint::Salvage)
            }
            error => Error::of(subject, error),
        }
    }

    pub fn kind(&self) -> ErrorKind {
        self.kind
    }

    /// Returns the human-readable path that the error concerns. Empty if it does not concern a single path.
    pub fn subject(&self) -> &str {
        &self.subject
    }

    pub fn reason(&self) -> &str {
        &self.reason
    }

    pub fn hint(&self) -> Option<&Hint> {
        self.hint.as_ref()
    }

    /// Returns the underlying client error, if any.
    pub fn client_error(&self) -> Option<&ClientError> {
        self.cause.as_deref()
    }

    /// Returns the cluster's reason for refusing the request, if it did.
    pub fn refusal(&self) -> Option<Refusal> {
        self.client_error()?.refusal()
    }

    /// Returns whether the cluster was unreachable or busy, so that the same call may succeed later.
    pub(crate) fn is_transient(&self) -> bool {
        self.kind == ErrorKind::Unreachable || self.refusal() == Some(Refusal::Busy)
    }

    /// Returns whether the error aborts the whole operation, because other paths would fail too.
    pub fn is_final(&self) -> bool {
        !matches!(self.kind, ErrorKind::Refused | ErrorKind::Incomplete)
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &*self.subject {
            "" => f.write_str(&self.reason),
            subject => write!(f, "{subject}: {}", self.reason),
        }
    }
}

impl std::error::Error for Error {}

/// Attaches a subject to a client error or a local I/O error.
pub trait About<T> {
    fn about(self, subject: impl fmt::Display) -> Result<T>;
}

impl<T> About<T> for Result<T, ClientError> {
    fn about(self, subject: impl fmt::Display) -> Result<T> {
        self.map_err(|error| Error::of(subject, error))
    }
}

impl<T> About<T> for io::Result<T> {
    fn about(self, subject: impl fmt::Display) -> Result<T> {
        self.map_err(|error| Error::io(subject, &error))
    }
}

/// Converts a refusal to `Ok(None)`.
pub(crate) fn unless_refused<T>(result: Result<T, ClientError>) -> Result<Option<T>, ClientError> {
    result.map(Some).or_else(|error| if error.refusal().is_some() { Ok(None) } else { Err(error) })
}

/// Converts a "no such file or directory" error to `Ok(None)`.
pub(crate) fn unless_missing<T>(result: Result<T, ClientError>) -> Result<Option<T>, ClientError> {
    result.map(Some).or_else(|error| if error.is_not_found() { Ok(None) } else { Err(error) })
}

/// The error of an operation, with a summary of the work that it completed nevertheless.
#[derive(Debug, Clone)]
pub struct Failed<S>(Box<(Error, S)>);

impl<S> Failed<S> {
    pub(crate) fn new(error: Error, summary: S) -> Failed<S> {
        Failed(Box::new((error, summary)))
    }

    pub fn error(&self) -> &Error {
        &self.0.0
    }

    pub fn summary(&self) -> &S {
        &self.0.1
    }

    pub fn into_parts(self) -> (Error, S) {
        *self.0
    }
}

impl<S> From<Failed<S>> for Error {
    fn from(failed: Failed<S>) -> Error {
        failed.into_parts().0
    }
}

impl<S> fmt::Display for Failed<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.error().fmt(f)
    }
}

impl<S: fmt::Debug> std::error::Error for Failed<S> {}

/// Formats an I/O error in POSIX wording: `No such file or directory (os error 2)` becomes `no such file or
/// directory`.
pub fn posix_words(error: &io::Error) -> String {
    let text = error.to_string();
    let text = text.split(" (os error").next().unwrap_or(&text);
    let mut letters = text.chars();
    match letters.next() {
        // Lower-case the first letter unless it starts an acronym.
        Some(first) if letters.clone().next().is_some_and(char::is_lowercase) => {
            first.to_lowercase().chain(letters).collect()
        }
        _ => text.to_owned(),
    }
}
