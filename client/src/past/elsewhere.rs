//! Determines whether an undelete gives an entry a different path. Under the policy `versioning`, such an
//! undelete takes versions away from their S3 keys (ADR 0080).

use bytes::Bytes;
use eggs_proto::InodeId;
use eggs_proto::versions::Versioned;
use futures_util::future::BoxFuture;

use crate::Client;
use crate::error::Result;
use crate::types::{Death, Policies};
use crate::upkeep::Upkeep;

impl Client {
    /// Returns the policies under which an entry was deleted, if they include `versioning` and the entry's
    /// path was different from `name` in `directory`.
    #[doc(hidden)]
    pub fn versioned_elsewhere<'a>(
        &'a self,
        death: &'a Death,
        directory: InodeId,
        name: &'a [u8],
    ) -> BoxFuture<'a, Result<Option<Policies>>> {
        Box::pin(async move {
            if death.directory == directory && death.name == name {
                return Ok(None);
            }
            let policies = self.policies_of_history(death.directory).await?;
            if Versioned::of(&policies).is_none() || self.had_path(death, directory, name).await? {
                return Ok(None);
            }
            Ok(Some(policies))
        })
    }

    /// Returns whether the deleted entry had the same path as `name` in `directory`. The entry's ancestors
    /// may have been removed and recreated since.
    async fn had_path(&self, death: &Death, mut directory: InodeId, name: &[u8]) -> Result<bool> {
        let mut death = death.clone();
        let mut name = Bytes::copy_from_slice(name);
        while death.name == name {
            if death.directory == directory {
                return Ok(true);
            }
            let is_removed = self.stat_inode(death.directory).await?.parent.is_none_or(InodeId::is_null);
            if !is_removed {
                break;
            }
            let Some(entry) = Upkeep::new(self).entry_of_directory(directory).await? else { break };
            death = self.last_death(death.directory).await?;
            directory = entry.parent;
            name = entry.name;
        }
        Ok(false)
    }
}
