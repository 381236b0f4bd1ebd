//! The extended attributes that copies keep. [`eggs_proto::properties`] decides which they are.
//!
//! Attributes use their stored names and values everywhere except on a local disk, which gets
//! [aliases](xattr_alias).

use std::fs::File;
use std::path::Path;

use bytes::Bytes;
use eggs_client::{AttributeChanges, Metadata, MoreAttributes, NewAttributes, file_time};
use eggs_proto::limits::XATTR_BYTES_MAX;
use eggs_proto::properties::{self, Copying, Property};
use eggs_proto::{Time, acl, xattr_alias};
use rustix::fs::{
    XattrFlags, flistxattr, fremovexattr, fsetxattr, lgetxattr, llistxattr, removexattr, setxattr,
};
use rustix::io::Errno;

/// Attribute names and values, sorted by name.
pub(crate) type Xattrs = Vec<(Bytes, Bytes)>;

/// Maximum total size of one file's attribute names on Linux.
const NAMES_BYTES_MAX: usize = 64 << 10;

/// Selects the extended attributes that are removed from an existing copy if its original lacks them. The
/// copy keeps all others, such as ratings that users added.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum MirroredXattrs {
    /// Only ACLs, because the original is on a disk that may not store the other attributes.
    #[default]
    Acls,
    /// ACLs, plus object headers, metadata, tags and checksums.
    Objects,
    /// All extended attributes. Used for rollbacks.
    All,
}

impl MirroredXattrs {
    pub(crate) fn includes(self, name: &[u8]) -> bool {
        match self {
            MirroredXattrs::Acls => acl::is_acl(name),
            MirroredXattrs::Objects => acl::is_acl(name) || xattr_alias::alias_of(name).is_some(),
            MirroredXattrs::All => true,
        }
    }
}

fn is_of_user(name: &[u8]) -> bool {
    name.starts_with(properties::USER.as_bytes()) || xattr_alias::alias_of(name).is_some()
}

/// Returns whether the attribute is never copied into or out of the cluster. This applies to the label that
/// SELinux gives every file, and to the cluster's internal attributes.
pub(crate) fn is_location_specific(name: &[u8]) -> bool {
    matches!(Property::of_xattr(name), Property::Label | Property::Internal)
}

/// Returns whether this user may copy the attribute into the cluster.
pub(crate) fn is_kept(name: &[u8]) -> bool {
    !is_location_specific(name)
        && (is_of_user(name) || acl::is_acl(name) || rustix::process::geteuid().is_root())
}

/// Returns the attributes that exact copies of a file in the cluster keep.
pub(crate) fn of(metadata: &Metadata) -> Xattrs {
    let kept =
        metadata.xattrs.iter().filter(|(name, _)| Property::of_xattr(name).is_copied(Copying::Preserving));
    kept.map(|(name, value)| (name.clone(), acl::current(name, value, metadata.mode))).collect()
}

/// Returns whether a plain copy, which is a new file owned by this user, gets the attribute.
pub(crate) fn is_of_plain_copy(name: &[u8]) -> bool {
    Property::of_xattr(name).is_copied(Copying::Plain) && is_of_user(name)
}

/// Returns the mode for a copy that does not get the ACL in `xattrs`.
pub(crate) fn mode_without_acl(xattrs: &[(Bytes, Bytes)], mode: u32) -> u32 {
    xattrs
        .iter()
        .find(|(name, _)| name == acl::ACCESS)
        .map_or(mode, |(_, value)| acl::mode_without(value, mode))
}

/// Returns the changes needed to give `found` these attributes, or `None` if it already has them.
pub(crate) fn changes(
    found: &Metadata,
    attributes: NewAttributes,
    xattrs: &Xattrs,
    mirrored: MirroredXattrs,
) -> Option<AttributeChanges> {
    let present = of(found);
    let mut staying = present.clone();
    if mirrored == MirroredXattrs::Objects {
        properties::drop_notes(&mut staying);
    }
    staying.retain(|(name, _)| !mirrored.includes(name));
    let is_wanted = |name: &Bytes| staying.iter().chain(xattrs).any(|(wanted, _)| wanted == name);
    let changes = AttributeChanges {
        mode: Some(attributes.mode).filter(|mode| *mode != found.mode),
        uid: Some(attributes.uid).filter(|uid| *uid != found.uid),
        gid: Some(attributes.gid).filter(|gid| *gid != found.gid),
        mtime: attributes.mtime.map(Time).filter(|mtime| *mtime != found.mtime),
        atime: None,
        set_xattrs: xattrs.iter().filter(|xattr| !present.contains(xattr)).cloned().collect(),
        remove_xattrs: present.into_iter().map(|(name, _)| name).filter(|name| !is_wanted(name)).collect(),
    };
    let has_access = changes.mode.or(changes.uid).or(changes.gid).is_none();
    let has_xattrs = changes.set_xattrs.is_empty() && changes.remove_xattrs.is_empty();
    (!has_access || !has_xattrs || changes.mtime.is_some()).then_some(changes)
}

