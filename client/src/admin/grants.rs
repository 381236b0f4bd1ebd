//! Grants, which give users access rights to directories.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use eggs_proto::limits::{GRANT_PATH_BYTES_MAX, LEVEL_AREAS};
use eggs_proto::names::{ANONYMOUS, GROUP_PREFIX};
use eggs_proto::{InodeId, pb};
use tokio::time::timeout;

use crate::Client;
use crate::admin::users::ClusterRole;
use crate::error::{ClientError, Refusal, Result};
use crate::types::UserRole;

/// Timeout for resolving the path in a revoke, which must work while a shard is down. After the timeout, the
/// revoke uses the paths stored in the registry.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// A user's role in a directory and everything below it.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Grant {
    /// The user's name, or `group:NAME` for a group.
    pub user: String,
    /// The directory that the grant applies to. The grant follows the directory when it is moved.
    pub directory: InodeId,
    /// The directory's path at the time of the most recent grant on it, to any user. Empty if the path is
    /// longer than 1,024 bytes.
    pub path: Vec<u8>,
    pub role: UserRole,
    /// Whether the janitor has marked the whole tree as an access area, and checked it. Until then, the user
    /// is denied access to the parts that the janitor has not reached.
    pub is_ready: bool,
    /// A human-readable description of the files that share contents with files outside the directory, and
    /// that the janitor could not rewrite.
    pub unchecked_files: Option<String>,
    /// Whether S3 gateways serve the objects without listing them. Only a bucket policy creates such a grant,
    /// and only for the user `anonymous`.
    pub is_unlisted: bool,
}

impl Grant {
    /// Returns the group's name if this is a grant to a group.
    pub fn group(&self) -> Option<&str> {
        self.user.strip_prefix(GROUP_PREFIX)
    }
}

/// A right that gives a user more access to a directory than the user's own grant on it
/// ([`Client::wider_right`]).
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum WiderRight {
    InCluster(UserRole),
    /// A grant to the user on an ancestor directory, or a grant to one of the user's groups.
    Granted(Grant),
}

/// Formats the right so that it completes a sentence such as "ann is …".
impl fmt::Display for WiderRight {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            WiderRight::InCluster(role) => write!(f, "{} in the whole cluster", role.name()),
            WiderRight::Granted(grant) => {
                write!(f, "{} in {}", grant.role.name(), eggs_proto::names::mount_text(&grant.path))?;
                grant.group().map_or(Ok(()), |group| write!(f, " through the group {group}"))
            }
        }
    }
}

/// # Administration: grants
impl Client {
    /// Gives a user a role in a directory, or changes that role. Repeating a grant makes the janitor mark the
    /// tree as an access area again. `group:NAME` names a group, in this and all other grant methods. The
    /// cluster must be closed. Requires an admin of the cluster or of the directory.
    pub async fn grant(&self, user: &str, path: impl AsRef<[u8]>, role: UserRole) -> Result<Grant> {
        let directory = self.directory(&path).await?.inode();
        let path = stored_path(path.as_ref());
        self.set_grant(user, directory, path, role.to_wire()).await?;
        let grant = self.direct_grants(user).await?.into_iter().find(|grant| grant.directory == directory);
        grant.ok_or_else(|| ClientError::not_found(format_args!("the grant of {user}")))
    }

    /// Lets unsigned S3 requests read in a directory, on behalf of an admin's access key. The registry looks
    /// up the directory's path.
    pub async fn grant_public_reads(&self, directory: InodeId, is_unlisted: bool) -> Result<()> {
        let set = pb::SetGrant {
            user: ANONYMOUS.to_owned(),
            directory: directory.0,
            role: pb::UserRole::Reader.into(),
            is_unlisted,
            ..Default::default()
        };
        self.shared.ask_registry(set).await.map(drop)
    }

    /// Revokes the grant of unsigned S3 requests on a directory, on behalf of an admin's access key.
    pub async fn revoke_public_access(&self, directory: InodeId) -> Result<()> {
        self.set_grant(ANONYMOUS, directory, Vec::new(), pb::UserRole::None.into()).await
    }

