//! Keeps exported directories up to date in their buckets (TI-4).
//!
//! A round takes a snapshot, sends the differences from the last finished snapshot, records the new instant,
//! and removes the older snapshot. An interrupted round is repeated with the same snapshot, since the bucket
//! has a part of exactly that difference.
//!
//! A round waits while its directory is being removed, and fails if the directory is gone or has lost all its
//! files. The bucket is then left as it is. When another directory has taken the export over, the round
//! compares that directory with the bucket.
//!
//! Each export has one janitor (`tenure`). All state is in the registry, so the janitor's successor continues
//! with the same snapshots.

mod owner;
mod tenure;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use eggs_client::internal::Internal;
use eggs_client::{ClientError, RemovalState, Usage};
use eggs_cloud::Bucket;
use eggs_janitor_core::Share;
use eggs_janitor_core::exports::{
    Entries, WAIT_MAX, WATCHED_FOR, is_assigned, is_foreign, is_in_transition, watched_for,
};
use eggs_proto::backups;
use eggs_proto::limits::{LEVEL_0_4_0, LEVEL_0_5_0, LEVEL_TIERS, PATH_BYTES_MAX};
use eggs_proto::pb::ExportOutcome;
use eggs_proto::tiers::birthmarks;
use eggs_proto::{InodeId, Time, pb};
use eggs_rules::doubt::DestructiveWork;
use eggs_trees::{DirectoryPaths, ErrorKind, Event, Observer, Trees, has_file};
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::time::{Instant, sleep, sleep_until};

use self::tenure::Tenures;
use crate::context::JanitorContext;

/// Minimum interval for polling the list of exports.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Number of intervals to wait after a round in which files failed, because the next round has to list the
/// bucket.
const FAILED_INTERVALS: u32 = 10;
const PROBLEM_BYTES_MAX: usize = 500;
/// A bucket is reopened after this time, since the requests that its server refuses may have changed.
const BUCKET_AGE_MAX: Duration = Duration::from_secs(3600);

/// A bucket that is kept open between rounds, because it learns its server's requirements from refused
/// requests.
struct OpenBucket {
    bucket: Bucket,
    opened: Instant,
    /// The leader epoch that this janitor has written to the bucket's ownership marker.
    marked: Option<pb::Reign>,
}

impl OpenBucket {
    fn new(context: &JanitorContext, export: &pb::Export) -> Result<OpenBucket, ExportRoundError> {
        let address = export.bucket.parse().map_err(ExportRoundError::Other)?;
        let bucket = Bucket::open(address, &context.settings.cloud)
            .map_err(|error| ExportRoundError::Other(format!("the janitor: {error}")))?;
        Ok(OpenBucket { bucket, opened: Instant::now(), marked: None })
    }

    async fn mark(&mut self, context: &JanitorContext, export: &pb::Export) -> Result<(), ExportRoundError> {
        let map = context.map.get();
        if self.marked.as_ref() != map.reigns.last() {
            owner::mark(&self.bucket, export, &map.reigns).await?;
            self.marked = map.reigns.last().copied();
        }
        Ok(())
    }

    /// Keeps updating the bucket's ownership marker, since an export round may take days. Returns only if
    /// another cluster owns the bucket.
    async fn until_foreign(&mut self, context: &JanitorContext, export: &pb::Export) {
        while !matches!(self.mark(context, export).await, Err(ExportRoundError::Foreign)) {
            sleep(poll_interval(context)).await;
        }
    }
}

/// The reason why a round did not finish.
#[derive(Debug, thiserror::Error)]
enum ExportRoundError {
    #[error("the exported directory was removed; the bucket is left unchanged")]
    NoDirectory,
    #[error(
        "all exported files were deleted; the bucket is left unchanged. `eggsctl undelete -r --at {complete_at} PATH` restores them. Or put any file into the directory, and the export will delete the old objects"
    )]
    Emptied { complete_at: u64 },
    #[error(
        "the export belongs to the cluster from which this one was copied, or to another copy of it; the bucket is left unchanged. If that cluster has stopped permanently, repeat `eggsctl export add` here, which undoes that cluster's changes in the bucket"
    )]
    Foreign,
    #[error(transparent)]
    Client(#[from] ClientError),
    /// Some files could not be sent.
    #[error("{0}")]
    Files(String),
    #[error("{0}")]
    Other(String),
}

/// Ends a round when the export is assigned to another janitor.
struct ExportObserver {
    context: Arc<JanitorContext>,
    export: u64,
}

impl Observer for ExportObserver {
    fn event(&self, event: Event<'_>) {
        if let Event::NotKept { path, .. } = event {
            tracing::info!(path, "an exported object lacks some attributes");
        }
        if let Event::Skipped(why) = event {
            tracing::debug!(%why, "an export skipped an entry");
        }
    }

