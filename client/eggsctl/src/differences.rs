//! Output format of a difference, shared by `diff` and `watch`.

use eggs_trees::{Change, Difference};
use serde::Serialize;

use crate::output::JsonPath;

#[derive(Debug, Serialize)]
pub struct JsonDifference {
    change: &'static str,
    #[serde(flatten)]
    path: JsonPath,
    from: Option<JsonPath>,
    inode: String,
    #[serde(rename = "type")]
    kind: &'static str,
    size_before: u64,
    size: u64,
}

impl JsonDifference {
    pub fn of(difference: &Difference) -> JsonDifference {
        JsonDifference {
            change: word(difference.change),
            path: JsonPath::of(&difference.path.to_bytes()),
            from: difference.moved_from.as_ref().map(|from| JsonPath::of(&from.to_bytes())),
            inode: difference.inode.to_string(),
            kind: difference.inode.type_name(),
            size_before: difference.size_before,
            size: difference.size,
        }
    }
}

pub fn word(change: Change) -> &'static str {
    match change {
        Change::Added => "added",
        Change::Removed => "removed",
        Change::Modified => "modified",
        Change::Attributes => "attributes",
        Change::Moved => "moved",
    }
}
