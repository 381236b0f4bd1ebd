//! Errors from calling the registry (shuckle) and from joining the cluster.

use eggs_proto::{ClusterId, RegistryError, ServiceError, pb};

use crate::channel::AddressError;

/// A call to the registry (shuckle) failed.
#[derive(Debug, Clone, thiserror::Error)]
pub enum RegistryCallError {
    /// The registry cannot be reached, or the connection broke.
    #[error("shuckle at {address} cannot be reached: {reason}")]
    Unreachable { address: String, reason: String },
    /// The registry rejected the request.
    #[error("shuckle at {address} refused: {}", error.message)]
    Refused { address: String, error: pb::Error },
    /// The reply does not match the request.
    #[error("shuckle at {address} does not speak this protocol: {reason}")]
    Nonsense { address: String, reason: String },
}

impl RegistryCallError {
    /// Returns the error with which the replica rejected the request, if this build knows the error code.
    pub(super) fn refusal(&self) -> Option<RegistryError> {
        match self {
            RegistryCallError::Refused { error, .. } => RegistryError::from_code(error.code),
            _ => None,
        }
    }

    /// Returns whether the registration was rejected because it conflicts with another store or disk.
    pub(super) fn is_conflict(&self) -> bool {
        self.refusal() == Some(RegistryError::Conflict)
    }

    pub(super) fn address(&self) -> &str {
        match self {
            RegistryCallError::Unreachable { address, .. }
            | RegistryCallError::Refused { address, .. }
            | RegistryCallError::Nonsense { address, .. } => address,
        }
    }

    /// Returns whether retrying is useless, because the daemon is misconfigured.
    pub fn is_fatal(&self) -> bool {
        match self {
            RegistryCallError::Unreachable { .. } => false,
            RegistryCallError::Nonsense { .. } => true,
            RegistryCallError::Refused { .. } => matches!(
                self.refusal(),
                Some(
                    RegistryError::WrongCluster
                        | RegistryError::Unauthorized
                        | RegistryError::UnsupportedVersion
                        | RegistryError::Malformed
                        | RegistryError::Conflict
                )
            ),
        }
    }
}

/// Why a daemon cannot join the cluster.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    #[error(transparent)]
    Address(#[from] AddressError),
    #[error(transparent)]
    Call(#[from] RegistryCallError),
    /// The daemon's data belongs to another cluster.
    #[error(
        "shuckle at {address} serves cluster {theirs}, but the data here belongs to cluster {ours}: correct --shuckle, or use other data directories"
    )]
    AnotherCluster { address: String, theirs: ClusterId, ours: ClusterId },
    #[error("no shuckle address was given")]
    NoAddress,
    #[error("stopped while waiting for the registry at {address}")]
    Stopped { address: String },
}

pub(super) fn unexpected_reply(address: &str, reason: &str) -> RegistryCallError {
    RegistryCallError::Nonsense { address: address.to_owned(), reason: reason.to_owned() }
}
