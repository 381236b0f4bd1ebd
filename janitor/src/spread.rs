//! Moves blocks of under-spread spans to other failure domains, and improves automatically chosen (fitted)
//! layouts (JA-8, JA-9, JA-17).
//!
//! The shards count spans by shape (layout and distribution of blocks), and the cluster map has the sum. A
//! pass lists the files of one shape that the disks can improve, and moves their blocks page by page. Below
//! feature level 3 the shards count nothing, so one janitor reads all files in rounds instead. Nothing is
//! stored.

use std::time::{Duration, Instant};

use eggs_client::{ClientError, Span};
use eggs_janitor_core::passes::{Outcome, Passes};
use eggs_janitor_core::refit::{better, is_urgent};
use eggs_janitor_core::rounds::Rounds;
use eggs_janitor_core::spread::{Tally, step};
use eggs_janitor_core::{Share, SpanKey};
use eggs_proto::pb::JanitorTaskKind::JanitorTaskSpread as Spread;
use eggs_proto::{BlockId, BlockServiceId, InodeId, ShardId, pb};
use futures_util::stream::{self, StreamExt};

use crate::claims::RecentClaims;
use crate::context::{JanitorContext, PAGE};
use crate::refit;
use crate::repair::scan::{FILES_IN_FLIGHT, ShardFailures, written_spans};
use crate::repair::span::{self, BadBlockSet, SpanRepairResult};

/// How often to check whether spreading is due, either for one span shape (a pass) or for all files (a
/// round).
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a page is this many times as long as it took to read, so that spreading keeps the shards
/// busy for only a quarter of the time.
const REST: u32 = 3;
/// The longest pause after a page. A shard that was merely unresponsive needs no pause.
const REST_MAX: Duration = Duration::from_secs(5);
/// Suffix of the task's state while a round is outstanding, since a 0.2.0 registry passes on the state but
/// not `round_owed`. `eggs_shuckle_core::released` looks for these words.
const OWED: &str = " (must read all files)";

pub(crate) async fn run(context: &JanitorContext) {
    if context.settings.spread_interval.is_zero() {
        std::future::pending::<()>().await;
    }
    rounds(context).await;
    loop {
        passes(context, context.until_it_shares().await).await;
    }
}

/// Spreads spans, one shape per pass, until this janitor's share of files changes.
async fn passes(context: &JanitorContext, share: Share) {
    let mut passes = Passes::new(context.settings.spread_interval);
    let started = Instant::now();
    let mut next = |ended: Option<(&pb::ShapeCount, Outcome)>| {
        if let Some((count, outcome)) = ended {
            passes.end(count, outcome, started.elapsed());
        }
        let counts = counts(context);
        let count = passes.next(&counts, &context.disks(), started.elapsed(), context.is_repairing())?;
        Some((count.clone(), passes.share(count, share)))
    };
    let mut trouble = None;
    while context.share() == share {
        tokio::time::sleep(POLL_INTERVAL).await;
        while let Some((count, files)) = next(None).filter(|_| context.share() == share) {
            let shape = count.shape.clone().unwrap_or_default();
            let mut walk = SpreadWalk::new(context, files, Some(&shape)).await;
            let is_first = |count: &pb::ShapeCount| {
                count.shape.as_ref().is_some_and(|shape| is_urgent(shape, &context.disks()))
            };
            let mut gives_way = || {
                !is_first(&count)
                    && (context.is_repairing() || next(None).is_some_and(|(other, _)| is_first(&other)))
            };
            while context.share() == share && !gives_way() && walk.page().await {}
            next(Some((&count, walk.outcome())));
            trouble = walk.trouble.result().err();
        }
        let tally = Tally::of(&counts(context), &context.disks());
        trouble.take_if(|_| tally.movable == 0);
        tell(context, tally, 0, trouble.as_ref());
    }
}

fn counts(context: &JanitorContext) -> pb::SpanCounts {
    context.map.get().spans.as_ref().and_then(|spans| spans.counts.clone()).unwrap_or_default()
}

