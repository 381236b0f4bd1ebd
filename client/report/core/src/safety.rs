//! Reports which failures the cluster can currently survive.

use eggs_shuckle_core::safety;
use serde::Serialize;

/// The failures that the cluster can currently survive without losing a file.
#[derive(Debug, Serialize)]
#[non_exhaustive]
pub struct CanLose {
    /// A human-readable summary, as in "any 1 host or 2 disks".
    pub text: String,
    /// Number of hosts that may fail. Alternatively, `disks` disks with blocks may fail. Both are null if
    /// unknown, and `disks` is also null if no file has blocks.
    pub hosts: Option<u32>,
    pub disks: Option<u32>,
    /// Number of physical devices that may fail. One device may hold several disks.
    pub devices: Option<u32>,
    /// Number of devices that the metadata can lose without a restore, or null if unknown.
    pub metadata_devices: Option<u32>,
    /// Whether a single device holds all disks and all metadata.
    pub is_on_one_device: bool,
    /// The age of the newest backup that would restore all files after the loss of the metadata's only
    /// device. Null if there is no such backup.
    pub restore_age_ms: Option<u64>,
    /// Failure domains whose loss would lose files, sorted by the number of files, highest first.
    pub exposed: Vec<Exposed>,
}

#[derive(Debug, Serialize)]
#[non_exhaustive]
pub struct Exposed {
    pub failure_domain: String,
    /// Number of files that would be lost with this failure domain.
    pub files: u64,
}

impl From<safety::Safety> for CanLose {
    fn from(safety: safety::Safety) -> CanLose {
        let text = safety.to_string();
        let spare = safety.spare.ok();
        let devices = safety.devices.as_ref();
        let restore = devices.and_then(|devices| devices.restore.as_ref());
        let exposed =
            safety.needed.into_iter().map(|(failure_domain, files)| Exposed { failure_domain, files });
        CanLose {
            text,
            hosts: spare.map(|spare| spare.hosts),
            disks: spare.and_then(|spare| spare.disks),
            devices: devices.and_then(|devices| devices.spare),
            metadata_devices: devices.map(|devices| devices.metadata_spare),
            is_on_one_device: devices.is_some_and(|devices| devices.has_everything),
            restore_age_ms: restore.map(|restore| restore.age.as_millis() as u64),
            exposed: exposed.collect(),
        }
    }
}
