//! Backs up the metadata. The chosen (lead) janitor runs one task for each backup target (place): the `disk`
//! module handles disks, and the `bucket` module handles the bucket.
//!
//! `eggs-backup-core` chooses the targets and runs the backup rounds. [`BackupTracker`] contains the state
//! that the tasks share with garbage collection and the registry.

mod bucket;
mod changes;
mod clearing;
mod contents;
mod disk;
mod leftovers;
mod snapshot;
mod source;
mod state;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use eggs_backup_core::lines::BackupReview;
use eggs_backup_core::writer::{BackupSizeLimits, BackupWriterConfig};
use eggs_backup_core::{BackupError, BackupWriter, CutRetention, choose, place};
use eggs_client::upkeep::ServedPlace;
use eggs_daemon::BoxFuture;
use eggs_proto::pb::change_backups::Change;
use eggs_proto::pb::registry_request::Op;
use eggs_proto::{BlockServiceId, GroupId, ShardId, Time, pb};
use futures_util::future::{AbortHandle, Abortable};
use futures_util::stream::{FuturesUnordered, StreamExt};

pub(crate) use self::state::{BackupTracker, CATCH_UP_MAX};
use crate::context::JanitorContext;

/// The interval between backup rounds to a disk, while the metadata is changing.
const INTERVAL: Duration = Duration::from_secs(10);
/// Delay between this janitor becoming the chosen (lead) janitor and its first selection of disks for
/// backups. A starting cluster knows all of its disks by then.
const FIRST_CHOICE: Duration = Duration::from_secs(1);
/// A disk that has failed a round is the last choice for this long. The time is short, because each disk of a
/// host may fail one round while the host restarts. It doubles with each further failure.
const PENALTY_MIN: Duration = Duration::from_secs(30);
const PENALTY_MAX: Duration = Duration::from_secs(600);
/// Delay between the first backup round to a target and the first scrub of all backup files there. Later
/// scrubs run daily.
const FIRST_SCRUB: Duration = Duration::from_secs(3600);
const SCRUB_INTERVAL: Duration = Duration::from_secs(24 * 3600);

pub(crate) async fn run(context: &JanitorContext) {
    loop {
        context.until(|map| makes_backups(context, map)).await;
        tokio::time::sleep(FIRST_CHOICE).await;
        tokio::select! {
            () = keep_disks(context) => {}
            () = bucket::run(context) => {}
            () = clearing::run(context) => {}
            () = Box::pin(leftovers::run(context)) => {}
            () = context.until(|map| !makes_backups(context, map)) => {}
        }
        context.backups.forget_all();
    }
}

fn makes_backups(context: &JanitorContext, map: &pb::ClusterMapReply) -> bool {
    context.is_chosen(map) && map.backup_settings.is_some()
}

/// Starts and stops the backup task of each disk as the cluster map changes. Never returns.
async fn keep_disks(context: &JanitorContext) {
    let mut maps = context.map.receiver();
    let mut tasks = FuturesUnordered::<Abortable<BoxFuture<'_, ()>>>::new();
    let mut running = BTreeMap::<BlockServiceId, AbortHandle>::new();
    let mut failed = FailedDisks::default();
    loop {
        let map = maps.borrow_and_update().clone();
        context.backups.follow_hold(&map, context.now());
        let avoided = failed.update(context.backups.failing_disks(), Instant::now());
        let current = running.keys().copied().collect();
        let chosen = choose::disks(&map, &current, &avoided);
        for &id in chosen.difference(&current) {
            let (handle, registration) = AbortHandle::new_pair();
            context.backups.add_disk(id, context.now());
            tasks.push(Abortable::new(Box::pin(disk::run(context, id)), registration));
            running.insert(id, handle);
        }
        for (id, handle) in running.extract_if(.., |id, _| !chosen.contains(id)) {
            tracing::info!(disk = %id, "moving backups to another disk");
            handle.abort();
            context.backups.forget(id);
        }
        tokio::select! {
            Some(_) = tasks.next() => {}
            Ok(()) = maps.changed() => {}
            () = tokio::time::sleep(INTERVAL) => {}
        }
    }
}

/// The disks that have recently failed a round, each with the start and the length of its penalty.
#[derive(Debug, Default)]
struct FailedDisks(BTreeMap<BlockServiceId, (Instant, Duration)>);

impl FailedDisks {
    /// Records the disks whose last round has failed, and returns the disks that are now the last choice.
    fn update(&mut self, failing: Vec<BlockServiceId>, now: Instant) -> BTreeSet<BlockServiceId> {
        self.0.retain(|_, (since, penalty)| now < *since + *penalty + PENALTY_MAX);
        for id in failing {
            let (since, penalty) = self.0.entry(id).or_insert((now, PENALTY_MIN));
            if now >= *since + *penalty {
                *since = now;
                *penalty = PENALTY_MAX.min(*penalty * 2);
            }
        }
        self.0.iter().filter(|(_, (since, penalty))| now < *since + *penalty).map(|(&id, _)| id).collect()
    }
}

