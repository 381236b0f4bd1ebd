//! Disks and buckets without a daemon, for a restore: it reads their backups, and then takes them over (BK-5).

mod bucket;
mod disk;

use std::path::Path;

use eggs_backup_core::PlaceError;
use eggs_blockd_core::fence::{Verdict, decide, is_listed};
use eggs_blockd_core::{IdentityError, Owner};
use eggs_proto::{ClusterId, pb};

pub use self::bucket::OfflineBucket;
pub use self::disk::{OfflineDisk, Peeked, peek};
use crate::bucket::identity::Unusable;
use crate::store::OpenProblem;

/// Why a disk or a bucket cannot be opened or taken over. The text does not name it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum OfflineError {
    /// The folder is missing, or has no identity.
    #[error("it is not a disk of EggsFS")]
    NotADisk,
    #[error("{}", OpenProblem::InUse)]
    InUse,
    #[error("{0}")]
    Damaged(String),
    /// A later version has written its identity.
    #[error("{0}")]
    Newer(String),
    #[error("it has no object 'identity', so no cluster has used it as a disk")]
    NoIdentity,
    #[error("{}", Unusable::KeyMissing)]
    KeyMissing,
    #[error("{}", Unusable::WrongKey)]
    WrongKey,
    /// The same or a later restore has given it to another cluster.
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
            Unusable::Unknown => {
                OfflineError::Newer("its object 'identity' is damaged, or of a newer version".to_owned())
            }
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

/// Whether the `cluster` with this `map` owns the disk at `path`, or would take it over. False if no disk is there.
#[doc(hidden)]
pub fn is_usable_by(path: &Path, cluster: ClusterId, map: &pb::ClusterMapReply) -> bool {
    OfflineDisk::borrow(path).is_ok_and(|disk| {
        decide(disk.owner(), Owner::of_map(cluster, map), is_listed(map, disk.service())) != Verdict::Refuse
    })
}

/// The owner after a takeover by `new`. Its count never falls.
fn next_owner(present: Owner, new: Owner) -> Result<Owner, OfflineError> {
    match decide(present, new, true) {
        Verdict::Use => Ok(Owner { restores: present.restores.max(new.restores), ..new }),
        Verdict::TakeOver => Ok(new),
        Verdict::Refuse => Err(OfflineError::TakenOver(present.refusal(new.cluster))),
    }
}

fn only_read() -> PlaceError {
    PlaceError::Failed("a restore only reads backups".to_owned())
}
