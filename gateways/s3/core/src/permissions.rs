//! Decides whether an emptied directory has permissions that would be lost if the gateway removed it and made
//! it again.

use bytes::Bytes;
use eggs_proto::acl::{ACCESS, DEFAULT, SETGID};
use eggs_proto::properties::Permissions;

/// The setgid, sticky and world-writable bits. No common umask produces these.
const UNUSUAL: u32 = 0o3002;
const GROUP_ENTERS: u32 = 0o010;
const OTHERS_ENTER: u32 = 0o001;
const GROUP_WRITES: u32 = 0o020;
const GROUP_READS: u32 = 0o050;
const OTHERS_READ: u32 = 0o005;

/// Returns whether recreating the directory would lose permissions. `again` is what the caller would give a
/// new directory in its place.
pub fn would_be_lost(own: &Permissions, parent: &Permissions, again: &Permissions) -> bool {
    let come_back = (own.mode, own.uid, own.gid) == (again.mode, again.uid, again.gid)
        && [ACCESS, DEFAULT].into_iter().all(|name| acl(own, name) == acl(again, name));
    // Compare with the parent's owner. Only the top directory of a user's tree has an owner that differs from
    // its parent's, so the rest of the tree can be removed.
    let has_own_owner = own.uid != parent.uid && own.uid != again.uid;
    let would_open = again.mode & !own.mode & reachable_below(parent) != 0;
    !come_back && (has_own_owner || would_open || adds_to(own, parent))
}

/// Returns the read bits for the classes of users who may traverse a directory.
fn reachable_below(parent: &Permissions) -> u32 {
    let of_group = if parent.mode & GROUP_ENTERS == 0 { 0 } else { GROUP_READS };
    let of_others = if parent.mode & OTHERS_ENTER == 0 { 0 } else { OTHERS_READ };
    of_group | of_others
}

/// Returns whether a directory restricts or shares access in a way that its parent does not.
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
    // Group write permission does not indicate sharing if the group is the user's own, because such users
    // usually have the umask 002.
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
    fn only_permissions_not_inherited_from_the_parent_need_preserving() {
        let both = &[ACCESS, DEFAULT][..];
        let access = &both[..1];
        let none = &both[..0];
        let of = |mode, gid, acls: &[&'static [u8]]| {
            let xattrs = acls.iter().map(|&name| (name.into(), "acl".into())).collect();
            Permissions { mode, uid: 7, gid, xattrs }
        };
        let usual = || of(0o755, 0, none);
        let by = |uid| Permissions { uid, ..usual() };
        let again = by(9);
        for (own, parent, adds) in [
            (by(1002), usual(), true),
            (by(1002), by(1002), false),
            (of(0o711, 7, none), of(0o711, 7, none), true),
            (of(0o710, 7, none), of(0o710, 7, none), true),
            (of(0o750, 7, none), of(0o750, 7, none), false),
            (Permissions { gid: 9, ..by(9) }, usual(), false),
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
            assert_eq!(would_be_lost(&own, &parent, &again), adds, "{own:?} in {parent:?}");
            assert!(!would_be_lost(&own, &parent, &own));
        }
    }
}
