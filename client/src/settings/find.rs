//! Finds the settings of a directory, or of all directories in a tree.

use std::collections::{BTreeMap, BTreeSet};

use eggs_proto::limits::{LEVEL_0_4_0, PATH_BYTES_MAX};
use eggs_proto::settings::{DIRECTORIES_MAX, Setting};
use eggs_proto::{InodeId, pb};
use futures_util::future::{BoxFuture, try_join};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};

use super::policies::SinglePolicy;
use crate::Client;
use crate::error::{ClientError, Result, if_found};
use crate::names::breadth_first::CONCURRENT_DIRECTORIES;
use crate::types::{ListOptions, Policies};

/// Maximum number of steps followed from a directory to the directory that received its settings (its
/// successor).
const SUCCESSORS_MAX: usize = 1024;
/// Number of directories that the walk reads before it descends into their subdirectories.
const WAVE: usize = 16 * CONCURRENT_DIRECTORIES;

/// The settings of one directory.
#[derive(Debug)]
pub(super) struct DirectorySettings {
    pub directory: InodeId,
    /// The path from the top of the tree, with a slash before each name. Truncated to the maximum path
    /// length.
    pub path: Vec<u8>,
    pub parent: InodeId,
    pub areas: Vec<u64>,
    pub policies: Policies,
    pub has_keys: bool,
    /// Whether an earlier handover has transferred this directory's settings to another directory.
    pub has_successor: bool,
    pub registered: pb::RegisteredSettings,
}

impl DirectorySettings {
    pub fn has(&self, setting: Setting) -> bool {
        let policies = || SinglePolicy::all_of(&self.policies).into_iter().map(|(_, policy)| policy);
        match setting {
            Setting::Quota => policies().any(|policy| policy.is_quota()),
            Setting::Policies => policies().any(|policy| !policy.is_quota()),
            Setting::Grants => self.registered.area != 0,
            Setting::Snapshots => self.registered.has_snapshots,
            Setting::Export => self.registered.has_export,
            Setting::AccessKeyRoot => self.registered.has_access_key,
            Setting::Keys => self.has_keys,
            Setting::Mount => self.registered.has_mount,
            Setting::ShareLinks => self.registered.has_share_link,
        }
    }

    pub fn kinds(&self) -> impl Iterator<Item = Setting> {
        Setting::ALL.into_iter().filter(|&setting| self.has(setting))
    }
}

/// The directories of a tree that have settings.
#[derive(Debug, Default)]
pub(super) struct TreeSettings {
    pub directories: Vec<DirectorySettings>,
    /// Whether a transfer of settings (handover) into or out of the tree is still in progress.
    pub is_changing: bool,
}

