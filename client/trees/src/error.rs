//! Why an operation failed: a subject, and a reason in the words of POSIX.

use std::sync::Arc;
use std::{fmt, io};

use eggs_client::{Client, ClientError, Refusal};
use eggs_proto::InodeId;

pub type Result<T = (), E = Error> = std::result::Result<T, E>;

/// Why an operation failed, or one path in it.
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
    /// The cluster did not answer in time.
    Unreachable,
    /// A bucket cannot be used, or did not answer in time.
    Bucket,
    /// All was done except for some paths, of which the observer got
    /// [`Event::Refused`](crate::Event::Refused).
    Incomplete,
    /// The observer has stopped the operation.
    Stopped,
}

/// What the caller can do about an error. A program says it in terms of its own options.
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
    /// If the directory was deleted, an instant before that finds it.
    LookEarlier,
    /// Use [`UndeleteOptions::copy_moved`](crate::UndeleteOptions::copy_moved).
    CopyMoved,
    /// Use [`UndeleteOptions::recursive`](crate::UndeleteOptions::recursive).
    UndeleteRecursively,
    /// The directory exists. [`UndeleteOptions::at`](crate::UndeleteOptions::at) restores what was deleted in
    /// it.
    UndeleteAt,
    /// Undelete the directory first. Or give an instant at which it was there, and a new path.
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
    /// The watch cannot continue. Read the whole tree at some instant, and watch from there with a new cursor
    /// file.
    WatchAfresh,
    /// [`Follower::confirm`](crate::Follower::confirm) lets the follower replace what the destination has.
    ConfirmFollow,
    /// A new follower makes a new copy.
    FollowAfresh,
    /// The file has lost data. [`CopyOptions::salvage`](crate::CopyOptions::salvage) copies the rest of it.
    Salvage,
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

    /// A local file or directory that could not be read or written.
    pub(crate) fn io(subject: impl fmt::Display, error: &io::Error) -> Error {
        Error::refused(subject, posix_words(error))
    }

    pub(crate) fn of_bucket(bucket: impl fmt::Display, error: &eggs_cloud::Error) -> Error {
        Error::new(ErrorKind::Bucket, bucket, error)
    }

    /// A task has panicked, or its runtime is shutting down.
    pub(crate) fn of_task(error: tokio::task::JoinError) -> Error {
        Error::refused("", format!("a task ended early: {error}"))
    }

    /// Stands for refusals that were reported already.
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
        Error::new(ErrorKind::Stopped, "", "stopped by the observer")
    }

    /// Changes the words of a refusal. Other errors are not about the path, and stay as they are.
    pub(crate) fn reworded(self, words: impl FnOnce(&str) -> String) -> Error {
        match self.kind {
            ErrorKind::Refused => Error { reason: words(&self.reason).into(), ..self },
            _ => self,
        }
    }

    pub(crate) fn with_hint(self, hint: Hint) -> Error {
        Error { hint: Some(hint), ..self }
    }

    /// A client's error about `subject`. If the error has a path of its own, that one is named: it may be a
    /// directory on the way.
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

    /// A client's error about a copy between the cluster and this host. What failed on this host is said of
    /// `local`.
    pub(crate) fn of_copy(local: impl fmt::Display, subject: impl fmt::Display, error: ClientError) -> Error {
        match error {
            ClientError::Local { error, .. } => Error::io(local, &error),
            error => Error::of(subject, error),
        }
    }

    /// A client's error about the contents of a file. It is not final if only the blocks of this file are
    /// unreachable.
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

    /// The path that it is about, as text for people. Empty if it is about no single path.
    pub fn subject(&self) -> &str {
        &self.subject
    }

    pub fn reason(&self) -> &str {
        &self.reason
    }

    pub fn hint(&self) -> Option<&Hint> {
        self.hint.as_ref()
    }

    /// The client's error, if it was one.
    pub fn client_error(&self) -> Option<&ClientError> {
        self.cause.as_deref()
    }

    /// Why the cluster has refused, if it has.
    pub fn refusal(&self) -> Option<Refusal> {
        self.client_error()?.refusal()
    }

    /// Whether the cluster was away or busy, so that the same call may succeed later.
    pub(crate) fn is_passing(&self) -> bool {
        self.kind == ErrorKind::Unreachable || self.refusal() == Some(Refusal::Busy)
    }

    /// Whether other paths would fail, too.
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

/// Names the subject of an error of the client or of this host.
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

/// Takes a refusal for the answer "none".
pub(crate) fn unless_refused<T>(result: Result<T, ClientError>) -> Result<Option<T>, ClientError> {
    result.map(Some).or_else(|error| if error.refusal().is_some() { Ok(None) } else { Err(error) })
}

/// The same, only for "no such file or directory".
pub(crate) fn unless_missing<T>(result: Result<T, ClientError>) -> Result<Option<T>, ClientError> {
    result.map(Some).or_else(|error| if error.is_not_found() { Ok(None) } else { Err(error) })
}

/// The error of an operation, with the summary of what it did all the same.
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

/// `No such file or directory (os error 2)` as `no such file or directory`.
pub fn posix_words(error: &io::Error) -> String {
    let text = error.to_string();
    let text = text.split(" (os error").next().unwrap_or(&text);
    let mut letters = text.chars();
    match letters.next() {
        // Acronyms stay as they are.
        Some(first) if letters.clone().next().is_some_and(char::is_lowercase) => {
            first.to_lowercase().chain(letters).collect()
        }
        _ => text.to_owned(),
    }
}
