//! Counts the due entries while the collector works, so that users can see the backlog. The count scans the
//! same directories as the collector, with twice its effort so that it stays ahead, and changes nothing.

use std::time::Instant;

use eggs_client::ClientError;
use eggs_janitor_core::Share;
use eggs_janitor_core::collect::{Verdict, Visit, size};
use eggs_janitor_core::effort::Effort;
use eggs_janitor_core::places::Rule;
use eggs_proto::{InodeId, ShardId, pb};
use futures_util::stream::{self, StreamExt, TryStreamExt};
use pb::JanitorTaskKind::JanitorTaskCollect as Collect;

use super::pace::{effort, rest};
use super::round::{CollectionRound, PLACES_TOGETHER, PlacesCache};
use super::{HOSTS_IN_FLIGHT, JOB_POLL_INTERVAL, first_due, goes_on};
use crate::context::JanitorContext;
use crate::jobs;

pub(crate) async fn run(context: &JanitorContext) {
    let mut newest_job = 0;
    loop {
        tokio::time::sleep(JOB_POLL_INTERVAL).await;
        context.until_next_round(|map| Share::of_upkeep(map, context.boot) != Share::NONE).await;
        let jobs = jobs::open(context, Collect);
        if let Some(newer) = jobs.iter().map(|job| job.id).max().filter(|&id| id > newest_job) {
            newest_job = newer;
            context.backlog.lock().outdate(context.now());
        }
        if !context.backlog.lock().begin_count(context.now()) {
            continue;
        }
        let counted = all(context, &jobs).await;
        if let Err(BacklogCountError::Failed(error)) = &counted {
            tracing::debug!(%error, "cannot count the entries that are due for collection");
        }
        context.backlog.lock().end_count(counted.is_ok(), context.now());
    }
}

/// The reason why a count is incomplete.
#[derive(Debug, thiserror::Error)]
enum BacklogCountError {
    #[error("the collector has stopped")]
    Stopped,
    #[error(transparent)]
    Failed(#[from] ClientError),
}

async fn all(context: &JanitorContext, jobs: &[pb::Job]) -> Result<(), BacklogCountError> {
    let round = CollectionRound::read(context, context.maintenance_share()).await?;
    let counter = || BacklogCounter { round: &round, jobs, known: PlacesCache::new() };
    if !jobs.is_empty() {
        counter().of_jobs().await?;
    }
    let hosts = stream::iter(context.upkeep.shard_hosts()).map(|host| counter().of_host(host));
    hosts.buffer_unordered(HOSTS_IN_FLIGHT).try_collect().await
}

struct BacklogCounter<'a> {
    round: &'a CollectionRound<'a>,
    jobs: &'a [pb::Job],
    known: PlacesCache,
}

impl BacklogCounter<'_> {
    /// Counts the entries due for removal in all directories that are or were below the directory of a
    /// collection job.
    async fn of_jobs(mut self) -> Result<(), BacklogCountError> {
        let share = self.round.share;
        for shard in ShardId::all().filter(|&shard| share.owns(shard)) {
            let mut after = InodeId::NULL;
            loop {
                let began = self.begin_request()?;
                let listed = self.round.context.upkeep.directories_of_shard(shard, after, true).await?;
                rest(self.effort(), began).await;
                self.count_all(
                    listed.directories.iter().map(|place| InodeId(place.directory)).collect(),
                    true,
                )
                .await?;
                match listed.looked_at {
                    0 => break,
                    looked_at => after = InodeId(looked_at),
                }
            }
        }
        Ok(())
    }

    /// Counts the entries due for removal in a host's due directories that no collection job covers.
    async fn of_host(mut self, host: ShardId) -> Result<(), BacklogCountError> {
        let share = self.round.share;
        let mut op = first_due(self.round.context, share);
        loop {
            let began = self.begin_request()?;
            let listed = self.round.context.upkeep.due_directories(host, op).await?;
            rest(self.effort(), began).await;
            // Hosts running 0.3.0 reply for all shares.
            let own = listed.directories.iter().copied().map(InodeId).filter(|id| share.owns(id.shard()));
            self.count_all(own.collect::<Vec<_>>(), false).await?;
            let last = (listed.last_visit, listed.directories.last().copied().unwrap_or_default());
            if !listed.more || last.0 == 0 || last <= (op.after_visit, op.after_directory) {
                return Ok(());
            }
            (op.after_visit, op.after_directory) = last;
        }
    }

    /// Returns the current time, or an error if the count should stop.
    fn begin_request(&self) -> Result<Instant, BacklogCountError> {
        let context = self.round.context;
        let counts = goes_on(context, self.round.share, None) && context.backlog.lock().is_counting();
        counts.then(Instant::now).ok_or(BacklogCountError::Stopped)
    }

    fn effort(&self) -> Effort {
        effort(self.round.context).doubled(1)
    }

    /// Counts the entries due for removal in some of `directories`: those that are or were below a job's
    /// directory if `of_jobs` is set, and the others otherwise.
    async fn count_all(&mut self, directories: Vec<InodeId>, of_jobs: bool) -> Result<(), BacklogCountError> {
        for together in directories.chunks(PLACES_TOGETHER) {
            self.begin_request()?;
            let mut rules = Vec::new();
            for &directory in together {
                let places = self.known.of(self.round, directory, together).await?;
                if self.jobs.iter().any(|job| places.is_below(directory, InodeId(job.directory))) == of_jobs {
                    rules.push((directory, self.round.rule(places, directory)));
                }
            }
            let steps = self.effort().steps().min(rules.len()).max(1);
            let counts = stream::iter(rules).map(|(directory, rule)| self.count(directory, rule, steps));
            counts.buffer_unordered(steps).try_collect::<()>().await?;
        }
        Ok(())
    }

    /// Counts the entries due for removal in one directory. `directories` is the number of directories that
    /// are read concurrently.
    async fn count(
        &self,
        directory: InodeId,
        rule: Rule,
        directories: usize,
    ) -> Result<(), BacklogCountError> {
        let CollectionRound { context, now, .. } = self.round;
        if rule.keeps_all(*now) {
            return Ok(());
        }
        let mut visit = Visit::new(rule, *now);
        let mut entries = context.upkeep.dead_entries(directory);
        loop {
            let began = self.begin_request()?;
            let effort = self.effort();
            entries.skip_deaths_since(visit.due_before());
            match entries.next_page(effort.page_entries(directories)).await {
                Ok(Some(page)) => {
                    let judged = page.into_iter().flat_map(|entry| visit.entry(entry)).collect();
                    add(self.round, judged).await;
                }
                Ok(None) => break,
                // The directory was removed meanwhile, for example.
                Err(error) if error.refusal().is_some() => break,
                Err(error) => return Err(error.into()),
            }
            rest(effort, began).await;
        }
        add(self.round, visit.end()).await;
        Ok(())
    }
}

/// Counts the entries that will be removed. Entries that are, or may be, on the path to a snapshot are kept
/// (GC-9).
async fn add(
    CollectionRound { context, keepers, .. }: &CollectionRound<'_>,
    judged: Vec<(pb::Entry, Verdict)>,
) {
    for (entry, verdict) in judged {
        if verdict == Verdict::Goes
            && matches!(keepers.pin_behind(&context.upkeep, &entry).await, Ok(None))
            && matches!(keepers.leads_to_versions(&context.upkeep, &entry).await, Ok(false))
        {
            context.backlog.lock().found(size(&entry));
        }
    }
}
