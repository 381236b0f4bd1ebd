//! User groups, which receive grants under the name `group:NAME`.

use eggs_proto::limits::LEVEL_0_4_0;
use eggs_proto::pb;

use crate::Client;
use crate::error::Result;

/// A group of users who share the group's grants ([`Client::user_groups`]). User groups are unrelated to the
/// gids of files.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct UserGroup {
    pub name: String,
    /// The members, sorted by name.
    pub members: Vec<String>,
}

/// # Administration: groups
impl Client {
    /// Returns all groups, sorted by name. Like all group methods, requires a cluster admin.
    pub async fn user_groups(&self) -> Result<Vec<UserGroup>> {
        if !self.shared.map().has_level_0_4_0 && self.cluster_map().await?.level < LEVEL_0_4_0 {
            return Ok(Vec::new());
        }
        let groups = self.shared.ask_registry(pb::ListUserGroups {}).await?.groups;
        Ok(groups.into_iter().map(|group| UserGroup { name: group.name, members: group.members }).collect())
    }

    /// Adds users to a group, atomically. Creates the group if it does not exist, even if `users` is empty.
    pub async fn add_to_group(&self, group: &str, users: &[&str]) -> Result<()> {
        self.change_group(group, pb::ChangeUserGroup { add: owned(users), ..Default::default() }).await
    }

    /// Removes users from a group. Their running programs lose the group's grants within seconds.
    pub async fn remove_from_group(&self, group: &str, users: &[&str]) -> Result<()> {
        if users.is_empty() {
            return Ok(());
        }
        self.change_group(group, pb::ChangeUserGroup { remove: owned(users), ..Default::default() }).await
    }

    /// Removes a group with its grants.
    pub async fn remove_group(&self, group: &str) -> Result<()> {
        self.change_group(group, pb::ChangeUserGroup { deletes: true, ..Default::default() }).await
    }

    async fn change_group(&self, group: &str, change: pb::ChangeUserGroup) -> Result<()> {
        self.check_upgraded("groups").await?;
        self.shared.ask_registry(pb::ChangeUserGroup { name: group.to_owned(), ..change }).await.map(drop)
    }
}

fn owned(names: &[&str]) -> Vec<String> {
    names.iter().map(|&name| name.to_owned()).collect()
}
