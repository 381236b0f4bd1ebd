//! POSIX access control lists, and the permissions of a new inode (ADR 0060).
//!
//! An ACL is an extended attribute in the Linux format, which shards do not interpret. A `chmod` therefore
//! leaves the stored bytes unchanged, and a reader takes the entries for owner, mask and others from the mode
//! ([`current`]).

use bytes::{BufMut as _, Bytes};

use crate::InodeType;

/// Name of the extended attribute that holds an inode's access ACL.
pub const ACCESS: &[u8] = b"system.posix_acl_access";
/// Name of the extended attribute that holds a directory's default ACL, which new entries inherit.
pub const DEFAULT: &[u8] = b"system.posix_acl_default";
/// The set-group-ID mode bit. New entries in a directory with this bit get the directory's group, and new
/// subdirectories get the bit too.
pub const SETGID: u32 = 0o2000;

const VERSION: u32 = 2;
const OWNER: u16 = 0x01;
const NAMED_USER: u16 = 0x02;
const GROUP: u16 = 0x04;
const NAMED_GROUP: u16 = 0x08;
const MASK: u16 = 0x10;
const OTHERS: u16 = 0x20;

/// Returns whether the extended attribute with this name is an ACL.
pub fn is_acl(name: &[u8]) -> bool {
    name == ACCESS || name == DEFAULT
}

/// A valid ACL. Stored as a 32-bit version followed by the entries, ordered by tag. All numbers are
/// little-endian.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PosixAcl(Vec<AclEntry>);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct AclEntry {
    tag: u16,
    /// Read, write and execute, as in a mode.
    rights: u16,
    /// The named user or group.
    id: u32,
}

impl PosixAcl {
    /// Parses an ACL. Returns `None` if the bytes are not a valid ACL.
    pub fn parse(value: &[u8]) -> Option<PosixAcl> {
        let (entries, rest) = value.strip_prefix(&VERSION.to_le_bytes())?.as_chunks::<8>();
        let entry = |bytes: &[u8; 8]| {
            let word = u64::from_le_bytes(*bytes);
            AclEntry { tag: word as u16, rights: (word >> 16) as u16, id: (word >> 32) as u32 }
        };
        Some(PosixAcl(entries.iter().map(entry).collect())).filter(|acl| rest.is_empty() && acl.is_valid())
    }

    fn is_valid(&self) -> bool {
        let tags = self.0.iter().map(|entry| entry.tag);
        let unnamed: Vec<u16> = tags.clone().filter(|tag| ![NAMED_USER, NAMED_GROUP].contains(tag)).collect();
        let required: &[u16] =
            if self.is_extended() { &[OWNER, GROUP, MASK, OTHERS] } else { &[OWNER, GROUP, OTHERS] };
        unnamed == required && tags.is_sorted() && self.0.iter().all(|entry| entry.rights <= 0o7)
    }

    /// Returns whether the ACL expresses more than a mode can. An access ACL is only stored if it does.
    pub fn is_extended(&self) -> bool {
        self.0.len() > 3
    }

    /// Returns the position of the mode bits that correspond to the entry with this tag, if any do.
    fn shift_in_mode(&self, tag: u16) -> Option<u32> {
        match tag {
            OWNER => Some(6),
            MASK => Some(3),
            GROUP if !self.is_extended() => Some(3),
            OTHERS => Some(0),
            _ => None,
        }
    }

    /// Returns `mode` with its nine permission bits replaced by the bits that this ACL implies.
    pub fn applied_to(&self, mode: u32) -> u32 {
        let bits = |entry: &AclEntry| Some(u32::from(entry.rights) << self.shift_in_mode(entry.tag)?);
        self.0.iter().filter_map(bits).fold(mode & !0o777, |mode, bits| mode | bits)
    }

    /// Encodes the attribute value that the ACL has after a `chmod` to `mode`.
    fn encode_with(&self, mode: u32) -> Bytes {
        let mut value = VERSION.to_le_bytes().to_vec();
        for entry in &self.0 {
            let of_mode = self.shift_in_mode(entry.tag).map(|shift| (mode >> shift) as u16 & 0o7);
            value.put_u16_le(entry.tag);
            value.put_u16_le(of_mode.unwrap_or(entry.rights));
            value.put_u32_le(entry.id);
        }
        value.into()
    }
}

