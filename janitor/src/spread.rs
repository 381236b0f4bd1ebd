//! Counts spans with several blocks in one failure domain, and spreads them where that is possible (JA-8).
//!
//! A round reads the metadata of all spans in all shards and counts. If something can move, it reads them again and
//! moves blocks page by page, so it never remembers more than one page. It stores nothing; a janitor that starts begins
//! a new round. Repairs come first: nothing moves while a disk should be emptied.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use eggs_client::{ClientError, Span};
use eggs_janitor_core::SpanKey;
use eggs_janitor_core::rounds::Rounds;
use eggs_janitor_core::spread::{Tally, step};
use eggs_proto::pb::JanitorTaskKind::JanitorTaskSpread as Spread;
use eggs_proto::{BlockId, BlockServiceId, InodeId, ShardId};
use futures_util::stream::{self, StreamExt};

use crate::context::{Context, PAGE};
use crate::find::{FILES_IN_FLIGHT, Unanswered, present};
use crate::fix::{self, Bad};

/// How often to check whether a round is due.
const LOOK: Duration = Duration::from_secs(1);
/// The pause after a page is this many times as long as the page took, so that shards are busy with this for a quarter
/// of the time. …
const REST: u32 = 3;
/// … The pause is no longer than this, since a shard that was only silent needs no rest.
const REST_MAX: Duration = Duration::from_secs(5);

pub(crate) async fn run(context: &Context) {
    let interval = context.settings.spread_interval;
    if interval.is_zero() {
        std::future::pending::<()>().await;
    }
    let (mut rounds, started) = (Rounds::new(interval), Instant::now());
    let look = |rounds: &mut Rounds| {
        let disks = context.disks();
        rounds.see(&disks, started.elapsed());
        tracing::trace!(closed = disks.iter().filter(|(_, disk)| !disk.takes_blocks()).count(), "disks seen");
    };
    loop {
        tokio::time::sleep(LOOK).await;
        context.until_it_works().await;
        look(&mut rounds);
        if !rounds.begin(started.elapsed(), context.is_repairing()) {
            continue;
        }
        // A host may go and come back within one round.
        let watch = async {
            loop {
                tokio::time::sleep(LOOK).await;
                look(&mut rounds);
            }
        };
        let postponed = tokio::select! {
            postponed = Round::default().go(context) => postponed,
            never = watch => never,
        };
        rounds.end(started.elapsed(), postponed);
    }
}

#[derive(Debug, Default)]
struct Round {
    tally: Tally,
    /// Spans with blocks that could not be moved, and the reason for the first one.
    failed: u64,
    trouble: Option<ClientError>,
}

impl Round {
    /// Counts and moves. Returns whether something was left because of repairs.
    async fn go(mut self, context: &Context) -> bool {
        let bad = reported(context).await;
        let (mut walk, mut disks) = (Walk::new(), context.disks());
        while walk.page(context, |_, span| self.tally.add(span, &disks, &bad)).await {
            disks = context.disks();
        }
        self.tell(context, &walk);
        metrics::gauge!("eggs_janitor_spans").set(self.tally.spans as f64);
        metrics::gauge!("eggs_janitor_under_spread_spans").set(self.tally.under_spread as f64);
        self.tally.movable > 0 && self.move_all(context, &bad).await
    }

