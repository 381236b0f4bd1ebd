//! Backup rounds for a bucket. A bucket also needs the contents of the files, so each round takes a snapshot
//! of `/`, copies the spans that the bucket lacks, and then records a restore point (a cut) (BK-6). Between
//! rounds the task keeps copying the metadata logs, so that the metadata daemons need not retain them.

use std::collections::BTreeSet;
use std::time::Duration;

use eggs_backup_core::writer::BackupRoundOptions;
use eggs_backup_core::{BackupError, BackupWriter, CutRetention, place};
use eggs_client::upkeep::ServedPlace;
use eggs_janitor_core::Presence;
use eggs_proto::backups::awaits_review;
use eggs_proto::{BlockServiceId, Time, pb};
use tokio::sync::Notify;
use tokio::time::Instant;

use super::changes::{asked_at, registry_index, until_behind};
use super::source::check_clocks;
use super::state::BackupRoundStart;
use super::{INTERVAL, check_if_asked, contents, open, scrub, snapshot};
use crate::context::JanitorContext;

/// The interval between restore points (cuts) in a bucket, while anything changes.
const CUT_INTERVAL: Duration = Duration::from_secs(600);
/// The first pause after a failed round. The pause doubles while rounds keep failing.
const FIRST_RETRY: Duration = Duration::from_secs(2);
const RETRY_INTERVAL: Duration = Duration::from_secs(60);
/// Interval between backup rounds to a bucket while nothing changes, so that old restore points (cuts) are
/// still removed.
const IDLE_INTERVAL: Duration = Duration::from_secs(3600);
/// If the last round took longer than this, most spans are copied before the snapshot is taken, so that
/// restriping is blocked only briefly.
const SHORT_ROUND: Duration = Duration::from_secs(60);

/// Runs the backups to the configured bucket. Never returns.
pub(super) async fn run(context: &JanitorContext) {
    loop {
        let map = context.map.get();
        let Some(id) = bucket_id(&map) else {
            if let Err(error) = snapshot::remove_all_but(context, &[]).await {
                tracing::debug!(%error, "cannot remove the snapshot of the bucket's backup yet");
                tokio::time::sleep(INTERVAL).await;
                continue;
            }
            // The snapshot of a restored backup is retained until an admin has reviewed the restore.
            let is_reviewed = |later: &pb::ClusterMapReply| awaits_review(&map) && !awaits_review(later);
            context.until(|later| bucket_id(later).is_some() || is_reviewed(later)).await;
            continue;
        };
        context.backups.add_bucket(id, context.now());
        tokio::select! {
            () = rounds(context, id) => {}
            () = scrub(context, id) => {}
            () = context.until(|map| bucket_id(map) != Some(id)) => {}
        }
        context.backups.forget(id);
        // The bucket may be offline for a long time, and the snapshot keeps all files of the cluster, so
        // remove the snapshot first. After a failure, the loop tries again.
        let _ = snapshot::remove_all_but(context, &[]).await;
        clear(context, id).await;
    }
}

/// Removes the backups from a bucket that is no longer a backup target, since its objects are erased from now
/// on. Retries until the bucket has left the cluster, or the cluster has a bucket for backups again.
async fn clear(context: &JanitorContext, id: BlockServiceId) {
    while let Err(error) = place::clear(&context.upkeep.backup_place(id)).await {
        tracing::warn!(bucket = %id, %error, "cannot remove the backups in the bucket yet");
        let has_left = |map: &pb::ClusterMapReply| map.block_services.iter().all(|info| info.id != id.0);
        let is_over = context.until(|map| has_left(map) || bucket_id(map).is_some());
        if tokio::time::timeout(RETRY_INTERVAL, is_over).await.is_ok() {
            return;
        }
    }
}

