//! Makes a janitor that repairs far more slowly than the others hand its share of the work to them (JA-19).

use std::convert::Infallible;
use std::sync::atomic::Ordering;

use eggs_janitor_core::straggler::{InFlightLimits, Lap, Standings};
use eggs_proto::pb;
use tokio::time::Instant;

use super::{POLL_INTERVAL, RepairRound};
use crate::context::{JanitorContext, disk_repairs};

/// Returns whether another janitor is working normally. If all others are failing, a slow janitor is better
/// than none.
pub(super) fn can_others_take_over(context: &JanitorContext) -> bool {
    let map = context.map.get();
    let mut members = map.janitor.iter().flat_map(|janitor| &janitor.members);
    members.any(|member| member.boot != context.boot && !member.stuck)
}

impl RepairRound {
    /// Compares this janitor's speed with the others until the future is dropped.
    pub(super) async fn watch_for_lag(&self) -> Infallible {
        let mut others_busy_at = Instant::now();
        let mut start = self.standings(others_busy_at);
        let mut failures = 0;
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            if self.do_others_have_work() {
                others_busy_at = Instant::now();
            }
            let now = self.standings(others_busy_at);
            let spans = self.context.settings.repairs_in_flight;
            let flight = InFlightLimits { spans, block_bytes_max: self.progress.lock().block_bytes_max };
            let failures_before = std::mem::replace(&mut failures, self.progress.lock().failed);
            let is_comparable = failures == failures_before && self.works_flat_out();
            let lap = if is_comparable { now.since(&start, flight) } else { Lap::KeptUp };
            if lap == Lap::FarBehind {
                tracing::warn!(
                    "repair is far slower here than on other hosts: their janitors are taking over this host's repair work"
                );
                self.context.headway.lock().fell_behind(now.at);
            }
            if lap != Lap::GoesOn {
                start = now;
            }
        }
    }

    /// Returns whether this janitor has blocks of a lost disk to rebuild, and is throttled by neither users
    /// nor its settings.
    fn works_flat_out(&self) -> bool {
        let settings = &self.context.settings;
        let is_limited = settings.repair_rate > 0 || settings.disk_share < 100;
        let next = self.queue.lock().first();
        let has_work = match next {
            Some(next) => !next.lost && !next.no_room && !next.only_to_move,
            // The last spans are in flight.
            None => self.own_spans_left() > 0,
        };
        has_work && self.context.is_repairing() && !is_limited && !self.yielding.are_users_busy()
    }

    fn own_spans_left(&self) -> u64 {
        self.progress.lock().tallies.values().map(|tally| tally.left).sum()
    }

    fn do_others_have_work(&self) -> bool {
        let spans_left = |task: &pb::JanitorTask| {
            task.spans_total.saturating_sub(task.spans_done).saturating_sub(task.spans_lost)
        };
        let all_spans_left: u64 = disk_repairs(&self.context.map.get()).map(spans_left).sum();
        all_spans_left > self.own_spans_left()
    }

    fn standings(&self, others_busy_at: Instant) -> Standings {
        let map = self.context.map.get();
        let members = map.janitor.iter().flat_map(|janitor| &janitor.members);
        let others = members.filter(|member| member.boot != self.context.boot && member.share.is_some());
        Standings {
            at: self.context.now(),
            own_spans: self.progress.lock().done,
            own_bytes: self.context.bytes_moved.load(Ordering::Relaxed),
            others_bytes: others.map(|member| (member.boot, member.bytes_moved)).collect(),
            others_idle_for: others_busy_at.elapsed(),
        }
    }
}
