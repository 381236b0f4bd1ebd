//! The extended attributes that copies keep.

use std::fs::File;
use std::path::Path;

use bytes::Bytes;
use eggs_client::{Metadata, MoreAttributes};
use eggs_proto::limits::XATTR_BYTES_MAX;
use rustix::fs::{XattrFlags, fsetxattr, lgetxattr, llistxattr};
use rustix::io::Errno;

/// Names and values, in the order of the names.
pub(crate) type Xattrs = Vec<(Bytes, Bytes)>;

/// The most bytes that the names of one file have together in Linux.
const NAMES_BYTES_MAX: usize = 64 << 10;

pub(crate) fn is_of_user(name: &[u8]) -> bool {
    name.starts_with(b"user.")
}

/// Whether the attribute belongs to a location, not to a file: the label that SELinux gives every file, and the cluster's
/// notes about directories (`eggs.…`).
fn is_of_location(name: &[u8]) -> bool {
    name == b"security.selinux" || name.starts_with(b"eggs.")
}

/// Whether this user may read and set the attribute.
fn is_kept(name: &[u8]) -> bool {
    let may_set = is_of_user(name) || name.starts_with(b"system.posix_acl_");
    !is_of_location(name) && (may_set || rustix::process::geteuid().is_root())
}

/// The attributes that copies of a file in the cluster keep.
pub(crate) fn of(metadata: &Metadata) -> Xattrs {
    metadata.xattrs.iter().filter(|(name, _)| is_kept(name)).cloned().collect()
}

/// The attributes that copies of a local file keep; links are not followed. The second value is false if the file has
/// others, too.
pub(crate) fn of_local(path: &Path) -> (Xattrs, bool) {
    let (mut few, mut many) = ([0; 1 << 10], Vec::<u8>::new());
    let names = match llistxattr(path, &mut few) {
        Ok(length) => &few[..length],
        Err(Errno::RANGE) => {
            many.resize(NAMES_BYTES_MAX, 0);
            let length = llistxattr(path, &mut many).unwrap_or(0);
            &many[..length]
        }
        // The file system has no extended attributes.
        Err(_) => &[],
    };
    let names = names.split(|&byte| byte == 0).filter(|name| !name.is_empty() && !is_of_location(name));
    let (mut kept, mut bytes, mut all) = (Xattrs::new(), 0, true);
    let mut value = Vec::<u8>::new();
    for name in names {
        value.resize(XATTR_BYTES_MAX, 0);
        let length = if is_kept(name) { lgetxattr(path, name, &mut value).ok() } else { None };
        match length.filter(|length| bytes + name.len() + length <= XATTR_BYTES_MAX) {
            Some(length) => {
                bytes += name.len() + length;
                kept.push((Bytes::copy_from_slice(name), Bytes::copy_from_slice(&value[..length])));
            }
            None => all = false,
        }
    }
    kept.sort_unstable();
    (kept, all)
}

/// For a new file in the cluster.
pub(crate) fn more(xattrs: &Xattrs) -> MoreAttributes {
    MoreAttributes { xattrs: xattrs.clone(), ..MoreAttributes::default() }
}

/// Sets them on a local file. Returns false if not all can be set here. The file keeps its other attributes: trees that
/// an earlier version stored have none in the cluster, while their local files may have tags and ratings.
pub(crate) fn give(file: &File, xattrs: &Xattrs) -> bool {
    let mut all = true;
    for (name, value) in xattrs {
        all &= fsetxattr(file, &name[..], value, XattrFlags::empty()).is_ok();
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attributes_go_there_and_back() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("f");
        let file = File::create(&path).unwrap();
        fsetxattr(&file, "user.old", b"1", XattrFlags::empty()).unwrap();
        let mut wanted = vec![("user.a".into(), "b\0c".into()), ("user.empty".into(), Bytes::new())];
        assert!(give(&file, &wanted));
        assert_eq!(more(&wanted).xattrs.len(), 2);
        wanted.push(("user.old".into(), "1".into()));
        assert_eq!(of_local(&path), (wanted, true));
    }

    #[test]
    fn what_is_of_a_location_stays_there() {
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
