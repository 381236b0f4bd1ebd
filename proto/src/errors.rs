//! The errors that each service returns, and whether a retry can help.
//!
//! Each service has its own enum. On the wire, an error is a [`pb::Error`](crate::pb::Error) with a stable
//! code (listed here) and a human-readable message. A code that this build does not know decodes as
//! `Internal`, with the code in the message.

use crate::pb::{self, ErrorCause};

/// Whether the same request can succeed later.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Retry {
    /// A retry would get the same error.
    Never,
    /// Retry after a pause.
    Later,
    /// Refresh the cluster map, then retry at another host.
    Elsewhere,
}

/// Behavior shared by the error enums of all services.
pub trait ServiceError: Copy + std::fmt::Display {
    fn code(self) -> u32;
    fn from_code(code: u32) -> Option<Self>;
    fn retry(self) -> Retry;

    /// Builds a wire error whose message starts with `what`, which describes the failed operation and its
    /// object.
    fn with(self, what: impl std::fmt::Display) -> pb::Error {
        pb::Error { message: format!("{what}: {self}"), ..self.bare() }
    }

    /// Builds a wire error without additional context.
    fn bare(self) -> pb::Error {
        pb::Error { code: self.code(), message: self.to_string(), ..pb::Error::default() }
    }
}

macro_rules! service_error {
    ($(#[$doc:meta])* $name:ident { $($(#[$vdoc:meta])* $variant:ident = $code:literal, $retry:ident, $text:literal;)* }) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, thiserror::Error)]
        pub enum $name {
            $($(#[$vdoc])* #[error($text)] $variant,)*
        }

        impl $name {
            /// Every variant, in the order of the codes.
            pub const ALL: &[$name] = &[$($name::$variant,)*];
        }

        impl ServiceError for $name {
            fn code(self) -> u32 {
                match self { $($name::$variant => $code,)* }
            }

            fn from_code(code: u32) -> Option<Self> {
                match code { $($code => Some($name::$variant),)* _ => None }
            }

            fn retry(self) -> Retry {
                match self { $($name::$variant => Retry::$retry,)* }
            }
        }

        impl From<$name> for pb::Error {
            fn from(error: $name) -> pb::Error {
                error.bare()
            }
        }
    };
}

service_error! {
    /// Errors returned by a metadata shard.
    ShardError {
        /// A bug, or a stored row that cannot be decoded.
        Internal = 1, Never, "internal error";
        /// The request is invalid, because fields are missing or contradict each other.
        Malformed = 2, Never, "invalid argument";
        UnsupportedVersion = 3, Never, "protocol version not supported";
        /// The request names another cluster.
        WrongCluster = 4, Never, "request is for another cluster";
        /// The cluster secret is missing or wrong.
        Unauthorized = 5, Never, "permission denied: the cluster secret is required";
        /// This host does not lead the requested shard.
        NotLeader = 6, Elsewhere, "this host does not lead the shard";
        /// Queues are full, or the daemon is starting or stopping.
        Busy = 7, Later, "resource temporarily unavailable";
        /// The request's sequence number is older than the session's latest sequence number.
        StaleSession = 8, Never, "a later request of this session was already answered";
        /// The sender's clock is too far ahead.
        ClockAhead = 9, Never, "the sender's clock is too far ahead";
        NotFound = 20, Never, "no such file or directory";
        Exists = 21, Never, "file exists";
        NotDirectory = 22, Never, "not a directory";
        IsDirectory = 23, Never, "is a directory";
        NotEmpty = 24, Never, "directory not empty";
        InvalidName = 25, Never, "invalid name";
        NameTooLong = 26, Never, "file name too long";
        TooLarge = 27, Never, "file too large";
        /// The name now refers to something else.
        Changed = 28, Never, "it was changed meanwhile";
        /// The edge (directory entry) is locked by a cross-directory transaction.
        Locked = 29, Later, "resource busy: a directory operation is in progress";
        NoAttribute = 30, Never, "no such attribute";
        /// The root directory cannot be moved or removed.
        IsRoot = 31, Never, "the root directory cannot be moved or removed";
        /// The unfinished (eden) file does not exist, or the cookie is not its writer's cookie.
        NotWriter = 40, Never, "no such file in writing, or not its writer";
        /// The deadline for completing the unfinished (eden) file has passed.
        Expired = 41, Never, "the time to finish the file has passed";
        /// A span or its certification arrived out of order.
        BadSpan = 42, Never, "span not acceptable";
        /// A proof does not match its block.
        BadProof = 43, Never, "proof of a written block not valid";
        /// There are not enough writable block services in distinct locations.
        NoBlockServices = 44, Later, "not enough disks take blocks";
        /// The disk that holds the metadata is almost full; names can still be removed.
        NoSpace = 45, Never, "no space left on device";
        /// The deleted entry does not own its inode, because the inode now has another name or was deleted
        /// later under another name.
        NotOwned = 60, Never, "it was moved away or undeleted since, not deleted";
        /// History before `Error.oldest` is no longer available for this path.
        Collected = 61, Never, "what was there earlier is not kept any more";
        /// A shared range (piece) refers to a source file that has been purged or is not published yet.
        NoLender = 70, Never, "the file to borrow from does not exist";
        /// The lease has expired or was released, or its key was replaced.
        LeaseEnded = 80, Never, "the lease has ended";
        /// A request to publish a file arrived after its `not_after` time.
        Fenced = 81, Never, "the lock may have another holder by now";
        /// One of the limits in [`crate::lease`] was reached.
        TooMany = 82, Never, "limit reached";
        /// The operation would give an inode a name in a directory whose access areas differ from the
        /// inode's.
        OtherArea = 90, Never, "the directories are in different areas";
        /// The version has an object lock or a legal hold.
        ObjectLocked = 100, Never, "operation not permitted";
    }
}

service_error! {
    /// Errors returned by the cross-directory coordinator.
    CrossdirError {
        Internal = 1, Never, "internal error";
        Malformed = 2, Never, "invalid argument";
        UnsupportedVersion = 3, Never, "protocol version not supported";
        WrongCluster = 4, Never, "request is for another cluster";
        Unauthorized = 5, Never, "permission denied: the cluster secret is required";
        NotLeader = 6, Elsewhere, "this host does not lead the coordinator";
        /// Too many transactions are waiting.
        Busy = 7, Later, "resource temporarily unavailable";
        StaleSession = 8, Never, "a later request of this session was already answered";
        ClockAhead = 9, Never, "the sender's clock is too far ahead";
        /// The coordinator has accepted the request and is still working on it. Retry to get the result.
        InProgress = 10, Later, "accepted, still in progress";
        NotFound = 20, Never, "no such file or directory";
        Exists = 21, Never, "file exists";
        NotDirectory = 22, Never, "not a directory";
        IsDirectory = 23, Never, "is a directory";
        NotEmpty = 24, Never, "directory not empty";
        InvalidName = 25, Never, "invalid name";
        NameTooLong = 26, Never, "file name too long";
        Changed = 28, Never, "it was changed meanwhile";
        IsRoot = 31, Never, "the root directory cannot be moved or removed";
        /// A directory cannot be moved into itself.
        Loop = 32, Never, "cannot move a directory into itself";
        TooDeep = 33, Never, "too many levels of directories";
        /// The disk that holds the coordinator's log is almost full; names can still be removed.
        NoSpace = 34, Never, "no space left on device";
        /// The deleted entry does not own its inode, because the inode now has another name or was deleted
        /// later under another name.
        NotOwned = 60, Never, "it was moved away or undeleted since, not deleted";
        /// See [`ShardError::OtherArea`].
        OtherArea = 90, Never, "the directories are in different areas";
        /// See [`ShardError::ObjectLocked`].
        ObjectLocked = 100, Never, "operation not permitted";
    }
}

service_error! {
    /// Errors returned by the registry.
    RegistryError {
        Internal = 1, Never, "internal error";
        Malformed = 2, Never, "invalid argument";
        UnsupportedVersion = 3, Never, "protocol version not supported";
        WrongCluster = 4, Never, "request is for another cluster";
        Unauthorized = 5, Never, "permission denied: the cluster secret is required";
        NotLeader = 6, Elsewhere, "this host does not lead the registry";
        Busy = 7, Later, "resource temporarily unavailable";
        NotFound = 20, Never, "no such block service";
        /// The block service id is already registered with a different key, so two disks have the same id.
        Conflict = 21, Never, "another disk is registered with this id";
        /// The data directory (store), host or Raft group is unknown.
        UnknownMember = 23, Never, "not known to the registry";
        /// The change would leave fewer replicas than is safe.
        TooFewReplicas = 24, Never, "too few replicas would be left";
        /// The metadata daemon's data directory (store) or the disk was last seen at another address, so it
        /// has either moved or been copied.
        MayStillRun = 25, Later, "it may still run there, ask again";
    }
}

/// The text of [`pb::Error::no_cluster`]. Hosts up to 0.3.0 recognise the error by this text, so it must not
/// change.
pub const NO_CLUSTER: &str = "no cluster here yet";
/// The text of [`pb::Error::unknown_operation`]. 0.3.0 clients recognise the error by this text, so it must
/// not change.
const NO_OPERATION: &str = "no operation";

impl pb::Error {
    /// Builds the registry's error for a request whose operation it cannot decode.
    pub fn unknown_operation() -> pb::Error {
        pb::Error {
            cause: ErrorCause::UnknownOperation.into(),
            ..RegistryError::Malformed.with(NO_OPERATION)
        }
    }

    /// Builds the error returned by a registry host that is not part of a cluster yet.
    pub fn no_cluster() -> pb::Error {
        pb::Error { cause: ErrorCause::NoCluster.into(), ..RegistryError::Busy.with(NO_CLUSTER) }
    }

    /// Marks the error as caused by overload: the leader is making progress, but other bulk writes are queued
    /// ahead of this write.
    #[must_use]
    pub fn overloaded(self) -> pb::Error {
        pb::Error { cause: ErrorCause::Overloaded.into(), ..self }
    }

    /// Returns the cause of an error from a registry of any release.
    pub fn registry_cause(&self) -> ErrorCause {
        match self.cause() {
            // Hosts up to 0.3.0 send only the text, so fall back to matching it.
            ErrorCause::Unspecified if self.message.starts_with(NO_OPERATION) => ErrorCause::UnknownOperation,
            ErrorCause::Unspecified if self.message.starts_with(NO_CLUSTER) => ErrorCause::NoCluster,
            cause => cause,
        }
    }
}

service_error! {
    /// Errors returned by a block service.
    BlockError {
        Internal = 1, Never, "internal error";
        Malformed = 2, Never, "invalid argument";
        UnsupportedVersion = 3, Never, "protocol version not supported";
        WrongCluster = 4, Never, "request is for another cluster";
        Busy = 7, Later, "resource temporarily unavailable";
        UnknownBlockService = 20, Elsewhere, "no such block service on this host";
        UnknownBlock = 21, Never, "no such block";
        BadCertificate = 22, Never, "certificate not valid";
        WrongSize = 23, Never, "the data is not of the size certified";
        WrongCrc = 24, Never, "the data does not have the CRC certified";
        OutOfRange = 25, Never, "range outside the block";
        NoSpace = 26, Never, "no space left on device";
        /// The disk is missing, is failing, or does not belong to this cluster.
        DiskLost = 27, Never, "the disk is lost";
        Io = 28, Never, "input/output error";
        /// The data on disk differs from what was written.
        Corrupt = 29, Never, "the stored block is corrupt";
        /// The disk is intact, but does not accept changes.
        ReadOnly = 30, Never, "the disk is read-only";
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn codes_are_distinct_and_read_back<E: ServiceError + PartialEq + std::fmt::Debug + 'static>(all: &[E]) {
        let mut codes: Vec<u32> = all.iter().map(|error| error.code()).collect();
        codes.dedup();
        assert_eq!(codes.len(), all.len());
        assert!(codes.is_sorted());
        for &error in all {
            assert_eq!(E::from_code(error.code()), Some(error));
        }
        assert_eq!(E::from_code(0), None);
    }

    #[test]
    fn cause_is_recognised_by_field_or_by_released_text() {
        for (error, code, text, cause) in [
            (
                pb::Error::unknown_operation(),
                2,
                "no operation: invalid argument",
                ErrorCause::UnknownOperation,
            ),
            (
                pb::Error::no_cluster(),
                7,
                "no cluster here yet: resource temporarily unavailable",
                ErrorCause::NoCluster,
            ),
            (RegistryError::Busy.bare(), 7, "resource temporarily unavailable", ErrorCause::Unspecified),
        ] {
            let released = pb::Error { code, message: text.to_owned(), ..pb::Error::default() };
            assert_eq!(released.registry_cause(), cause);
            assert_eq!(pb::Error { cause: 0, ..error.clone() }, released);
            let reworded = pb::Error { message: "other words".to_owned(), ..error };
            assert_eq!(reworded.registry_cause(), cause);
        }
    }

    #[test]
    fn error_codes_are_distinct_and_round_trip() {
        codes_are_distinct_and_read_back(ShardError::ALL);
        codes_are_distinct_and_read_back(CrossdirError::ALL);
        codes_are_distinct_and_read_back(RegistryError::ALL);
        codes_are_distinct_and_read_back(BlockError::ALL);
    }
}