async fn rounds(context: &JanitorContext, id: BlockServiceId) {
    let mut writer = None;
    let mut took = Duration::MAX;
    let mut retry = FIRST_RETRY;
    loop {
        let began = Instant::now();
        let map = context.map.get();
        let begun = context.backups.begin_round(id, context.now());
        let outcome = round(context, id, &mut writer, begun, took > SHORT_ROUND).await;
        took = began.elapsed();
        let next = began + CUT_INTERVAL;
        if outcome.is_ok() {
            retry = FIRST_RETRY;
        }
        let followed = match (outcome, &mut writer) {
            (Ok(()), Some(writer)) => follow_until_due(context, id, writer, &map, next).await,
            (Err(error @ BackupError::Contents(_)), Some(writer)) => {
                context.backups.fail_round(id, begun, &error);
                retry = (retry * 2).min(CUT_INTERVAL);
                follow_until(context, writer, &map, Instant::now() + retry).await
            }
            (outcome, _) => outcome,
        };
        if let Err(error) = followed {
            context.backups.fail_round(id, begun, &error);
            writer.take_if(|_| error.ends_writer());
            let is_asked = context.until(|later| asked_at(later) > asked_at(&map));
            let _ = tokio::time::timeout(retry, is_asked).await;
            retry = (retry * 2).min(RETRY_INTERVAL);
        }
    }
}

async fn round(
    context: &JanitorContext,
    id: BlockServiceId,
    writer: &mut Option<BackupWriter<ServedPlace>>,
    begun: BackupRoundStart,
    may_be_long: bool,
) -> Result<(), BackupError> {
    let map = context.map.get();
    check_clocks(&map)?;
    let writer = match writer {
        Some(writer) => writer,
        None => {
            let opened = open(context, id, keep(&map)).await?;
            // The bucket is responding again, so clear the problem now. The round may take hours.
            context.backups.end_problem(id);
            writer.insert(opened)
        }
    };
    writer.set_keep(keep(&map));
    check_if_asked(context, id, writer, keep(&map), &map).await?;
    let before = writer.complete_at();
    if let Some(newest) = writer.newest().filter(|_| !before.is_unset()) {
        context.backups.found(id, newest);
    }
    writer.follow(context).await?;
    if may_be_long && !has_contents(context, writer, asked_at(&map)) {
        // Ignore failures in these preliminary copies. The last copy, after the snapshot, reports them. Files
        // that have moved to blocks since the last backup get the daily budget first, because no restore point
        // can be made without them.
        if !before.is_unset() {
            let _ = copy(context, writer, before, before).await?;
        }
        let _ = copy(context, writer, before, context.now()).await?;
    }
    let _no_restripes = context.backups.restripes.write().await;
    // A restripe may have ended since the logs were read.
    writer.follow(context).await?;
    let is_complete = has_contents(context, writer, asked_at(&map));
    let copied =
        if is_complete { Ok(before) } else { complete(context, writer, before, asked_at(&map)).await? };
    let complete_at = *copied.as_ref().unwrap_or(&before);
    snapshot::remove_all_but(context, &[before, complete_at]).await?;
    if let Err(why) = &copied
        && has_lost_copies(context, writer).await?
    {
        // A new restore point (cut) would not have complete file contents for any instant, and would let the
        // last complete one expire.
        return Err(BackupError::Contents(why.clone()));
    }
    let is_held = context.backups.is_held();
    let cut =
        writer.cut(context, BackupRoundOptions { not_before: asked_at(&map), complete_at, is_held }).await?;
    snapshot::remove_all_but(context, &[complete_at]).await?;
    context.backups.end_round(id, begun, writer, cut);
    copied.map(drop).map_err(BackupError::Contents)
}

/// Returns whether there is nothing to copy, and the bucket is complete as of `not_before` or later.
fn has_contents(context: &JanitorContext, writer: &BackupWriter<ServedPlace>, not_before: Time) -> bool {
    writer.has_contents(not_before) && !has_skipped_disk_returned(context, writer)
}

/// Returns whether spans that an earlier round skipped as lost may be readable again. A disk that is empty or
/// forgotten may have returned briefly, so that its blocks are now on other disks.
fn has_skipped_disk_returned(context: &JanitorContext, writer: &BackupWriter<ServedPlace>) -> bool {
    let disks = context.disks();
    let empty = context.empty();
    let has_returned =
        |id| empty.contains(&id) || disks.get(id).is_none_or(|disk| disk.presence() == Presence::Here);
    writer.skipped_disks().into_iter().any(has_returned)
}

/// Returns whether a file that is complete in the last backup now lacks a copy, for example after a restripe.
async fn has_lost_copies(
    context: &JanitorContext,
    writer: &BackupWriter<ServedPlace>,
) -> Result<bool, BackupError> {
    let complete_at = writer.complete_at();
    if complete_at.is_unset() {
        return Ok(false);
    }
    let (since, shards) = writer.uncopied_since(complete_at);
    let lacks = contents::lacks_copies(context, shards, since, complete_at).await;
    lacks.map_err(|error| BackupError::Source(error.to_string()))
}