/// The attributes that determine who may access an inode.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InodePermissions {
    pub mode: u32,
    pub uid: u32,
    pub gid: u32,
    pub acl: Option<PosixAcl>,
}

impl InodePermissions {
    /// Returns whether a user with these groups has `right`, which is the read, write or execute bit of a
    /// mode (POSIX.1e, 23.1.5).
    pub fn allows(&self, uid: u32, groups: &[u32], right: u32) -> bool {
        if uid == self.uid {
            return self.mode >> 6 & right != 0;
        }
        let plain = [AclEntry { tag: GROUP, rights: 0o7, id: 0 }];
        let entries = self.acl.as_ref().filter(|acl| acl.is_extended()).map_or(&plain[..], |acl| &acl.0);
        let named =
            entries.iter().find(|entry| entry.tag == NAMED_USER && entry.id == uid).map(|entry| entry.rights);
        let is_member = |entry: &&AclEntry| match entry.tag {
            GROUP => groups.contains(&self.gid),
            tag => tag == NAMED_GROUP && groups.contains(&entry.id),
        };
        let of_groups =
            entries.iter().filter(is_member).map(|entry| entry.rights).reduce(|all, one| all | one);
        named.or(of_groups).map_or(self.mode, |rights| u32::from(rights) & self.mode >> 3) & right != 0
    }
}

/// Returns the effective value of a stored extended attribute on an inode with this mode. The value differs
/// from `stored` only for an access ACL.
pub fn current(name: &[u8], stored: &Bytes, mode: u32) -> Bytes {
    let acl = if name == ACCESS { PosixAcl::parse(stored) } else { None };
    acl.map_or_else(|| stored.clone(), |acl| acl.encode_with(mode))
}

/// Returns the access ACL `stored` without the users and groups that the current default ACL, `today`, no
/// longer names. Entries that deny a right are kept.
pub fn without_revoked(stored: &[u8], mode: u32, today: Option<&[u8]>) -> Option<Bytes> {
    let today = today.and_then(PosixAcl::parse).map(|acl| acl.0).unwrap_or_default();
    let of_unnamed = (mode >> 3 | mode) as u16 & 0o5;
    let mut acl = PosixAcl::parse(stored)?;
    acl.0.retain(|entry| {
        let is_grant = [NAMED_USER, NAMED_GROUP].contains(&entry.tag) && of_unnamed & !entry.rights == 0;
        !is_grant || today.iter().any(|named| named.tag == entry.tag && named.id == entry.id)
    });
    Some(acl.encode_with(mode))
}

/// Returns the mode for a copy that cannot keep the access ACL `stored`. The mode gives no user a right that
/// the ACL denied.
pub fn mode_without(stored: &[u8], mode: u32) -> u32 {
    let entries = PosixAcl::parse(stored).filter(PosixAcl::is_extended).map(|acl| acl.0).unwrap_or_default();
    let mask = (mode >> 3) & 0o7;
    entries.iter().fold(mode, |narrowed, entry| {
        let denied = 0o7 & !(u32::from(entry.rights) & mask);
        match entry.tag {
            NAMED_USER => narrowed & !(denied << 3) & !denied,
            GROUP => narrowed & !(denied << 3),
            NAMED_GROUP => narrowed & !denied,
            _ => narrowed,
        }
    })
}

/// The directory in which an inode is created.
#[derive(Debug, Clone, Copy)]
pub struct ParentAttributes<'a> {
    pub mode: u32,
    pub gid: u32,
    pub xattrs: &'a [(Bytes, Bytes)],
}

/// The attributes that the creator of an inode requests.
#[derive(Debug, Clone, Copy)]
pub struct Creation {
    pub kind: InodeType,
    /// The mode as passed to open(2) or mkdir(2), before the umask is applied.
    pub mode: u32,
    /// Applies only if the directory has no default ACL.
    pub umask: u32,
    pub gid: u32,
}

/// The permissions that a new inode gets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Permissions {
    pub mode: u32,
    pub gid: u32,
    /// The inode's ACLs, ordered by name.
    pub xattrs: Vec<(Bytes, Bytes)>,
}

