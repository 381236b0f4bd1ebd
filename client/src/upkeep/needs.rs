//! Gathers the facts that [`eggs_client_core::needs`] uses to decide whether a deleted entry may be removed.

use eggs_client_core::needs::{DeadName, Version};
use eggs_proto::retention::ALL_VERSIONS;
use eggs_proto::{InodeId, pb};
use futures_util::future::BoxFuture;

use crate::error::{Result, if_found};
use crate::upkeep::{Keepers, Upkeep};

impl Keepers {
    /// Gathers the facts that decide whether a deleted entry of `directory` may be removed, including its
    /// `older` names. The caller has already evaluated the entry's own retention, or overrides it.
    pub fn version<'a>(
        &'a self,
        upkeep: &'a Upkeep,
        directory: InodeId,
        entry: &'a pb::Entry,
        older: Vec<DeadName>,
    ) -> BoxFuture<'a, Result<Version>> {
        Box::pin(async move {
            let pin = self.pin_of(upkeep, directory, entry).await?;
            Ok(Version {
                name: DeadName::expired(directory, entry, pin.as_ref()),
                older,
                file: upkeep.owned_file(entry).await?,
                other_links: 0,
            })
        })
    }

    /// Returns the former names (deleted entries) of the inode that a live or deleted entry points to, newest
    /// first.
    pub fn older_names<'a>(
        &'a self,
        upkeep: &'a Upkeep,
        entry: &'a pb::Entry,
    ) -> BoxFuture<'a, Result<Vec<DeadName>>> {
        Box::pin(async move {
            let mut names = Vec::new();
            let mut older = upkeep.older_entry(entry).await?;
            while let Some((directory, entry)) = older {
                let rule = self.rule(upkeep, directory, 0).await?;
                let counted = rule.versions.iter().filter_map(|said| u32::try_from(said.value).ok());
                let most = counted.filter(|&versions| versions < ALL_VERSIONS).max().unwrap_or(0);
                let newer = if_found(upkeep.newer_deaths(directory, &entry, most).await)?.unwrap_or(0);
                let way = self.pin_behind(upkeep, &entry).await?;
                names.push(DeadName::new(directory, &entry, &rule, way, newer, upkeep.client.now()));
                older = upkeep.older_entry(&entry).await?;
            }
            Ok(names)
        })
    }
}

impl Upkeep {
    /// Returns the attributes of the file that a listed entry owns. A request is needed only for a file on
    /// another shard.
    pub async fn owned_file(&self, entry: &pb::Entry) -> Result<Option<pb::Attributes>> {
        let target = InodeId(entry.target);
        match &entry.attributes {
            _ if !entry.owned || target.is_directory() => Ok(None),
            None => self.attributes_of(target).await,
            listed => Ok(listed.clone()),
        }
    }
}