    /// Revokes the grant on the directory that is currently at `path`. This takes effect within seconds, even
    /// for running programs. If that directory has no grant, or a shard does not reply, revokes the [`Grant`]
    /// with this stored path, provided that there is only one.
    pub async fn revoke(&self, user: &str, path: impl AsRef<[u8]>) -> Result<()> {
        let grants = self.direct_grants(user).await?;
        let path = path.as_ref();
        let stored = stored_path(path);
        let what = String::from_utf8_lossy(path);
        let now = match timeout(LOOKUP_TIMEOUT, self.directory(path)).await {
            Ok(found) => found.map(|found| found.inode()),
            Err(_) => Err(ClientError::Unreachable {
                tried: format!("the shards of {what}"),
                after: LOOKUP_TIMEOUT,
            }),
        };
        let former = grants.iter().filter(|grant| !stored.is_empty() && grant.path == stored);
        let former = former.map(|grant| grant.directory).collect::<Vec<_>>();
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

    /// Like [`revoke`](Self::revoke), but identifies the grant by its [`Grant::directory`]. Does not contact
    /// any shard.
    pub async fn revoke_inode(&self, user: &str, directory: InodeId) -> Result<()> {
        let grant = self.grants(Some(user)).await?.into_iter().find(|grant| grant.directory == directory);
        // The path is for the audit log.
        let path = grant.map(|grant| grant.path).unwrap_or_default();
        self.set_grant(user, directory, path, pb::UserRole::None.into()).await
    }

    /// Returns the highest right that a user has in a directory apart from the user's own grant on it, if
    /// that right exceeds `role`. Grants above a directory are not revealed to that directory's admin.
    pub async fn wider_right(
        &self,
        user: &str,
        path: impl AsRef<[u8]>,
        role: Option<UserRole>,
    ) -> Result<Option<WiderRight>> {
        let directory = self.directory(path).await?.inode();
        let stat = self.shared.ask_about(directory, pb::Stat { inode: directory.0, at: 0 }).await?;
        let listed = stat.attributes.unwrap_or_default().areas;
        let mut all = self.shared.ask_registry(pb::ListGrants { user: user.to_owned(), own: false }).await?;
        all.areas.retain(|area| {
            area.number == 0 || area.directory == directory.0 || listed.contains(&area.number)
        });
        let in_cluster = match ClusterRole::from_wire(all.role()) {
            ClusterRole::Everywhere(role) => Some((role, WiderRight::InCluster(role))),
            _ => None,
        };
        let others =
            from_wire(all).into_iter().filter(|grant| grant.user != user || grant.directory != directory);
        let rights = others.map(|grant| (grant.role, WiderRight::Granted(grant))).chain(in_cluster);
        let widest = rights.max_by_key(|(role, _)| rank(*role));
        Ok(widest.filter(|(widest, _)| rank(*widest) > role.map_or(0, rank)).map(|(_, right)| right))
    }

    /// Returns a user's grants, without the grants of the user's groups.
    async fn direct_grants(&self, user: &str) -> Result<Vec<Grant>> {
        let mut grants = self.grants(Some(user)).await?;
        grants.retain(|grant| grant.user == user);
        Ok(grants)
    }

    /// Returns the grants of this client's user and the grants that the user may change, sorted by user and
    /// path. A cluster admin gets all grants.
    pub async fn visible_grants(&self) -> Result<Vec<Grant>> {
        let mut grants = self.own_grants().await?;
        let is_admin = self.login().is_none() || self.role() == Some(UserRole::Admin);
        // Skip a request that the cluster would reject and log.
        if !is_admin && grants.iter().all(|grant| grant.role != UserRole::Admin) {
            return Ok(grants);
        }
        match self.grants(None).await {
            Err(error) if error.refusal() == Some(Refusal::PermissionDenied) => return Ok(grants),
            managed => grants.extend(managed?),
        }
        grants.sort_by(|one, other| {
            (&one.user, &one.path, one.directory).cmp(&(&other.user, &other.path, other.directory))
        });
        grants.dedup_by(|one, other| one.user == other.user && one.directory == other.directory);
        Ok(grants)
    }

    /// Returns the grants of one user and that user's groups, or of all users, sorted by user and path. Only
    /// admins may call this, and directory admins get only the grants in their directories.
    pub async fn grants(&self, user: Option<&str>) -> Result<Vec<Grant>> {
        self.list_grants(pb::ListGrants { user: user.unwrap_or_default().to_owned(), own: false }).await
    }

    /// Returns the grants of this client's user and of the user's groups, sorted by user and path. A
    /// directory may therefore appear more than once.
    pub async fn own_grants(&self) -> Result<Vec<Grant>> {
        self.list_grants(pb::ListGrants { user: String::new(), own: true }).await
    }

    /// Returns all areas (trees with grants), sorted by number. Requires the cluster secret.
    #[doc(hidden)]
    pub async fn areas(&self) -> Result<Vec<pb::Area>> {
        if !self.shared.map().has_level_placeholders {
            return Ok(Vec::new());
        }
        Ok(self.shared.ask_registry(pb::ListAreas {}).await?.areas)
    }

    /// Reports that the janitor has finished marking a tree as an access area, or clearing those marks, as
    /// the area's state `done` requested. Requires the cluster secret.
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
            is_unlisted: false,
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

fn rank(role: UserRole) -> u8 {
    match role {
        UserRole::Reader => 1,
        UserRole::Writer => 2,
        UserRole::Admin => 3,
        UserRole::Unknown => 0,
    }
}

pub(super) fn from_wire(pb::Grants { grants, areas, .. }: pb::Grants) -> Vec<Grant> {
    let areas = areas.into_iter().map(|area| (area.number, area)).collect::<BTreeMap<_, _>>();
    let grant = |pb::UserGrant { user, grant }| {
        let area = areas.get(&grant?.area)?;
        let role = UserRole::from_wire(grant?.role());
        let is_ready = area.state() == pb::AreaState::Marked && area.checked >= area.markings;
        let unchecked_files = area.unchecked.as_ref().map(|files| match files.count {
            1 => files.first.clone(),
            count => format!("{count} files; the first is {}", files.first),
        });
        let directory = InodeId(area.directory);
        let is_unlisted = area.is_unlisted && user == ANONYMOUS;
        Some(Grant {
            user,
            directory,
            path: area.path.to_vec(),
            role,
            is_ready,
            unchecked_files,
            is_unlisted,
        })
    };
    let mut grants = grants.into_iter().filter_map(grant).collect::<Vec<_>>();
    grants.sort_by(|one, other| (&one.user, &one.path).cmp(&(&other.user, &other.path)));
    grants
}

/// Normalizes a path to the form that the registry stores.
pub(super) fn stored_path(path: &[u8]) -> Vec<u8> {
    let names = path.split(|&byte| byte == b'/').filter(|name| !name.is_empty()).collect::<Vec<_>>();
    let path = [&b"/"[..], &names.join(&b'/')].concat();
    if path.len() <= GRANT_PATH_BYTES_MAX { path } else { Vec::new() }
}
