//! A collection job, which scans every directory with deleted entries that is or was below the job's
//! directory.
//!
//! A janitor that does the job alone stores its position in the registry. Several janitors do one part each,
//! and keep their positions in memory.

use bytes::Bytes;
use eggs_client::ClientError;
use eggs_janitor_core::Share;
use eggs_janitor_core::collect::Sum;
use eggs_proto::{InodeId, ShardId, pb};
use pb::JanitorTaskKind::JanitorTaskCollect as Collect;

use super::WAITS;
use super::round::{CollectionRound, PLACES_TOGETHER, PlacesCache};
use crate::context::{JanitorContext, others};
use crate::jobs;

/// Returns the first job for which this janitor has not finished its part.
pub(super) fn next(context: &JanitorContext) -> Option<pb::Job> {
    let share = context.maintenance_share();
    let open = jobs::open(context, Collect);
    let mut parts = context.parts.lock();
    parts.retain(&open);
    open.into_iter().find(|job| share != Share::NONE && !parts.has(job.id, share))
}

/// Completes the collection jobs whose parts all janitors have finished. Only the chosen (lead) janitor does
/// this.
pub(super) fn end_whole(context: &JanitorContext) {
    if !context.works() {
        return;
    }
    let map = context.map.get();
    for job in jobs::open(context, Collect) {
        let whole = context.parts.lock().whole(job.id, others(&map, context.boot));
        match whole {
            Some(gone) => end(context, &job, gone),
            None => context.map.refresh(),
        }
    }
}

/// Returns the progress stored in the registry plus what was removed since.
fn progress(job: &pb::Job, gone: Sum) -> pb::JobProgress {
    let mut progress = job.progress.clone().unwrap_or(pb::JobProgress { id: job.id, ..Default::default() });
    progress.files_done = progress.files_done.saturating_add(gone.entries);
    progress.bytes_done = progress.bytes_done.saturating_add(gone.bytes);
    progress
}

fn end(context: &JanitorContext, job: &pb::Job, gone: Sum) {
    let progress = pb::JobProgress { done: true, cursor: Bytes::new(), ..progress(job, gone) };
    jobs::report_progress(context, job, &progress, "done");
    tracing::info!(path = job.path, entries = progress.files_done, bytes = progress.bytes_done, "collected");
}

/// One attempt at this janitor's part of a job.
pub(super) struct JobAttempt<'a> {
    context: &'a JanitorContext,
    job: &'a pb::Job,
    share: Share,
    /// Whether this janitor's progress is the progress of the whole job.
    is_alone: bool,
    /// The last directory that was scanned.
    last: InodeId,
    gone: Sum,
}

/// The position at which an unfinished attempt stopped.
#[derive(Debug, Clone, Copy)]
pub(super) struct JobResumePoint {
    job: u64,
    share: Share,
    last: InodeId,
    gone: Sum,
}

impl<'a> JobAttempt<'a> {
    pub fn new(
        context: &'a JanitorContext,
        job: &'a pb::Job,
        before: Option<JobResumePoint>,
    ) -> JobAttempt<'a> {
        let share = context.maintenance_share();
        let cursor =
            job.progress.as_ref().and_then(|progress| <[u8; 8]>::try_from(&progress.cursor[..]).ok());
        // Ids of directories begin with their shard, so the stored cursor also identifies the shard. Every
        // janitor's share is finished up to that cursor.
        let last = cursor.map_or(InodeId::NULL, |cursor| InodeId(u64::from_be_bytes(cursor)));
        let before = before.filter(|before| before.job == job.id);
        JobAttempt {
            context,
            job,
            share,
            is_alone: share == Share::ALL && context.works(),
            last: before.filter(|before| before.share == share).map_or(last, |before| before.last),
            gone: before.map(|before| before.gone).unwrap_or_default(),
        }
    }

    /// Runs the attempt. Returns where the next attempt should continue, unless the part is done or the
    /// registry stores the position.
    pub async fn run(mut self) -> Option<JobResumePoint> {
        let JobAttempt { context, job, share, is_alone, .. } = self;
        if let Err(why) = self.shards().await {
            self.tell(&why);
            return (!is_alone).then_some(JobResumePoint {
                job: job.id,
                share,
                last: self.last,
                gone: self.gone,
            });
        }
        if is_alone {
            end(context, job, self.gone);
        } else {
            self.tell("");
            context.parts.lock().finish(job.id, share, self.gone);
        }
        None
    }

    /// Scans the remaining shards. An error explains why the job must continue later.
    async fn shards(&mut self) -> Result<(), String> {
        let share = self.share;
        for shard in ShardId::all().skip(usize::from(self.last.shard().0)).filter(|&shard| share.owns(shard))
        {
            while let Some(looked_at) = self.page(shard).await? {
                self.last = looked_at;
                self.tell(&format!("below {}, shard {shard} of 256", self.job.path));
            }
        }
        Ok(())
    }

    fn tell(&self, state: &str) {
        let JobAttempt { context, job, gone, last, .. } = *self;
        if !self.is_alone {
            return context.board.update(Collect, job.directory, context.now(), |task| {
                (task.spans_done, task.bytes_done) = (gone.entries, gone.bytes);
                state.clone_into(&mut task.state);
            });
        }
        let cursor =
            if last.is_null() { Bytes::new() } else { Bytes::copy_from_slice(&last.0.to_be_bytes()) };
        jobs::report_progress(context, job, &pb::JobProgress { cursor, ..progress(job, gone) }, state);
    }

    /// Scans the next directories of a shard. Returns the last one, or `None` if there are no more.
    async fn page(&mut self, shard: ShardId) -> Result<Option<InodeId>, String> {
        let JobAttempt { context, job, share, .. } = *self;
        if !super::goes_on(context, share, Some(job)) {
            return Err("stopped".to_owned());
        }
        let why = |error: ClientError| error.to_string();
        let after = if self.last.shard() == shard { self.last } else { InodeId::NULL };
        let listed = context.upkeep.directories_of_shard(shard, after, true).await.map_err(why)?;
        if !listed.directories.is_empty() {
            let round = CollectionRound::begin(context, share, Some(job)).await.map_err(why)?.ok_or(WAITS)?;
            let directories: Vec<InodeId> =
                listed.directories.iter().map(|place| InodeId(place.directory)).collect();
            let mut known = PlacesCache::new();
            let mut below = Vec::new();
            for together in directories.chunks(PLACES_TOGETHER).take_while(|_| !round.is_stopped()) {
                for &directory in together {
                    let places = known.of(&round, directory, together).await.map_err(why)?;
                    // The hidden directory of a hard-linked file (anchor) always counts as below the job's
                    // directory, because the file's links may be anywhere.
                    let is_below =
                        directory.is_anchor() || places.is_below(directory, InodeId(job.directory));
                    if is_below {
                        below.push(directory);
                    }
                }
            }
            round.look_at(below, &mut self.gone).await.map_err(why)?;
            if round.is_stopped() {
                return Err("stopped".to_owned());
            }
        }
        Ok((listed.looked_at != 0).then_some(InodeId(listed.looked_at)))
    }
}
