//! Removes the partial copies left behind when a move to another access area was killed (ADR 0058).
//!
//! A process that moves a file or a tree holds a liveness key in a directory next to its copy. That directory
//! has a policy of its own, so its shard can list it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use eggs_client::internal::Internal;
use eggs_client::upkeep::DirectoryEntry;
use eggs_client::{ClientError, Replace};
use eggs_proto::limits::LEVEL_0_5_0;
use eggs_proto::names::{MOVER, MOVER_KEY, MOVING};
use eggs_proto::{InodeId, ShardId, pb};
use eggs_rules::doubt::DestructiveWork;

use crate::aging::tops_of;
use crate::context::JanitorContext;

/// Minimum time between searches for killed moves. A moving process briefly has no liveness key when it
/// starts and when it ends, so the key must be missing in two searches that are this far apart.
const PAUSE_MIN: Duration = Duration::from_secs(10);

#[derive(Default)]
struct KilledMoveMonitor {
    /// Each shard's log index before a search that found no move in progress. Unchanged shards are skipped,
    /// so an idle cluster stays asleep.
    searched: BTreeMap<ShardId, u64>,
    without_key: BTreeSet<InodeId>,
    /// The directories of each shard that retain no history, like the scratch directory of a move, but do not
    /// belong to a move.
    others: BTreeMap<ShardId, BTreeSet<InodeId>>,
}

pub(crate) async fn run(context: &JanitorContext) {
    let mut watch = KilledMoveMonitor::default();
    loop {
        tokio::time::sleep(context.settings.tier_interval.max(PAUSE_MIN)).await;
        context
            .until_next_round(|map| {
                context.is_chosen(map) && map.level >= LEVEL_0_5_0 && !DestructiveWork::Collection.waits(map)
            })
            .await;
        if let Err(error) = watch.round(context).await {
            tracing::debug!(%error, "cannot search for interrupted moves");
        }
    }
}

fn is_scratch(place: &pb::DirectoryPlaces) -> bool {
    let kept = place.retention.as_ref().and_then(|own| own.kept);
    place.owner != 0 && kept.is_some_and(|kept| kept.keep_ns == Some(0))
}

impl KilledMoveMonitor {
    async fn round(&mut self, context: &JanitorContext) -> Result<(), ClientError> {
        let suspects = std::mem::take(&mut self.without_key);
        let map = context.client.cluster_map().await?;
        // The janitor completes the handover of a move that was killed after requesting it, and needs the
        // copy for that.
        if map.has_unfinished_handovers {
            return Ok(());
        }
        for group in map.groups {
            let Ok(shard) = ShardId::try_from(group.group) else { continue };
            if self.searched.get(&shard) == Some(&group.applied_index) {
                continue;
            }
            let movers = movers(context, shard, self.others.entry(shard).or_default()).await?;
            if movers.is_empty() {
                self.searched.insert(shard, group.applied_index);
            }
            for mover in movers {
                if context.client.names_in(mover.directory, "")?.key(MOVER_KEY)?.get().await?.is_some() {
                    continue;
                }
                self.without_key.insert(mover.directory);
                if suspects.contains(&mover.directory)
                    && let Err(error) = Box::pin(remove_copy(context, &mover)).await
                {
                    tracing::warn!(%error, "cannot remove the copy left by an interrupted move");
                }
            }
        }
        Ok(())
    }
}

async fn movers(
    context: &JanitorContext,
    shard: ShardId,
    others: &mut BTreeSet<InodeId>,
) -> Result<Vec<DirectoryEntry>, ClientError> {
    let mut found = Vec::new();
    let known = std::mem::take(others);
    for directory in tops_of(context, shard, is_scratch).await? {
        let entry = if known.contains(&directory) {
            None
        } else {
            context.upkeep.entry_of_directory(directory).await?
        };
        match entry.filter(|entry| entry.name.starts_with(MOVING.as_bytes()) && entry.name.ends_with(MOVER)) {
            Some(mover) => found.push(mover),
            None => drop(others.insert(directory)),
        }
    }
    Ok(found)
}

async fn remove_copy(context: &JanitorContext, mover: &DirectoryEntry) -> Result<(), ClientError> {
    let client = &context.client;
    let parent = client.directory_inode(mover.parent).await?;
    let name = mover.name.strip_suffix(MOVER).unwrap_or_default();
    // Rename the copy before removing it. A moving process that was only disconnected must not be able to
    // give the final name to a half-removed copy.
    let taken = [name, b"-old"].concat();
    match parent.rename_to(name, &parent, &taken, Replace::Refuse).await {
        Err(error) if error.refusal().is_some() => {}
        renamed => drop(renamed?),
    }
    if let Ok(copy) = parent.lookup(&taken).await {
        // Do not remove a tree that has settings. Any writer can name a tree like an abandoned copy, but must
        // not be able to remove the tree's settings that way.
        if !copy.inode.is_directory() || client.settings_in_tree(copy.inode).await?.is_empty() {
            Internal(client).remove_tree(&parent, &taken).await?;
        }
    }
    parent.rmdir(&mover.name).await.map(drop)
}
