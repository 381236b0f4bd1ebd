//! Information about the client's user: the owner of new entries, and the directories that the user's grants
//! cover.

use std::time::Duration;

use eggs_proto::InodeId;
use eggs_proto::access::{Role, granted};
use rustix::process::{getegid, geteuid};

use crate::Client;
use crate::error::Result;
use crate::types::NewAttributes;

/// Maximum time that a listing waits for new grants, so that it still completes while the registry or the
/// whole cluster is offline.
const NEW_GRANTS_TIMEOUT: Duration = Duration::from_secs(1);

/// # The user
impl Client {
    /// Returns the attributes of a new entry with this mode. The entry gets the uid and gid of the
    /// [user](Client::owner), or of this process if the user has none.
    pub fn own_attributes(&self, mode: u32) -> NewAttributes {
        let (uid, gid) = self.owner().unwrap_or_else(|| (geteuid().as_raw(), getegid().as_raw()));
        NewAttributes { mode: mode & 0o7777, uid, gid, mtime: None }
    }

    /// Returns whether the user has access only through grants on directories, or has a write grant in
    /// addition to a cluster-wide role.
    #[doc(hidden)]
    pub fn works_by_grants(&self) -> bool {
        let grants = self.shared.rights().map(|(_, grants)| grants).unwrap_or_default();
        self.is_limited() || grants.iter().any(|grant| Role::of_user(grant.role()) >= Some(Role::Writer))
    }

    /// Returns whether the user may read the whole directory. If not, the user sees at most the entries that
    /// lead to grants below it.
    #[doc(hidden)]
    pub async fn reads_all_of(&self, directory: InodeId) -> Result<bool> {
        if !self.is_limited() {
            return Ok(true);
        }
        let areas = self.recent_areas_of(directory).await?;
        Ok(self.shared.rights().is_none_or(|(_, grants)| granted(&grants, &areas) >= Role::Reader))
    }

    /// Returns a number that changes whenever this client learns that its user's rights have changed.
    #[doc(hidden)]
    pub fn rights_version(&self) -> u64 {
        self.shared.rights_since()
    }

    /// Checks for new grants below `directory`. Long-running programs call this before they list a directory.
    ///
    /// A directory above the granted directories shows only the paths to the grants in the current access
    /// token (pass). Such a listing succeeds, so nothing else would trigger fetching a token that includes a
    /// new grant.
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
