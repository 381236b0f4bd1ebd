//! Access to disks and buckets without a daemon. A restore uses this to read their backups, and then to take
//! them over (BK-5).

mod bucket;
mod disk;

use std::path::Path;

use eggs_backup_core::PlaceError;
use eggs_blockd_core::fence::{FenceDecision, decide, is_listed};
use eggs_blockd_core::{DiskOwner, IdentityError};
use eggs_proto::{ClusterId, pb};

pub use self::bucket::OfflineBucket;
pub use self::disk::{OfflineDisk, Peeked, peek};
use crate::bucket::identity::Unusable;
use crate::store::OpenProblem;

/// The reason why a disk or a bucket cannot be opened or taken over. The message does not include its path or
/// address.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum OfflineError {
    /// The directory is missing, or has no identity file.
    #[error("it is not an EggsFS disk")]
    NotADisk,
    #[error("{}", OpenProblem::InUse)]
    InUse,
    #[error("{0}")]
    Damaged(String),
    /// The identity was written by a newer version.
    #[error("{0}")]
    Newer(String),
    #[error("it has no object 'identity', so no cluster has used it as a disk")]
    NoIdentity,
    #[error("{}", Unusable::KeyMissing)]
    KeyMissing,
    #[error("{}", Unusable::WrongKey)]
    WrongKey,
    /// Another restored cluster already owns the disk or bucket, with the same restore count or a higher one.
    #[error("{0}")]
    TakenOver(String),
    #[error("{0}")]
    Failed(String),
}

impl From<OpenProblem> for OfflineError {
    fn from(problem: OpenProblem) -> OfflineError {
        let text = problem.to_string();
        match problem {
            OpenProblem::Missing | OpenProblem::NotFormatted => OfflineError::NotADisk,
            OpenProblem::InUse => OfflineError::InUse,
            OpenProblem::Identity(IdentityError::Newer { .. }) => OfflineError::Newer(text),
            OpenProblem::Identity(IdentityError::Damaged(_)) => OfflineError::Damaged(text),
            _ => OfflineError::Failed(text),
        }
    }
}

impl From<Unusable> for OfflineError {
    fn from(unusable: Unusable) -> OfflineError {
        match unusable {
            Unusable::NoIdentity => OfflineError::NoIdentity,
            Unusable::Unknown => OfflineError::Newer(
                "its object 'identity' is damaged, or was written by a newer version".to_owned(),
            ),
            Unusable::KeyMissing => OfflineError::KeyMissing,
            Unusable::WrongKey => OfflineError::WrongKey,
            Unusable::MadePlain => OfflineError::Damaged(unusable.to_string()),
            Unusable::Failed(why) => OfflineError::Failed(why),
        }
    }
}

impl From<eggs_cloud::Error> for OfflineError {
    fn from(error: eggs_cloud::Error) -> OfflineError {
        OfflineError::Failed(error.to_string())
    }
}

/// Returns whether `cluster`, given its `map`, owns the disk at `path` or would take it over. Returns false
/// if there is no disk.
#[doc(hidden)]
pub fn is_usable_by(path: &Path, cluster: ClusterId, map: &pb::ClusterMapReply) -> bool {
    OfflineDisk::borrow(path).is_ok_and(|disk| {
        decide(disk.owner(), DiskOwner::of_map(cluster, map), is_listed(map, disk.service()))
            != FenceDecision::Refuse
    })
}

/// Returns the owner after a takeover by `new`. The restore count never decreases.
fn next_owner(present: DiskOwner, new: DiskOwner) -> Result<DiskOwner, OfflineError> {
    match decide(present, new, true) {
        FenceDecision::Use => Ok(DiskOwner { restores: present.restores.max(new.restores), ..new }),
        FenceDecision::TakeOver => Ok(new),
        FenceDecision::Refuse => Err(OfflineError::TakenOver(present.refusal(new.cluster))),
    }
}

fn only_read() -> PlaceError {
    PlaceError::Failed("a restore only reads backups".to_owned())
}