/// Computes the mode, group and ACLs of a new inode, as a local Linux file system would.
pub fn of_new(parent: ParentAttributes<'_>, new: Creation) -> Permissions {
    let is_directory = new.kind == InodeType::Directory;
    let gid = if parent.mode & SETGID == 0 { new.gid } else { parent.gid };
    let mode = if is_directory { new.mode | (parent.mode & SETGID) } else { new.mode };
    let mut xattrs = Vec::new();
    if new.kind == InodeType::Symlink {
        return Permissions { mode, gid, xattrs };
    }
    let default = parent.xattrs.iter().find(|(name, _)| name == DEFAULT);
    let Some(acl) = default.and_then(|(_, value)| PosixAcl::parse(value)) else {
        return Permissions { mode: mode & !new.umask, gid, xattrs };
    };
    let mode = mode & acl.applied_to(mode);
    if acl.is_extended() {
        xattrs.push((Bytes::from_static(ACCESS), acl.encode_with(mode)));
    }
    xattrs.extend(default.filter(|_| is_directory).cloned());
    Permissions { mode, gid, xattrs }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn value(entries: &[(u16, u16)]) -> Bytes {
        let entries = entries.iter().flat_map(|&(tag, rights)| [tag, rights, 1003, 0]);
        [2, 0].into_iter().chain(entries).flat_map(u16::to_le_bytes).collect()
    }

    fn shared(owner: u16, mask: u16, others: u16) -> Bytes {
        value(&[(OWNER, owner), (NAMED_USER, 7), (GROUP, 1), (MASK, mask), (OTHERS, others)])
    }

    #[test]
    fn malformed_acls_are_rejected() {
        let whole = shared(7, 7, 0);
        assert!(PosixAcl::parse(&whole).is_some());
        assert!((0..whole.len()).all(|length| PosixAcl::parse(&whole[..length]).is_none()));
        let malformed: [&[(u16, u16)]; 4] = [
            &[(OWNER, 7), (NAMED_USER, 7), (GROUP, 0), (OTHERS, 0)],
            &[(OWNER, 7), (GROUP, 0), (NAMED_USER, 7), (MASK, 7), (OTHERS, 0)],
            &[(OWNER, 8), (GROUP, 0), (OTHERS, 0)],
            &[(OWNER, 7), (3, 0), (GROUP, 0), (MASK, 7), (OTHERS, 0)],
        ];
        for entries in malformed {
            assert_eq!(PosixAcl::parse(&value(entries)), None, "{entries:?}");
        }
    }

    #[test]
    fn the_mode_overrides_a_stored_acl() {
        assert_eq!(current(ACCESS, &shared(7, 7, 7), 0o4640), shared(6, 4, 0));
        assert_eq!(current(DEFAULT, &shared(7, 7, 7), 0o640), shared(7, 7, 7));
    }

    #[test]
    fn a_copy_without_its_acl_gives_no_more_rights() {
        assert_eq!(mode_without(&shared(7, 7, 7), 0o2774), 0o2714);
        let user_denied = value(&[(OWNER, 6), (NAMED_USER, 0), (GROUP, 4), (MASK, 4), (OTHERS, 4)]);
        assert_eq!(mode_without(&user_denied, 0o644), 0o600);
        let group_denied = value(&[(OWNER, 6), (GROUP, 4), (NAMED_GROUP, 0), (MASK, 4), (OTHERS, 4)]);
        assert_eq!(mode_without(&group_denied, 0o644), 0o640);
    }

    #[test]
    fn default_acl_overrides_umask() {
        let xattrs = [(Bytes::from_static(DEFAULT), shared(7, 7, 0))];
        let parent = ParentAttributes { mode: 0o2770, gid: 5, xattrs: &xattrs };
        let file = Creation { kind: InodeType::File, mode: 0o666, umask: 0o022, gid: 9 };
        let access = vec![(Bytes::from_static(ACCESS), shared(6, 6, 0))];
        assert_eq!(of_new(parent, file), Permissions { mode: 0o660, gid: 5, xattrs: access });
        let plain = ParentAttributes { mode: 0o770, xattrs: &[], ..parent };
        assert_eq!(of_new(plain, file), Permissions { mode: 0o644, gid: 9, xattrs: Vec::new() });
    }
}
