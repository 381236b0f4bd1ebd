//! What belongs to the user of a client: the owner of new entries, and the directories that grants cover.

use std::time::Duration;

use eggs_proto::InodeId;
use eggs_proto::access::{Role, granted};
use rustix::process::{getegid, geteuid};

use crate::Client;
use crate::error::Result;
use crate::types::NewAttributes;

/// A listing waits no longer for new grants, so that it is still answered while the registry or the whole cluster is away.
const NEW_GRANTS_TIMEOUT: Duration = Duration::from_secs(1);

/// # The user
impl Client {
    /// The attributes of a new entry with this mode. It belongs to the uid and gid of the [user](Client::owner). If the user has none,
    /// it belongs to those of this process.
    pub fn own_attributes(&self, mode: u32) -> NewAttributes {
        let (uid, gid) = self.owner().unwrap_or_else(|| (geteuid().as_raw(), getegid().as_raw()));
        NewAttributes { mode: mode & 0o7777, uid, gid, mtime: None }
    }

    /// Whether the user has only grants, or has a grant to write besides a role in the cluster.
    #[doc(hidden)]
    pub fn works_by_grants(&self) -> bool {
        let grants = self.shared.rights().map(|(_, grants)| grants).unwrap_or_default();
        self.is_limited() || grants.iter().any(|grant| Role::of_user(grant.role()) >= Some(Role::Writer))
    }

    /// Whether the user may read all of a directory. Of another one, the user sees at most the way to the grants below it.
    #[doc(hidden)]
    pub async fn reads_all_of(&self, directory: InodeId) -> Result<bool> {
        if !self.is_limited() {
            return Ok(true);
        }
        let areas = self.recent_areas_of(directory).await?;
        Ok(self.shared.rights().is_none_or(|(_, grants)| granted(&grants, &areas) >= Role::Reader))
    }

    /// A number that changes when this client learns that its user has other rights.
    #[doc(hidden)]
    pub fn rights_version(&self) -> u64 {
        self.shared.rights_since()
    }

    /// For programs that run long, before they list a directory. One above the grants shows only the ways of the present pass. That is
    /// no refusal, so nothing else would fetch the pass that has a new grant.
    #[doc(hidden)]
    pub async fn look_for_new_grants_in(&self, directory: InodeId) {
        if !self.is_limited() || !self.shared.ways().contains(&directory.0) {
            return;
        }
        let look = async {
            if matches!(self.reads_all_of(directory).await, Ok(false)) {
                self.shared.has_new_rights(self.shared.shown()).await;
            }
        };
        let _ = tokio::time::timeout(NEW_GRANTS_TIMEOUT, look).await;
    }
}
