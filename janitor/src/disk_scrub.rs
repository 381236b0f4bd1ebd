//! The scrub of a single disk: checks every block that files have there, and repairs the bad ones immediately
//! (ADR 0090).
//!
//! An admin or the registry starts it, and the registry stores its progress. The chosen janitor does the
//! work, at the rate of a repair.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use eggs_backup_core::BackupSource as _;
use eggs_client::upkeep::BlockVerdict;
use eggs_janitor_core::{Presence, SpanKey, gate};
use eggs_proto::limits::SHARDS;
use eggs_proto::pb::registry_request::Op;
use eggs_proto::{BlockId, BlockServiceId, InodeId, ShardId, flags, pb};
use futures_util::future::join_all;
use futures_util::stream::{self, StreamExt};

use crate::claims::RecentClaims;
use crate::context::{JanitorContext, PAGE};
use crate::repair::scan::{FILES_IN_FLIGHT, expected, written_spans};
use crate::repair::span;
use crate::scrub::{BATCH_BLOCKS, BATCH_BYTES, note_bad};
use crate::unknown_blocks;

/// Number of disks that are scrubbed concurrently.
const DISKS_IN_FLIGHT: usize = 8;
/// How long one disk is scrubbed at a time (a turn). Progress is stored after each turn, and waiting disks
/// then get theirs.
const TURN: Duration = Duration::from_secs(10);
/// The pause after a turn without progress. It doubles up to `PAUSE_MAX`.
const PAUSE: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(30);

/// A block that a span has on the disk.
type BlockToCheck = (SpanKey, pb::ExpectedBlock);

pub(crate) async fn run(context: &JanitorContext) {
    let mut pause = PAUSE;
    loop {
        context.until(|map| context.is_chosen(map) && due(map).next().is_some()).await;
        // Fetch a map that has the keys of the disks, and the scrub progress that was last stored.
        let map = context.registry.map(true).await.unwrap_or_default();
        let turns =
            stream::iter(due(&map).map(|(disk, scrub)| take_turn(context, disk, scrub)).collect::<Vec<_>>());
        let is_overtaken = |now: &pb::ClusterMapReply| !has_urgent(&map) && has_urgent(now);
        let advanced: Vec<bool> = tokio::select! {
            advanced = turns.buffer_unordered(DISKS_IN_FLIGHT).collect() => advanced,
            // Wait first, because the janitor's watched map may be older than `map`.
            () = async { tokio::time::sleep(PAUSE).await; context.until(is_overtaken).await } => continue,
        };
        if advanced.contains(&true) {
            pause = PAUSE;
        } else {
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(PAUSE_MAX);
        }
    }
}

/// Whether a readable disk is unverified, so that the cluster counts as degraded until that disk is scrubbed.
fn has_urgent(map: &pb::ClusterMapReply) -> bool {
    map.block_services.iter().any(|disk| flags::readable(disk.flags) && disk.is_unverified())
}

/// Returns the scrubs that can continue now. While there are urgent scrubs, the others wait.
fn due(map: &pb::ClusterMapReply) -> impl Iterator<Item = (&pb::BlockServiceInfo, pb::DiskScrub)> {
    let has_urgent = has_urgent(map);
    let readable = map
        .block_services
        .iter()
        .filter(move |disk| flags::readable(disk.flags) && (disk.is_unverified() || !has_urgent));
    let scrubs = readable.filter_map(|disk| Some((disk, disk.scrub?)));
    scrubs.filter(|(disk, scrub)| !scrub.is_checked() || gate::allows_sweep_of_disk(map) && !disk.read_only)
}

/// Works on a scrub for one turn, and stores the progress. Returns whether any progress was made.
async fn take_turn(context: &JanitorContext, disk: &pb::BlockServiceInfo, before: pb::DiskScrub) -> bool {
    let mut scrub = before;
    let worked = if scrub.is_checked() {
        sweep(context, disk, &mut scrub).await
    } else {
        check(context, BlockServiceId(disk.id), &mut scrub).await
    };
    if let Err(error) = worked {
        tracing::debug!(path = disk.path, error, "cannot continue the scrub of a disk yet");
    }
    let op = Op::ScrubDisks(pb::ScrubDisks { block_services: vec![disk.id], progress: Some(scrub) });
    let is_stored = scrub != before && context.registry.call(op).await.is_ok();
    if is_stored {
        context.map.refresh();
    }
    is_stored
}

async fn check(
    context: &JanitorContext,
    disk: BlockServiceId,
    scrub: &mut pb::DiskScrub,
) -> Result<(), String> {
    let began = Instant::now();
    while !scrub.is_checked() && began.elapsed() < TURN {
        let shard = ShardId(scrub.shards_checked as u8);
        let page = context.upkeep.files_of_service(shard, disk.0, InodeId(scrub.after_file), PAGE).await;
        let page = page.map_err(|error| error.to_string())?;
        for files in page.files.chunks(FILES_IN_FLIGHT) {
            if began.elapsed() >= TURN {
                return Ok(());
            }
            check_files(context, disk, files).await?;
            scrub.after_file = files.last().map_or(scrub.after_file, |last| last.file);
        }
        if !page.more {
            scrub.shards_checked += 1;
            scrub.after_file = 0;
        }
    }
    Ok(())
}

