//! Keeps exported directories in their buckets (TI-4).
//!
//! A round makes a snapshot, sends what differs from the last one that was finished, records its instant, and removes the older one. A
//! round that was interrupted is repeated with the same snapshot, since the bucket has a part of exactly that difference.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use eggs_client::ClientError;
use eggs_cloud::Bucket;
use eggs_proto::limits::LEVEL_TIERS;
use eggs_proto::{InodeId, Time, pb};
use eggs_trees::{ErrorKind, Event, Observer, Trees};
use futures_util::stream::{FuturesUnordered, StreamExt};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, sleep_until};

use crate::context::Context;

/// The pause between looks at the list of exports.
const LOOK: Duration = Duration::from_secs(1);
/// After a round in which files failed, the next one lists the bucket. So it waits this many intervals.
const FAILED_INTERVALS: u32 = 10;
const PROBLEM_BYTES_MAX: usize = 500;

/// Ends a round when another janitor was chosen, and notes what it leaves out.
struct Watcher {
    context: Arc<Context>,
    /// How many entries no object can stand for, and why one of them.
    left_out: Arc<Mutex<(u64, String)>>,
}

impl Observer for Watcher {
    fn event(&self, event: Event<'_>) {
        if let Event::Skipped(why) = event {
            let mut left_out = self.left_out.lock();
            *left_out = (left_out.0 + 1, why.to_string());
        }
    }

    fn has_stopped(&self) -> bool {
        !self.context.works()
    }
}

/// As the registry takes it.
fn one_line(mut problem: String) -> String {
    problem.truncate(problem.floor_char_boundary(PROBLEM_BYTES_MAX));
    problem.replace(char::is_control, " ")
}

/// Each export has rounds of its own, so a long one does not hold up the others.
pub(crate) async fn run(context: &Arc<Context>) {
    let (mut running, mut ids) = (FuturesUnordered::new(), BTreeSet::new());
    let mut look = Instant::now();
    loop {
        tokio::select! {
            Some(id) = running.next() => drop(ids.remove(&id)),
            () = sleep_until(look) => {
                look = Instant::now() + LOOK.max(context.settings.export_interval / 12);
                let is_due = context.works() && context.map.get().level >= LEVEL_TIERS;
                let exports = if is_due { context.upkeep.exports().await.unwrap_or_default() } else { Vec::new() };
                let new = exports.into_iter().filter(|export| ids.insert(export.id));
                running.extend(new.map(|export| async move {
                    let id = export.id;
                    tokio::select! {
                        () = attend(context, export) => id,
                        () = until_removed(context, id) => id,
                    }
                }));
            }
        }
    }
}

async fn until_removed(context: &Context, id: u64) {
    while context.upkeep.exports().await.map_or(true, |exports| exports.iter().any(|export| export.id == id))
    {
        sleep(LOOK.max(context.settings.export_interval / 12)).await;
    }
}

/// One round, and the pause after it.
async fn attend(context: &Arc<Context>, export: pb::Export) {
    let mut pause = context.settings.export_interval;
    if let Err(problem) = round(context, &export, &mut pause).await.map_err(one_line) {
        metrics::counter!("eggs_janitor_export_failures_total").increment(1);
        if problem != export.problem && context.works() {
            tracing::warn!(
                path = export.path,
                bucket = export.bucket,
                problem,
                "the export has failed, and is tried again"
            );
            let _ = context.upkeep.report_export(pb::Export { problem, ..export }).await;
        }
    }
    sleep(pause).await;
}

async fn round(context: &Arc<Context>, export: &pb::Export, pause: &mut Duration) -> Result<(), String> {
    let (upkeep, directory, said) =
        (&context.upkeep, InodeId(export.directory), |error: ClientError| error.to_string());
    let bucket = Bucket::open(export.bucket.parse()?, &context.settings.cloud)
        .map_err(|error| format!("the janitor: {error}"))?;
    let pins = upkeep.pins().await.map_err(said)?.pins;
    let mut instants =
        BTreeSet::from_iter(pins.iter().filter(|pin| export.has_pin(pin)).map(|pin| pin.instant));
    let at = match instants.last().filter(|&&last| last > export.complete_at) {
        Some(&unfinished) => unfinished,
        None => {
            let (instant, made_by, path) = (context.now().0, "export".to_owned(), export.path.clone());
            let pin = pb::Pin {
                name: export.pin_name(instant),
                directory: directory.0,
                instant,
                made_by,
                path,
                ..Default::default()
            };
            upkeep.put_pin(pin).await.map_err(said)?;
            instants.insert(instant);
            instant
        }
    };
    let since = instants.contains(&export.complete_at).then_some(Time(export.complete_at));
    let left_out = Arc::default();
    let trees = Trees::new(&context.client)
        .observer(Watcher { context: Arc::clone(context), left_out: Arc::clone(&left_out) });
    let sent = trees.export(export.id, directory, (since, Time(at)), &bucket).await;
    metrics::counter!("eggs_janitor_exported_bytes_total")
        .increment(sent.as_ref().unwrap_or_else(|failed| failed.summary()).copied.bytes);
    match &sent {
        Ok(_) => {
            let tag = pb::Export::FINISHED_TAG;
            let problem = match &*left_out.lock() {
                (0, _) => String::new(),
                (1, why) => one_line(format!("{tag}{why}")),
                (count, why) => one_line(format!("{tag}{count} names like {why}")),
            };
            upkeep
                .report_export(pb::Export { complete_at: at, problem, ..export.clone() })
                .await
                .map_err(said)?;
            instants.remove(&at);
        }
        // The same snapshots would fail again, and later changes would wait for ever.
        Err(failed) if matches!(failed.error().kind(), ErrorKind::Incomplete | ErrorKind::Refused) => {
            *pause *= FAILED_INTERVALS;
        }
        Err(failed) => return Err(failed.to_string()),
    }
    // The oldest first: a difference from it would miss what the bucket has of the others.
    for instant in instants {
        context.client.remove_snapshot(directory, &export.pin_name(instant)).await.map_err(said)?;
    }
    sent.map(drop).map_err(|failed| failed.to_string())
}
