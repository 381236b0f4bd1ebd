//! The version id and the object lock of a file, as `log` and `stat` print them in JSON.

use eggs_trees::ObjectVersion;
use serde::Serialize;

use crate::output::json_time;

/// JSON fields for a file's version id and object lock. All are omitted for files without versioning and
/// locks.
#[derive(Debug, Serialize)]
pub struct JsonObjectVersion {
    #[serde(skip_serializing_if = "Option::is_none")]
    version_id: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    locked_until_ns: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    locked_until: Option<String>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    legal_hold: bool,
}

impl JsonObjectVersion {
    pub fn of(object: &ObjectVersion) -> JsonObjectVersion {
        JsonObjectVersion {
            version_id: object.id.clone(),
            locked_until_ns: object.locked_until.map(|until| until.0),
            locked_until: object.locked_until.and_then(json_time),
            legal_hold: object.has_legal_hold,
        }
    }
}
