//! Rights for directories.

use std::collections::BTreeMap;
use std::time::Duration;

use eggs_proto::limits::{GRANT_PATH_BYTES_MAX, LEVEL_AREAS};
use eggs_proto::{InodeId, pb};
use tokio::time::timeout;

use crate::Client;
use crate::error::{ClientError, Refusal, Result};
use crate::types::UserRole;

/// A revoke must work while a shard is down. After this time, it goes by the paths that the registry has stored.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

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

    /// Ends a grant, also for programs that are running, within seconds. It is the grant on the directory that has `path` now. If there is
    /// no such grant, or a shard does not answer, it is the only [`Grant`] with this path.
    pub async fn revoke(&self, user: &str, path: impl AsRef<[u8]>) -> Result<()> {
        let (grants, path) = (self.grants(Some(user)).await?, path.as_ref());
        let (stored, what) = (stored_path(path), String::from_utf8_lossy(path));
        let now = match timeout(LOOKUP_TIMEOUT, self.directory(path)).await {
            Ok(found) => found.map(|found| found.inode()),
            Err(_) => Err(ClientError::Unreachable {
                tried: format!("the shards of {what}"),
                after: LOOKUP_TIMEOUT,
            }),
        };
        let former = grants.iter().filter(|grant| !stored.is_empty() && grant.path == stored);
        let former = Vec::from_iter(former.map(|grant| grant.directory));
        let directory = match (now, &former[..]) {
            (Ok(now), _) if grants.iter().any(|grant| grant.directory == now) => now,
            (now, []) => now?,
            (_, [only]) => *only,
            _ => {
                let why =
                    format!("{user} has {} grants with this path: revoke one by its inode", former.len());
                return Err(ClientError::refused(Refusal::Invalid, why, what));
            }
        };
        self.set_grant(user, directory, stored, pb::UserRole::None.into()).await
    }

    /// As [`revoke`](Self::revoke), for the grant with this [`Grant::directory`]. It asks no shard.
    pub async fn revoke_inode(&self, user: &str, directory: InodeId) -> Result<()> {
        let grant = self.grants(Some(user)).await?.into_iter().find(|grant| grant.directory == directory);
        // The path is for the audit log.
        let path = grant.map(|grant| grant.path).unwrap_or_default();
        self.set_grant(user, directory, path, pb::UserRole::None.into()).await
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
        self.shared
            .ask_registry(pb::FinishArea { number, done: done.into(), ..Default::default() })
            .await
            .map(drop)
    }

    async fn set_grant(&self, user: &str, directory: InodeId, path: Vec<u8>, role: i32) -> Result<()> {
        let set = pb::SetGrant {
            user: user.to_owned(),
            directory: directory.0,
            path: path.into(),
            role,
            ..Default::default()
        };
        self.shared.ask_registry(set).await.map(drop)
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
    let grant = |pb::UserGrant { user, grant, .. }| {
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
