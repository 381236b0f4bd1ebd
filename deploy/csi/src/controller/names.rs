//! The names of volumes and snapshots, and of everything that the controller creates for them.

use std::fmt;

use super::error::{CallError, Result};
use crate::volume::is_plain_path;

const VOLUME: &str = "volume:";
const SNAPSHOT: &str = "snapshot:";
/// The CSI limit on the length of a name in a request.
const REQUESTED_BYTES_MAX: usize = 128;
/// Maximum length of a requested name that is used unchanged instead of being hashed. A user name has at most
/// 64 bytes, including the `csi-` prefix.
const PLAIN_BYTES_MAX: usize = 60;
const HASH_DIGITS: usize = 32;

/// A name that is valid for a directory, a user and a Secret. It never has a slash, and is never `.` or `..`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ResourceName(String);

impl ResourceName {
    /// Converts a requested volume or snapshot name. The simple names that Kubernetes requests are used
    /// unchanged. CSI allows almost any text, so other names are hashed.
    pub fn requested(text: &str) -> Result<ResourceName> {
        let is_banned = |c: char| c.is_control() && !matches!(c, '\t' | '\n' | '\r');
        if text.is_empty() || text.len() > REQUESTED_BYTES_MAX || text.contains(is_banned) {
            let why = format!("a name must have 1 to {REQUESTED_BYTES_MAX} bytes and no control characters");
            return Err(CallError::invalid(why));
        }
        let hashed =
            || ResourceName(format!("hashed-{}", &blake3::hash(text.as_bytes()).to_hex()[..HASH_DIGITS]));
        Ok(ResourceName::plain(text).unwrap_or_else(hashed))
    }

    fn plain(text: &str) -> Option<ResourceName> {
        let is_plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
        let is_label = |label: &str| {
            label.starts_with(is_plain)
                && label.ends_with(is_plain)
                && label.chars().all(|c| is_plain(c) || c == '-')
        };
        (text.len() <= PLAIN_BYTES_MAX && text.split('.').all(is_label))
            .then(|| ResourceName(text.to_owned()))
    }

    pub fn of_volume(id: &str) -> Option<ResourceName> {
        ResourceName::plain(id.strip_prefix(VOLUME)?)
    }

    pub fn of_snapshot(id: &str) -> Option<ResourceName> {
        ResourceName::plain(id.strip_prefix(SNAPSHOT)?)
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }

    pub fn volume_id(&self) -> String {
        format!("{VOLUME}{self}")
    }

    pub fn snapshot_id(&self) -> String {
        format!("{SNAPSHOT}{self}")
    }

    /// Returns the name of the volume's cluster user, whose login the Kubernetes nodes get.
    pub fn user(&self) -> String {
        format!("csi-{self}")
    }

    /// Returns the name of the Secret used to stage the volume. A StorageClass refers to it as
    /// `eggsfs-${pv.name}`.
    pub fn secret(&self) -> String {
        format!("eggsfs-{self}")
    }

    /// Returns the name of the cluster snapshot that backs a CSI snapshot.
    pub fn snapshot_pin(&self) -> String {
        format!("csi-{self}")
    }

    /// Returns the name of the cluster snapshot that freezes the source while this volume is cloned from it.
    pub fn clone_pin(&self) -> String {
        format!("clone-for-csi-{self}")
    }
}

impl fmt::Display for ResourceName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// A parsed volume ID.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum VolumeId {
    /// A volume that the controller created. Only these are ever deleted.
    Claimed(ResourceName),
    /// A directory that a PersistentVolume names by its path.
    Existing(String),
    Unknown,
}

impl VolumeId {
    pub fn parse(id: &str) -> Result<VolumeId> {
        match ResourceName::of_volume(id) {
            Some(name) => Ok(VolumeId::Claimed(name)),
            None if id.is_empty() => Err(CallError::invalid("the volume id is missing")),
            None if is_plain_path(id) => Ok(VolumeId::Existing(id.to_owned())),
            None => Ok(VolumeId::Unknown),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allowed_names_map_to_distinct_plain_names() {
        let claim = "pvc-0b6f3c0e-6a52-4f0b-9d0c-0123456789ab";
        assert_eq!(ResourceName::requested(claim).unwrap().as_str(), claim);
        let odd = [
            "..",
            ".",
            "../etc",
            "a/b",
            "A",
            "a",
            "a-",
            "a..b",
            "é",
            "a\tb",
            &"a".repeat(60),
            &"a".repeat(128),
        ];
        let names = odd.map(|text| ResourceName::requested(text).unwrap());
        for (at, name) in names.iter().enumerate() {
            assert_eq!(ResourceName::of_volume(&name.volume_id()).as_ref(), Some(name));
            assert!(eggs_proto::names::user_name(&name.user()), "{name}");
            assert!(!names[..at].contains(name), "{name}");
        }
        for text in ["", "a\0", "a\u{85}", &"a".repeat(129)] {
            assert!(ResourceName::requested(text).is_err(), "{text:?}");
        }
    }

    #[test]
    fn volume_ids_cannot_escape_the_root() {
        for id in [
            "a",
            "volume:",
            "volume:..",
            "volume:.",
            "volume:../a",
            "volume:a/b",
            "volume:/a",
            "snapshot:a",
            "/a/..",
        ] {
            assert_eq!(VolumeId::parse(id), Ok(VolumeId::Unknown), "{id}");
        }
        assert_eq!(VolumeId::parse("/volumes/a"), Ok(VolumeId::Existing("/volumes/a".to_owned())));
        assert!(VolumeId::parse("").is_err());
    }
}
