//! A handover transfers the settings of each directory in a tree to its *successor*: the directory at the
//! same path in another tree (SE-1).
//!
//! | step | undo |
//! |---|---|
//! | 1. [`Handover::plan`] pairs the directories, and [`Handover::check`] rejects what the user may not do | |
//! | 2. [`Handover::copy`] sets quotas, policies and keys on the successors; the janitor marks their areas | [`Handover::undo`], [`Handover::undo_earlier_tries`] |
//! | 3. [`Handover::switch`] gives the new tree its name; this is the commit point | |
//! | 4. [`Handover::finish`] records the successors, and moves the registry's settings and the keys | |
//!
//! Every step can be repeated with a new plan. The old directories keep their policies, because these still
//! govern their history.

use std::collections::BTreeSet;

use eggs_proto::limits::PATH_BYTES_MAX;
use eggs_proto::names::UPLOADS;
use eggs_proto::pb::change_handover::Change;
use eggs_proto::pb::write_op::Op;
use eggs_proto::settings::{DIRECTORIES_MAX, Setting};
use eggs_proto::{InodeId, ShardError, Time, pb};
use futures_util::future::BoxFuture;

use super::find::DirectorySettings;
use super::keys::KeyMove;
use super::policies::SinglePolicy;
use crate::Client;
use crate::error::{ClientError, Result, if_found};
use crate::names::path::ParsedPath;
use crate::types::Replace;

/// A policy or other directory setting that no longer applies at its path.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct DroppedPolicy {
    pub path: Vec<u8>,
    /// The name of the policy (`span`, `keep` and so on) or of the setting (`quota`, `grants`, `export`,
    /// `access keys` or `keys`).
    pub policy: &'static str,
    /// A human-readable explanation.
    pub reason: String,
}

/// The plan and progress of a handover, which transfers the settings of one tree to the tree that replaces
/// it.
#[derive(Debug)]
pub struct Handover {
    pub(super) client: Client,
    pub(super) request: pb::Handover,
    pub(super) old: pb::NamedDirectory,
    pub(super) new: pb::NamedDirectory,
    pub(super) pairs: Vec<HandoverPair>,
    /// Directories that have settings but no counterpart (successor) in the new tree. Their settings are
    /// lost, as they would be with `rm -r`.
    pub(super) unpaired: Vec<DirectorySettings>,
    /// Whether another handover of the old tree is in progress, in which case the plan may be missing
    /// settings.
    pub(super) is_changing: bool,
    /// Policies that were removed from the plan because the user may not set them.
    pub(super) denied: Vec<DroppedPolicy>,
    keys: Vec<KeyMove>,
}

/// A directory with settings, and the directory that will receive them (its successor), as it was before the
/// handover.
#[derive(Debug)]
pub(super) struct HandoverPair {
    pub old: DirectorySettings,
    pub new: DirectorySettings,
}

impl HandoverPair {
    /// Returns the policies that the new directory (the successor) lacks, and will receive from the old one.
    pub fn missing(&self) -> Vec<SinglePolicy> {
        let own = SinglePolicy::all_of(&self.new.policies);
        let old = SinglePolicy::all_of(&self.old.policies).into_iter();
        old.filter(|(name, _)| own.iter().all(|own| own.0 != *name)).map(|(_, policy)| policy).collect()
    }

    /// Copies the history of the versioning policy to the successor, so that the old directory's versions
    /// keep their ids. Requires a cluster admin.
    async fn copy_versioning_history(&self, client: &Client) -> Result<()> {
        let Some(old) = pb::Versioning::of(&self.old.policies) else { return Ok(()) };
        let directory = self.new.directory;
        let op = pb::SetRetention {
            directory: directory.0,
            versioning_changes: old.changes.clone(),
            ..Default::default()
        };
        client.change(directory, Op::SetRetention(op)).await
    }

    /// Returns the policies that the new directory (the successor) lacks, as the bit set that the registry
    /// records.
    pub fn missing_bits(&self) -> pb::CopiedPolicies {
        let bits = |of: &DirectorySettings| {
            SinglePolicy::with_bits(&of.policies).iter().map(|(bit, _)| bit).sum::<u32>()
        };
        pb::CopiedPolicies { directory: self.new.directory.0, policies: bits(&self.old) & !bits(&self.new) }
    }

    /// Returns the old directory's policies for which the new directory has its own, different value.
    pub fn overridden(&self) -> Vec<(&'static str, SinglePolicy)> {
        let own = SinglePolicy::all_of(&self.new.policies);
        let mut old = SinglePolicy::all_of(&self.old.policies);
        old.retain(|(name, policy)| own.iter().any(|own| own.0 == *name && own.1 != *policy));
        old
    }
}

