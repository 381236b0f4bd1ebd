//! The error type for CSI calls. Kubernetes uses its code to decide whether to retry.

use std::fmt;

use eggs_client::{ClientError, Refusal};
use tonic::{Code, Status};

pub(super) type Result<T = (), E = CallError> = std::result::Result<T, E>;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct CallError {
    pub code: Code,
    pub message: String,
}

impl CallError {
    pub fn new(code: Code, message: impl Into<String>) -> CallError {
        CallError { code, message: message.into() }
    }

    pub fn invalid(message: impl Into<String>) -> CallError {
        CallError::new(Code::InvalidArgument, message)
    }

    pub fn not_found(id: &str) -> CallError {
        CallError::new(Code::NotFound, format!("{id} does not exist"))
    }

    /// Converts the error for a call that has already created something. For most error codes, the Kubernetes
    /// sidecars assume that nothing was created, and would never clean up. The codes returned here make the
    /// sidecars retry until the call succeeds.
    pub fn unfinished(self) -> CallError {
        if self.code == Code::Aborted { self } else { CallError { code: Code::Unavailable, ..self } }
    }
}

/// Maps a client error to a gRPC code. Never returns `NotFound` or `AlreadyExists`, because in CSI those
/// refer to the volume, not to some path or user.
fn code_of(error: &ClientError) -> Code {
    match error.refusal() {
        _ if error.is_unreachable() => Code::Unavailable,
        Some(Refusal::Busy | Refusal::Changed) => Code::Aborted,
        Some(Refusal::NoSpace) => Code::ResourceExhausted,
        Some(Refusal::PermissionDenied) => Code::PermissionDenied,
        _ => Code::Internal,
    }
}

/// Converts a "not found" error to `Ok(None)`.
pub(super) fn unless_missing<T>(result: Result<T, ClientError>) -> Result<Option<T>, ClientError> {
    result.map(Some).or_else(|error| if error.is_not_found() { Ok(None) } else { Err(error) })
}

impl fmt::Display for CallError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl From<ClientError> for CallError {
    fn from(error: ClientError) -> CallError {
        CallError::new(code_of(&error), error.to_string())
    }
}

impl<S> From<eggs_trees::Failed<S>> for CallError {
    fn from(failed: eggs_trees::Failed<S>) -> CallError {
        let code = failed.error().client_error().map_or(Code::Internal, code_of);
        CallError::new(code, failed.to_string())
    }
}

impl From<Status> for CallError {
    fn from(status: Status) -> CallError {
        CallError::new(status.code(), status.message())
    }
}

impl From<CallError> for Status {
    fn from(error: CallError) -> Status {
        Status::new(error.code, error.message)
    }
}
