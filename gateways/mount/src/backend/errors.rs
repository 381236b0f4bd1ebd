//! Maps cluster refusals and timeouts to the error numbers that programs get.

use eggs_client::{ClientError, Refusal};
use eggs_mount_core::Errno;

/// The error of a failed call to the cluster.
#[derive(Debug, Clone, thiserror::Error)]
pub(crate) enum MountCallError {
    #[error("{0}")]
    Cluster(#[from] ClientError),
    /// The mount itself refused the call.
    #[error("refused")]
    Refused(Errno),
}

impl From<Errno> for MountCallError {
    fn from(errno: Errno) -> MountCallError {
        MountCallError::Refused(errno)
    }
}

impl MountCallError {
    pub fn errno(&self) -> Errno {
        match self {
            MountCallError::Cluster(error) => errno(error),
            MountCallError::Refused(errno) => *errno,
        }
    }
}

/// Whether an error must be logged, because its number does not say what is wrong.
pub(crate) fn needs_logging(errno: Errno) -> bool {
    matches!(errno, Errno::IO | Errno::TIMEDOUT | Errno::NOSPC)
}

/// Whether the same call may work later.
pub(crate) fn is_transient(error: &ClientError) -> bool {
    error.is_unreachable() || error.refusal() == Some(Refusal::Busy)
}

pub(crate) fn errno(error: &ClientError) -> Errno {
    match error {
        ClientError::Refused { .. } if error.is_over_quota() => Errno::DQUOT,
        ClientError::Refused { .. } if error.is_other_area() => Errno::XDEV,
        ClientError::Refused { .. } if error.is_object_locked() => Errno::PERM,
        ClientError::Refused { kind, .. } => refusal(*kind),
        ClientError::Unreachable { .. } => Errno::TIMEDOUT,
        ClientError::Invalid(_) => Errno::INVAL,
        ClientError::DataLost { .. }
        | ClientError::Corrupt { .. }
        | ClientError::WriteFailed { .. }
        | ClientError::Protocol(_)
        | ClientError::Local { .. } => Errno::IO,
    }
}

fn refusal(refusal: Refusal) -> Errno {
    match refusal {
        Refusal::NotFound | Refusal::NotOwned => Errno::NOENT,
        Refusal::Exists => Errno::EXIST,
        Refusal::NotDirectory => Errno::NOTDIR,
        Refusal::IsDirectory => Errno::ISDIR,
        Refusal::NotEmpty => Errno::NOTEMPTY,
        Refusal::InvalidName | Refusal::Invalid | Refusal::Loop => Errno::INVAL,
        Refusal::NameTooLong => Errno::NAMETOOLONG,
        Refusal::TooLarge => Errno::FBIG,
        // ESTALE makes the kernel look the path up again.
        Refusal::Changed => Errno::STALE,
        Refusal::Busy | Refusal::IsRoot => Errno::BUSY,
        Refusal::NoAttribute => Errno::NODATA,
        Refusal::TooDeep => Errno::LOOP,
        Refusal::NoSpace => Errno::NOSPC,
        Refusal::PermissionDenied => Errno::ACCESS,
        Refusal::Expired | Refusal::Other => Errno::IO,
    }
}

/// Whether an error says that a path cannot be followed to a directory.
pub(crate) fn leads_nowhere(error: &ClientError) -> bool {
    matches!(
        error.refusal(),
        Some(Refusal::NotFound | Refusal::NotDirectory | Refusal::TooDeep | Refusal::NameTooLong)
    )
}

/// Like [`leads_nowhere`], but also true for paths outside the user's grants. In the ancestors of granted
/// directories, a missing name is refused in the same way as a name that belongs to someone else.
pub(crate) fn is_out_of_reach(error: &ClientError) -> bool {
    leads_nowhere(error) || error.is_outside_grants()
}
