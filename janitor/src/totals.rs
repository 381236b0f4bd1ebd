//! Propagates the totals of changed directories up to the root, and counts what was stored before totals
//! existed.
//!
//! Each janitor lists the shards of its share. If two janitors list the same shard, the work is merely done
//! twice (TO-3).

use std::time::{Duration, Instant};

use eggs_client::upkeep::Unpropagated;
use eggs_janitor_core::Share;
use eggs_janitor_core::totals::Climb;
use eggs_proto::limits::{CLOCK_OFFSET_MAX, LEVEL_TOTALS};
use eggs_proto::{ShardId, Time, pb};
use futures_util::stream::{self, StreamExt};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use crate::context::JanitorContext;

/// The pause between rounds. It grows to [`AT_REST`] while nothing changes. Readers do not wait for a round,
/// because they add the unpropagated changes themselves.
const INTERVAL: Duration = Duration::from_secs(2);
const AT_REST: Duration = Duration::from_secs(8);
/// The longest pause after a round. A long round may have waited for an offline shard, so its totals are old
/// and the next round must come soon.
const PAUSE_MAX: Duration = Duration::from_secs(30);
/// When a shard has not replied for this long, the remaining shards are listed concurrently, so that it does
/// not delay them.
const PATIENCE: Duration = Duration::from_secs(3);
const SHARDS_IN_FLIGHT: usize = 64;
const CLIMBS_IN_FLIGHT: usize = 8;

#[derive(Debug, Default, Clone, Copy)]
struct TotalsRoundOutcome {
    has_worked: bool,
    has_counted: bool,
    /// Whether some change from before the round may not have reached the root.
    is_incomplete: bool,
}

struct TotalsRound<'a> {
    context: &'a JanitorContext,
    share: Share,
    climbs: Semaphore,
    outcome: Mutex<TotalsRoundOutcome>,
}

pub(crate) async fn run(context: &JanitorContext) {
    let mut pause = INTERVAL;
    loop {
        let has_share = |map: &pb::ClusterMapReply| Share::of_upkeep(map, context.boot) != Share::NONE;
        context.until_next_round(|map| has_share(map) && map.level >= LEVEL_TOTALS).await;
        let began = Instant::now();
        let outcome = round(context, context.maintenance_share()).await;
        let took = began.elapsed().min(PAUSE_MAX);
        // Short rounds take at most half of the time.
        pause = match (outcome.has_counted, outcome.has_worked) {
            (true, _) => took,
            (false, true) => INTERVAL.max(took),
            (false, false) => (pause * 2).clamp(INTERVAL, AT_REST),
        };
        tokio::time::sleep(pause).await;
    }
}

async fn round(context: &JanitorContext, share: Share) -> TotalsRoundOutcome {
    // The clock of a shard may be behind this one.
    let margin_ns = u64::try_from(2 * CLOCK_OFFSET_MAX.as_nanos()).unwrap_or(u64::MAX);
    let current_to = Time(context.now().0.saturating_sub(margin_ns));
    let round =
        TotalsRound { context, share, climbs: Semaphore::new(CLIMBS_IN_FLIGHT), outcome: Mutex::default() };
    let shards = ShardId::all().filter(|&shard| share.owns(shard)).collect::<Vec<_>>();
    if let Some(rest) = round.list(context.upkeep.unpropagated_of(&shards), PATIENCE).await {
        let listings =
            rest.split().into_iter().map(|pages| round.list(pages, Duration::MAX)).collect::<Vec<_>>();
        stream::iter(listings).buffer_unordered(SHARDS_IN_FLIGHT).count().await;
    }
    let outcome = *round.outcome.lock();
    if !outcome.is_incomplete {
        context.propagated.lock().finished(share, current_to);
    }
    outcome
}

impl TotalsRound<'_> {
    /// Propagates the changed totals that the pages list. If fetching a page takes longer than `patience`,
    /// returns the remaining pages.
    async fn list(&self, mut pages: Unpropagated, patience: Duration) -> Option<Unpropagated> {
        while self.context.maintenance_share() == self.share {
            let Ok(page) = timeout(patience, pages.next()).await else { return Some(pages) };
            match page {
                Ok(Some(page)) => self.climb(page).await,
                Ok(None) => return None,
                Err(error) => {
                    tracing::debug!(%error, "cannot list a shard's pending totals");
                    self.outcome.lock().is_incomplete = true;
                }
            }
        }
        self.outcome.lock().is_incomplete = true;
        None
    }

    async fn climb(&self, page: pb::ListUntoldReply) {
        let listed = page.untold.len() + page.awaited.len();
        if listed == 0 {
            return;
        }
        let _turn = self.climbs.acquire().await;
        let mut climb = Climb::new(page);
        while let wave = climb.next_wave()
            && !wave.is_empty()
        {
            self.context.upkeep.write_all(wave).await.into_iter().for_each(|answer| climb.answered(answer));
        }
        metrics::counter!("eggs_janitor_totals_inodes_total").increment(listed as u64);
        let mut outcome = self.outcome.lock();
        outcome.has_worked = true;
        outcome.has_counted |= climb.has_counted();
        outcome.is_incomplete |= !climb.is_complete();
    }
}
