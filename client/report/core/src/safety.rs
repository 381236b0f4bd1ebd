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
    /// The same for physical devices, of which one may have several disks.
    pub devices: Option<u32>,
    /// The devices that the metadata can lose without a restore. Null if that is not known.
    pub metadata_devices: Option<u32>,
    /// One device has all disks and all metadata.
    pub is_on_one_device: bool,
    /// The age of the newest backup that would bring all files back after the loss of the metadata's only device. Null without such a backup.
    pub restore_age_ms: Option<u64>,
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