    fn has_stopped(&self) -> bool {
        !is_own(&self.context, self.export) || DestructiveWork::Export.waits(&self.context.map.get())
    }
}

/// Converts a message to a single line of limited length, as the registry requires.
fn one_line(mut problem: String) -> String {
    problem.truncate(problem.floor_char_boundary(PROBLEM_BYTES_MAX));
    problem.replace(char::is_control, " ")
}

/// Runs this janitor's exports. Each export has its own rounds, so a long round does not delay the others.
pub(crate) async fn run(context: &Arc<JanitorContext>) {
    let tenures = Tenures::new(context);
    tokio::join!(tenures.confirm(), start_assigned_exports(context, &tenures));
}

/// Starts the rounds of each export that is assigned to this janitor.
async fn start_assigned_exports(context: &Arc<JanitorContext>, tenures: &Tenures<'_>) {
    let mut running = FuturesUnordered::new();
    let mut ids = BTreeSet::new();
    let mut look = Box::pin(own_exports_after(context, Duration::ZERO));
    loop {
        tokio::select! {
            Some(id) = running.next() => {
                ids.remove(&id);
            }
            exports = &mut look => {
                let pause = poll_interval(context) + context.registry.rest();
                look = Box::pin(own_exports_after(context, pause));
                for id in exports.into_iter().map(|export| export.id).filter(|&id| ids.insert(id)) {
                    running.push(async move {
                        tokio::select! {
                            () = tenures.hold(id, Box::pin(rounds(context, id))) => id,
                            () = until_removed(context, id) => id,
                        }
                    });
                }
            }
        }
    }
}

fn poll_interval(context: &JanitorContext) -> Duration {
    POLL_INTERVAL.max(context.settings.export_interval / 12)
}

fn is_own(context: &JanitorContext, id: u64) -> bool {
    is_assigned(&context.map.get(), context.boot, id)
}

/// Sleeps for `pause`, then returns the exports that this janitor should work on. The list is empty while the
/// registry does not reply.
async fn own_exports_after(context: &JanitorContext, pause: Duration) -> Vec<pb::Export> {
    sleep(pause).await;
    let map = context.map.get();
    // After a restore or a start from older metadata, the bucket may have the only copy of newer files
    // (RG-39).
    let waits = DestructiveWork::Export.waits(&map) || backups::are_unchecked(&map);
    if context.maintenance_share() == Share::NONE || map.level < LEVEL_TIERS || waits {
        return Vec::new();
    }
    let mut exports = context.upkeep.exports().await.unwrap_or_default();
    exports.retain(|export| is_own(context, export.id));
    exports
}

async fn until_removed(context: &JanitorContext, id: u64) {
    while context.upkeep.exports().await.map_or(true, |exports| exports.iter().any(|export| export.id == id))
    {
        sleep(poll_interval(context)).await;
    }
}

/// Runs the rounds of one export in a loop. Each round reads the export's record again, since another janitor
/// may have worked on it.
async fn rounds(context: &Arc<JanitorContext>, id: u64) {
    let mut kept = None;
    loop {
        let next_look = Instant::now() + poll_interval(context);
        let exports = own_exports_after(context, Duration::ZERO).await;
        if let Some(export) = exports.into_iter().find(|export| export.id == id) {
            kept = run_round_and_pause(context, export, kept.take()).await;
        }
        sleep_until(next_look).await;
    }
}

/// Runs one round and the pause after it. Returns the bucket for the next round, unless this round failed.
async fn run_round_and_pause(
    context: &Arc<JanitorContext>,
    mut export: pb::Export,
    kept: Option<OpenBucket>,
) -> Option<OpenBucket> {
    let ours = birthmarks(&context.map.get());
    // A new registry leader does not know the fingerprints of the metadata daemons' data directories yet. The
    // next poll tries again.
    if ours.is_empty() && stores_outcomes(context) {
        return None;
    }
    let kept = kept.filter(|kept| kept.opened.elapsed() < BUCKET_AGE_MAX);
    let was_kept = kept.is_some();
    let outcome = match claim(context, &mut export, ours, kept).await {
        Ok(mut open) => tokio::select! {
            ended = round(context, export.clone(), open.bucket.clone()) => ended.map(|()| open),
            () = open.until_foreign(context, &export) => Err(ExportRoundError::Foreign),
        },
        Err(refusal) => Err(refusal),
    };
    let mut pause = context.settings.export_interval;
    match &outcome {
        Ok(_) => {}
        // The bucket's credentials may have been renewed. The next poll tries with the current ones.
        Err(ExportRoundError::Files(_) | ExportRoundError::Other(_)) if was_kept => return None,
        Err(why) => {
            if matches!(why, ExportRoundError::Files(_)) {
                pause *= FAILED_INTERVALS;
            }
            report_failure(context, export, why).await;
        }
    }
    sleep(pause).await;
    outcome.ok()
}

