//! A janitor whose own spans are repaired helps the others, so that a slow one does not delay the end
//! (JA-10).
//!
//! Nothing is handed over. The owner of a span and its deputy work from opposite ends of their lists. Where
//! they meet, both may rebuild a block, and the shard takes the first one. Only the owner counts a span as
//! left, or reports trouble with it.

use std::cmp::Reverse;
use std::time::Duration;

use eggs_janitor_core::share::Search;
use eggs_janitor_core::{Need, Presence, Queue, SpanKey};
use eggs_proto::{BlockServiceId, pb};
use futures_util::{StreamExt as _, future, stream};
use tokio::time::{Instant, timeout};

use super::scan::{self, Unanswered};
use super::span::{self, Bad};
use super::{Round, disk_repairs};

/// Janitors that are equally fast end within this time of each other, or have few spans.
const AFTER_IDLE: Duration = Duration::from_secs(3);
/// A janitor that is behind, or helps, searches again after this time, and spends at most a tenth of its time
/// so.
const RECOUNT_AFTER: Duration = Duration::from_secs(20);
const RECOUNT_AFTER_SEARCHES: u32 = 10;

fn time_until_recount(search_took: Duration) -> Duration {
    RECOUNT_AFTER.max(search_took * RECOUNT_AFTER_SEARCHES)
}

fn spans_left(task: &pb::JanitorTask) -> u64 {
    task.spans_total.saturating_sub(task.spans_done).saturating_sub(task.spans_lost)
}

impl Round {
    /// Repairs the spans of other shares for a while.
    pub(super) async fn help(&self) {
        let all_end = self.context.until(|map| self.disks_in_repair(map).is_empty());
        if timeout(AFTER_IDLE, all_end).await.is_ok() {
            return;
        }
        let began = Instant::now();
        let spans = self.spans_of_others().await;
        // Its own share may get new work meanwhile.
        let ends_after = time_until_recount(began.elapsed());
        let goes_on = || !self.is_overtaken() && began.elapsed() < ends_after;
        let spans = stream::iter(spans).take_while(|_| future::ready(goes_on()));
        let in_flight = self.context.settings.repairs_in_flight as usize;
        spans.for_each_concurrent(in_flight, |(key, redundancy)| self.help_with(key, redundancy)).await;
    }

    /// A disk that is drained is the limit itself, so it gets no help.
    fn disks_in_repair(&self, map: &pb::ClusterMapReply) -> Vec<BlockServiceId> {
        let moving = disk_repairs(map).filter(|task| spans_left(task) > 0 && task.state.is_empty());
        let disks = moving.map(|task| BlockServiceId(task.about));
        disks.filter(|&disk| self.disks.presence(disk) == Presence::Gone).collect()
    }

    /// With the blocks that each can spare.
    async fn spans_of_others(&self) -> Vec<(SpanKey, i32)> {
        let disks = self.disks_in_repair(&self.context.map.get());
        let mut queue = Queue::default();
        let mut unanswered = Unanswered::default();
        for disk in disks {
            let mut search = Search::of_deputy(self.share);
            scan::on_disk(&self.context, disk, &mut search, &mut unanswered, |key, span| {
                queue.offer(key, Need::of(span, &self.disks, &Bad::new()).urgency(false));
            })
            .await;
        }
        let mut spans =
            std::iter::from_fn(|| queue.pop()).filter(|(_, urgency)| !urgency.lost).collect::<Vec<_>>();
        spans.sort_by_key(|&(key, urgency)| (urgency, Reverse(key)));
        spans.into_iter().map(|(key, urgency)| (key, urgency.redundancy)).collect()
    }

    async fn help_with(&self, key: SpanKey, redundancy: i32) {
        let _turn = if redundancy > 0 { self.yielding.turn().await } else { None };
        if self.is_overtaken() {
            return;
        }
        let Ok(fixed) = Box::pin(span::fix(&self.context, key, &Bad::new(), &self.claims)).await else {
            return;
        };
        self.progress.lock().done += u64::from(!fixed.replaced.is_empty());
        for (disk, _) in fixed.replaced {
            metrics::counter!("eggs_janitor_helped_blocks_total").increment(1);
            self.update(disk, |tally| {
                tally.done += 1;
                tally.bytes_done += fixed.block_bytes;
            });
        }
    }

    pub(super) fn own_spans_left(&self) -> u64 {
        self.progress.lock().tallies.values().map(|tally| tally.left).sum()
    }

    /// Whether deputies have probably repaired spans that this round still counts, which would spoil the
    /// forecast.
    pub(super) fn should_recount(&self, search_took: Duration) -> bool {
        let own = self.own_spans_left();
        let all = disk_repairs(&self.context.map.get()).map(spans_left).sum();
        let is_behind = self.share.count() > 1 && 2 * own > 3 * self.share.part_of(all);
        is_behind && self.began.elapsed() > time_until_recount(search_took)
    }
}
