//! Collection: removes deleted files and old versions that no policy and no snapshot keeps any more, so that their
//! space becomes free.
//!
//! `janitor/core` decides which entries are removed (GC-1 …), and the shards check every removal. This file chooses the
//! directories and the speed. Regular rounds ask the shards which directories are due. A job looks at all directories
//! below one. Each host works on one directory at a time. Its requests are short, and pauses follow them, so that clients are not
//! slowed down.

pub(crate) mod count;
mod pace;

use std::sync::PoisonError;
use std::time::{Duration, Instant};

use bytes::Bytes;
use eggs_client::upkeep::{Keepers, Upkeep};
use eggs_client::{ClientError, Refusal};
use eggs_janitor_core::collect::{self, Verdict, Visit, size};
use eggs_janitor_core::places::Places;
use eggs_proto::limits::BATCH_OPS_MAX;
use eggs_proto::{InodeId, ShardId, Time, pb};
use futures_util::future::try_join_all;
use futures_util::stream::{self, StreamExt};
use pb::JanitorTaskKind::JanitorTaskCollect as Collect;

use self::pace::Pace;
use crate::context::Context;
use crate::jobs;

/// The pause between looks at the map for jobs.
const LOOK: Duration = Duration::from_secs(1);
const INTERVAL_MIN: Duration = Duration::from_millis(100);
/// If nothing is due, the pause grows in steps up to this many intervals, so that an idle cluster does little.
const AT_REST: u32 = 12;
/// The most directories of one host in one round.
const DIRECTORIES: u32 = 256;
const HOSTS_IN_FLIGHT: usize = 16;
/// Policies are read again after this time, because people may have changed them.
const DECIDED_FOR: Duration = Duration::from_secs(10);
const WAITS: &str = "waits for a directory operation that does not finish (`eggsctl txn list`)";

pub(crate) async fn run(context: &Context) {
    let interval = context.settings.collect_interval.max(INTERVAL_MIN);
    let (mut wait, mut last) = (interval, Instant::now());
    let (mut is_behind, mut was_paused) = (false, false);
    loop {
        tokio::time::sleep(LOOK.min(interval)).await;
        if !context.works() {
            // Another janitor continues the work.
            context.backlog().end();
        }
        context.until_it_works().await;
        if !context.collects() {
            context.backlog().pause();
            if context.map.get().collection_paused {
                context.board.say(Collect, 0, context.now(), "paused: `eggsctl gc run` continues it");
                was_paused = true;
            }
            continue;
        }
        if std::mem::take(&mut was_paused) {
            context.board.say(Collect, 0, context.now(), "");
        }
        let open = jobs::open(context, Collect);
        context.board.retain(Collect, |about| about == 0 || open.iter().any(|job| job.directory == about));
        if let Some(job) = open.first() {
            context.backlog().begin(context.now());
            work(context, job).await;
        }
        if last.elapsed() >= wait {
            let (due, more) = due(context).await;
            last = Instant::now();
            wait = match (due.is_empty(), more) {
                (true, _) => (wait * 2).clamp(interval, interval * AT_REST),
                (false, false) => interval,
                (false, true) => Duration::ZERO,
            };
            is_behind = !due.is_empty() && (!round(context, due).await || more);
        }
        if !is_behind && context.collects() && jobs::open(context, Collect).is_empty() {
            context.backlog().end();
        }
    }
}

