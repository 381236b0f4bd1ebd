//! Collection: removes deleted files and old versions that no policy and no snapshot keeps any more, so that
//! their space becomes free.
//!
//! `janitor/core` decides which entries are removed (GC-1 …) and how fast, and the shards check every
//! removal. This file finds the directories in the shards of this janitor's share (JA-15). Regular rounds ask
//! the shards which directories are due, and a `job` scans all directories below a given one. `round` scans a
//! set of directories, `look` scans the entries of one directory, and `count` reports how much is left.
//! `limit` runs its own rounds where a quota limits history.

mod attributes;
pub(crate) mod count;
mod job;
pub(crate) mod limit;
mod look;
mod pace;
mod round;

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use eggs_janitor_core::Share;
use eggs_janitor_core::collect::Sum;
use eggs_proto::{InodeId, ShardId, Time, pb};
use futures_util::stream::{self, StreamExt};
use pb::JanitorTaskKind::JanitorTaskCollect as Collect;

use self::round::CollectionRound;
use crate::context::JanitorContext;
use crate::jobs;

/// How often the cluster map is checked for new collection jobs.
const JOB_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// While the collector works, it refreshes the cluster map this often, so that it soon notices if an operator
/// pauses collection.
const MAP_AGE_MAX: Duration = Duration::from_millis(500);
/// If nothing is due for collection, the pause between rounds gradually grows to this many intervals, so that
/// an idle cluster does little.
const AT_REST: u32 = 12;
/// Maximum number of directories per host that a round starts with.
const DIRECTORIES: u32 = 512;
const HOSTS_IN_FLIGHT: usize = 16;
const WAITS: &str = "waiting for a directory operation that is stuck (`eggsctl txn list`)";

pub(crate) async fn run(context: &JanitorContext) {
    let interval = context.collect_interval();
    let mut wait = interval;
    let mut last = Instant::now();
    let mut is_behind = false;
    let mut was_paused = false;
    let mut hurries = false;
    let mut share = Share::NONE;
    let mut place = None;
    let mut newest_job = 0;
    loop {
        if !std::mem::take(&mut hurries) {
            context.momentum.lock().end(interval, context.now());
            tokio::time::sleep(JOB_POLL_INTERVAL.min(interval)).await;
        }
        if !is_active(context, &mut was_paused).await {
            continue;
        }
        if std::mem::take(&mut was_paused) {
            context
                .board
                .update(Collect, 0, context.now(), |task| (task.paused, task.state) = (false, String::new()));
            wait = Duration::ZERO;
        }
        if std::mem::replace(&mut share, context.maintenance_share()) != share {
            wait = wait.min(interval);
        }
        let open = jobs::open(context, Collect);
        context.board.retain(Collect, |about| about == 0 || open.iter().any(|job| job.directory == about));
        if let Some(job) = job::next(context) {
            if std::mem::replace(&mut newest_job, job.id) != job.id {
                // Forget the snapshot-retained totals of reassigned shards. The janitors that own those
                // shards now count them again.
                context.pinned.lock().forget(|directory, _| !share.owns(directory.shard()));
            }
            context.lateness.lock().asked(context.now());
            place = working(context, job::JobAttempt::new(context, &job, place).run()).await;
            wait = Duration::ZERO;
        }
        job::end_whole(context);
        if last.elapsed() >= wait {
            let (due, is_whole) = due(context, share).await;
            let more = due.iter().any(|host| host.more);
            last = Instant::now();
            wait = match (due.is_empty() && is_whole, more) {
                (true, _) => (wait * 2).clamp(interval, interval * AT_REST),
                (false, false) => interval,
                (false, true) => Duration::ZERO,
            };
            let is_done = due.is_empty() || working(context, round(context, share, due)).await;
            (is_behind, hurries) = (!is_done || more, is_done && more);
        }
        if !is_behind && context.collects() && job::next(context).is_none() {
            context.backlog.lock().end();
        }
    }
}

/// Waits until this janitor has shards to collect, or is the chosen (lead) janitor, which completes jobs.
/// Returns false while collection is not allowed.
async fn is_active(context: &JanitorContext, was_paused: &mut bool) -> bool {
    let takes_part = |map: &pb::ClusterMapReply| {
        context.is_chosen(map) || Share::of_upkeep(map, context.boot) != Share::NONE
    };
    if !takes_part(&context.map.get()) {
        // Other janitors continue the work.
        context.backlog.lock().end();
        context.lateness.lock().stop();
        context.momentum.lock().end(context.collect_interval(), context.now());
    }
    context.until_next_round(takes_part).await;
    if context.collects() {
        return true;
    }
    context.backlog.lock().pause();
    context.lateness.lock().stop();
    if context.map.get().collection_paused {
        context.board.update(Collect, 0, context.now(), |task| {
            (task.paused, task.state) = (true, "paused: `eggsctl gc run` resumes it".to_owned());
        });
        *was_paused = true;
    }
    false
}

