//! Whether an undelete gives an entry another path. Under the policy `versioning`, that takes versions away from their keys (ADR 0080).

use bytes::Bytes;
use eggs_proto::InodeId;
use eggs_proto::versions::Versioned;
use futures_util::future::BoxFuture;

use crate::Client;
use crate::error::Result;
use crate::types::{Death, Policies};
use crate::upkeep::Upkeep;

impl Client {
    /// The policies under which an entry has died, if they include `versioning` and the entry had another path than `name` in `directory`.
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

    /// The directories above the entry may have been removed, and made again.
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