impl Handover {
    /// Plans a handover by reading both trees, without changing anything.
    pub fn plan(client: &Client, request: pb::Handover) -> BoxFuture<'_, Result<Handover>> {
        Box::pin(async move {
            let old = request.old.clone().unwrap_or_default();
            let new = request.new.clone().unwrap_or_default();
            let tree = client.tree_settings(InodeId(old.inode)).await?;
            let mut paired = Vec::new();
            let mut successors = Vec::new();
            let mut unpaired = Vec::new();
            for settings in tree.directories {
                match if_found(successor(client, InodeId(new.inode), &settings.path).await)? {
                    Some(successor) => {
                        paired.push(settings);
                        successors.push(successor);
                    }
                    None => unpaired.push(settings),
                }
            }
            client.add_registered(&mut successors).await?;
            let pairs =
                paired.into_iter().zip(successors).map(|(old, new)| HandoverPair { old, new }).collect();
            let is_changing = tree.is_changing;
            Ok(Handover {
                client: client.clone(),
                request,
                old,
                new,
                pairs,
                unpaired,
                is_changing,
                denied: Vec::new(),
                keys: Vec::new(),
            })
        })
    }

    pub(super) fn is_move(&self) -> bool {
        !self.request.renamed_to.is_empty()
    }

    /// Returns whether the file versions in the old directory remain versions of their S3 keys after the
    /// directory is replaced.
    pub(super) fn keeps_versions(&self, pair: &HandoverPair) -> bool {
        !self.is_move()
            && self.client.shared.map().has_level_0_5_0
            && pb::Versioning::of(&pair.old.policies).is_some()
    }

    /// Returns the path of a directory in the old tree, for messages.
    pub(super) fn what(&self, below: &[u8]) -> String {
        String::from_utf8_lossy(&[&self.request.path[..], below].concat()).into_owned()
    }

    /// Returns the kinds of settings that are transferred to successors.
    pub(crate) fn kinds(&self) -> BTreeSet<Setting> {
        self.pairs.iter().flat_map(|pair| pair.old.kinds()).collect()
    }

    /// Returns the settings that will not stay at their paths.
    pub(crate) fn dropped(&self) -> Vec<DroppedPolicy> {
        let mut dropped = self.denied.clone();
        let mut add = |old: &DirectorySettings, policy, reason: &str| {
            let path = [&self.request.path[..], &old.path].concat();
            dropped.push(DroppedPolicy { path, policy, reason: reason.to_owned() });
        };
        for pair in &self.pairs {
            for (name, _) in pair.overridden() {
                add(&pair.old, name, "the new directory already has its own setting");
            }
        }
        // Skip the S3 gateway's upload directory, which the gateway recreates.
        for old in self.unpaired.iter().filter(|old| !old.path.ends_with(UPLOADS.as_bytes())) {
            let is_too_long = old.path.len() >= PATH_BYTES_MAX;
            let reason =
                if is_too_long { "its path is too long" } else { "the new tree has no such directory" };
            for (name, _) in SinglePolicy::all_of(&old.policies) {
                add(old, name, reason);
            }
            for setting in old.kinds() {
                match setting {
                    Setting::Grants
                    | Setting::Export
                    | Setting::AccessKeyRoot
                    | Setting::Keys
                    | Setting::ShareLinks => {
                        add(old, setting.name(), reason);
                    }
                    // Quotas and policies were reported above. Snapshots outlive their directory, and a mount
                    // waits for its path to reappear.
                    Setting::Quota | Setting::Policies | Setting::Snapshots | Setting::Mount => {}
                }
            }
        }
        dropped
    }

    /// Returns the access areas with which parts of the new tree must be marked, and for each, whether its
    /// top directory is already marked.
    pub fn areas(&self) -> Vec<(pb::Area, bool)> {
        let area = |HandoverPair { old, new }: &HandoverPair| {
            let number = old.registered.area;
            (
                pb::Area { number, directory: new.directory.0, ..Default::default() },
                new.areas.contains(&number),
            )
        };
        self.pairs.iter().filter(|pair| pair.old.has(Setting::Grants)).map(area).collect()
    }

    /// Copies the settings that are stored on shards.
    pub fn copy(&mut self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            for pair in &self.pairs {
                let what = self.what(&pair.old.path);
                if self.keeps_versions(pair) {
                    pair.copy_versioning_history(&self.client).await.map_err(|error| error.on(&what))?;
                }
                for policy in pair.missing() {
                    policy.set(&self.client, pair.new.directory).await.map_err(|error| error.on(&what))?;
                }
                self.copy_marks_of_rule(pair).await.map_err(|error| error.on(&what))?;
                if pair.old.has(Setting::Keys) {
                    let old = self.client.names_in(pair.old.directory, &what)?;
                    let new = self.client.names_in(pair.new.directory, &what)?;
                    self.keys.push(KeyMove::new(old, new));
                }
            }
            for keys in &mut self.keys {
                keys.copy().await?;
            }
            Ok(())
        })
    }

    /// Protects the new directories (successors) from removal, and protects their history from any shorter
    /// retention policy that was copied to them. Requires the cluster secret.
    pub fn protect(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            for pair in &self.pairs {
                let directory = pair.new.directory.0;
                let former_retention_until = self.former_retention_until(pair).await?;
                self.set_successor(pb::SetSuccessor { directory, successor: 0, former_retention_until })
                    .await?;
            }
            Ok(())
        })
    }

    /// Reverts [`Handover::copy`], so that a writer can remove the new tree.
    pub fn undo(&mut self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            // Another call may have published the same tree.
            if self.is_switched().await? {
                return Ok(());
            }
            for pair in &self.pairs {
                for policy in pair.missing() {
                    if_found(policy.unset(&self.client, pair.new.directory).await)?;
                }
            }
            for keys in &mut self.keys {
                keys.remove_copies().await?;
            }
            Ok(())
        })
    }

    /// Removes the settings that earlier attempts copied before this plan was made. Must not be called once
    /// the new tree has its final name (after the switch).
    pub fn undo_earlier_tries(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let client = &self.client;
            for copied in &self.request.copied {
                let directory = InodeId(copied.directory);
                let Some(found) = if_found(client.wire_attributes(directory).await)? else { continue };
                for (bit, policy) in SinglePolicy::with_bits(&found.policies.unwrap_or_default()) {
                    if copied.policies & bit != 0 {
                        if_found(policy.unset(client, directory).await)?;
                    }
                }
            }
            for HandoverPair { old, new } in &self.pairs {
                if old.has_keys && new.has_keys {
                    let keys = KeyMove::new(
                        client.names_in(old.directory, "")?,
                        client.names_in(new.directory, "")?,
                    );
                    if_found(keys.remove_copies_since(Time(self.request.id)).await)?;
                }
            }
            Ok(())
        })
    }

    /// Gives the new tree its final name, by exchanging the names of the two trees or, for a move, by
    /// renaming the copy.
    pub fn switch(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let Handover { client, old, new, .. } = self;
            let what = self.what(b"");
            let above_new = client.directory_inode(InodeId(new.parent)).await?;
            if self.is_move() {
                let renamed =
                    above_new.rename_to(&new.name, &above_new, &self.request.renamed_to, Replace::Refuse);
                return renamed.await.map(drop).map_err(|error| error.on(&what));
            }
            let new_start = above_new.start();
            let old_start = client.directory_inode(InodeId(old.parent)).await?.start();
            let one = (&new_start, ParsedPath::default().join(&new.name), &what[..]);
            let other = (&old_start, ParsedPath::default().join(&old.name), &what[..]);
            let exchanged = client.exchange_from(one, other, Some((InodeId(new.inode), InodeId(old.inode))));
            exchanged.await.map_err(|error| error.on(&what))
        })
    }

    /// Returns whether the directory entries show that the new tree already has its final name.
    pub fn is_switched(&self) -> BoxFuture<'_, Result<bool>> {
        Box::pin(async move {
            let Handover { client, old, new, .. } = self;
            if self.is_move() {
                return leads_to(client, new.parent, &self.request.renamed_to, new.inode).await;
            }
            Ok(leads_to(client, old.parent, &old.name, new.inode).await?
                || leads_to(client, new.parent, &new.name, old.inode).await?)
        })
    }

    /// Completes the transfer of settings once the new tree has its final name. Requires the cluster secret.
    pub fn finish(&mut self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            // Record the new directories as successors first, because after the remaining steps a retry would
            // no longer find these directories when it plans again.
            let mut successors = Vec::new();
            for pair in &self.pairs {
                let old = pair.old.directory.0;
                let new = pair.new.directory.0;
                self.set_successor(pb::SetSuccessor {
                    directory: old,
                    successor: new,
                    former_retention_until: 0,
                })
                .await?;
                successors.push(pb::Successor { old, new });
            }
            for some in successors.chunks(DIRECTORIES_MAX) {
                self.client
                    .change_handover(Change::Rebind(pb::Successors { successors: some.to_vec() }))
                    .await?;
            }
            self.finish_keys().await
        })
    }

    pub(super) async fn finish_keys(&mut self) -> Result<()> {
        for keys in &mut self.keys {
            keys.finish().await?;
        }
        Ok(())
    }

    async fn set_successor(&self, op: pb::SetSuccessor) -> Result<()> {
        if_found(self.client.change(InodeId(op.directory), Op::SetSuccessor(op)).await).map(drop)
    }
}

pub(super) async fn leads_to(client: &Client, directory: u64, name: &[u8], inode: u64) -> Result<bool> {
    let found = if_found(client.names_in(InodeId(directory), "")?.lookup(name).await)?;
    Ok(found.is_some_and(|found| found.inode.0 == inode))
}

/// Returns the settings of the directory at `path` below `top`. Symbolic links are not followed, because they
/// may lead out of the tree.
async fn successor(client: &Client, top: InodeId, path: &[u8]) -> Result<DirectorySettings> {
    let mut here = top;
    for name in path.split(|&byte| byte == b'/').skip(1) {
        if path.len() < PATH_BYTES_MAX {
            here = client.names_in(here, "")?.lookup(name).await?.inode;
        }
        if path.len() >= PATH_BYTES_MAX || !here.is_directory() {
            return Err(ClientError::of(ShardError::NotFound, ""));
        }
    }
    client.shard_settings(here, Vec::new()).await
}