/// Looks at directories that are due. Returns false if that must wait.
async fn round(context: &Context, due: Vec<Vec<InodeId>>) -> bool {
    context.backlog().begin(context.now());
    match Round::begin(context).await {
        Ok(Some(round)) => {
            round.all(due).await;
            return true;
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

/// The directories that are due, for each host that has some, and whether there are more. The question wakes no sleeping
/// group.
async fn due(context: &Context) -> (Vec<Vec<InodeId>>, bool) {
    let asked = stream::iter(context.upkeep.shard_hosts()).map(|host| async move {
        context.upkeep.due_directories(host, first_due(context)).await.unwrap_or_else(|error| {
            tracing::debug!(%error, "a host did not say which directories are due");
            pb::ListDueReply::default()
        })
    });
    let mut replies: Vec<pb::ListDueReply> = asked.buffer_unordered(HOSTS_IN_FLIGHT).collect().await;
    replies.retain(|reply| !reply.directories.is_empty());
    let more = replies.iter().any(|reply| reply.more);
    let due = replies.into_iter().map(|reply| reply.directories.into_iter().map(InodeId).collect());
    (due.collect(), more)
}

/// The places that were read a moment ago. Older ones are read again, because people may have changed policies.
struct Known {
    places: Places,
    since: Instant,
}

impl Known {
    fn new() -> Known {
        Known { places: Places::default(), since: Instant::now() }
    }

    fn places(&mut self) -> &mut Places {
        if self.since.elapsed() > DECIDED_FOR {
            *self = Known::new();
        }
        &mut self.places
    }
}

/// What all removals of one round are based on.
struct Round<'a> {
    context: &'a Context,
    keepers: Keepers,
    /// The instants of the snapshots.
    pinned: Vec<u64>,
    /// The time when the snapshots were read. An entry is due if it was due then (GC-5).
    now: Time,
    grace_ns: u64,
}

impl<'a> Round<'a> {
    /// Reads the snapshots.
    async fn read(context: &'a Context) -> Result<Round<'a>, ClientError> {
        let keepers = context.upkeep.keepers().await?;
        let (pinned, now) = (collect::instants(keepers.pins()), keepers.read_at());
        Ok(Round { context, keepers, pinned, now, grace_ns: context.grace_ns() })
    }

    /// Returns `None` if the round must wait, because a move is under way for so long that directories may be elsewhere
    /// than their rows say.
    async fn begin(context: &'a Context) -> Result<Option<Round<'a>>, ClientError> {
        let round = Round::read(context).await?;
        let transactions = context.client.transactions().await?;
        Ok((!collect::has_to_wait(&transactions, round.now, round.grace_ns)).then_some(round))
    }

    /// Looks at directories of all hosts, at one directory of each host at a time.
    async fn all(&self, due: Vec<Vec<InodeId>>) {
        let hosts = stream::iter(due).map(|directories| self.directories(directories));
        hosts.buffer_unordered(HOSTS_IN_FLIGHT).collect::<()>().await;
    }

    async fn directories(&self, directories: Vec<InodeId>) {
        let (mut known, mut took) = (Known::new(), Duration::ZERO);
        for directory in directories {
            if !self.context.collects() || !self.context.works() {
                return;
            }
            let Err(error) = self.visit(known.places(), directory, &mut took).await else { continue };
            tracing::debug!(%error, %directory, "directory not collected yet");
            // A refusal is about this directory only. Without an answer, the others would fail, too.
            if error.refusal().is_none() {
                return;
            }
        }
    }

    /// Looks at those of the directories that are or were below the directory of a job. Returns false if it was stopped
    /// before the last one.
    async fn below(
        &self,
        job: &pb::Job,
        directories: &[pb::DirectoryPlaces],
        progress: &mut pb::JobProgress,
    ) -> Result<bool, ClientError> {
        let (mut known, mut took) = (Known::new(), Duration::ZERO);
        for directory in directories.iter().map(|place| InodeId(place.directory)) {
            if !goes_on(self.context, job) {
                return Ok(false);
            }
            let places = known.places();
            self.learn(places, directory).await?;
            if !places.is_below(directory, InodeId(job.directory)) {
                continue;
            }
            match self.visit(places, directory, &mut took).await {
                Ok(gone) => {
                    progress.files_done += gone.entries;
                    progress.bytes_done = progress.bytes_done.saturating_add(gone.bytes);
                }
                Err(error) if error.refusal().is_some() => {
                    tracing::debug!(%error, %directory, "directory not collected yet");
                }
                Err(error) => return Err(error),
            }
        }
        // The look at the last one may have been stopped, too.
        Ok(goes_on(self.context, job))
    }

    /// Asks the shards for all places that decide about a directory.
    async fn learn(&self, places: &mut Places, directory: InodeId) -> Result<(), ClientError> {
        loop {
            let missing = places.missing(directory);
            if missing.is_empty() {
                return Ok(());
            }
            let answer = self.context.upkeep.places(&missing).await?;
            places.learn(&missing, answer);
        }
    }

    /// Removes what is due in a directory, and sets the time of the next look. Returns how much was removed.
    ///
    /// `took` is how long the last removal on this host took, also in another directory. Most directories have few
    /// entries, and would otherwise all begin with a short removal, even if the log is slow.
    async fn visit(
        &self,
        places: &mut Places,
        directory: InodeId,
        took: &mut Duration,
    ) -> Result<collect::Sum, ClientError> {
        let began = Instant::now();
        self.learn(places, directory).await?;
        let (pins, upkeep) = (self.keepers.pins(), &self.context.upkeep);
        // While a shard on a way does not answer, the former parents stay, and the entries are collected all the same.
        if places.has_former_parents(directory)
            && let Ok(ways) = self.keepers.ways(upkeep).await
        {
            for (moved, former) in places.take_over(directory, pins, ways, self.now, self.grace_ns) {
                upkeep.forget_parents(moved, former).await?;
            }
        }
        let rule = places.rule(directory, pins, self.grace_ns);
        let mut look = Look {
            round: self,
            directory,
            order: pb::Removal {
                pinned: self.pinned.clone(),
                pins_read_at: self.now.0,
                kept_since: rule.kept_since(self.now).0,
                grace_ns: self.grace_ns,
            },
            visit: Visit::new(rule, self.now),
            gone: collect::Sum::default(),
            pace: Pace::new(self.context),
            took: *took,
            is_stopped: false,
        };
        look.pace.rest(began).await;
        let looked = match look.visit.rule().keeps_all(self.now) {
            true => Ok(()),
            false => look.all().await,
        };
        *took = look.took;
        self.tell(&look);
        match looked {
            // The directory stays due, so the look is repeated as soon as collection continues.
            Ok(()) if look.is_stopped => return Ok(look.gone),
            Ok(()) => {}
            // The directory was purged meanwhile.
            Err(error) if error.is_not_found() => return Ok(look.gone),
            Err(error) => return Err(error),
        }
        self.context.upkeep.visited(directory, look.visit.next()).await?;
        Ok(look.gone)
    }

    fn tell(&self, look: &Look<'_>) {
        let gone = look.gone;
        if gone.entries > 0 {
            self.context.garbage.notify_one();
            metrics::counter!("eggs_janitor_collected_entries_total").increment(gone.entries);
            metrics::counter!("eggs_janitor_collected_bytes_total").increment(gone.bytes);
        }
        // It has not seen all that is pinned.
        if look.is_stopped {
            return;
        }
        let mut pinned = self.context.pinned.lock().unwrap_or_else(PoisonError::into_inner);
        let pinned = pinned.set(look.directory, look.visit.pinned);
        self.context.board.update(Collect, 0, self.context.now(), |task| {
            task.state.clear();
            (task.files_pinned, task.bytes_pinned) = (pinned.entries, pinned.bytes);
        });
    }
}

/// A look at the dead entries of one directory.
struct Look<'a> {
    round: &'a Round<'a>,
    directory: InodeId,
    order: pb::Removal,
    visit: Visit,
    gone: collect::Sum,
    pace: Pace<'a>,
    /// How long the last removal on this host took.
    took: Duration,
    is_stopped: bool,
}

impl Look<'_> {
    /// Whether people have paused collection, or another janitor has taken over. People may pause it because it removes what they
    /// need, so this is asked before every request.
    fn stops(&mut self) -> bool {
        let context = self.round.context;
        // Otherwise the map is some seconds old.
        context.map.refresh();
        self.is_stopped |= !context.collects() || !context.works();
        self.is_stopped
    }

    async fn all(&mut self) -> Result<(), ClientError> {
        let mut entries = self.round.context.upkeep.dead_entries(self.directory);
        let (mut decided, mut due) = (Instant::now(), Vec::new());
        while !self.stops() {
            if decided.elapsed() > DECIDED_FOR {
                decided = Instant::now();
                if !self.has_same_rule().await? {
                    self.visit.postpone();
                    return Ok(());
                }
            }
            let began = Instant::now();
            let page = entries.next_page(collect::page_entries(self.pace.is_nearly_full())).await?;
            let is_last = page.is_none();
            let mut judged: Vec<(pb::Entry, Verdict)> =
                page.into_iter().flatten().flat_map(|entry| self.visit.entry(entry)).collect();
            if is_last {
                judged.extend(self.visit.end());
            }
            self.pace.rest(began).await;
            let goes = judged.into_iter().filter(|(_, verdict)| *verdict == Verdict::Goes);
            due.extend(goes.map(|(entry, _)| entry));
            if is_last || due.len() >= BATCH_OPS_MAX {
                self.remove(std::mem::take(&mut due)).await?;
            }
            if is_last {
                break;
            }
        }
        Ok(())
    }

    /// People may set another policy while a large directory is collected.
    async fn has_same_rule(&self) -> Result<bool, ClientError> {
        let (round, mut places) = (self.round, Places::default());
        round.learn(&mut places, self.directory).await?;
        let rule = places.rule(self.directory, round.keepers.pins(), round.grace_ns);
        Ok(rule == *self.visit.rule())
    }

    /// The look is repeated soon if an entry cannot be removed yet.
    async fn remove(&mut self, due: Vec<pb::Entry>) -> Result<(), ClientError> {
        let mut here = Vec::new();
        for entry in due {
            if self.stops() {
                return Ok(());
            }
            let behind = self.round.keepers.pin_behind(&self.round.context.upkeep, &entry).await;
            if let Ok(Some(pin)) = behind {
                self.visit.pin(&entry, pin);
            } else if let Err(error) = behind {
                tracing::debug!(%error, directory = %self.directory, "the ways to snapshots are not known");
                self.visit.postpone();
            } else if self.has_older_name(&entry).await? {
                self.visit.postpone();
            } else if takes_transaction(self.directory, &entry) {
                self.remove_inode(entry).await?;
            } else {
                here.push(entry);
            }
        }
        let mut here = &here[..];
        while !here.is_empty() && !self.stops() {
            let (began, nearly_full) = (Instant::now(), self.pace.is_nearly_full());
            let (together, later) =
                here.split_at(collect::entries_together(nearly_full, self.took).min(here.len()));
            here = later;
            // Requests of clients come between short batches, and all of these wait for the log together.
            let batches = together.chunks(collect::batch_entries(nearly_full));
            let replies = try_join_all(batches.clone().map(|batch| self.collect(batch))).await?;
            for (batch, reply) in batches.zip(replies) {
                for (index, entry) in (0..).zip(batch) {
                    match reply.left.binary_search(&index) {
                        Ok(_) => self.visit.postpone(),
                        Err(_) => self.went(entry, size(entry)),
                    }
                }
            }
            self.took = began.elapsed();
            self.pace.rest(began).await;
        }
        Ok(())
    }

    async fn collect(&self, batch: &[pb::Entry]) -> Result<pb::CollectReply, ClientError> {
        let death = |entry: &pb::Entry| pb::CollectedDeath {
            name: entry.name.clone(),
            died_at: entry.died_at,
            target: entry.target,
        };
        let deaths = batch.iter().map(death).collect();
        let op = pb::Collect { directory: self.directory.0, removal: Some(self.order.clone()), deaths };
        self.round.context.upkeep.collect(op).await
    }

    /// Whether the inode still has an older name on another shard (GC-2). The directory's shard checks its own names
    /// itself.
    async fn has_older_name(&self, entry: &pb::Entry) -> Result<bool, ClientError> {
        let Some(older) = &entry.came_from else { return Ok(false) };
        let directory = InodeId(older.directory);
        if directory.shard() == self.directory.shard() {
            return Ok(false);
        }
        let died_at = if older.died_at == 0 { entry.created_at } else { older.died_at };
        let upkeep = &self.round.context.upkeep;
        upkeep.has_death(directory, &older.name, Time(died_at), InodeId(entry.target)).await
    }

    /// Removes an entry that owns a directory, or a file of another shard.
    async fn remove_inode(&mut self, entry: pb::Entry) -> Result<(), ClientError> {
        let (began, upkeep, target) = (Instant::now(), &self.round.context.upkeep, InodeId(entry.target));
        let mut bytes = 0;
        if target.is_directory() {
            // Its own entries go first (GC-7). To ask costs far less than a transaction that is refused.
            if has_dead_entries(upkeep, target).await? {
                self.pace.rest(began).await;
                self.visit.postpone();
                return Ok(());
            }
        } else {
            let attributes = upkeep.attributes_of(target).await?.unwrap_or_default();
            if attributes.held_until > self.round.context.now().0 {
                self.visit.postpone();
                return Ok(());
            }
            bytes = attributes.size;
        }
        let op = pb::PurgeInode {
            directory: self.directory.0,
            name: entry.name.clone(),
            died_at: entry.died_at,
            target: entry.target,
            removal: Some(self.order.clone()),
        };
        let removed = upkeep.collect_inode(op).await;
        self.pace.rest(began).await;
        match removed {
            Ok(()) => self.went(&entry, bytes),
            // The directory is not empty, or the entry was undeleted or is locked.
            Err(error) if error.refusal().is_some_and(|kind| kind != Refusal::PermissionDenied) => {
                self.visit.postpone();
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Counts a removed entry. `bytes` is the size of its file, which the entry does not have if that is on another shard.
    fn went(&mut self, entry: &pb::Entry, bytes: u64) {
        self.gone.add(bytes);
        let (context, now) = (self.round.context, self.round.context.now());
        context.backlog().removed(size(entry), now);
        context.board.update(Collect, 0, now, |task| {
            task.spans_done += 1;
            task.bytes_done = task.bytes_done.saturating_add(bytes);
        });
    }
}

/// False also if the shard refuses the question.
async fn has_dead_entries(upkeep: &Upkeep, directory: InodeId) -> Result<bool, ClientError> {
    match upkeep.dead_entries(directory).next_page(1).await {
        Ok(page) => Ok(page.is_some_and(|page| !page.is_empty())),
        Err(error) if error.refusal().is_some() => Ok(false),
        Err(error) => Err(error),
    }
}

fn takes_transaction(directory: InodeId, entry: &pb::Entry) -> bool {
    let target = InodeId(entry.target);
    entry.owned && (target.is_directory() || target.shard() != directory.shard())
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
        let round = Round::begin(context).await.map_err(why)?.ok_or(WAITS)?;
        if !round.below(job, &listed.directories, progress).await.map_err(why)? {
            return Err("stopped".to_owned());
        }
    }
    Ok((listed.looked_at != 0).then_some(InodeId(listed.looked_at)))
}
