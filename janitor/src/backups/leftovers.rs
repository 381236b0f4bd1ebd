//! Erases the blocks that the original cluster wrote after the backup from which this cluster was restored.
//!
//! A restore skips the ids of these blocks (BK-4), so no file can use them. The blocks are kept while any
//! backup of another lineage may reference them.
//!
//! A cluster that ran from older metadata has reused block ids, usually on other disks. Its blocks are
//! recognized as those that predate the restore and that their shard does not know.

use std::collections::BTreeSet;
use std::time::Duration;

use eggs_backup_core::{BackupError, BackupSource as _, PlaceListing, place};
use eggs_proto::pb::change_backups::Change;
use eggs_proto::pb::registry_request::Op;
use eggs_proto::{BlockId, BlockServiceId, ShardId, flags, pb};
use eggs_rules::doubt::DestructiveWork;

use crate::context::JanitorContext;
use crate::unknown_blocks::{erase, next_page};

/// The initial pause between sweeps for blocks left over from before a restore. The pause doubles while work
/// remains, because a bucket keeps the old backups for days.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(3600);

/// Erases the blocks left over from before a restore, once on each disk and bucket. Never returns.
pub(super) async fn run(context: &JanitorContext) {
    let mut swept = BTreeSet::new();
    let mut pause = PAUSE_MIN;
    loop {
        context.until(|map| !due(map, &swept).is_empty()).await;
        if let Err(error) = sweep_all(context, &mut swept).await {
            tracing::debug!(%error, "cannot erase blocks from before the restore yet");
        }
        let is_done = due(&context.map.get(), &swept).is_empty();
        pause = if is_done { PAUSE_MIN } else { PAUSE_MAX.min(pause * 2) };
        tokio::time::sleep(pause).await;
    }
}

fn due<'m>(map: &'m pb::ClusterMapReply, swept: &BTreeSet<u64>) -> Vec<&'m pb::BlockServiceInfo> {
    let is_restored = map.backup_settings.as_ref().is_some_and(|settings| settings.restores > 0);
    // An offline disk may have a newer backup.
    let is_away = |info: &pb::BlockServiceInfo| {
        info.flags & (flags::BUCKET | flags::DECOMMISSIONED) == 0 && !is_usable(info)
    };
    if !is_restored || DestructiveWork::Thinning.waits(map) || map.block_services.iter().any(is_away) {
        return Vec::new();
    }
    map.block_services.iter().filter(|info| is_usable(info) && !swept.contains(&info.id)).collect()
}

fn is_usable(info: &pb::BlockServiceInfo) -> bool {
    flags::readable(info.flags) && !info.read_only && info.last_seen != 0
}

async fn sweep_all(context: &JanitorContext, swept: &mut BTreeSet<u64>) -> Result<(), BackupError> {
    let map = context.registry.map(true).await.map_err(|error| BackupError::Source(error.to_string()))?;
    let rows = context.read_registry(pb::ReadRegistry::default()).await.map_err(BackupError::Source)?;
    let (buckets, disks): (Vec<_>, Vec<_>) =
        due(&map, swept).into_iter().partition(|info| flags::is_bucket(info.flags));
    let is_due = !disks.is_empty() || !buckets.is_empty();
    let has_rival_blocks = map.backup_settings.as_ref().is_some_and(|settings| settings.has_rival_blocks);
    // The backup on one disk references blocks on all disks, and in the buckets.
    for services in [disks, buckets] {
        for service in &services {
            if has_other_line(context, BlockServiceId(service.id)).await? {
                return Ok(());
            }
        }
        for service in services {
            sweep(context, service, &rows.skipped_blocks).await.map_err(BackupError::Place)?;
            if has_rival_blocks && !flags::is_bucket(service.flags) {
                sweep_diverged(context, service, &rows.skipped_blocks).await.map_err(BackupError::Place)?;
            }
            swept.insert(service.id);
        }
    }
    if has_rival_blocks && is_due {
        let op = Op::ChangeBackups(pb::ChangeBackups { change: Some(Change::NoteSwept(true)) });
        context.registry.call(op).await.map_err(|error| BackupError::Source(error.to_string()))?;
    }
    Ok(())
}

async fn has_other_line(context: &JanitorContext, id: BlockServiceId) -> Result<bool, BackupError> {
    let served = context.upkeep.backup_place(id);
    let Some(&oldest) = PlaceListing::read(&served).await?.manifests().first() else { return Ok(false) };
    Ok(place::read_manifest(&served, oldest).await?.cluster_id[..] != context.registry.cluster().0[..])
}

async fn sweep(
    context: &JanitorContext,
    service: &pb::BlockServiceInfo,
    skipped: &[pb::BlockIdRange],
) -> Result<(), String> {
    let mut next = (!skipped.is_empty()).then(String::new);
    while let Some(blocks) = next_page(context, service, skipped, &mut next).await? {
        erase(context, service, &blocks).await?;
    }
    Ok(())
}

async fn sweep_diverged(
    context: &JanitorContext,
    disk: &pb::BlockServiceInfo,
    skipped: &[pb::BlockIdRange],
) -> Result<(), String> {
    for shard in ShardId::all() {
        let start = BlockId::new(shard, 0).0;
        let ends = skipped.iter().map(|range| range.start).filter(|end| end.to_be_bytes()[0] == shard.0);
        let Some(end) = ends.max() else { continue };
        let mut unknown = Vec::new();
        let mut next = Some(String::new());
        while let Some(blocks) =
            next_page(context, disk, &[pb::BlockIdRange { start, end }], &mut next).await?
        {
            unknown.extend(blocks);
        }
        // Search twice, because a search can miss a block that moves to another file in the meantime. A block
        // moves only once.
        for _ in 0..2 {
            if !unknown.is_empty() {
                let known = context.upkeep.blocks_of_shard(shard, BlockServiceId(disk.id)).await;
                let (known, are_all) = known.map_err(|error| error.to_string())?;
                if !are_all {
                    return Err(format!("shard {shard} has garbage that a backup may reference"));
                }
                unknown.retain(|block| !known.contains(block));
            }
        }
        erase(context, disk, &unknown).await?;
    }
    Ok(())
}
