//! Rights for directories.

use std::collections::BTreeMap;

use eggs_proto::limits::{GRANT_PATH_BYTES_MAX, LEVEL_AREAS};
use eggs_proto::{InodeId, pb};

use crate::Client;
use crate::error::{ClientError, Result, if_found};
use crate::types::UserRole;

/// A user's role in a directory and everything below it.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Grant {
    pub user: String,
    /// The grant stays with the directory when that is moved.
    pub directory: InodeId,
    /// The path that the directory had when it was last granted to anybody. Empty if it has more than 1,024 bytes.
    pub path: Vec<u8>,
    pub role: UserRole,
    /// The janitor has marked the whole tree. Until then, the user is refused what it has not reached.
    pub is_ready: bool,
}

/// # Administration: grants
impl Client {
    /// Gives a user a role in a directory, or changes that role. The same grant again has the tree marked again. Only admins of a closed cluster may do this.
    pub async fn grant(&self, user: &str, path: impl AsRef<[u8]>, role: UserRole) -> Result<Grant> {
        let (directory, path) = (self.directory(&path).await?.inode(), stored_path(path.as_ref()));
        self.set_grant(user, directory, path, role.to_wire()).await?;
        let grant = self.grants(Some(user)).await?.into_iter().find(|grant| grant.directory == directory);
        grant.ok_or_else(|| ClientError::not_found(format_args!("the grant of {user}")))
    }

    /// Ends a grant, also for programs that are running, within seconds. If the directory is gone or was moved, `path` can be that of the
    /// [`Grant`].
    pub async fn revoke(&self, user: &str, path: impl AsRef<[u8]>) -> Result<()> {
        let (grants, path) = (self.grants(Some(user)).await?, path.as_ref());
        let (now, stored) =
            (if_found(self.directory(path).await)?.map(|found| found.inode()), stored_path(path));
        let grant = grants.iter().find(|grant| Some(grant.directory) == now);
        let grant = grant.or_else(|| grants.iter().find(|grant| !stored.is_empty() && grant.path == stored));
        let directory = grant.map(|grant| grant.directory).or(now);
        let directory = directory.ok_or_else(|| ClientError::not_found(String::from_utf8_lossy(path)))?;
        self.set_grant(user, directory, stored, pb::UserRole::None.into()).await
    }

    /// The grants of one user or of all, by user and path. Only admins may ask.
    pub async fn grants(&self, user: Option<&str>) -> Result<Vec<Grant>> {
        self.list_grants(pb::ListGrants { user: user.unwrap_or_default().to_owned(), own: false }).await
    }

    /// The grants of this client's user, by path.
    pub async fn own_grants(&self) -> Result<Vec<Grant>> {
        self.list_grants(pb::ListGrants { user: String::new(), own: true }).await
    }

    /// All areas, by number. Needs the cluster secret.
    #[doc(hidden)]
    pub async fn areas(&self) -> Result<Vec<pb::Area>> {
        if !self.shared.map().has_level_placeholders {
            return Ok(Vec::new());
        }
        Ok(self.shared.ask_registry(pb::ListAreas {}).await?.areas)
    }

    /// Reports that an area is marked or cleared, as `done` has asked for. Needs the cluster secret.
    #[doc(hidden)]
    pub async fn finish_area(&self, number: u64, done: pb::AreaState) -> Result<()> {
        self.shared.ask_registry(pb::FinishArea { number, done: done.into() }).await.map(drop)
    }

    async fn set_grant(&self, user: &str, directory: InodeId, path: Vec<u8>, role: i32) -> Result<()> {
        let set = pb::SetGrant { user: user.to_owned(), directory: directory.0, path: path.into(), role };
        self.shared.ask_new_of_registry(set, "granting").await.map(drop)
    }

    async fn list_grants(&self, list: pb::ListGrants) -> Result<Vec<Grant>> {
        if !self.shared.map().has_level_placeholders && self.cluster_map().await?.level < LEVEL_AREAS {
            return Ok(Vec::new());
        }
        self.shared.ask_registry(list).await.map(from_wire)
    }
}

pub(super) fn from_wire(pb::Grants { grants, areas }: pb::Grants) -> Vec<Grant> {
    let areas = BTreeMap::from_iter(areas.into_iter().map(|area| (area.number, area)));
    let grant = |pb::UserGrant { user, grant }| {
        let (area, role) = (areas.get(&grant?.area)?, UserRole::from_wire(grant?.role()));
        let is_ready = area.state() == pb::AreaState::Marked;
        Some(Grant { user, directory: InodeId(area.directory), path: area.path.to_vec(), role, is_ready })
    };
    let mut grants = Vec::from_iter(grants.into_iter().filter_map(grant));
    grants.sort_by(|one, other| (&one.user, &one.path).cmp(&(&other.user, &other.path)));
    grants
}

/// A path as the registry keeps it.
pub(super) fn stored_path(path: &[u8]) -> Vec<u8> {
    let names = Vec::from_iter(path.split(|&byte| byte == b'/').filter(|name| !name.is_empty()));
    let path = [&b"/"[..], &names.join(&b'/')].concat();
    if path.len() <= GRANT_PATH_BYTES_MAX { path } else { Vec::new() }
}
