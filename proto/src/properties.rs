//! Lists every property of a file, what it belongs to, and whether a new name, a new version or a copy gets
//! it (ADR 0059).
//!
//! Shards call [`Permissions::of_replacement`] and [`drop_notes`] in `apply`, so changing their results
//! requires a new feature level.

use std::collections::BTreeSet;

use bytes::Bytes;

use crate::acl::{self, Creation, ParentAttributes};
use crate::{InodeType, Time};

/// The extended attribute with the ETag, checksums and headers of an object.
pub const RECORD: &str = "eggs.s3";
/// The extended attribute with an object's tags. It is separate so that tags can be changed without a read.
pub const TAGS: &str = "eggs.s3.tags";
/// The extended attribute that records which `user.*` attributes came from `x-amz-meta-*` headers. See
/// [`noted`].
pub const NOTED: &str = "eggs.s3.noted";
/// The extended attribute that identifies the bucket object from which a file was imported.
pub const SOURCE_ETAG: &str = "user.eggsfs.etag";
pub const CAPABILITIES: &str = "security.capability";
/// Prefix of the attributes that S3 shows as `x-amz-meta-*`.
pub const USER: &str = "user.";
/// The umask of a writer that has none of its own.
pub const USUAL_UMASK: u32 = 0o022;

/// Suffix of the JSON of a [`RECORD`] whose object has no S3 metadata attributes (notes) beyond those listed
/// in [`NOTED`]. Storing an empty `NOTED` instead would take more bytes.
const END_OF_NEWER_RECORD: &[u8] = br#","v":1}"#;
/// The names under which clients commonly store times and checksums of the contents. Used for objects written
/// by 0.3.0, which lack [`NOTED`].
const USUAL_NOTES: [&str; 8] =
    ["mtime", "file-mtime", "md5chksum", "md5", "sha256", "crc32", "s3cmd-attrs", "mc-attrs"];
const FINGERPRINT_DIGITS: usize = 16;
/// The setuid and setgid bits.
const SETID: u32 = 0o6000;
/// The clock of the host that sets a modification time may be this much ahead.
const CLOCK_AHEAD_NS: u64 = 1_000_000_000;

/// Names and values of extended attributes.
pub type Xattrs = Vec<(Bytes, Bytes)>;

/// A property that a file has besides its contents.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Property {
    /// User and group.
    Owner,
    Mode,
    /// An access ACL or a default ACL.
    Acl,
    /// The SELinux label.
    Label,
    /// An extended attribute that a user or a program has set.
    Xattr,
    Tags,
    /// The times of modification and access.
    Times,
    /// ETag, checksums, headers and metadata from S3.
    Note,
    /// File capabilities. Mounts remove them when the kernel would: on a write, but not when a mapped page is
    /// written back.
    Capabilities,
    /// An attribute that EggsFS keeps for itself.
    Internal,
}

/// The thing that a property belongs to, which determines how long the property lasts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PropertyScope {
    /// The property is kept when an upload replaces the file.
    Name,
    /// The property is kept when a program changes the file in a mount. An upload brings its own.
    File,
    /// The property describes the current contents, and is dropped with them.
    Version,
    /// No upload or copy gets the property.
    Inode,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Copying {
    /// The copy is a new file of the caller.
    Plain,
    /// The copy preserves properties, as in `cp -p`, `sync`, a rollback, an import and an export.
    Preserving,
}

impl Property {
    /// Classifies an extended attribute by its name. The name of a `user.*` attribute does not show whether
    /// it is S3 metadata (a note), which [`drop_notes`] determines instead.
    pub fn of_xattr(name: &[u8]) -> Property {
        match std::str::from_utf8(name) {
            Ok(RECORD | NOTED | SOURCE_ETAG) => Property::Note,
            Ok(TAGS) => Property::Tags,
            Ok(CAPABILITIES) => Property::Capabilities,
            Ok("security.selinux") => Property::Label,
            _ if acl::is_acl(name) => Property::Acl,
            _ if name.starts_with(b"eggs.") => Property::Internal,
            _ => Property::Xattr,
        }
    }

    pub fn scope(self) -> PropertyScope {
        match self {
            Property::Owner | Property::Mode | Property::Acl | Property::Label => PropertyScope::Name,
            Property::Xattr | Property::Tags => PropertyScope::File,
            Property::Times | Property::Note | Property::Capabilities => PropertyScope::Version,
            Property::Internal => PropertyScope::Inode,
        }
    }

