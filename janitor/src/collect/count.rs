//! Counts what is due while the collector works, so that people see how much that is. It looks at the same directories as
//! the collector and with the same pauses, and changes nothing.

use std::time::Instant;

use eggs_client::ClientError;
use eggs_janitor_core::collect::{Verdict, Visit, page_entries, size};
use eggs_proto::{InodeId, ShardId, pb};
use futures_util::stream::{self, StreamExt, TryStreamExt};
use pb::JanitorTaskKind::JanitorTaskCollect as Collect;

use super::pace::Pace;
use super::{HOSTS_IN_FLIGHT, Known, LOOK, Round, first_due};
use crate::context::Context;
use crate::jobs;

pub(crate) async fn run(context: &Context) {
    let mut newest_job = 0;
    loop {
        tokio::time::sleep(LOOK).await;
        context.until_it_works().await;
        let jobs = jobs::open(context, Collect);
        if let Some(newer) = jobs.iter().map(|job| job.id).max().filter(|&id| id > newest_job) {
            newest_job = newer;
            context.backlog().outdate(context.now());
        }
        if !context.backlog().begin_count(context.now()) {
            continue;
        }
        let counted = all(context, &jobs).await;
        if let Err(Ended::Failed(error)) = &counted {
            tracing::debug!(%error, "what is due was not counted");
        }
        context.backlog().end_count(counted.is_ok(), context.now());
    }
}

/// Why a count is not whole.
#[derive(Debug, thiserror::Error)]
enum Ended {
    #[error("the collector has stopped")]
    Stopped,
    #[error(transparent)]
    Failed(#[from] ClientError),
}

async fn all(context: &Context, jobs: &[pb::Job]) -> Result<(), Ended> {
    let round = Round::read(context).await?;
    let counter = || Counter { round: &round, jobs, known: Known::new(), pace: Pace::new(context) };
    if !jobs.is_empty() {
        counter().of_jobs().await?;
    }
    let hosts = stream::iter(context.upkeep.shard_hosts()).map(|host| counter().of_host(host));
    hosts.buffer_unordered(HOSTS_IN_FLIGHT).try_collect().await
}

struct Counter<'a> {
    round: &'a Round<'a>,
    jobs: &'a [pb::Job],
    known: Known,
    pace: Pace<'a>,
}

impl Counter<'_> {
    /// Counts in all directories that are or were below the directory of a job.
    async fn of_jobs(mut self) -> Result<(), Ended> {
        for shard in ShardId::all() {
            let mut after = InodeId::NULL;
            loop {
                let began = self.begin_request()?;
                let listed = self.round.context.upkeep.directories_of_shard(shard, after, true).await?;
                self.pace.rest(began).await;
                for directory in listed.directories.iter().map(|place| InodeId(place.directory)) {
                    if self.is_of_job(directory).await? {
                        self.count(directory).await?;
                    }
                }
                match listed.looked_at {
                    0 => break,
                    looked_at => after = InodeId(looked_at),
                }
            }
        }
        Ok(())
    }

    /// Counts in the other directories of a host that are due.
    async fn of_host(mut self, host: ShardId) -> Result<(), Ended> {
        let mut op = first_due(self.round.context);
        loop {
            let began = self.begin_request()?;
            let listed = self.round.context.upkeep.due_directories(host, op).await?;
            self.pace.rest(began).await;
            for directory in listed.directories.iter().copied().map(InodeId) {
                if !self.is_of_job(directory).await? {
                    self.count(directory).await?;
                }
            }
            let last = (listed.last_visit, listed.directories.last().copied().unwrap_or_default());
            if !listed.more || last.0 == 0 || last <= (op.after_visit, op.after_directory) {
                return Ok(());
            }
            (op.after_visit, op.after_directory) = last;
        }
    }

    /// Returns the time, unless the count should end.
    fn begin_request(&self) -> Result<Instant, Ended> {
        let context = self.round.context;
        let goes_on = context.collects() && context.works() && context.backlog().is_counting();
        goes_on.then(Instant::now).ok_or(Ended::Stopped)
    }

    /// Reads the places of a directory, and returns whether it is or was below the directory of a job.
    async fn is_of_job(&mut self, directory: InodeId) -> Result<bool, Ended> {
        let began = self.begin_request()?;
        self.round.learn(self.known.places(), directory).await?;
        self.pace.rest(began).await;
        Ok(self.jobs.iter().any(|job| self.known.places.is_below(directory, InodeId(job.directory))))
    }

    /// Counts in a directory whose places are known.
    async fn count(&mut self, directory: InodeId) -> Result<(), Ended> {
        let Round { context, keepers, now, grace_ns, .. } = self.round;
        let rule = self.known.places.rule(directory, keepers.pins(), *grace_ns);
        if rule.keeps_all(*now) {
            return Ok(());
        }
        let (mut visit, mut entries) = (Visit::new(rule, *now), context.upkeep.dead_entries(directory));
        loop {
            let began = self.begin_request()?;
            match entries.next_page(page_entries(self.pace.is_nearly_full())).await {
                Ok(Some(page)) => {
                    let judged = page.into_iter().flat_map(|entry| visit.entry(entry)).collect();
                    add(self.round, judged).await;
                }
                Ok(None) => break,
                // The directory was removed meanwhile, for example.
                Err(error) if error.refusal().is_some() => break,
                Err(error) => return Err(error.into()),
            }
            self.pace.rest(began).await;
        }
        add(self.round, visit.end()).await;
        Ok(())
    }
}

/// Counts the entries that go. Those that are, or may be, on the way to a snapshot stay (GC-9).
async fn add(Round { context, keepers, .. }: &Round<'_>, judged: Vec<(pb::Entry, Verdict)>) {
    for (entry, verdict) in judged {
        if verdict == Verdict::Goes && matches!(keepers.pin_behind(&context.upkeep, &entry).await, Ok(None)) {
            context.backlog().found(size(&entry));
        }
    }
}