/// Returns the sorted attribute names from a call such as listxattr(2).
fn local_names(list: impl Fn(&mut [u8]) -> Result<usize, Errno>) -> Vec<Bytes> {
    let mut few = [0; 1 << 10];
    let mut many = Vec::<u8>::new();
    let names = match list(&mut few) {
        Ok(length) => &few[..length],
        Err(Errno::RANGE) => {
            many.resize(NAMES_BYTES_MAX, 0);
            let length = list(&mut many).unwrap_or(0);
            &many[..length]
        }
        // The file system has no extended attributes.
        Err(_) => &[],
    };
    let names = names.split(|&byte| byte == 0).filter(|name| !name.is_empty() && !is_location_specific(name));
    let mut names = names.map(Bytes::copy_from_slice).collect::<Vec<_>>();
    names.sort_unstable();
    names
}

/// Reads the attributes that copies of a local file keep, without following links. The second value is false
/// if the file also has other attributes.
pub(crate) fn of_local(path: &Path) -> (Xattrs, bool) {
    let names = local_names(|names| llistxattr(path, names));
    let mut kept = Xattrs::new();
    let mut bytes = 0;
    let mut value = Vec::<u8>::new();
    // ACLs sort before user attributes, so they get priority within the size limit.
    for name in names.iter().filter(|name| is_kept(name)) {
        value.resize(XATTR_BYTES_MAX, 0);
        let length = lgetxattr(path, &name[..], &mut value).ok();
        if let Some(length) = length.filter(|length| bytes + name.len() + length <= XATTR_BYTES_MAX) {
            bytes += name.len() + length;
            kept.push((xattr_alias::stored_name(name), Bytes::copy_from_slice(&value[..length])));
        }
    }
    let has_all = kept.len() == names.len();
    if kept.iter().any(|(name, _)| name == properties::RECORD || name == properties::NOTED) {
        let file = path.symlink_metadata().ok().filter(|found| !found.is_dir());
        let mtime = file.and_then(|file| file.modified().ok()).map(file_time);
        xattr_alias::settle(&mut kept, mtime);
    }
    kept.sort_unstable();
    (kept, has_all)
}

/// Wraps the attributes for creating a new file in the cluster.
pub(crate) fn more(xattrs: &Xattrs) -> MoreAttributes {
    MoreAttributes { xattrs: xattrs.clone(), ..MoreAttributes::default() }
}

/// Sets the attributes on a local file or directory, and keeps or removes its other attributes according to
/// [`MirroredXattrs::Objects`]. Returns the attributes that could not be set. `mtime` is given only for a file.
pub(crate) fn give(file: &File, xattrs: &Xattrs, mtime: Option<Time>) -> Xattrs {
    let mut refused = Xattrs::new();
    for shown in local_names(|names| flistxattr(file, names)) {
        let name = xattr_alias::stored_name(&shown);
        let is_surplus =
            MirroredXattrs::Objects.includes(&name) && xattrs.iter().all(|(wanted, _)| *wanted != name);
        if is_surplus && fremovexattr(file, &shown[..]).is_err() {
            refused.push((name, Bytes::new()));
        }
    }
    // Set ACLs last, because they may revoke the permission needed to set the other attributes.
    let (acls, others): (Vec<_>, Vec<_>) = xattrs.iter().partition(|(name, _)| acl::is_acl(name));
    for (name, value) in others.into_iter().chain(acls).filter(|(name, _)| !is_location_specific(name)) {
        let shown = xattr_alias::alias_of(name).unwrap_or(name);
        if fsetxattr(file, shown, &xattr_alias::shown_value(name, value, mtime), XattrFlags::empty()).is_err()
        {
            refused.push((name.clone(), value.clone()));
        }
    }
    refused
}

/// Like [`give`], but for a new pipe, socket or device.
pub(crate) fn give_to_special(path: &Path, mut xattrs: Xattrs) -> Xattrs {
    // Remove any inherited ACL. Usually there is none, so errors are ignored.
    let _ = removexattr(path, acl::ACCESS);
    xattrs.retain(|(name, value)| {
        !is_location_specific(name) && setxattr(path, &name[..], value, XattrFlags::empty()).is_err()
    });
    xattrs
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn xattrs_round_trip_through_a_local_file() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("f");
        let file = File::create(&path).unwrap();
        fsetxattr(&file, "user.old", b"1", XattrFlags::empty()).unwrap();
        let mut wanted = vec![("user.a".into(), "b\0c".into()), ("user.empty".into(), Bytes::new())];
        assert!(give(&file, &wanted, None).is_empty());
        assert_eq!(more(&wanted).xattrs.len(), 2);
        wanted.push(("user.old".into(), "1".into()));
        assert_eq!(of_local(&path), (wanted, true));
    }

    #[test]
    fn location_specific_xattrs_are_not_copied() {
        for (name, kept) in [
            (&b"user.a"[..], true),
            (b"system.posix_acl_access", true),
            (b"security.selinux", false),
            (b"eggs.removal_began", false),
        ] {
            assert_eq!(is_kept(name), kept, "{}", name.escape_ascii());
        }
    }
}