/// Records this cluster as the owner of the export, unless this cluster is a copy of the owning cluster.
async fn claim(
    context: &JanitorContext,
    export: &mut pb::Export,
    ours: Vec<pb::StoreBirthmark>,
    kept: Option<OpenBucket>,
) -> Result<OpenBucket, ExportRoundError> {
    if is_foreign(export, &ours) {
        return Err(ExportRoundError::Foreign);
    }
    let mut open = kept.map_or_else(|| OpenBucket::new(context, export), Ok)?;
    open.mark(context, export).await?;
    if ours.iter().any(|mark| !export.owner.contains(mark)) {
        export.owner = ours;
        context.upkeep.report_export(export.clone()).await?;
    }
    Ok(open)
}

async fn report_failure(context: &JanitorContext, export: pb::Export, why: &ExportRoundError) {
    metrics::counter!("eggs_janitor_export_failures_total").increment(1);
    let problem = one_line(why.to_string());
    let outcome = match why {
        ExportRoundError::NoDirectory if stores_outcomes(context) => ExportOutcome::NoDirectory,
        ExportRoundError::Foreign => ExportOutcome::Foreign,
        ExportRoundError::Emptied { .. } if context.map.get().level >= LEVEL_0_5_0 => ExportOutcome::Emptied,
        _ => ExportOutcome::Unspecified,
    };
    if (problem != export.problem || outcome != export.outcome()) && is_own(context, export.id) {
        tracing::warn!(
            path = export.path,
            bucket = export.bucket,
            problem,
            "the export failed and will be retried"
        );
        let _ = context.upkeep.report_export(pb::Export { problem, outcome: outcome.into(), ..export }).await;
    }
}

/// Whether the registry stores an export's `outcome` and `left_out`. Without them, every problem counts as a
/// failure.
fn stores_outcomes(context: &JanitorContext) -> bool {
    context.map.get().level >= LEVEL_0_4_0
}

async fn round(
    context: &Arc<JanitorContext>,
    mut export: pb::Export,
    bucket: Bucket,
) -> Result<(), ExportRoundError> {
    let directory = InodeId(export.directory);
    check_not_removed(context, directory).await?;
    let mut instants = own_instants(context, &export).await?;
    let since = instants.contains(&export.complete_at).then_some(Time(export.complete_at));
    let at = match instants.last().filter(|&&last| last > export.complete_at) {
        Some(&unfinished) => unfinished,
        None => make_snapshot(context, &export, since).await?,
    };
    instants.insert(at);
    let has_count = stores_outcomes(context);
    if !has_count {
        // Treat the count of left-out entries as known. Otherwise each round would list the whole tree, for a
        // count that the registry does not store.
        export.left_out = Some(pb::LeftOut::default());
    }
    let trees = Trees::new(&context.client)
        .observer(ExportObserver { context: Arc::clone(context), export: export.id });
    let sent = trees.export_round(&mut export, (since, Time(at)), &bucket).await;
    metrics::counter!("eggs_janitor_exported_bytes_total")
        .increment(sent.as_ref().unwrap_or_else(|failed| failed.summary()).copied.bytes);
    match &sent {
        Ok(_) => {
            let left_out = export.left_out.take().filter(|_| has_count);
            report_finished(context, pb::Export { left_out, ..export.clone() }).await?;
            instants.remove(&at);
        }
        // Retrying with the same snapshots would fail again, and later changes would wait forever.
        Err(failed) if matches!(failed.error().kind(), ErrorKind::Incomplete | ErrorKind::Refused) => {}
        Err(failed) => return Err(ExportRoundError::Other(failed.to_string())),
    }
    // Remove the oldest snapshot first, because a difference from it would miss what the bucket has from the
    // newer ones.
    for instant in instants {
        context.client.remove_snapshot(directory, &export.pin_name(instant)).await?;
    }
    sent.map(drop).map_err(|failed| ExportRoundError::Files(failed.to_string()))
}

async fn check_not_removed(
    context: &JanitorContext,
    directory: InodeId,
) -> Result<RemovalState, ExportRoundError> {
    match context.client.removal_state(directory).await? {
        RemovalState::Gone => Err(ExportRoundError::NoDirectory),
        state => Ok(state),
    }
}

/// Returns the instants of the export's snapshots, and removes the snapshots of directories that the export
/// used before.
async fn own_instants(context: &JanitorContext, export: &pb::Export) -> Result<BTreeSet<u64>, ClientError> {
    let mut pins = context.upkeep.pins().await?.pins;
    pins.retain(|pin| export.has_pin(pin));
    let mut instants = BTreeSet::new();
    for pin in pins {
        if pin.directory == export.directory {
            instants.insert(pin.instant);
        } else {
            context.client.remove_snapshot(InodeId(pin.directory), &pin.name).await?;
        }
    }
    Ok(instants)
}