impl Client {
    /// Returns the kinds of settings that are set on the directory itself.
    #[doc(hidden)]
    pub fn settings_of(&self, directory: InodeId) -> BoxFuture<'_, Result<Vec<Setting>>> {
        Box::pin(async move {
            let mut found = [self.shard_settings(directory, Vec::new()).await?];
            self.add_registered(&mut found).await?;
            Ok(found[0].kinds().collect())
        })
    }

    /// Returns the kinds of settings on a directory and on all directories below it. This lists the whole
    /// tree.
    #[doc(hidden)]
    pub fn settings_in_tree(&self, top: InodeId) -> BoxFuture<'_, Result<BTreeSet<Setting>>> {
        Box::pin(async move {
            let tree = self.tree_settings(top).await?;
            Ok(tree.directories.iter().flat_map(DirectorySettings::kinds).collect())
        })
    }

    /// Returns the directory that has received the settings of `directory`, after one or more handovers.
    #[doc(hidden)]
    pub fn successor_of(&self, directory: InodeId) -> BoxFuture<'_, Result<Option<InodeId>>> {
        Box::pin(async move {
            let mut last = None;
            for _ in 0..SUCCESSORS_MAX {
                match if_found(self.wire_attributes(last.unwrap_or(directory)).await)? {
                    Some(found) if found.successor != 0 => last = Some(InodeId(found.successor)),
                    _ => break,
                }
            }
            Ok(last)
        })
    }

    pub(super) async fn wire_attributes(&self, inode: InodeId) -> Result<pb::Attributes> {
        let reply = self.shared.ask_about(inode, pb::Stat { inode: inode.0, at: 0 }).await?;
        reply.attributes.ok_or_else(|| ClientError::other_reply("stat"))
    }

    /// Returns whether the cluster's feature level supports handovers, which transfer settings between
    /// directories.
    pub(super) async fn has_handovers(&self) -> Result<bool> {
        Ok(self.shared.map().has_level_0_4_0 || self.cluster_map().await?.level >= LEVEL_0_4_0)
    }

    /// Collects the settings in a tree. Walks depth first, and discards directories without settings in
    /// batches, so memory use does not grow with the size of the tree.
    pub(super) fn tree_settings(&self, top: InodeId) -> BoxFuture<'_, Result<TreeSettings>> {
        Box::pin(async move {
            let enter = |(directory, path)| async move {
                let entered = try_join(
                    self.shard_settings(directory, Vec::clone(&path)),
                    self.directories_in(directory, &path),
                );
                let (settings, below) = if_found(entered.await)?.unzip();
                Result::Ok((settings, below.unwrap_or_default()))
            };
            let mut tree = TreeSettings::default();
            let mut waiting = vec![(top, Vec::new())];
            let mut batch = Vec::new();
            while !waiting.is_empty() {
                let wave = waiting.split_off(waiting.len().saturating_sub(WAVE));
                let mut entered = stream::iter(wave).map(&enter).buffer_unordered(CONCURRENT_DIRECTORIES);
                while let Some((settings, below)) = entered.try_next().await? {
                    batch.extend(settings);
                    waiting.extend(below);
                }
                if waiting.is_empty() || batch.len() + WAVE > DIRECTORIES_MAX {
                    tree.is_changing |= self.add_registered(&mut batch).await?;
                    batch.retain(|directory| directory.kinds().next().is_some());
                    tree.directories.append(&mut batch);
                }
            }
            Ok(tree)
        })
    }

    async fn directories_in(&self, directory: InodeId, path: &[u8]) -> Result<Vec<(InodeId, Vec<u8>)>> {
        let mut listing = self.list_inode(directory, ListOptions::default());
        let mut below = Vec::new();
        while let Some(page) = listing.next_page().await? {
            for entry in page.iter().filter(|entry| entry.target.is_directory()) {
                let mut path = [path, b"/", &entry.name].concat();
                path.truncate(PATH_BYTES_MAX);
                below.push((entry.target, path));
            }
        }
        Ok(below)
    }

    /// Reads the settings that the directory's shard stores. [`Client::add_registered`] adds the rest.
    pub(super) async fn shard_settings(
        &self,
        directory: InodeId,
        path: Vec<u8>,
    ) -> Result<DirectorySettings> {
        let has_keys = async {
            if !self.shared.map().has_level_placeholders {
                return Ok(false);
            }
            let op = pb::ListKeys { directory: directory.0, ..Default::default() };
            Ok(!self.shared.ask_about(directory, op).await?.keys.is_empty())
        };
        let (attributes, has_keys) = try_join(self.wire_attributes(directory), has_keys).await?;
        Ok(DirectorySettings {
            directory,
            path,
            parent: InodeId(attributes.parent.unwrap_or_default()),
            areas: attributes.areas,
            policies: attributes.policies.unwrap_or_default(),
            has_keys,
            has_successor: attributes.successor != 0,
            registered: pb::RegisteredSettings::default(),
        })
    }

    /// Adds the settings that the registry stores. Returns whether an unfinished transfer of settings
    /// (handover) involves one of the directories.
    pub(super) async fn add_registered(&self, directories: &mut [DirectorySettings]) -> Result<bool> {
        if !self.has_handovers().await? {
            return self.add_registered_legacy(directories).await.map(|()| false);
        }
        let mut is_changing = false;
        for some in directories.chunks_mut(DIRECTORIES_MAX) {
            let directories = some.iter().map(|settings| settings.directory.0).collect();
            let found = self.shared.ask_registry(pb::FindSettings { directories }).await?;
            is_changing |= found.is_changing;
            let found = found
                .directories
                .into_iter()
                .map(|found| (found.directory, found))
                .collect::<BTreeMap<_, _>>();
            for settings in some {
                settings.registered = found.get(&settings.directory.0).copied().unwrap_or_default();
            }
        }
        Ok(is_changing)
    }

    /// Adds the registry's settings while some hosts are not upgraded. Finds only grants, and the exports
    /// that the caller may list.
    async fn add_registered_legacy(&self, directories: &mut [DirectorySettings]) -> Result<()> {
        if !self.shared.map().has_level_placeholders {
            return Ok(());
        }
        let exports = self.shared.ask_registry(pb::ListExports {}).await?.exports;
        for settings in directories {
            settings.registered.has_export =
                exports.iter().any(|export| export.directory == settings.directory.0);
            if !settings.areas.is_empty() && !settings.parent.is_null() {
                let above = self.wire_attributes(settings.parent).await?.areas;
                settings.registered.area =
                    settings.areas.iter().copied().find(|area| !above.contains(area)).unwrap_or(0);
            }
        }
        Ok(())
    }
}
