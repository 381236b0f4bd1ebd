//! Takes the snapshots that policies ask for (`daily=7`) when a day or a week begins, and when a user has set
//! a policy. The same round finds policies stored by 0.1.0, whose directories keep everything until the
//! policies are set again.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use eggs_client::ClientError;
use eggs_janitor_core::places::Places;
use eggs_janitor_core::snapshots::{day, due, to_put};
use eggs_proto::retention::{self, Word};
use eggs_proto::{InodeId, ShardId, Time, pb};
use pb::JanitorTaskKind::JanitorTaskCollect as Collect;

use crate::context::JanitorContext;

/// Interval for checking the clock.
const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// A day or week counts as just begun if it began at most this long before a round of taking snapshots. This
/// covers a few polls of the clock.
const JUST_BEGUN: Duration = Duration::from_secs(30);
/// Maximum number of directories with old policies that are named in the report. The registry accepts twice
/// as many.
const NAMED_MAX: usize = 32;

/// The findings of a round that are shown to users.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct RoundReport {
    /// Up to [`NAMED_MAX`] directories whose policy was stored by version 0.1.0, and the total number of such
    /// directories.
    old: Vec<u64>,
    old_total: u64,
    /// Snapshots that policies ask for and that could not be made.
    missing: u64,
}

pub(crate) async fn run(context: &JanitorContext) {
    let mut done = None;
    let mut told = RoundReport::default();
    let mut known = Vec::new();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        context.until_it_works().await;
        let today = day(context.client.date());
        let jobs = jobs(&context.map.get());
        if jobs != known {
            (done, known) = (None, jobs);
        }
        // Snapshots are taken even while collection is paused, because the history that they keep would
        // otherwise be due when collection resumes.
        if done == Some(today) || !context.has_past() {
            continue;
        }
        match round(context).await {
            Ok(found) => {
                done = Some(today);
                // Mostly there is nothing to report, and an idle cluster shows no task.
                if found != told {
                    told = found.clone();
                    context.board.update(Collect, 0, context.now(), |task| {
                        task.old_policies = found.old;
                        task.old_policies_total = found.old_total;
                        task.snapshots_missing = found.missing;
                    });
                }
            }
            Err(error) => tracing::debug!(%error, "not all of today's snapshots are created yet"),
        }
    }
}

/// Returns the collection jobs, and whether each is done. A change in this list may mean that a policy was
/// set: `policy set` creates such a job, which may have to wait. If there are too many jobs it creates none,
/// so even the completion of a job may mean that.
fn jobs(map: &pb::ClusterMapReply) -> Vec<(u64, bool)> {
    let jobs = map.jobs.iter().filter(|job| job.kind() == Collect);
    jobs.map(|job| (job.id, job.progress.as_ref().is_some_and(|progress| progress.done))).collect()
}

/// Checks every directory that has its own policy, and takes the missing snapshots.
async fn round(context: &JanitorContext) -> Result<RoundReport, ClientError> {
    let began = Instant::now();
    let existing = context.upkeep.pins().await?.pins;
    let existing =
        existing.iter().map(|pin| ((pin.listed_at(), pin.name.as_str()), pin)).collect::<BTreeMap<_, _>>();
    let mut found = RoundReport::default();
    for shard in ShardId::all() {
        let mut after = InodeId::NULL;
        loop {
            let page = context.upkeep.directories_of_shard(shard, after, false).await?;
            // Read the time after the page, so that it is later than everything the page reports. The
            // registry accepts instants up to three quarters of the grace period old. Use half, since
            // requests take time.
            let now = context.client.date();
            let accepted = Duration::from_nanos(context.grace_ns() / 2);
            let reach = (JUST_BEGUN + began.elapsed()).min(accepted);
            for place in &page.directories {
                if place.keeps_all {
                    found.old_total += 1;
                    if found.old.len() < NAMED_MAX {
                        found.old.push(place.directory);
                    }
                }
                found.missing += make(context, place, &existing, now, reach).await?;
            }
            after = InodeId(page.looked_at);
            if after.is_null() {
                break;
            }
        }
    }
    Ok(found)
}

/// Makes the snapshots of this day and week, if the directory does not have them, and locks them if a policy
/// says so. Returns how many the registry has refused.
async fn make(
    context: &JanitorContext,
    place: &pb::DirectoryPlaces,
    existing: &BTreeMap<(u64, &str), &pb::Pin>,
    now: Time,
    reach: Duration,
) -> Result<u64, ClientError> {
    let mut refused = 0;
    if place.owner == 0 {
        return Ok(refused);
    }
    for word in [Word::Daily, Word::Weekly] {
        let count = Places::own(place, word);
        let Some(due) = due(InodeId(place.directory), word, count, now, reach) else { continue };
        let due = pb::Pin { instant: context.client.instant_at(Time(due.instant)).0, ..due };
        let made = existing.get(&(due.directory, due.name.as_str())).copied();
        let Some(pin) = to_put(due, made, is_locked(context, place).await?) else { continue };
        let name = pin.name.clone();
        match context.upkeep.put_pin(pin).await {
            Ok(_) => tracing::info!(directory = %InodeId(place.directory), name, "created a snapshot"),
            // There are too many snapshots.
            Err(error) if error.refusal().is_some() => {
                tracing::warn!(directory = %InodeId(place.directory), name, %error, "no snapshot");
                refused += 1;
            }
            Err(error) => return Err(error),
        }
    }
    Ok(refused)
}

/// Returns whether the `locked` policy applies in a directory. If the directory's path to the root cannot be
/// resolved, only its own policy counts.
async fn is_locked(context: &JanitorContext, place: &pb::DirectoryPlaces) -> Result<bool, ClientError> {
    let locked = match context.client.directory_inode(InodeId(place.directory)).await {
        Ok(directory) => retention::locked(directory.policies()),
        Err(error) if error.is_unreachable() => return Err(error),
        Err(_) => place.retention.as_ref().and_then(|retention| retention.kept?.locked),
    };
    Ok(locked == Some(true))
}
