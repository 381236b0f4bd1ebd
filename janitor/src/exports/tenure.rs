//! Prevents two janitors from working on the same export concurrently (TI-5).
//!
//! A late upload by one janitor would replace a newer object from the other, and no later round would notice.
//! The watched map may be arbitrarily old, so a janitor that has exports queries the registry directly.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::task::Poll;
use std::time::Duration;

use eggs_janitor_core::exports::{HANDOVER, TENURE, has_several_janitors, is_assigned};
use eggs_proto::pb;
use eggs_proto::pb::registry_reply::Result as Answer;
use eggs_proto::pb::registry_request::Op;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, sleep_until};

use crate::context::JanitorContext;

/// How often a janitor confirms its export assignments with the registry. Several attempts must fit into one
/// [`TENURE`].
const CONFIRM_EVERY: Duration = Duration::from_secs(2);

/// A map, and a time from before the registry confirmed it as current.
#[derive(Clone)]
struct Confirmed {
    map: Arc<pb::ClusterMapReply>,
    /// When the confirmation was requested, according to [`steady_time`].
    asked_at: Duration,
}

pub(super) struct Tenures<'a> {
    context: &'a JanitorContext,
    confirmed: watch::Sender<Confirmed>,
    wanted: Notify,
    has_seen_other_janitors: AtomicBool,
}

impl<'a> Tenures<'a> {
    pub fn new(context: &'a JanitorContext) -> Tenures<'a> {
        let confirmed = watch::Sender::new(Confirmed { map: Arc::default(), asked_at: steady_time() });
        Tenures { context, confirmed, wanted: Notify::new(), has_seen_other_janitors: AtomicBool::new(false) }
    }

    /// Regularly confirms the map with the registry while this janitor has exports. Never returns.
    pub async fn confirm(&self) {
        let mut maps = self.context.map.receiver();
        let mut next = Instant::now();
        loop {
            tokio::select! {
                Ok(()) = maps.changed() => {
                    self.note(&self.context.map.get());
                    continue;
                }
                () = self.wanted.notified() => {}
                () = sleep_until(next), if self.confirmed.receiver_count() > 0 => {}
            }
            let asked_at = steady_time();
            next = Instant::now() + CONFIRM_EVERY;
            if let Some(map) = self.present_map().await {
                self.note(&map);
                self.confirmed.send_replace(Confirmed { map, asked_at });
            }
        }
    }

    /// Runs `work` once the previous janitor has stopped, and drops it when the export is no longer known to
    /// belong to this janitor.
    pub async fn hold(&self, id: u64, work: impl Future<Output = ()>) {
        let mut first = self.confirmed.subscribe();
        let later = self.confirmed.subscribe();
        self.wanted.notify_one();
        let handed_over = async {
            let _ = first.changed().await;
            if !is_assigned(&first.borrow().map, self.context.boot, id) {
                return;
            }
            if self.has_seen_other_janitors.load(Relaxed) {
                sleep(HANDOVER).await;
            }
            work.await;
        };
        tokio::select! {
            // After the process has been stalled, the work must not be polled again before the expiry check.
            biased;
            () = self.until_lost(id, later) => {}
            () = handed_over => {}
        }
    }

    async fn until_lost(&self, id: u64, mut confirmed: watch::Receiver<Confirmed>) {
        let mut ends = steady_time() + TENURE;
        loop {
            tokio::select! {
                biased;
                () = expiry(ends, steady_time) => return,
                Ok(()) = confirmed.changed() => {}
            }
            let Confirmed { map, asked_at } = confirmed.borrow_and_update().clone();
            if !is_assigned(&map, self.context.boot, id) {
                return;
            }
            ends = asked_at + TENURE;
        }
    }

    async fn present_map(&self) -> Option<Arc<pb::ClusterMapReply>> {
        let known = self.context.map.get();
        let op = Op::Map(pb::ClusterMap { known_version: known.version, ..Default::default() });
        let Ok(Answer::Map(map)) = self.context.registry.call(op).await else { return None };
        Some(if map.unchanged { known } else { Arc::new(map) })
    }

    fn note(&self, map: &pb::ClusterMapReply) {
        self.has_seen_other_janitors.fetch_or(has_several_janitors(map), Relaxed);
    }
}

/// A monotonic clock that advances while the host is suspended.
fn steady_time() -> Duration {
    eggs_daemon::clock::reading().steady
}

/// Completes when `clock` reaches `ends`. Timers pause during a suspend, so every poll reads the clock, too.
async fn expiry(ends: Duration, clock: impl Fn() -> Duration) {
    let mut timer = pin!(sleep(ends.saturating_sub(clock())));
    poll_fn(move |context| if clock() >= ends { Poll::Ready(()) } else { timer.as_mut().poll(context) })
        .await;
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn right_to_run_an_export_expires_while_the_host_is_suspended() {
        let clock = Cell::new(Duration::ZERO);
        let mut expired = pin!(expiry(TENURE, || clock.get()));
        assert_eq!(expired.as_mut().now_or_never(), None);
        clock.set(TENURE);
        assert_eq!(expired.now_or_never(), Some(()));
    }
}