/// Spreads spans in rounds that read all files, until the shards begin to count their spans by shape.
async fn rounds(context: &JanitorContext) {
    let mut rounds = Rounds::new(context.settings.spread_interval);
    let started = Instant::now();
    let is_needed = || context.map.get().spans.is_none();
    let look = |rounds: &mut Rounds| {
        rounds.see(&context.disks(), started.elapsed());
        context.board.update(Spread, 0, context.now(), |task| {
            task.round_owed = rounds.is_owed();
            task.state = task.state.replace(OWED, "") + if task.round_owed { OWED } else { "" };
        });
    };
    loop {
        context.until_next_round(|map| map.spans.is_some() || context.is_chosen(map)).await;
        if !is_needed() {
            return context.board.retain(Spread, |_| false);
        }
        look(&mut rounds);
        if rounds.begin(started.elapsed()) | rounds.resume(context.is_repairing()) {
            let mut walk = SpreadWalk::new(context, Share::ALL, None).await;
            // Observe the disks after each page, because a host may go offline and come back within one
            // round.
            while context.works() && is_needed() && walk.page().await {
                look(&mut rounds);
            }
            tell(context, walk.found, 0, walk.trouble.first());
            rounds.end(started.elapsed(), walk.outcome().is_whole);
            if walk.gave_way {
                rounds.postpone();
            }
            look(&mut rounds);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Reports the progress of spreading. `span_bytes` is the average number of bytes moved per span, used to
/// estimate the rest.
fn tell(context: &JanitorContext, tally: Tally, span_bytes: u64, trouble: Option<&ClientError>) {
    // The tally covers the whole cluster, and the registry adds up the tasks of all janitors, so only the
    // chosen janitor reports it.
    let is_chosen = context.works();
    if is_chosen {
        metrics::gauge!("eggs_janitor_spans").set(tally.spans as f64);
        metrics::gauge!("eggs_janitor_under_spread_spans").set(tally.under_spread() as f64);
    }
    // An empty cluster shows no task.
    if tally.spans == 0 && context.map.get().spans.is_some() {
        return context.board.retain(Spread, |_| false);
    }
    let tally = if is_chosen { tally } else { Tally::default() };
    context.board.update(Spread, 0, context.now(), |task| {
        (task.spans_done, task.spans_total) = (tally.spans.saturating_sub(tally.under_spread()), tally.spans);
        task.bytes_total = task.bytes_done.saturating_add(tally.movable.saturating_mul(span_bytes));
        task.state = match trouble {
            None if is_chosen => tally.to_string(),
            None => String::new(),
            Some(error) if is_chosen => format!("{tally}; some will be retried later: {error}"),
            Some(error) => format!("some will be retried later: {error}"),
        };
    });
}

/// Returns the blocks that readers and scrub have reported as bad. If they really are bad, they are repaired
/// before their spans are spread.
async fn reported(context: &JanitorContext) -> BadBlockSet {
    let reports = context.reports().await;
    reports.iter().map(|report| (BlockServiceId(report.block_service), BlockId(report.block))).collect()
}

/// Pauses to spare a shard, after reading a page that was started at `began`.
pub(crate) async fn rest(began: Instant) {
    tokio::time::sleep((began.elapsed() * REST).min(REST_MAX)).await;
}

/// A span that can be improved.
#[derive(Debug, Clone, Copy)]
struct SpanToSpread {
    key: SpanKey,
    is_urgent: bool,
    refits: bool,
}

impl SpanToSpread {
    /// Re-encodes the span in a better layout if needed, and spreads its blocks. Also returns the resulting
    /// span.
    async fn run(
        self,
        context: &JanitorContext,
        bad: &BadBlockSet,
        claims: &RecentClaims,
    ) -> Result<(SpanRepairResult, Span), ClientError> {
        let refitted = if self.refits { refit::improve(context, self.key, bad, claims).await? } else { None };
        let (moved, span) = span::spread(context, self.key, bad).await?;
        Ok((refitted.unwrap_or(moved), span))
    }
}

/// A walk over files that spreads their spans.
#[derive(Debug)]
struct SpreadWalk<'a> {
    context: &'a JanitorContext,
    share: Share,
    /// The span shape whose files are walked, or `None` for all files.
    shape: Option<&'a pb::Shape>,
    bad: BadBlockSet,
    claims: RecentClaims,
    /// The remaining shards, with the next one last. `after` is the last file that was read from that shard.
    shards: Vec<ShardId>,
    after: InodeId,
    /// Counts of the spans that were read, in their state after spreading.
    found: Tally,
    moved_spans: u64,
    moved_bytes: u64,
    /// Failures that caused shards to be skipped or spans not to move.
    trouble: ShardFailures,
    /// Whether some failed work must be retried soon. Spans that are under-spread but not urgent are not
    /// worth another walk over all files.
    has_failed: bool,
    /// Whether under-spread spans that are not urgent were skipped, because repairs take priority.
    gave_way: bool,
}

impl<'a> SpreadWalk<'a> {
    async fn new(context: &'a JanitorContext, share: Share, shape: Option<&'a pb::Shape>) -> SpreadWalk<'a> {
        let bad = reported(context).await;
        let shards = share.shards().collect();
        let after = InodeId::NULL;
        let found = Tally::default();
        let trouble = ShardFailures::default();
        SpreadWalk {
            context,
            share,
            shape,
            bad,
            claims: RecentClaims::default(),
            shards,
            after,
            found,
            moved_spans: 0,
            moved_bytes: 0,
            trouble,
            has_failed: false,
            gave_way: false,
        }
    }

    fn outcome(&self) -> Outcome {
        Outcome {
            has_moved: self.moved_spans > 0,
            is_whole: self.shards.is_empty() && !self.has_failed && (self.shape.is_none() || !self.gave_way),
        }
    }

    /// Spreads the spans of one page of files. Returns false if there are no more pages. A shard that does
    /// not reply is skipped.
    async fn page(&mut self) -> bool {
        let Some(&shard) = self.shards.last() else { return false };
        let page = self.page_of(shard).await;
        self.has_failed |= page.is_err();
        let last = self.trouble.note(shard, page).flatten();
        self.after = last.unwrap_or(InodeId::NULL);
        self.shards.pop_if(|_| last.is_none());
        true
    }

    /// Spreads the spans of a shard's next page of files. Returns the last file of the page, if more files
    /// follow.
    async fn page_of(&mut self, shard: ShardId) -> Result<Option<InodeId>, ClientError> {
        let context = self.context;
        let began = Instant::now();
        let (files, last) = self.files(shard).await?;
        let spans = stream::iter(files).map(|file| async move { (file, written_spans(context, file).await) });
        let mut spans = spans.buffer_unordered(FILES_IN_FLIGHT);
        let disks = context.disks();
        let mut keys = Vec::new();
        let is_repairing = context.is_repairing();
        while let Some((file, spans)) = spans.next().await {
            for span in spans? {
                let refits = better(&span, &disks, &self.bad, 0).is_some();
                let can_improve = refits || step(&span, &disks, &self.bad).is_some();
                let is_urgent =
                    can_improve && disks.shape(&span).is_some_and(|shape| is_urgent(&shape, &disks));
                if is_urgent || can_improve && !is_repairing {
                    keys.push(SpanToSpread { key: SpanKey { file, offset: span.offset }, is_urgent, refits });
                } else {
                    self.gave_way |= can_improve;
                    self.found.add(&span, &disks);
                }
            }
        }
        if !self.shape.is_some_and(|shape| is_urgent(shape, &disks)) {
            rest(began).await;
        }
        self.spread(keys).await;
        Ok(last)
    }

    async fn files(&self, shard: ShardId) -> Result<(Vec<InodeId>, Option<InodeId>), ClientError> {
        let upkeep = &self.context.upkeep;
        let (files, last) = match self.shape.filter(|shape| shape.is_listed()) {
            Some(shape) => {
                let page = upkeep.files_of_shape(shard, shape.clone(), self.after, PAGE).await?;
                let last = page.files.last().copied().filter(|_| page.more);
                (page.files, last)
            }
            None => {
                let page = upkeep.files_of_shard(shard, self.after, PAGE).await?;
                let last = page.files.last().map(|file| file.file).filter(|_| page.more);
                // Empty files have no spans.
                (page.files.iter().filter(|file| file.size > 0).map(|file| file.file).collect(), last)
            }
        };
        Ok((files.into_iter().map(InodeId).filter(|&file| self.share.has(file)).collect(), last.map(InodeId)))
    }

    async fn spread(&mut self, works: Vec<SpanToSpread>) {
        let context = self.context;
        let bad = &self.bad;
        let claims = &self.claims;
        let moves =
            stream::iter(works).map(|work| async move { (work, work.run(context, bad, claims).await) });
        let mut moves = moves.buffer_unordered(context.settings.repairs_in_flight as usize);
        while let Some((SpanToSpread { key, is_urgent, .. }, moved)) = moves.next().await {
            // A move fails if the span has changed in the meantime, or the target disk no longer has space.
            let moved = moved.inspect_err(
                |error| tracing::debug!(file = %key.file, key.offset, %error, "span not spread"),
            );
            self.has_failed |= moved.is_err() && (is_urgent || self.shape.is_some());
            let Some((fixed, span)) = self.trouble.note(key.file.shard(), moved) else { continue };
            self.moved_spans += u64::from(!fixed.replaced.is_empty());
            self.moved_bytes += fixed.bytes();
            metrics::counter!("eggs_janitor_spread_blocks_total").increment(fixed.replaced.len() as u64);
            context.board.update(Spread, 0, context.now(), |task| task.bytes_done += fixed.bytes());
            match self.shape {
                None => self.found.add(&span, &context.disks()),
                Some(_) => {
                    let span_bytes = self.moved_bytes / self.moved_spans.max(1);
                    tell(
                        context,
                        Tally::of(&counts(context), &context.disks()),
                        span_bytes,
                        self.trouble.first(),
                    );
                }
            }
        }
    }
}