/// Takes a snapshot and returns its instant. `since` is the instant of the last finished snapshot, if that
/// still exists.
async fn make_snapshot(
    context: &JanitorContext,
    export: &pb::Export,
    since: Option<Time>,
) -> Result<u64, ExportRoundError> {
    let (Time(instant), usage) = settled_instant(context, export).await?;
    if has_lost_all_files(context, export, &usage, since).await? {
        return Err(ExportRoundError::Emptied { complete_at: export.complete_at });
    }
    let pin = pb::Pin {
        name: export.pin_name(instant),
        directory: export.directory,
        instant,
        made_by: "export".to_owned(),
        path: export.path.clone(),
        ..Default::default()
    };
    context.upkeep.put_pin(pin).await?;
    Ok(instant)
}

/// Returns whether a round would empty the bucket. An `rm -r` that is not allowed to remove some directories
/// leaves such a tree.
async fn has_lost_all_files(
    context: &JanitorContext,
    export: &pb::Export,
    usage: &Usage,
    since: Option<Time>,
) -> Result<bool, ClientError> {
    if usage.files > 0 || export.complete_at == 0 || usage.changed_at.0 <= export.complete_at {
        return Ok(false);
    }
    match since {
        Some(since) if Internal(&context.client).has_expired(InodeId(export.directory), since).await? => {
            Ok(false)
        }
        Some(since) => has_file(&context.client.at(since), InodeId(export.directory)).await,
        // After a failed round, the bucket's contents are unknown, and they may be the last copy.
        None => Ok(true),
    }
}

/// Waits for an instant at which the tree is neither being removed nor being undeleted. Also returns its
/// totals.
async fn settled_instant(
    context: &JanitorContext,
    export: &pb::Export,
) -> Result<(Time, Usage), ExportRoundError> {
    let directory = InodeId(export.directory);
    let began = Instant::now();
    let mut before = None;
    loop {
        // Take the instant first, so that both checks see everything that happened up to it.
        let instant = context.now();
        let usage = context.client.patient_census(instant).await?.usage(directory).await?;
        // A removal that has only begun does not mean that the directory is gone, because the removal may
        // still be refused.
        let is_marked = check_not_removed(context, directory).await? == RemovalState::Begun;
        // `undelete` without `-r` brings the directory back empty.
        let is_emptied =
            usage.entries() == 0 && usage.past_files > 0 && usage.changed_at.0 > export.complete_at;
        if export.outcome() == ExportOutcome::NoDirectory && is_emptied {
            return Err(ExportRoundError::NoDirectory);
        }
        let entries = Entries { living: usage.entries(), deleted: usage.past_files };
        let watched = watched_for(context.settings.export_interval, instant.since(usage.deleted_at));
        let is_settled = match before.replace(entries) {
            Some(before) => !is_in_transition(before, entries),
            None => instant.since(usage.changed_at) >= watched,
        };
        if (is_settled && !is_marked) || began.elapsed() >= WAIT_MAX {
            return Ok((instant, usage));
        }
        sleep(watched).await;
    }
}

async fn report_finished(context: &JanitorContext, mut export: pb::Export) -> Result<(), ClientError> {
    let names = export.left_out.as_ref().and_then(|left_out| left_out.names.as_ref());
    export.problem = match names.map_or(0, |names| names.count) {
        0 => String::new(),
        1 => "1 path is left out: it is too long for a key, has a character that the bucket cannot store, or its object \
              would hide a directory"
            .to_owned(),
        count => format!(
            "{count} paths are left out: they are too long for keys, have characters that the bucket cannot store, or \
             their objects would hide directories"
        ),
    };
    export.set_outcome(ExportOutcome::Finished);
    if let Some(path) = new_path(context, &export).await {
        export.path = path;
    }
    context.upkeep.report_export(export).await
}

/// Returns the directory's new path if it was moved. The path is only displayed to users, so the old one is
/// kept if the search fails.
async fn new_path(context: &JanitorContext, export: &pb::Export) -> Option<String> {
    let directory = InodeId(export.directory);
    let paths = DirectoryPaths::new(&context.client);
    let path = paths.check(directory, export.path.clone().into()).await.ok()??;
    let mut path = String::from_utf8_lossy(&path).replace(char::is_control, "?");
    path.truncate(path.floor_char_boundary(PATH_BYTES_MAX));
    if path == export.path {
        return None;
    }
    // `publish` renames the old tree before removing it, and users would not recognize that temporary path.
    sleep(WATCHED_FOR).await;
    let is_being_removed = context.client.is_being_removed(directory).await.ok()?;
    (!is_being_removed).then_some(path)
}
