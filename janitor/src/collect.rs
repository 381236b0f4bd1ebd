//! Collection: removes deleted files and old versions that no policy and no snapshot keeps any more, so that their
//! space becomes free.
//!
//! `janitor/core` decides which entries are removed (GC-1 …) and how fast, and the shards check every removal. This file finds
//! the directories. Regular rounds ask the shards which ones are due, and a job looks at all directories below one. `round` looks at
//! them, `look` at the entries of one, and `count` tells people how much is left.

mod attributes;
pub(crate) mod count;
mod look;
mod pace;
mod round;

use std::time::{Duration, Instant};

use bytes::Bytes;
use eggs_client::ClientError;
use eggs_janitor_core::collect::Sum;
use eggs_proto::{InodeId, ShardId, Time, pb};
use futures_util::stream::{self, StreamExt};
use pb::JanitorTaskKind::JanitorTaskCollect as Collect;

use self::round::{Known, PLACES_TOGETHER, Round};
use crate::context::Context;
use crate::jobs;

/// The pause between looks at the map for jobs.
const LOOK: Duration = Duration::from_secs(1);
/// While the collector works, it asks for the map this often, so that it soon hears of a pause.
const MAP_AGE_MAX: Duration = Duration::from_millis(500);
/// If nothing is due, the pause grows in steps up to this many intervals, so that an idle cluster does little.
const AT_REST: u32 = 12;
/// The most directories of one host that a round begins with.
const DIRECTORIES: u32 = 512;
const HOSTS_IN_FLIGHT: usize = 16;
const WAITS: &str = "waits for a directory operation that does not finish (`eggsctl txn list`)";

pub(crate) async fn run(context: &Context) {
    let interval = context.collect_interval();
    let (mut wait, mut last) = (interval, Instant::now());
    let (mut is_behind, mut was_paused, mut hurries) = (false, false, false);
    loop {
        if !std::mem::take(&mut hurries) {
            tokio::time::sleep(LOOK.min(interval)).await;
        }
        if !context.works() {
            // Another janitor continues the work.
            context.backlog.lock().end();
            context.lateness.lock().stop();
        }
        context.until_it_works().await;
        if !context.collects() {
            context.backlog.lock().pause();
            context.lateness.lock().stop();
            if context.map.get().collection_paused {
                context.board.update(Collect, 0, context.now(), |task| {
                    (task.paused, task.state) = (true, "paused: `eggsctl gc run` continues it".to_owned());
                });
                was_paused = true;
            }
            continue;
        }
        if std::mem::take(&mut was_paused) {
            context
                .board
                .update(Collect, 0, context.now(), |task| (task.paused, task.state) = (false, String::new()));
            wait = Duration::ZERO;
        }
        let open = jobs::open(context, Collect);
        context.board.retain(Collect, |about| about == 0 || open.iter().any(|job| job.directory == about));
        if let Some(job) = open.first() {
            context.lateness.lock().asked(context.now());
            working(context, work(context, job)).await;
            wait = Duration::ZERO;
        }
        if last.elapsed() >= wait {
            let (due, is_whole) = due(context).await;
            let more = due.iter().any(|host| host.more);
            last = Instant::now();
            wait = match (due.is_empty() && is_whole, more) {
                (true, _) => (wait * 2).clamp(interval, interval * AT_REST),
                (false, false) => interval,
                (false, true) => Duration::ZERO,
            };
            let is_done = due.is_empty() || working(context, round(context, due)).await;
            (is_behind, hurries) = (!is_done || more, is_done && more);
        }
        if !is_behind && context.collects() && jobs::open(context, Collect).is_empty() {
            context.backlog.lock().end();
        }
    }
}

/// Runs work of the collector, and keeps the map fresh meanwhile.
async fn working<T>(context: &Context, work: impl Future<Output = T>) -> T {
    context.backlog.lock().begin(context.now());
    // The task says how late the collector is, also if it cannot remove anything.
    context.board.update(Collect, 0, context.now(), |_| {});
    let mut work = std::pin::pin!(work);
    loop {
        context.map.refresh();
        if let Ok(result) = tokio::time::timeout(MAP_AGE_MAX, &mut work).await {
            return result;
        }
    }
}

/// Looks at the directories that are due, on all hosts at the same time. Returns false if some of them stay due.
async fn round(context: &Context, due: Vec<pb::ListDueReply>) -> bool {
    match Round::begin(context, None).await {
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
        Err(error) => tracing::debug!(%error, "nothing is collected yet"),
    }
    false
}

/// The request for the first directories of a host that are due.
fn first_due(context: &Context) -> pb::ListDue {
    let until = context.now().0.saturating_sub(context.grace_ns());
    pb::ListDue { until, limit: DIRECTORIES, ..pb::ListDue::default() }
}

