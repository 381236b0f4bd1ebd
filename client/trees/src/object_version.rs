//! What S3 knows about a version of a file: its id, and its object lock.

use eggs_client::key_versions::VersionId;
use eggs_proto::{Date, Time, pb};

/// A version of a file, as S3 has it. Without versioning and locks, it equals the default.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ObjectVersion {
    /// `None`: S3 does not show it as a version.
    pub id: Option<String>,
    /// When its lock ends. `None` also if that has happened.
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
