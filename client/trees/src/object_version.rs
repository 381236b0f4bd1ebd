//! The S3 properties of a file version: its id and its object lock.

use eggs_client::key_versions::VersionId;
use eggs_proto::{Date, Time, pb};

/// A file version as S3 sees it. Equals the default value if there is no versioning and no lock.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ObjectVersion {
    /// The version id, or `None` if S3 does not show the file as a version.
    pub id: Option<String>,
    /// When the version's lock expires. `None` if it has no lock, or the lock has expired.
    pub locked_until: Option<Time>,
    pub has_legal_hold: bool,
}

impl ObjectVersion {
    pub(crate) fn new(id: Option<VersionId>, state: pb::VersionState, now: Date) -> ObjectVersion {
        ObjectVersion {
            id: id.map(|id| id.to_string()),
            locked_until: Some(Time(state.locked_until)).filter(|&until| until.0 > now.0),
            has_legal_hold: state.has_legal_hold,
        }
    }
}
