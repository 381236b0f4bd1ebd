//! Removes the backups on disks that are no longer backup targets, or that keep a purge from freeing space.
//! No backup is removed before it has been compared with the cluster (BK-8).

use eggs_backup_core::{BackupError, BackupSource as _, choose, lines, place};
use eggs_proto::{BlockServiceId, Time, pb};
use eggs_rules::doubt::DestructiveWork;

use super::{INTERVAL, note_if_ahead};
use crate::context::JanitorContext;

/// Periodically removes obsolete backups. Never returns.
pub(super) async fn run(context: &JanitorContext) {
    loop {
        tokio::time::sleep(INTERVAL).await;
        let map = context.map.get();
        let places = context.backups.disks();
        for id in choose::abandoned(&map, &places) {
            clear(context, id, || context.backups.complete_disks().as_ref() == Some(&places)).await;
        }
        for id in in_the_way(context, &map).await {
            clear(context, id, || !context.backups.is_held()).await;
        }
    }
}

async fn in_the_way(context: &JanitorContext, map: &pb::ClusterMapReply) -> Vec<BlockServiceId> {
    if !map.stores.iter().any(|store| store.full) {
        return Vec::new();
    }
    let Ok(pins) = context.upkeep.pins().await else { return Vec::new() };
    choose::blocking_purge(map, context.now().since(Time(pins.purge_fence)))
}

async fn clear(context: &JanitorContext, id: BlockServiceId, may_go: impl Fn() -> bool) {
    if let Err(error) = try_clear(context, id, may_go).await {
        tracing::debug!(disk = %id, %error, "cannot remove an old backup yet");
        note_if_ahead(context, id, &error).await;
    }
}

async fn try_clear(
    context: &JanitorContext,
    id: BlockServiceId,
    may_go: impl Fn() -> bool,
) -> Result<(), BackupError> {
    let served = context.upkeep.backup_place(id);
    let newest = place::newest(&served).await?;
    if let Some(unknown) = newest.filter(|newest| Time(newest.cut) > context.review().known_until) {
        lines::is_continued(context, context.registry.cluster(), id, &unknown).await?;
    }
    // A janitor that has taken over the backups may have chosen this disk as a target, so fetch a fresh map.
    let map = context.registry.map(false).await.map_err(|error| BackupError::Source(error.to_string()))?;
    if context.is_chosen(&map) && !DestructiveWork::Thinning.waits(&map) && may_go() {
        tracing::info!(disk = %id, "removing the backup stored on a disk");
        place::clear(&served).await?;
    }
    Ok(())
}
