//! What the cluster can lose now.

use eggs_shuckle_core::safety;
use serde::Serialize;

/// What may fail now without the loss of a file.
#[derive(Debug, Serialize)]
#[non_exhaustive]
pub struct CanLose {
    /// "any 1 host or 2 disks".
    pub text: String,
    /// So many hosts, or else so many disks with blocks, may fail. Null if that is not known; `disks` also if no file has blocks.
    pub hosts: Option<u32>,
    pub disks: Option<u32>,
    /// Failure domains that expose files; the most files first.
    pub exposed: Vec<Exposed>,
}

#[derive(Debug, Serialize)]
#[non_exhaustive]
pub struct Exposed {
    pub failure_domain: String,
    /// They would be lost with it.
    pub files: u64,
}

impl From<safety::Safety> for CanLose {
    fn from(safety: safety::Safety) -> CanLose {
        let (text, spare) = (safety.to_string(), safety.spare.ok());
        let exposed =
            safety.needed.into_iter().map(|(failure_domain, files)| Exposed { failure_domain, files });
        CanLose {
            text,
            hosts: spare.map(|spare| spare.hosts),
            disks: spare.and_then(|spare| spare.disks),
            exposed: exposed.collect(),
        }
    }
}