async fn check_files(
    context: &JanitorContext,
    disk: BlockServiceId,
    files: &[pb::ServiceFile],
) -> Result<(), String> {
    let files = files.iter().filter(|file| !file.expired).map(|file| InodeId(file.file)).collect::<Vec<_>>();
    let spans = join_all(files.iter().map(|&file| written_spans(context, file))).await;
    let mut batch = Vec::new();
    let mut bytes = 0;
    for (file, spans) in files.into_iter().zip(spans) {
        for span in spans.map_err(|error| error.to_string())? {
            for block in span.all_blocks().filter(|block| block.block_service == disk.0) {
                let block = expected(&span, block);
                bytes += u64::from(block.size);
                batch.push((SpanKey { file, offset: span.offset }, block));
            }
            if batch.len() >= BATCH_BLOCKS || bytes >= BATCH_BYTES {
                check_blocks(context, disk, std::mem::take(&mut batch), std::mem::take(&mut bytes)).await?;
            }
        }
    }
    check_blocks(context, disk, batch, bytes).await
}

/// Checks a batch of blocks. Succeeds once each block is intact, repaired, or recorded as bad.
async fn check_blocks(
    context: &JanitorContext,
    disk: BlockServiceId,
    batch: Vec<BlockToCheck>,
    bytes: u64,
) -> Result<(), String> {
    if batch.is_empty() {
        return Ok(());
    }
    if !context.works() || context.disks().presence(disk) != Presence::Here {
        return Err("the disk is down, or another janitor has taken over".to_owned());
    }
    context.repair.take(bytes).await;
    let began = Instant::now();
    let verdicts = context.upkeep.check_blocks(batch.iter().map(|(_, block)| *block).collect()).await;
    context.repair.rest(began.elapsed()).await;
    metrics::counter!("eggs_janitor_scrubbed_bytes_total").increment(bytes);
    let mut unchecked = None;
    let mut bad = BTreeMap::<SpanKey, Vec<pb::BadBlock>>::new();
    for ((key, block), verdict) in batch.into_iter().zip(verdicts) {
        let kind = match verdict {
            BlockVerdict::Right => continue,
            BlockVerdict::Missing => pb::BadBlockKind::BadBlockMissing,
            // A refusal means that the block with this id has different contents, or that the disk has been
            // lost in the meantime. A rebuild is harmless in either case.
            BlockVerdict::Corrupt | BlockVerdict::Refused(_) => pb::BadBlockKind::BadBlockCorrupt,
            BlockVerdict::Unknown(why) => {
                unchecked = Some(why);
                continue;
            }
        };
        let report =
            pb::BadBlock { block_service: disk.0, block: block.block, file: key.file.0, kind: kind.into() };
        bad.entry(key).or_default().push(report);
    }
    repair(context, bad).await?;
    unchecked.map_or(Ok(()), Err)
}

/// Rebuilds bad blocks, and reports only those that stay bad, because a disk may lack far more blocks than
/// the registry can record.
async fn repair(context: &JanitorContext, bad: BTreeMap<SpanKey, Vec<pb::BadBlock>>) -> Result<(), String> {
    let claims = &RecentClaims::default();
    let repairs = bad.into_iter().map(|(key, blocks)| async move {
        note_bad(&blocks);
        let places = blocks.iter().map(|block| (BlockServiceId(block.block_service), BlockId(block.block)));
        let fixed = Box::pin(span::fix(context, key, &places.collect::<BTreeSet<_>>(), claims)).await;
        if fixed.is_ok_and(|fixed| !fixed.lost) { Vec::new() } else { blocks }
    });
    let in_flight = context.settings.repairs_in_flight.max(1) as usize;
    let blocks: Vec<pb::BadBlock> =
        stream::iter(repairs.collect::<Vec<_>>()).buffer_unordered(in_flight).concat().await;
    if !blocks.is_empty() {
        let report = Op::ReportBlocks(pb::ReportBlocks { blocks });
        context.registry.call(report).await.map_err(|error| error.to_string())?;
        context.damage.notify_one();
    }
    Ok(())
}

async fn sweep(
    context: &JanitorContext,
    disk: &pb::BlockServiceInfo,
    scrub: &mut pb::DiskScrub,
) -> Result<(), String> {
    // If this cluster was restored, spare the blocks that the original cluster wrote after the backup,
    // because its later backups may reference them. `backups::leftovers` erases those blocks.
    let spared = context.read_registry(pb::ReadRegistry::default()).await?.skipped_blocks;
    let began = Instant::now();
    while scrub.shards_swept < SHARDS.into() && began.elapsed() < TURN {
        unknown_blocks::sweep(context, disk, ShardId(scrub.shards_swept as u8), &spared).await?;
        scrub.shards_swept += 1;
    }
    Ok(())
}