    /// Returns whether a copy with the same contents gets this property.
    pub fn is_copied(self, copying: Copying) -> bool {
        match self {
            Property::Mode | Property::Xattr | Property::Tags | Property::Note => true,
            Property::Owner | Property::Acl | Property::Times | Property::Capabilities => {
                copying == Copying::Preserving
            }
            // A host's SELinux policy assigns labels by path.
            Property::Label | Property::Internal => false,
        }
    }
}

/// The mode, owner and extended attributes of an inode. Only the attributes with [`PropertyScope::Name`] are
/// relevant.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Permissions {
    pub mode: u32,
    pub uid: u32,
    pub gid: u32,
    pub xattrs: Xattrs,
}

impl Permissions {
    /// Returns the permissions for an upload that replaces this file. The setuid and setgid bits are cleared,
    /// as on a write, because the uploader's program must not run with the owner's rights.
    #[must_use]
    pub fn of_replacement(mut self) -> Permissions {
        self.xattrs.retain(|(name, _)| belongs_to_name(name));
        Permissions { mode: self.mode & !SETID, ..self }
    }

    /// Returns the permissions for a new name in this directory.
    #[must_use]
    pub fn of_new(&self, uid: u32, new: Creation) -> Permissions {
        let parent = ParentAttributes { mode: self.mode, gid: self.gid, xattrs: &self.xattrs };
        let acl::Permissions { mode, gid, xattrs } = acl::of_new(parent, new);
        Permissions { mode, uid, gid, xattrs }
    }

    /// Returns the permissions for a copy that `put` or a plain `cp` makes below this directory. The
    /// original's explicit choices are kept: its ACLs, and its group if that differs from the copying user's
    /// group.
    #[must_use]
    pub fn of_copy(&self, mut original: Permissions, kind: InodeType, own_gid: u32) -> Permissions {
        original.xattrs.retain(|(name, _)| belongs_to_name(name));
        let mut copy =
            self.of_new(original.uid, Creation { kind, mode: original.mode, umask: 0, gid: original.gid });
        if !original.xattrs.is_empty() {
            copy.mode |= original.mode;
            copy.xattrs = original.xattrs;
        }
        if original.gid != own_gid {
            copy.gid = original.gid;
        }
        // A program must not run with the rights of another group.
        if copy.gid != original.gid && kind != InodeType::Directory {
            copy.mode &= !acl::SETGID;
        }
        copy
    }

    /// Replaces the attributes in `xattrs` that belong to the name with these permissions' extended
    /// attributes.
    pub fn give_to(&self, xattrs: &mut Xattrs) {
        xattrs.retain(|(name, _)| !belongs_to_name(name));
        xattrs.extend(self.xattrs.iter().cloned());
    }
}

impl Creation {
    /// Returns the creation parameters for a writer outside a mount. An explicitly chosen mode is not subject
    /// to the umask.
    pub fn asked(kind: InodeType, chosen: Option<u32>, umask: u32, gid: u32) -> Creation {
        let widest = if kind == InodeType::File { 0o666 } else { 0o777 };
        Creation {
            kind,
            mode: chosen.unwrap_or(widest),
            umask: if chosen.is_some() { 0 } else { umask },
            gid,
        }
    }
}

/// Returns the time that a modification time contributes to a file's age, for `Last-Modified` and for expiry.
/// `touch` resets the age, and so does copying an object onto itself. A time in the future is ignored,
/// because later contents could not get a later time.
pub fn touched_at(mtime: Time, changed_at: Time) -> Time {
    let mtime = Time(mtime.0.cast_signed().max(0).cast_unsigned());
    let is_future = mtime.0 > changed_at.0.saturating_add(CLOCK_AHEAD_NS);
    if is_future { Time::ZERO } else { mtime.min(changed_at) }
}

fn belongs_to_name(xattr: &[u8]) -> bool {
    Property::of_xattr(xattr).scope() == PropertyScope::Name
}

/// Returns the attribute that marks the `user.*` attributes in `metadata` as S3 metadata (notes), if there
/// are any. It contains a fingerprint of each name and value, so an attribute whose value a user changes
/// stops being a note.
pub fn noted(metadata: &[(Bytes, Bytes)]) -> Option<(Bytes, Bytes)> {
    let notes = metadata.iter().filter(|(name, _)| name.starts_with(USER.as_bytes()));
    let fingerprints = notes.map(fingerprint).collect::<BTreeSet<_>>();
    (!fingerprints.is_empty()).then(|| (NOTED.into(), String::from_iter(fingerprints).into()))
}