/// Reads the newest backup on a backup target every day. If it is damaged, the target's writer starts a new
/// backup. Never returns.
async fn scrub(context: &JanitorContext, id: BlockServiceId) {
    let mut pause = FIRST_SCRUB;
    loop {
        tokio::time::sleep(pause).await;
        pause = SCRUB_INTERVAL;
        if let Err(error) = scrub_newest(context, id).await {
            tracing::warn!(place = %id, %error, "a backup failed its check");
            pause = FIRST_SCRUB;
            context.backups.hurry();
        }
    }
}

async fn scrub_newest(context: &JanitorContext, id: BlockServiceId) -> Result<(), BackupError> {
    let served = context.upkeep.backup_place(id);
    let listing = place::PlaceListing::read(&served).await?;
    let Some(&number) = listing.manifests().last() else { return Ok(()) };
    let manifest = place::read_manifest(&served, number).await?;
    place::scrub(&served, &manifest).await
}

/// Opens the writer for a backup target, and removes what failed rounds have left there, because the next
/// round may need that space.
async fn open(
    context: &JanitorContext,
    place: BlockServiceId,
    keep: CutRetention,
) -> Result<BackupWriter<ServedPlace>, BackupError> {
    let groups = ShardId::all().map(GroupId::from).chain([GroupId::CROSSDIR]).collect();
    let plan = BackupWriterConfig {
        cluster: context.registry.cluster(),
        place,
        groups,
        keep,
        sizes: BackupSizeLimits::default(),
    };
    let open = || Box::pin(BackupWriter::open(context.upkeep.backup_place(place), plan.clone(), context));
    let mut writer = match open().await {
        Err(error) if note_if_ahead(context, place, &error).await => open().await?,
        opened => opened?,
    };
    writer.tidy(context, context.backups.is_held()).await?;
    Ok(writer)
}

/// Reports that the cluster is suspected of running from older metadata, if the error says that a backup has
/// changes that the cluster lacks. Returns whether the cluster map now shows this suspicion.
async fn note_if_ahead(context: &JanitorContext, place: BlockServiceId, error: &BackupError) -> bool {
    let &BackupError::Ahead(cut) = error else { return false };
    tracing::warn!(%place, %error, "keeping a backup for an admin to review");
    let change = Some(Change::NoteNewer(pb::NewerBackup { block_service: place.0, cut: cut.0 }));
    let is_noted = context.registry.call(Op::ChangeBackups(pb::ChangeBackups { change })).await.is_ok();
    context.map.refresh();
    let is_known = context.until(|map| BackupReview::of(map).known_until >= cut);
    is_noted && tokio::time::timeout(INTERVAL, is_known).await.is_ok()
}

/// Verifies the newest backup if a user has requested a new one. A requested backup must not build on one
/// that is damaged or has failed its restore drill.
async fn check_if_asked(
    context: &JanitorContext,
    id: BlockServiceId,
    writer: &mut BackupWriter<ServedPlace>,
    keep: CutRetention,
    map: &pb::ClusterMapReply,
) -> Result<(), BackupError> {
    let Some(settings) = &map.backup_settings else { return Ok(()) };
    if writer.newest().is_none_or(|newest| newest.cut >= settings.asked_at) {
        return Ok(());
    }
    if let Some(failed) =
        settings.drill.as_ref().filter(|drill| drill.block_service == id.0 && !drill.problem.is_empty())
    {
        writer.distrust_before(Time(failed.ended_at), context);
    }
    let checked = async { scrub_newest(context, id).await.and(writer.check().await) };
    match Box::pin(checked).await {
        Err(BackupError::Damaged(why)) => {
            tracing::warn!(place = %id, why, "replacing a damaged backup");
            // The scrub may have deleted the manifest that the writer would continue from.
            *writer = Box::pin(open(context, id, keep)).await?;
            writer.distrust_before(Time::MAX, context);
            Ok(())
        }
        checked => checked.map(drop),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_is_avoided_briefly_after_one_failure_and_longer_after_each_further_one() {
        let start = Instant::now();
        let mut failed = FailedDisks::default();
        for (seconds, fails, is_avoided) in [
            (0, true, true),
            (29, true, true),
            (30, false, false),
            (31, true, true),
            (90, false, true),
            (91, false, false),
            // The earlier failures are forgotten.
            (700, true, true),
            (730, false, false),
        ] {
            let failing = if fails { vec![BlockServiceId(1)] } else { Vec::new() };
            let avoided = failed.update(failing, start + Duration::from_secs(seconds));
            assert_eq!(avoided.contains(&BlockServiceId(1)), is_avoided, "after {seconds} s");
        }
    }
}