/// The directories that are due, for each host that has some, and whether all hosts have answered. Notes how long they have
/// waited. The question wakes no sleeping group.
async fn due(context: &Context) -> (Vec<pb::ListDueReply>, bool) {
    let asked = stream::iter(context.upkeep.shard_hosts()).map(|host| async move {
        let reply = context.upkeep.due_directories(host, first_due(context)).await;
        reply
            .inspect_err(|error| tracing::debug!(%error, "a host did not say which directories are due"))
            .ok()
    });
    let replies: Vec<Option<pb::ListDueReply>> = asked.buffer_unordered(HOSTS_IN_FLIGHT).collect().await;
    let is_whole = replies.iter().all(Option::is_some);
    let mut replies: Vec<pb::ListDueReply> = replies.into_iter().flatten().collect();
    replies.retain(|reply| !reply.directories.is_empty() || !reply.attribute_shards.is_empty());
    // Shards of 0.2.0 tell only the last visit.
    let first =
        |reply: &pb::ListDueReply| if reply.first_visit == 0 { reply.last_visit } else { reply.first_visit };
    let visits = replies.iter().filter(|reply| !reply.directories.is_empty()).map(first);
    let due_at = visits.min().map(|visit| Time(visit.saturating_add(context.grace_ns())));
    // The host that is silent may be the one that is furthest behind. A job that makes no progress stays late, too.
    match is_whole && (due_at.is_some() || jobs::open(context, Collect).is_empty()) {
        true => context.lateness.lock().found(due_at, context.now()),
        false => context.lateness.lock().asked(context.now()),
    }
    (replies, is_whole)
}

/// Continues a job: looks at every directory with dead entries that is or was below the job's directory. The cursor is
/// the last directory that was looked at.
async fn work(context: &Context, job: &pb::Job) {
    let mut progress = job.progress.clone().unwrap_or(pb::JobProgress { id: job.id, ..Default::default() });
    let mut last = <[u8; 8]>::try_from(&progress.cursor[..]).map_or(InodeId::NULL, |cursor| {
        // Ids of directories begin with their shard.
        InodeId(u64::from_be_bytes(cursor))
    });
    for shard in ShardId::all().skip(usize::from(last.shard().0)) {
        loop {
            if !goes_on(context, job) {
                return;
            }
            let after = if last.shard() == shard { last } else { InodeId::NULL };
            match page(context, job, shard, after, &mut progress).await {
                Ok(Some(looked_at)) => last = looked_at,
                Ok(None) => break,
                Err(why) => return jobs::tell(context, job, &progress, &why),
            }
            progress.cursor = Bytes::copy_from_slice(&last.0.to_be_bytes());
            jobs::tell(context, job, &progress, &format!("below {}, shard {shard} of 256", job.path));
        }
    }
    progress.done = true;
    progress.cursor = Bytes::new();
    jobs::tell(context, job, &progress, "done");
    tracing::info!(path = job.path, entries = progress.files_done, bytes = progress.bytes_done, "collected");
}

/// Whether to continue with a job: it was neither cancelled nor replaced, and people have not paused collection.
fn goes_on(context: &Context, job: &pb::Job) -> bool {
    jobs::goes_on(context, job) && context.collects()
}

/// Looks at the next directories of a shard. Returns the last one, or `None` if there are no more. An error says why
/// the job must continue later.
async fn page(
    context: &Context,
    job: &pb::Job,
    shard: ShardId,
    after: InodeId,
    progress: &mut pb::JobProgress,
) -> Result<Option<InodeId>, String> {
    let why = |error: ClientError| error.to_string();
    let listed = context.upkeep.directories_of_shard(shard, after, true).await.map_err(why)?;
    if !listed.directories.is_empty() {
        let round = Round::begin(context, Some(job)).await.map_err(why)?.ok_or(WAITS)?;
        let directories: Vec<InodeId> =
            listed.directories.iter().map(|place| InodeId(place.directory)).collect();
        let (mut known, mut below, mut gone) = (Known::new(), Vec::new(), Sum::default());
        for together in directories.chunks(PLACES_TOGETHER).take_while(|_| !round.is_stopped()) {
            for &directory in together {
                let places = known.of(&round, directory, together).await.map_err(why)?;
                // The names of an anchor may be anywhere.
                let is_below = directory.is_anchor() || places.is_below(directory, InodeId(job.directory));
                below.extend(is_below.then_some(directory));
            }
        }
        let looked = round.look_at(below, &mut gone).await;
        progress.files_done += gone.entries;
        progress.bytes_done = progress.bytes_done.saturating_add(gone.bytes);
        looked.map_err(why)?;
        if round.is_stopped() {
            return Err("stopped".to_owned());
        }
    }
    Ok((listed.looked_at != 0).then_some(InodeId(listed.looked_at)))
}