/// Returns whether work that began under `share` may continue: collection is not paused, the job was neither
/// cancelled nor replaced, and the share is unchanged.
fn goes_on(context: &JanitorContext, share: Share, job: Option<&pb::Job>) -> bool {
    let is_open = job.is_none_or(|job| context.map.get().jobs.iter().any(|open| open.id == job.id));
    is_open && context.collects() && share != Share::NONE && context.maintenance_share() == share
}

/// Runs work of the collector, and keeps the map fresh meanwhile.
async fn working<T>(context: &JanitorContext, work: impl Future<Output = T>) -> T {
    context.backlog.lock().begin(context.now());
    // Create the task now, so that it reports how late the collector is even if nothing can be removed.
    context.board.update(Collect, 0, context.now(), |_| {});
    let mut work = std::pin::pin!(work);
    loop {
        context.map.refresh();
        if let Ok(result) = tokio::time::timeout(MAP_AGE_MAX, &mut work).await {
            return result;
        }
    }
}

/// Scans the directories that are due, on all hosts concurrently. Returns false if some of them stay due.
async fn round(context: &JanitorContext, share: Share, due: Vec<pb::ListDueReply>) -> bool {
    context.momentum.lock().begin(context.now());
    match CollectionRound::begin(context, share, None).await {
        Ok(Some(round)) => {
            let hosts = stream::iter(due).map(|host| async {
                let directories = host.directories.into_iter().map(InodeId).collect();
                let is_done = round.look_at(directories, &mut Sum::default()).await.unwrap_or(false);
                attributes::collect(&round, host.attribute_shards).await;
                is_done
            });
            let hosts: Vec<bool> = hosts.buffer_unordered(HOSTS_IN_FLIGHT).collect().await;
            return !hosts.contains(&false) && !round.is_stopped();
        }
        Ok(None) => context.board.say(Collect, 0, context.now(), WAITS),
        Err(error) => tracing::debug!(%error, "cannot start a collection round yet"),
    }
    false
}

/// The request for the first directories of a host that are due.
fn first_due(context: &JanitorContext, share: Share) -> pb::ListDue {
    let until = context.now().0.saturating_sub(context.grace_ns());
    let pb::JanitorShare { index: share_index, count: share_count } = share.into();
    pb::ListDue { until, limit: DIRECTORIES, share_index, share_count, ..pb::ListDue::default() }
}

/// Removes the directories and shards outside `share` from a reply, because hosts running 0.3.0 reply for all
/// janitors' shares. If such a page has nothing for this janitor, it cannot continue until the other janitors
/// have collected that page.
fn keep_share(reply: &mut pb::ListDueReply, share: Share) {
    reply.directories.retain(|&directory| share.owns(InodeId(directory).shard()));
    reply.attribute_shards.retain(|&shard| u8::try_from(shard).is_ok_and(|shard| share.owns(ShardId(shard))));
    reply.more &= !reply.directories.is_empty();
}

/// Returns the directories that are due for collection on each host that has some, and whether all hosts
/// replied. Records how long the directories have waited. The request wakes no sleeping Raft group.
async fn due(context: &JanitorContext, share: Share) -> (Vec<pb::ListDueReply>, bool) {
    let op = first_due(context, share);
    let hosts = context.upkeep.hosts_of(|shard| share.owns(shard));
    let asked = stream::iter(hosts).map(|host| async move {
        let reply = context.upkeep.due_directories(host, op).await;
        reply.inspect_err(|error| tracing::debug!(%error, "cannot list a host's directories that are due for collection")).ok()
    });
    let replies: Vec<Option<pb::ListDueReply>> = asked.buffer_unordered(HOSTS_IN_FLIGHT).collect().await;
    let is_whole = replies.iter().all(Option::is_some);
    let mut replies: Vec<pb::ListDueReply> = replies.into_iter().flatten().collect();
    let is_listed = is_whole && replies.iter().all(|reply| !reply.more);
    for reply in &mut replies {
        keep_share(reply, share);
    }
    replies.retain(|reply| !reply.directories.is_empty() || !reply.attribute_shards.is_empty());
    // A directory whose scan time has passed but that is not listed as due was purged, or belongs to another
    // janitor.
    let listed = replies.iter().flat_map(|reply| reply.directories.iter().copied()).collect::<BTreeSet<_>>();
    context.pinned.lock().forget(|directory, next| {
        next.0 <= op.until && (!share.owns(directory.shard()) || is_listed && !listed.contains(&directory.0))
    });
    // Shards running 0.2.0 report only the scheduled visit time of the last listed directory, not the first.
    let first =
        |reply: &pb::ListDueReply| if reply.first_visit == 0 { reply.last_visit } else { reply.first_visit };
    let visits = replies.iter().filter(|reply| !reply.directories.is_empty()).map(first);
    let due_at = visits.min().map(|visit| Time(visit.saturating_add(context.grace_ns())));
    // Update the lateness only from complete replies, because a host that did not reply may be the one that
    // is furthest behind. The collector also stays late while a job makes no progress.
    if is_whole && (due_at.is_some() || job::next(context).is_none()) {
        context.lateness.lock().found(due_at, context.now());
    } else {
        context.lateness.lock().asked(context.now());
    }
    (replies, is_whole)
}