    async fn move_all(&mut self, context: &Context, bad: &Bad) -> bool {
        let mut walk = Walk::new();
        loop {
            if context.is_repairing() || !context.works() {
                context
                    .board
                    .update(Spread, 0, context.now(), |task| task.state.push_str("; repairs come first"));
                return true;
            }
            let (mut keys, disks) = (Vec::new(), context.disks());
            let found = |key: SpanKey, span: &Span| keys.extend(step(span, &disks, bad).map(|_| key));
            if !walk.page(context, found).await {
                return false;
            }
            let moves = keys.into_iter().map(|key| async move {
                // The next round finds the rest.
                if context.is_repairing() { None } else { Some((key, fix::spread(context, key, bad).await)) }
            });
            let mut moves = stream::iter(moves).buffer_unordered(context.settings.repairs_in_flight as usize);
            while let Some(moved) = moves.next().await {
                let Some((key, moved)) = moved else { continue };
                self.tally.movable = self.tally.movable.saturating_sub(1);
                match moved {
                    Ok((fixed, under_spread)) => {
                        let cured = u64::from(!under_spread);
                        self.tally.under_spread = self.tally.under_spread.saturating_sub(cured);
                        self.tally.movable_bytes = self.tally.movable_bytes.saturating_sub(fixed.block_bytes);
                        metrics::counter!("eggs_janitor_spread_blocks_total")
                            .increment(fixed.replaced.len() as u64);
                        metrics::gauge!("eggs_janitor_under_spread_spans")
                            .set(self.tally.under_spread as f64);
                        context
                            .board
                            .update(Spread, 0, context.now(), |task| task.bytes_done += fixed.bytes());
                    }
                    // The span has changed meanwhile, or the disk for the block has no room any more.
                    Err(error) => {
                        tracing::debug!(file = %key.file, offset = key.offset, %error, "span not spread");
                        self.failed += 1;
                        self.trouble.get_or_insert(error);
                    }
                }
                self.tell(context, &walk);
            }
        }
    }

    fn tell(&self, context: &Context, walk: &Walk) {
        let mut state = self.tally.to_string();
        if let Some(error) = &self.trouble {
            state.push_str(&format!("; {} wait for the next round: {error}", self.failed));
        } else if let Some(error) = walk.unanswered.first() {
            state.push_str(&format!("; not all were looked at: {error}"));
        }
        context.board.update(Spread, 0, context.now(), |task| {
            (task.spans_done, task.spans_total) =
                (self.tally.spans - self.tally.under_spread, self.tally.spans);
            task.bytes_total = task.bytes_done + self.tally.movable_bytes;
            task.state = state;
        });
    }
}

/// Blocks that readers and scrub have reported. If they are bad, they are repaired first.
async fn reported(context: &Context) -> Bad {
    let reports = context.bad_blocks(Vec::new()).await.unwrap_or_else(|error| {
        tracing::debug!(%error, "what was reported is not known");
        Vec::new()
    });
    reports.iter().map(|report| (BlockServiceId(report.block_service), BlockId(report.block))).collect()
}

/// Lets a shard rest after a page that began at this time.
pub(crate) async fn rest(began: Instant) {
    tokio::time::sleep((began.elapsed() * REST).min(REST_MAX)).await;
}

/// A walk over the spans of all published files.
#[derive(Debug)]
struct Walk {
    shards: VecDeque<ShardId>,
    /// The last file that was read of the first of these shards.
    after: InodeId,
    unanswered: Unanswered,
}

impl Walk {
    fn new() -> Walk {
        Walk { shards: ShardId::all().collect(), after: InodeId::NULL, unanswered: Unanswered::default() }
    }

    /// Calls `found` with the spans of one page of files. Returns false if there are no more. Shards that do not answer
    /// are left out.
    async fn page(&mut self, context: &Context, found: impl FnMut(SpanKey, &Span)) -> bool {
        let Some(&shard) = self.shards.front() else { return false };
        let began = Instant::now();
        let page = self.page_of_shard(context, shard, found).await;
        match self.unanswered.note(shard, page).flatten() {
            Some(last) => self.after = last,
            None => {
                self.shards.pop_front();
                self.after = InodeId::NULL;
            }
        }
        rest(began).await;
        true
    }

    /// Returns the last file of the page, if others follow.
    async fn page_of_shard(
        &self,
        context: &Context,
        shard: ShardId,
        mut found: impl FnMut(SpanKey, &Span),
    ) -> Result<Option<InodeId>, ClientError> {
        let page = context.upkeep.files_of_shard(shard, self.after, PAGE).await?;
        let last = page.files.last().map(|file| InodeId(file.file));
        // Empty files have no spans.
        let files = page.files.into_iter().filter(|file| file.size > 0).map(|file| InodeId(file.file));
        let spans = stream::iter(files).map(|file| async move { (file, context.client.spans(file).await) });
        let mut spans = spans.buffer_unordered(FILES_IN_FLIGHT);
        while let Some((file, spans)) = spans.next().await {
            for span in present(spans)? {
                found(SpanKey { file, offset: span.offset }, &span);
            }
        }
        Ok(last.filter(|_| page.more))
    }
}
