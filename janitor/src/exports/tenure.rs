//! Keeps two janitors from working on one export at a time (TI-5).
//!
//! A late upload of one janitor would replace a newer object of the other one, and no later round would notice. The watched map may be
//! of any age, so a janitor that has exports asks the registry itself.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use eggs_janitor_core::exports::{HANDOVER, TENURE, has_company, is_assigned};
use eggs_proto::pb;
use eggs_proto::pb::registry_reply::Result as Answer;
use eggs_proto::pb::registry_request::Op;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, sleep_until};

use crate::context::Context;

/// Several tries fit into one [`TENURE`].
const CONFIRM_EVERY: Duration = Duration::from_secs(2);

/// A map, and a moment before the registry has said that it is the present one.
#[derive(Clone)]
struct Confirmed {
    map: Arc<pb::ClusterMapReply>,
    asked_at: Instant,
}

pub(super) struct Tenures<'a> {
    context: &'a Context,
    confirmed: watch::Sender<Confirmed>,
    wanted: Notify,
    has_had_company: AtomicBool,
}

impl<'a> Tenures<'a> {
    pub fn new(context: &'a Context) -> Tenures<'a> {
        let confirmed = watch::Sender::new(Confirmed { map: Arc::default(), asked_at: Instant::now() });
        Tenures { context, confirmed, wanted: Notify::new(), has_had_company: AtomicBool::new(false) }
    }

    /// Asks the registry while this janitor has exports. Never returns.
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
            let asked_at = Instant::now();
            next = asked_at + CONFIRM_EVERY;
            if let Some(map) = self.present_map().await {
                self.note(&map);
                self.confirmed.send_replace(Confirmed { map, asked_at });
            }
        }
    }

    /// Runs `work` once the janitor before has stopped, and drops it when the export is no longer known to be this janitor's.
    pub async fn hold(&self, id: u64, work: impl Future<Output = ()>) {
        let mut first = self.confirmed.subscribe();
        let later = self.confirmed.subscribe();
        self.wanted.notify_one();
        let handed_over = async {
            let _ = first.changed().await;
            if !is_assigned(&first.borrow().map, self.context.boot, id) {
                return;
            }
            if self.has_had_company.load(Relaxed) {
                sleep(HANDOVER).await;
            }
            work.await;
        };
        tokio::select! {
            // After the process has stood still, the work must not get another turn.
            biased;
            () = self.until_lost(id, later) => {}
            () = handed_over => {}
        }
    }

    async fn until_lost(&self, id: u64, mut confirmed: watch::Receiver<Confirmed>) {
        let mut ends = Instant::now() + TENURE;
        loop {
            tokio::select! {
                biased;
                () = sleep_until(ends) => return,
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
        self.has_had_company.fetch_or(has_company(map), Relaxed);
    }
}
