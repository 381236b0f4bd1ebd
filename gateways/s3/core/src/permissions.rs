//! Decides whether an emptied directory has permissions that would be lost if the gateway removed it and made it again.

use bytes::Bytes;
use eggs_proto::acl::{ACCESS, DEFAULT, SETGID};
use eggs_proto::properties::Permissions;

/// Setgid, sticky and writable for all. No usual umask gives these.
const UNUSUAL: u32 = 0o3002;
const GROUP_WRITES: u32 = 0o020;
const GROUP_READS: u32 = 0o050;
const OTHERS_READ: u32 = 0o005;

/// `again` is what the caller would give a new directory in its place.
pub fn would_be_lost(own: &Permissions, parent: &Permissions, again: &Permissions) -> bool {
    let come_back = (own.mode, own.uid, own.gid) == (again.mode, again.uid, again.gid)
        && [ACCESS, DEFAULT].into_iter().all(|name| acl(own, name) == acl(again, name));
    !come_back && adds_to(own, parent)
}

/// Whether a directory is closed or shared in a way that its parent is not. Another owner alone does not count, because most trees
/// that mounts have made have one.
fn adds_to(own: &Permissions, parent: &Permissions) -> bool {
    let is_closed = parent.mode & !own.mode & (GROUP_READS | OTHERS_READ) != 0;
    let is_unusual = own.mode & !parent.mode & UNUSUAL != 0;
    let has_own_group = favours_group(own) && (own.gid != parent.gid || !favours_group(parent));
    let inherited = acl(parent, DEFAULT);
    let has_own_acl =
        acl(own, DEFAULT) != inherited || acl(own, ACCESS).is_some_and(|acl| Some(acl) != inherited);
    is_closed || is_unusual || has_own_group || has_own_acl
}

fn favours_group(&Permissions { mode, uid, gid, .. }: &Permissions) -> bool {
    let only_group_reads = mode & GROUP_READS != 0 && mode & OTHERS_READ != OTHERS_READ;
    // Users with a group of their own usually have the umask 002.
    let team_writes = mode & GROUP_WRITES != 0 && gid != uid;
    mode & SETGID != 0 || only_group_reads || team_writes
}

fn acl<'a>(directory: &'a Permissions, name: &[u8]) -> Option<&'a Bytes> {
    directory.xattrs.iter().find(|(known, _)| known == name).map(|(_, value)| value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_the_parent_does_not_imply_counts() {
        let both = &[ACCESS, DEFAULT][..];
        let access = &both[..1];
        let none = &both[..0];
        let of = |mode, gid, acls: &[&'static [u8]]| {
            let xattrs = acls.iter().map(|&name| (name.into(), "acl".into())).collect();
            Permissions { mode, uid: 7, gid, xattrs }
        };
        let usual = || of(0o755, 0, none);
        for (own, parent, adds) in [
            (of(0o755, 7, none), usual(), false),
            (of(0o775, 7, none), usual(), false),
            (of(0o775, 50, none), usual(), true),
            (of(0o700, 7, none), usual(), true),
            (of(0o700, 7, none), of(0o711, 7, none), true),
            (of(0o700, 7, none), of(0o700, 7, none), false),
            (of(0o750, 7, none), of(0o750, 50, none), true),
            (of(0o1777, 7, none), usual(), true),
            (of(0o2755, 50, none), of(0o2775, 50, none), false),
            (of(0o2775, 51, none), of(0o2775, 50, none), true),
            (of(0o755, 0, access), usual(), true),
            (of(0o755, 0, both), of(0o755, 0, both), false),
            (usual(), of(0o755, 0, both), true),
        ] {
            assert_eq!(would_be_lost(&own, &parent, &Permissions::default()), adds, "{own:?} in {parent:?}");
            assert!(!would_be_lost(&own, &parent, &own));
        }
    }
}
