//! The permissions that `put` and plain copies inherit at their destination. `eggs_proto::properties` has the
//! rules.

use std::collections::BTreeMap;

use eggs_client::{Client, Directory, ListOptions, MoreAttributes, NewAttributes, Replace, Result};
use eggs_proto::acl::SETGID;
use eggs_proto::properties::Permissions;
use eggs_proto::{InodeId, InodeType};
use parking_lot::Mutex;

const SETUID: u32 = 0o4000;

/// The attributes with which a copy is created.
pub(crate) struct CopyAttributes {
    pub(crate) attributes: NewAttributes,
    pub(crate) more: MoreAttributes,
}

impl CopyAttributes {
    /// Applies the group and the default ACL that are inherited from a directory.
    pub(crate) fn below(self, client: &Client, directory: &Permissions, kind: InodeType) -> CopyAttributes {
        let NewAttributes { mode, uid, gid, .. } = self.attributes;
        let original = Permissions { mode, uid, gid, xattrs: self.more.xattrs.clone() };
        self.with(&directory.of_copy(original, kind, client.own_attributes(0).gid))
    }

    fn with(mut self, permissions: &Permissions) -> CopyAttributes {
        let &Permissions { mode, uid, gid, .. } = permissions;
        permissions.give_to(&mut self.more.xattrs);
        CopyAttributes { attributes: NewAttributes { mode, uid, gid, ..self.attributes }, ..self }
    }
}

/// Returns the attributes for the copy of a local entry, for a user with the uid and gid `owner`. Clears
/// setuid or setgid if the owner or group changes, so that a program does not run as a different user.
pub(crate) fn owned_by(owner: Option<(u32, u32)>, local: NewAttributes, is_directory: bool) -> NewAttributes {
    let Some((uid, gid)) = owner else { return local };
    let mut mode = local.mode;
    if uid != local.uid && !is_directory {
        mode &= !SETUID;
    }
    if gid != local.gid && !is_directory {
        mode &= !SETGID;
    }
    NewAttributes { mode, uid, gid, ..local }
}

/// Cached permissions of the destination directories that were empty when the copy entered them. Creating an
/// entry in such a directory needs no lookup of an existing one.
#[derive(Default)]
pub(crate) struct EmptyDestinationCache(Mutex<BTreeMap<InodeId, Permissions>>);

impl EmptyDestinationCache {
    pub(crate) async fn enter(&self, client: &Client, directory: InodeId) -> Result<()> {
        let mut listing = client.list_inode(directory, ListOptions { page: 1, ..ListOptions::default() });
        let (found, first) = tokio::join!(client.stat_inode(directory), listing.next());
        // Ignore a listing error, because a user who is granted only a subdirectory may not list this
        // directory.
        if matches!(first, Ok(None)) {
            self.0.lock().insert(directory, found?.permissions());
        }
        Ok(())
    }

    pub(crate) fn leave(&self, directory: InodeId) {
        self.0.lock().remove(&directory);
    }

    /// Applies the permissions that a new entry inherits. As with cp(1), a file that is replaced keeps its
    /// permissions.
    pub(crate) async fn inherit(
        &self,
        client: &Client,
        carried: CopyAttributes,
        kind: InodeType,
        into: &Directory,
        name: &[u8],
        replace: Replace,
    ) -> Result<CopyAttributes> {
        let known = self.0.lock().get(&into.inode()).cloned();
        if let Some(directory) = known {
            return Ok(carried.below(client, &directory, kind));
        }
        let found = into.inherited_from(name, replace).await?;
        Ok(if found.is_directory() {
            carried.below(client, &found.permissions(), kind)
        } else {
            carried.with(&found.permissions().of_replacement())
        })
    }
}
