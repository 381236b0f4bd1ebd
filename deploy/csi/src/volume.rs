//! Definitions shared by the controller and the nodes: a volume's context, its stage Secret, and its access
//! modes.

use std::collections::HashMap;

use tonic::Status;

use crate::pb;
use crate::pb::volume_capability::access_mode::Mode;
use crate::pb::volume_capability::{AccessMode, AccessType};

/// Context key for the volume's directory in the cluster.
pub const PATH: &str = "path";
/// Context key for an instant or a snapshot name, in the form that `eggsctl mount --at` takes.
pub const AT: &str = "at";
/// Context key for the stage Secret, as `namespace/name`. The value is informational, and nodes ignore it.
pub const SECRET: &str = "secret";
/// Context key that is set if the claim's first access mode is read-only but another one writes. The kubelet
/// passes only the first mode.
pub const WRITABLE: &str = "writable";
/// Key in the stage Secret for the text of a login.
pub const LOGIN: &str = "login";

/// The type of file system that a claim may name.
const FILE_SYSTEM: &str = "eggsfs";

/// The directory, and optionally the point in time, that a node mounts for a volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VolumeMountSource {
    /// The absolute path of the directory in the cluster.
    pub path: String,
    pub at: Option<String>,
}

impl VolumeMountSource {
    /// Parses a volume's context. A hand-written volume may use its path as its ID instead. Unknown keys are
    /// ignored, because Kubernetes adds its own.
    pub fn of(volume_id: &str, context: &HashMap<String, String>) -> Result<VolumeMountSource, Status> {
        let path = context.get(PATH).map_or(volume_id, String::as_str);
        if !is_plain_path(path) {
            return Err(Status::invalid_argument(format!(
                "{path:?} is not the path of a directory: set volumeAttributes.{PATH} to one like /data/models, without . and .."
            )));
        }
        let at = context.get(AT).filter(|at| !at.is_empty()).cloned();
        Ok(VolumeMountSource { path: path.to_owned(), at })
    }
}

/// Returns whether a path is absolute and contains no `.`, `..` or control characters.
pub fn is_plain_path(path: &str) -> bool {
    let leads_down = path.split('/').all(|name| name != "." && name != "..");
    path.starts_with('/') && leads_down && !path.contains(char::is_control)
}

/// How a claim wants to use a volume.
#[derive(Debug, Clone, Copy)]
pub struct VolumeAccess<'a> {
    pub is_read_only: bool,
    pub mount: &'a pb::volume_capability::MountVolume,
}

impl VolumeAccess<'_> {
    /// Parses a volume capability. Every access mode is supported, but block devices are not.
    pub fn of(capability: &pb::VolumeCapability) -> Result<VolumeAccess<'_>, Status> {
        let mount = match &capability.access_type {
            Some(AccessType::Mount(mount)) => mount,
            Some(AccessType::Block(_)) => {
                return Err(Status::invalid_argument("a volume is a directory: use volumeMode Filesystem"));
            }
            None => return Err(Status::invalid_argument("the volume capability has no access type")),
        };
        if !["", FILE_SYSTEM].contains(&mount.fs_type.as_str()) {
            let why = format!("a volume cannot be formatted as {:?}: omit fsType", mount.fs_type);
            return Err(Status::invalid_argument(why));
        }
        let is_read_only = match capability.access_mode.as_ref().map(AccessMode::mode) {
            None | Some(Mode::Unknown) => {
                return Err(Status::invalid_argument("the volume capability has no known access mode"));
            }
            Some(mode) => matches!(mode, Mode::SingleNodeReaderOnly | Mode::MultiNodeReaderOnly),
        };
        Ok(VolumeAccess { is_read_only, mount })
    }
}

/// The capability of a mounted volume with this access mode.
pub fn capability(mode: Mode) -> pb::VolumeCapability {
    pb::VolumeCapability {
        access_mode: Some(AccessMode { mode: mode.into() }),
        access_type: Some(AccessType::Mount(pb::volume_capability::MountVolume::default())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn path_comes_from_context_or_volume_id() {
        let context =
            HashMap::from([(PATH.to_owned(), "/a".to_owned()), ("other".to_owned(), String::new())]);
        assert_eq!(
            VolumeMountSource::of("/b", &context).unwrap(),
            VolumeMountSource { path: "/a".to_owned(), at: None }
        );
        assert_eq!(VolumeMountSource::of("/b", &HashMap::new()).unwrap().path, "/b");
        for id in ["", "b", "--all", "/a/../b", "/a/.", "/a\n"] {
            assert!(VolumeMountSource::of(id, &HashMap::new()).is_err(), "{id:?}");
        }
    }

    #[test]
    fn mount_modes_are_accepted_but_block_and_fs_type_are_not() {
        assert!(!VolumeAccess::of(&capability(Mode::MultiNodeMultiWriter)).unwrap().is_read_only);
        assert!(VolumeAccess::of(&capability(Mode::MultiNodeReaderOnly)).unwrap().is_read_only);
        assert!(VolumeAccess::of(&capability(Mode::Unknown)).is_err());
        let ext4 = pb::volume_capability::MountVolume { fs_type: "ext4".to_owned(), ..Default::default() };
        let block = pb::volume_capability::BlockVolume {};
        for access_type in [None, Some(AccessType::Mount(ext4)), Some(AccessType::Block(block))] {
            let wrong = pb::VolumeCapability { access_type, ..capability(Mode::SingleNodeWriter) };
            assert!(VolumeAccess::of(&wrong).is_err(), "{wrong:?}");
        }
    }
}