/// Takes a snapshot, and copies all contents as of its instant to the bucket. The inner error explains why
/// some contents are missing.
async fn complete(
    context: &JanitorContext,
    writer: &mut BackupWriter<ServedPlace>,
    before: Time,
    not_before: Time,
) -> Result<Result<Time, String>, BackupError> {
    let instant = snapshot::make(context, not_before).await?;
    // Wait until no more files can be published before that instant.
    writer.read_until_closed(context, instant).await?;
    let copied = copy(context, writer, before, instant).await?;
    Ok(copied.map(|()| instant))
}

/// Copies the spans of the files that were published between two instants to the bucket, and keeps copying
/// the metadata logs meanwhile. If a skipped disk has returned, it also searches all older files.
async fn copy(
    context: &JanitorContext,
    writer: &mut BackupWriter<ServedPlace>,
    before: Time,
    until: Time,
) -> Result<Result<(), String>, BackupError> {
    let (before, still_skipped) = if has_skipped_disk_returned(context, writer) {
        (Time::ZERO, BTreeSet::new())
    } else {
        (before, writer.skipped_disks())
    };
    let (since, shards) = writer.uncopied_since(before);
    let is_done = Notify::new();
    let copying = async {
        let copied = contents::copy(context, shards, since, until).await;
        is_done.notify_one();
        Ok::<_, BackupError>(copied)
    };
    // A backup writer must not be cancelled, so this future ends by itself once the spans are copied.
    let following = async {
        while tokio::time::timeout(INTERVAL, is_done.notified()).await.is_err() {
            follow(context, writer).await?;
        }
        Ok(())
    };
    let (copied, ()) = tokio::try_join!(copying, following)?;
    Ok(copied.map(|skipped| writer.set_skipped_disks(&(&still_skipped | &skipped))))
}

/// Waits until a backup round is due: at `next` or later if something has changed, and immediately if a user
/// requests one. `map` must be from before the last round.
async fn follow_until_due(
    context: &JanitorContext,
    id: BlockServiceId,
    writer: &mut BackupWriter<ServedPlace>,
    map: &pb::ClusterMapReply,
    next: Instant,
) -> Result<(), BackupError> {
    if has_contents(context, writer, Time::ZERO) {
        tokio::select! {
            () = until_behind(context, id, writer, registry_index(map)) => {}
            () = tokio::time::sleep(IDLE_INTERVAL) => return Ok(()),
            () = context.until(|later| asked_at(later) > asked_at(map)) => return Ok(()),
        }
    }
    context.backups.wake(id, context.now());
    follow_until(context, writer, map, next).await
}

/// Keeps copying the metadata logs until `next`, or until a user requests a backup round.
async fn follow_until(
    context: &JanitorContext,
    writer: &mut BackupWriter<ServedPlace>,
    map: &pb::ClusterMapReply,
    next: Instant,
) -> Result<(), BackupError> {
    while Instant::now() < next {
        let is_asked = context.until(|later| asked_at(later) > asked_at(map));
        if tokio::time::timeout(INTERVAL, is_asked).await.is_ok() {
            break;
        }
        if writer.lacks_entries(&context.map.get()) {
            follow(context, writer).await?;
        }
    }
    Ok(())
}

/// Copies new entries of the metadata logs. Ignores errors from the cluster, which may be responding again by
/// the time of the next restore point (cut).
async fn follow(context: &JanitorContext, writer: &mut BackupWriter<ServedPlace>) -> Result<(), BackupError> {
    match writer.follow(context).await {
        Err(BackupError::Source(_)) => Ok(()),
        followed => followed,
    }
}

fn bucket(map: &pb::ClusterMapReply) -> Option<&pb::BackupBucket> {
    map.backup_settings.as_ref()?.bucket.as_ref()
}

pub(super) fn bucket_id(map: &pb::ClusterMapReply) -> Option<BlockServiceId> {
    bucket(map).map(|bucket| BlockServiceId(bucket.block_service))
}

fn keep(map: &pb::ClusterMapReply) -> CutRetention {
    CutRetention::For(bucket(map).map_or(Duration::MAX, |bucket| Duration::from_nanos(bucket.keep_ns)))
}