fn fingerprint((name, value): &(Bytes, Bytes)) -> String {
    let hash = blake3::Hasher::new().update(name).update(b"\0").update(value).finalize();
    hash.to_hex()[..FINGERPRINT_DIGITS].to_owned()
}

/// Removes the S3 metadata attributes (notes), which describe contents that the file no longer has.
pub fn drop_notes(xattrs: &mut Xattrs) {
    take_notes(xattrs);
}

/// Removes the S3 metadata attributes (notes) like [`drop_notes`], and returns them.
pub fn take_notes(xattrs: &mut Xattrs) -> Xattrs {
    let value_of =
        |wanted: &str| xattrs.iter().find(|(name, _)| name == wanted).map(|(_, value)| value.clone());
    let is_older_object = value_of(RECORD).is_some_and(|record| !record.ends_with(END_OF_NEWER_RECORD));
    let noted = value_of(NOTED).unwrap_or_default();
    let fingerprints = noted.chunks(FINGERPRINT_DIGITS).collect::<BTreeSet<_>>();
    let is_note = |xattr: &(Bytes, Bytes)| match xattr.0.strip_prefix(USER.as_bytes()) {
        _ if Property::of_xattr(&xattr.0) == Property::Note => true,
        Some(name) if is_older_object && USUAL_NOTES.iter().any(|usual| usual.as_bytes() == name) => true,
        Some(_) => !noted.is_empty() && fingerprints.contains(fingerprint(xattr).as_bytes()),
        None => false,
    };
    xattrs.extract_if(.., |xattr| is_note(xattr)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn xattrs(names: &[&'static str]) -> Xattrs {
        names.iter().map(|&name| (name.into(), "1".into())).collect()
    }

    #[test]
    fn new_contents_drop_s3_metadata_and_keep_other_xattrs() {
        let own = xattrs(&["user.own", "user.mtime", "user.changed", "trusted.a", TAGS]);
        let mut all = [xattrs(&[SOURCE_ETAG, "user.iv"]), own.clone()].concat();
        all.push((RECORD.into(), r#"{"etag":"0","v":1}"#.into()));
        all.extend(noted(&[("user.iv".into(), "1".into()), ("user.changed".into(), "0".into())]));
        drop_notes(&mut all);
        assert_eq!(all, own);
        drop_notes(&mut all);
        assert_eq!(all, own, "a file that is no object has no notes");
    }

    #[test]
    fn new_contents_drop_well_known_s3_client_xattrs_of_object_from_0_3_0() {
        let mut all = xattrs(&[RECORD, "user.mtime", "user.md5chksum", "user.s3cmd-attrs", "user.own"]);
        drop_notes(&mut all);
        assert_eq!(all, xattrs(&["user.own"]));
        let mut newer =
            vec![(RECORD.into(), r#"{"etag":"0","v":1}"#.into()), ("user.md5".into(), "1".into())];
        drop_notes(&mut newer);
        assert_eq!(newer, xattrs(&["user.md5"]));
    }

    #[test]
    fn copy_takes_setgid_directory_group_unless_group_was_chosen() {
        let of = |mode, gid| Permissions { mode, gid, ..Permissions::default() };
        let team = of(0o2770, 50);
        assert_eq!(team.of_copy(of(0o2755, 7), InodeType::File, 7), of(0o755, 50));
        assert_eq!(team.of_copy(of(0o2755, 8), InodeType::File, 7), of(0o2755, 8));
        assert_eq!(team.of_copy(of(0o700, 7), InodeType::Directory, 7), of(0o2700, 50));
        assert_eq!(of(0o755, 50).of_copy(of(0o666, 7), InodeType::File, 7), of(0o666, 7));
    }

    #[test]
    fn replacing_file_keeps_owner_mode_and_acl_but_not_setid_bits() {
        let kept = xattrs(&["security.selinux", "system.posix_acl_access"]);
        let all = [xattrs(&[RECORD, TAGS, CAPABILITIES, "eggs.links", "user.own"]), kept.clone()].concat();
        let old = Permissions { mode: 0o6750, uid: 1, gid: 2, xattrs: all };
        assert_eq!(old.of_replacement(), Permissions { mode: 0o750, uid: 1, gid: 2, xattrs: kept });
    }
}
